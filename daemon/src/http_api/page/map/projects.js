// Divides the map by compose project. Each project gets a drawing of its own, so shared callers and domains tangle nothing.

/** @import { Box, Call } from './graph.js' */

/** @type {Box} Stands for the callers that have only an address. */
export const VISITORS = { id: 'addresses', kind: 'addresses', name: 'visitors' };
/** A project with more such callers gets one box for all of them. */
const MAX_VISITORS = 3;

/**
 * The calls of each project, sorted by its name, and the calls outside all projects. A call between two is in both.
 * @param {Call[]} calls
 */
export function byProject(calls) {
  /** @type {Map<string, Call[]>} */
  const projects = new Map();
  for (const call of calls) {
    for (const project of new Set([call.from.project, call.to.project])) {
      if (!project) continue;
      const group = projects.get(project) ?? [];
      group.push(call);
      projects.set(project, group);
    }
  }

  return {
    projects: [...projects].sort(([a], [b]) => (a < b ? -1 : 1)),
    rest: calls.filter(({ from, to }) => !from.project && !to.project),
  };
}

/**
 * Puts the callers that have only an address into one box, if there are many.
 * @param {Call[]} calls
 */
export function mergeVisitors(calls) {
  const visitors = new Set(calls.filter(({ from }) => from.kind === 'address').map(({ from }) => from.id));
  if (visitors.size <= MAX_VISITORS) return calls;

  const merged = { ...VISITORS, name: `${visitors.size} visitors` };
  /** @type {Map<string, Call>} */
  const byEnds = new Map();
  for (const call of calls) {
    const from = visitors.has(call.from.id) ? merged : call.from;
    const key = JSON.stringify([call.kind, from.id, call.to.id]);
    const ports = new Set([...(byEnds.get(key)?.ports ?? []), ...call.ports]);
    byEnds.set(key, from === merged ? { ...call, from, ports } : call);
  }
  return [...byEnds.values()];
}
