//! Divides addresses and traffic into ranges that some rules treat alike, and describes sets of those ranges.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_control::api::Openness;
use overlay_control::first_names;
use overlay_dataplane::CompiledPolicy;
use overlay_routing::networks::without;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{PolicyDirection, PolicyPeer, PolicyPorts, PolicyRule};
use overlay_wire::packet::protocol::{self, ICMP, ICMPV6, SCTP, TCP, UDP};
use overlay_wire::policy::{FilterRule, RuleProtocol, Selector};

/// The ranges that no client has its address from (RFC 6890). Keeping them apart makes the sample of "anybody" a public address.
const UNROUTABLE: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/3", "fe80::/10", "ff00::/8"];
/// The protocols that never pass the overlay: IPIP, 6in4 and GRE.
const TUNNEL_PROTOCOLS: [u8; 3] = [4, 41, 47];

/// A prefix without the narrower ones that were cut out of it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AddressClass {
    pub(crate) prefix: Prefix,
    /// One of its addresses.
    pub(crate) sample: IpAddr,
    /// The position of the narrowest range around it.
    pub(crate) parent: Option<usize>,
}

/// `0.0.0.0/0` or `::/0`, by the family of an address.
pub(crate) fn all_addresses(same_family_as: IpAddr) -> Prefix {
    let zero =
        if same_family_as.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    Prefix::truncating(zero, 0).expect("every family has the length 0")
}

/// Divides a prefix at the narrower prefixes in `split_points`, and leaves out the `excluded` ones. A range comes after those around it.
pub(crate) fn split_prefix(
    whole: Prefix,
    split_points: impl IntoIterator<Item = Prefix>,
    excluded: &[Prefix],
) -> Vec<AddressClass> {
    let unroutable = UNROUTABLE.iter().filter_map(|text| text.parse().ok());
    let excluded: Vec<Prefix> = excluded.iter().copied().chain(unroutable).filter(|it| whole.covers(it)).collect();
    let inside = split_points.into_iter().chain(excluded.iter().copied()).filter(|cut| whole.covers(cut));
    let sorted = Vec::from_iter(BTreeSet::from_iter(inside.chain([whole])));

    let mut ranges: Vec<AddressClass> = Vec::new();
    let mut enclosing: Vec<usize> = Vec::new();
    for (at, prefix) in sorted.iter().enumerate().filter(|(_, it)| !excluded.iter().any(|hole| hole.covers(it))) {
        // A prefix sorts just before those that it covers. If they fill it, it has no address of its own.
        let Some(rest) = without(*prefix, &sorted[at + 1..]).into_iter().next() else { continue };
        while enclosing.pop_if(|wider| !ranges[*wider].prefix.covers(prefix)).is_some() {}

        let sample = rest.nth(1).unwrap_or(rest.addr());
        ranges.push(AddressClass { prefix: *prefix, sample, parent: enclosing.last().copied() });
        enclosing.push(ranges.len() - 1);
    }
    ranges
}

/// Says which of the ranges are open.
pub(crate) fn describe_sources(ranges: &[AddressClass], is_open: &[bool]) -> (Openness, String) {
    let (mut allowed, mut refused, mut allowed_again) = (Vec::new(), Vec::new(), Vec::new());
    for (range, open) in ranges.iter().zip(is_open) {
        let mut ancestors = std::iter::successors(range.parent, |at| ranges[*at].parent);
        match (*open, range.parent.is_some_and(|at| is_open[at])) {
            (false, true) => refused.push(range.prefix),
            (true, false) if ancestors.any(|at| is_open[at]) => allowed_again.push(range.prefix),
            (true, false) => allowed.push(range.prefix),
            (true, true) | (false, false) => {}
        }
    }

    let (openness, mut description) = match allowed.first() {
        None => return (Openness::Nobody, "nobody".to_owned()),
        Some(widest) if widest.is_default_route() => (Openness::Anybody, "anybody".to_owned()),
        Some(_) => (Openness::Restricted, prefix_names(&allowed)),
    };
    for (joint, prefixes) in [(" except ", refused), ("; also ", allowed_again)] {
        if !prefixes.is_empty() {
            description = description + joint + &prefix_names(&prefixes);
        }
    }
    (openness, description)
}

pub(crate) fn prefix_name(prefix: &Prefix) -> String {
    if prefix.is_host() { prefix.addr().to_string() } else { prefix.to_string() }
}

pub(crate) fn prefix_names(prefixes: &[Prefix]) -> String {
    first_names(prefixes.iter().map(prefix_name))
}

pub(crate) fn prefix_of(selector: &Selector) -> Option<Prefix> {
    if let Selector::Prefix(prefix) = selector { Some(*prefix) } else { None }
}

/// The address blocks in Kubernetes' network policies.
pub(crate) fn pod_policy_blocks(policy: &CompiledPolicy) -> impl Iterator<Item = Prefix> {
    pod_policy_rules(policy).flat_map(|rule| &rule.parties).flat_map(|party| match party {
        PolicyPeer::Block { range, except } => [&[*range], &except[..]].concat(),
        _ => Vec::new(),
    })
}

