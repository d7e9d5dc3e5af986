//! Lists the recorded flows that another policy treats differently. The filter decides; this only asks it, and describes its answers.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use overlay_wire::Prefix;
use overlay_wire::policy::PolicySet;
use overlay_wire::policy::recorded::{
    ANY_PROTOCOL, EndAttribute, RecordedEnd, RecordedEndKind, RecordedFlow, RecordedOutcome,
};

use super::naming::{HostRecording, SelectorChooser};
use super::{ChangeEffect, describe_traffic};
use crate::policy::{DecidedBy, FilteredEnd, FlowEnd, LookupVerdict, RecordedFilter, UNNAMED};

/// Flows that another policy treats differently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayedFlows {
    /// The difference.
    pub effect: ChangeEffect,
    /// Their source.
    pub from: String,
    /// Their destination.
    pub to: String,
    /// Their protocol and port, or `dns` for a query.
    pub traffic: String,
    /// The best that became of them.
    pub fate: RecordedOutcome,
    /// The connections that were counted.
    pub count: u64,
    /// The rule or default that would decide.
    pub why: String,
}

impl ReplayedFlows {
    /// Whether these are DNS queries that no connection followed.
    #[must_use]
    pub fn is_lookup(&self) -> bool {
        self.traffic == QUERY
    }
}

/// The outcome of a replay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayReport {
    /// The flows that the policy would have refused, and then those that it would newly have allowed.
    pub changed: Vec<ReplayedFlows>,
    /// The flows whose verdict depends on a fact that the recording lacks, each with the effect that it may have.
    pub unknown: Vec<ReplayedFlows>,
}

/// Lists the flows that a policy would have refused, and then those that it would newly have allowed.
#[must_use]
pub fn replay(recordings: &[HostRecording], policy: &PolicySet) -> Vec<ReplayedFlows> {
    replay_all(recordings, policy).changed
}

/// The same, with the flows of which that is not known.
#[must_use]
pub fn replay_all(recordings: &[HostRecording], policy: &PolicySet) -> ReplayReport {
    let (filter, namer) = (RecordedFilter::new(policy), SelectorChooser::new(recordings));
    let (mut changed, mut unknown) = (ReplayLines::default(), ReplayLines::default());
    for recording in recordings {
        let mut evaluator = FlowEvaluator::new(&filter, recording);
        let names = Vec::from_iter(recording.recorded.ends.iter().map(|end| shown(end, &namer)));
        for (flow, ends) in recording.flows() {
            let effect =
                if flow.fate == RecordedOutcome::Refused { ChangeEffect::Allowed } else { ChangeEffect::Forbidden };
            let verdict = evaluator.decide(flow, ends);
            let lines = match (verdict, effect) {
                (ReplayVerdict::Unknown(_), _) => &mut unknown,
                (ReplayVerdict::Passes(_), ChangeEffect::Allowed) => &mut changed,
                (ReplayVerdict::Refused(_) | ReplayVerdict::Unanswered(_), ChangeEffect::Forbidden) => &mut changed,
                _ => continue,
            };
            lines.insert(effect, flow, ends[1], &names, || verdict.describe(policy, ends[1]));
        }
    }
    ReplayReport { changed: changed.into_sorted(), unknown: unknown.into_sorted() }
}

/// Lists the findings that hosts have recorded under a shadow policy.
#[must_use]
pub fn findings(recordings: &[HostRecording], shadow: &PolicySet) -> Vec<ReplayedFlows> {
    let (namer, mut lines) = (SelectorChooser::new(recordings), ReplayLines::default());
    for recording in recordings {
        let names = Vec::from_iter(recording.recorded.ends.iter().map(|end| shown(end, &namer)));
        for (flow, [_, to]) in recording.flows().filter(|(flow, _)| flow.fate != RecordedOutcome::Refused) {
            let verdict =
                if to.role == RecordedEndKind::Name { ReplayVerdict::Unanswered } else { ReplayVerdict::Refused };
            lines.insert(ChangeEffect::Forbidden, flow, to, &names, || verdict(flow.refused_by).describe(shadow, to));
        }
    }
    lines.into_sorted()
}

/// The verdict on a recorded flow. A number is the index of the deciding rule; without one, the default decides.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplayVerdict {
    Passes(Option<u32>),
    Refused(Option<u32>),
    /// The query that comes before it gets no answer.
    Unanswered(Option<u32>),
    Unknown(MissingFact),
    /// Docker's resolver would not make it.
    Unneeded,
}

/// A fact that a recording lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MissingFact {
    /// Whether the rule at this index matches.
    Match(u32),
    /// Whether a rule refuses the query of one of many containers.
    Query,
    /// Whether the host's servers know the names that the container's own has answered.
    Resolver,
}

