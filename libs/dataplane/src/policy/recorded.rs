//! Shows the filter the flows of a recording.
//!
//! A recorded address may be another container's by now. So each name in the rules is compiled as a label, and an end carries the
//! names that it had. The indexes and the choice of the deciding rule are those of the packet path, and where no rule matches, the
//! recording has the filter's own verdict. A rule that depends on a fact which the recording lacks is a possible match, as it is
//! for a packet whose labels are unknown.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::address_labels::AddressLabels;
use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use overlay_wire::policy::recorded::{EndAttribute, RecordedEnd, RecordedEndKind, RecordedFlow};
use overlay_wire::policy::{DefaultPolicy, FilterAction, FilterRule, PolicySet, Selector};

use super::bits::RuleBits;
use super::devices::DeviceFlow;
use super::learned_names::FlowAge;
use super::matcher::EndRules;
use super::queries::{LookupVerdict, query_rules};
use super::{CompiledPolicy, DecidedBy, DefaultReason, FilterDecision, FlowEnd, HostResolver};

/// The keys of the labels that stand for names. No real key has a colon.
const HOST: &str = "host:";
const NETWORK: &str = "net:";
const DEVICE: &str = "device:";
const SERVICE: &str = "service:";

/// A policy, ready for recorded flows.
#[derive(Debug)]
pub struct RecordedFilter {
    policy: CompiledPolicy,
    /// The prefixes that rules have for their sources, and for their destinations, each with the rule's position.
    prefixes: [Vec<(u32, Prefix)>; 2],
}

/// One end of recorded flows, as the filter sees it.
#[derive(Debug)]
pub struct FilteredEnd<'a> {
    end: &'a RecordedEnd,
    address: IpAddr,
    /// The rules that match it by a name or a label, or might match.
    named: RuleBits,
    uncertain: RuleBits,
    /// The same as `named` with the rules that match its domains.
    with_domains: RuleBits,
}

/// Resolves no name, so that only labels and prefixes are compiled.
struct OnlyLabels(AddressLabels);

impl HostResolver for OnlyLabels {
    fn prefixes(&self, _name: &str) -> Option<Vec<Prefix>> {
        None
    }

    fn identities(&self) -> Option<&AddressLabels> {
        Some(&self.0)
    }
}

impl RecordedFilter {
    /// Compiles a policy.
    #[must_use]
    pub fn new(set: &PolicySet) -> Self {
        let labelled =
            |rule: &FilterRule| FilterRule { from: as_label(&rule.from), to: as_label(&rule.to), ..rule.clone() };
        let with_labels = PolicySet { default: set.default, rules: set.rules.iter().map(labelled).collect() };
        let mut policy = CompiledPolicy::compile(&with_labels, &OnlyLabels(AddressLabels::default()));
        // Devices and queries go by the kinds of the selectors as they were written.
        policy.set = Arc::new(set.clone());
        policy.matcher.queries = query_rules(0..set.rules.len() as u32, &set.rules);

        let prefixes = |end: fn(&FilterRule) -> &Selector| {
            let numbered = (0..).zip(&set.rules);
            numbered
                .filter_map(
                    |(position, rule)| if let Selector::Prefix(it) = end(rule) { Some((position, *it)) } else { None },
                )
                .collect()
        };
        Self { policy, prefixes: [prefixes(|rule| &rule.from), prefixes(|rule| &rule.to)] }
    }

    /// The compiled rules.
    #[must_use]
    pub fn policy(&self) -> &CompiledPolicy {
        &self.policy
    }

