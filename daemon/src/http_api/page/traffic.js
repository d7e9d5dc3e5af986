// The status page's sections on containers and devices, on who talks to whom, and on `trace`. It uses the state and the helpers of page.js.
'use strict';

/**
 * @typedef {{ address: string, port?: number, name?: string, kind?: string }} End
 * @typedef {{ time: string, first: string, count: number, verdict: string, why: string, protocol: number,
 *             source: End, destination: End, service?: [string, number] }} Line
 * @typedef {{ from: string, to: string, count: number, refused: boolean, ports: Set<string> }} Link
 */

const MAX_CONTAINERS = 15;
const MAX_DEVICES = 30;
const MAX_LINKS = 40;
const MAX_REFUSALS = 20;
// The time that the map covers, and the lines that are kept for it.
const RECENT_MS = 15 * 60000;
const MAX_LINES = 6000;

/** @type {{ lines: Map<string, Line & { arrived: number }>, cursor: ?{ after: number, missed: number }, gap: string, gapAt: number, chosen: ?string }} */
const recent = { lines: new Map(), cursor: null, gap: '', gapAt: 0, chosen: null };

/**
 * @param {string[]} head
 * @param {Element[]} rows
 */
const table = (head, rows) => make('div.scroll', null, make('table', null,
  make('thead', null, make('tr', null, head.map((name) => make('th', { scope: 'col' }, name)))),
  make('tbody', null, rows)));

// -- Containers ---------------------------------------------------------------------------------------------------

const containersPath = () => `containers?${new URLSearchParams({ limit: MAX_CONTAINERS, filter: byId('container-filter').value })}`;

function drawContainers() {
  const { containers: found, networks, failed } = state;
  if (!found) return show('containers', make('p.quiet', null, failed.containers ?? ''));
  show('containers-sum', `${count(total(Object.values(found.by_network)))} in the cluster`);
  show('networks', (networks ?? []).map(({ name, internal, hosts, notes }) => make('li', { 'data-key': name },
    make('button', { type: 'button', 'data-network': name },
      make('b', null, name), ' ',
      [many(found.by_network[name] ?? 0, 'container'), hosts.length && many(hosts.length, 'host'), internal && 'internal']
        .filter(Boolean).join(', '),
      hosts.length > 0 && notes.map((note) => make('span.warn', null, ` ${note}`))))));
  if (!found.matching) {
    return show('containers', make('p.quiet', null, byId('container-filter').value ? 'No container fits the filter.' : 'None is attached.'));
  }
  const rows = found.containers.map(({ name, host, network, addresses }) => make('tr', { 'data-key': addresses[0] },
    [name, host, network, addresses.join(', ')].map((text) => make('td', null, text))));
  const rest = found.matching - rows.length;
  return show('containers', table(['Name', 'Host', 'Network', 'Addresses'], rows),
    rest > 0 && make('p.quiet', null, `and ${count(rest)} more; use the filter`));
}

// -- Devices ------------------------------------------------------------------------------------------------------

function drawDevices() {
  const devices = state.devices?.devices ?? [];
  byId('devices-section').hidden = !devices.length;
  show('devices-sum', `${count(devices.length)} in the cluster`);
  const rows = devices.slice(0, MAX_DEVICES).map(({ name, host, state: its, networks, addresses, expires }) => make('tr', { 'data-key': name },
    [name, host, its, networks.join(', ') || 'none', addresses.join(', '), expires ?? 'never'].map((text) => make('td', null, text))));
  const rest = devices.length - rows.length;
  show('devices', table(['Name', 'Host', 'State', 'Networks', 'Addresses', 'Expires'], rows),
    rest > 0 && make('p.quiet', null, prose(`and ${count(rest)} more; see \`overlayctl device list\``)));
}

// -- Who talks to whom --------------------------------------------------------------------------------------------

const recentPath = () => `flows/recent?${new URLSearchParams(recent.cursor ? { after: recent.cursor.after, missed: recent.cursor.missed } : {})}`;

