// The map of who calls whom, and the same calls as a table.

import { healthOfService, levelOfService, levelOfSite } from '../data/health.js';
import { followFlows, recent } from '../data/recent.js';
import { drawLayout } from '../map/drawing.js';
import { callsOf, chainsThrough } from '../map/graph.js';
import { connectedGroups, layOut } from '../map/layout.js';
import { VISITORS, byProject, mergeVisitors } from '../map/projects.js';
import { flowGaps, flowScope } from '../ui/coverage.js';
import { make } from '../ui/dom.js';
import { count, firstNames } from '../ui/format.js';
import { learningNotices } from '../ui/learning.js';
import { filterWords, fitsFilter, hrefOf } from '../ui/route.js';
import { filterBox, heading, hint, link, linkTo, table, tinted } from '../ui/widgets.js';
import { traceLink } from './trace.js';

/** @import { Data, View } from '../data/types.js' */
/** @import { Box, Call } from '../map/graph.js' */

/** Arrows for each project, and for the rest of the map. */
const MAX_DRAWN = 60;
const VIEW_OF_KIND = new Map([['site', 'sites'], ['service', 'services'], ['host', 'hosts']]);
const KIND_NAMES = new Map([['compose', 'compose service']]);
const CALL_NAMES = { allowed: 'allowed', denied: 'denied', route: 'route of a site' };

/**
 * @param {Box} box
 * @param {Data} data
 */
function describe(box, { services, status }) {
  const service = box.kind === 'service' && services?.find(({ name }) => name === box.name);
  if (service) return { level: levelOfService(service), detail: healthOfService(service) };

  const site = box.kind === 'site' && status.sites?.sites.find(({ name }) => name === box.name);
  return { level: site ? levelOfSite(site) : undefined, detail: KIND_NAMES.get(box.kind) ?? box.kind };
}

/** @param {Box} box */
function linkToBox({ kind, name }) {
  if (kind === 'container' || kind === 'pod') return link(hrefOf('containers', '', { q: name }), name);

  // The Services of Kubernetes, named `NAMESPACE/NAME`, have no view.
  const view = VIEW_OF_KIND.get(kind);
  return view && !name.includes('/') ? linkTo(view, name) : name;
}

/** @param {Call[]} calls */
function callTable(calls) {
  return table(calls, [
    ['From', ({ from }) => linkToBox(from)],
    ['To', ({ to }) => linkToBox(to)],
    ['Ports', ({ ports }) => firstNames([...ports].sort())],
    ['Verdict', ({ kind, line }) => (kind === 'denied' ? tinted('bad', `denied: ${line?.why}`) : CALL_NAMES[kind])],
    ['Path', ({ line }) => line && traceLink(line)],
  ]);
}

/** @type {View} */
export const mapView = {
  needs: () => ({ services: 'services', learning: 'policies/learning' }),
  follow: followFlows,

  draw(data, route) {
    const focus = route.query.get('focus');
    let calls = callsOf([...recent.lines.values()], data);
    const showsVisitors = focus === VISITORS.id;
    if (showsVisitors) calls = calls.filter(({ from }) => from.kind === 'address');
    else if (focus) calls = chainsThrough(calls, ({ id }) => id === focus);
    if (filterWords(route).length) calls = chainsThrough(calls, ({ name, aliases = [] }) => fitsFilter(route, name, ...aliases));

    const drawable = calls.filter(({ from, to }) => from.id !== to.id);
    const { projects, rest } = byProject(drawable);
    /** @type {Set<Call>} */
    const omitted = new Set();
    /** @param {Call[]} group */
    const limited = (group) => {
      for (const call of group.slice(MAX_DRAWN)) omitted.add(call);
      return group.slice(0, MAX_DRAWN);
    };
    /** @param {Box} box */
    const labelOf = (box) => ({ ...describe(box, data), isChosen: box.id === focus });

    const framed = projects.map(([project, group]) => {
      const layout = layOut(limited(showsVisitors ? group : mergeVisitors(group)), project);
      return make('div.project', { 'data-key': project }, drawLayout(layout, labelOf));
    });
    const chains = connectedGroups(limited(rest)).map((group) => drawLayout(layOut(group), labelOf));
    const legend = Object.entries(CALL_NAMES).map(([kind, name]) => make(`span.${kind}`, null, name));

    return [
      heading('Map', [flowScope(data.status), focus && [' · ', link(hrefOf('map'), 'Show all chains')]], filterBox(route, 'Filter by name or project')),
      learningNotices(data.learning),
      drawable.length > 0 && [make('div.card.scroll', { id: 'map', 'data-key': 'map' }, framed, chains), make('p.legend', null, legend)],
      !calls.length && hint('There are no connections to show.'),
      omitted.size > 0 && hint(`${count(omitted.size)} more are not drawn. Choose a box, or use the filter.`),
      flowGaps(),
      calls.length > 0 && make('details', { id: 'calls', 'data-key': 'calls', open: Boolean(focus) },
        make('summary', null, 'Ports and verdicts'),
        callTable(calls)),
    ];
  },
};
