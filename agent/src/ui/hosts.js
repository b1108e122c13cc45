// The hosts' view.

import { data } from "./cluster.js";
import { badge, faint, html, redraw, table } from "./dom.js";
import { findings } from "./problems.js";
import { filtered } from "./route.js";
import { byName, few, number, term, unique } from "./text.js";
import { renderTopology } from "./topology.js";
import { countContainers } from "./workloads.js";

/** @import { Member, Traffic } from "./api.js" */
/** @import { Application } from "./application.js" */

const PAIRS_MAX = 8;

/** @param {number} bytes per second */
function rate(bytes) {
  const units = ["bit/s", "kbit/s", "Mbit/s", "Gbit/s"];
  const power = Math.min(Math.floor(Math.log10(Math.max(bytes * 8, 1)) / 3), units.length - 1);
  return `${((bytes * 8) / 1000 ** power).toFixed(power ? 1 : 0)} ${units[power]}`;
}

/** @param {Traffic} traffic */
const busiestPairs = ({ flows, untold: missing }) => [
  table(flows.slice(0, PAIRS_MAX), "No traffic was measured.", {
    Hosts: (one) => `${one.from} → ${one.to}`,
    Rate: (one) => rate(one.bytes_per_second),
    Relative: (one) =>
      html("meter", { value: one.bytes_per_second, max: flows[0].bytes_per_second }),
  }),
  missing.length ? faint("p", `No data from ${few(missing)}.`) : "",
];

/** @param {Member} member */
function pathCell({ path }) {
  if (!path) return "";
  const via = path.relay ?? path.endpoint;
  const text = via ? `${path.kind} ${via}` : path.kind;
  return html("span", {}, text, path.detail ? faint("div", path.detail.replaceAll("`", "")) : "");
}

/** @param {Application} application */
export function renderHosts({ cluster }) {
  const problems = findings();
  const found = filtered(cluster.members, (one) => [one.name, one.address, one.state]);
  const sorted = found.toSorted(
    (one, other) =>
      Number(one.state === "alive") - Number(other.state === "alive") ||
      byName(one.name, other.name),
  );
  const containers = Map.groupBy(cluster.containers, (one) => one.node);
  redraw("hosts", [
    table(sorted, "No hosts found.", {
      Host: (one) => html("strong", {}, one.name),
      State: (one) => badge(one.state),
      Address: (one) => one.address,
      ...(cluster.members.some((one) => one.path) ? { Path: pathCell } : {}),
      Containers: (one) => number(countContainers(containers.get(one.id) ?? [])),
      Problems: ({ name }) =>
        few(
          unique(problems.filter((one) => one.nodes.includes(name)).map((one) => term(one.check))),
          3,
        ),
    }),
  ]);
  renderTopology(cluster, problems);
  redraw("traffic", data.traffic ? busiestPairs(data.traffic) : [faint("p", "Measuring…")]);
}
