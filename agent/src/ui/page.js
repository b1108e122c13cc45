// Everything that people named is written as text: there is no innerHTML here.

const HOSTS_SHOWN = 200;
const NETWORKS_SHOWN = 12;
const CONTAINERS_SHOWN = 200;
const EVENTS_SHOWN = 200;
const LOOK_EVERY_MS = 10_000;
const EXAMINE_EVERY_MS = 60_000;
// Events come in crowds, and one look is enough for all of them.
const LOOK_SOON_MS = 1_000;
const AGAIN_MS = 2_000;
const PAIRS_SHOWN = 12;

const by = (id) => document.getElementById(id);
let seen = { status: {}, members: [], networks: [], containers: [], checks: null };
let chosen = null;
let looking = false;
let examined = 0;
let counted = 0;
let urgent = false;
let soon = null;

function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "on") element.addEventListener("click", value);
    else if (value !== false && value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children);
  return element;
}

// Who is at a button by the keyboard stays there.
function redraw(id, ...children) {
  const focused = document.activeElement?.dataset?.at;
  by(id).replaceChildren(...children);
  const buttons = focused ? [...by(id).querySelectorAll("button")] : [];
  buttons.find((button) => button.dataset.at === focused)?.focus({ preventScroll: true });
}

// What stands between backticks is to be typed.
const words = (text) =>
  text.split("`").map((part, index) => (index % 2 ? make("code", {}, part) : part));

// --- the agent ---

class Refused extends Error {}

async function call(path, options = {}) {
  const headers = { Authorization: `Bearer ${sessionStorage.getItem("token")}` };
  if (options.body) headers["Content-Type"] = "application/json";
  const answer = await fetch(`api/${path}`, { ...options, headers });
  if (answer.status === 401) throw new Refused();
  if (answer.ok) return answer;
  const { error, hint } = await answer.json().catch(() => ({ error: answer.statusText }));
  throw new Error(hint ? `${error}: ${hint}` : error);
}

const read = async (path) => (await call(path)).json();

async function look() {
  if (looking) return;
  looking = true;
  try {
    const status = await read("status");
    // A node in no cluster has nothing else to tell.
    const [members, networks, containers] = status.cluster
      ? await Promise.all(["members", "networks", "containers"].map(read))
      : [[], [], []];
    seen = { ...seen, status, members, networks, containers };
    open();
    show();
    countTraffic();
    examine();
  } catch (error) {
    if (error instanceof Refused) ask("This token is not the one of the running `weft ui`.");
    else lose(error);
  } finally {
    looking = false;
  }
}

// What was seen last stays, and must not be taken for how things are.
function lose(error) {
  by("cluster").replaceChildren(...words(`not reached: ${error.message}`));
  const detail = "is not reached: all below is what it said last";
  seen.checks = [{ check: "agent", status: "fail", detail, hint: error.message }];
  examined = 0;
  showWrong();
}

// The doctor sends packets to all members and looks into each container: not as often as the rest.
async function examine() {
  if (Date.now() - examined < (urgent ? LOOK_EVERY_MS : EXAMINE_EVERY_MS)) return;
  [examined, urgent] = [Date.now(), false];
  try {
    seen.checks = (await read("doctor")).checks;
  } catch (error) {
    seen.checks = [{ check: "doctor", status: "fail", detail: error.message }];
  }
  showWrong();
}

// Each host counts for a second what it gets from others: not as often as there are events.
async function countTraffic() {
  if (Date.now() - counted < LOOK_EVERY_MS) return;
  counted = Date.now();
  try {
    showTraffic(await read("traffic"));
  } catch (error) {
    by("traffic").replaceChildren(make("li", { class: "faint" }, `not counted: ${error.message}`));
  }
}

function lookSoon() {
  soon ??= setTimeout(() => {
    soon = null;
    look();
  }, LOOK_SOON_MS);
}

// --- what is shown ---

function open() {
  by("ask").hidden = true;
  by("shown").hidden = false;
}

function ask(why = "") {
  by("shown").hidden = true;
  by("ask").hidden = false;
  by("cluster").textContent = "";
  by("refused").replaceChildren(...words(why));
  by("token").focus();
}

const count = (number, one, many = `${one}s`) => `${number} ${number === 1 ? one : many}`;

function show() {
  const there = seen.members.filter((member) => member.state === "alive");
  by("cluster").textContent = seen.members.length === 0
    ? `${seen.status.name} is in no cluster`
    : `${count(there.length, "host")}, ${count(seen.networks.length, "network")}, ` +
      `${count(seen.containers.length, "container")}, seen from ${seen.status.name}`;
  showWrong();
  showMap();
  showContainers();
  const names = [...new Set(seen.containers.map((one) => one.name))].slice(0, 1000);
  by("names").replaceChildren(...names.map((name) => make("option", { value: name })));
}

