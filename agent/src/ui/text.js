// Formats numbers, lists and times.

const numbers = new Intl.NumberFormat("en");

/** Sorts `web.2` before `web.10`. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

export const clock = new Intl.DateTimeFormat(undefined, {
  dateStyle: "short",
  timeStyle: "medium",
});

/** @type {<T>(items: T[]) => T[]} */
export const unique = (items) => [...new Set(items)];

/** @param {number} value */
export const number = (value) => numbers.format(value);

/** @type {(value: number, noun: string, plural?: string) => string} */
export const count = (value, noun, plural = `${noun}s`) =>
  `${number(value)} ${value === 1 ? noun : plural}`;

/** @type {(names: string[], limit?: number) => string} */
export const few = (names, limit = 6) =>
  names.slice(0, limit).join(", ") +
  (names.length > limit ? ` and ${number(names.length - limit)} more` : "");

/** @param {string} port */
export const shortPort = (port) => port.replace("/tcp", "");

/** @param {number} timeMs */
export function ago(timeMs) {
  const minutes = Math.floor((Date.now() - timeMs) / 60_000);
  if (minutes < 1) return "just now";
  if (minutes < 120) return `${minutes} min ago`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours} h ago` : `${Math.floor(hours / 24)} days ago`;
}

/** @param {string} word An argument of a command that the user may paste into a shell. */
export const shellWord = (word) =>
  /^[\w.:/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

/**
 * Shortens the names of Swarm tasks in the agent's messages, such as to `shop_web.2`.
 * @param {string} text
 */
export const withoutTaskIds = (text) =>
  text.replace(/(\.\d+|\.[a-z\d]{25})\.[a-z\d]{25}\b/g, (_, slot) => slot.slice(0, 7));

const TERMS = new Map([
  ["shortcut", "fast path"],
  ["lookups", "dns"],
  ["way in", "ingress"],
  ["way out", "egress"],
]);

/**
 * Returns the manual's term for the ID of a check or a hop.
 * @param {string} id
 */
export const term = (id) => TERMS.get(id) ?? id;
