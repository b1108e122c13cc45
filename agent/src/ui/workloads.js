// Groups containers into workloads. The UI calls each workload a service, whether it is a Swarm,
// Compose or Weft service, or a single container.

import { withPort } from "./addresses.js";
import { byName, unique } from "./text.js";

/** @import { Binding, Cluster, Container, ExpectedService } from "./api.js" */
/** @import { Inventory, InventoryItem, Service } from "./api.js" */
/**
 * @typedef {{name: string, kind: "stack" | "project" | "network"}} Group
 * @typedef {Container & {short: string, state: string, labels: string[], selector: string,
 *   workload: Workload}} Task A container in one network.
 * @typedef {{address: string, port: string, target: string, publisher: string, hosts: string[],
 *   from: string[]}} PublishedPort `hosts` is empty if every host opens the port.
 * @typedef {{id: string, name: string, group?: Group, note?: string, tasks: Task[],
 *   stopped: ExpectedService[], services: Service[], published: PublishedPort[],
 *   outage?: {cause: string, clients: Workload[]}, isLeftover?: boolean}} Workload The hosts and
 *   the outside have no group. `note` describes an end of a flow that has no containers of its own.
 *   `stopped` lists the networks in which Docker has the service, but no container runs.
 */

/** The notes of a container that no longer exists, and of the jobs of `docker compose run`. */
export const [REMOVED, FINISHED] = ["not running", "finished"];
/** The name of the workload for addresses whose container is unknown. */
export const UNIDENTIFIED = "(unidentified)";
/** Matches the selector of a Compose service's jobs. */
export const JOB = /^label:com\.docker\.compose\.service=(.+)/;

const TASKS = "tasks.";
/** @type {Record<string, string>} */
const PUBLISHERS = { weft: "Weft", engine: "Docker", mesh: "Routing mesh" };

/** @type {(name: string) => Group} */
export const networkGroup = (name) => ({ name, kind: "network" });

/** @param {string} selector */
export const nameIn = (selector) =>
  selector.replace(/^(service|name):/, "").replace(JOB, "$1 (run)");

/** @type {(network: string, name: string) => string} */
export const nameKey = (network, name) => `${network} ${name.toLowerCase()}`;

/**
 * Returns the workload with this name, and adds it if it is new.
 * @type {(all: Map<string, Workload>, name: string, group?: Group, note?: string) => Workload}
 */
export function ensureWorkload(all, name, group, note) {
  const id = !group
    ? name
    : group.kind === "network"
      ? `${name}@${group.name}`
      : `${group.name}/${name}`;
  const lists = { tasks: [], stopped: [], services: [], published: [] };
  const workload = all.get(id) ?? { id, name, group, note, ...lists };
  all.set(id, workload);
  return workload;
}

/**
 * Derives a container's workload and short name. Docker's default names suffice; the inventory
 * adds the Compose containers that have a `container_name`.
 * @type {(container: Container, item?: InventoryItem, service?: Service)
 *   => {group: Group, name: string, short: string, selector: string}}
 */
function identify({ name: own, names, network, host }, item, service) {
  const swarm = names.filter((one) => one.startsWith(TASKS)).map((one) => one.slice(TASKS.length));
  const full = swarm.find((one) => own.startsWith(`${one}.`));
  if (full) {
    const name = swarm.find((one) => full.endsWith(`_${one}`)) ?? full;
    const stack = full.slice(0, -name.length - 1);
    // A global service's tasks have a node id in place of a slot.
    const slot = /^\.(\d+)\./.exec(own.slice(full.length))?.[1] ?? host;
    /** @type {Group} */
    const group = stack ? { name: stack, kind: "stack" } : networkGroup(network);
    return { group, name, short: `${name}.${slot}`, selector: `service:${full}` };
  }
  const [, stem = "", separator, replica] = /^(.+)([-_])(\d+)$/.exec(own) ?? [];
  const alias = names.find((one) => stem.endsWith(separator + one));
  const reported = /^service:(.+)/.exec(item?.selector ?? "")?.[1];
  const shared = (item?.project ? reported : alias) ?? service?.name ?? reported;
  const project = item?.project ?? (alias && stem.slice(0, -alias.length - 1));
  return {
    group: project ? { name: project, kind: "project" } : networkGroup(network),
    name: item?.selector?.match(JOB) ? nameIn(item.selector) : (shared ?? own),
    short: alias && shared ? `${shared}.${replica}` : own,
    selector: item?.selector ?? (shared ? `service:${shared}` : `name:${own}`),
  };
}

