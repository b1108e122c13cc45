// The agent's API, and the fields of its responses that the UI uses.

/**
 * @typedef {{node: string, kind: string, endpoint: string | null, relay: string | null,
 *   detail: string | null}} Path
 * @typedef {{id: string, name: string, state: string, address: string, path?: Path}} Member
 * @typedef {{name: string, id: string, type: string, subnets: {pool: string}[], mtu: number | null,
 *   internal: boolean, frozen: boolean}} Network
 * @typedef {{network: string, node: string, waiting?: boolean}} Exposure
 * @typedef {{name: string, names: string[], network: string, endpoint: string, host: string,
 *   node: string, addresses: string[], since_s?: number, reachable?: boolean}} Container
 * @typedef {{name: string, network: string, addresses: string[], port?: number,
 *   containers: Container[], unhealthy: Container[] | null,
 *   backends?: {endpoint: string, state: string}[],
 *   published?: {ports: string[], from?: string[]}}} Service
 * @typedef {{publisher: string, address: string | null, ports: string, target: number}} Binding
 * @typedef {{project: string | null, selector: string | null, labels: string[],
 *   ports: Binding[]}} InventoryItem
 * @typedef {{containers: Record<string, InventoryItem | undefined>, missing: string[]}} Inventory
 * @typedef {{network: string, name: string, project: string | null, host: string | null,
 *   dependents: string[], declared?: string | null, exit?: string}} ExpectedService Only a Swarm
 *   service has no `host`.
 * @typedef {{network: string, name: string, cause: string,
 *   exited: [host: string, container: string][]}} Outage
 * @typedef {{items: ExpectedService[], missing: string[], outages?: Outage[]}} ExpectedServices
 * @typedef {{client: string, client_endpoints: string[], address: string, network: string | null,
 *   service: string | null, endpoints: string[], destination: string, connected: number,
 *   failures: number, idle_s: number, warning: string | null}} ObservedConnection
 * @typedef {{items: ObservedConnection[], missing: {node: string}[],
 *   at_ms: number}} ObservedConnections `at_ms` is the time of the response.
 * @typedef {{from: string[], to: string[], except_from?: string[], except_to?: string[],
 *   ports?: string[], same?: string}} Rule
 * @typedef {{name: string, network: string, mode: string, interfaces: string, applied_on: string,
 *   waiting?: boolean, error?: string, isolate: {ingress: string[], egress: string[]},
 *   allow: Rule[], deny: Rule[]}} Policy
 * @typedef {"allowed" | "would_deny" | "denied" | "connected" | "failing"} Verdict The last two are
 *   the outcomes of observed connections, which need no policy.
 * @typedef {{verdict: Verdict, reason: string, code?: string, rule?: string}} Prediction
 * @typedef {{network: string, source: string, destination: string, port: string, verdict: Verdict,
 *   count: number, last_ms: number, observed?: ObservedConnection}} Flow
 * @typedef {{items: Flow[], missing: {node: string}[]}} Flows
 * @typedef {{check: string, status: string, detail: string, hint?: string, code?: string,
 *   subject?: {name?: string, network?: string}, nodes: string[]}} Finding
 * @typedef {Finding & {peers: string[], effects: string[]}} Problem
 * @typedef {{at_ms: number, host: string, kind: string, network?: string, subject: string,
 *   text: string, severity: string}} ClusterEvent
 * @typedef {{host: string, hop: string, state: string, detail: string, hint?: string}} Hop
 * @typedef {{name: string, address: string, state: string, detail: string}} Backend
 * @typedef {{status: string, verdict: string, fault?: Hop, hops: Hop[], backends: Backend[]}} Trace
 * @typedef {{flows: {from: string, to: string, bytes_per_second: number}[],
 *   untold: string[]}} Traffic
 * @typedef {{node: string, members: Member[], networks: Network[], exposures: Exposure[],
 *   containers: Container[], services: Service[],
 *   unknown: {network: string, reason: string, nodes: string[]}[]}} Cluster
 */

/** The token was rejected. */
export class Unauthorized extends Error {}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** @type {(path: string, body?: object) => Promise<Response>} */
export async function request(path, body) {
  const headers = {
    Authorization: `Bearer ${encodeURIComponent(sessionStorage.getItem("token") ?? "")}`,
    "Content-Type": "application/json",
  };
  const method = body ? "POST" : "GET";
  const response = await fetch(`api/${path}`, { method, headers, body: JSON.stringify(body) });
  if (response.status === 401) throw new Unauthorized("the token was rejected");
  if (response.ok) return response;
  const { error, hint } = await response.json().catch(() => ({ error: response.statusText }));
  throw new Error(hint ? `${error}: ${hint}` : error);
}

/** @param {string} path */
export const get = async (path) => (await request(path)).json();

/** @returns {Promise<Cluster>} */
export async function getCluster() {
  const { name: node, cluster } = await get("status");
  const empty = { members: [], networks: [], exposures: [], containers: [], services: [] };
  if (!cluster) return { node, unknown: [], ...empty };
  const routes = ["members", "networks", "exposures", "cluster/containers", "cluster/services"];
  const [all, networks, exposures, { items, unknown }, services, paths] = await Promise.all(
    [...routes, "paths"].map(get),
  );
  const isMember = (/** @type {Member} */ one) => !["left", "forgotten"].includes(one.state);
  const pathTo = new Map(paths.map((/** @type {Path} */ one) => [one.node, one]));
  const withPath = (/** @type {Member} */ one) => ({ ...one, path: pathTo.get(one.id) });
  const members = all.filter(isMember).map(withPath);
  return {
    node,
    members,
    networks,
    exposures,
    containers: items,
    services: services.items,
    unknown,
  };
}

/** @returns {Promise<ObservedConnections>} */
export async function getConnections() {
  return { ...(await get("cluster/connections")), at_ms: Date.now() };
}

/** @returns {Promise<Policy[]>} */
export async function getPolicies() {
  const policies = [];
  for (const summary of await get("policies")) {
    const [network, name] = [summary.network, summary.name].map(encodeURIComponent);
    policies.push({ ...(await get(`networks/${network}/policies/${name}`)), ...summary });
  }
  return policies;
}

/** @type {(flow: Flow) => Promise<Prediction[]>} */
export async function checkFlow({ network, source: from, destination: to, port }) {
  const path = `networks/${encodeURIComponent(network)}/policy-check`;
  return (await request(path, { from, to, port })).json();
}
