// @ts-check
// The agent's API, and the fields of its responses that the page uses.

/**
 * @typedef {{id: string, name: string, state: string}} Member
 * @typedef {{name: string, names: string[], network: string, endpoint: string, host: string,
 *   node: string, addresses: string[], since_s?: number, reachable?: boolean}} Container
 * @typedef {{name: string, network: string, addresses: string[], port?: number,
 *   containers: Container[], unhealthy: Container[] | null}} Service
 * @typedef {{network: string, reason: string}} UnknownNetwork
 * @typedef {{check: string, status: string, detail: string, hint?: string, nodes: string[]}} Finding
 * @typedef {{at_ms: number, host: string, kind: string, network?: string, subject: string,
 *   text: string, severity: string}} ClusterEvent
 * @typedef {{host: string, hop: string, state: string, detail: string, hint?: string}} Hop
 * @typedef {{name: string, address: string, state: string, detail: string}} Backend
 * @typedef {{status: string, verdict: string, fault?: Hop, hops: Hop[], backends: Backend[]}} Trace
 * @typedef {{flows: {from: string, to: string, bytes_per_second: number}[], untold: string[]}} Traffic
 * @typedef {{network: string, source: string, destination: string, port: string, verdict: string,
 *   count: number}} Flow
 * @typedef {{items: Flow[], missing: {node: string}[]}} Flows
 * @typedef {{node: string, members: Member[], networks: {name: string}[], containers: Container[],
 *   services: Service[], unknown: UnknownNetwork[]}} Cluster
 */

/** The token was rejected. */
export class Unauthorized extends Error {}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** @type {(path: string, body?: object) => Promise<Response>} */
export async function request(path, body) {
  const headers = {
    Authorization: `Bearer ${sessionStorage.getItem("token")}`,
    "Content-Type": "application/json",
  };
  const method = body ? "POST" : "GET";
  const response = await fetch(`api/${path}`, { method, headers, body: JSON.stringify(body) });
  if (response.status === 401) throw new Unauthorized();
  if (response.ok) return response;
  const { error, hint } = await response.json().catch(() => ({ error: response.statusText }));
  throw new Error(hint ? `${error}: ${hint}` : error);
}

/** @param {string} path */
export const get = async (path) => (await request(path)).json();

/** @returns {Promise<Cluster>} */
export async function getCluster() {
  const { name: node, cluster } = await get("status");
  if (!cluster) return { node, members: [], networks: [], containers: [], services: [], unknown: [] };
  const paths = ["members", "networks", "cluster/containers", "cluster/services"];
  const [all, networks, containers, services] = await Promise.all(paths.map(get));
  const members = all.filter((/** @type {Member} */ one) => !["left", "forgotten"].includes(one.state));
  const { items, unknown } = containers;
  return { node, members, networks, containers: items, services: services.items, unknown };
}
