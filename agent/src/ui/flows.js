// @ts-check
// The service map: which services connect to which, and the policies' verdicts.

import { badge, count, faint, few, html, redraw, rows, svg } from "./dom.js";

/** @import { Flow, Flows } from "./api.js" */

/** The ends of denied flows are drawn first. */
const ENDS_MAX = 16;
const FLOWS_MAX = 100;
const LABEL_LENGTH_MAX = 20;
const [WIDTH, HEIGHT, RADIUS] = [560, 320, 10];
/** From the worst verdict to the best. */
const VERDICTS = ["denied", "would_deny", "allowed"];
const TONES = ["bad", "warn", "good"];

/** @param {Flow} flow */
const rank = (flow) => VERDICTS.indexOf(flow.verdict);

/** @type {(network: string, selector: string) => string} */
const endKey = (network, selector) => JSON.stringify([network, selector.replace(/^(service|name):/, "")]);

/**
 * Returns the position of each client and server, on an ellipse.
 * @param {Flow[]} flows with the worst first
 */
function place(flows) {
  const all = new Set(flows.flatMap((one) => [one.source, one.destination].map((end) => endKey(one.network, end))));
  const ends = [...all].slice(0, ENDS_MAX).sort();
  const positions = new Map(ends.map((key, index) => {
    const angle = 2 * Math.PI * index / ends.length + (ends.length === 2 ? Math.PI / 2 : 0);
    return [key, { x: WIDTH / 2 + 190 * Math.sin(angle), y: HEIGHT / 2 - 120 * Math.cos(angle) }];
  }));
  return { positions, omitted: all.size - ends.length };
}

/** @type {(from: {x: number, y: number}, to: {x: number, y: number}, flows: Flow[]) => SVGElement} */
function arrow(from, to, flows) {
  const length = Math.hypot(to.x - from.x, to.y - from.y) - RADIUS - 3;
  const degrees = Math.atan2(to.y - from.y, to.x - from.x) * 180 / Math.PI;
  const ports = [...new Set(flows.map((one) => one.port))];
  // Each verdict has its own lane beside the axis, and the opposite direction uses the other side.
  const lane = VERDICTS.length - rank(flows[0]);
  const line = `M${RADIUS + 3} ${4 * lane}H${length}m-9 -5l9 5l-9 5`;
  const along = 0.2 + 0.15 * lane;
  const [x, y] = [from.x + along * (to.x - from.x), from.y + along * (to.y - from.y)];
  return svg("g", { class: `flow ${TONES[rank(flows[0])]}` },
    svg("title", {}, flows.map((one) => `${one.port}: ${one.verdict.replace("_", " ")}`).join("\n")),
    svg("path", { d: line, transform: `translate(${from.x} ${from.y}) rotate(${degrees})` }),
    svg("text", { x, y }, ports.length > 1 ? count(ports.length, "port") : ports[0]));
}

/** @param {Flows} flows */
export function renderFlows({ items, missing }) {
  const flows = items.toSorted((one, other) => rank(one) - rank(other) || other.count - one.count);
  const { positions, omitted } = place(flows);
  const edges = Map.groupBy(flows, (one) =>
    [endKey(one.network, one.source), endKey(one.network, one.destination), one.verdict].join());
  const arrows = [...edges.values()].reverse().flatMap((group) => {
    const [{ network, source, destination }] = group;
    const [from, to] = [source, destination].map((end) => positions.get(endKey(network, end)));
    return from && to && from !== to ? [arrow(from, to, group)] : [];
  });
  const nodes = [...positions].map(([key, { x, y }]) => {
    const [network, name] = JSON.parse(key);
    const label = name.length > LABEL_LENGTH_MAX ? `${name.slice(0, LABEL_LENGTH_MAX - 1)}…` : name;
    return svg("g", {}, svg("title", {}, `${name} in ${network}`),
      svg("circle", { cx: x, cy: y, r: RADIUS }),
      svg("text", { x, y: y + (y < HEIGHT / 2 - 1 ? -24 : 24) }, label));
  });
  const map = svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": "Service map" }, ...arrows, ...nodes);
  redraw("service-map", [
    flows.length ? map : faint("p", "Flows are recorded in networks that have a policy; see `weft policy --help`."),
    ...(flows.length ? [faint("p", "Solid arrows are allowed. Dashed ones are denied (red), or would be denied (amber).")] : []),
    ...(omitted ? [faint("p", `${omitted} more clients and servers are not drawn.`)] : []),
    ...(missing.length ? [faint("p", `No data from ${few(missing.map((one) => one.node))}`)] : []),
  ]);
  redraw("flows", rows(flows, FLOWS_MAX, (flow) => html("li", {},
    badge(flow.verdict, flow.verdict.replace("_", " ")), ` ${flow.source} → ${flow.destination} ${flow.port} `,
    faint("span", `${flow.network}, ${count(flow.count, flow.verdict === "denied" ? "attempt" : "connection")}`)), "None was recorded."));
}
