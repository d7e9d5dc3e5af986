//! Judges recorded flows under another policy.
//!
//! Their addresses may be other containers' by now, so selectors are matched against the recorded ends. Where no rule matches, the
//! recording has the filter's own verdict.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use overlay_wire::policy::recorded::{ANY_PROTOCOL, Fate, RecordedEnd, RecordedFlow, Role};
use overlay_wire::policy::{Action, PolicySet, Rule, Selector, domain};

use super::suggest::{HostRecording, Namer};
use super::{Effect, traffic_words};
use crate::policy::Lookup;

/// Flows that another policy treats differently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replayed {
    /// The difference.
    pub effect: Effect,
    /// Their source.
    pub from: String,
    /// Their destination.
    pub to: String,
    /// Their protocol and port, or `dns` for a query.
    pub traffic: String,
    /// The best that became of them.
    pub fate: Fate,
    /// The connections that were counted.
    pub count: u64,
    /// The rule or default that would decide.
    pub why: String,
}

/// Lists the flows that a policy would have refused, and then those that it would newly have allowed.
#[must_use]
pub fn replay(recordings: &[HostRecording], policy: &PolicySet) -> Vec<Replayed> {
    let (judge, namer) = (Judge::new(policy), Namer::new(recordings));
    let mut found = BTreeMap::<_, (Fate, u64, String)>::new();
    for recording in recordings {
        let mut by_source: HashMap<u32, Vec<u32>> = HashMap::new();
        let names = Vec::from_iter(recording.recorded.ends.iter().map(|end| shown(end, &namer)));
        for (flow, ends) in recording.flows() {
            let rules = by_source.entry(flow.from).or_insert_with(|| judge.rules_from(ends[0]));
            let domains = ends[1].domains.iter().map(|name| Some(name.as_str()));
            for name in domains.chain(ends[1].domains.is_empty().then_some(None)) {
                let (passes, by) = judge.decide(rules, flow, ends, name);
                let effect = match (flow.fate, passes) {
                    (Fate::Refused, true) => Effect::Allowed,
                    (Fate::Refused, false) | (_, true) => continue,
                    (_, false) => Effect::Forbidden,
                };

                let to = name.map_or_else(|| names[flow.to as usize].clone(), |name| format!("domain:{name}"));
                let key = (effect, names[flow.from as usize].clone(), to, traffic(flow, ends[1]));
                let (fate, count, _) = found.entry(key).or_insert_with(|| (flow.fate, 0, judge.words(by)));
                (*fate, *count) = (flow.fate.min(*fate), count.saturating_add(flow.count));
            }
        }
    }

    let lines = found.into_iter();
    lines
        .map(|((effect, from, to, traffic), (fate, count, why))| Replayed {
            effect,
            from,
            to,
            traffic,
            fate,
            count,
            why,
        })
        .collect()
}

fn shown(end: &RecordedEnd, namer: &Namer<'_>) -> String {
    match (end.role, namer.selector(end)) {
        (Role::Container, Some(selector)) if !selector.starts_with("net:") => selector,
        (Role::Container | Role::Host, _) if !end.name.is_empty() => end.name.clone(),
        (_, selector) => selector.unwrap_or_else(|| end.address.to_string()),
    }
}

fn traffic(flow: &RecordedFlow, to: &RecordedEnd) -> String {
    match flow.protocol {
        _ if to.role == Role::Name => "dns".to_owned(),
        ANY_PROTOCOL => "any".to_owned(),
        protocol => traffic_words(protocol, flow.port),
    }
}

/// What decides a flow.
#[derive(Clone, Copy)]
enum By {
    /// The rule at this place, or else the default.
    Filter(Option<u32>),
    /// The same for the query that comes before it.
    Dns(Option<u32>),
}

struct Judge<'a> {
    policy: &'a PolicySet,
    /// The places of the rules, by their source. Those with a prefix are under `any`.
    by_source: HashMap<&'a Selector, Vec<u32>>,
    /// The place of the line `published closed`.
    closing_rule: Option<u32>,
}

