// The URL's fragment, `#/VIEW?NAME=VALUE`, holds the view, its filters and the selection.

/** @typedef {Record<string, string>} Query */

/** The parameters that open the details panel, all cleared. */
const NO_SELECTION = { service: "", flow: "", container: "" };
const VIEW = /^#?(?:\/([^?]*)\??)?/;

export const currentView = () => VIEW.exec(location.hash)?.[1] || "map";

const query = () => new URLSearchParams(location.hash.replace(VIEW, ""));

/** @param {string} name */
export const parameter = (name) => query().get(name) ?? "";

/** @type {(view: string, parameters?: Query) => string} */
export function urlOf(view, parameters = {}) {
  const text = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  return `#/${view}${text && "?"}${text.replaceAll("%2F", "/")}`;
}

/** @param {Query} changes An empty value removes a parameter. */
export const urlWith = (changes) =>
  urlOf(currentView(), { ...Object.fromEntries(query()), ...changes });

/** @param {Partial<typeof NO_SELECTION>} selection */
export const urlSelecting = (selection) => urlWith({ ...NO_SELECTION, ...selection });

/** Returns the selected item's id, or an empty string. */
export const selection = () => Object.keys(NO_SELECTION).map(parameter).join("");

/**
 * Keeps the items whose texts contain every word of the view's filter.
 * @type {<T>(items: T[], texts: (item: T) => string[]) => T[]}
 */
export function filtered(items, texts) {
  const words = parameter("q").toLowerCase().match(/\S+/g);
  if (!words) return items;
  return items.filter((item) => {
    const text = texts(item).join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
}
