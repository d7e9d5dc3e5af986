// The list of sites, and their proxies.

import { levelOfSite, troubleFirst } from '../data/health.js';
import { followRequests, siteMeter, uncounted } from '../data/requests.js';
import { serviceOfTarget } from '../map/graph.js';
import { UNKNOWN, count, firstNames } from '../ui/format.js';
import { SERVER_ERRORS, requestRate, serverErrors } from '../ui/rates.js';
import { fitsFilter, hrefOf } from '../ui/route.js';
import { expiry, filterBox, heading, hint, link, linkTo, listed, marked, note, section, table, tinted } from '../ui/widgets.js';

/** @import { Rates } from '../data/meter.js' */
/** @import { Level, Site, SiteProxy, View } from '../data/types.js' */
/** @import { Column } from '../ui/widgets.js' */

/** @typedef {Site & { level: Level, rates: ?Rates }} SiteRow */

export const NO_SITES = 'There are no sites yet. `overlayctl site add` gives a service a host name.';
/** The share of 5xx from which a site needs attention. */
const FAILING_SHARE = 0.01;
/** @type {Record<string, string>} */
const SOURCES = { acme: 'ACME', files: 'file', inner: 'internal', none: 'plain HTTP' };

/** @param {string} source */
export const sourceName = (source) => SOURCES[source] ?? source;

/** @type {Column<SiteRow>[]} */
export const SITE_COLUMNS = [
  ['Instances', ({ to, instances }) => (to.length ? count(instances) : UNKNOWN), 'number'],
  ['Certificate', certificateOfSite, 'number'],
  ['Requests/s', ({ rates }) => requestRate(rates), 'number'],
  ['5xx', ({ rates }) => serverErrors(rates), 'number'],
];

/** @param {Site} site */
function certificateOfSite({ certificate, expires }) {
  if (expires) return expiry(expires);
  return ['acme', 'files'].includes(certificate) ? tinted('warn', 'missing') : sourceName(certificate);
}

/**
 * Adds each site's rates, and sorts trouble to the top.
 * @param {Site[]} sites
 * @returns {SiteRow[]}
 */
export function siteRows(sites) {
  const rows = sites.map((site) => {
    const rates = siteMeter.rates({ site: site.name });
    const isFailing = rates && rates.statuses[SERVER_ERRORS] > rates.rate * FAILING_SHARE;
    const level = levelOfSite(site);
    return { ...site, rates, level: isFailing && level === 'good' ? 'warn' : level };
  });
  return troubleFirst(rows, ({ level }) => level);
}

/** @param {string} target */
export function linkToTarget(target) {
  const service = serviceOfTarget(target);
  return service ? link(hrefOf('services', service), target) : target;
}

export function uncountedHint() {
  const hosts = [...uncounted].map(([host, why]) => `${host} (${why})`);
  return hosts.length > 0 && hint(`The rates exclude requests on ${firstNames(hosts)}.`);
}

/** @param {SiteProxy[]} proxies */
function proxyTable(proxies) {
  return table(proxies.flatMap((proxy) => proxy.hosts.map((host) => ({ proxy, host }))), [
    ['Proxy', ({ proxy }) => proxy.name],
    ['Host', ({ host }) => linkTo('hosts', host.name)],
    ['State', ({ host }) => marked(host.state === 'running' ? 'good' : 'bad', host.state)],
    ['Public addresses', ({ proxy }) => proxy.public.join(', ') || 'none'],
  ]);
}

/** @type {View} */
export const sitesView = {
  needs: () => ({ sites: 'sites' }),
  follow: followRequests,

  draw(data, route) {
    if (!data.sites) return heading('Sites');
    const { sites, proxies } = data.sites;
    const found = sites.filter(({ name, to }) => fitsFilter(route, name, to));

    return [
      heading('Sites', count(sites.length), filterBox(route, 'Filter by name or service')),
      table(siteRows(found), [
        ['Site', ({ name, level, notes }) => marked(level, linkTo('sites', name), notes.map(note))],
        ['Leads to', ({ to }) => listed(to.map(linkToTarget))],
        ...SITE_COLUMNS,
      ], { key: ({ name }) => name, empty: sites.length ? undefined : NO_SITES }),
      uncountedHint(),
      proxies.length > 0 && section('proxies', 'Proxies', proxyTable(proxies)),
    ];
  },
};
