// The doctor's findings and the gaps in the UI's data, in one line until the user opens them.

import { data, errors } from "./cluster.js";
import { badge, faint, html, paged, prose, redraw } from "./dom.js";
import { count, few, term, unique, withoutTaskIds } from "./text.js";

/** @import { Finding } from "./api.js" */

/** Returns the doctor's warnings and failures, with the worst first. */
export const findings = () => data.doctor?.checks.filter((one) => one.status !== "ok") ?? [];

/** @type {(check: string, detail: string, hint?: string) => Finding} */
const gap = (check, detail, hint) => ({ check, status: "warn", detail, hint, nodes: [] });

/** @returns {Finding[]} */
function allProblems() {
  if (errors.has("cluster")) {
    const detail = "it is unreachable, so this page is out of date";
    return [{ ...gap("agent", detail, errors.get("cluster")), status: "fail" }];
  }
  if (!data.cluster?.members.length) return [gap("cluster", "this node is not in a cluster")];
  const missing = {
    flows: data.flows?.missing.map((one) => one.node) ?? [],
    "Docker's published ports": data.inventory?.missing ?? [],
  };
  return [
    ...findings(),
    ...[...errors].map(([name, error]) => gap(name, "the request failed", error)),
    ...data.cluster.unknown.map(({ network, reason }) =>
      gap(`network ${network}`, "its containers are unknown", reason),
    ),
    ...Object.entries(missing)
      .filter(([, nodes]) => nodes.length)
      .map(([name, nodes]) => gap(name, `no data from ${few(nodes)}`)),
  ];
}

/** @param {Finding} finding */
const sentence = ({ check, nodes, detail }) => [
  html("strong", {}, term(check)),
  nodes.length ? ` on ${few(nodes)}: ` : ": ",
  ...prose(withoutTaskIds(detail)),
];

/** @param {Finding[]} problems */
function headline(problems) {
  if (!problems.length) {
    return data.doctor
      ? [badge("ok", "No problems"), " Every node passed its checks."]
      : [badge("", "Checking all nodes…")];
  }
  const checks = unique(problems.map((one) => term(one.check)));
  const text = problems.length === 1 ? sentence(problems[0]) : [few(checks)];
  return [badge(problems[0].status, count(problems.length, "problem")), " ", ...text];
}

export function renderProblems() {
  const problems = allProblems();
  const [shown, more] = paged(problems);
  redraw("problem-summary", headline(problems));
  redraw("problem-list", [
    ...shown.map((one) =>
      html(
        "li",
        {},
        badge(one.status),
        " ",
        ...sentence(one),
        one.hint ? faint("div", one.hint) : "",
      ),
    ),
    html("li", {}, more || faint("span", "`weft doctor --cluster` runs the same checks.")),
  ]);
}