fn pod_policy_rules(policy: &CompiledPolicy) -> impl Iterator<Item = &PolicyRule> {
    let policies = policy.pod_policy().into_iter().flat_map(|pod_policy| pod_policy.policies().all());
    policies.flat_map(|(_, policy)| {
        PolicyDirection::ALL.into_iter().filter_map(|direction| policy.rules(direction)).flatten()
    })
}

/// Some ports of a protocol, a whole protocol, or all protocols that have no range of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum TrafficRange {
    Ports {
        protocol: u8,
        first: u16,
        last: u16,
    },
    /// Of ICMP or ICMPv6, by the family.
    Echo,
    Protocol(u8),
    /// The rest, for which this protocol stands.
    Others(u8),
}

impl TrafficRange {
    /// The protocol and port of one of its flows to an address.
    pub(crate) fn sample(self, to: IpAddr) -> (u8, u16) {
        match self {
            Self::Ports { protocol, first, .. } => (protocol, first),
            Self::Echo => (if to.is_ipv4() { ICMP } else { ICMPV6 }, 0),
            Self::Protocol(protocol) | Self::Others(protocol) => (protocol, 0),
        }
    }

    /// Adds a range to an ascending list, and joins it to the last one if their ports touch.
    pub(crate) fn append_to(self, list: &mut Vec<Self>) {
        match (list.last_mut(), self) {
            (Some(Self::Ports { protocol: before, last: end, .. }), Self::Ports { protocol, first, last })
                if *before == protocol && end.checked_add(1) == Some(first) =>
            {
                *end = last;
            }
            _ => list.push(self),
        }
    }
}

impl fmt::Display for TrafficRange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Ports { protocol, first: 1, last: u16::MAX } => out.write_str(&protocol_name(protocol)),
            Self::Ports { protocol, first, last } if first == last => {
                write!(out, "{}/{first}", protocol_name(protocol))
            }
            Self::Ports { protocol, first, last } => write!(out, "{}/{first}-{last}", protocol_name(protocol)),
            Self::Echo => out.write_str("ping"),
            Self::Protocol(number) => write!(out, "protocol {number}"),
            Self::Others(_) => out.write_str("other protocols"),
        }
    }
}

pub(crate) fn protocol_name(number: u8) -> String {
    protocol::name(number).map_or_else(|| number.to_string(), str::to_owned)
}

/// The protocols and ports at which a decision can change.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrafficSplitPoints {
    /// Each is a protocol and the first port of a range.
    starts: BTreeSet<(u8, u16)>,
    protocols: BTreeSet<u8>,
}

impl TrafficSplitPoints {
    /// Those of Kubernetes' network policies, apart from the ports that pods name.
    pub(crate) fn of_pod_policy(policy: &CompiledPolicy) -> Self {
        let mut split_points = Self::default();
        for ports in pod_policy_rules(policy).flat_map(|rule| &rule.ports) {
            if let PolicyPorts::Numbered { protocol, first, last } = ports {
                split_points.add_ports(protocol.number(), *first, *last);
            }
        }
        split_points
    }

    pub(crate) fn add_rule(&mut self, rule: &FilterRule) {
        let RuleProtocol::Number(number) = rule.protocol else { return };
        for range in &rule.ports {
            self.add_ports(number, range.first(), range.last());
        }
        if ![TCP, UDP, ICMP, ICMPV6].contains(&number) && !TUNNEL_PROTOCOLS.contains(&number) {
            self.protocols.insert(number);
        }
    }

    pub(crate) fn add_ports(&mut self, protocol: u8, first: u16, last: u16) {
        self.starts.insert((protocol, first.max(1)));
        self.starts.extend(last.checked_add(1).map(|next| (protocol, next)));
    }

    /// All traffic, in ascending order.
    pub(crate) fn ranges(&self) -> Vec<TrafficRange> {
        let mut ranges = Vec::new();
        let has_sctp_ports = self.starts.iter().any(|(protocol, _)| *protocol == SCTP);
        for protocol in [TCP, UDP].into_iter().chain(has_sctp_ports.then_some(SCTP)) {
            let mut first = 1;
            for (_, next) in self.starts.range((protocol, 2)..=(protocol, u16::MAX)) {
                ranges.push(TrafficRange::Ports { protocol, first, last: next - 1 });
                first = *next;
            }
            ranges.push(TrafficRange::Ports { protocol, first, last: u16::MAX });
        }

        ranges.push(TrafficRange::Echo);
        let named = self.protocols.iter().filter(|number| !(has_sctp_ports && **number == SCTP));
        ranges.extend(named.map(|number| TrafficRange::Protocol(*number)));
        // From 143 on, no number has a meaning for the filter.
        ranges.extend((143..=u8::MAX).find(|number| !self.protocols.contains(number)).map(TrafficRange::Others));
        ranges
    }
}