/** @type {(workload: Workload, port: PublishedPort) => void} */
function addPort({ published }, port) {
  const key = (/** @type {PublishedPort} */ one) =>
    [one.address, one.port, one.target, one.publisher].join();
  const known = published.find((one) => key(one) === key(port));
  if (known) known.hosts = unique([...known.hosts, ...port.hosts]).sort(byName);
  else published.push(port);
}

/** @type {(binding: Binding, host: string) => PublishedPort} */
const containerPort = ({ publisher, address, ports, target }, host) => ({
  address: address && !["0.0.0.0", "::"].includes(address) ? address : "",
  port: ports,
  target: ports.replace(/\d+/g, (port) => String(target + Number(port) - parseInt(ports))),
  publisher: PUBLISHERS[publisher] ?? publisher,
  hosts: publisher === "mesh" ? [] : [host],
  from: [],
});

/** @type {(workload: Workload, service: Service) => void} */
function addService(workload, service) {
  workload.services.push(service);
  for (const mapping of service.published?.ports ?? []) {
    const [, address, port, target, protocol] =
      /^(?:\[?(.+?)\]?:)?(\d+):(\d+)(\/\w+)$/.exec(mapping) ?? [];
    const binding = { publisher: "weft", address, ports: port + protocol, target: Number(target) };
    addPort(workload, {
      ...containerPort(binding, ""),
      hosts: [],
      from: service.published?.from ?? [],
    });
  }
}

/** @param {Service} service */
const backends = (service) => [...service.containers, ...(service.unhealthy ?? [])];

/** The backend states that the UI names. All others are `unhealthy`. */
const FAULTS = new Map([
  ["engine_unresponsive", "unchecked"],
  ["agent_silent", "unchecked"],
  ["starting", "unchecked"],
  ["restarted", "unchecked"],
  ["stopping", "stopping"],
  ["paused", "paused"],
  ["swarm_node_down", "node_down"],
  ["replaced", "node_down"],
  ["unreachable", "unreachable"],
]);

/** @type {(service: Service) => [endpoint: string, state: string][]} */
function faultsOf({ unhealthy, backends }) {
  const states = new Map(backends?.map((one) => [one.endpoint, FAULTS.get(one.state)]));
  return (unhealthy ?? []).map(({ endpoint }) => [endpoint, states.get(endpoint) ?? "unhealthy"]);
}

/**
 * Adds the services that have no running container, and returns them by `nameKey`.
 * @type {(all: Map<string, Workload>, cluster: Cluster, expected: ExpectedService[])
 *   => Map<string, Workload>}
 */
function addStopped(all, { containers, unknown }, expected) {
  const running = new Set(
    containers.flatMap((one) => [one.name, ...one.names].map((name) => nameKey(one.network, name))),
  );
  const stopped = new Map();
  for (const service of expected) {
    const { network, name, project, host } = service;
    const key = nameKey(network, name);
    if (running.has(key) || unknown.some((one) => one.network === network)) continue;
    const workload = project
      ? host
        ? ensureWorkload(all, name, { name: project, kind: "project" })
        : ensureWorkload(all, name.slice(project.length + 1), { name: project, kind: "stack" })
      : ensureWorkload(all, name, networkGroup(network));
    workload.stopped.push(service);
    stopped.set(key, workload);
    if (service.declared) stopped.set(nameKey(network, service.declared), workload);
  }
  return stopped;
}

