// The page's addresses, `#/VIEW/NAME?QUERY`. They hold every choice of the reader, so a link shows others the same.

/** @import { Route } from '../data/types.js' */

/** @param {string} text */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** @returns {Route} */
export function currentRoute() {
  const [, view = '', name = '', query = ''] = location.hash.match(/^#\/?([^/?]*)\/?([^?]*)(.*)$/) ?? [];
  return { view, name: decode(name), query: new URLSearchParams(query) };
}

/**
 * An address within the page. No name can make it lead elsewhere.
 * @param {string} view
 * @param {Record<string, unknown>} query Empty values are left out.
 */
export function hrefOf(view, name = '', query = {}) {
  const pairs = Object.entries(query).filter(([, value]) => value);
  const search = new URLSearchParams(pairs.map(([key, value]) => [key, String(value)])).toString();
  return `#/${view}${name && `/${encodeURIComponent(name)}`}${search && `?${search}`}`;
}

/** @param {Route} route */
export const filterWords = ({ query }) => (query.get('q') ?? '').toLowerCase().split(/\s+/).filter(Boolean);

/**
 * Whether every word of the route's filter occurs in one of the texts.
 * @param {Route} route
 * @param {...unknown} texts
 */
export function fitsFilter(route, ...texts) {
  const text = texts.join(' ').toLowerCase();
  return filterWords(route).every((word) => text.includes(word));
}
