//! The possible verdicts of an nftables table's rules on the first packet of a UDP or TCP flow.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::{NftTable, is_drop};
use overlay_wire::Prefix;

/// The ports that clients send from.
const CLIENT_PORTS: RangeInclusive<u16> = 1024..=u16::MAX;
/// The kernel refuses chains that are nested deeper (`NFT_JUMP_STACK_SIZE`).
pub(super) const MAX_JUMP_DEPTH: usize = 16;

/// An interface that a packet passes, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketInterface<'a> {
    /// It has this name.
    Named(&'a str),
    /// Its name begins with one of these.
    StartingWith(&'a [&'a str]),
    /// No rule names it.
    Other,
    /// Its name begins with none of these.
    NotStartingWith(&'a [&'a str]),
}

/// Where a packet goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketDestination {
    /// To this address of the host.
    Local(IpAddr),
    /// To some IPv4 address elsewhere.
    ForwardedV4,
    /// To some IPv6 address elsewhere.
    ForwardedV6,
}

/// The conntrack state of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConntrackState {
    /// It is not tracked.
    Untracked,
    /// It is new, and its destination was translated.
    Translated,
    /// It is new, and keeps its destination.
    New,
}

/// The protocol of a packet, by the name and the number that rules give it.
#[derive(Debug, Clone, Copy)]
pub(super) struct NftProtocol {
    name: &'static str,
    number: &'static str,
}

impl NftProtocol {
    pub(super) fn of(number: u8) -> Self {
        match number {
            1 => Self { name: "icmp", number: "1" },
            6 => TCP,
            17 => UDP,
            58 => Self { name: "icmpv6", number: "ipv6-icmp" },
            132 => Self { name: "sctp", number: "132" },
            _ => Self { name: "", number: "" },
        }
    }
}

const UDP: NftProtocol = NftProtocol { name: "udp", number: "17" };
const TCP: NftProtocol = NftProtocol { name: "tcp", number: "6" };

/// A packet, as far as it is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PacketPattern<'a> {
    /// The interface it arrived on.
    pub input: PacketInterface<'a>,
    /// The interface it leaves by.
    pub output: PacketInterface<'a>,
    /// The networks it may come from; empty means any.
    pub sources: &'a [Prefix],
    /// Where it goes.
    pub destination: PacketDestination,
    /// The ports it may go to.
    pub ports: RangeInclusive<u16>,
    /// Its state.
    pub tracking: ConntrackState,
}

/// The protocol and the addresses of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PacketAddresses {
    /// The number of its protocol.
    pub protocol: u8,
    /// The addresses that it may come from.
    pub source: Prefix,
    /// The addresses that it may go to.
    pub destination: Prefix,
    /// Its destination before any translation, if it is tracked.
    pub called: Option<SocketAddr>,
}

/// The possible verdicts on a packet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PossibleVerdicts {
    /// It may be accepted.
    pub accepted: bool,
    /// It may be dropped. A rule that drops on an unrecognised condition is assumed to be an exception and is ignored.
    pub dropped: bool,
    /// It may reach the end of a chain, or return from it.
    falls_through: bool,
}

impl NftTable<'_> {
    /// Follows a UDP packet through a base chain and the chains it leads to. A table of another family accepts it.
    #[must_use]
    pub fn udp_verdicts(&self, chain: &str, packet: &PacketPattern<'_>) -> PossibleVerdicts {
        self.verdicts_of(chain, packet, UDP)
    }

    /// The same for a TCP packet.
    #[must_use]
    pub fn tcp_verdicts(&self, chain: &str, packet: &PacketPattern<'_>) -> PossibleVerdicts {
        self.verdicts_of(chain, packet, TCP)
    }

    fn verdicts_of(&self, chain: &str, packet: &PacketPattern<'_>, protocol: NftProtocol) -> PossibleVerdicts {
        if !self.sees(packet.is_ipv4()) {
            return PossibleVerdicts { accepted: true, ..PossibleVerdicts::default() };
        }
        let PossibleVerdicts { accepted, dropped, falls_through } =
            self.walk_chain(chain, packet, protocol, 0, &mut BTreeMap::new());
        let drops = self.chains.get(chain).is_some_and(|chain| chain.policy_drops);
        PossibleVerdicts {
            accepted: accepted || falls_through && !drops,
            dropped: dropped || falls_through && drops,
            falls_through: false,
        }
    }

    fn walk_chain<'s>(
        &'s self,
        chain: &str,
        packet: &PacketPattern<'_>,
        protocol: NftProtocol,
        depth: usize,
        known: &mut BTreeMap<&'s str, PossibleVerdicts>,
    ) -> PossibleVerdicts {
        const ANY: PossibleVerdicts = PossibleVerdicts { accepted: true, dropped: true, falls_through: true };
        let mut outcomes = PossibleVerdicts::default();
        for rule in self.plain_rules(chain) {
            let Some((is_sure, verdict)) = packet.evaluate_rule(protocol, None, &rule) else { continue };
            let next = match verdict {
                ["vmap", ..] | ["jump" | "goto", "{", ..] => ANY,
                ["jump" | "goto", to, ..] => match known.get(to) {
                    Some(next) => *next,
                    None if depth >= MAX_JUMP_DEPTH => ANY,
                    None => {
                        let next = self.walk_chain(to, packet, protocol, depth + 1, known);
                        known.insert(to, next);
                        next
                    }
                },
                ["accept", ..] => PossibleVerdicts { accepted: true, ..PossibleVerdicts::default() },
                ["return", ..] => PossibleVerdicts { falls_through: true, ..PossibleVerdicts::default() },
                _ => PossibleVerdicts { dropped: true, ..PossibleVerdicts::default() },
            };
            let comes_back = next.falls_through && matches!(verdict, ["jump", ..]);
            outcomes.accepted |= next.accepted;
            outcomes.dropped |= next.dropped && is_sure;
            outcomes.falls_through |= next.falls_through && !comes_back;
            if is_sure && !comes_back {
                return outcomes;
            }
        }
        PossibleVerdicts { falls_through: true, ..outcomes }
    }
}

