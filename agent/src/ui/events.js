// @ts-check
// The event stream and its filters.

import { Unauthorized, request } from "./api.js";
import { badge, faint, html, input, prose, redraw, rows } from "./dom.js";

/** @import { ClusterEvent } from "./api.js" */

const KEPT_MAX = 5000;
const SHOWN_MAX = 200;
const HISTORY_MS = 24 * 3600 * 1000;
const RECONNECT_DELAY_MS = 2000;
const SEVERITIES = ["info", "warning", "error"];

const clock = new Intl.DateTimeFormat(undefined, { dateStyle: "short", timeStyle: "medium" });

/** @type {ClusterEvent[]} The newest first. */
let events = [];

/** @type {(subject: string, host: string) => ClusterEvent[]} */
export const eventsOf = (subject, host) =>
  events.filter((event) => event.subject === subject && event.host === host);

/** @param {ClusterEvent} event */
export const eventRow = ({ at_ms, severity, subject, text, network, host }) => html("li", {},
  html("time", { datetime: new Date(at_ms).toISOString() }, clock.format(at_ms)), " ",
  badge(severity), " ", html("strong", {}, subject), " ", ...prose(text), " ",
  faint("span", `(${network ? `${network}, ` : ""}${host})`));

export function renderEvents() {
  const wanted = input("event-filter").value.trim().toLowerCase();
  const least = SEVERITIES.indexOf(input("severity").value);
  const found = events.filter(({ severity, subject, text, kind, network = "", host }) =>
    SEVERITIES.indexOf(severity) >= least
    && `${subject} ${text} ${kind} ${network} ${host}`.toLowerCase().includes(wanted));
  redraw("events", rows(found, SHOWN_MAX, eventRow, "No events."));
}

/**
 * Follows the events until the token is rejected.
 * @param {(mayChangeChecks: boolean) => void} onChange called for new events, and on a disconnect
 */
export async function followEvents(onChange) {
  for (;;) {
    const begun = Date.now();
    try {
      const response = await request(`events/follow?since_ms=${begun - HISTORY_MS}`);
      const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
      let rest = "";
      events = [];
      for (let part = await reader?.read(); part && !part.done; part = await reader?.read()) {
        const lines = (rest + part.value).split("\n");
        rest = lines.pop() ?? "";
        /** @type {ClusterEvent[]} */
        const added = lines.map((line) => JSON.parse(line)).filter((event) => event.at_ms);
        events = [...added.reverse(), ...events].slice(0, KEPT_MAX);
        renderEvents();
        const fresh = added.filter((event) => event.at_ms > begun);
        if (fresh.length) onChange(fresh.some((event) => event.kind !== "endpoint"));
      }
    } catch (error) {
      if (error instanceof Unauthorized) return;
    }
    onChange(false);
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_DELAY_MS));
  }
}