    /// Looks up an end whose address was somewhere in `span`. If its aliases are not known, any refused domain may be one.
    #[must_use]
    pub fn end<'a>(
        &self,
        end: &'a RecordedEnd,
        side: FlowEnd,
        span: Prefix,
        aliases: Option<&[String]>,
    ) -> FilteredEnd<'a> {
        let prefixes = self.prefixes[usize::from(side == FlowEnd::Destination)].iter().filter(|_| !span.is_host());
        let partial = prefixes.filter(|(_, prefix)| prefix.overlaps(&span) && !prefix.covers(&span));
        let mut uncertain = Vec::from_iter(partial.map(|(position, _)| *position));
        let mut named = self.named_rules(end, &end.network, side);

        let mut by_domain = Vec::new();
        if let Some(index) = self
            .policy
            .domain_index()
            .filter(|_| matches!(end.role, RecordedEndKind::Server | RecordedEndKind::Machine))
        {
            let names = end.domains.iter().chain(aliases.into_iter().flatten());
            by_domain.extend(names.flat_map(|name| index.matching(name, end.role == RecordedEndKind::Server)));
        }
        let refusals = (0..).zip(self.policy.rules()).filter(|(_, rule)| rule.action != FilterAction::Allow);
        if aliases.is_none() && !end.domains.is_empty() {
            let may_be_alias = refusals
                .filter(|(position, rule)| matches!(rule.to, Selector::Domain(_)) && !by_domain.contains(position));
            uncertain.extend(may_be_alias.map(|(position, _)| position));
        } else if end.circumstance == Some(EndAttribute::StandIn) {
            // The kernel applies refusals to the real sender, which is not recorded.
            uncertain.extend(refusals.filter(|(_, rule)| rule.from != Selector::Any).map(|(position, _)| position));
        }

        named.extend(&uncertain);
        let with_domains = RuleBits::from_unsorted([&named[..], &by_domain].concat());
        let (named, uncertain) = (RuleBits::from_unsorted(named), RuleBits::from_unsorted(uncertain));
        FilteredEnd { end, address: span.addr(), named, uncertain, with_domains }
    }

    /// Decides a flow. If the decision is by [`DecidedBy::Labels`], it depends on a fact that the recording lacks.
    #[must_use]
    pub fn decide(&self, flow: &RecordedFlow, from: &FilteredEnd<'_>, to: &FilteredEnd<'_>) -> FilterDecision {
        let (policy, matcher) = (&self.policy, &self.policy.matcher);
        let by_default = self.by_default(flow, from.end);
        let are_devices = [from, to].map(|it| it.end.role == RecordedEndKind::Device);
        let device_flow = DeviceFlow::recorded(policy.rules(), are_devices, by_default);

        let is_expired = to.end.circumstance == Some(EndAttribute::Expired);
        policy.as_if_renewed(is_expired, |age| {
            let named = if is_expired && age == FlowAge::New { &to.named } else { &to.with_domains };
            let destination = matcher.destinations.lookup(to.address, named, &to.uncertain);
            let matches = matcher.between(self.source(from), destination, flow.protocol, flow.port);
            policy.first_decision(&matches.for_devices(device_flow.as_ref()), || by_default)
        })
    }

    /// Judges a query of a recorded container.
    #[must_use]
    pub fn judge_lookup(&self, from: &FilteredEnd<'_>, name: &str) -> LookupVerdict {
        if !self.policy.judges_queries() {
            return LookupVerdict::Open;
        }

        let named = |network| RuleBits::from_unsorted(self.named_rules(from.end, network, FlowEnd::Source));
        let siblings = Vec::from_iter(from.end.siblings.iter().map(|(address, network)| (*address, named(network))));
        let of_siblings = siblings
            .iter()
            .map(|(address, named)| (*address, self.policy.matcher.sources.lookup(*address, named, &from.uncertain)));
        self.policy.judge_names(&Vec::from_iter(of_siblings.chain([(from.address, self.source(from))])), &[name])
    }

    /// The position of the first rule that allows a recorded container a name, by its domain or with the whole outside.
    #[must_use]
    pub fn rule_allowing_lookup(&self, from: &FilteredEnd<'_>, name: &str) -> Option<u32> {
        let relevant = self.policy.rules_about(&[name]);
        let mut positions = self.source(from).also_in([&relevant; 2]);
        positions.find(|position| self.policy.action(*position) == FilterAction::Allow)
    }

    fn source<'a>(&'a self, from: &'a FilteredEnd<'_>) -> EndRules<'a> {
        self.policy.matcher.sources.lookup(from.address, &from.named, &from.uncertain)
    }

    /// The rules that match an end by its labels and names.
    fn named_rules(&self, end: &RecordedEnd, network: &str, side: FlowEnd) -> Vec<u32> {
        let mut labels: LabelSet = end.weak_labels.joined_with(end.labels.clone());
        let device = (end.role == RecordedEndKind::Device).then_some((DEVICE, end.name.as_str()));
        let services = end.services.iter().map(|name| (SERVICE, name.as_str()));
        for (kind, name) in [(HOST, end.host.as_str()), (NETWORK, network)].into_iter().chain(device).chain(services) {
            labels.insert(format!("{kind}{name}"), String::new());
        }

        let class = self.policy.matcher.labels.class_with(&labels);
        if side == FlowEnd::Source { class.from } else { class.to }.iter().collect()
    }

    fn by_default(&self, flow: &RecordedFlow, from: &RecordedEnd) -> FilterDecision {
        let closed = self.policy.published_closed_refusal();
        // A site or a public address admits its visitors under every default. Release 0.6.0 recorded all visitors like those.
        let needs_rule = match from.circumstance {
            Some(EndAttribute::Visitor) => !flow.passes_under(DefaultPolicy::Deny),
            _ => from.role == RecordedEndKind::Anyone,
        };
        match closed {
            Some(refusal) if needs_rule => refusal,
            Some(_) if from.circumstance == Some(EndAttribute::StandIn) && flow.passes_under(DefaultPolicy::Deny) => {
                // The position after the last rule stands for the default.
                let rule = self.policy.published_closed_rule.unwrap_or(self.policy.rules().len() as u32);
                FilterDecision { action: FilterAction::Deny, by: DecidedBy::Labels { rule, of: FlowEnd::Source } }
            }
            _ if flow.passes_under(self.policy.default_policy()) => {
                FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(DefaultReason::Open) }
            }
            _ => FilterDecision { action: FilterAction::Deny, by: DecidedBy::Default(DefaultReason::Deny) },
        }
    }
}

fn as_label(selector: &Selector) -> Selector {
    let (kind, name) = match selector {
        Selector::Host(name) => (HOST, name),
        Selector::Network(name) => (NETWORK, name),
        Selector::Service(name) => (SERVICE, name),
        Selector::Device(name) => (DEVICE, name),
        other => return other.clone(),
    };
    Selector::Label { key: format!("{kind}{name}"), value: String::new() }
}
