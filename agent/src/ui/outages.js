// Finds the services that have clients but no backend, and the leftovers that the map hides.

import { badge, faint, html, link, redraw } from "./dom.js";
import { reportsNoBackend, reportsStoppedEngine } from "./findings.js";
import { serviceLink } from "./links.js";
import { urlOf } from "./route.js";
import { count, few, unique } from "./text.js";
import { REMOVED, UNIDENTIFIED, isDown, networksOf } from "./workloads.js";

/** @import { Finding } from "./api.js" */
/** @import { Application } from "./application.js" */
/** @import { Workload } from "./workloads.js" */

const OUTAGES_MAX = 3;
const CLIENTS_MAX = 8;

/**
 * Lists the clients that still exist, from the flows and from Compose's `depends_on`.
 * @type {(application: Application, server: Workload) => Workload[]}
 */
function clientsOf({ connections, workloads }, server) {
  const recorded = connections.filter((one) => one.to === server && one.verdict !== "denied");
  const dependents = server.stopped.flatMap((one) => one.dependents);
  const declared = workloads.filter(
    (one) => one.group?.name === server.group?.name && dependents.includes(one.name),
  );
  return unique([...recorded.map((one) => one.from), ...declared]).filter(
    (one) =>
      one !== server && (!one.group || one.tasks.some((task) => task.state !== "unreachable")),
  );
}

/** @param {Workload} workload */
function causeOf({ tasks, stopped }) {
  const hosts = few(unique([...tasks, ...stopped].flatMap((one) => one.host ?? [])), 3);
  if (!hosts) return stopped.length ? "no task is running" : "it has no backend";
  const states = unique(tasks.map((task) => task.state.replace("_", " "))).join(" or ");
  return `${states || "stopped"} on ${hosts}`;
}

/**
 * Marks the servers that have clients but no container, if an engine is stopped. That engine cannot
 * list its containers, so such a server may not have been removed.
 * @type {(application: Application, findings: Finding[]) => void}
 */
function markVanishedServers(application, findings) {
  const hosts = unique(findings.filter(reportsStoppedEngine).flatMap((one) => one.nodes));
  if (!hosts.length) return;
  const cause = `not running, and Docker is stopped on ${few(hosts, 3)}`;
  for (const workload of application.workloads) {
    if (workload.note !== REMOVED || workload.name === UNIDENTIFIED) continue;
    const clients = clientsOf(application, workload);
    if (!clients.length) continue;
    Object.assign(workload, { note: undefined, isLeftover: false, outage: { cause, clients } });
  }
}

/**
 * Sets `outage` and `isLeftover`. A service that Docker no longer has was removed on purpose.
 * @type {(application: Application, findings: Finding[]) => void}
 */
export function markOutages(application, findings) {
  const { workloads, policies } = application;
  const warnings = findings.filter((one) => one.status !== "ok");
  const active = new Set(workloads.filter((one) => one.tasks.length).map((one) => one.group?.name));
  for (const workload of workloads.filter((one) => one.tasks.every(isDown))) {
    const { note, group, tasks, stopped, services } = workload;
    workload.isLeftover = note === REMOVED;
    if (note || !group || services.some((one) => !one.unhealthy)) continue;
    const isWarned = warnings.some((one) => reportsNoBackend(one, workload));
    const isExpected = tasks.length > 0 || stopped.length > 0 || isWarned;
    const clients = isExpected ? clientsOf(application, workload) : [];
    // Without flows, a stopped server and a finished job differ only in having a virtual IP.
    const mayHaveClients =
      stopped.length > 0 &&
      networksOf(workload).some((name) => policies?.every((one) => one.network !== name));
    if (clients.length || (mayHaveClients && services.length)) {
      workload.outage = { cause: causeOf(workload), clients };
    } else if (!tasks.length && !isWarned) {
      workload.isLeftover = !mayHaveClients || group.kind === "network" || !active.has(group.name);
    }
  }
  markVanishedServers(application, findings);
}

/** @param {Workload} workload */
function sentence(workload) {
  const { cause = "", clients = [] } = workload.outage ?? {};
  const links = clients.slice(0, CLIENTS_MAX).flatMap((one) => [", ", serviceLink(one)]);
  const rest = clients.length > CLIENTS_MAX ? ` and ${clients.length - CLIENTS_MAX} more` : "";
  const isStopped = workload.stopped.some((one) => one.host);
  return html(
    "li",
    {},
    badge("failed", "Outage"),
    " ",
    html("strong", {}, serviceLink(workload), " is down"),
    `: ${cause}. `,
    ...(links.length ? ["Affected clients: ", ...links.slice(1), `${rest}. `] : []),
    isStopped ? faint("span", "If this is intended, remove its containers.") : "",
  );
}

/** @param {Workload[]} down The workloads with an outage. */
export function renderOutages(down) {
  // A stopped server often makes its clients unhealthy, so it comes before them.
  const sorted = down.toSorted((one, other) => other.stopped.length - one.stopped.length);
  const rest = down.length - OUTAGES_MAX;
  redraw("outages", [
    ...sorted.slice(0, OUTAGES_MAX).map(sentence),
    rest > 0 ? html("li", {}, link(urlOf("services"), count(rest, "more outage"))) : "",
  ]);
}
