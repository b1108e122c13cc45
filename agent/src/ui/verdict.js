// The details of a flow: the rule that decides it or its failures, and a link to its trace.

import { isAddress, withPort } from "./addresses.js";
import { checkFlow, messageOf } from "./api.js";
import { OUTSIDE } from "./application.js";
import { updates } from "./cluster.js";
import { action, age, badge, command, faint, fields, html, prose, table } from "./dom.js";
import { serviceLink } from "./links.js";
import { urlOf } from "./route.js";
import { number, shortPort, unique } from "./text.js";
import { isDown, nameIn } from "./workloads.js";

/** @import { Prediction } from "./api.js" */
/** @import { Application, Connection } from "./application.js" */
/** @import { Details } from "./details.js" */

/** @typedef {{key: string, subject: string, predictions?: Prediction[], error?: string}} Check */

const RETRY_DELAY_MS = 5000;
const WARNINGS_MAX = 3;
const COUNTED = new Map([
  ["denied", "Attempts"],
  ["failing", "Failures in the last minute"],
]);

/** @type {Check | undefined} */
let latest;

/** @param {string} word Quotes a word that YAML would not read as plain text. */
const yamlWord = (word) => (/^\w[\w.:/=-]*\w$/.test(word) ? word : JSON.stringify(word));

/**
 * Offers the rule that allows a connection. No allow rule overrides a deny rule.
 * @type {(connection: Connection, predictions: Prediction[]) => HTMLElement[]}
 */
function allowRule({ source, destination, port }, predictions) {
  const refused = predictions.filter((one) => one.verdict !== "allowed");
  if (!refused.length) return [];
  if (refused.some((one) => one.code === "deny_rule"))
    return [faint("p", "To allow this connection, change the deny rule.")];
  const [from, to, ports] = [source, destination, shortPort(port)].map(yamlWord);
  return [
    html("p", {}, ...prose("To allow this connection, add this under `allow`, and apply again:")),
    command(`- {from: ${from}, to: ${to}, ports: [${ports}]}`),
  ];
}

/**
 * Asks the agent for the deciding rule, because a flow records only the verdict. The request is
 * repeated when the policies change.
 * @type {(application: Application, connection: Connection) => HTMLElement[]}
 */
function decidingRules({ policies }, connection) {
  const key = JSON.stringify([connection.id, policies]);
  if (latest?.key !== key) {
    latest = { key, subject: `${connection.source} → ${connection.destination}` };
    const check = latest;
    checkFlow(connection)
      .then((predictions) => (check.predictions = predictions))
      .catch((error) => {
        check.error = `Cannot check the policies: ${messageOf(error)}`;
        setTimeout(() => (check.key = ""), RETRY_DELAY_MS);
      })
      .finally(() => updates.dispatchEvent(new Event("change")));
  }
  const { predictions, error, subject } = latest;
  if (!predictions) return [faint("p", error ?? "Checking the policies…")];
  const distinct = [...new Map(predictions.map((one) => [one.reason, one])).values()];
  const differs = distinct.every((one) => one.verdict !== connection.verdict);
  return [
    ...distinct.map(({ verdict, reason, rule }) =>
      html(
        "p",
        { class: "reason" },
        badge(verdict),
        " ",
        ...prose(rule ? reason.replace(rule, "`$&`") : reason),
      ),
    ),
    faint(
      "p",
      `The current policies give ${differs ? "a different" : "this"} verdict for ${subject}.`,
    ),
    ...allowRule(connection, predictions),
  ];
}

/**
 * Returns the arguments of a trace that repeats a connection. An end is empty if the flow does not
 * identify it, and the user then completes the form.
 * @type {(application: Application, connection: Connection) => {from: string, to: string}}
 */
function traceOf({ cluster }, { from, to, source, destination, network, port }) {
  const [client, server] = [from, to].map(({ tasks }) => {
    const own = tasks.filter((task) => task.network === network);
    return own.find((task) => !isDown(task)) ?? own.at(0);
  });
  const reference = (/** @type {string} */ selector) => {
    if (isAddress(selector)) return selector;
    if (selector === "host") return cluster.node;
    return /^(service|name):/.test(selector) ? `${nameIn(selector)}.${network}` : "";
  };
  const published = to.published.find((one) => one.target === port);
  let [host, hostPort] = [reference(destination), port];
  if (!from.group && published) {
    [host, hostPort] = [published.address || published.hosts[0] || cluster.node, published.port];
  } else if (!client && server) {
    host = server.addresses[0];
  }
  const hasPort = host && /^\d+\/(tcp|udp)$/.test(hostPort);
  return { from: reference(source), to: hasPort ? withPort(host, shortPort(hostPort)) : host };
}

/** @type {(application: Application, connection: Connection) => Details} */
export function flowDetails(application, connection) {
  const { from, to, port, verdict, network, flows } = connection;
  const end = from.id === OUTSIDE || isAddress(connection.source) ? "source" : "destination";
  const addresses = table(flows, "", {
    Address: (one) => one[end],
    Total: (one) => number(one.count),
    Latest: (one) => age(one.last_ms),
  });
  const warnings = unique(flows.flatMap((one) => one.observed?.warning ?? []));
  const body = [
    fields({
      Verdict: badge(verdict),
      From: serviceLink(from),
      To: serviceLink(to),
      Port: port,
      Network: network,
      [COUNTED.get(verdict) ?? "Connections"]: number(connection.count),
      Latest: age(connection.last_ms),
    }),
    ...(connection.observed
      ? warnings.slice(0, WARNINGS_MAX).map((text) => html("p", {}, ...prose(text)))
      : [html("h3", {}, "Rule"), html("div", {}, ...decidingRules(application, connection))]),
    html(
      "p",
      { class: "actions" },
      action(urlOf("trace", traceOf(application, connection)), "Trace this connection"),
      action(urlOf("policies", { q: network }), "Show the policies"),
    ),
    flows.some((one) => isAddress(one[end])) ? addresses : "",
  ];
  return { title: `${from.name} → ${to.name}`, body };
}
