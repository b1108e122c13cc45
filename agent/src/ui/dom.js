// @ts-check
// DOM helpers. All data is written as text, never as HTML.

/** @typedef {Node | string} Child */
/** @typedef {Record<string, string | number | boolean>} Attributes */

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} id */
export const input = (id) => /** @type {HTMLInputElement} */ (byId(id));

/** @type {<T extends Element>(element: T, attributes: Attributes, children: Child[]) => T} */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.append(...children);
  return element;
}

/** @type {(tag: string, attributes: Attributes, ...children: Child[]) => HTMLElement} */
export const html = (tag, attributes, ...children) =>
  fill(document.createElement(tag), attributes, children);

/** @type {(tag: string, attributes: Attributes, ...children: Child[]) => SVGElement} */
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/**
 * `key` identifies the button across redraws.
 * @type {(key: string, label: string, action: () => void, attributes?: Attributes) => HTMLElement}
 */
export function button(key, label, action, attributes = {}) {
  const element = html("button", { ...attributes, "data-key": key }, label);
  element.addEventListener("click", action);
  return element;
}

/**
 * Replaces an element's children, and keeps the keyboard focus on its button.
 * @type {(id: string, children: Child[]) => void}
 */
export function redraw(id, children) {
  const key = byId(id).contains(document.activeElement)
    && document.activeElement?.getAttribute("data-key");
  byId(id).replaceChildren(...children);
  const buttons = key ? [...byId(id).querySelectorAll("button")] : [];
  buttons.find((one) => one.dataset.key === key)?.focus({ preventScroll: true });
}

/**
 * Renders the text between backticks as code.
 * @param {string} text
 */
export const prose = (text) =>
  text.split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part));

/** @type {(tag: string, text: string) => HTMLElement} */
export const faint = (tag, text) => html(tag, { class: "faint" }, ...prose(text));

/** @type {Record<string, string>} */
const TONES = {
  ok: "good", healthy: "good", allowed: "good", would_deny: "warn", denied: "bad",
  warn: "warn", warning: "warn", degraded: "warn", unknown: "warn",
  fail: "bad", failed: "bad", fault: "bad", error: "bad", unhealthy: "bad", unreachable: "bad",
};

/** @type {(state: string, label?: string) => HTMLElement} */
export const badge = (state, label = state) =>
  html("span", { class: `badge ${TONES[state] ?? "faint"}` }, label);

/** @type {(number: number, noun: string) => string} */
export const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;

/** @type {(names: string[], limit?: number) => string} */
export const few = (names, limit = 6) =>
  names.slice(0, limit).join(", ") + (names.length > limit ? ` and ${names.length - limit} more` : "");

/**
 * Renders the first rows of a list, and says how many are left out.
 * @type {<T>(all: T[], limit: number, row: (one: T) => HTMLElement, empty: string) => HTMLElement[]}
 */
export function rows(all, limit, row, empty) {
  const rest = all.length > limit ? [faint("li", `and ${all.length - limit} more`)] : [];
  return all.length ? [...all.slice(0, limit).map(row), ...rest] : [faint("li", empty)];
}
