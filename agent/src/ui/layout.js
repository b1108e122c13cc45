// Lays out the service map as a layered graph with one box per group (ADR 62).
//
// An edge that skips a column passes through a lane there, so it never runs behind a card. Edges
// share a lane only if they have the same server and style.

import { assignColumns } from "./columns.js";

/**
 * @typedef {{id: string, group: string}} LayoutNode
 * @typedef {{from: string, to: string, style: string, isWeak: boolean}} LayoutEdge A weak edge is
 *   the first to point backwards in a cycle.
 * @typedef {{group: string, column: number, y: number, height: number, left: Slot[],
 *   right: Slot[]}} Slot A card or a lane. `y` is its centre, and `height` includes its margins.
 * @typedef {{group: string, first: number, last: number, top: number, height: number}} Box
 * @typedef {{box: Box, slots: Slot[]}} Cell The slots of one box in one column, from the top.
 * @typedef {{cards: Slot[], routes: Slot[][], boxes: Box[], columns: number,
 *   height: number}} Layout `cards` and `routes` have the order of the nodes and the edges.
 */

const ROW_HEIGHT = 49;
const LANE_HEIGHT = 9;
const TITLE_HEIGHT = 26;
const BOX_PADDING = 6;
const BOX_GAP = 10;
const SWEEPS = 24;
const SMOOTHING_PASSES = 8;
/** Sifting a cell takes quadratic time. */
const SIFTED_MAX = 48;

/** @param {number[]} values */
const sum = (values) => values.reduce((total, value) => total + value, 0);
/** @param {Slot[]} slots */
const heightOf = (slots) => sum(slots.map((slot) => slot.height));
/** @type {(slots: Slot[], fallback: number) => number} */
const centreOf = (slots, fallback) =>
  slots.length ? sum(slots.map((slot) => slot.y)) / slots.length : fallback;
/** @type {(group: string, column: number, height: number) => Slot} */
const newSlot = (group, column, height) => ({ group, column, height, y: 0, left: [], right: [] });

/**
 * Returns the slots along an edge, and links them as neighbours.
 * @type {(from: Slot, to: Slot, bundle: string, lanes: Map<string, Slot>) => Slot[]}
 */
function route(from, to, bundle, lanes) {
  const [step, group] = [Math.sign(to.column - from.column), from.group || to.group];
  const slots = [from];
  for (let column = from.column + step; column !== to.column; column += step) {
    const key = JSON.stringify([bundle, group, column]);
    const lane = lanes.get(key) ?? newSlot(group, column, LANE_HEIGHT);
    lanes.set(key, lane);
    slots.push(lane);
  }
  slots.push(to);
  const ordered = step > 0 ? slots : slots.toReversed();
  ordered.slice(1).forEach((slot, index) => {
    if (slot.left.includes(ordered[index])) return;
    slot.left.push(ordered[index]);
    ordered[index].right.push(slot);
  });
  return slots;
}

/**
 * Puts each card without edges into its group's shortest column.
 * @type {(slots: Slot[], columnsInView: number) => void}
 */
function fillColumns(slots, columnsInView) {
  const first = Number(slots.some((slot) => !slot.group && slot.right.length));
  const servers = slots.find((slot) => !slot.group && slot.left.length);
  const end = servers?.column ?? Math.max(columnsInView, ...slots.map((slot) => slot.column + 1));
  for (const own of Map.groupBy(slots, (slot) => slot.group).values()) {
    for (const card of own.filter((slot) => slot.column < 0)) {
      const heights = Array.from({ length: Math.max(end - first, 1) }, (_, index) =>
        heightOf(own.filter((slot) => slot.column === first + index)),
      );
      card.column = first + heights.indexOf(Math.min(...heights));
    }
  }
}

/**
 * Sizes the groups' boxes and stacks them. Boxes without a common column stand side by side.
 * @param {Slot[]} slots
 */
function stackBoxes(slots) {
  const groups = Map.groupBy(
    slots.filter((slot) => slot.group),
    (slot) => slot.group,
  );
  const boxes = [...groups].map(([group, own]) => {
    const columns = Map.groupBy(own, (slot) => slot.column);
    const height = TITLE_HEIGHT + Math.max(...[...columns.values()].map(heightOf)) + BOX_PADDING;
    const [first, last] = [Math.min(...columns.keys()), Math.max(...columns.keys())];
    return { group, first, last, height, top: 0 };
  });
  boxes.sort((one, other) => one.first - other.first || other.height - one.height);
  /** @type {(box: Box, among: Box[]) => Box[]} */
  const rivals = (box, among) =>
    among.filter((one) => one !== box && one.first <= box.last && box.first <= one.last);
  boxes.forEach((box, index) => {
    const above = rivals(box, boxes.slice(0, index));
    box.top = Math.max(0, ...above.map((one) => one.top + one.height + BOX_GAP));
  });
  const height = Math.max(0, ...boxes.map((box) => box.top + box.height));
  for (const box of boxes) if (!rivals(box, boxes).length) box.height = height;
  return { boxes, height };
}

