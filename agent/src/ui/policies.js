// The policies' view, and the rules that apply to a service.

import { contains, isAddress } from "./addresses.js";
import { selectorsOf } from "./application.js";
import { badge, faint, html, link, prose, redraw, table } from "./dom.js";
import { recordingNotice } from "./flows.js";
import { filtered, urlOf } from "./route.js";
import { few } from "./text.js";

/** @import { Policy, Rule } from "./api.js" */
/** @import { Application } from "./application.js" */
/** @import { Task, Workload } from "./workloads.js" */
/** @typedef {Rule & {action: string, position: number}} NumberedRule */

const DIRECTIONS = /** @type {const} */ (["ingress", "egress"]);

/**
 * Numbers the rules as `weft policy check` does. Deny rules have precedence, so they come first.
 * @type {(policy: Policy) => NumberedRule[]}
 */
const rulesOf = ({ deny, allow }) =>
  Object.entries({ deny, allow }).flatMap(([action, rules]) =>
    rules.map((rule, index) => ({ ...rule, action, position: index + 1 })),
  );

/** @type {(selectors: string[], except?: string[]) => string} */
const describe = (selectors, except) =>
  selectors.join(", ") + (except?.length ? ` except ${except.join(", ")}` : "");

/** @type {(rules: NumberedRule[], empty: string) => HTMLElement} */
const ruleTable = (rules, empty) =>
  table(rules, empty, {
    Rule: (rule) => badge(rule.action, `${rule.action} ${rule.position}`),
    From: (rule) => describe(rule.from, rule.except_from),
    To: (rule) =>
      describe(rule.to, rule.except_to) + (rule.same ? ` with the same ${rule.same}` : ""),
    Ports: (rule) => rule.ports?.join(", ") ?? "all",
  });

/** @param {Policy} policy */
export const modeBadge = (policy) => badge(policy.waiting ? "waiting" : policy.mode);

/** @param {Policy} policy */
export const policyLink = (policy) =>
  html(
    "span",
    {},
    link(urlOf("policies", { q: `${policy.network}/${policy.name}` }), policy.name),
    " ",
    modeBadge(policy),
  );

/** @type {(task: Task) => (selector: string) => boolean} */
function matcher(task) {
  const qualified = task.names.map((name) => `service:${name}.${task.network}`.toLowerCase());
  const own = new Set(["all", "containers", ...selectorsOf(task), ...qualified, ...task.labels]);
  return (selector) =>
    own.has(selector) ||
    (isAddress(selector) && task.addresses.some((one) => contains(selector, one)));
}

/**
 * Renders the isolation and the rules that select any of a workload's containers.
 * @type {(application: Application, workload: Workload) => HTMLElement[]}
 */
export function rulesFor({ policies }, { tasks }) {
  if (!policies) return [faint("p", "The policies are not loaded.")];
  const sections = policies.flatMap((policy) => {
    const matchers = tasks.filter((task) => task.network === policy.network).map(matcher);
    if (!matchers.length) return [];
    /** @type {(selectors: string[], except?: string[], same?: string) => boolean} */
    const selects = (selectors, except, same) =>
      matchers.some(
        (matches) => selectors.some(matches) && !except?.some(matches) && (!same || matches(same)),
      );
    const isolated = DIRECTIONS.filter((direction) => selects(policy.isolate[direction]));
    const rules = rulesOf(policy).filter(
      ({ from, except_from, to, except_to, same }) =>
        selects(from, except_from, same) || selects(to, except_to, same),
    );
    const isolation = isolated.length ? ` isolates this service's ${isolated.join(" and ")}.` : "";
    return [
      html("p", {}, policyLink(policy), isolation),
      ruleTable(rules, "No rule selects this service."),
    ];
  });
  return sections.length ? sections : [faint("p", "No policy applies to this service.")];
}

/** @param {Policy} policy */
function summary({ network, waiting, isolate, deny, interfaces, applied_on }) {
  const isolated = DIRECTIONS.filter((one) => isolate[one].length).map(
    (one) => `the ${one} of \`${few(isolate[one], 20)}\``,
  );
  const egress = isolate.egress.length || deny.length ? " and egress" : "";
  return [
    waiting ? `Waits for the network \`${network}\`.` : `Network \`${network}\`, on all hosts.`,
    `Isolates ${isolated.join(" and ") || "nothing"}.`,
    interfaces === "all" ? `Also filters Docker's published ports${egress}.` : "",
    `Last changed from ${applied_on}.`,
  ].join(" ");
}

/** @param {Application} application */
export function renderPolicies(application) {
  const sections = (application.policies ?? []).flatMap((policy) => {
    const id = `${policy.network}/${policy.name}`;
    const rules = filtered(rulesOf(policy), (rule) => [id, ...Object.values(rule).map(String)]);
    if (!rules.length && !filtered([id], () => [id]).length) return [];
    return [
      html("h3", {}, policy.name, " ", modeBadge(policy)),
      faint("p", summary(policy)),
      policy.error ? html("p", { class: "bad" }, ...prose(policy.error)) : "",
      ruleTable(rules, "This policy has no rules."),
    ];
  });
  const empty = sections.length || !application.policies ? "" : table([], "No policies found.", {});
  redraw("policies", [recordingNotice(application), ...sections, empty]);
}
