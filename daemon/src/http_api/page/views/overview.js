// The first screen: problems, hosts and sites. Each list is cut short, so it fits one screen in a cluster of any size.

import { healthOfService, levelOfService, troubleFirst } from '../data/health.js';
import { followRequests } from '../data/requests.js';
import { make } from '../ui/dom.js';
import { commas, count } from '../ui/format.js';
import { learningNotices } from '../ui/learning.js';
import { hrefOf } from '../ui/route.js';
import { hint, link, linkTo, marked, narrowWindow, section, table, tinted } from '../ui/widgets.js';
import { hostSummary, hostsOf } from './hosts.js';
import { drawProblem, problemsOf } from './problems.js';
import { NO_SITES, SITE_COLUMNS, siteRows, uncountedHint } from './sites.js';

/** @import { Service, Status, View } from '../data/types.js' */

const MAX_PROBLEMS = 3;
const MAX_HOSTS = 20;
const MAX_SITES = 6;
const MAX_SERVICES = 8;
/** The longest name that fits a tile of the usual width. */
const SHORT_NAME = 12;
/** The number of hosts if their tiles are wide, or the window is narrow. */
const FEW_HOSTS = 8;

/** @type {(view: string, title: string, summary: unknown) => unknown} */
const titleOf = (view, title, summary) => [link(hrefOf(view), title), make('small', null, summary)];

/** @type {(view: string, all: number, shown: number) => unknown} */
const linkToAll = (view, all, shown) => all > shown && make('p.hint', null, link(hrefOf(view), `All ${count(all)} ${view}`));

/** @param {Status} status */
function drawProblems(status) {
  const problems = problemsOf(status);
  return make('div', { id: 'problems' },
    !problems.length && make('p.card.calm', null, marked('good', `${status.host.name} reports no problems.`)),
    problems.slice(0, MAX_PROBLEMS).map((problem, index) => drawProblem(problem, { open: index === 0 })),
    linkToAll('problems', problems.length, MAX_PROBLEMS));
}

/** @param {Status} status */
function drawHosts(status) {
  const hosts = hostsOf(status);
  const hasLongNames = hosts.some(({ name }) => name.length > SHORT_NAME);
  const limit = hasLongNames || narrowWindow.matches ? FEW_HOSTS : MAX_HOSTS;
  const tiles = hosts.slice(0, limit).map(({ name, level, state, version }) =>
    make('li', { 'data-key': name },
      make(`a.card.tile.${level}`, { href: hrefOf('hosts', name) },
        marked(level, make('b', null, name), make('span.note', null, version, ' · ', tinted(level, state))))));

  return section('hosts', titleOf('hosts', 'Hosts', hostSummary(hosts)),
    make(hasLongNames ? 'ul.tiles.long' : 'ul.tiles', null, tiles),
    linkToAll('hosts', hosts.length, limit),
    hosts.length === 1 && hint('`overlayctl invite` lets another host join.'));
}

/** @param {Status} status */
function drawSites(status) {
  const { sites = [], more = 0 } = status.sites ?? {};
  const rows = siteRows(sites).slice(0, MAX_SITES);

  return section('sites', titleOf('sites', 'Sites', count(sites.length + more)),
    table(rows, [['Site', ({ name, level }) => marked(level, linkTo('sites', name))], ...SITE_COLUMNS], {
      key: ({ name }) => name,
      empty: NO_SITES,
    }),
    linkToAll('sites', sites.length + more, MAX_SITES),
    uncountedHint());
}

/** @param {Service[]} services */
function drawServices(services) {
  const shown = troubleFirst(services, levelOfService).slice(0, MAX_SERVICES);
  const troubled = services.filter((service) => levelOfService(service) !== 'good');
  const summary = commas(count(services.length), troubled.length ? `${count(troubled.length)} in trouble` : 'all healthy');

  return section('services', titleOf('services', 'Services', summary),
    make('ul.inline', null, shown.map((service) =>
      make('li', null, marked(levelOfService(service), linkTo('services', service.name),
        troubled.includes(service) && `: ${healthOfService(service)}`)))));
}

/** @type {View} */
export const overviewView = {
  needs: () => ({ services: 'services', learning: 'policies/learning' }),
  follow: followRequests,
  draw: ({ status, services = [], learning }) => [
    make('h1.unseen', null, 'Overview'),
    drawProblems(status),
    learningNotices(learning),
    make('div.columns', null, drawHosts(status), drawSites(status)),
    services.length > 0 && drawServices(services),
  ],
};
