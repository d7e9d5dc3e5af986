//! The three indexes of a compiled filter (by source, by destination, and by protocol and port) and the lookup over them.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::fib::Fib;

use super::bits::{RuleBits, RuleUnion, lowest_common};
use super::devices::DeviceFlow;
use super::domains::DomainIndex;
use super::labels::{LabelClass, LabelIndex, LabelUse, UNLABELLED};
use super::{FlowEnd, FlowTuple};

#[derive(Clone, Debug, Default)]
pub(super) struct RuleMatcher {
    pub(super) sources: Arc<AddressIndex>,
    pub(super) destinations: Arc<AddressIndex>,
    pub(super) traffic: Arc<TrafficIndex>,
    pub(super) labels: LabelIndex,
    /// `None` if no rule has a domain.
    pub(super) domains: Option<Arc<DomainIndex>>,
    /// The rules that bear on every query; `None` if no rule can refuse one.
    pub(super) queries: Option<Arc<RuleBits>>,
}

/// The rules that match one end of a flow, and those that might.
#[derive(Clone, Copy)]
pub(super) struct EndRules<'a> {
    all: RuleUnion<'a>,
    /// Those of them that depend on something that is not known.
    uncertain: &'a RuleBits,
}

impl<'a> EndRules<'a> {
    /// Those that are also in either of two sets, ascending.
    pub(super) fn also_in(self, [one, other]: [&'a RuleBits; 2]) -> impl Iterator<Item = u32> {
        let sets = [self.all, self.all, RuleUnion(one, other, &NO_RULES)];
        std::iter::successors(lowest_common(&sets, 0), move |rule| lowest_common(&sets, rule + 1))
    }

    /// All of them, ascending.
    pub(super) fn all(self) -> impl Iterator<Item = u32> {
        let sets = [self.all; 3];
        std::iter::successors(lowest_common(&sets, 0), move |rule| lowest_common(&sets, rule + 1))
    }

    pub(super) fn is_uncertain(self, rule: u32) -> bool {
        self.uncertain.contains(rule)
    }
}

/// The rules that match a flow, and those that might.
pub(super) struct RuleMatches<'a> {
    sets: [RuleUnion<'a>; 3],
    /// The rules that only might match the source, and the destination.
    uncertain: [&'a RuleBits; 2],
    device_flow: Option<&'a DeviceFlow<'a>>,
}

/// An index from addresses to matching rules.
#[derive(Clone, Debug, Default)]
pub(super) struct AddressIndex {
    /// Rules that match every address.
    pub(super) any: RuleBits,
    /// The class of an address, by longest prefix.
    pub(super) class_of: Fib<u32>,
    /// The rules of each class: those of the prefix and of every prefix around it.
    pub(super) classes: Vec<RuleBits>,
}

/// An index from protocols and ports to matching rules.
#[derive(Clone, Debug, Default)]
pub(super) struct TrafficIndex {
    /// Rules that match every protocol.
    pub(super) any: RuleBits,
    /// Rules that match a protocol whatever the port, by protocol number; protocols with port rules are not here.
    pub(super) protocols: Vec<(u8, RuleBits)>,
    /// Protocols with port rules.
    pub(super) ports: Vec<(u8, PortIndex)>,
}

/// An index from one protocol's destination ports to matching rules.
#[derive(Clone, Debug, Default)]
pub(super) struct PortIndex {
    /// The first port of each interval, ascending, beginning with 0.
    pub(super) starts: Vec<u16>,
    /// The rules of each interval.
    pub(super) rules: Vec<RuleBits>,
}

static NO_RULES: RuleBits = RuleBits::EMPTY;

impl RuleMatcher {
    /// The same indexes with other labels.
    pub(super) fn with_labels(&self, labels: LabelIndex) -> Self {
        let Self { sources, destinations, traffic, domains, queries, .. } = self;
        Self {
            sources: Arc::clone(sources),
            destinations: Arc::clone(destinations),
            traffic: Arc::clone(traffic),
            labels,
            domains: domains.clone(),
            queries: queries.clone(),
        }
    }

    /// The rules that match a source.
    pub(super) fn source(&self, address: IpAddr) -> EndRules<'_> {
        let class = self.labels.class(address, LabelUse::Count);
        self.sources.lookup(address, &class.from, class.uncertain(&class.from))
    }

    /// The rules that match a destination.
    pub(super) fn destination(&self, address: IpAddr) -> EndRules<'_> {
        let class = self.labels.class(address, LabelUse::Count);
        self.destinations.lookup(address, &class.to, class.uncertain(&class.to))
    }

