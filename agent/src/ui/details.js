// The panel with the details of the selected service, flow or container.

import { containerDetails } from "./containers.js";
import { byId, faint, redraw } from "./dom.js";
import { parameter, selection, urlSelecting } from "./route.js";
import { serviceDetails } from "./services.js";
import { flowDetails } from "./verdict.js";

/** @import { Application } from "./application.js" */
/** @import { Child } from "./dom.js" */
/** @typedef {{title: string, body: Child[]}} Details */

/** @type {(application: Application) => Details} */
function detailsOf(application) {
  const [service, flow, container] = ["service", "flow", "container"].map(parameter);
  const workload = application.workloads.find((one) => one.id === service);
  if (workload) return serviceDetails(application, workload);
  const connection = application.connections.find((one) => one.id === flow);
  if (connection) return flowDetails(application, connection);
  const task = application.tasks.find((one) => one.endpoint === container);
  if (task) return containerDetails(application, task);
  return {
    title: "Not found",
    body: [faint("p", `The cluster does not report \`${selection()}\`.`)],
  };
}

/** @param {Application} application */
export function renderDetails(application) {
  byId("panel").hidden = !selection();
  if (!selection()) return;
  const { title, body } = detailsOf(application);
  byId("close").setAttribute("href", urlSelecting({}));
  redraw("details-title", [title]);
  redraw("details", body);
}
