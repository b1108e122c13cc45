// The event stream and its filters.

import { Unauthorized, request } from "./api.js";
import { badge, faint, html, paged, prose, redraw } from "./dom.js";
import { currentView, filtered, parameter } from "./route.js";
import { clock, withoutTaskIds } from "./text.js";

/** @import { ClusterEvent } from "./api.js" */

const KEPT_MAX = 5000;
const HISTORY_MS = 24 * 3600 * 1000;
const RECONNECT_DELAY_MS = 2000;
const SEVERITIES = ["info", "warning", "error"];

/** @type {ClusterEvent[]} The newest first. */
let events = [];

/** @type {(subject: string, host: string) => ClusterEvent[]} */
export const eventsOf = (subject, host) =>
  events.filter((event) => event.subject === subject && event.host === host);

/** @param {ClusterEvent} event */
export const eventRow = ({ at_ms, severity, subject, text, network, host }) =>
  html(
    "li",
    {},
    html("time", { datetime: new Date(at_ms).toISOString() }, clock.format(at_ms)),
    " ",
    badge(severity),
    " ",
    html("strong", { title: subject }, withoutTaskIds(subject)),
    " ",
    ...prose(withoutTaskIds(text)),
    " ",
    faint("span", `(${network ? `${network}, ` : ""}${host})`),
  );

export function renderEvents() {
  const least = SEVERITIES.indexOf(parameter("severity"));
  const severe = events.filter((event) => SEVERITIES.indexOf(event.severity) >= least);
  const [shown, more] = paged(
    filtered(severe, (one) => [one.subject, one.text, one.kind, one.network ?? "", one.host]),
  );
  const rows = shown.length ? shown.map(eventRow) : [faint("li", "No events found.")];
  redraw("events", [...rows, more && html("li", {}, more)]);
}

/**
 * Follows the events until the token is rejected.
 * @param {(events: ClusterEvent[]) => void} onChange called for new events, and on a disconnect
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
        if (currentView() === "events") renderEvents();
        const fresh = added.filter((event) => event.at_ms > begun);
        if (fresh.length) onChange(fresh);
      }
    } catch (error) {
      if (error instanceof Unauthorized) return;
    }
    onChange([]);
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_DELAY_MS));
  }
}
