// Assigns the service map's nodes to columns, so that clients are left of their servers.

/** @import { LayoutEdge, LayoutNode } from "./layout.js" */

/**
 * Sorts edges by their distance from the entry points, with weak edges last.
 * @type {(nodes: LayoutNode[], edges: LayoutEdge[]) => LayoutEdge[]}
 */
function breadthFirst(nodes, edges) {
  const outgoing = Map.groupBy(
    edges.filter((edge) => !edge.isWeak),
    (edge) => edge.from,
  );
  // A set's iterator also visits the items that are added during the loop.
  const reached = new Set(nodes.filter((node) => !node.group).map((node) => node.id));
  for (const id of reached) for (const edge of outgoing.get(id) ?? []) reached.add(edge.to);
  for (const node of nodes) reached.add(node.id);
  return [
    ...[...reached].flatMap((id) => outgoing.get(id) ?? []),
    ...edges.filter((edge) => edge.isWeak),
  ];
}

/**
 * Returns each node's successors, after reversing the edges that would close a cycle.
 * @type {(nodes: LayoutNode[], edges: LayoutEdge[]) => Map<string, string[]>}
 */
function acyclic(nodes, edges) {
  /** @type {Map<string, string[]>} */
  const successors = new Map(nodes.map((node) => [node.id, []]));
  for (const { from, to } of breadthFirst(nodes, edges)) {
    const reached = new Set([to]);
    for (const id of reached) for (const next of successors.get(id) ?? []) reached.add(next);
    if (reached.has(from)) successors.get(to)?.push(from);
    else successors.get(from)?.push(to);
  }
  return successors;
}

/**
 * Returns the column of each node that has an edge. Nodes without a group, which are only clients
 * or only servers, have the first and the last column to themselves.
 * @type {(nodes: LayoutNode[], edges: LayoutEdge[]) => Map<string, number>}
 */
export function assignColumns(nodes, edges) {
  const successors = acyclic(nodes, edges);
  const after = (/** @type {string} */ id) => successors.get(id) ?? [];
  const before = new Map(
    nodes.map(({ id }) => [id, nodes.filter((other) => after(other.id).includes(id))]),
  );
  const first = Number(nodes.some((node) => !node.group && after(node.id).length));
  /** @type {Map<string, number>} */
  const columns = new Map();
  /** @type {(node: LayoutNode) => number} */
  const depth = ({ id, group }) => {
    const column =
      columns.get(id) ??
      Math.max(group ? first : 0, ...(before.get(id) ?? []).map((one) => depth(one) + 1));
    columns.set(id, column);
    return column;
  };
  const connected = nodes.filter(({ id }) => after(id).length || before.get(id)?.length);
  connected.forEach(depth);
  const grouped = connected.filter((node) => node.group);
  // A group of only servers, such as shared databases, forms one column after the other groups.
  const clientGroups = new Set(
    grouped.filter(({ id }) => after(id).length).map((one) => one.group),
  );
  const end = Math.max(0, ...grouped.filter((one) => clientGroups.has(one.group)).map(depth)) + 1;
  const serverGroups = new Set(
    grouped.filter(({ id }) => before.get(id)?.some((one) => one.group)).map((one) => one.group),
  );
  for (const { id, group } of grouped) {
    if (serverGroups.has(group) && !clientGroups.has(group)) columns.set(id, end);
  }
  const last = Math.max(0, ...grouped.map(depth)) + 1;
  for (const { id, group } of connected.sort((one, other) => depth(other) - depth(one))) {
    if (!group && !after(id).length) columns.set(id, last);
    // A service without clients, such as a worker, goes next to its servers.
    if (group && !before.get(id)?.length) {
      columns.set(id, Math.min(...after(id).map((next) => columns.get(next) ?? last)) - 1);
    }
  }
  return columns;
}