    #[inline]
    pub(super) fn lookup(&self, tuple: &FlowTuple, labels: LabelUse) -> RuleMatches<'_> {
        let (source, destination) = if self.labels.is_empty() {
            (&UNLABELLED, &UNLABELLED)
        } else {
            (self.labels.class(tuple.src, labels), self.labels.class(tuple.dst, labels))
        };
        let from = self.sources.lookup(tuple.src, &source.from, source.uncertain(&source.from));
        let to = self.destinations.lookup(tuple.dst, &destination.to, destination.uncertain(&destination.to));
        self.between(from, to, tuple.protocol, tuple.dst_port)
    }

    /// The rules that match some traffic between two ends.
    #[inline]
    pub(super) fn between<'a>(
        &'a self,
        from: EndRules<'a>,
        to: EndRules<'a>,
        protocol: u8,
        port: u16,
    ) -> RuleMatches<'a> {
        let sets = [from.all, to.all, self.traffic.lookup(protocol, port)];
        RuleMatches { sets, uncertain: [from.uncertain, to.uncertain], device_flow: None }
    }
}

impl LabelClass {
    #[inline]
    fn uncertain<'a>(&self, rules: &'a RuleBits) -> &'a RuleBits {
        if self.is_known { &NO_RULES } else { rules }
    }
}

impl<'a> RuleMatches<'a> {
    /// Leaves out the rules that are not meant for the flow's devices.
    #[inline]
    pub(super) fn for_devices(self, device_flow: Option<&'a DeviceFlow<'a>>) -> Self {
        Self { device_flow, ..self }
    }

    /// Adds the rules whose domain the destination has. They take the place of those by label, because it is not a container.
    #[inline]
    pub(super) fn with_domains(mut self, rules: Option<&'a RuleBits>) -> Self {
        if let Some(rules) = rules {
            self.sets[1].2 = rules;
        }
        self
    }

    /// The first rule from this one on that matches or might match.
    #[inline]
    pub(super) fn first(&self, mut from: u32) -> Option<u32> {
        loop {
            let rule = lowest_common(&self.sets, from)?;
            if self.device_flow.is_none_or(|flow| flow.obeys(rule)) {
                return Some(rule);
            }
            from = rule + 1;
        }
    }

    /// The same for any protocol and port.
    pub(super) fn first_between_ends(&self, from: u32) -> Option<u32> {
        let [sources, destinations, _] = self.sets;
        lowest_common(&[sources, destinations, destinations], from)
    }

    /// If a rule is only a possible match, returns the end whose unknown labels it depends on.
    #[inline]
    pub(super) fn unlabelled_end(&self, rule: u32) -> Option<FlowEnd> {
        let [source, destination] = self.uncertain;
        if source.contains(rule) {
            return Some(FlowEnd::Source);
        }
        destination.contains(rule).then_some(FlowEnd::Destination)
    }
}

impl AddressIndex {
    /// The rules that match an address, together with those that match it by its labels.
    #[inline]
    pub(super) fn lookup<'a>(
        &'a self,
        address: IpAddr,
        by_labels: &'a RuleBits,
        uncertain: &'a RuleBits,
    ) -> EndRules<'a> {
        let class = self.class_of.lookup(address).and_then(|class| self.classes.get(*class as usize));
        EndRules { all: RuleUnion(&self.any, class.unwrap_or(&NO_RULES), by_labels), uncertain }
    }
}

impl TrafficIndex {
    #[inline]
    fn lookup(&self, protocol: u8, port: u16) -> RuleUnion<'_> {
        if let Some((_, index)) = self.ports.iter().find(|(number, _)| *number == protocol) {
            let interval = index.starts.partition_point(|start| *start <= port).saturating_sub(1);
            return RuleUnion(&self.any, index.rules.get(interval).unwrap_or(&NO_RULES), &NO_RULES);
        }
        let specific = self.protocols.binary_search_by_key(&protocol, |(number, _)| *number).ok();
        let specific = specific.and_then(|at| self.protocols.get(at)).map_or(&NO_RULES, |(_, rules)| rules);
        RuleUnion(&self.any, specific, &NO_RULES)
    }
}