impl<'a> Judge<'a> {
    fn new(policy: &'a PolicySet) -> Self {
        let mut by_source: HashMap<_, Vec<u32>> = HashMap::new();
        for (place, rule) in (0..).zip(&policy.rules) {
            let source = if let Selector::Prefix(_) = rule.from { &Selector::Any } else { &rule.from };
            by_source.entry(source).or_default().push(place);
        }
        let closing_rule = (0..).zip(&policy.rules).find(|(_, rule)| rule.closes_published()).map(|(place, _)| place);
        Self { policy, by_source, closing_rule }
    }

    fn rule(&self, place: u32) -> &'a Rule {
        &self.policy.rules[place as usize]
    }

    /// The places of the rules that select a source.
    fn rules_from(&self, end: &RecordedEnd) -> Vec<u32> {
        let labels = end.labels.iter().map(|(key, value)| Selector::Label { key: key.clone(), value: value.clone() });
        let names = [
            Selector::Host(end.host.clone()),
            Selector::Network(end.network.clone()),
            Selector::Device(end.name.clone()),
        ];
        let selectors =
            labels.chain(end.services.iter().cloned().map(Selector::Service)).chain(names).chain([Selector::Any]);

        let places = selectors.filter_map(|selector| self.by_source.get(&selector)).flatten().copied();
        Vec::from_iter(BTreeSet::from_iter(places.filter(|place| selects(&self.rule(*place).from, end))))
    }

    /// Whether a flow passes, if its source has looked its destination up under `name`.
    fn decide(
        &self,
        places: &[u32],
        flow: &RecordedFlow,
        [from, to]: [&RecordedEnd; 2],
        name: Option<&str>,
    ) -> (bool, By) {
        let rules = || places.iter().map(|place| (*place, self.rule(*place)));
        if let Some(name) = name {
            let has_allowed_domains =
                rules().any(|(_, rule)| rule.action == Action::Allow && matches!(rule.to, Selector::Domain(_)));
            if let Lookup::Refused(place) = Lookup::judge(name, rules(), self.policy.default, has_allowed_domains) {
                return (false, By::Dns(place));
            }
        }

        let closed_by = self.closing_rule.filter(|_| from.role == Role::Anyone);
        let by_default = to.role == Role::Name || closed_by.is_none() && flow.passes_under(self.policy.default);
        let matches = |rule: &Rule| {
            let is_destination = match &rule.to {
                Selector::Domain(pattern) => {
                    let may_match = to.role == Role::Server || to.role == Role::Machine && rule.action != Action::Allow;
                    may_match && name.is_some_and(|name| domain::covers(pattern, name))
                }
                selector => selects(selector, to),
            };
            // A broad allowance gives a device nothing.
            let widens = |selector: &Selector, end: &RecordedEnd| {
                end.role == Role::Device
                    && !matches!(selector, Selector::Device(_))
                    && rule.action == Action::Allow
                    && !by_default
            };
            is_destination
                && !rule.leaves_connections()
                && rule.protocol.matches(flow.protocol)
                && (rule.ports.is_empty() || rule.ports.iter().any(|range| range.contains(flow.port)))
                && !widens(&rule.from, from)
                && !widens(&rule.to, to)
        };
        match rules().find(|(_, rule)| to.role != Role::Name && matches(rule)) {
            Some((place, rule)) => (rule.action == Action::Allow, By::Filter(Some(place))),
            None => (by_default, By::Filter(closed_by)),
        }
    }

    fn words(&self, by: By) -> String {
        let (By::Filter(place) | By::Dns(place)) = by;
        let rule = |place| format!("rule {}: {}", place + 1, self.rule(place));
        let words = place.map_or_else(|| format!("default {}", self.policy.default), rule);
        if let By::Dns(_) = by { format!("no answer from DNS; {words}") } else { words }
    }
}

/// Whether a selector other than a domain matches an end.
fn selects(selector: &Selector, end: &RecordedEnd) -> bool {
    match selector {
        Selector::Any => true,
        Selector::Prefix(prefix) => prefix.contains(end.address),
        Selector::Device(name) => end.role == Role::Device && *name == end.name,
        Selector::Label { key, value } => end.labels.get(key) == Some(value),
        Selector::Host(name) => *name == end.host,
        Selector::Network(name) => *name == end.network,
        Selector::Service(name) => end.services.contains(name),
        Selector::Domain(_) | Selector::Published => false,
    }
}
