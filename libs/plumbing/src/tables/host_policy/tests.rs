//! Compares the script with the compiled policy, using an interpreter for the few nft statements in it.

mod pod_policy;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use overlay_dataplane::policy::HostResolver;
use overlay_dataplane::{CompiledPolicy, DecidedBy, EndClass, FlowTuple, UnderlayTable};
use overlay_routing::address_labels::{AddressLabels, HostLabels};
use overlay_wire::HostId;
use overlay_wire::gossip::LabelSet;
use overlay_wire::policy::{DefaultPolicy, FilterRule, PolicySet, RuleOptions, Selector};
use proptest::prelude::*;
use std::sync::Arc;

use super::*;
use crate::tests::config;

const NIC: &str = "192.0.2.1";

fn hosts(name: &str) -> Option<Vec<Prefix>> {
    let list: &[&str] = match name {
        "h1" => &["10.42.1.0/24", "10.42.1.128/25", "fd42:0:0:1::/64", "192.0.2.0/24"],
        "h2" => &["10.42.2.0/24"],
        _ => return None,
    };
    Some(list.iter().map(|text| text.parse().unwrap()).collect())
}

/// Containers whose labels are pending.
const AWAITED: [&str; 2] = ["10.42.1.6", "fd42:0:0:1::6"];

/// The same, with labels of some containers.
struct Known(AddressLabels);

impl HostResolver for Known {
    fn prefixes(&self, name: &str) -> Option<Vec<Prefix>> {
        hosts(name)
    }

    fn identities(&self) -> Option<&AddressLabels> {
        Some(&self.0)
    }
}

fn known() -> Known {
    let web = Arc::new(LabelSet::from([("app".to_owned(), "web".to_owned())]));
    let host = |list: &[&str]| {
        let addresses = list.iter().map(|text| (text.parse().unwrap(), Arc::clone(&web))).collect();
        Arc::new(HostLabels { addresses })
    };
    let own = host(&["10.42.1.4", "10.42.1.5", "fd42:0:0:1::4"]);
    let hosts = [(None, own), (Some(HostId([2; 16])), host(&["10.42.2.5"]))];
    let awaited = AWAITED.map(|address| Prefix::host(address.parse().unwrap()));
    Known(AddressLabels::new(hosts.into(), awaited.to_vec()))
}

/// The packet filter for the same policy. It knows that the host is the same at all its addresses.
fn compiled(set: &PolicySet) -> CompiledPolicy {
    let own = config(Path::new("/nowhere")).host_addresses;
    CompiledPolicy::compile(set, &known()).with_underlay(UnderlayTable::new(own, []))
}

fn script_of(set: &PolicySet) -> String {
    let config = config(Path::new("/nowhere"));
    script(&config, &HostPolicy::new(set, &known(), &config.own_prefixes))
}

/// The conntrack state and headers of one packet.
#[derive(Clone, Copy, Debug)]
struct Packet {
    hook: &'static str,
    state: &'static str,
    direction: &'static str,
    /// The flow's tuple as its opener sees it.
    flow: FlowTuple,
    icmp: &'static str,
    syn: bool,
}

impl Packet {
    /// A packet of a flow, its first or a later one, in one direction.
    fn of(flow: FlowTuple, host_direction: HostDirection, state: &'static str, direction: &'static str) -> Self {
        let opened_by_container = (host_direction == HostDirection::ToHost) == (direction == "original");
        Self {
            hook: if opened_by_container { "input" } else { "output" },
            state,
            direction,
            flow,
            icmp: if direction == "original" { "echo-request" } else { "echo-reply" },
            syn: state == "new",
        }
    }

    /// The packet's values for fields joined by dots; `None` for addresses of the other family.
    fn key(&self, fields: &str) -> Option<String> {
        let (src, dst) = self.ends();
        let (from, to) = (self.flow.src_port, self.flow.dst_port);
        let (sport, dport) = if self.direction == "original" { (from, to) } else { (to, from) };
        assert!(matches!(self.flow.protocol, 6 | 17), "only TCP and UDP have their ports there");
        let values = fields.split(" . ").map(|field| match field.split_once(' ').unwrap() {
            ("meta", "l4proto") => Some(self.flow.protocol.to_string()),
            ("th", "sport") => Some(sport.to_string()),
            ("th", "dport") => Some(dport.to_string()),
            (family, end) => {
                let address = if end == "saddr" { src } else { dst };
                (address.is_ipv4() == (family == "ip")).then(|| address.to_string())
            }
        });
        values.collect::<Option<Vec<String>>>().map(|values| values.join(" "))
    }

