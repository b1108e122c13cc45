// The graph of hosts and tunnels.

import { faint, html, redraw, svg } from "./dom.js";
import { tunnelPeer } from "./findings.js";
import { byName, count, few } from "./text.js";
import { countContainers } from "./workloads.js";

/** @import { Cluster, Finding, Member } from "./api.js" */

/** Hosts with a problem are drawn first. */
const HOSTS_MAX = 25;
/** With more hosts, only failing tunnels are drawn. */
const FULL_MESH_MAX = 12;
const LABEL_LENGTH_MAX = 9;
const [WIDTH, HEIGHT] = [520, 440];

/** @type {(one: string, other: string) => string} */
const pairKey = (one, other) => JSON.stringify([one, other].sort());

/**
 * Returns the worst finding for each pair of hosts.
 * @param {Finding[]} problems with the worst first
 */
function failingTunnels(problems) {
  /** @type {Map<string, {ends: string[], finding: Finding}>} */
  const failing = new Map();
  for (const finding of problems) {
    const peer = tunnelPeer(finding);
    if (!peer) continue;
    for (const node of finding.nodes.filter((one) => !failing.has(pairKey(one, peer)))) {
      failing.set(pairKey(node, peer), { ends: [node, peer].sort(byName), finding });
    }
  }
  return failing;
}

/** @type {(cluster: Cluster, problems: Finding[]) => void} */
export function renderTopology({ members, containers, unknown }, problems) {
  const failing = failingTunnels(problems);
  const affected = new Set([...failing.values()].flatMap((one) => one.ends));
  const isFine = (/** @type {Member} */ one) =>
    Number(one.state === "alive" && !affected.has(one.name));
  const hosts = members
    .toSorted((one, other) => isFine(one) - isFine(other))
    .slice(0, HOSTS_MAX)
    .sort((one, other) => byName(one.name, other.name))
    .map((member, index, all) => {
      const angle = (2 * Math.PI * index) / all.length;
      const [x, y] = [WIDTH / 2 + 185 * Math.sin(angle), HEIGHT / 2 - 170 * Math.cos(angle)];
      return { ...member, x, y };
    });
  const edges = hosts.flatMap((one, index) =>
    hosts.slice(index + 1).flatMap((other) => {
      const finding = failing.get(pairKey(one.name, other.name))?.finding;
      const isUp = [one, other].every((host) => host.state === "alive");
      if (!finding && (!isUp || hosts.length > FULL_MESH_MAX)) return [];
      const tone = finding ? (finding.status === "fail" ? "bad" : "warn") : "";
      const line = { x1: one.x, y1: one.y, x2: other.x, y2: other.y, class: tone };
      return [
        svg("line", line, svg("title", {}, `${one.name} – ${other.name} ${finding?.detail ?? ""}`)),
      ];
    }),
  );
  const nodes = hosts.map(({ id, name, state, x, y }) => {
    const own = countContainers(containers.filter((one) => one.node === id));
    const label = name.length > LABEL_LENGTH_MAX ? `${name.slice(0, LABEL_LENGTH_MAX - 1)}…` : name;
    const tone = state === "alive" ? "good" : state === "failed" ? "bad" : "warn";
    return svg(
      "g",
      { class: tone },
      svg("title", {}, `${name}: ${state}, ${count(own, "known container")}`),
      svg("circle", { cx: x, cy: y, r: 17 }),
      svg("text", { x, y }, state === "failed" ? "✗" : unknown.length ? "?" : String(own)),
      svg("text", { x: x + (x - WIDTH / 2) * 0.24, y: y + (y - HEIGHT / 2) * 0.18 }, label),
    );
  });
  const pairs = [...failing.values()].map((one) => one.ends.join(" – "));
  const omitted =
    members.length > hosts.length
      ? ` ${members.length - hosts.length} more hosts are not drawn.`
      : "";
  const lines = hosts.length > FULL_MESH_MAX ? " Only failing tunnels are drawn." : "";
  redraw("topology", [
    svg(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": "Hosts and tunnels" },
      ...edges,
      ...nodes,
    ),
    ...(pairs.length ? [html("p", { class: "bad" }, `Failing tunnels: ${few(pairs)}`)] : []),
    faint("p", `Each host shows its number of containers.${lines}${omitted}`),
  ]);
}