function showWrong() {
  if (!seen.checks) return by("wrong").replaceChildren(make("li", { class: "faint" }, "looking …"));
  const wrong = seen.checks.filter((check) => check.status !== "ok");
  const row = ({ check, status, detail, hint }) =>
    make("li", {}, make("strong", { class: status === "fail" ? "bad" : "" }, `${status}: ${check}`), " ", ...words(detail),
      ...(hint ? [make("div", { class: "faint" }, ...words(hint))] : []));
  const well = make("li", { class: "good" }, "Nothing: all members answer, and this host is well.");
  by("wrong").replaceChildren(...(wrong.length ? wrong.map(row) : [well]));
}

// Of networks people speak in bits.
function rate(bytes) {
  const bits = bytes * 8;
  const [size, unit] = [[1e9, "Gbit/s"], [1e6, "Mbit/s"], [1e3, "kbit/s"]]
    .find(([least]) => bits >= least) ?? [1, "bit/s"];
  return `${(bits / size).toFixed(size === 1 ? 0 : 1)} ${unit}`;
}

function few(names) {
  const rest = names.length - PAIRS_SHOWN;
  return names.slice(0, PAIRS_SHOWN).join(", ") + (rest > 0 ? ` and ${rest} more` : "");
}

function showTraffic({ flows, untold }) {
  const most = flows[0]?.bytes_per_second;
  const rows = flows.slice(0, PAIRS_SHOWN).map((flow) => {
    const bar = make("div", { class: "bar" });
    bar.style.setProperty("--share", flow.bytes_per_second / most);
    return make("li", {}, make("strong", {}, `${flow.from} → ${flow.to}`),
      ` ${rate(flow.bytes_per_second)}`, bar);
  });
  const rest = flows.length - rows.length;
  const also = [
    ...(flows.length ? [] : ["Nobody: no host gets anything from containers of another one."]),
    ...(rest > 0 ? [`and ${count(rest, "pair")} of hosts with less`] : []),
    ...(untold.length ? [`Not counted at: ${few(untold)}`] : []),
  ];
  by("traffic").replaceChildren(...rows, ...also.map((text) => make("li", { class: "faint" }, text)));
}

const wanted = () => by("filter").value.trim().toLowerCase();
const matcher = (part) => (...texts) => texts.some((text) => text.toLowerCase().includes(part));
const inOrder = new Intl.Collator(undefined, { numeric: true }).compare;

function showMap() {
  const matches = matcher(wanted());
  const [places, found] = [new Map(), new Set()];
  const key = (host, network) => JSON.stringify([host, network]);
  let most = 1;
  for (const one of seen.containers) {
    if (!matches(one.host, one.network, one.name, ...one.addresses)) continue;
    const number = (places.get(key(one.host, one.network)) ?? 0) + 1;
    places.set(key(one.host, one.network), number);
    found.add(one.network);
    most = Math.max(most, number);
  }
  const all = seen.networks.map((network) => network.name)
    .filter((name) => matches(name) || found.has(name))
    .sort(inOrder);
  const networks = all.slice(0, NETWORKS_SHOWN);
  const hosts = seen.members.filter((member) => member.state !== "left" && member.state !== "forgotten")
    .filter((host) => matches(host.name) || networks.some((name) => places.has(key(host.name, name))))
    .sort((one, other) => inOrder(one.name, other.name));
  const cell = (host, network) => {
    const number = places.get(key(host, network));
    if (!number) return make("td", {});
    const here = chosen?.host === host && chosen?.network === network;
    const button = make("button", {
      "aria-pressed": here,
      "aria-label": `${count(number, "container")} of ${network} on ${host}`,
      "data-at": key(host, network),
      on: () => {
        chosen = here ? null : { host, network };
        showMap();
        showContainers();
      },
    }, String(number));
    button.style.setProperty("--share", number / most);
    return make("td", {}, button);
  };
  // Who is in a network is known on the hosts that have containers in it.
  const known = new Set(seen.containers.map((one) => one.network));
  const column = (name) => make("th", { scope: "col", title: name },
    name, ...(known.has(name) ? [] : [make("div", { class: "faint" }, "none seen from here")]));
  const head = [make("th", { scope: "col" }, "host"), ...networks.map(column)];
  const rows = hosts.slice(0, HOSTS_SHOWN).map((host) => {
    const away = host.state !== "alive";
    const name = away ? `✗ ${host.name} (${host.state})` : host.name;
    return make("tr", {},
      make("th", { scope: "row", class: away ? "bad" : "", title: String(host.address) }, name),
      ...networks.map((network) => cell(host.name, network)));
  });
  redraw("map", make("thead", {}, make("tr", {}, ...head)), make("tbody", {}, ...rows));
  const left = [[hosts.length - HOSTS_SHOWN, "more host"], [all.length - NETWORKS_SHOWN, "more network"]]
    .filter(([number]) => number > 0).map((rest) => count(...rest));
  by("more").textContent = left.length ? `and ${left.join(", ")}: filter by name` : "";
}