/**
 * Moves a cell's slots as close to their wanted positions as their order and their box allow.
 * Slots that would overlap are merged into a block, which moves to their average.
 * @type {(cell: Cell, wanted: (slot: Slot) => number) => void}
 */
function pack({ box, slots }, wanted) {
  /** @type {{slots: Slot[], shift: number}[]} */
  const blocks = [];
  let offset = box.top + TITLE_HEIGHT;
  for (const slot of slots) {
    const target = wanted(slot);
    slot.y = offset + slot.height / 2;
    offset += slot.height;
    let block = { slots: [slot], shift: target - slot.y };
    for (let above = blocks.at(-1); above && above.shift > block.shift; above = blocks.at(-1)) {
      const total = above.shift * above.slots.length + block.shift * block.slots.length;
      const merged = [...above.slots, ...block.slots];
      block = { slots: merged, shift: total / merged.length };
      blocks.pop();
    }
    blocks.push(block);
  }
  const room = box.top + box.height - BOX_PADDING - offset;
  for (const block of blocks) {
    for (const slot of block.slots) slot.y += Math.max(0, Math.min(block.shift, room));
  }
}

/** @type {(upper: Slot, lower: Slot) => number} */
function crossings(upper, lower) {
  let found = 0;
  for (const one of upper.left) for (const other of lower.left) found += Number(one.y > other.y);
  for (const one of upper.right) for (const other of lower.right) found += Number(one.y > other.y);
  return found;
}

/**
 * Moves each slot to the position at which its edges cross the fewest others.
 * @param {Slot[]} slots
 */
function sift(slots) {
  for (const slot of [...slots]) {
    const former = slots.indexOf(slot);
    slots.splice(former, 1);
    const costs = [0];
    slots.forEach((other, index) =>
      costs.push(costs[index] + crossings(other, slot) - crossings(slot, other)),
    );
    const least = Math.min(...costs);
    slots.splice(costs[former] === least ? former : costs.indexOf(least), 0, slot);
  }
}

/**
 * Sorts each cell by the positions of its neighbours, then reduces crossings and straightens edges.
 * @param {Cell[]} cells From left to right.
 */
function arrange(cells) {
  const balanced = (/** @type {Slot} */ slot) => centreOf([...slot.left, ...slot.right], slot.y);
  for (const cell of cells) pack(cell, () => 0);
  for (let sweep = 1; sweep <= SWEEPS; sweep++) {
    const side = sweep % 2 ? "right" : "left";
    const wanted = (/** @type {Slot} */ slot) => centreOf(slot[side], balanced(slot));
    for (const cell of side === "left" ? cells : cells.toReversed()) {
      cell.slots.sort((one, other) => wanted(one) - wanted(other));
      pack(cell, wanted);
    }
  }
  for (let pass = 0; pass < SMOOTHING_PASSES; pass++) {
    for (const cell of cells.toReversed()) {
      if (cell.slots.length <= SIFTED_MAX) sift(cell.slots);
      pack(cell, balanced);
    }
  }
}

/**
 * The same input always gives the same layout. Each edge must connect two different nodes, of which
 * at least one has a group.
 * @type {(nodes: LayoutNode[], edges: LayoutEdge[], columnsInView: number) => Layout}
 */
export function layOut(nodes, edges, columnsInView) {
  const columns = assignColumns(nodes, edges);
  const cards = nodes.map(({ id, group }) => newSlot(group, columns.get(id) ?? -1, ROW_HEIGHT));
  const card = (/** @type {string} */ id) => cards[nodes.findIndex((node) => node.id === id)];
  /** @type {Map<string, Slot>} */
  const lanes = new Map();
  const routes = edges.map(({ from, to, style }) =>
    route(card(from), card(to), `${style} ${to}`, lanes),
  );
  const slots = [...cards, ...lanes.values()];
  fillColumns(slots, columnsInView);
  slots.sort((one, other) => one.column - other.column);
  const stacks = [...Map.groupBy(slots, (slot) => `${slot.column} ${slot.group}`).values()];
  const { boxes, height: stacked } = stackBoxes(slots);
  const height = Math.max(
    stacked,
    ...stacks.map((own) => TITLE_HEIGHT + heightOf(own) + BOX_PADDING),
  );
  const whole = { group: "", first: 0, last: slots.at(-1)?.column ?? 0, top: 0, height };
  const boxOf = (/** @type {Slot} */ slot) =>
    boxes.find((box) => box.group === slot.group) ?? whole;
  arrange(stacks.map((own) => ({ box: boxOf(own[0]), slots: own })));
  return { cards, routes, boxes, columns: whole.last + 1, height };
}