impl PacketInterface<'_> {
    /// Whether a rule's interface name, or a pattern ending in `*`, matches this interface.
    fn matches_name(self, name: &str) -> Option<bool> {
        match (self, name.strip_suffix('*')) {
            (Self::Other, _) => Some(false),
            (Self::Named(own), Some(stem)) => Some(own.starts_with(stem)),
            (Self::Named(own), None) => Some(own == name),
            (Self::StartingWith(starts), stem) => {
                let may = |start: &&str| name.starts_with(start) || stem.is_some_and(|stem| start.starts_with(stem));
                (!starts.iter().any(may)).then_some(false)
            }
            (Self::NotStartingWith(starts), _) => starts.iter().any(|start| name.starts_with(start)).then_some(false),
        }
    }
}

impl PacketPattern<'_> {
    pub(super) fn is_ipv4(&self) -> bool {
        match self.destination {
            PacketDestination::Local(address) => address.is_ipv4(),
            forwarded => forwarded == PacketDestination::ForwardedV4,
        }
    }

    /// A rule's verdict with the tokens after it, and whether its conditions certainly match. `None` if they cannot
    /// match or the rule has no verdict.
    pub(super) fn evaluate_rule<'r, 'w>(
        &self,
        protocol: NftProtocol,
        addresses: Option<&PacketAddresses>,
        rule: &'r [&'w str],
    ) -> Option<(bool, &'r [&'w str])> {
        let is_translated = self.tracking == ConntrackState::Translated;
        let state = if self.tracking == ConntrackState::Untracked { "untracked" } else { "new" };
        let local = if let PacketDestination::Local(address) = self.destination { Some(address) } else { None };
        let (mut tokens, mut is_sure) = (rule, true);
        loop {
            let (holds, rest) = match tokens {
                [] => return None,
                [header @ ("tcp" | "udp" | "icmp" | "icmpv6"), ..] if *header != protocol.name => return None,
                ["accept" | "return" | "jump" | "goto", ..] => return Some((is_sure, tokens)),
                _ if is_drop(tokens) => return Some((is_sure, tokens)),
                ["ct", "state", "vmap", "{", map @ ..] if !map.contains(&state) => return None,
                ["vmap", ..] => return Some((false, tokens)),
                ["counter" | "log" | "}", rest @ ..]
                | ["prefix" | "level" | "group" | "flags" | "comment" | "packets" | "bytes", _, rest @ ..]
                | ["xt", "match", "comment", rest @ ..] => (Some(true), rest),
                [family @ ("ip" | "ip6"), ..] if (*family == "ip") != self.is_ipv4() => return None,
                ["meta", "nfproto", rest @ ..] => {
                    match_condition(rest, |name| Some((name == "ipv4") == self.is_ipv4()))
                }
                // Patterns stand for packets without a routing header (RFC 8200, section 4.4).
                ["rt", "type", ..] | ["xt", "match", "rt", ..] => return None,
                ["ip" | "ip6", "saddr", rest @ ..] if addresses.is_some() => {
                    match_condition(rest, |text| match_network(text, addresses?.source))
                }
                ["ip" | "ip6", "daddr", rest @ ..] if addresses.is_some() => {
                    match_condition(rest, |text| match_network(text, addresses?.destination))
                }
                // Of conntrack's fields, an untracked packet has only the state.
                ["ct", field, ..] if *field != "state" && self.tracking == ConntrackState::Untracked => return None,
                ["ct", "original", "proto-dst", rest @ ..] => {
                    match_condition(rest, |text| Some(ports(text)?.contains(&addresses?.called?.port())))
                }
                ["ct", "original", "ip" | "ip6", "daddr", rest @ ..] | ["ct", "original", "daddr", rest @ ..] => {
                    match_condition(rest, |text| Some(network(text)?.contains(addresses?.called?.ip())))
                }
                ["ct", "direction", rest @ ..] => {
                    match_condition(rest, |direction| addresses?.called.map(|_| direction == "original"))
                }
                ["ip" | "ip6", "daddr", rest @ ..] => {
                    match_condition(rest, |text| Some(network(text)?.contains(local?)))
                }
                ["ip" | "ip6", "saddr", rest @ ..] => match_condition(rest, |text| {
                    let from = network(text)?;
                    (!self.sources.is_empty() && !self.sources.iter().any(|own| own.overlaps(&from))).then_some(false)
                }),
                ["fib", "daddr", "type", rest @ ..] => {
                    match_condition(rest, |kind| Some(kind == if local.is_some() { "local" } else { "unicast" }))
                }
                ["iif" | "iifname", rest @ ..] => match_condition(rest, |name| self.input.matches_name(name)),
                ["oif" | "oifname", rest @ ..] => match_condition(rest, |name| self.output.matches_name(name)),
                ["ct", "state", rest @ ..] => match_condition(rest, |name| Some(name == state)),
                ["ct", "status", rest @ ..] => {
                    match_condition(rest, |status| (status == "dnat" || !is_translated).then_some(is_translated))
                }
                ["meta", "l4proto", rest @ ..] | ["ip", "protocol", rest @ ..] | ["ip6", "nexthdr", rest @ ..] => {
                    match_condition(rest, |token| Some(token == protocol.name || token == protocol.number))
                }
                ["udp" | "tcp" | "th", "dport", rest @ ..] => {
                    match_condition(rest, |text| match_ports(&ports(text)?, &self.ports))
                }
                ["udp" | "tcp" | "th", "sport", rest @ ..] => {
                    // An untracked packet may be a reply.
                    let own = if self.tracking == ConntrackState::Untracked { 1..=u16::MAX } else { CLIENT_PORTS };
                    match_condition(rest, |text| match_ports(&ports(text)?, &own))
                }
                [_, rest @ ..] => (None, rest),
            };
            match holds {
                Some(true) => {}
                Some(false) => return None,
                None => is_sure = false,
            }
            tokens = rest;
        }
    }
}