function showContainers() {
  if (!chosen && !wanted()) return by("containers").replaceChildren();
  const matches = matcher(wanted());
  const listed = seen.containers.filter((one) =>
    (!chosen || (one.host === chosen.host && one.network === chosen.network)) &&
    matches(one.host, one.network, one.name, ...one.addresses));
  const title = chosen ? `${chosen.network} on ${chosen.host}` : "Found";
  const rows = listed.slice(0, CONTAINERS_SHOWN).map((one) => make("li", {},
    make("strong", {}, one.name), ` ${one.addresses.join(", ")} `,
    make("span", { class: "faint" }, `${one.network}, ${one.host} `),
    make("button", { on: () => fill(one), "data-at": one.endpoint }, "Follow a packet")));
  const left = listed.length - CONTAINERS_SHOWN;
  redraw("containers",
    make("h3", {}, `${title}: ${count(listed.length, "container")}`),
    make("ul", {}, ...rows),
    ...(left > 0 ? [make("p", {}, `and ${left} more: filter by name or address`)] : []),
  );
}

// --- the way of a packet ---

function fill(one) {
  const { from, to } = by("trace").elements;
  const field = from.value && !to.value ? to : from;
  // Replicas share a name.
  const isShared = seen.containers.some((other) => other.name === one.name && other.host !== one.host);
  field.value = isShared ? one.endpoint : one.name;
  (field === from ? to : from).focus();
}

const MARKS = { ok: ["✓", "good", "well"], fault: ["✗", "bad", "fault"], unknown: ["?", "faint", "not seen"] };

async function follow(from, to) {
  by("way").replaceChildren();
  by("verdict").className = "";
  by("verdict").textContent = "sending packets …";
  try {
    const answer = await call("trace", { method: "POST", body: JSON.stringify({ from, to }) });
    const report = await answer.json();
    by("verdict").className = report.fault ? "bad" : "good";
    by("verdict").replaceChildren(...words([report.verdict, report.fault?.hint].filter(Boolean).join(" — ")));
    let host = null;
    by("way").replaceChildren(...report.hops.map((hop) => {
      const [mark, tone, word] = MARKS[hop.state] ?? MARKS.unknown;
      const moved = hop.host !== host;
      host = hop.host;
      return make("li", { class: hop.state === "fault" ? "end" : "" },
        make("span", { class: `mark ${tone}`, role: "img", "aria-label": word }, mark),
        ...(moved ? [make("div", { class: "host" }, hop.host)] : []),
        make("strong", {}, hop.hop), " ", ...words(hop.detail),
        ...(hop.hint ? [make("div", { class: "faint" }, ...words(hop.hint))] : []));
    }));
  } catch (error) {
    by("verdict").className = "bad";
    by("verdict").replaceChildren(...words(error.message));
  }
}

// --- what happened ---

const clock = new Intl.DateTimeFormat(undefined, { dateStyle: "short", timeStyle: "medium" });

function tell(event, isNew) {
  const row = make("li", { class: isNew ? "new" : "" },
    make("time", { datetime: new Date(event.at_ms).toISOString() }, clock.format(event.at_ms)),
    make("strong", {}, event.subject), ` ${event.text} `,
    make("span", { class: "faint" }, `(${event.network ? `in ${event.network}, ` : ""}told by ${event.host})`));
  by("events").prepend(row);
  while (by("events").childElementCount > EVENTS_SHOWN) by("events").lastElementChild.remove();
}

async function listen() {
  for (;;) {
    const begun = Date.now();
    try {
      const answer = await call(`events/follow?since_ms=${begun - 24 * 3600 * 1000}`);
      by("events").replaceChildren();
      const lines = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      let rest = "";
      for (let part = await lines.read(); !part.done; part = await lines.read()) {
        const whole = (rest + part.value).split("\n");
        rest = whole.pop();
        for (const line of whole.slice(-EVENTS_SHOWN)) {
          const event = JSON.parse(line);
          if (!event.at_ms) continue;
          tell(event, event.at_ms > begun);
          if (event.at_ms <= begun) continue;
          urgent ||= event.kind !== "endpoint";
          lookSoon();
        }
      }
    } catch (error) {
      if (error instanceof Refused) return;
    }
    lookSoon();
    await new Promise((done) => setTimeout(done, AGAIN_MS));
  }
}

// --- the beginning ---

function start() {
  look();
  listen();
}

by("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", by("token").value.trim());
  start();
});
by("trace").addEventListener("submit", (event) => {
  event.preventDefault();
  const { from, to } = event.target.elements;
  follow(from.value.trim(), to.value.trim());
});
by("filter").addEventListener("input", () => {
  showMap();
  showContainers();
});

// The token stands behind `#`, which no server and no log sees.
const given = new URLSearchParams(location.hash.slice(1));
if (given.has("token")) {
  sessionStorage.setItem("token", given.get("token"));
  history.replaceState(null, "", location.pathname);
}
setInterval(() => {
  if (!document.hidden && by("ask").hidden) look();
}, LOOK_EVERY_MS);
if (sessionStorage.getItem("token")) start();
else ask();
if (given.has("from") && given.has("to")) {
  const { from, to } = by("trace").elements;
  [from.value, to.value] = [given.get("from"), given.get("to")];
  follow(from.value, to.value);
}
