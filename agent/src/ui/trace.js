// @ts-check
// The trace form and its result.

import { messageOf, request } from "./api.js";
import { badge, byId, faint, html, prose, redraw } from "./dom.js";

/** @import { Trace } from "./api.js" */

/** The number of the latest trace. The results of earlier ones are dropped. */
let latest = 0;

/** @param {"from" | "to"} name */
const field = (name) => /** @type {HTMLInputElement} */ (byId("trace").querySelector(`[name=${name}]`));

/** @type {(name: "from" | "to", value: string) => void} */
export function setTraceField(name, value) {
  field(name).value = value;
  field("to").focus();
}

/** @param {Trace} trace */
function result({ status, verdict, fault, hops, backends }) {
  const targets = backends.map(({ name, address, state, detail }) =>
    html("li", {}, badge(state), " ", html("strong", {}, name), ` ${address}: `, ...prose(detail)));
  const path = hops.map(({ host, hop, state, detail }) =>
    html("li", {}, badge(state), ` ${host} `, html("strong", {}, hop), " ", ...prose(detail)));
  return [
    html("p", {}, badge(status), " ", ...prose(verdict)),
    ...(fault?.hint ? [faint("p", fault.hint)] : []),
    html("ul", { class: "rows" }, ...(targets.length > 1 ? targets : [])),
    html("details", {}, html("summary", {}, `All ${hops.length} hops`), html("ol", { class: "rows" }, ...path)),
  ];
}

/** Traces between the form's source and destination. */
export async function runTrace() {
  const [number, from, to] = [++latest, field("from").value.trim(), field("to").value.trim()];
  redraw("result", [faint("p", "Tracing…")]);
  const shown = await request("cluster/trace", { from, to })
    .then(async (response) => result(await response.json()))
    .catch((error) => [html("p", { class: "bad" }, ...prose(messageOf(error)))]);
  if (number === latest) redraw("result", shown);
}
