// Builds the graph of who calls whom. A service and its instances are one box, which is what joins calls into chains.

import { trafficOf } from '../data/recent.js';
import { withPort } from '../ui/format.js';

/** @import { Data, End, Line } from '../data/types.js' */

/**
 * @typedef {object} Box
 * @property {string} id
 * @property {string} kind
 * @property {string} name
 * @property {string} [project] The compose project that it belongs to.
 * @property {string[]} [aliases] The names of its containers and compose services, for the filter.
 *
 * @typedef {'allowed' | 'denied' | 'route'} CallKind A route comes from a site's definition, and the others from flows.
 * @typedef {{ from: Box, to: Box, kind: CallKind, ports: Set<string>, line?: Line }} Call
 */

/** The scratch containers and pods of `selftest`. */
const SELFTEST = /^(selftest-[0-9a-z]{8}-\d+(-client)?$|overlay-selftest-[0-9a-f]{6}\/)/;
const POD_SUFFIX = /(-[bcdfghj-np-tv-xz2456789]{8,10})?-[bcdfghj-np-tv-xz2456789]{5}$|-\d+$/;
const REPLICA_SUFFIX = /[-_]\d+$/;

/** @type {(kind: string, name: string) => Box} */
const boxOf = (kind, name) => ({ id: `${kind}:${name}`, kind, name });

/**
 * The service in a site's `to`, without its port; null for a URL.
 * @param {string} target
 */
export const serviceOfTarget = (target) => (target.includes('/') ? null : target.split(':')[0]);

/**
 * The box that an end shares with its replicas.
 * @param {End} end
 */
function groupOf({ name, kind, address, project }) {
  if (project?.includes('/')) return boxOf('compose', project);
  if (!name) return boxOf('address', address);
  if (kind === 'pod') return boxOf(kind, name.replace(POD_SUFFIX, ''));
  if (kind === 'container') return boxOf(kind, name.replace(REPLICA_SUFFIX, ''));
  if (!kind && name.startsWith('domain:')) return boxOf('domain', name.slice('domain:'.length));
  return kind ? boxOf(kind, name) : boxOf('device', name.replace(/^device:/, ''));
}

/**
 * Completes the lines of hosts that name a container but not its project, from the lines that have both.
 * @param {Line[]} lines
 * @returns {Line[]}
 */
function withProjects(lines) {
  const known = lines.flatMap((line) => [line.source, line.destination]).filter(({ name, project }) => name && project);
  const projects = new Map(known.map(({ name, project }) => [name, project]));
  /** @param {End} end */
  const complete = (end) => (end.kind === 'container' ? { ...end, project: end.project ?? projects.get(end.name) } : end);

  return lines.map((line) => ({ ...line, source: complete(line.source), destination: complete(line.destination) }));
}

/**
 * Adds the project and the aliases to a box. A service with instances in several projects belongs to none.
 * @param {Box} box
 * @param {End[]} ends
 * @returns {Box}
 */
function withMembers(box, ends) {
  const projects = new Set(ends.flatMap(({ project }) => project?.split('/')[0] ?? []));
  const aliases = new Set(ends.flatMap(({ name, project }) => (project ? [project, name ?? ''] : [])));
  return { ...box, project: projects.size === 1 ? [...projects][0] : undefined, aliases: [...aliases] };
}

/**
 * Returns a function that finds the box of an end, given the port at which it was called.
 * @param {Line[]} lines
 * @param {Data} data
 * @returns {(end: End, port?: number) => Box}
 */
