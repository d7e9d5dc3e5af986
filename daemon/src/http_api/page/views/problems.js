// Problems, each with its cause and its next step.

import { levelOfPeer, troubleFirst } from '../data/health.js';
import { make } from '../ui/dom.js';
import { firstNames } from '../ui/format.js';
import { heading, hint, marked, prose } from '../ui/widgets.js';

/** @import { Level, Peer, Problem, Status, View } from '../data/types.js' */

/** @typedef {Problem & { level: Level, others?: string[] }} RankedProblem */

/** Problems that harm no traffic yet. */
const ADVICE = new Set(['NO_BACKUP', 'SOURCES_UNSURE']);

/**
 * A problem that many peers have is listed once, with their names.
 * @param {Peer[]} peers
 */
function peerProblems(peers) {
  /** @type {Map<string, RankedProblem>} */
  const byCode = new Map();
  for (const peer of troubleFirst(peers, levelOfPeer)) {
    for (const problem of peer.problems) {
      const first = byCode.get(problem.code);
      const what = problem.what.includes(peer.name) ? problem.what : `${peer.name}: ${problem.what}`;
      if (first) first.others?.push(peer.name);
      else byCode.set(problem.code, { ...problem, what, level: levelOfPeer(peer), others: [] });
    }
  }
  return [...byCode.values()];
}

/**
 * All problems, the worst first.
 * @param {Status} status
 */
export function problemsOf({ health, problems, peers, fallbacks, warnings = [] }) {
  /** @type {(level: Level, list: Problem[]) => RankedProblem[]} */
  const ranked = (level, list) => list.map((problem) => ({ ...problem, level }));
  const advice = problems.filter(({ code }) => ADVICE.has(code));
  const faults = problems.filter(({ code }) => !ADVICE.has(code));

  const all = [
    ...ranked(health === 'unhealthy' ? 'bad' : 'warn', faults),
    ...peerProblems(peers),
    ...ranked('warn', [...fallbacks, ...advice, ...warnings]),
  ];
  return all.sort((a, b) => Number(b.level === 'bad') - Number(a.level === 'bad'));
}

/** @param {RankedProblem} problem */
export function drawProblem({ level, code, what, why, next, others = [] }, { open = true } = {}) {
  const title = [make('b', null, prose(what)), others.length > 0 && ` (also ${firstNames(others)})`];
  // Numbers in the text may change while the reader has it open.
  const key = `${code} ${what.replace(/\b\d+/g, '')}`;

  return make(`details.card.problem.${level}`, { open, 'data-key': key },
    make('summary', null, marked(level, title), make('code', null, code)),
    why && make('p', null, prose(why)),
    next && make('p', null, make('b', null, 'Next: '), prose(next)));
}

/** @type {View} */
export const problemsView = {
  draw({ status }) {
    const problems = problemsOf(status);
    return [
      heading('Problems', `as seen from ${status.host.name}`),
      problems.length ? problems.map((problem) => drawProblem(problem)) : hint('There are none.'),
    ];
  },
};
