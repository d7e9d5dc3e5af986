//! Replaces the user's `allow` rules that recorded flows need to get past the user's refusals.
//!
//! Such an *exception* must keep its place in the file, but it may allow much more than was recorded. So the recorded pairs take its
//! place. None of them has a selector that matches anything which the exception's does not.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{RecordedEnd, RecordedEndKind, RecordedFlow};
use overlay_wire::policy::{
    DefaultPolicy, FilterAction, FilterRule, PolicySet, RuleOptions, Selector, domain, project,
};

use super::file::PresentFile;
use super::lines::SuggestedLines;
use super::visitors::{OutsideCallers, lacks_range};
use super::{SuggestionContext, SuggestionScope, add_checks, is_check};
use crate::history::naming::{HostRecording, SelectorChooser};
use crate::history::replay::{FlowEvaluator, MissingFact, ReplayVerdict};
use crate::policy::RecordedFilter;

/// The most ports that are listed in place of an exception's. With more, they are taken for a range that a program chooses from.
const MAX_NARROWED_PORTS: usize = 16;

/// The rules that replace the exceptions.
#[derive(Default)]
pub(super) struct Replacements {
    /// By the exception's position among the rules.
    pub(super) rules: BTreeMap<usize, Vec<FilterRule>>,
    pub(super) warnings: BTreeSet<String>,
}

pub(super) fn replacements(
    file: &PresentFile,
    recordings: &[HostRecording],
    scope: SuggestionScope<'_>,
    around: &SuggestionContext,
) -> Replacements {
    let whole = file.policy(|_, _| true);
    let refusals = file.policy(|_, line| line.outranks(scope)).rules;
    if matches!(scope, SuggestionScope::Missing) || refusals.is_empty() && !file.closes_entry_points() {
        return Replacements::default();
    }

    let filter = RecordedFilter::new(&whole);
    let namer = SelectorChooser::new(recordings);
    let mut found = ExceptionLines { whole: &whole, namer, around, lines: BTreeMap::new() };
    let of_refusals = RecordedFilter::new(&PolicySet { default: DefaultPolicy::Open, rules: refusals.clone() });
    for recording in recordings {
        let [mut as_now, mut without] = [&filter, &of_refusals].map(|it| FlowEvaluator::new(it, recording));
        for (flow, ends) in working_flows(recording, scope) {
            let is_refused = !matches!(
                without.decide(flow, ends),
                ReplayVerdict::Passes(_) | ReplayVerdict::Refused(None) | ReplayVerdict::Unneeded
            );
            // An ordinary line for these could be wider than the user's rule.
            let is_bounded = lacks_range(ends[0]) && file.closes_entry_points()
                || flow.passes_under(DefaultPolicy::Deny)
                    && file.closes_all()
                    && matches!(scope, SuggestionScope::Cluster);
            if (is_refused || is_bounded)
                && let ReplayVerdict::Passes(Some(index)) | ReplayVerdict::Unknown(MissingFact::Match(index)) =
                    as_now.decide(flow, ends)
            {
                found.insert(index as usize, recording, flow, ends);
            }
        }
    }

    // The names that none of those lines has may have resolved only thanks to an exception.
    let mut replaced = found.finish().rules;
    let rules = whole.rules.iter().enumerate().flat_map(|(index, rule)| {
        replaced.remove(&index).unwrap_or_else(|| Vec::from_iter(refusals.contains(rule).then(|| rule.clone())))
    });
    let of_replaced = RecordedFilter::new(&PolicySet { default: DefaultPolicy::Open, rules: rules.collect() });
    for recording in recordings {
        let [mut as_now, mut then] = [&filter, &of_replaced].map(|it| FlowEvaluator::new(it, recording));
        for (flow, ends) in working_flows(recording, scope).filter(|(_, [_, to])| !to.domains.is_empty()) {
            if matches!(then.decide(flow, ends), ReplayVerdict::Unanswered(_))
                && matches!(as_now.decide(flow, ends), ReplayVerdict::Passes(_))
            {
                for index in as_now.rules_allowing_lookups(flow, ends) {
                    found.insert_lookups(index as usize, flow, ends);
                }
            }
        }
    }
    found.finish()
}

fn working_flows<'a>(
    recording: &'a HostRecording,
    scope: SuggestionScope<'_>,
) -> impl Iterator<Item = (&'a RecordedFlow, [&'a RecordedEnd; 2])> {
    recording.flows().filter(move |(flow, ends)| flow.fate.should_be_allowed() && scope.includes(*ends))
}

