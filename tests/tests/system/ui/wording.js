// Rewrites the agent's responses before the page reads them. The query `?wording=` selects how.

const TEXT_FIELDS = ["detail", "hint", "reason", "effects", "summary", "specifics"];

/** @type {Record<string, (text: string) => string>} */
const WORDINGS = {
  original: (text) => text,
  appended: (text) => `${text} today`,
  replaced: () => "reworded",
};

const wording = new URLSearchParams(location.search).get("wording") ?? "original";

/** @type {(key: string, value: any) => any} */
function rewrite(key, value) {
  if (!TEXT_FIELDS.includes(key)) return value;
  return Array.isArray(value) ? value.map(WORDINGS[wording]) : WORDINGS[wording](value);
}

const fetchOriginal = fetch;
/** @type {typeof fetch} */
const fetchReworded = async (path, options) => {
  const response = await fetchOriginal(path, options);
  if (!response.ok || !/cluster\/(doctor|containers|expected-services)$/.test(`${path}`)) {
    return response;
  }
  const body = await response.json();
  // Whether the test's agents share the machine's mount namespace depends on where the test runs.
  // On a loaded machine they also stall.
  body.problems &&= body.problems.filter(
    (/** @type {any} */ one) => !["mounts", "clock"].includes(one.check),
  );
  return Response.json(JSON.parse(JSON.stringify(body), rewrite));
};
globalThis.fetch = fetchReworded;
