// @ts-check
// Starts the page, and keeps its data current.

import { Unauthorized, get, getCluster, messageOf } from "./api.js";
import { renderCluster, renderContainers, renderProblems } from "./cluster.js";
import { byId, faint, input, prose, redraw } from "./dom.js";
import { followEvents, renderEvents } from "./events.js";
import { renderFlows } from "./flows.js";
import { renderTopology, renderTraffic } from "./topology.js";
import { runTrace, setTraceField } from "./trace.js";

/** @import { Cluster, Finding } from "./api.js" */

const REFRESH_INTERVAL_MS = 10_000;
/** The checks run on every node, so they are repeated less often, and after relevant events. */
const CHECK_INTERVAL_MS = 30_000;

/** @type {Cluster | null} */
let cluster = null;
/** @type {Finding[] | null} */
let problems = null;

/**
 * Returns a function that runs `task`. Calls during a run, or the pause after it, cause one more run.
 * @type {(pauseMs: number, task: () => Promise<void>) => () => Promise<void>}
 */
function coalesced(pauseMs, task) {
  let [isRunning, isRequested] = [false, false];
  return async () => {
    isRequested = true;
    if (isRunning) return;
    isRunning = true;
    while (isRequested) {
      isRequested = false;
      await task();
      await new Promise((resolve) => setTimeout(resolve, pauseMs));
    }
    isRunning = false;
  };
}

/** @param {Finding[]} found */
function setProblems(found) {
  problems = found;
  renderProblems(problems);
  if (cluster) renderTopology(cluster, problems);
}

/** @type {(detail: string, error: unknown) => Finding} */
const agentProblem = (detail, error) =>
  ({ check: "agent", status: "fail", detail, hint: messageOf(error), nodes: [] });

const refresh = coalesced(1000, async () => {
  try {
    cluster = await getCluster();
  } catch (error) {
    if (error instanceof Unauthorized) return showLogin("This is not the token of the running `weft ui`.");
    byId("summary").replaceChildren(...prose(`No connection: ${messageOf(error)}`));
    return setProblems([agentProblem("it is unreachable, so the data below is out of date", error)]);
  }
  [byId("login").hidden, byId("main").hidden] = [true, false];
  renderCluster(cluster);
  renderTopology(cluster, problems ?? []);
  if (problems?.some((one) => one.nodes.length === 0)) check();
});

const check = coalesced(3000, async () => {
  try {
    /** @type {{checks: Finding[]}} */
    const { checks } = await get("cluster/doctor");
    setProblems(checks.filter((one) => one.status !== "ok"));
  } catch (error) {
    setProblems([agentProblem("it is unreachable or could not run the checks", error)]);
  }
});

const measureTraffic = coalesced(1000, () => get("traffic").then(renderTraffic, (error) =>
  redraw("traffic", [faint("li", `Not measured: ${messageOf(error)}`)])));

const loadFlows = coalesced(1000, () => get("flows").then(renderFlows, (error) =>
  redraw("service-map", [faint("p", `Not available: ${messageOf(error)}`)])));

function showLogin(error = "") {
  [byId("login").hidden, byId("main").hidden] = [false, true];
  byId("summary").textContent = "";
  byId("login-error").replaceChildren(...prose(error));
  byId("token").focus();
}

function start() {
  renderProblems(null);
  for (const load of [refresh, check, measureTraffic, loadFlows]) load();
  followEvents((mayChangeChecks) => {
    if (document.hidden) return;
    refresh();
    if (mayChangeChecks) check();
  });
}

/** @type {(id: string, action: () => void) => void} */
const onSubmit = (id, action) => byId(id).addEventListener("submit", (event) => {
  event.preventDefault();
  action();
});

/** @type {(intervalMs: number, task: () => void) => void} */
function poll(intervalMs, task) {
  const run = () => !document.hidden && byId("login").hidden && task();
  setInterval(run, intervalMs);
  document.addEventListener("visibilitychange", run);
}

onSubmit("login", () => {
  sessionStorage.setItem("token", input("token").value.trim());
  start();
});
onSubmit("trace", runTrace);
byId("filter").addEventListener("input", () => cluster && renderContainers(cluster));
for (const id of ["event-filter", "severity"]) byId(id).addEventListener("input", renderEvents);
poll(REFRESH_INTERVAL_MS, refresh);
poll(REFRESH_INTERVAL_MS, measureTraffic);
poll(REFRESH_INTERVAL_MS, loadFlows);
poll(CHECK_INTERVAL_MS, check);

// The token is in the fragment, which no server and no log sees.
const given = new URLSearchParams(location.hash.slice(1));
const [token, from, to] = ["token", "from", "to"].map((name) => given.get(name));
if (token) {
  sessionStorage.setItem("token", token);
  history.replaceState(null, "", location.pathname);
}
if (sessionStorage.getItem("token")) start();
else showLogin();
if (from && to) {
  setTraceField("from", from);
  setTraceField("to", to);
  runTrace();
}
