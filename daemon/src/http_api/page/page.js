// The status page: asks the daemon every two seconds and draws what it says.
//
// Names, tags and notes come from other hosts. They reach the page as text nodes and attribute values only, never as markup.
'use strict';

const EVERY_MS = 2000;
const TIMEOUT_MS = 8000;
// With more peers than this, lines say less than a grid.
const MAX_SPOKES = 12;
const MAX_TILES = 300;
const MAX_INSTANCES = 50;
const MAX_NAMES = 8;
const MAX_PAIRS = 50;
// The other hosts that are asked for the output of their failing checks.
const MAX_ASKED = 4;
// Problems that harm no traffic yet.
const ADVICE = new Set(['NO_BACKUP']);
// The time that the rates of the mesh cover.
const WINDOW_MS = 30000;
// A connection is felt to be slow from about here.
const LOSSY_PERCENT = 5;

// Why packets are dropped, for people. The daemon fills this in from its own tables.
const REASONS = {};

const ENCAPSULATIONS = { wireguard: 'WireGuard', gre: 'GRE', ipip: 'IPIP' };
const SHAPES = {
  good: 'M6 2a4 4 0 1 0 0 8 4 4 0 1 0 0-8z',
  idle: 'M6 2.5a3.5 3.5 0 1 0 0 7 3.5 3.5 0 1 0 0-7z',
  warn: 'M6 1.2 11.2 10.6H.8z',
  bad: 'M2.2 2.2l7.6 7.6M9.8 2.2 2.2 9.8',
};
const ORDER = ['bad', 'warn', 'idle', 'good'];

const state = {
  status: null, services: null, nodes: null, flows: null, checks: null,
  failed: {}, answered: null, silent: null,
  opened: null, drops: null, started: null,
  before: null, rates: new Map(),
  mesh: null, readings: [],
  containers: null, networks: null, recent: null, outputs: new Map(),
  chosen: null, paused: false,
};

const byId = (id) => document.getElementById(id);

// -- Making and updating elements ---------------------------------------------------------------------------------

const DRAWN = new Set(['svg', 'path', 'rect', 'title']);

/** An element: `name.class.class`, attributes, children. Text becomes a text node. */
function make(kind, attributes, ...children) {
  const [name, ...classes] = kind.split('.');
  const element = DRAWN.has(name)
    ? document.createElementNS('http://www.w3.org/2000/svg', name)
    : document.createElement(name);
  if (classes.length) element.setAttribute('class', classes.join(' '));
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (value !== null && value !== undefined && value !== false) element.setAttribute(key, value === true ? '' : value);
  }
  const some = children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false);
  element.append(...some.map((child) => (child instanceof Node ? child : document.createTextNode(String(child)))));
  return element;
}

/** Makes `live` like `fresh` and keeps what is the same: focus, selected text and what a person opened stay. */
function patch(live, fresh) {
  for (const { name } of [...live.attributes]) {
    if (name !== 'open' && !fresh.hasAttribute(name)) live.removeAttribute(name);
  }
  for (const { name, value } of [...fresh.attributes]) {
    if (name !== 'open' && live.getAttribute(name) !== value) live.setAttribute(name, value);
  }
  patchChildren(live, [...fresh.childNodes]);
}

