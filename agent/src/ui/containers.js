// The containers' view, and the details of a container.

import { action, age, badge, fields, html, redraw, table } from "./dom.js";
import { eventRow, eventsOf } from "./events.js";
import { containerLink, serviceLink } from "./links.js";
import { filtered } from "./route.js";
import { byName } from "./text.js";
import { traceUrl } from "./trace.js";

/** @import { Application } from "./application.js" */
/** @import { Details } from "./details.js" */
/** @import { Task } from "./workloads.js" */

const EVENTS_MAX = 5;

/** @param {Application} application */
export function renderContainers({ tasks }) {
  const found = filtered(tasks, (one) => [
    one.short,
    one.host,
    one.network,
    one.state,
    ...one.names,
    ...one.addresses,
  ]);
  const sorted = found.toSorted(
    (one, other) => byName(one.workload.id, other.workload.id) || byName(one.short, other.short),
  );
  redraw("containers", [
    table(sorted, "No containers found.", {
      Container: containerLink,
      Service: (one) => serviceLink(one.workload),
      State: (one) => badge(one.state),
      Host: (one) => one.host,
      Network: (one) => one.network,
      Addresses: (one) => one.addresses.join(", "),
    }),
  ]);
}

/** @type {(application: Application, task: Task) => Details} */
export function containerDetails({ tasks }, task) {
  // Replicas can share a name, and are then traced by endpoint id.
  const isShared = tasks.some((other) => other !== task && other.names.includes(task.name));
  const reference = isShared ? task.endpoint : task.name;
  const body = [
    fields({
      State: badge(task.state),
      Service: serviceLink(task.workload),
      Host: task.host,
      Network: task.network,
      Addresses: task.addresses.join(", "),
      "DNS names": task.names.join(", "),
      Attached: task.since_s ? age(task.since_s * 1000) : "",
      Endpoint: task.endpoint,
    }),
    html(
      "p",
      { class: "actions" },
      action(traceUrl({ from: reference }), "Trace from here"),
      action(traceUrl({ to: reference }), "Trace to here"),
    ),
    html(
      "ol",
      { class: "rows" },
      ...eventsOf(task.name, task.host).slice(0, EVENTS_MAX).map(eventRow),
    ),
  ];
  return { title: task.short, body };
}
