// Draws a layout: from left to right, or downwards in a narrow window.

import { make } from '../ui/dom.js';
import { commas, firstNames, total } from '../ui/format.js';
import { hrefOf } from '../ui/route.js';
import { SHAPES, narrowWindow } from '../ui/widgets.js';
import { breadthOf } from './layout.js';

/** @import { Level } from '../data/types.js' */
/** @import { Box, Call } from './graph.js' */
/** @import { Layout, Slot } from './layout.js' */

/**
 * @typedef {{ level?: Level, detail: string, isChosen: boolean }} BoxLabel
 *
 * @typedef {object} Geometry Lengths are in pixels.
 * @property {number} minLength A box's smallest size along the chain.
 * @property {number} maxLength The size up to which it grows with the names in its layer.
 * @property {number} breadth Its size across the chain.
 * @property {number} gap The room between two layers.
 * @property {string} font The font of names, as the style sheet sets it.
 * @property {(along: number, across: number) => number[]} point Converts to x and y.
 *
 * @typedef {Geometry & { lengths: number[] }} Grid It adds the size of each layer along the chain.
 */

const FONTS = 'Arial, "Liberation Sans", sans-serif';
/** @type {Geometry} */
const RIGHTWARDS = {
  minLength: 136, maxLength: 260, breadth: 46, gap: 68, font: `600 13px ${FONTS}`, point: (along, across) => [along, across],
};
/** @type {Geometry} */
const DOWNWARDS = {
  minLength: 46, maxLength: 46, breadth: 116, gap: 56, font: `600 11px ${FONTS}`, point: (along, across) => [across, along],
};
/** The room on each side of a name. */
const PADDING = 9;
/** The room for a project's name, at the top of its frame. */
const CAPTION = 20;
const SPACING = 12;
const ARROW = 7;
/** Keeps a denied or backward call apart from an allowed one between the same boxes. */
const SIDESTEP = 11;
/** A chain that is only this much wider than the page shrinks to fit. A wider one scrolls. */
const MAX_OVERSIZE = 1.15;

const ruler = /** @type {CanvasRenderingContext2D} */ (document.createElement('canvas').getContext('2d'));

/**
 * The width of a box that fits a name.
 * @param {string} name
 * @param {Geometry} geometry
 */
function widthFor(name, { font }) {
  ruler.font = font;
  return Math.ceil(ruler.measureText(name).width) + 2 * PADDING;
}

/**
 * Shortens a name in its middle, because names often differ only at one end.
 * @param {string} name
 * @param {number} width The width of its box.
 * @param {Geometry} geometry
 */
function shorten(name, width, geometry) {
  let text = name;
  for (let half = Math.floor((name.length - 1) / 2); half > 0 && widthFor(text, geometry) > width; half -= 1) {
    text = `${name.slice(0, half)}…${name.slice(-half)}`;
  }
  return text;
}

/**
 * A box's name. It includes the box's project only outside that project's frame.
 * @param {Box} box
 * @param {string} [framed] The project that the drawing is about.
 */
function nameIn({ kind, name, project }, framed) {
  if (!project) return name;
  if (project === framed) return kind === 'compose' ? name.slice(project.length + 1) : name;
  return kind === 'compose' ? name : `${name} (${project})`;
}

/**
 * @param {Layout} layout
 * @param {Geometry} geometry
 * @returns {Grid}
 */
function gridOf({ slots, layers, project }, geometry) {
  const lengths = Array.from({ length: layers }, () => geometry.minLength);
  for (const { box, layer } of slots) {
    const wanted = box ? widthFor(nameIn(box, project), geometry) : 0;
    lengths[layer] = Math.min(Math.max(lengths[layer], wanted), geometry.maxLength);
  }
  return { ...geometry, lengths };
}

/** @type {(slot: Slot, grid: Grid) => { along: number, across: number }} */
const centreOf = ({ layer, position }, { lengths, breadth, gap }) => ({
  along: total(lengths.slice(0, layer)) + layer * gap + (lengths[layer] + SPACING) / 2,
  across: position * (breadth + SPACING),
});

/**
 * The smallest rectangle around some slots.
 * @param {Slot[]} slots
 * @param {Grid} grid
 */
function boundsOf(slots, grid) {
  const corners = slots.flatMap((slot) => {
    const { along, across } = centreOf(slot, grid);
    const length = grid.lengths[slot.layer];
    const breadth = breadthOf(slot) * grid.breadth;
    return [-0.5, 0.5].map((side) => grid.point(along + side * length, across + side * breadth));
  });
  const xs = corners.map(([x]) => x);
  const ys = corners.map(([, y]) => y);

  const x = Math.min(...xs);
  const y = Math.min(...ys);
  return { x, y, width: Math.max(...xs) - x, height: Math.max(...ys) - y };
}

