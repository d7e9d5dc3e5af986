// Numbers, times and lists in words.

/** Stands for a value that is not known. */
export const UNKNOWN = '–';
const MAX_NAMES = 6;
const grouped = new Intl.NumberFormat('en');

/** @param {number[]} numbers */
export const total = (numbers) => numbers.reduce((sum, number) => sum + number, 0);

/** @param {number} number */
export const count = (number) => grouped.format(number);

/** @type {(number: number, noun: string) => string} */
export const many = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** @param {Date} date */
export const clock = (date) => date.toLocaleTimeString('en-GB');

/** @param {number} seconds Unix time. */
export const dayAndTime = (seconds) =>
  new Date(seconds * 1000).toLocaleString('en-GB', { day: 'numeric', month: 'short', hour: '2-digit', minute: '2-digit' });

/** @type {(address: string, port: number) => string} */
export const withPort = (address, port) => (address.includes(':') ? `[${address}]:${port}` : `${address}:${port}`);

/**
 * Joins the parts that are present.
 * @param {...unknown} parts
 */
export const commas = (...parts) => parts.filter(Boolean).join(', ');

/** @param {string[]} names */
export function firstNames(names) {
  const rest = names.length - MAX_NAMES;
  return names.slice(0, MAX_NAMES).join(', ') + (rest > 0 ? ` and ${count(rest)} more` : '');
}

/** @param {number} share From 0 to 1. A rare error is not rounded away. */
export const percent = (share) => (share > 0 && share < 0.001 ? '< 0.1%' : `${Math.round(share * 1000) / 10}%`);

/** @param {number} number */
export function bytes(number) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
  let unit = 0;
  while (number >= 1024 && unit < units.length - 1) {
    number /= 1024;
    unit += 1;
  }
  return `${unit && number < 100 ? number.toFixed(1) : Math.round(number)} ${units[unit]}`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = ms / 1000;
  if (seconds < 1) return '< 1 s';
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** @param {number} [us] */
export function roundTrip(us) {
  return typeof us === 'number' ? `${(us / 1000).toFixed(us < 10_000 ? 1 : 0)} ms` : UNKNOWN;
}