function boxFinder(lines, { status, services = [] }) {
  /** @type {Map<string, Box>} By address and port, by address, by a container's name, and by a compose service's box. */
  const owners = new Map();
  /** @type {(box: Box, address: string, port?: number) => void} */
  const claim = (box, address, port) => {
    for (const key of port ? [address, withPort(address, port)] : [address]) {
      if (!owners.has(key)) owners.set(key, box);
    }
  };

  for (const { name, hosts } of status.sites?.proxies ?? []) {
    for (const address of hosts.flatMap((host) => host.addresses)) claim(boxOf('proxy', name), address);
  }
  for (const { name, instances, vips } of services) {
    for (const { address, port } of instances) claim(boxOf('service', name), address, port);
    for (const address of vips) claim(boxOf('service', name), address);
  }
  // The Services of Kubernetes are known only from the flows.
  for (const { service, destination } of lines) {
    if (service) claim(boxOf('service', service[0]), destination.address, destination.port);
  }

  // Addresses are reused, so a registration says nothing about an earlier holder from another compose service.
  const ends = lines.flatMap((line) => [line.source, line.destination]);
  const holders = new Map(ends.filter(({ name, project }) => name || project).map(({ address, project }) => [address, project]));
  /** @param {End} end */
  const hasLostAddress = ({ address, project }) => Boolean(project) && project !== holders.get(address);

  for (const end of ends) {
    const owner = owners.get(end.address);
    if (!owner || hasLostAddress(end)) continue;

    // A container is registered at one address, and may call from its other one.
    if (end.name) owners.set(end.name, owner);
    // The containers of `compose run` are not registered, but share the box of those that are.
    if (end.project?.includes('/')) owners.set(groupOf(end).id, owner);
  }

  return (end, port) => {
    const group = groupOf(end);
    if (hasLostAddress(end)) return owners.get(group.id) ?? group;

    const listener = port ? owners.get(withPort(end.address, port)) : undefined;
    // A host runs more than the services that it has registered.
    const owner = end.kind === 'host' ? undefined : owners.get(end.address) ?? owners.get(end.name ?? '');
    return listener ?? owner ?? owners.get(group.id) ?? group;
  };
}

/**
 * All calls, in a stable order, with denied ones first and those of bare addresses last.
 * @param {Line[]} reported The oldest comes first.
 * @param {Data} data
 * @returns {Call[]}
 */
export function callsOf(reported, data) {
  const lines = withProjects(reported);
  const findBox = boxFinder(lines, data);
  /** @type {Map<string, Call>} */
  const calls = new Map();
  /** @type {(from: Box, to: Box, kind: CallKind, line?: Line) => void} */
  const add = (from, to, kind, line) => {
    const isNameless = from.kind === 'address' || to.kind === 'address';
    const key = JSON.stringify([kind !== 'denied', isNameless, kind, from.id, to.id]);
    const ports = calls.get(key)?.ports ?? new Set();
    if (line) ports.add(trafficOf(line));
    calls.set(key, { from, to, kind, ports, line });
  };

  const routed = new Set();
  for (const site of data.status.sites?.sites ?? []) {
    for (const target of site.to) {
      const service = serviceOfTarget(target);
      const to = service ? boxOf('service', service) : boxOf('URL', target);
      add(boxOf('site', site.name), to, 'route');
      routed.add(to.id);
    }
  }

  /** @type {Map<string, End[]>} The ends that have a project, by their box. */
  const members = new Map();
  /** @type {(box: Box, end: End) => void} */
  const addMember = ({ id }, end) => {
    const ends = members.get(id) ?? [];
    if (end.project && !ends.some(({ name, project }) => name === end.name && project === end.project)) {
      members.set(id, [...ends, end]);
    }
  };

  for (const line of lines) {
    const { source, destination, service, verdict } = line;
    if (verdict !== 'allowed' && verdict !== 'denied') continue;
    if ([source, destination].some(({ name }) => SELFTEST.test(name ?? ''))) continue;

    const from = findBox(source);
    const to = service ? boxOf('service', service[0]) : findBox(destination, destination.port);
    addMember(from, source);
    addMember(to, destination);

    const repeatsRoute = from.kind === 'proxy' && verdict === 'allowed' && routed.has(to.id);
    if (!repeatsRoute) add(from, to, verdict, line);
  }

  /** @param {Box} box */
  const complete = (box) => withMembers(box, members.get(box.id) ?? []);
  const sorted = [...calls].sort(([a], [b]) => (a < b ? -1 : 1));
  return sorted.map(([, call]) => ({ ...call, from: complete(call.from), to: complete(call.to) }));
}

/**
 * The calls that lead to the chosen boxes or away from them, over any number of steps.
 * @param {Call[]} calls
 * @param {(box: Box) => boolean} isChosen
 */
export function chainsThrough(calls, isChosen) {
  const kept = new Set();

  for (const [near, far] of /** @type {const} */ ([['from', 'to'], ['to', 'from']])) {
    const reached = new Set(calls.map((call) => call[near]).filter(isChosen).map(({ id }) => id));
    for (const id of reached) {
      for (const call of calls.filter((candidate) => candidate[near].id === id)) {
        kept.add(call);
        if (call.kind !== 'denied') reached.add(call[far].id);
      }
    }
  }
  return calls.filter((call) => kept.has(call));
}