impl ReplayVerdict {
    fn describe(self, policy: &PolicySet, to: &RecordedEnd) -> String {
        let rule = |index: u32| Some(format!("rule {}: {}", index + 1, policy.rules.get(index as usize)?));
        let decider =
            |index: Option<u32>| index.and_then(rule).unwrap_or_else(|| format!("default {}", policy.default));
        match self {
            Self::Refused(index) if to.circumstance == Some(EndAttribute::Expired) => {
                format!("{}; it was called after its answer had expired, which needs `renew`", decider(index))
            }
            Self::Passes(index) | Self::Refused(index) => decider(index),
            Self::Unanswered(index) => format!("no DNS response; {}", decider(index)),
            Self::Unknown(MissingFact::Match(index)) => {
                format!("the recording lacks an address, alias or sender for {}", decider(Some(index)))
            }
            Self::Unknown(MissingFact::Query) => "the recording lacks the address that sent the query".to_owned(),
            Self::Unknown(MissingFact::Resolver) => {
                "the container has its own DNS server, and under a rule with this name the host's would answer"
                    .to_owned()
            }
            Self::Unneeded => String::new(),
        }
    }
}

/// Shows the filter the flows of one recording.
pub(super) struct FlowEvaluator<'a> {
    filter: &'a RecordedFilter,
    recording: &'a HostRecording,
    /// The containers for which Docker's resolver asks a server that is not the host's.
    with_own_resolver: HashSet<(&'a String, &'a BTreeMap<String, String>)>,
    ends: HashMap<EndKey, FilteredEnd<'a>>,
}

/// An end's place in its recording, its side of a flow, and the prefix that had its address.
type EndKey = (u32, FlowEnd, Prefix);

impl<'a> FlowEvaluator<'a> {
    pub(super) fn new(filter: &'a RecordedFilter, recording: &'a HostRecording) -> Self {
        let sources = |is_meant: fn(&RecordedEnd) -> bool| {
            let flows =
                recording.flows().filter(|(flow, [_, to])| flow.fate == RecordedOutcome::Answered && is_meant(to));
            HashSet::<_>::from_iter(flows.map(|(_, [from, _])| container_key(from)))
        };
        // One whose names come from the host's servers, or that gets none from Docker, asks the other server by itself.
        let mut with_own_resolver = sources(|to| to.circumstance == Some(EndAttribute::OwnResolver));
        let with_host_resolver = sources(|to| to.circumstance == Some(EndAttribute::HostResolver));
        let with_names = sources(|to| !to.domains.is_empty());
        with_own_resolver.retain(|key| with_names.contains(key) && !with_host_resolver.contains(key));

        Self { filter, recording, with_own_resolver, ends: HashMap::new() }
    }

    pub(super) fn has_own_resolver(&self, container: &RecordedEnd) -> bool {
        self.with_own_resolver.contains(&container_key(container))
    }