/** @param {{ lines: Line[], gaps: { why: string }[], cursors: [string, { after: number, missed: number }][] }} round */
function rememberLines({ lines, gaps, cursors }) {
  recent.cursor = cursors[0]?.[1] ?? recent.cursor;
  // Lines age by the browser's clock, which may differ from the host's.
  const arrived = performance.now();
  if (gaps.length) Object.assign(recent, { gap: gaps[0].why, gapAt: arrived });
  if (arrived - recent.gapAt > RECENT_MS) recent.gap = '';
  for (const line of lines) {
    const key = [line.first, line.verdict, line.why, line.protocol, line.source.address, line.destination.address, line.destination.port].join(' ');
    recent.lines.delete(key);
    recent.lines.set(key, { ...line, arrived });
  }
  for (const [key, line] of recent.lines) {
    if (recent.lines.size <= MAX_LINES && arrived - line.arrived < RECENT_MS) break;
    recent.lines.delete(key);
  }
}

/**
 * The name that replicas share: without Compose's number, or the letters that Kubernetes adds.
 * @param {End} end
 */
function groupOf({ name, kind, address }) {
  if (kind === 'pod') return name.replace(/(-[bcdfghj-np-tv-xz2456789]{8,10})?-[bcdfghj-np-tv-xz2456789]{5}$|-\d+$/, '');
  return kind === 'container' ? name.replace(/[-_]\d+$/, '') : name ?? address;
}

/** @param {Line} line */
function trafficOf({ protocol, destination, service }) {
  const name = Object.keys(PROTOCOLS).find((one) => PROTOCOLS[one] === protocol) ?? `protocol ${protocol}`;
  const port = service?.[1] ?? destination.port;
  return port === undefined ? name : `${name}/${port}`;
}

/** @param {Line} line */
const endsOf = (line) => [groupOf(line.source), line.service?.[0] ?? groupOf(line.destination)];

/**
 * The links between groups: refused ones first, then the busiest.
 * @param {Line[]} lines
 * @returns {Link[]}
 */
function linksOf(lines) {
  const links = new Map();
  for (const line of lines.filter(({ verdict }) => verdict !== 'dropped')) {
    const [[from, to], refused] = [endsOf(line), line.verdict === 'denied'];
    const key = JSON.stringify([from, to, refused]);
    if (!links.has(key)) links.set(key, { from, to, refused, count: 0, ports: new Set() });
    links.get(key).count += line.count;
    links.get(key).ports.add(trafficOf(line));
  }
  return [...links.values()].sort((one, other) => other.refused - one.refused || other.count - one.count);
}

/** @param {Link[]} links */
function drawLinks(links) {
  const clients = [...new Set(links.map(({ from }) => from))].sort();
  // A target stands level with its clients, so that few lines cross.
  const height = (name) => {
    const rows = links.filter(({ to }) => to === name).map(({ from }) => clients.indexOf(from));
    return total(rows) / rows.length;
  };
  const targets = [...new Set(links.map(({ to }) => to))].sort().sort((one, other) => height(one) - height(other));
  const rows = Math.max(clients.length, targets.length);
  const y = (names, name) => names.indexOf(name) + 0.5 + (rows - names.length) / 2;
  const portsOf = (name) => [...new Set(links.filter(({ to }) => to === name).flatMap(({ ports }) => [...ports]))].slice(0, 3).join(' ');
  const column = (names, label, note) => make('ul', { 'aria-label': label }, names.map((name) => make('li', { 'data-key': name },
    make('button', { type: 'button', 'data-group': name, title: name, 'aria-pressed': String(recent.chosen === name) },
      make('b', null, name), make('span', null, note(name))))));
  const paths = links.toReversed().map(({ from, to, refused, count: times, ports }) => {
    const [start, end] = [y(clients, from), y(targets, to)];
    return make(refused ? 'path.bad.data-idle' : 'path.good', { d: `M0 ${start}C50 ${start} 50 ${end} 100 ${end}` },
      make('title', null, `${from} to ${to}, ${[...ports].slice(0, MAX_NAMES).join(' ')}: ${count(times)} ${refused ? 'denied' : 'allowed'}`));
  });
  return make('div.map', null, column(clients, 'Clients', () => ''),
    make('svg.lines', { viewBox: `0 0 100 ${rows}`, preserveAspectRatio: 'none', role: 'img', 'aria-label': 'Connections' }, paths),
    column(targets, 'Called', portsOf));
}

