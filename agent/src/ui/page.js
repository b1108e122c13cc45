// Starts the page, and renders the view that the URL selects.

import { buildApplication } from "./application.js";
import { connect, data, errors, measureTraffic, updates } from "./cluster.js";
import { renderContainers } from "./containers.js";
import { renderDetails } from "./details.js";
import { byId, input, prose, redraw, saveFocus } from "./dom.js";
import { renderEvents } from "./events.js";
import { renderFlows } from "./flows.js";
import { renderHosts } from "./hosts.js";
import { renderMap } from "./map.js";
import { renderNetworks } from "./networks.js";
import { renderPolicies } from "./policies.js";
import { renderProblems } from "./problems.js";
import { currentView, parameter, selection, urlOf, urlSelecting, urlWith } from "./route.js";
import { renderServices } from "./services.js";
import { count } from "./text.js";
import { openTrace, renderTrace } from "./trace.js";
import { countContainers } from "./workloads.js";

/** @import { Cluster } from "./api.js" */
/** @import { Application } from "./application.js" */

/** @type {Record<string, (application: Application) => void>} */
const VIEWS = {
  map: renderMap,
  services: renderServices,
  flows: renderFlows,
  policies: renderPolicies,
  networks: renderNetworks,
  hosts: renderHosts,
  containers: renderContainers,
  events: renderEvents,
  trace: renderTrace,
};

/** @type {Application | undefined} */
let application;
let previous = { view: "", selection: "" };
/** Returns the focus to the link that opened the details. */
let restoreFocus = () => {};

const section = () => byId(`${currentView()}-view`);

/** @param {Cluster} cluster */
function summary({ node, members, networks, containers, unknown }) {
  if (!members.length) return `${node} is not in a cluster`;
  const failed = members.filter((one) => one.state === "failed").length;
  return [
    count(members.length, "host") + (failed ? ` (${failed} unreachable)` : ""),
    count(networks.length, "network"),
    (unknown.length ? "at least " : "") + count(countContainers(containers), "container"),
    `seen from ${node}`,
  ].join(", ");
}

function render() {
  if (application || errors.has("cluster")) renderProblems(application?.workloads ?? []);
  if (!application) return;
  redraw("summary", [summary(application.cluster)]);
  // The panel comes first, because the map fills the space that remains.
  renderDetails(application);
  VIEWS[currentView()](application);
}

function showLogin(error = "") {
  [byId("login").hidden, byId("workspace").hidden] = [false, true];
  redraw("summary", []);
  redraw("login-error", prose(error));
  byId("token").focus();
}

/** @param {string} token */
function logIn(token) {
  sessionStorage.setItem("token", token);
  [byId("login").hidden, byId("workspace").hidden] = [true, false];
  connect();
}

/** Takes the token from the URL's fragment, which no server and no log sees. */
function normaliseUrl() {
  const [token, from, to] = ["token", "from", "to"].map(parameter);
  const url = Object.hasOwn(VIEWS, currentView()) ? urlWith({ token: "" }) : urlOf("map");
  // A link with both ends opens the trace, even if it names no view.
  history.replaceState(null, "", from && to ? urlOf("trace", { from, to }) : url);
  if (token) logIn(token);
}

function showView() {
  for (const view of Object.keys(VIEWS)) byId(`${view}-view`).hidden = view !== currentView();
  for (const tab of byId("tabs").querySelectorAll("a")) {
    tab.ariaCurrent = tab.hash === urlOf(currentView()) ? "page" : null;
    if (tab.ariaCurrent) document.title = `${tab.text} · Weft`;
  }
  for (const control of section().querySelectorAll("search [name]")) {
    const filter = /** @type {HTMLInputElement} */ (control);
    filter.value = parameter(filter.name);
  }
}

function navigate() {
  normaliseUrl();
  const next = { view: currentView(), selection: selection() };
  if (section().contains(document.activeElement)) restoreFocus = saveFocus(section());
  showView();
  render();
  if (next.selection && next.selection !== previous.selection) {
    byId("panel").scrollTo(0, 0);
    byId("panel").focus();
  } else if (next.view !== previous.view) {
    if (previous.view) section().focus();
  } else if (previous.selection && !next.selection) {
    restoreFocus();
  }
  previous = next;
  measureTraffic();
  if (next.view === "trace" && byId("login").hidden) openTrace();
}

updates.addEventListener("change", () => {
  application = data.cluster && buildApplication(data.cluster, data);
  render();
});
updates.addEventListener("unauthorized", () =>
  showLogin("This is not the token of the running `weft ui`."),
);
byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  logIn(input("token").value.trim());
  navigate();
});
document.addEventListener("input", (event) => {
  const filter = /** @type {HTMLInputElement} */ (event.target);
  if (!filter.closest("search")) return;
  history.replaceState(null, "", urlWith({ [filter.name]: filter.value, rows: "" }));
  render();
});
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape" && selection()) location.hash = urlSelecting({});
  if (event.key === "/" && !document.activeElement?.matches("input, select")) {
    event.preventDefault();
    section().querySelector("input")?.focus();
  }
});
addEventListener("hashchange", navigate);
addEventListener("resize", render);

if (!parameter("token")) {
  const stored = sessionStorage.getItem("token");
  if (stored) logIn(stored);
  else showLogin();
}
navigate();
