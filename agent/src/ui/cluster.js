// @ts-check
// The summary, the problems, the services and the containers.

import { badge, button, byId, count, faint, few, html, input, prose, redraw, rows } from "./dom.js";
import { eventRow, eventsOf } from "./events.js";
import { setTraceField } from "./trace.js";

/** @import { Cluster, Container, Finding, Service } from "./api.js" */

const ROWS_MAX = 200;
const BACKENDS_MAX = 12;
const SUGGESTIONS_MAX = 1000;
const DETAIL_EVENTS_MAX = 5;

/** The endpoint whose details are shown. */
let selected = "";

/** @param {Finding[] | null} problems null before the first result */
export function renderProblems(problems) {
  if (!problems) return redraw("problems", [faint("li", "Checking all nodes…")]);
  redraw("problems", rows(problems, ROWS_MAX, ({ check, status, detail, hint, nodes }) =>
    html("li", {}, badge(status), " ", html("strong", {}, check),
      nodes.length ? ` on ${few(nodes)}: ` : ": ", ...prose(detail),
      ...(hint ? [faint("div", hint)] : [])),
  "None: every node passed its checks."));
}

/** @param {Cluster} cluster */
export function renderCluster(cluster) {
  const { node, members, networks, containers, services, unknown } = cluster;
  const failed = members.filter((one) => one.state === "failed").length;
  // A container has one entry per network, under the same name.
  const perNetwork = Map.groupBy(containers, (one) => JSON.stringify([one.node, one.name]));
  const total = [...perNetwork.values()].reduce((sum, same) =>
    sum + Math.max(...[...Map.groupBy(same, (one) => one.network).values()].map((all) => all.length)), 0);
  byId("summary").textContent = members.length === 0 ? `${node} is not in a cluster` : [
    count(members.length, "host") + (failed ? ` (${failed} unreachable)` : ""),
    count(networks.length, "network"),
    (unknown.length ? "at least " : "") + count(total, "container"),
    `seen from ${node}`,
  ].join(", ");
  const down = (/** @type {Service} */ one) => Number(!one.containers.length || one.unhealthy?.length !== 0);
  const sorted = services.toSorted((one, other) => down(other) - down(one));
  redraw("services", rows(sorted, ROWS_MAX, (one) => serviceRow(cluster, one), "No services."));
  renderContainers(cluster);
  const names = [...new Set([...services, ...containers].map((one) => one.name))];
  redraw("names", names.slice(0, SUGGESTIONS_MAX).map((value) => html("option", { value })));
}

/** @type {(cluster: Cluster, container: Container) => HTMLElement} */
const containerLink = (cluster, { endpoint, name }) => button(endpoint, name, () => {
  selected = endpoint;
  renderCluster(cluster);
  byId("detail").scrollIntoView({ block: "nearest" });
}, { class: "link", "aria-pressed": endpoint === selected });

/** @type {(cluster: Cluster, service: Service) => HTMLElement} */
function serviceRow(cluster, { name, network, addresses, port, containers, unhealthy }) {
  const backends = [
    ...(unhealthy ?? []).map((one) => ({ one, state: one.reachable ? "unhealthy" : "unreachable" })),
    ...containers.map((one) => ({ one, state: "healthy" })),
  ];
  const state = containers.length === 0 ? "failed" : unhealthy?.length ? "degraded" : "healthy";
  const health = unhealthy ? badge(state, `${containers.length}/${backends.length} healthy`) : badge("unknown");
  const listed = rows(backends, BACKENDS_MAX, (backend) =>
    html("li", {}, containerLink(cluster, backend.one), ` on ${backend.one.host} `, badge(backend.state)),
  unhealthy ? "No backends." : "The backends are unknown.");
  return html("li", {}, html("strong", {}, name), " ", health, " ",
    faint("span", `${network}, ${addresses.join(", ")}${port ? `, port ${port}` : ""}`),
    html("ul", {}, ...listed));
}

/** @param {Cluster} cluster */
export function renderContainers(cluster) {
  const wanted = input("filter").value.trim().toLowerCase();
  const found = cluster.containers.filter((one) =>
    [one.name, one.host, one.network, ...one.names, ...one.addresses]
      .some((text) => text.toLowerCase().includes(wanted)));
  const unknown = cluster.unknown.map(({ network, reason }) =>
    html("li", {}, badge("unknown"), ...prose(` The containers of \`${network}\` are unknown: ${reason}`)));
  redraw("containers", [...unknown, ...rows(found, ROWS_MAX, (one) =>
    html("li", {}, containerLink(cluster, one), ` ${one.addresses.join(", ")} `,
      faint("span", `${one.network} on ${one.host} `), ...(one.reachable ? [] : [badge("unreachable")])),
  unknown.length ? "No others." : "No containers.")]);
  renderDetail(cluster);
}

/** @param {Cluster} cluster */
function renderDetail({ containers, services }) {
  const one = containers.find((other) => other.endpoint === selected);
  if (!one) return redraw("detail", [faint("p", selected ? "The container is gone." : "Select a container.")]);
  const isIt = (/** @type {Container} */ other) => other.endpoint === selected;
  const backs = services.flatMap(({ name, containers: healthy, unhealthy }) =>
    healthy.some(isIt) ? [`${name} (healthy)`] : unhealthy?.some(isIt) ? [`${name} (unhealthy)`] : []);
  const fields = [
    ["Host", one.host + (one.reachable ? "" : " (unreachable)")],
    ["Network", one.network],
    ["Addresses", one.addresses.join(", ")],
    ["DNS names", one.names.join(", ")],
    ["Services", backs.join(", ")],
    ["Attached", one.since_s ? new Date(one.since_s * 1000).toLocaleString() : ""],
    ["Endpoint", one.endpoint],
  ];
  // Replicas share a name, so they are traced by endpoint id.
  const isShared = containers.some((other) => !isIt(other) && other.names.includes(one.name));
  const reference = isShared ? one.endpoint : one.name;
  const events = eventsOf(one.name, one.host).slice(0, DETAIL_EVENTS_MAX);
  redraw("detail", [
    html("h3", {}, one.name),
    html("dl", {}, ...fields.flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value || "–")])),
    button("from", "Trace from here", () => setTraceField("from", reference)), " ",
    button("to", "Trace to here", () => setTraceField("to", reference)),
    html("ol", { class: "rows" }, ...events.map(eventRow)),
  ]);
}
