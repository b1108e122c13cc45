// Checks the service map's layout on generated graphs. map.rs runs this file in the browser.

/** @typedef {typeof import("../../../../agent/src/ui/layout.js")} LayoutModule */

/**
 * Generates up to 40 services in up to five groups. Only odd seeds can have cycles.
 * @param {number} seed
 */
function generateGraph(seed) {
  let state = seed;
  const below = (/** @type {number} */ limit) => (state = (state * 48271) % 2147483647) % limit;
  const [size, groups] = [1 + below(40), 1 + below(5)];
  const edges = Array.from({ length: below(2 * size) }, () => [
    below(size + 1),
    1 + below(size + 1),
  ])
    .filter(([from, to]) => to - from <= size && (seed % 2 ? from !== to : from < to))
    .map(([from, to]) => ({
      from: `${from}`,
      to: `${to}`,
      style: `${below(2)}`,
      isWeak: !below(9),
    }));
  // The first and the last node are the outside's clients and servers.
  const nodes = Array.from({ length: size + 2 }, (_, id) => ({
    id: `${id}`,
    group: id % (size + 1) ? `g${below(groups)}` : "",
  })).filter(({ id, group }) => group || edges.some(({ from, to }) => id === from || id === to));
  return { nodes, edges };
}

/** @param {LayoutModule} module */
function layoutFaults({ layOut }) {
  /** @type {<T>(all: T[], holds: (one: T, other: T) => boolean) => boolean} */
  const everyPair = (all, holds) =>
    all.every((one, index) => all.slice(index + 1).every((other) => holds(one, other)));
  return Array.from({ length: 100 }, (_, index) => index + 1).flatMap((seed) => {
    const { nodes, edges } = generateGraph(seed);
    const { cards, routes, boxes } = layOut(nodes, edges, seed % 7);
    const slots = [...new Set([...cards, ...routes.flat()])];
    const properties = {
      "cards and lanes do not overlap": everyPair(
        slots,
        (one, other) =>
          one.column !== other.column ||
          Math.abs(one.y - other.y) + 0.01 >= (one.height + other.height) / 2,
      ),
      "a box contains exactly its group's cards": boxes.every(
        ({ group, first, last, top, height }) =>
          cards.every(
            ({ column, y, group: own }) =>
              (first <= column && column <= last && top < y && y < top + height) ===
              (own === group),
          ),
      ),
      "only edges to one server share a lane": everyPair(
        routes,
        (one, other) =>
          one.at(-1) === other.at(-1) || !one.slice(1, -1).some((lane) => other.includes(lane)),
      ),
      "only edges in cycles point left": routes.every(([from, next]) =>
        (seed % 2 ? [-1, 1] : [1]).includes(next.column - from.column),
      ),
    };
    return Object.entries(properties).flatMap(([name, holds]) =>
      holds ? [] : `seed ${seed}: ${name}`,
    );
  });
}
