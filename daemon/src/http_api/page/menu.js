// The table of views, and the menu that leads to them.

import { make } from './ui/dom.js';
import { hrefOf } from './ui/route.js';
import { heading, hint } from './ui/widgets.js';
import { containersView } from './views/containers.js';
import { dropsView } from './views/drops.js';
import { exposureView } from './views/exposure.js';
import { flowsView } from './views/flows.js';
import { hostView } from './views/host.js';
import { hostsView } from './views/hosts.js';
import { mapView } from './views/map.js';
import { meshView } from './views/mesh.js';
import { overviewView } from './views/overview.js';
import { policyView } from './views/policy.js';
import { problemsView } from './views/problems.js';
import { serviceView } from './views/service.js';
import { servicesView } from './views/services.js';
import { siteView } from './views/site.js';
import { sitesView } from './views/sites.js';
import { traceView } from './views/trace.js';

/** @import { Route, Status, View } from './data/types.js' */

/** @type {{ path: string, title: string, view: View, detail?: View, isListed?: (status?: Status) => boolean }[]} */
const ENTRIES = [
  { path: '', title: 'Overview', view: overviewView },
  { path: 'problems', title: 'Problems', view: problemsView, isListed: () => false },
  { path: 'hosts', title: 'Hosts', view: hostsView, detail: hostView },
  { path: 'sites', title: 'Sites', view: sitesView, detail: siteView },
  { path: 'services', title: 'Services', view: servicesView, detail: serviceView },
  { path: 'containers', title: 'Containers', view: containersView },
  { path: 'map', title: 'Map', view: mapView },
  { path: 'mesh', title: 'Mesh', view: meshView, isListed: (status) => Boolean(status?.mesh) },
  { path: 'exposure', title: 'Exposure', view: exposureView },
  { path: 'policy', title: 'Policy', view: policyView },
  { path: 'flows', title: 'Flows', view: flowsView },
  { path: 'drops', title: 'Drops', view: dropsView },
  { path: 'trace', title: 'Trace', view: traceView },
];

/** @type {View} */
const missingView = { draw: () => [heading('Not found'), hint('This page has no such view.')] };

/** @param {Route} route */
export function resolve(route) {
  const entry = ENTRIES.find(({ path }) => path === route.view);
  if (!entry) return { title: 'Not found', view: missingView };
  return route.name && entry.detail ? { title: route.name, view: entry.detail } : entry;
}

/**
 * @param {Route} route
 * @param {Status} [status]
 */
export function drawMenu(route, status) {
  return ENTRIES
    .filter(({ path, isListed }) => path === route.view || !isListed || isListed(status))
    .map(({ path, title }) => make('a', { href: hrefOf(path), 'data-key': title, 'aria-current': path === route.view && 'page' }, title));
}
