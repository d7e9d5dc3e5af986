// Arranges calls in layers, with each caller before those that it calls (Sugiyama's method).

import { total } from '../ui/format.js';

/** @import { Box, Call } from './graph.js' */

/**
 * @typedef {object} Slot The place of a box, or of a line that crosses a layer.
 * @property {Box} [box]
 * @property {number} layer
 * @property {number} position Its centre within the layer, in boxes.
 * @property {Slot[]} before
 * @property {Slot[]} after
 *
 * @typedef {{ slots: Slot[], paths: Map<Call, Slot[]>, layers: number, breadth: number, project?: string }} Layout
 */

/** The room for a crossing line, as a share of a box's. */
const LINE_BREADTH = 0.3;
const SWEEPS = 4;

/** @param {Slot} slot */
export const breadthOf = (slot) => (slot.box ? 1 : LINE_BREADTH);

/** @type {(layer: number, box?: Box) => Slot} */
const slotIn = (layer, box) => ({ box, layer, position: 0, before: [], after: [] });

/**
 * Splits calls into groups that share no box, the largest first.
 * @param {Call[]} calls
 */
export function connectedGroups(calls) {
  /** @type {Call[][]} */
  let groups = [];
  for (const call of calls) {
    const ends = [call.from.id, call.to.id];
    const touched = groups.filter((group) => group.some(({ from, to }) => ends.includes(from.id) || ends.includes(to.id)));
    groups = [...groups.filter((group) => !touched.includes(group)), [...touched.flat(), call]];
  }
  return groups.sort((a, b) => b.length - a.length);
}

/**
 * Orders the boxes so that only the calls that close a cycle lead backwards.
 * @param {Call[]} calls
 */
function callersFirst(calls) {
  /** @type {Box[]} */
  const order = [];
  const seen = new Set();
  /** @param {Box} box */
  const visit = (box) => {
    if (seen.has(box.id)) return;
    seen.add(box.id);
    for (const { from, to } of calls) {
      if (from.id === box.id) visit(to);
    }
    order.unshift(box);
  };

  // The search starts where traffic enters, so that a denied call back does not turn a chain around.
  const working = calls.filter(({ kind }) => kind !== 'denied');
  const entries = working.filter(({ from }) => !working.some(({ to }) => to.id === from.id));
  for (const { from } of [...entries.reverse(), ...calls]) visit(from);
  return order;
}

/** @param {Call[]} calls */
function assignLayers(calls) {
  /** @type {Record<string, Slot>} */
  const slots = {};
  for (const box of callersFirst(calls)) {
    const callers = calls.filter(({ from, to }) => to.id === box.id && slots[from.id]);
    const layer = Math.max(0, ...callers.map(({ from }) => slots[from.id].layer + 1));
    slots[box.id] = slotIn(layer, box);
  }

  // A mere client moves up to the first box that it calls. Sites stay at the start.
  for (const [id, slot] of Object.entries(slots)) {
    if (slot.box?.kind === 'site' || calls.some(({ to }) => to.id === id)) continue;
    slot.layer = Math.min(...calls.filter(({ from }) => from.id === id).map(({ to }) => slots[to.id].layer)) - 1;
  }
  return slots;
}

/**
 * Finds the slots at both ends of each call. A project's boxes get layers of their own, so that a frame fits around them.
 * Its callers come before those layers, and the boxes that it calls after them. A box that is both gets two slots.
 * @param {Call[]} calls
 * @param {string} [project]
 * @returns {[Slot, Slot][]}
 */
function placeEnds(calls, project) {
  /** @param {Box} box */
  const isInside = (box) => !project || box.project === project;
  const inside = assignLayers(calls.filter(({ from, to }) => isInside(from) && isInside(to)));

  const first = calls.every(({ from }) => isInside(from)) ? 0 : 1;
  for (const slot of Object.values(inside)) slot.layer += first;
  const last = Math.max(first, ...Object.values(inside).map(({ layer }) => layer));

  /** @type {Record<string, Slot>} */
  const outside = {};
  /** @type {(box: Box, outerLayer: number) => Slot} */
  const place = (box, outerLayer) => {
    if (isInside(box)) return (inside[box.id] ??= slotIn(first, box));
    return (outside[`${outerLayer} ${box.id}`] ??= slotIn(outerLayer, box));
  };
  return calls.map(({ from, to }) => [place(from, 0), place(to, last + 1)]);
}

/**
 * Joins two slots, with a new one in each layer between them.
 * @param {Slot} from
 * @param {Slot} to
 * @returns {Slot[]}
 */
function connect(from, to) {
  if (from.layer > to.layer) return connect(to, from).reverse();

  const path = [from];
  for (let layer = from.layer + 1; layer <= to.layer; layer += 1) {
    const previous = path[path.length - 1];
    const slot = layer === to.layer ? to : slotIn(layer);
    previous.after.push(slot);
    slot.before.push(previous);
    path.push(slot);
  }
  return path;
}

/**
 * Moves each slot as near to the mean of its neighbours as the others leave room for.
 * @param {Slot[]} layer
 * @param {'before' | 'after'} side
 * @param {number} breadth
 */
function align(layer, side, breadth) {
  for (const slot of layer) {
    if (slot[side].length) slot.position = total(slot[side].map(({ position }) => position)) / slot[side].length;
  }
  layer.sort((a, b) => a.position - b.position);

  let firstFree = 0;
  let needed = total(layer.map(breadthOf));
  for (const slot of layer) {
    const size = breadthOf(slot);
    const start = Math.min(Math.max(slot.position - size / 2, firstFree), breadth - needed);
    slot.position = start + size / 2;
    firstFree = start + size;
    needed -= size;
  }
}

/**
 * @param {Call[]} calls None may lead from a box to itself.
 * @param {string} [project] The project to frame. Each call must have an end in it.
 * @returns {Layout}
 */
export function layOut(calls, project) {
  const ends = placeEnds(calls, project);
  const paths = new Map(calls.map((call, index) => [call, connect(...ends[index])]));
  const slots = [...new Set([...ends.flat(), ...[...paths.values()].flat()])];

  const length = Math.max(...slots.map(({ layer }) => layer)) + 1;
  const layers = Array.from({ length }, (_, index) => slots.filter(({ layer }) => layer === index));
  const breadth = Math.max(...layers.map((layer) => total(layer.map(breadthOf))));

  for (let sweep = 0; sweep < SWEEPS; sweep += 1) {
    for (const layer of layers) align(layer, 'before', breadth);
    for (const layer of layers.toReversed()) align(layer, 'after', breadth);
  }
  return { slots: layers.flat(), paths, layers: length, breadth, project };
}
