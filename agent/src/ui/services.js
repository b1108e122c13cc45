// The view of services and published ports, and the details of a service.

import { VERDICTS } from "./application.js";
import { action, age, badge, fields, html, redraw, table } from "./dom.js";
import { containerLink, flowLink, serviceLink } from "./links.js";
import { rulesFor } from "./policies.js";
import { filtered, urlOf } from "./route.js";
import { byName, few, unique } from "./text.js";
import { healthOf, hostPort, isHealthy, networksOf, searchTexts } from "./workloads.js";

/** @import { Application, Connection } from "./application.js" */
/** @import { Details } from "./details.js" */
/** @import { PublishedPort, Workload } from "./workloads.js" */

/** @param {Workload} workload */
function healthBadge(workload) {
  const { state, text } = healthOf(workload);
  return badge(state, text);
}

/** @param {Workload} workload */
const virtualIps = ({ services }) => services.flatMap((one) => one.addresses).join(", ");

/** @type {Record<string, (port: PublishedPort) => Node | string>} */
const PORT_COLUMNS = {
  Port: (one) => html("span", { class: "port" }, hostPort(one)),
  Target: (one) => one.target,
  Hosts: (one) => few(one.hosts, 3) || "all",
  Clients: (one) => one.from.join(", ") || "any",
  Through: (one) => one.publisher,
};

/** @param {Application} application */
export function renderServices({ workloads }) {
  const found = filtered(
    workloads.filter((one) => !one.note),
    (one) => [...searchTexts(one), virtualIps(one)],
  );
  const ports = found.flatMap((workload) =>
    workload.published.map((port) => ({ ...port, workload })),
  );
  ports.sort((one, other) => byName(one.port, other.port));
  const urgency = (/** @type {Workload} */ one) =>
    one.outage ? 2 : Number(!one.tasks.every(isHealthy));
  found.sort((one, other) => urgency(other) - urgency(one));
  redraw("services", [
    html("h3", {}, "Published ports"),
    table(ports, "None found. The label `weft.publish` opens a port on every host.", {
      Service: (one) => serviceLink(one.workload),
      ...PORT_COLUMNS,
    }),
    html("h3", {}, "All services"),
    table(found, "No services found.", {
      Service: serviceLink,
      Backends: healthBadge,
      "Virtual IP": virtualIps,
      Networks: (one) => networksOf(one).join(", "),
      Hosts: (one) => few(unique(one.tasks.map((task) => task.host)).sort(byName), 4),
    }),
  ]);
}

/** @type {(connections: Connection[], peer: "from" | "to") => HTMLElement} */
function flowTable(connections, peer) {
  connections.sort((one, other) => VERDICTS.indexOf(one.verdict) - VERDICTS.indexOf(other.verdict));
  return table(connections, `No ${peer === "from" ? "incoming" : "outgoing"} flow was recorded.`, {
    [peer === "from" ? "Incoming from" : "Outgoing to"]: (one) => serviceLink(one[peer]),
    Port: (one) => one.port,
    Verdict: flowLink,
    Latest: (one) => age(one.last_ms),
  });
}

/** @type {(application: Application, workload: Workload) => Details} */
export function serviceDetails(application, workload) {
  const { id, name, group, note, tasks, services, published } = workload;
  const flows = [
    html("h3", {}, "Flows"),
    flowTable(
      application.connections.filter((one) => one.to === workload),
      "from",
    ),
    flowTable(
      application.connections.filter((one) => one.from === workload),
      "to",
    ),
    html("p", { class: "actions" }, action(urlOf("flows", { of: id }), "Filter these flows")),
  ];
  if (note) return { title: `${name} (${note})`, body: flows };
  const backends = tasks.toSorted(
    (one, other) =>
      Number(isHealthy(one)) - Number(isHealthy(other)) || byName(one.short, other.short),
  );
  const body = [
    fields({
      State: healthBadge(workload),
      Stack: group?.kind === "stack" ? group.name : "",
      Project: group?.kind === "project" ? group.name : "",
      Networks: networksOf(workload).join(", "),
      "Virtual IP": virtualIps(workload),
      "Health check": unique(services.flatMap(({ port }) => (port ? `${port}/tcp` : []))).join(
        ", ",
      ),
    }),
    html("h3", {}, "Published ports"),
    table(published, "None.", PORT_COLUMNS),
    ...flows,
    html("h3", {}, "Backends"),
    table(backends, "None are known.", {
      Container: containerLink,
      Host: (one) => one.host,
      State: (one) => badge(one.state),
      Address: (one) => one.addresses.join(", "),
    }),
    html("h3", {}, "Rules"),
    ...rulesFor(application, workload),
  ];
  return { title: name, body };
}