    fn ends(&self) -> (IpAddr, IpAddr) {
        let (from, to) = (self.flow.src, self.flow.dst);
        if self.direction == "original" { (from, to) } else { (to, from) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PacketOutcome {
    Accept,
    Drop,
    Refuse,
}

/// The script, taken apart.
#[derive(Default)]
struct Ruleset {
    chains: HashMap<String, Vec<String>>,
    sets: HashMap<String, Vec<String>>,
    /// The elements of dynamic sets, by the set's name.
    memory: RefCell<HashMap<String, HashSet<String>>>,
    /// Whether a packet has passed the chain that logs for network policies on audit.
    audited: Cell<bool>,
}

impl Ruleset {
    fn read(script: &str) -> Self {
        let mut found = Self::default();
        let mut open = String::new();
        for line in script.lines().map(str::trim) {
            if let Some(name) = line.strip_prefix("chain ") {
                open = name.trim_end_matches(" {").to_owned();
                found.chains.insert(open.clone(), Vec::new());
            } else if let Some(set) = line.strip_prefix("set ").or(line.strip_prefix("map ")) {
                let (name, rest) = set.split_once(' ').unwrap();
                if rest.contains("flags dynamic") {
                    found.memory.borrow_mut().insert(name.to_owned(), HashSet::new());
                    continue;
                }
                let elements =
                    rest.split_once("elements = { ").map(|(_, list)| list.trim_end_matches(" } }").split(", "));
                found.sets.insert(name.to_owned(), elements.into_iter().flatten().map(str::to_owned).collect());
            } else if line != "}" && !line.starts_with("table ") && !line.starts_with("delete ") {
                found.chains.get_mut(&open).unwrap().push(line.to_owned());
            }
        }
        found
    }

    /// The verdict on a packet, and the comment of the deciding line. Base chains accept by default.
    fn judge(&self, packet: &Packet) -> (PacketOutcome, String) {
        self.chain(packet.hook, packet).unwrap_or_else(|| (PacketOutcome::Accept, String::new()))
    }

    fn chain(&self, name: &str, packet: &Packet) -> Option<(PacketOutcome, String)> {
        for line in &self.chains[name] {
            if line.starts_with("type filter hook") {
                assert!(line.ends_with("policy accept;"));
                continue;
            }
            let (text, comment) = line.split_once(" comment ").unwrap_or((line, ""));
            let comment = comment.trim_matches('"').to_owned();
            let mut tokens = text.split_whitespace();
            if let Some((_, log)) = text.split_once("log ") {
                assert!(log.starts_with("prefix \"overlayd ") && log.ends_with(": \" level info"), "{line}");
                continue;
            }
            match self.line(&mut tokens, packet) {
                None => {}
                Some(("return", _)) => return None,
                Some(("goto", "audited")) => {
                    self.audited.set(true);
                    return self.chain("audited", packet);
                }
                Some(("accept", _)) => return Some((PacketOutcome::Accept, comment)),
                Some(("drop", _)) => return Some((PacketOutcome::Drop, comment)),
                Some(("goto", "refuse")) => return Some((PacketOutcome::Refuse, comment)),
                // A `goto` does not return to the calling chain.
                Some(("goto", target)) if target.starts_with("allow_") => {
                    assert_eq!(self.chain(target, packet), Some((PacketOutcome::Accept, String::new())));
                    return Some((PacketOutcome::Accept, comment));
                }
                Some(("goto", target)) => return self.chain(target, packet),
                Some(("jump", target)) => {
                    if let Some(decided) = self.chain(target, packet) {
                        return Some(decided);
                    }
                }
                Some(other) => panic!("{other:?} in {line}"),
            }
        }
        None
    }

    /// The verdict of a line that matches, with the chain it names.
    fn line<'a>(&'a self, tokens: &mut impl Iterator<Item = &'a str>, packet: &Packet) -> Option<(&'a str, &'a str)> {
        let ipv4 = packet.flow.src.is_ipv4();
        let ports = matches!(packet.flow.protocol, 6 | 17 | 132);
        let (src, dst) = packet.ends();
        loop {
            let word = tokens.next()?;
            let mut next = || tokens.next().unwrap();
            let matches = match word {
                "counter" => true,
                "accept" | "drop" | "return" => return Some((word, "")),
                "goto" | "jump" => return Some((word, next())),
                "iifgroup" => next() == "42" && packet.hook == "input",
                "oifgroup" => next() == "42" && packet.hook == "output",
                "meta" => match next() {
                    "l4proto" => {
                        let mut rest = tokens.by_ref().peekable();
                        let negated = rest.next_if_eq(&"!=").is_some();
                        self.any(&mut rest, |value| value.parse() == Ok(packet.flow.protocol)) != negated
                    }
                    "nfproto" => (next() == "ipv4") == ipv4,
                    // These packets have none.
                    "mark" => false,
                    other => panic!("meta {other}"),
                },
                "icmp" | "icmpv6" => {
                    assert_eq!(next(), "type");
                    let is_icmp = packet.flow.protocol == if word == "icmp" { 1 } else { 58 };
                    let mut rest = tokens.by_ref().peekable();
                    let negated = rest.next_if_eq(&"!=").is_some();
                    is_icmp && self.any(&mut rest, |value| value == packet.icmp) != negated
                }
                "tcp" => {
                    let condition: Vec<&str> = tokens.by_ref().take_while(|word| *word != "counter").collect();
                    // Behind it comes a verdict for what opens no connection, or for resets.
                    let flags = condition.join(" ");
                    let rst = condition.last() == Some(&"accept");
                    assert!(rst || flags == "flags & (fin | syn | rst | ack) != syn", "{flags}");
                    if rst {
                        assert_eq!(flags, "flags & rst == rst accept");
                        return None;
                    }
                    packet.flow.protocol == 6 && !packet.syn
                }
                "ip" | "ip6" => {
                    let field = next();
                    let address = if field == "saddr" { src } else { dst };
                    let mut rest = tokens.by_ref().peekable();
                    if rest.peek() == Some(&".") {
                        let (key, set) = rest.by_ref().fold((format!("{word} {field}"), ""), |(key, set), word| {
                            match word.strip_prefix('@') {
                                Some(set) => (key, set),
                                None => (format!("{key} {word}"), set),
                            }
                        });
                        let key = key.strip_suffix(" accept").expect("a flow that is known passes");
                        let known = packet.key(key).is_some_and(|key| self.memory.borrow()[set].contains(&key));
                        return known.then_some(("accept", ""));
                    }
                    ipv4 == (word == "ip") && self.any(&mut rest, |value| holds(value, address))
                }
                "add" => {
                    let set = next().strip_prefix('@').unwrap();
                    let key: Vec<&str> = tokens.by_ref().filter(|word| !matches!(*word, "{" | "}")).collect();
                    if let Some(key) = packet.key(&key.join(" ")) {
                        self.memory.borrow_mut().get_mut(set).unwrap().insert(key);
                    }
                    return None;
                }
                // It only notes a refusal for `flow watch`.
                "update" => return None,
                "ct" => match next() {
                    "state" => self.any(tokens, |value| value == packet.state),
                    "direction" => next() == packet.direction,
                    // No packet of these tests was sent to a published port, or diverted to the host.
                    "status" | "mark" => false,
                    "original" => match next() {
                        "proto-dst" => ports && self.any(tokens, |value| in_range(value, packet.flow.dst_port)),
                        family => {
                            let address = if next() == "saddr" { packet.flow.src } else { packet.flow.dst };
                            let mut rest = tokens.by_ref().peekable();
                            if rest.next_if_eq(&"vmap").is_some() {
                                let map = self.sets[&rest.next().unwrap()[1..]].iter();
                                let mut jumps = map.map(|element| element.split_once(" : jump ").unwrap());
                                let found = jumps.find(|(key, _)| ipv4 == (family == "ip") && holds(key, address));
                                return found.map(|(_, chain)| ("jump", chain));
                            }
                            ipv4 == (family == "ip") && self.any(&mut rest, |value| holds(value, address))
                        }
                    },
                    "reply" => match next() {
                        "proto-src" => ports && self.any(tokens, |value| in_range(value, packet.flow.dst_port)),
                        family => {
                            let address = if next() == "saddr" { packet.flow.dst } else { packet.flow.src };
                            ipv4 == (family == "ip") && self.any(tokens, |value| holds(value, address))
                        }
                    },
                    other => panic!("ct {other}"),
                },
                other => panic!("{other}"),
            };
            if !matches {
                return None;
            }
        }
    }

    /// Whether any value of a list, a named set or a single value is the one.
    fn any<'a>(&self, tokens: &mut impl Iterator<Item = &'a str>, is: impl Fn(&str) -> bool) -> bool {
        match tokens.next().unwrap() {
            "{" => {
                let list: Vec<&str> = tokens.take_while(|word| *word != "}").collect();
                list.iter().any(|word| is(word.trim_end_matches(',')))
            }
            word => match word.strip_prefix('@') {
                Some(set) => self.sets[set].iter().any(|element| is(element)),
                None => is(word),
            },
        }
    }
}

fn holds(value: &str, address: IpAddr) -> bool {
    if let Some((first, last)) = value.split_once('-') {
        let (first, last): (IpAddr, IpAddr) = (first.parse().unwrap(), last.parse().unwrap());
        return first <= address && address <= last;
    }
    match value.parse::<Prefix>() {
        Ok(prefix) => prefix.contains(address),
        Err(_) => value.parse::<IpAddr>().unwrap() == address,
    }
}

fn in_range(value: &str, port: u16) -> bool {
    let (first, last) = value.split_once('-').unwrap_or((value, value));
    (first.parse().unwrap()..=last.parse().unwrap()).contains(&port)
}

/// Every packet must get the compiled policy's verdict on its flow, and from the same rule unless the flow is cached.
/// While labels are pending, only passing or not must agree.
fn check(
    set: &PolicySet,
    ruleset: &Ruleset,
    compiled: &CompiledPolicy,
    flow: FlowTuple,
    host_direction: HostDirection,
) {
    let (from, to) = match host_direction {
        HostDirection::ToHost => (EndClass::Member, EndClass::Host),
        HostDirection::ToContainer => (EndClass::Host, EndClass::Member),
    };
    let decision = compiled.decide(&flow, from, to);
    let outcome = match decision.action {
        FilterAction::Allow => PacketOutcome::Accept,
        FilterAction::Deny => PacketOutcome::Drop,
        FilterAction::Reject => PacketOutcome::Refuse,
    };
    let is_awaited = |address: IpAddr| AWAITED.iter().any(|awaited| awaited.parse() == Ok(address));
    if is_awaited(flow.src) || is_awaited(flow.dst) {
        for (state, direction) in [("new", "original"), ("established", "original"), ("established", "reply")] {
            let packet = Packet::of(flow, host_direction, state, direction);
            let (found, by) = ruleset.judge(&packet);
            assert_eq!(
                found == PacketOutcome::Accept,
                decision.allows(),
                "{packet:?} by {by}, not {decision:?}\n{set}"
            );
        }
        return;
    }
    let comment = match decision.by {
        DecidedBy::Rule(place) => match &set.rules[place as usize].options.name {
            Some(name) => format!("rule {} {name}", place + 1),
            None => format!("rule {}", place + 1),
        },
        DecidedBy::Default(_) => "default".to_owned(),
        DecidedBy::Gate(_) | DecidedBy::PodLabels(_) => "network policy".to_owned(),
        DecidedBy::Labels { .. } => panic!("a host knows the labels of its containers: {decision:?}"),
    };
    for (state, direction) in [("new", "original"), ("established", "original"), ("established", "reply")] {
        let packet = Packet::of(flow, host_direction, state, direction);
        let (found, by) = ruleset.judge(&packet);
        assert_eq!(found, outcome, "{packet:?} by {by}\n{set}");
        assert!(
            by == comment || (by.is_empty() && outcome == PacketOutcome::Accept),
            "{packet:?} by {by}, not {comment}\n{set}"
        );
    }
}

fn container_v4() -> impl Strategy<Value = IpAddr> {
    prop_oneof![2u8..8, 2u8..250].prop_map(|last| IpAddr::V4(Ipv4Addr::new(10, 42, 1, last)))
}

fn container_v6() -> impl Strategy<Value = IpAddr> {
    (2u16..8).prop_map(|last| IpAddr::V6(Ipv6Addr::new(0xfd42, 0, 0, 1, 0, 0, 0, last)))
}

/// An address of a container and one of the host.
fn pair() -> impl Strategy<Value = (IpAddr, IpAddr)> {
    let host_v4 = prop_oneof![Just("10.42.1.1"), Just(NIC), Just("172.17.0.1"), Just("10.42.2.1")];
    let host_v6 = prop_oneof![Just("fd42:0:0:1::1"), Just("2001:db8::1")];
    prop_oneof![
        (container_v4(), host_v4.prop_map(|text| text.parse().unwrap())),
        (container_v6(), host_v6.prop_map(|text| text.parse().unwrap())),
    ]
}

fn selector() -> impl Strategy<Value = Selector> {
    let near = prop_oneof![container_v4(), container_v6(), pair().prop_map(|(_, host)| host)];
    prop_oneof![
        3 => Just(Selector::Any),
        6 => (near, 0u8..=32).prop_map(|(ip, cut)| {
            let bits = if ip.is_ipv4() { 32 } else { 128 };
            Selector::Prefix(Prefix::truncating(ip, bits - cut).unwrap())
        }),
        1 => Just(Selector::Prefix("::/0".parse().unwrap())),
        2 => prop_oneof![Just("h1"), Just("h2"), Just("nobody")].prop_map(|name| Selector::Host(name.to_owned())),
        1 => Just(Selector::Label { key: "app".to_owned(), value: "web".to_owned() }),
    ]
}

fn options() -> impl Strategy<Value = RuleOptions> {
    (any::<bool>(), any::<bool>(), any::<bool>(), prop_oneof![Just(None), Just(Some("web.1".to_owned()))])
        .prop_map(|(log, count, audit, name)| RuleOptions { log, count, audit, name, ..RuleOptions::default() })
}

prop_compose! {
    fn rule()(
        action in prop_oneof![Just(FilterAction::Allow), Just(FilterAction::Deny), Just(FilterAction::Reject)],
        protocol in prop_oneof![
            Just(RuleProtocol::Any), Just(RuleProtocol::TCP), Just(RuleProtocol::UDP), Just(RuleProtocol::ICMP),
            Just(RuleProtocol::ICMPV6), Just(RuleProtocol::Number(132)),
        ],
        ports in proptest::collection::vec((1u16..60, 0u16..8), 0..4),
        from in selector(),
        to in selector(),
        options in options(),
    ) -> FilterRule {
        let range = |(first, more): (u16, u16)| PortRange::new(first, first + more).unwrap();
        let ports = if protocol.has_ports() { ports.into_iter().map(range).collect() } else { Vec::new() };
        FilterRule { action, protocol, ports, from, to, options }
    }
}

proptest! {
    #[test]
    fn every_packet_of_a_flow_fares_as_the_compiled_policy_says(
        rules in proptest::collection::vec(rule(), 0..40),
        default in prop_oneof![Just(DefaultPolicy::Open), Just(DefaultPolicy::Members), Just(DefaultPolicy::Deny)],
        flows in proptest::collection::vec(
            (pair(), any::<bool>(), prop_oneof![Just(1u8), Just(6), Just(17), Just(132)], 0u16..70), 1..60,
        ),
    ) {
        let set = PolicySet { default, rules };
        let compiled = compiled(&set);
        let ruleset = Ruleset::read(&script_of(&set));
        for ((container, host), opened_by_host, protocol, port) in flows {
            let (host_direction, src, dst) = if opened_by_host {
                (HostDirection::ToContainer, host, container)
            } else {
                (HostDirection::ToHost, container, host)
            };
            let protocol = if protocol == 1 && src.is_ipv6() { 58 } else { protocol };
            let dst_port = if matches!(protocol, 6 | 17) { port } else { 0 };
            let flow = FlowTuple { src, dst, protocol, src_port: 40_000, dst_port };
            check(&set, &ruleset, &compiled, flow, host_direction);
        }
    }
}

fn flow(src: &str, dst: &str, protocol: u8, dst_port: u16) -> FlowTuple {
    FlowTuple { src: src.parse().unwrap(), dst: dst.parse().unwrap(), protocol, src_port: 40_000, dst_port }
}

#[test]
fn what_no_rule_can_allow_opens_no_flow() {
    let ruleset = Ruleset::read(&script_of(&"allow any from any to any".parse().unwrap()));
    let new = |flow, host_direction| Packet::of(flow, host_direction, "new", "original");
    let outcome = |packet: Packet| ruleset.judge(&packet).0;
    let container = "10.42.1.4";
    assert_eq!(outcome(new(flow(container, NIC, 6, 22), HostDirection::ToHost)), PacketOutcome::Accept);
    for (src, dst, protocol) in [
        (container, "127.0.0.1", 6),
        (container, "169.254.169.254", 6),
        ("fd42:0:0:1::4", "fe80::1", 6),
        (container, NIC, 47),
        (container, NIC, 58),
        ("fd42:0:0:1::4", "fd42:0:0:1::1", 1),
    ] {
        assert_eq!(
            outcome(new(flow(src, dst, protocol, 0), HostDirection::ToHost)),
            PacketOutcome::Drop,
            "{src} {dst} {protocol}"
        );
    }
    assert_eq!(outcome(new(flow(NIC, "224.0.0.251", 17, 5353), HostDirection::ToContainer)), PacketOutcome::Drop);
    let tcp = new(flow(container, NIC, 6, 22), HostDirection::ToHost);
    assert_eq!(outcome(Packet { syn: false, ..tcp }), PacketOutcome::Drop, "a segment in mid-stream");
    assert_eq!(outcome(Packet { state: "invalid", ..tcp }), PacketOutcome::Drop);
    assert_eq!(outcome(Packet { state: "untracked", ..tcp }), PacketOutcome::Drop);
    let timestamp = new(flow(container, NIC, 1, 0), HostDirection::ToHost);
    assert_eq!(outcome(Packet { icmp: "timestamp-request", ..timestamp }), PacketOutcome::Drop);
}

#[test]
fn container_whose_labels_are_awaited_is_denied_what_its_labels_may_forbid() {
    let rules = "deny tcp/22 from app=web to any\nreject tcp from any to app=web\nallow tcp/23 from app=web to any\n\
                 allow tcp from any to any";
    let ruleset = Ruleset::read(&script_of(&rules.parse().unwrap()));
    let outcome = |src, dst, port, host_direction| {
        ruleset.judge(&Packet::of(flow(src, dst, 6, port), host_direction, "new", "original")).0
    };
    let (awaited, other) = (AWAITED[0], "10.42.1.7");
    assert_eq!(outcome(awaited, NIC, 22, HostDirection::ToHost), PacketOutcome::Drop);
    assert_eq!(outcome(awaited, NIC, 23, HostDirection::ToHost), PacketOutcome::Accept);
    assert_eq!(outcome(NIC, awaited, 80, HostDirection::ToContainer), PacketOutcome::Drop);
    assert_eq!(outcome(NIC, "10.42.1.4", 80, HostDirection::ToContainer), PacketOutcome::Refuse, "it has the label");
    assert_eq!(outcome(other, NIC, 22, HostDirection::ToHost), PacketOutcome::Accept);
    assert_eq!(outcome(NIC, other, 80, HostDirection::ToContainer), PacketOutcome::Accept);
}

#[test]
fn allowed_flow_is_known_in_both_directions_and_to_its_own_way_only() {
    let ruleset = Ruleset::read(&script_of(&"allow any from any to any".parse().unwrap()));
    let flow = flow("10.42.1.4", NIC, 6, 22);
    let by =
        |flow, host_direction, state, direction| ruleset.judge(&Packet::of(flow, host_direction, state, direction)).1;
    assert_eq!(by(flow, HostDirection::ToHost, "new", "original"), "rule 1");
    assert_eq!(by(flow, HostDirection::ToHost, "established", "reply"), "");
    assert_eq!(by(flow, HostDirection::ToHost, "established", "original"), "");
    assert_eq!(by(flow.reversed(), HostDirection::ToContainer, "established", "original"), "rule 1");
    assert_eq!(by(FlowTuple { src_port: 1, ..flow }, HostDirection::ToHost, "established", "reply"), "rule 1");
    assert_eq!(by(FlowTuple { src_port: 1, ..flow }, HostDirection::ToHost, "established", "original"), "");
}

#[test]
fn errors_pass_with_a_flow_from_containers_and_always_from_the_host() {
    let ruleset = Ruleset::read(&script_of(&"default deny".parse().unwrap()));
    let error = |hook, state| {
        let packet = Packet::of(flow("10.42.1.4", NIC, 1, 0), HostDirection::ToHost, state, "reply");
        ruleset.judge(&Packet { hook, icmp: "time-exceeded", ..packet }).0
    };
    assert_eq!(error("input", "related"), PacketOutcome::Accept);
    assert_eq!(error("input", "new"), PacketOutcome::Drop);
    assert_eq!(error("output", "related"), PacketOutcome::Accept);
    assert_eq!(error("output", "invalid"), PacketOutcome::Accept, "about a packet on its way to the TUN");
}

#[test]
fn rule_that_logs_does_so_once_for_a_flow_it_allows_and_for_each_packet_it_refuses() {
    let text = script_of(
        &"allow tcp/22 from 10.42.1.4 to any log name ssh\nreject tcp from any to any audit\ndeny udp from any to any"
            .parse()
            .unwrap(),
    );
    for expected in [
        "    meta l4proto 6 ct reply proto-src 22 ct original ip saddr 10.42.1.4/32 ct state new limit rate 10/second burst \
         20 packets log prefix \"overlayd rule 1 ssh allow: \" level info\n    meta l4proto 6 ct reply proto-src 22 ct \
         original ip saddr 10.42.1.4/32 counter goto allow_container_to_host comment \"rule 1 ssh\"\n",
        "    meta l4proto 6 limit rate 10/second burst 20 packets log prefix \"overlayd audit rule 2 reject: \" level \
         info\n    meta l4proto 6 counter goto refuse comment \"rule 2\"\n    meta l4proto 17 counter drop comment \
         \"rule 3\"\n",
    ] {
        assert!(text.contains(expected), "{expected}\nis missing in\n{text}");
    }
}

#[test]
fn equal_lists_are_one_set() {
    let set: PolicySet = "allow tcp/80,443 from any to app=web\nallow udp/443,80 from any to app=web".parse().unwrap();
    let text = script_of(&set);
    assert_eq!(text.matches("type inet_service; elements = { 80, 443 } }").count(), 1, "{text}");
    assert!(text.matches("ct reply proto-src @list").count() >= 2, "{text}");
}

#[test]
fn one_more_container_changes_as_much_of_a_long_policy_as_of_a_short_one_and_allowed_flows_are_forgotten() {
    let config = config(Path::new("/nowhere"));
    let text = |rules: u8, containers: u8| {
        let rules: Vec<String> = (0..rules).map(|n| format!("allow tcp/80 from app=a{} to any", n / 2)).collect();
        let labels = |n: u8| Arc::new(LabelSet::from([("app".to_owned(), format!("a{}", n / 3))]));
        let addresses = (0..containers).map(|n| (IpAddr::from([10, 42, 1, n + 2]), labels(n))).collect();
        let known = Known(AddressLabels::new([(None, Arc::new(HostLabels { addresses }))].into(), Vec::new()));
        script(&config, &HostPolicy::new(&rules.join("\n").parse().unwrap(), &known, &config.own_prefixes))
    };
    let changes =
        |rules, beside| crate::nft::parts::difference(&text(rules, beside), &text(rules, beside + 1)).unwrap();
    // The container is the first, second or third with its label.
    for nth in 0..3 {
        let (few, many) = (changes(32, 27 + nth), changes(250, 243 + nth));
        assert_eq!(few.lines().count(), many.lines().count(), "{few}\n{many}");
        assert!(many.contains("delete set inet overlay-host allowed4_container_to_host"), "{many}");
    }
}

#[test]
fn refusal_is_spelled_so_that_old_nft_reads_it() {
    let mut text = String::new();
    refusal(&mut text, &[]);
    assert!(text.contains("reject with icmpx type admin-prohibited"), "{text}");
}