/// The flows that need each exception.
struct ExceptionLines<'a> {
    whole: &'a PolicySet,
    namer: SelectorChooser<'a>,
    around: &'a SuggestionContext,
    lines: BTreeMap<usize, SuggestedLines>,
}

impl<'a> ExceptionLines<'a> {
    /// The rule at this position, if it is an `allow` for whole connections.
    fn exception(&self, index: usize) -> Option<&'a FilterRule> {
        self.whole.rules.get(index).filter(|rule| rule.action == FilterAction::Allow && rule.options.http.is_none())
    }

    fn insert(&mut self, index: usize, recording: &HostRecording, flow: &RecordedFlow, ends: [&RecordedEnd; 2]) {
        let Some(rule) = self.exception(index) else { return };
        let [from, to] = ends;
        let source = self.narrowed(&rule.from, from).unwrap_or_else(|| rule.from.to_string());
        let destination = self.narrowed(&rule.to, to);
        let lines = self.lines.entry(index).or_default();

        if let (Some(callers), Some(destination)) = (OutsideCallers::of(recording, flow, ends), &destination) {
            lines.insert_callers(flow, callers.within(&rule.from), destination);
        } else if is_check(flow, from) && !matches!(rule.from, Selector::Any | Selector::Prefix(_)) {
            // Its other hosts may come to run the container.
            lines.insert(flow, ends, &rule.from.to_string(), destination.as_deref(), SuggestionScope::Cluster);
        } else {
            if is_check(flow, from) {
                let mut hosts = self.around.hosts.clone();
                hosts.retain(|(_, address)| !matches!(rule.from, Selector::Prefix(it) if !it.contains(*address)));
                add_checks(lines, flow, ends, destination.as_deref(), &hosts);
            }
            lines.insert(flow, ends, &source, destination.as_deref(), SuggestionScope::Cluster);
        }
    }

    fn insert_lookups(&mut self, index: usize, flow: &RecordedFlow, [from, to]: [&RecordedEnd; 2]) {
        let Some(rule) = self.exception(index) else { return };
        let source = self.narrowed(&rule.from, from).unwrap_or_else(|| rule.from.to_string());
        self.lines.entry(index).or_default().insert_lookups(flow, to, &source);
    }

    /// The text of the selector for an end that an exception's `bound` matches. It is `None` if the end's names stand for it.
    fn narrowed(&self, bound: &Selector, end: &RecordedEnd) -> Option<String> {
        let is_own_narrower = match (bound, end.role) {
            (Selector::Device(_), _) => false,
            // A rule with its name would outlast its networks.
            (_, RecordedEndKind::Device) => return Some(Prefix::host(end.address).to_string()),
            (Selector::Any | Selector::Domain(_), _) | (_, RecordedEndKind::Host | RecordedEndKind::Machine) => true,
            (Selector::Prefix(prefix), RecordedEndKind::Container) => {
                self.around.pool.iter().any(|range| prefix.covers(range))
            }
            (Selector::Prefix(prefix), RecordedEndKind::Server) => prefix.is_default_route() || end.domains.is_empty(),
            (_, RecordedEndKind::Container) => matches!(project::named_by(bound), Some((_, None))),
            _ => false,
        };
        if is_own_narrower { self.namer.selector(end) } else { Some(bound.to_string()) }
    }

    fn finish(&self) -> Replacements {
        let mut replacements = Replacements::default();
        for (index, lines) in &self.lines {
            let (exception, mut lines) = (&self.whole.rules[*index], lines.clone());
            replacements.warnings.extend(lines.generalise(&[]));

            let mut rules = Vec::from_iter(lines.rules().into_iter().map(|rule| within(rule, exception)));
            rules.dedup();
            if rules.is_empty() {
                rules.push(exception.clone());
            }
            replacements.rules.insert(*index, rules);
        }
        replacements
    }
}

/// Gives a suggested rule the options of the exception that it replaces, and takes back a wildcard or a range that is wider.
fn within(mut rule: FilterRule, exception: &FilterRule) -> FilterRule {
    let mut renew = rule.options.renew;
    if let (Selector::Domain(pattern), Selector::Domain(bound)) = (&rule.to, &exception.to) {
        renew = exception.options.renew;
        if !domain::covers(bound, pattern) {
            rule.to = exception.to.clone();
        }
    }

    let ports: usize = rule.ports.iter().map(|range| (range.first()..=range.last()).len()).sum();
    if ports > MAX_NARROWED_PORTS && rule.protocol == exception.protocol && !exception.ports.is_empty() {
        rule.ports.clone_from(&exception.ports);
    }
    FilterRule { options: RuleOptions { renew, ..exception.options.clone() }, ..rule }
}
