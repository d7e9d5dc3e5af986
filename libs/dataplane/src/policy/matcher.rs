//! The three indexes of a compiled filter and the lookup over them.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::fib::Fib;

use super::bits::{RuleBits, Union, lowest_common};
use super::devices::DeviceFlow;
use super::domains::DomainIndex;
use super::labels::{LabelClass, LabelIndex, LabelUse, WITHOUT};
use super::{FlowEnd, Tuple};

#[derive(Clone, Debug, Default)]
pub(super) struct Matcher {
    pub(super) sources: Arc<AddressIndex>,
    pub(super) destinations: Arc<AddressIndex>,
    pub(super) traffic: Arc<TrafficIndex>,
    pub(super) labels: LabelIndex,
    /// `None` if no rule has a domain.
    pub(super) domains: Option<Arc<DomainIndex>>,
}

/// The rules that match one source.
#[derive(Clone, Copy)]
pub(super) struct Source<'a>(Union<'a>);

impl<'a> Source<'a> {
    /// Those that are also in either of two sets, ascending.
    pub(super) fn among(self, [one, other]: [&'a RuleBits; 2]) -> impl Iterator<Item = u32> {
        let sets = [self.0, self.0, Union(one, other, &NONE)];
        std::iter::successors(lowest_common(&sets, 0), move |rule| lowest_common(&sets, rule + 1))
    }
}

/// The rules that match a flow, and those that might.
pub(super) struct Matches<'a> {
    sets: [Union<'a>; 3],
    source: &'a LabelClass,
    destination: &'a LabelClass,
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

static NONE: RuleBits = RuleBits::EMPTY;

impl Matcher {
    /// The same indexes with other labels.
    pub(super) fn with_labels(&self, labels: LabelIndex) -> Self {
        let Self { sources, destinations, traffic, domains, .. } = self;
        Self {
            sources: Arc::clone(sources),
            destinations: Arc::clone(destinations),
            traffic: Arc::clone(traffic),
            labels,
            domains: domains.clone(),
        }
    }

    /// The rules that match a source; `None` while its labels are unknown.
    pub(super) fn source(&self, address: IpAddr) -> Option<Source<'_>> {
        let class = self.labels.class(address);
        class.is_known.then(|| Source(self.sources.lookup(address, &class.from)))
    }

    #[inline]
    pub(super) fn lookup(&self, tuple: &Tuple, labels: LabelUse) -> Matches<'_> {
        let (source, destination) = if self.labels.is_empty() || labels == LabelUse::Ignore {
            (&WITHOUT, &WITHOUT)
        } else {
            (self.labels.class(tuple.src), self.labels.class(tuple.dst))
        };
        let sets = [
            self.sources.lookup(tuple.src, &source.from),
            self.destinations.lookup(tuple.dst, &destination.to),
            self.traffic.lookup(tuple.protocol, tuple.dst_port),
        ];
        Matches { sets, source, destination, device_flow: None }
    }
}

impl<'a> Matches<'a> {
    /// Leaves out the rules that are not meant for the flow's devices.
    #[inline]
    pub(super) fn for_devices(self, device_flow: Option<&'a DeviceFlow<'a>>) -> Self {
        Self { device_flow, ..self }
    }

    /// Adds the rules whose domain the destination has. They take the place of those by label, because it is no container.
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
    pub(super) fn unknown(&self, rule: u32) -> Option<FlowEnd> {
        if !self.source.is_known && self.source.from.contains(rule) {
            return Some(FlowEnd::Source);
        }
        (!self.destination.is_known && self.destination.to.contains(rule)).then_some(FlowEnd::Destination)
    }
}

impl AddressIndex {
    #[inline]
    fn lookup<'a>(&'a self, address: IpAddr, by_labels: &'a RuleBits) -> Union<'a> {
        let class = self.class_of.lookup(address).and_then(|class| self.classes.get(*class as usize));
        Union(&self.any, class.unwrap_or(&NONE), by_labels)
    }
}

impl TrafficIndex {
    #[inline]
    fn lookup(&self, protocol: u8, port: u16) -> Union<'_> {
        if let Some((_, index)) = self.ports.iter().find(|(number, _)| *number == protocol) {
            let interval = index.starts.partition_point(|start| *start <= port).saturating_sub(1);
            return Union(&self.any, index.rules.get(interval).unwrap_or(&NONE), &NONE);
        }
        let specific = self.protocols.binary_search_by_key(&protocol, |(number, _)| *number).ok();
        let specific = specific.and_then(|at| self.protocols.get(at)).map_or(&NONE, |(_, rules)| rules);
        Union(&self.any, specific, &NONE)
    }
}
