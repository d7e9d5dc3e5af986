// The building blocks that all views share.

import { make } from './dom.js';
import { count, duration } from './format.js';
import { hrefOf } from './route.js';

/** @import { Level, Route } from '../data/types.js' */

/**
 * @template T
 * @typedef {[title: string, cell: (item: T) => unknown, style?: 'number' | 'wide']} Column
 */

const MAX_ROWS = 200;

/** The width at which the style sheet changes to its layout for phones. */
export const narrowWindow = matchMedia('(max-width: 640px)');

/** Each level has its own shape, for readers who cannot tell the colours apart. */
export const SHAPES = {
  good: 'M6 2a4 4 0 1 0 0 8 4 4 0 1 0 0-8z',
  idle: 'M6 2.5a3.5 3.5 0 1 0 0 7 3.5 3.5 0 1 0 0-7z',
  warn: 'M6 1.2 11.2 10.6H.8z',
  bad: 'M2.2 2.2l7.6 7.6M9.8 2.2 2.2 9.8',
};
const LEVEL_NAMES = { good: 'OK', idle: 'Idle', warn: 'Warning', bad: 'Failure' };

/** @type {(level: Level, ...content: unknown[]) => Element} */
export const marked = (level, ...content) =>
  make('span.marked', null,
    make(`svg:svg.mark.${level}`, { viewBox: '0 0 12 12', role: 'img', 'aria-label': LEVEL_NAMES[level] },
      make('svg:path', { d: SHAPES[level] })),
    make('span', null, content));

/** @type {(level: Level, text: unknown) => Element} */
export const tinted = (level, text) => make(`span.${level}`, null, text);

/** @param {string} text Commands stand between backticks. */
export const prose = (text) => text.split('`').map((part, index) => (index % 2 ? make('code', null, part) : part));

/** @param {string} text */
export const hint = (text) => make('p.hint', null, prose(text));

/** @param {string} [text] A second line in a cell. */
export const note = (text) => (text ? make('span.note', null, text) : null);

/** @param {string} name It may wrap before its dots. */
const wrappable = (name) => name.split(/(?=\.)/).map((part) => [part, make('wbr')]);

/** @type {(href: string, text: unknown) => Element} */
export const link = (href, text) => make('a', { href }, text);

/** @type {(view: string, name: string) => Element} */
export const linkTo = (view, name) => link(hrefOf(view, name), wrappable(name));

/** @param {unknown[]} items */
export const listed = (items) => items.map((item, index) => [index > 0 && ', ', item]);

/** @type {(title: unknown, summary?: unknown, control?: unknown) => Element} */
export const heading = (title, summary, control) =>
  make('div.heading', { 'data-key': 'heading' }, make('h1', null, title), make('p', null, summary), control);

/** @type {(id: string, title: unknown, ...content: unknown[]) => Element} */
export const section = (id, title, ...content) =>
  make('section', { id, 'data-key': id }, make('h2', null, title), content);

/** @type {(route: Route, placeholder: string) => Element} */
export const filterBox = ({ query }, placeholder) =>
  make('input', {
    id: 'filter',
    type: 'search',
    value: query.get('q'),
    placeholder,
    autocomplete: 'off',
    spellcheck: 'false',
    'aria-label': placeholder,
    'aria-keyshortcuts': '/',
  });

/** @param {Record<string, unknown>} values By their labels. Empty ones are left out. */
export function facts(values) {
  const present = Object.entries(values).filter(([, value]) => (Array.isArray(value) ? value.length : value));
  return make('dl.card', null, present.map(([label, value]) =>
    make('div', null, make('dt', null, label), make('dd', null, value))));
}

/** @param {string} time */
export function expiry(time) {
  const leftMs = Date.parse(time) - Date.now();
  return make('time', { datetime: time, title: time }, leftMs > 0 ? `${duration(leftMs)} left` : tinted('bad', 'expired'));
}

/**
 * A table, whose rows become cards in a narrow window.
 * @template T
 * @param {T[]} items
 * @param {Column<T>[]} columns
 * @param {{ key?: (item: T) => string, empty?: string, rest?: string }} options `rest` says how to see rows beyond the limit.
 */
export function table(items, columns, { key, empty = 'Nothing matches the filter.', rest = 'Use the filter.' } = {}) {
  if (!items.length) return hint(empty);

  const head = columns.map(([title, , style]) => make('th', { scope: 'col', class: style }, title));
  const rows = items.slice(0, MAX_ROWS).map((item) =>
    make('tr', { 'data-key': key?.(item) },
      columns.map(([title, cell, style]) => make('td', { class: style, 'data-label': title }, cell(item)))));

  return [
    make('div.card.scroll', null, make('table', null, make('thead', null, make('tr', null, head)), make('tbody', null, rows))),
    items.length > MAX_ROWS && hint(`${count(items.length - MAX_ROWS)} more are not shown. ${rest}`),
  ];
}