/**
 * Returns all workloads by their ids, and the stopped ones by `nameKey`.
 * @type {(cluster: Cluster, inventory?: Inventory, expected?: ExpectedService[])
 *   => {all: Map<string, Workload>, stopped: Map<string, Workload>}}
 */
export function findWorkloads(cluster, inventory, expected = []) {
  const { containers, services } = cluster;
  /** @type {Map<string, Workload>} */
  const all = new Map();
  /** @type {Map<string, Workload>} */
  const byEndpoint = new Map();
  const serviceOf = new Map(
    services.flatMap((service) => backends(service).map((one) => [one.endpoint, service])),
  );
  const faults = new Map(services.flatMap(faultsOf));
  for (const container of containers) {
    const { endpoint, reachable, host } = container;
    const [item, service] = [inventory?.containers[endpoint], serviceOf.get(endpoint)];
    const { group, name, short, selector } = identify(container, item, service);
    const workload = ensureWorkload(all, name, group);
    const health = faults.get(endpoint) ?? (service ? "healthy" : "running");
    const [state, labels] = [reachable ? health : "unreachable", item?.labels ?? []];
    workload.tasks.push({ ...container, short, selector, state, labels, workload });
    for (const binding of item?.ports ?? []) addPort(workload, containerPort(binding, host));
    byEndpoint.set(endpoint, workload);
  }
  const stopped = addStopped(all, cluster, expected);
  for (const service of services) {
    const { name, network } = service;
    const owners = unique(backends(service).flatMap((one) => byEndpoint.get(one.endpoint) ?? []));
    if (!owners.length) {
      const known = stopped.get(nameKey(network, name));
      owners.push(known ?? ensureWorkload(all, name, networkGroup(network)));
    }
    for (const owner of owners) addService(owner, service);
  }
  return { all, stopped };
}

/** @param {Task} task */
export const isDown = (task) =>
  ["unhealthy", "unreachable", "paused", "node_down"].includes(task.state);

/** @param {Task} task */
export const isHealthy = (task) => ["healthy", "running"].includes(task.state);

/**
 * Counts containers, each of which has one entry per network under the same name.
 * @param {Container[]} entries
 */
export function countContainers(entries) {
  let total = 0;
  for (const same of Map.groupBy(entries, (one) => `${one.node} ${one.name}`).values()) {
    const perNetwork = [...Map.groupBy(same, (one) => one.network).values()];
    total += Math.max(...perNetwork.map((all) => all.length));
  }
  return total;
}

/** @type {(workload: Workload) => {state: string, ratio: string, text: string}} */
export function healthOf({ tasks, services, outage }) {
  if (services.some((one) => !one.unhealthy))
    return { state: "unknown", ratio: "?", text: "unknown" };
  const total = countContainers(tasks);
  if (outage) return { state: "failed", ratio: "down", text: `down: ${outage.cause}` };
  if (!total) return { state: "stopped", ratio: "stopped", text: "no running containers" };
  const up = total - countContainers(tasks.filter((task) => !isHealthy(task)));
  const works = total > countContainers(tasks.filter(isDown));
  const state = up === total ? "healthy" : works ? "degraded" : "failed";
  const ratio = `${up}/${total}`;
  return { state, ratio, text: `${ratio} ${services.length ? "healthy" : "running"}` };
}

/** @param {Workload} workload */
export const networksOf = ({ tasks, stopped, services }) =>
  unique([...tasks, ...stopped, ...services].map((one) => one.network));

/** @param {PublishedPort} published */
export const hostPort = ({ address, port }) => (address ? withPort(address, port) : port);

/** @param {Workload} workload */
export const searchTexts = (workload) => [
  workload.id,
  ...networksOf(workload),
  ...workload.published.map(hostPort),
];
