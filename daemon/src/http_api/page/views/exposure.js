// Every entry point of the cluster, or all that one source can reach. All hosts are asked for it, so that happens once for each visit.

import { ask } from '../data/api.js';
import { make } from '../ui/dom.js';
import { count, many } from '../ui/format.js';
import { heading, hint, marked, note, prose, table } from '../ui/widgets.js';

/** @import { ExposedWay, Exposure, Route, View } from '../data/types.js' */

const MAX_NAMES = 6;
const LEVELS = /** @type {const} */ ({ anybody: 'warn', authenticated: 'good', restricted: 'good', nobody: 'idle' });

/** @type {WeakMap<Route, Exposure | Error>} */
const results = new WeakMap();

/** @param {string[]} names */
function firstNames(names) {
  const shown = names.slice(0, MAX_NAMES).join(', ');
  return names.length > MAX_NAMES ? `${shown} and ${count(names.length - MAX_NAMES)} more` : shown;
}

/** @param {ExposedWay} way */
function drawDestination({ leads_to: names, traffic, limits_requests: limitsRequests }) {
  const limits = limitsRequests ? [...traffic, 'some requests'] : traffic;
  return [firstNames(names), note(limits.join(', '))];
}

/** @param {Route} route */
const drawForm = ({ query }) =>
  make('form', { autocomplete: 'off', spellcheck: 'false', 'data-key': 'form' },
    make('label', null, 'From',
      make('input', { name: 'from', value: query.get('from'), placeholder: 'name or address', autocapitalize: 'none' })),
    make('button', null, 'Show'));

/** @param {Exposure | Error} [result] */
function drawResult(result) {
  if (!result) return hint('Asking all hosts');
  if (result instanceof Error) return make('p', null, marked('bad', prose(result.message)));

  return [
    result.unanswered.map(({ host, why }) => make('p', null, marked('warn', `The entry points of ${host} are missing: ${why}`))),
    table(result.ways, [
      ['Who', ({ openness, who }) => marked(LEVELS[openness], who)],
      ['Entry point', ({ kind, name, hosts }) => [`${kind.replace('_', ' ')} `, prose(name), note(firstNames(hosts))]],
      ['Leads to', drawDestination],
      ['Decided by', ({ decided_by: keys }) => prose(keys.join('; ')), 'wide'],
    ], { empty: 'Nothing is open.', rest: 'Run `overlayctl exposure` for all.' }),
    result.notes.map(hint),
    hint('Other firewalls may close more, and the ports of other programs are not listed.'),
  ];
}

/** @param {Route} route */
function summary(route) {
  const result = results.get(route);
  if (!result || result instanceof Error) return undefined;
  if (route.query.get('from')) return `what ${route.query.get('from')} can reach`;
  return `${many(result.ways.filter(({ openness }) => openness === 'anybody').length, 'entry point')} open to anybody`;
}

/** @type {View} */
export const exposureView = {
  async follow(_, route) {
    if (results.has(route)) return;

    const from = route.query.get('from');
    results.set(route, await ask(from ? `exposure?from=${encodeURIComponent(from)}` : 'exposure').catch((error) => error));
  },

  draw: (_, route) => [
    heading('Exposure', summary(route)),
    drawForm(route),
    make('div', { id: 'exposure', 'aria-live': 'polite' }, drawResult(results.get(route))),
  ],
};