    /// The positions of the rules that let a flow's source look up the names of its destination.
    pub(super) fn rules_allowing_lookups(&mut self, flow: &RecordedFlow, ends: [&'a RecordedEnd; 2]) -> Vec<u32> {
        let [source, _] = self.look_up(flow, ends);
        ends[1].domains.iter().filter_map(|name| self.filter.rule_allowing_lookup(&self.ends[&source], name)).collect()
    }

    /// Makes sure that `ends` has both ends of a flow, and returns their keys.
    fn look_up(&mut self, flow: &RecordedFlow, ends: [&'a RecordedEnd; 2]) -> [EndKey; 2] {
        let [from_span, to_span] = self.recording.spans(flow, ends);
        let aliases = self.recording.recorded.coverage.is_detailed.then_some(&ends[1].aliases[..]);
        let keys = [(flow.from, FlowEnd::Source, from_span), (flow.to, FlowEnd::Destination, to_span)];
        for (key @ (_, side, span), end) in keys.into_iter().zip(ends) {
            self.ends.entry(key).or_insert_with(|| self.filter.end(end, side, span, aliases));
        }
        keys
    }

    pub(super) fn decide(&mut self, flow: &RecordedFlow, [from, to]: [&'a RecordedEnd; 2]) -> ReplayVerdict {
        let (filter, has_own_resolver) = (self.filter, self.has_own_resolver(from));
        let is_detailed = self.recording.recorded.coverage.is_detailed;
        let aliases = is_detailed.then_some(&to.aliases[..]);
        let keys @ [_, (_, _, to_span)] = self.look_up(flow, [from, to]);
        let [source, destination] = keys.map(|key| &self.ends[&key]);

        let is_of_engine = match to.circumstance {
            Some(EndAttribute::HostResolver) => true,
            Some(EndAttribute::OwnResolver) => has_own_resolver,
            _ => false,
        };
        if is_of_engine
            && matches!(filter.judge_lookup(source, UNNAMED), LookupVerdict::Refused(_) | LookupVerdict::Watched)
        {
            return ReplayVerdict::Unneeded;
        }

        // A detailed recording has each query as a flow of its own, so a connection needs only one of its names.
        let lookups = Vec::from_iter(to.domains.iter().map(|name| filter.judge_lookup(source, name)));
        let is_refused = |lookup: &&LookupVerdict| matches!(lookup, LookupVerdict::Refused(_));
        let refusals = lookups.iter().filter(is_refused).count();
        if let Some(LookupVerdict::Refused(index)) = lookups.iter().find(is_refused)
            && (refusals == lookups.len() || !is_detailed)
        {
            return ReplayVerdict::Unanswered(*index);
        }

        let decision = if refusals == 0 {
            filter.decide(flow, source, destination)
        } else {
            let answered = to.domains.iter().zip(&lookups).filter(|(_, lookup)| !is_refused(lookup));
            let to = RecordedEnd { domains: answered.map(|(name, _)| name.clone()).collect(), ..to.clone() };
            filter.decide(flow, source, &filter.end(&to, FlowEnd::Destination, to_span, aliases))
        };
        let index = if let DecidedBy::Rule(index) = decision.by { Some(index) } else { None };
        match decision.by {
            DecidedBy::Labels { rule, .. } if to.role != RecordedEndKind::Name => {
                ReplayVerdict::Unknown(MissingFact::Match(rule))
            }
            _ if !decision.allows() && to.role != RecordedEndKind::Name => ReplayVerdict::Refused(index),
            _ if lookups.contains(&LookupVerdict::Undecided) => ReplayVerdict::Unknown(MissingFact::Query),
            _ if has_own_resolver && lookups.contains(&LookupVerdict::Watched) => {
                ReplayVerdict::Unknown(MissingFact::Resolver)
            }
            _ => ReplayVerdict::Passes(index.filter(|_| to.role != RecordedEndKind::Name)),
        }
    }
}

/// Stands for a container and its replicas, in both families.
fn container_key(end: &RecordedEnd) -> (&String, &BTreeMap<String, String>) {
    (if end.is_one_of_many() { &end.network } else { &end.name }, &end.labels)
}

/// The lines of a list, by their effect, source, destination and traffic.
#[derive(Default)]
struct ReplayLines(BTreeMap<(ChangeEffect, String, String, String), ReplayedFlows>);

impl ReplayLines {
    /// Adds a flow under each name of its destination. `names` are those of its recording's ends.
    fn insert(
        &mut self,
        effect: ChangeEffect,
        flow: &RecordedFlow,
        end: &RecordedEnd,
        names: &[String],
        why: impl Fn() -> String,
    ) {
        let domains = end.domains.iter().map(|name| format!("domain:{name}"));
        for to in domains.chain(end.domains.is_empty().then(|| names[flow.to as usize].clone())) {
            let (from, traffic) = (names[flow.from as usize].clone(), traffic(flow, end));
            let key = (effect, from.clone(), to.clone(), traffic.clone());
            let new = || ReplayedFlows { effect, from, to, traffic, fate: flow.fate, count: 0, why: why() };
            let line = self.0.entry(key).or_insert_with(new);
            (line.fate, line.count) = (flow.fate.min(line.fate), line.count.saturating_add(flow.count));
        }
    }

    /// A query is listed only if no connection to its name is.
    fn into_sorted(self) -> Vec<ReplayedFlows> {
        let pair = |line: &ReplayedFlows| (line.effect, line.from.clone(), line.to.clone());
        let connections =
            self.0.values().filter(|line| line.traffic != QUERY && line.fate != RecordedOutcome::Unanswered);
        let connections = BTreeSet::from_iter(connections.map(pair));
        self.0.into_values().filter(|line| line.traffic != QUERY || !connections.contains(&pair(line))).collect()
    }
}

/// The traffic of a query.
const QUERY: &str = "dns";

fn shown(end: &RecordedEnd, namer: &SelectorChooser<'_>) -> String {
    match (end.role, namer.selector(end)) {
        (RecordedEndKind::Container, Some(selector)) if !selector.starts_with("net:") => selector,
        (RecordedEndKind::Container | RecordedEndKind::Host, _) if !end.name.is_empty() => end.name.clone(),
        (_, selector) => selector.unwrap_or_else(|| end.address.to_string()),
    }
}

fn traffic(flow: &RecordedFlow, to: &RecordedEnd) -> String {
    match flow.protocol {
        _ if to.role == RecordedEndKind::Name => QUERY.to_owned(),
        ANY_PROTOCOL => "any".to_owned(),
        protocol => describe_traffic(protocol, flow.port),
    }
}
