// The active policy on this host, and the findings of a shadow policy.

import { make } from '../ui/dom.js';
import { UNKNOWN, count, dayAndTime, many } from '../ui/format.js';
import { learningNotices } from '../ui/learning.js';
import { fitsFilter } from '../ui/route.js';
import { filterBox, heading, hint, note, section, table } from '../ui/widgets.js';

/** @import { Policy, Route, Shadow, View } from '../data/types.js' */

const IN_KERNEL = 'The kernel enforces some rules for flows between this host and its containers. '
  + 'Those hits are not counted, so such a rule may be in constant use.';
const SHADOW_STEPS = '`overlayctl policy shadow` lists the findings of all hosts. `overlayctl policy suggest --missing` '
  + 'proposes the missing lines, and `overlayctl policy shadow --enforce` applies the shadow policy.';

/**
 * Gives each rule the comments above it and on its line. The others, at the default or the end of the file, are the rest.
 * @param {Policy} policy
 */
function commentsOf({ text = '', rules }) {
  /** @type {string[][]} */
  const byRule = [];
  /** @type {string[]} */
  const rest = [];
  /** @type {string[]} */
  const pending = [];

  for (const line of text.split('\n')) {
    const start = line.indexOf('#');
    if (start >= 0) pending.push(line.slice(start).trimEnd());

    const [word] = line.split('#')[0].trim().split(/\s/);
    if (word === 'default') rest.push(...pending.splice(0));
    else if (word) byRule.push(pending.splice(0));
  }

  // No comment is better than one at the wrong rule.
  return byRule.length === rules.length ? { byRule, rest: [...rest, ...pending] } : { byRule: [], rest: [] };
}

/** @param {string[]} lines */
const drawComments = (lines) => lines.length > 0 && make('code.comment', null, lines.join('\n'));

/** @param {{ hits?: number, isInKernel: boolean }} rule */
function drawHits({ hits, isInKernel }) {
  if (isInKernel) return [hits ? `at least ${count(hits)}` : 'not counted', note('enforced by the kernel')];
  return hits === undefined ? UNKNOWN : count(hits);
}

/**
 * @param {Policy} policy
 * @param {Route} route
 */
function drawRules(policy, route) {
  const { byRule, rest } = commentsOf(policy);
  const rules = policy.rules.map((text, index) => ({
    text,
    number: index + 1,
    comments: byRule.at(index) ?? [],
    hits: policy.hits.at(index),
    isInKernel: policy.in_kernel?.includes(index + 1) ?? false,
  }));
  const shown = rules.filter(({ text, comments }) => fitsFilter(route, text, ...comments));

  return [
    table(shown, [
      ['Rule', ({ number, text, comments }) => [drawComments(comments), `${number}. `, make('code', null, text)]],
      ['Hits on this host', drawHits, 'number'],
    ], { empty: rules.length ? undefined : 'The policy has no rules.' }),
    rest.length > 0 && make('p.hint', null, drawComments(rest)),
    hint(`The first rule that matches decides. Otherwise, \`default ${policy.default}\` applies.`),
    shown.some(({ isInKernel }) => isInKernel) && hint(IN_KERNEL),
  ];
}

/**
 * @param {Shadow} shadow
 * @param {Route} route
 */
function drawFindings({ since, rules, findings, more }, route) {
  const shown = findings.filter(({ from, to, traffic, why }) => fitsFilter(route, from, to, traffic, why));
  const summary = `${many(rules, 'rule')}, since ${dayAndTime(since)}`;

  return section('findings', ['Findings of the shadow policy ', make('small', null, summary)],
    table(shown, [
      ['From', ({ from }) => from],
      ['To', ({ to }) => to, 'wide'],
      ['Traffic', ({ traffic }) => traffic],
      ['Would be refused by', ({ why }) => make('code', null, why), 'wide'],
      ['Count', (finding) => (finding.count ? count(finding.count) : 'set up'), 'number'],
    ], { empty: findings.length ? undefined : 'It would have refused nothing on this host so far.' }),
    more > 0 && hint(`${count(more)} more are not shown.`),
    hint(SHADOW_STEPS));
}

/** @type {View} */
export const policyView = {
  needs: () => ({ policy: 'policies', learning: 'policies/learning' }),

  draw({ policy, learning }, route) {
    if (!policy) return heading('Policy');

    const origin = policy.cluster ? `revision ${policy.cluster} of the cluster` : `origin: ${policy.origin}`;
    const shadow = learning?.shadow;

    return [
      heading('Policy', origin, filterBox(route, shadow ? 'Filter rules and findings' : 'Filter rules')),
      learningNotices(learning),
      shadow && drawFindings(shadow, route),
      shadow ? section('rules', 'Active rules', drawRules(policy, route)) : drawRules(policy, route),
    ];
  },
};