/// Whether a condition matches, given what is known about each of the values at the start of `tokens`. Also returns the
/// remaining tokens.
fn match_condition<'r, 'w>(
    tokens: &'r [&'w str],
    matches_value: impl Fn(&str) -> Option<bool>,
) -> (Option<bool>, &'r [&'w str]) {
    let (is_negated, tokens) = match tokens {
        ["!=", rest @ ..] => (true, rest),
        _ => (false, tokens),
    };
    let (values, rest) = match tokens {
        // Several conditions in one, several verdicts, or the result of `fib`.
        [] | ["." | "vmap" | "oif" | "check" | "missing" | "exists", ..] => return (None, tokens),
        ["{", rest @ ..] => rest.split_at(rest.iter().position(|token| *token == "}").unwrap_or(rest.len())),
        _ => tokens.split_at(1),
    };
    let values = values.iter().flat_map(|token| token.split(',')).filter(|value| !value.is_empty());
    // Named sets, and anything else that is not a plain value, tell us nothing.
    let known = values.map(|value| value.starts_with(char::is_alphanumeric).then(|| matches_value(value)).flatten());
    let known: Vec<Option<bool>> = known.collect();
    let holds =
        if known.contains(&Some(true)) { Some(true) } else { known.iter().all(Option::is_some).then_some(false) };
    (holds.map(|holds| holds != is_negated), rest)
}

/// Parses a network as `nft` and `ip` print it. An address without a length is a single-address prefix.
#[must_use]
pub fn network(text: &str) -> Option<Prefix> {
    let Some((ip, length)) = text.split_once('/') else { return text.parse().ok().map(Prefix::host) };
    Prefix::truncating(ip.parse().ok()?, length.parse().ok()?).ok()
}

/// Whether a rule's network matches a packet whose address may be any in `own`.
fn match_network(text: &str, own: Prefix) -> Option<bool> {
    let named = network(text)?;
    if named.overlaps(&own) { named.covers(&own).then_some(true) } else { Some(false) }
}

fn ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Whether a rule's ports match a packet whose port may be any in `own`.
fn match_ports(ports: &RangeInclusive<u16>, own: &RangeInclusive<u16>) -> Option<bool> {
    if ports.end() < own.start() || own.end() < ports.start() {
        return Some(false);
    }
    (ports.contains(own.start()) && ports.contains(own.end())).then_some(true)
}