function patchChildren(live, wanted) {
  const keyOf = (node) => node.dataset?.key;
  const keyed = new Map([...live.children].filter(keyOf).map((child) => [keyOf(child), child]));
  let at = live.firstChild;
  for (const child of wanted) {
    const key = keyOf(child);
    const same = key ? keyed.get(key) : at && !keyOf(at) ? at : null;
    if (!same || same.nodeName !== child.nodeName) {
      live.insertBefore(child, at);
      continue;
    }
    if (same === at) at = at.nextSibling;
    else live.insertBefore(same, at);
    if (same.nodeType !== Node.TEXT_NODE) patch(same, child);
    else if (same.data !== child.data) same.data = child.data;
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

const show = (id, ...children) => patchChildren(byId(id), [...make('div', null, ...children).childNodes]);

// -- Words and numbers --------------------------------------------------------------------------------------------

const grouped = new Intl.NumberFormat('en', { useGrouping: true });
const count = (number) => grouped.format(number).replaceAll(',', '\u202f');
const many = (number, one, more = `${one}s`) => `${count(number)} ${number === 1 ? one : more}`;
const clock = (date) => date.toLocaleTimeString('en-GB');

function bytes(number) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
  let unit = 0;
  while (number >= 1024 && unit < units.length - 1) {
    number /= 1024;
    unit += 1;
  }
  return `${unit && number < 100 ? number.toFixed(1) : Math.round(number)} ${units[unit]}`;
}

function span(ms) {
  const seconds = Math.max(0, ms / 1000);
  if (seconds < 1) return '< 1 s';
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

function trip(us) {
  if (us === null || us === undefined) return '–';
  return us < 10000 ? `${(us / 1000).toFixed(1)} ms` : `${Math.round(us / 1000)} ms`;
}

const loss = (percent) => (percent === null || percent === undefined ? '' : `${Math.round(percent * 10) / 10}\u00a0%\u00a0lost`);
const withPort = (address, port) => (address.includes(':') ? `[${address}]:${port}` : `${address}:${port}`);
const mark = (level) =>
  make(`svg.mark.${level}`, { viewBox: '0 0 12 12', 'aria-hidden': 'true' }, make('path', { d: SHAPES[level] }));
const facts = (pairs) =>
  make('dl', null, pairs.filter(([, told]) => told).map(([name, told]) =>
    make('div', null, make('dt', null, name), make('dd', null, told))));

// -- This host ----------------------------------------------------------------------------------------------------

const HEALTH = { healthy: ['good', 'Healthy'], degraded: ['warn', 'Degraded'], unhealthy: ['bad', 'Unhealthy'] };

function drawHost({ host, health, ready, daemon, flows }) {
  const [level, word] = HEALTH[health] ?? ['warn', health];
  document.title = `${host.name}: ${word.toLowerCase()}`;
  show('host',
    make('h1', null, host.name,
      make(`span.health.${level}`, { role: 'status' }, mark(level), ready ? word : `${word}, starting`)),
    facts([
      ['Cluster', host.cluster],
      ['Address', host.addresses.join(', ')],
      ['Containers', count(host.endpoints)],
      ['Flows', count(flows.count)],
      ['Running for', span(Date.now() - Date.parse(daemon.started))],
      ['Version', daemon.version],
    ]));
}

/** Commands stand between backticks. */
const prose = (text) => text.split('`').map((part, index) => (index % 2 ? make('code', null, part) : part));

function problem(level, { code, what, why, next }, where, also) {
  return make(`div.problem.${level}`, { 'data-key': `${where ?? ''}/${code}/${what}` },
    mark(level),
    make('div', null,
      make('strong', null, where && !what.includes(where) ? `${where}: ` : null, what),
      why && make('p', null, prose(why)),
      next && make('p', null, make('b', null, 'Next: '), prose(next)),
      also && make('p.quiet', null, also)),
    make('code', null, code));
}

function drawProblems() {
  const { status, silent } = state;
  const told = [];
  if (silent) {
    const since = state.answered ? `What you see is from ${clock(state.answered)}. ` : '';
    told.push(problem('bad', {
      code: 'NO_ANSWER',
      what: `${status?.host.name ?? 'overlayd'} does not answer`,
      why: `${since}${silent}`,
      next: 'see whether it runs: `systemctl status overlayd`. This page goes on by itself.',
    }));
  }
  if (status) {
    const level = status.health === 'unhealthy' ? 'bad' : 'warn';
    told.push(...status.problems.filter(({ code }) => !ADVICE.has(code)).map((one) => problem(level, one)));
    // Many peers often have one and the same problem: it is told once, with their names.
    const kinds = new Map();
    for (const peer of status.peers) {
      for (const one of peer.problems) kinds.set(one.code, [...(kinds.get(one.code) ?? []), [peer, one]]);
    }
    for (const [[peer, one], ...others] of kinds.values()) {
      const names = others.slice(0, MAX_NAMES).map(([{ name }]) => name).join(', ');
      const rest = others.length - MAX_NAMES;
      const more = rest > 0 ? ` and ${count(rest)} more` : '';
      told.push(problem(levelOfPeer(peer), one, peer.name, names && `The same with ${names}${more}.`));
    }
    const advice = status.problems.filter(({ code }) => ADVICE.has(code));
    told.push(...[...status.fallbacks, ...advice, ...(status.warnings ?? [])].map((one) => problem('warn', one)));
  }
  told.sort((one, other) => other.classList.contains('bad') - one.classList.contains('bad'));
  show('problems', told);
  document.body.classList.toggle('stale', Boolean(silent));
}

// -- Peers --------------------------------------------------------------------------------------------------------

function levelOfState({ control, data }) {
  if (data === 'down' || control === 'down') return 'bad';
  if (['suspect', 'unknown'].includes(control)) return 'warn';
  return data === 'idle' ? 'idle' : 'good';
}

const levelOfLoss = (peer) => (peer.loss_percent >= LOSSY_PERCENT ? 'warn' : 'good');

function levelOfPeer(peer) {
  const levels = [levelOfState(peer), levelOfLoss(peer), peer.problems.length ? 'warn' : 'good'];
  return ORDER.find((level) => levels.includes(level));
}

/** Control is gossip, data are packets of containers; a foreign peer has no gossip. */
function stateOfPeer({ control, data }) {
  return control === 'none' ? `data ${data}` : `control ${control}, data ${data}`;
}

/** @param {{ silent_ms?: number }} peer */
const lastHeard = ({ silent_ms: ms }) => (ms === undefined ? '–' : `seen ${span(ms)} ago`);

/** One peer as a card, or as a tile, which says in fewer words that all is well. */
function drawPeer(peer, level, shape) {
  const isDown = peer.control === 'down';
  const rate = isDown ? 0 : state.rates.get(peer.name) ?? 0;
  const way = ENCAPSULATIONS[peer.encapsulation] ?? peer.encapsulation;
  const plain = peer.control === peer.data || (peer.control === 'up' && peer.data === 'idle');
  const words = shape === 'tile' && plain ? peer.data : stateOfPeer(peer);
  return make('li', { 'data-key': peer.name },
    make(`button.peer.${level}.data-${peer.data}`,
      { type: 'button', 'data-peer': peer.name, 'aria-expanded': String(state.chosen === peer.name), title: peer.name },
      make('span.name', null, mark(level), make('b', null, peer.name)),
      make('span.number', null, isDown ? lastHeard(peer) : trip(peer.rtt_us)),
      shape === 'tile'
        ? make('span.state', null, [words, loss(peer.loss_percent), way].filter(Boolean).join(', '))
        : [
          make(`span.state.${levelOfState(peer)}`, null, words),
          make(`span.number.${levelOfLoss(peer)}`, null, loss(peer.loss_percent)),
          make('span.way', null, way),
          make('span.number', null, rate >= 1 ? `${bytes(rate)}/s` : ''),
        ]));
}

/** Lines from the middle of one side to each of so many cards, which share the height evenly. */
function drawLines(peers, side) {
  const lines = peers.map(([peer, level], index) => {
    const y = ((index + 0.5) / peers.length) * 100;
    const [from, to] = side === 'left' ? [100, 0] : [0, 100];
    return make(`path.${level}.data-${peer.data}`, { d: `M${from} 50C50 50 50 ${y} ${to} ${y}` });
  });
  return make(`svg.lines`, { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': 'true' }, lines);
}

function drawPeers({ host, peers }) {
  const all = peers.map((peer) => [peer, levelOfPeer(peer)]);
  const number = (level) => all.filter(([, its]) => its === level).length;
  const sums = [[number('good'), 'up'], [number('idle'), 'idle'], [number('warn'), 'in doubt'], [number('bad'), 'down']];
  show('peers-sum', sums.filter(([some]) => some).map(([some, word]) => `${count(some)} ${word}`).join(', '));
  if (!all.length) {
    show('peers', make('p.quiet', null, prose('This host has no peers yet. `overlayctl invite` lets another host join.')));
    return;
  }
  const list = (some, side) => make('ul', { 'data-key': side }, some.map(([peer, level]) => drawPeer(peer, level, 'card')));
  const chosen = drawChosen(peers);
  let map;
  if (all.length <= MAX_SPOKES) {
    const half = Math.ceil(all.length / 2);
    const [left, right] = [all.slice(0, half), all.slice(half)];
    const centre = make('div.centre', { 'data-key': 'centre' }, make('b', null, host.name), make('span', null, 'this host'));
    const both = right.length > 0;
    map = make(`div.spokes${both ? '' : '.single'}`, { 'data-key': 'spokes' },
      list(left, 'left'), drawLines(left, 'left'), centre, both && drawLines(right, 'right'), both && list(right, 'right'));
  } else {
    // What needs somebody comes first; the order is else that of the daemon, so that nothing jumps.
    const sorted = [['bad'], ['warn'], ['idle', 'good']].flatMap((levels) => all.filter(([, level]) => levels.includes(level)));
    const rest = sorted.length - MAX_TILES;
    map = make('div.tiles', { 'data-key': 'tiles' },
      make('ul', null, sorted.slice(0, MAX_TILES).map(([peer, level]) => [
        drawPeer(peer, level, 'tile'),
        // It opens below its tile; the tiles behind it fill the row.
        peer.name === state.chosen && make('li.wide', { 'data-key': 'wide' }, chosen),
      ])),
      rest > 0 && make('p.quiet', null, `and ${count(rest)} more; see overlayctl status`));
  }
  const kinds = [['up', 'good', 'packets pass'], ['idle', 'idle', 'nothing sent lately'], ['down', 'bad', 'packets are lost']];
  show('peers', map, all.length <= MAX_SPOKES && chosen, legendOf(kinds));
}

/** @param {[string, string, string][]} kinds The dashes, the colour and the meaning of each kind of line. */
const legendOf = (kinds) => make('p.legend', { 'data-key': 'legend' }, kinds.map(([data, level, words]) =>
  make('span', null,
    make('svg', { viewBox: '0 0 28 4', 'aria-hidden': 'true' }, make(`path.data-${data}.${level}`, { d: 'M0 2H28' })),
    words)));

function drawChosen(peers) {
  const peer = peers.find(({ name }) => name === state.chosen);
  if (!peer) return null;
  const node = state.nodes?.find(({ name }) => name === peer.name);
  const others = peer.endpoints.filter((endpoint) => endpoint !== peer.endpoint);
  const way = peer.relay ? `through the relay ${peer.relay}` : `to ${peer.endpoint ?? 'no known address'}`;
  return make('div.chosen', { 'data-key': `chosen ${peer.name}`, role: 'region', 'aria-label': `Peer ${peer.name}` },
    make('h3', null, peer.name),
    facts([
      ['Prefixes', peer.subnets.join(', ')],
      ['Way', `${ENCAPSULATIONS[peer.encapsulation] ?? peer.encapsulation} ${way}${peer.over_tcp ? ', over TCP' : ''}`],
      ['Cipher', peer.cipher ?? 'none'],
      ['No direct path', peer.no_direct_path?.why],
      ['To get one', peer.no_direct_path?.next],
      ['Other addresses', others.join(', ')],
      ['Authenticated', peer.authenticated ? 'yes' : 'no'],
      ['Last handshake', peer.handshake_age_ms !== null && `${span(peer.handshake_age_ms)} ago`],
      ['Sent', `${bytes(peer.tx_bytes)}, ${many(peer.tx_packets, 'packet')}`],
      ['Received', `${bytes(peer.rx_bytes)}, ${many(peer.rx_packets, 'packet')}`],
      ['Packets from it', peer.data !== peer.arriving && peer.arriving],
      ['Largest packet', peer.mtu && `${peer.mtu} bytes`],
      ['Place', node && [node.zone, node.region].filter(Boolean).join(', ')],
    ]),
    peer.problems.map((one) => problem(levelOfPeer(peer), one)));
}

// -- Services -----------------------------------------------------------------------------------------------------

function levelOfInstance(instance) {
  if (!instance.reachable || instance.health === 'critical') return 'bad';
  if (instance.health === 'warning' || instance.ejected) return 'warn';
  return instance.draining ? 'idle' : 'good';
}

function stateOfInstance(instance) {
  return [
    instance.reachable ? instance.health : 'host does not answer',
    instance.draining && 'draining',
    instance.ejected && 'set aside: connects failed',
  ].filter(Boolean).join(', ');
}

/** The failed checks, with their output if their host has told it. */
function reasonsOf({ host, checks }) {
  const told = state.outputs.get(host);
  return checks.filter(({ health }) => health !== 'passing').map(({ id, name }) => {
    const own = host === state.status?.host.name && state.checks?.find((check) => check.id === id)?.output;
    const output = own || told?.outputs?.[id] || (told?.unanswered && `${host} was asked for the output, but ${told.unanswered}`);
    return output ? `${name || id}: ${output}` : name || id;
  });
}

let askingOutputs = false;

/** Asks other hosts why their checks fail. A slow one must not hold up the page, so the answers show in the next turn. */
async function askOutputs() {
  if (askingOutputs) return;
  const fails = ({ host, reachable, checks }) => reachable && host !== state.status.host.name && checks.some(({ health }) => health !== 'passing');
  const hosts = new Set((state.services ?? []).flatMap(({ instances }) => instances.filter(fails).map(({ host }) => host)));
  for (const host of state.outputs.keys()) if (!hosts.has(host)) state.outputs.delete(host);
  // Those that were asked longest ago come first.
  const order = [...state.outputs.keys()];
  const next = [...hosts].sort((one, other) => order.indexOf(one) - order.indexOf(other)).slice(0, MAX_ASKED);
  askingOutputs = true;
  await Promise.allSettled(next.map(async (host) => {
    const told = await ask(`nodes/${encodeURIComponent(host)}/checks`);
    state.outputs.delete(host);
    state.outputs.set(host, told);
  }));
  askingOutputs = false;
}

function drawInstance(instance, service) {
  const level = levelOfInstance(instance);
  const ports = instance.port ? [instance.port] : service.ports.map(({ target, port }) => target || port);
  const addresses = ports.length ? ports.map((port) => withPort(instance.address, port)) : [instance.address];
  const notes = [...instance.tags, ...Object.entries(instance.meta).map(([key, value]) => `${key}=${value}`)];
  return make('tr', { 'data-key': `${instance.host}/${instance.id}` },
    make('td', null, make(`span.state.${level}`, null, mark(level), stateOfInstance(instance)),
      reasonsOf(instance).map((reason) => make('span.why', null, reason))),
    make('td', null, instance.id, notes.length > 0 && make('span.notes', null, notes.join(' · '))),
    make('td', null, instance.host),
    make('td', null, addresses.map((address) => make('span.line', null, address))),
    make('td.number', null, count(instance.active)));
}

function levelOfService({ instances, conflicts }) {
  const levels = instances.map(levelOfInstance);
  if (levels.every((level) => level === 'bad')) return 'bad';
  return levels.includes('bad') || levels.includes('warn') || conflicts.length > 0 ? 'warn' : 'good';
}

function drawService(service, few) {
  const levels = service.instances.map(levelOfInstance);
  const works = levels.filter((level) => level !== 'bad').length;
  const level = levelOfService(service);
  const ports = service.ports.map(({ port, proto }) => `${port}/${proto}`).join(', ');
  const rest = service.instances.length - MAX_INSTANCES;
  const sorted = ORDER.flatMap((one) => service.instances.filter((_, index) => levels[index] === one));
  return make('details.service', { 'data-key': service.name, 'data-service': service.name, open: few || level === 'bad' },
    make('summary', null,
      make('span.name', null, mark(level), make('b', null, service.name)),
      make('span.vip', null, service.vips.join(', ') || 'by name only'),
      make('span.ports', null, ports || 'no ports'),
      make(`span.healthy.${level}`, null, levels.length ? `${works} of ${levels.length} healthy` : 'no instance'),
      make('span.number', null, `${count(service.active)} conn.`)),
    service.conflicts.length > 0 && make('p.quiet', null,
      `Also defined by ${service.conflicts.map(({ host }) => host).join(', ')} in another way, which does not count.`),
    levels.length > 0 && make('div.scroll', null, make('table', null,
      make('thead', null, make('tr', null,
        ['State', 'Instance', 'Host', 'Address'].map((name) => make('th', { scope: 'col' }, name)),
        make('th.number', { scope: 'col', title: 'from this host, now' }, 'Connections'))),
      make('tbody', null, sorted.slice(0, MAX_INSTANCES).map((instance) => drawInstance(instance, service))))),
    rest > 0 && make('p.quiet', null, `and ${count(rest)} more; see overlayctl service show ${service.name}`));
}

function drawServices() {
  const { services, failed } = state;
  if (!services) return show('services', make('p.quiet', null, failed.services ?? ''));
  const without = services.filter((service) => levelOfService(service) === 'bad').length;
  const sums = [services.length && count(services.length), without && `${count(without)} without a healthy instance`];
  show('services-sum', sums.filter(Boolean).join(', '));
  if (!services.length) {
    return show('services', make('p.quiet', null, prose('No service is registered. `overlayctl service --help` says how.')));
  }
  // As with peers, what needs somebody comes first.
  const sorted = ORDER.flatMap((level) => services.filter((service) => levelOfService(service) === level));
  return show('services', sorted.map((service) => drawService(service, services.length <= 6)));
}

// -- Sites --------------------------------------------------------------------------------------------------------

/**
 * @typedef {{ name: string, to: string[], instances: number, certificate: string, expires: ?string, notes: string[] }} Site
 * @typedef {{ name: string, hosts: { name: string, state: string }[] }} SiteProxy
 * @param {{ sites?: { sites: Site[], more: number, proxies: SiteProxy[] } }} status
 */
function drawSites({ sites: list }) {
  byId('sites-section').hidden = !list;
  if (!list) return;
  const proxies = list.proxies.map(({ name, hosts }) => `proxy ${name}: ${hosts.map((it) => `${it.name} ${it.state}`).join(', ')}`);
  show('sites-sum', [count(list.sites.length + list.more), list.more && `${count(list.more)} not shown`, ...proxies].filter(Boolean).join('; '));
  const head = ['Site', 'Leads to', 'Instances', 'Certificate', 'Notes'].map((name) => make('th', { scope: 'col' }, name));
  const rows = list.sites.map(({ name, to, instances, certificate, expires, notes }) => make('tr', { 'data-key': name },
    [name, to.join(', '), count(instances), expires ? `${certificate}, until ${expires.slice(0, 10)}` : certificate, notes.join('; ')]
      .map((text) => make('td', null, text))));
  show('sites', make('div.scroll', null, make('table', null, make('thead', null, make('tr', null, head)), make('tbody', null, rows))));
}

// -- The mesh -----------------------------------------------------------------------------------------------------

const total = (numbers) => numbers.reduce((sum, one) => sum + one, 0);
const keyOfPair = ({ side, client, counts }) => `${side} ${client} ${counts.service}`;

/** Keeps the counters of the last moments. After a pause, the reading from before it stays until the window has passed. */
function rememberPairs(at) {
  if (!state.mesh) state.readings = [];
  else state.readings.push({ at, pairs: new Map(state.mesh.pairs.map((pair) => [keyOfPair(pair), pair.counts])) });
  while (state.readings.length > 2 && state.readings[1].at <= at - WINDOW_MS) state.readings.shift();
}

/** The growth of a pair's counters since the oldest reading. */
function growthOf(pair) {
  const before = state.readings[0].pairs.get(keyOfPair(pair));
  const grown = (name) => pair.counts[name].map((number, index) => Math.max(0, number - (before?.[name][index] ?? 0)));
  return { pair, statuses: grown('statuses'), waits: grown('waits') };
}

/** The bound of the bucket that holds a share of the waits. */
function waitOf(waits, part) {
  const bounds = state.mesh.wait_bounds_ms;
  const bound = bounds.find((_, index) => total(waits.slice(0, index + 1)) >= total(waits) * part);
  return bound ? `< ${count(bound)} ms` : `> ${bounds.at(-1) / 1000} s`;
}

function drawPair({ pair, statuses, waits }, seconds) {
  const requests = total(statuses);
  const percent = (number) => `${Math.round((number * 1000) / requests) / 10}\u00a0%`;
  const figures = requests
    ? [(requests / seconds).toFixed(1), percent(statuses[3]), percent(statuses[4]), waitOf(waits, 0.5), waitOf(waits, 0.99)]
    : Array(5).fill('–');
  const level = statuses[4] ? 'warn' : requests ? 'good' : 'idle';
  return make('tr', { 'data-key': keyOfPair(pair) },
    make('td', null, make('span.state', null, mark(level), pair.client)),
    [pair.counts.service, pair.side].map((text) => make('td', null, text)),
    [...figures, count(total(pair.counts.statuses))].map((text) => make('td.number', null, text)));
}

function drawMesh({ mesh }) {
  byId('mesh-section').hidden = !mesh;
  if (!mesh) return null;
  const services = new Set(mesh.services.map(({ name }) => name)).size;
  show('mesh-sum', `${many(services, 'service')}; proxy ${mesh.proxy}, ${many(mesh.connections, 'connection')}`);
  if (!state.mesh || !state.readings.length) return show('mesh', make('p.quiet', null, state.failed.mesh ?? ''));
  const pairs = state.mesh.pairs.filter(({ side, counts }) => side && total(counts.statuses) > 0);
  if (!pairs.length) return show('mesh', make('p.quiet', null, 'No request has passed this host\u2019s proxy.'));
  const seconds = (state.readings.at(-1).at - state.readings[0].at) / 1000;
  const rows = pairs.map(growthOf);
  // Failing pairs come first. The others keep their order, so that rows do not jump.
  const rank = ({ statuses }) => (statuses[4] ? 0 : total(statuses) ? 1 : 2);
  rows.sort((one, other) => rank(one) - rank(other));
  const head = ['Client', 'Service', 'Side'].map((name) => make('th', { scope: 'col' }, name));
  const numbers = ['Requests/s', '4xx', '5xx', 'Median', '99 %', 'In all'].map((name) => make('th.number', { scope: 'col' }, name));
  return show('mesh', make('div.scroll', null, make('table', null,
    make('thead', null, make('tr', null, head, numbers)),
    make('tbody', null, rows.slice(0, MAX_PAIRS).map((row) => drawPair(row, seconds))))),
  rows.length > MAX_PAIRS && make('p.quiet', null, `and ${count(rows.length - MAX_PAIRS)} more; see overlayctl top`));
}

// -- Edge addresses -----------------------------------------------------------------------------------------------

function drawEdge({ edge = [] }) {
  byId('edge-section').hidden = !edge.length;
  const vacant = edge.filter(({ announcer }) => !announcer);
  show('edge-sum', [count(edge.length), vacant.length && `${count(vacant.length)} not announced`].filter(Boolean).join(', '));
  const head = ['Address', 'For', 'Announced by', 'Standbys'].map((name) => make('th', { scope: 'col' }, name));
  const row = ({ address, purpose, name, announcer, standbys, note }) => make('tr', { 'data-key': address },
    make('td', null, address),
    make('td', null, `${purpose} address of ${name}`),
    make('td', null, make('span.state', null, mark(announcer ? 'good' : 'bad'), announcer ?? 'nobody'),
      !announcer && make('span.why', null, note)),
    make('td', null, standbys.join(', ') || 'no standby'));
  const rows = [...vacant, ...edge.filter(({ announcer }) => announcer)].map(row);
  show('edge', make('div.scroll', null, make('table', null, make('thead', null, make('tr', null, head)), make('tbody', null, rows))));
}

// -- Drops and flows ----------------------------------------------------------------------------------------------

/** A width that is seen even where it is almost nothing. */
const share = (part) => `${Math.max(0.5, part * 100).toFixed(1)}%`;

function drawDrops({ drops }) {
  const rows = Object.entries(drops).filter(([, number]) => number > 0);
  rows.sort(([a, one], [b, other]) => other - one || (a < b ? -1 : 1));
  const most = rows[0]?.[1] ?? 1;
  const since = rows.map(([reason, number]) => number - (state.drops[reason] ?? 0));
  show('drops-sum', rows.length ? `${count(since.reduce((sum, one) => sum + one, 0))} since ${clock(state.opened)}` : '');
  if (!rows.length) return show('drops', make('p.quiet', null, 'None since the daemon started.'));
  return show('drops', make('ul.drops', null, rows.map(([reason, number], index) =>
    make('li', { 'data-key': reason },
      make('code', null, reason),
      make('span.why', null, REASONS[reason] ?? ''),
      make('svg.bar', { 'aria-hidden': 'true' }, make('rect', { width: share(number / most), height: '100%' })),
      make('span.number', null, count(number)),
      make(`span.number.since${since[index] ? '.some' : ''}`, null, since[index] ? `+${count(since[index])}` : '–')))));
}

const words = () => byId('filter').value.toLowerCase().split(/\s+/).filter(Boolean);

const PROTOCOLS = { icmp: 1, tcp: 6, udp: 17, icmpv6: 58, sctp: 132 };

/** What of the filter the daemon can apply itself, to all flows and not only to those it sent. */
function flowsPath() {
  const asked = new URLSearchParams({ limit: '100' });
  for (const word of words()) {
    const peer = state.status?.peers.find(({ name }) => name.toLowerCase() === word);
    if (peer) asked.set('peer', peer.name);
    else if (/^\d{1,5}$/.test(word) && Number(word) <= 65535) asked.set('port', word);
    else if (Object.hasOwn(PROTOCOLS, word)) asked.set('protocol', PROTOCOLS[word]);
  }
  return `flows?${asked}`;
}

/**
 * @param {{ source_pod?: string, source_container?: string, destination_pod?: string, destination_container?: string }} flow
 * @returns {(string | undefined)[]}
 */
const namesOf = (flow) => [flow.source_pod ?? flow.source_container, flow.destination_pod ?? flow.destination_container];

function drawFlows() {
  const { flows, failed, status } = state;
  if (!flows) return show('flows', make('p.quiet', null, failed.flows ?? ''));
  const asked = words();
  const fits = (flow) => {
    const text = [flow.protocol, flow.source, flow.destination, ...namesOf(flow), flow.peer ?? 'this host', flow.state].join(' ').toLowerCase();
    return asked.every((word) => text.includes(word));
  };
  // Flows without a name are mostly the daemons' own probes.
  const isNamed = (flow) => namesOf(flow).some(Boolean);
  const rows = flows.flows.filter(fits).sort((one, other) => isNamed(other) - isNamed(one));
  const end = (name, address) => make('td', null, name ?? address, name && make('span.notes', null, address));
  show('flows-sum', flows.more ? `${count(rows.length)} shown of ${count(status.flows.count)}` : count(rows.length));
  if (!rows.length) {
    return show('flows', make('p.quiet', null, asked.length ? 'No flow fits the filter.' : 'No packets flow now.'));
  }
  const head = ['Protocol', 'From', 'To', 'Peer', 'State'].map((name) => make('th', { scope: 'col' }, name));
  const numbers = ['Sent', 'Received', 'Idle'].map((name) => make('th.number', { scope: 'col' }, name));
  return show('flows', make('div.scroll', null, make('table', null,
    make('thead', null, make('tr', null, head, numbers)),
    make('tbody', null, rows.map((flow) => make('tr', null,
      make('td', null, flow.protocol), end(namesOf(flow)[0], flow.source), end(namesOf(flow)[1], flow.destination),
      [flow.peer ?? 'this host', flow.state].map((text) => make('td', null, text)),
      [bytes(flow.bytes), bytes(flow.reply_bytes), span(flow.idle_ms)].map((text) => make('td.number', null, text))))))));
}

// -- Asking the daemon --------------------------------------------------------------------------------------------

async function ask(path) {
  const answer = await fetch(`/v1/overlay/${path}`, { signal: AbortSignal.timeout(TIMEOUT_MS), cache: 'no-store' });
  const told = await answer.json();
  if (!answer.ok) throw new Error(told?.error?.message ?? `the daemon answered ${answer.status}`);
  return told;
}

/** What a browser's own words for a failed request mean. */
const FAILURES = {
  TimeoutError: 'It took too long.',
  TypeError: 'No connection to it can be made.',
  SyntaxError: 'Its answer was cut off.',
};

/** Keeps what the next answer is compared with. */
function remember(status) {
  const now = performance.now();
  // Another start of the daemon counts from zero.
  if (state.started !== status.daemon.started) {
    Object.assign(state, { started: status.daemon.started, drops: state.opened ? {} : status.drops, before: null, readings: [] });
    state.opened ??= new Date();
  }
  const totals = new Map(status.peers.map((peer) => [peer.name, peer.tx_bytes + peer.rx_bytes]));
  if (state.before) {
    const seconds = (now - state.before.at) / 1000;
    const rate = ([name, total]) => [name, Math.max(0, total - (state.before.totals.get(name) ?? total)) / seconds];
    state.rates = new Map([...totals].map(rate));
  }
  state.before = { at: now, totals };
  rememberPairs(now);
}

async function refresh() {
  const parts = ['status', 'services', 'nodes', 'flows', 'checks', 'containers', 'networks', 'devices', 'recent'];
  const paths = { flows: flowsPath(), containers: containersPath(), recent: recentPath() };
  if (state.status?.mesh) parts.push('mesh');
  else state.mesh = null;
  const told = await Promise.allSettled(parts.map((part) => ask(paths[part] ?? part)));
  state.failed = {};
  told.forEach(({ status: outcome, value, reason }, index) => {
    if (outcome === 'fulfilled') state[parts[index]] = value;
    else state.failed[parts[index]] = FAILURES[reason.name] ?? reason.message;
  });
  state.silent = state.failed.status ?? null;
  if (!state.silent) {
    // What is there no more is not shown as if it were; a daemon that is silent altogether is named at the top.
    for (const part of Object.keys(state.failed)) state[part] = null;
    state.answered = new Date();
    remember(state.status);
    if (state.recent) rememberLines(state.recent);
    askOutputs();
  }
  draw();
}

function draw() {
  drawProblems();
  byId('live').textContent = state.paused ? 'Paused' : state.silent ? 'No answer' : `Live, ${clock(state.answered)}`;
  if (!state.status) return;
  drawHost(state.status);
  drawPeers(state.status);
  drawContainers();
  drawDevices();
  drawTraffic();
  drawServices();
  drawSites(state.status);
  drawMesh(state.status);
  drawEdge(state.status);
  drawDrops(state.status);
  drawFlows();
}

let timer = null;
let asking = false;

/** One turn now, and the next one later; none while nobody looks. */
async function turn() {
  clearTimeout(timer);
  if (asking || state.paused || document.hidden) return;
  asking = true;
  try {
    await refresh();
  } finally {
    asking = false;
    timer = setTimeout(turn, !state.silent && state.recent?.has_more ? EVERY_MS / 10 : EVERY_MS);
  }
}

byId('pause').addEventListener('click', () => {
  state.paused = !state.paused;
  byId('pause').textContent = state.paused ? 'Go on' : 'Pause';
  byId('live').textContent = state.paused ? 'Paused' : 'Asking the daemon';
  turn();
});
byId('peers').addEventListener('click', (event) => {
  const name = event.target.closest('[data-peer]')?.dataset.peer;
  if (name === undefined) return;
  state.chosen = state.chosen === name ? null : name;
  drawPeers(state.status);
  document.querySelector('.chosen')?.scrollIntoView({ block: 'nearest' });
});
byId('filter').addEventListener('input', () => {
  drawFlows();
  turn();
});
listenToTraffic();
document.addEventListener('visibilitychange', turn);
turn();