function drawTraffic() {
  const lines = [...recent.lines.values()].filter((line) => recent.chosen === null || endsOf(line).includes(recent.chosen));
  const links = linksOf(lines);
  if (!links.length && recent.chosen !== null) {
    recent.chosen = null;
    return drawTraffic();
  }
  const rest = links.length - MAX_LINKS;
  show('map', links.length
    ? [drawLinks(links.slice(0, MAX_LINKS)), legendOf([['up', 'good', 'allowed'], ['idle', 'bad', 'denied']])]
    : make('p.quiet', null, state.failed.recent ?? 'No container of this host has opened or received a connection lately.'),
  rest > 0 && make('p.quiet', null, `and ${many(rest, 'more link', 'more links')}; choose a name to see only its own`),
  recent.gap && make('p.quiet', null, `Incomplete: ${recent.gap}.`));
  const refusals = lines.filter(({ verdict }) => verdict !== 'allowed').reverse();
  // Stray packets are common, and must not hide a denial.
  refusals.sort((one, other) => (other.verdict === 'denied') - (one.verdict === 'denied'));
  const named = ({ name, address }) => name ?? address;
  const rows = refusals.slice(0, MAX_REFUSALS).map((line) => make('tr', null,
    [named(line.source), `${line.service?.[0] ?? named(line.destination)}, ${trafficOf(line)}`,
      line.verdict === 'dropped' ? REASONS[line.why] ?? line.why : line.why,
      `${many(line.count, 'time')}, last at ${clock(new Date(line.time))}`].map((text) => make('td', null, text))));
  return show('refusals', rows.length > 0 && table(['From', 'To', 'Stopped by', 'When'], rows),
    refusals.length > MAX_REFUSALS && make('p.quiet', null, prose(`and ${count(refusals.length - MAX_REFUSALS)} more; see \`overlayctl flow watch --once\``)));
}

// -- Trace --------------------------------------------------------------------------------------------------------

/** @param {{ packet: string, outcome: string, missing?: string, steps: { host: string, step: string, outcome: string, text: string, permit?: string }[] }} trace */
function drawTrace({ packet, outcome, missing, steps }) {
  const level = (one) => (one === 'pass' ? 'good' : 'bad');
  const rows = steps.map(({ host, step, outcome: its, text, permit }) => make('tr', null,
    make('td', null, make('span.state', null, mark(level(its)), step)),
    make('td', null, host),
    make('td', null, text, permit && make('span.notes', null, 'To permit it: ', prose(permit)))));
  const verdict = outcome === 'pass' ? 'Passes' : `Does not arrive (${outcome.replace('_', ' ')})`;
  show('trace', make('p', null, make('b', null, make(`span.${level(outcome)}`, null, verdict)), `: ${packet}`),
    missing && make('p', null, make('span.warn', null, missing)), table(['Step', 'Host', 'Result'], rows));
}

/** @param {SubmitEvent} event */
async function submitTrace(event) {
  event.preventDefault();
  const fields = [...new FormData(event.target)].map(([name, text]) => [name, text.trim()]).filter(([, text]) => text);
  const asked = new URLSearchParams(fields);
  if (!asked.has('port')) asked.delete('protocol');
  show('trace', make('p.quiet', null, 'Asking both hosts'));
  try {
    drawTrace(await ask(`trace?${asked}`));
  } catch (error) {
    show('trace', make('p', null, make('span.bad', null, prose(FAILURES[error.name] ?? error.message))));
  }
}

function listenToTraffic() {
  byId('trace-form').addEventListener('submit', submitTrace);
  byId('container-filter').addEventListener('input', turn);
  byId('networks').addEventListener('click', (event) => {
    const name = event.target.closest('[data-network]')?.dataset.network;
    if (name === undefined) return;
    byId('container-filter').value = byId('container-filter').value === name ? '' : name;
    turn();
  });
  byId('map').addEventListener('click', (event) => {
    const name = event.target.closest('[data-group]')?.dataset.group;
    if (name === undefined) return;
    recent.chosen = recent.chosen === name ? null : name;
    drawTraffic();
  });
}