/**
 * @param {string} project
 * @param {Slot[]} slots
 * @param {Grid} grid
 */
function drawFrame(project, slots, grid) {
  const layers = new Set(slots.filter(({ box }) => box?.project === project).map(({ layer }) => layer));
  const { x, y, width, height } = boundsOf(slots.filter(({ layer }) => layers.has(layer)), grid);

  return make('svg:g.frame', { transform: `translate(${x - PADDING},${y - PADDING - CAPTION})` },
    make('svg:title', null, `project ${project}`),
    make('svg:rect', { width: width + 2 * PADDING, height: height + 2 * PADDING + CAPTION, rx: 10 }),
    make('svg:text.name', { x: PADDING, y: 19 }, shorten(project, width + 2 * PADDING, grid)));
}

/**
 * @param {Call} call
 * @param {Slot[]} path
 * @param {Grid} grid
 */
function drawCall({ from, to, kind, ports }, path, grid) {
  const direction = Math.sign(path[1].layer - path[0].layer);
  const side = path.length > 2 && path[1].position <= path[0].position ? -1 : direction;
  const sidestep = kind === 'denied' || direction < 0 ? side * SIDESTEP : 0;
  const arrow = direction * ARROW;
  const { point } = grid;

  const stops = path.map((slot) => {
    const { along, across } = centreOf(slot, grid);
    const half = (direction * grid.lengths[slot.layer]) / 2;
    return { entry: along - half, exit: along + half, across: across + (slot.box ? sidestep : 0) };
  });
  const curves = stops.slice(1).map((stop, index) => {
    const last = stops[index];
    const middle = (last.exit + stop.entry) / 2;
    const bend = `${point(middle, last.across)} ${point(middle, stop.across)}`;
    return `${point(last.exit, last.across)}C${bend} ${point(stop.entry - arrow, stop.across)}`;
  });
  const tip = stops[stops.length - 1];

  return make(`svg:g.call.${kind}`, null,
    make('svg:title', null, commas(`${from.name} to ${to.name}`, firstNames([...ports]), kind)),
    make('svg:path.line', { d: `M${curves.join('L')}` }),
    make('svg:path.arrow', { d: `M${point(tip.entry, tip.across)}l${point(-arrow, -ARROW / 2)} ${point(0, ARROW)}z` }));
}

/**
 * @param {Box} box
 * @param {BoxLabel} label
 * @param {Slot} slot
 * @param {Grid} grid
 * @param {string} [project] The project that the drawing is about.
 */
function drawBox(box, { level, detail, isChosen }, slot, grid, project) {
  const { x, y, width, height } = boundsOf([slot], grid);
  const href = hrefOf('map', '', { focus: !isChosen && box.id });
  // A box may stand on both sides of a frame.
  const key = project && slot.layer === 0 ? `first ${box.id}` : box.id;

  return make('svg:a.box', { href, transform: `translate(${x},${y})`, 'data-key': key, 'aria-current': isChosen && 'true' },
    make('svg:title', null, `${box.name}, ${detail}`),
    make('svg:rect', { width, height, rx: 6 }),
    make('svg:text.name', { x: PADDING, y: 19 }, shorten(nameIn(box, project), width, grid)),
    level && make(`svg:path.mark.${level}`, { d: SHAPES[level], transform: 'translate(8,26)' }),
    make('svg:text.detail', { x: level ? 24 : PADDING, y: 36 }, detail));
}

/**
 * @param {Layout} layout
 * @param {(box: Box) => BoxLabel} labelOf
 */
export function drawLayout(layout, labelOf) {
  const { slots, paths, project } = layout;
  const grid = gridOf(layout, narrowWindow.matches ? DOWNWARDS : RIGHTWARDS);

  const bounds = boundsOf(slots, grid);
  const top = project ? SPACING + CAPTION : SPACING;
  const width = bounds.width + 2 * SPACING;
  const height = bounds.height + top + SPACING;
  const viewBox = `${bounds.x - SPACING} ${bounds.y - top} ${width} ${height}`;
  const kind = width <= document.body.clientWidth * MAX_OVERSIZE ? 'svg:svg.fitted' : 'svg:svg';

  return make(kind, { width, height, viewBox, role: 'group', 'aria-label': project ? `Project ${project}` : 'A chain of calls' },
    project && drawFrame(project, slots, grid),
    [...paths].map(([call, path]) => drawCall(call, path, grid)),
    slots.map((slot) => slot.box && drawBox(slot.box, labelOf(slot.box), slot, grid, project)));
}
