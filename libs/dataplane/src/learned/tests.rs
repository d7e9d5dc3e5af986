//! The table behind a real engine: what it believes, what it reads, how long it keeps it, and what it evicts.

use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, NamespaceSelector, PodSet, PolicyPeer, PolicyPorts, PolicyRule, PolicyTables,
    PolicyTier, RuleAction,
};
use proptest::prelude::*;

use super::pod_names::MAX_NAMES;
use super::reassembly::{MAX_BYTES, MAX_STREAMS};
use super::*;
use crate::testing::{ip, packet, prefix, tables};
use crate::{ConntrackSelector, Engine, EngineLimits, PacketTables, ReplyBuffer, Verdict};

const POD: &str = "10.42.1.5";
const POD_V6: &str = "fd42:0:0:1::5";
const NEIGHBOUR: &str = "10.42.1.6";
const DNS: &str = "10.42.1.53";
const WEB: &str = "192.0.2.1";
const NOTHING: [&str; 0] = [];
/// Close to the end of the sequence space, so that streams wrap around.
const INITIAL: u32 = u32::MAX - 20;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const FIN: u8 = 0x01;

/// A name on the wire. `|` stands for a dot inside a label.
fn name(text: &str) -> Vec<u8> {
    let labels = text.split('.').flat_map(|label| [vec![label.len() as u8], label.replace('|', ".").into_bytes()]);
    labels.flatten().chain([0]).collect()
}

/// A response. A record is its owner, its TTL, and an address or the target of a CNAME.
pub(crate) fn response(question: &str, records: &[(&str, u32, &str)]) -> Vec<u8> {
    let count = (records.len() as u16).to_be_bytes();
    let mut bytes = [&[0, 7, 0x81, 0x80, 0, 1][..], &count, &[0; 4], &name(question), &[0, 1, 0, 1]].concat();
    for (owner, ttl, value) in records {
        let (kind, data) = match value.parse() {
            Ok(IpAddr::V4(address)) => (1, address.octets().to_vec()),
            Ok(IpAddr::V6(address)) => (28, address.octets().to_vec()),
            Err(_) => (5, name(value)),
        };
        bytes.extend(if *owner == question { vec![0xc0, 12] } else { name(owner) });
        bytes.extend([&[0, kind, 0, 1][..], &ttl.to_be_bytes(), &[0, data.len() as u8], &data].concat());
    }
    bytes
}

fn simple(name: &str, address: &str) -> Vec<u8> {
    response(name, &[(name, 30, address)])
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}

fn udp_bytes(ports: [u16; 2], payload: &[u8]) -> Vec<u8> {
    let header = [ports[0], ports[1], payload.len() as u16 + 8, 1].map(u16::to_be_bytes);
    [header.as_flattened(), payload].concat()
}

fn udp((src, src_port): (&str, u16), (dst, dst_port): (&str, u16), payload: &[u8]) -> Vec<u8> {
    packet(src, dst, protocol::UDP, &udp_bytes([src_port, dst_port], payload))
}

fn tcp((src, src_port): (&str, u16), (dst, dst_port): (&str, u16), seq: u32, flags: u8, data: &[u8]) -> Vec<u8> {
    let ports = [src_port, dst_port].map(u16::to_be_bytes);
    let header = [ports.as_flattened(), &seq.to_be_bytes(), &[0, 0, 0, 1, 0x50, flags, 0xff, 0xff, 0, 0, 0, 0]];
    packet(src, dst, protocol::TCP, &[&header.concat(), data].concat())
}

fn pod(id: &str, addresses: &[&str]) -> LocalPod {
    LocalPod { id: id.to_owned(), addresses: addresses.iter().map(|address| ip(address)).collect() }
}

fn naming(pattern: &str) -> Arc<NetworkPolicySet> {
    let parties = vec![PolicyPeer::Domain(pattern.to_owned())];
    let rule = PolicyRule { name: String::new(), action: RuleAction::Accept, parties, ports: vec![PolicyPorts::All] };
    let subject = PodSet { namespaces: NamespaceSelector::Named("a".to_owned()), pods: LabelSelector::default() };
    let policy = KubernetesPolicy {
        tier: PolicyTier::Admin(1),
        subject,
        egress: Some(vec![rule]),
        ingress: None,
        audit: false,
        http: None,
    };
    let policies = [("names".to_owned(), Arc::new(policy))].into();
    Arc::new(NetworkPolicySet::compile(&PolicyTables { policies, ..PolicyTables::default() }))
}

struct Node {
    table: LearnedTable,
    engine: Engine,
    tables: PacketTables,
    now: Instant,
}

impl Node {
    fn new() -> Self {
        let now = Instant::now();
        let table = LearnedTable::new(now, Duration::from_secs(1000));
        let servers = [protocol::UDP, protocol::TCP].map(|protocol| (protocol, SocketAddr::new(ip(DNS), 53)));
        table.set_dns(TrustedDns { servers: servers.into(), service_ranges: vec![prefix("10.96.0.0/16")] });
        table.set_pods([pod("one", &[POD, POD_V6]), pod("two", &[NEIGHBOUR])].into());
        let engine = Engine::new(EngineLimits { conntrack_entries: 4096 }, [3; 16], now);
        Self { table, engine, tables: tables("default open"), now }
    }

    /// Takes a packet through the filter and shows it to the table, as a worker does.
    fn pass(&mut self, mut packet: Vec<u8>) {
        let (headers, len) = (Headers::parse(&packet).unwrap(), packet.len());
        let verdict =
            self.engine.outbound(&self.tables, &headers, &mut packet, len, 1, self.now, &mut ReplyBuffer::new());
        assert_eq!(verdict, Verdict::Deliver);
        self.show(&packet);
    }

    fn show(&self, packet: &[u8]) {
        let headers = &Headers::parse(packet).unwrap();
        if self.table.may_be_answer(headers) {
            let delivery = DeliveredPacket { headers, packet, segment_bytes: None };
            self.table.handle_delivery(&delivery, self.engine.conntrack(), self.now);
        }
    }

    fn exchange(&mut self, pod: &str, server: (&str, u16), answer: &[u8]) {
        self.pass(udp((pod, 4000), server, b"question"));
        self.pass(udp(server, (pod, 4000), answer));
    }

    fn tell(&mut self, answer: &[u8]) {
        self.exchange(POD, (DNS, 53), answer);
    }

    fn connect(&mut self, port: u16, server: (&str, u16)) {
        self.pass(tcp((POD, port), server, 0, SYN, &[]));
        self.pass(tcp(server, (POD, port), INITIAL, SYN | ACK, &[]));
    }

    fn send(&self, port: u16, offset: usize, flags: u8, data: &[u8]) {
        self.show(&tcp((DNS, 53), (POD, port), INITIAL.wrapping_add(1 + offset as u32), flags, data));
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        self.table.sweep(self.engine.conntrack(), self.now);
    }

    fn names_of(&self, pod: &str, address: &str, age: FlowAge) -> Vec<String> {
        let mut names = Vec::new();
        self.table.visit(ip(pod), ip(address), age, &mut |name| names.push(name.to_owned()));
        names.sort();
        names
    }

    fn names(&self, address: &str) -> Vec<String> {
        self.names_of(POD, address, FlowAge::Established)
    }

    fn held(&self) -> (usize, usize) {
        self.table.scope.read().by_address[&ip(POD)].lock().reassembly.size()
    }

    /// Tells the pod this many names below a domain, each with an address of its own.
    fn flood(&mut self, domain: &str, count: usize) {
        for number in 0..count {
            self.tell(&simple(&format!("n{number}.{domain}"), &format!("198.18.{}.{}", number / 256, number % 256)));
        }
    }
}

#[test]
fn answer_counts_for_both_addresses_of_the_pod_that_asked_and_for_no_other() {
    let mut node = Node::new();
    node.tell(&response("Web.Example", &[("wEB.example", 30, "2001:db8::1"), ("web.example", 30, "::ffff:192.0.2.1")]));
    assert_eq!(node.names_of(POD_V6, "2001:db8::1", FlowAge::New), ["web.example"]);
    assert_eq!(node.names_of(POD, WEB, FlowAge::New), ["web.example"]);
    assert_eq!(node.names_of(NEIGHBOUR, WEB, FlowAge::New), NOTHING);
}

#[test]
fn other_servers_other_ports_and_unasked_answers_teach_nothing() {
    let (mut node, answer) = (Node::new(), simple("web.example", WEB));
    for server in [(NEIGHBOUR, 53), ("198.51.100.53", 53), (DNS, 54)] {
        node.exchange(POD, server, &answer);
    }
    // The server opens this flow, and it stays the server's when the pod replies.
    node.pass(udp((DNS, 53), (POD, 4001), &answer));
    node.pass(udp((POD, 4001), (DNS, 53), b"question"));
    node.pass(udp((DNS, 53), (POD, 4001), &answer));
    assert_eq!(node.table.stats().entries, 0);
    node.tell(&answer);
    assert_eq!(node.names(WEB), ["web.example"]);
    node.table.set_dns(TrustedDns::default());
    assert!(!node.table.may_be_answer(&Headers::parse(&udp((DNS, 53), (POD, 4000), &answer)).unwrap()));
}

#[test]
fn chain_in_any_order_gives_its_addresses_to_all_its_names_and_other_records_are_ignored() {
    let mut node = Node::new();
    let records = [
        ("edge.cdn", 30, WEB),
        ("bank.example", 30, "192.0.2.2"),
        ("other.example", 30, "edge.cdn"),
        ("middle.cdn", 30, "EDGE.cdn"),
        ("web.example", 30, "middle.cdn"),
        ("edge.cdn", 30, "10.96.0.7"),
    ];
    node.tell(&response("web.example", &records));
    assert_eq!(node.names(WEB), ["edge.cdn", "middle.cdn", "web.example"]);
    assert_eq!(node.table.stats(), LearnedStats { entries: 3, learned: 3, evicted: 0 });
}

#[test]
fn loops_errors_queries_and_other_sections_teach_nothing() {
    let mut node = Node::new();
    node.tell(&response(
        "a.example",
        &[("a.example", 1, "b.example"), ("b.example", 1, "a.example"), ("b.example", 1, WEB)],
    ));
    // A query, an update, NXDOMAIN, and the record in the additional section.
    for edits in [&[(2, 0x01)][..], &[(2, 0xa8)], &[(3, 0x83)], &[(7, 0), (11, 1)]] {
        let mut answer = simple("web.example", WEB);
        edits.iter().for_each(|(at, byte)| answer[*at] = *byte);
        node.tell(&answer);
    }
    assert_eq!(node.table.stats().entries, 0);
}

#[test]
fn label_with_a_dot_is_no_name_but_the_chain_goes_on() {
    let mut node = Node::new();
    node.tell(&simple("evil|bank.example", WEB));
    assert_eq!(node.names(WEB), NOTHING);
    node.tell(&response("web.example", &[("web.example", 30, "a|b.cdn"), ("a|b.cdn", 30, WEB)]));
    assert_eq!(node.names(WEB), ["web.example"]);
}

#[test]
fn new_flows_need_the_lowest_ttl_of_the_chain_plus_the_grace() {
    let mut node = Node::new();
    node.tell(&response("web.example", &[("web.example", 10, "edge.cdn"), ("edge.cdn", 100, WEB)]));
    node.tell(&response("edge.cdn", &[("edge.cdn", 1 << 31, WEB)]));
    let mut after = |time| {
        node.now += time;
        node.table.handle_timeout(node.now);
        node.names_of(POD, WEB, FlowAge::New)
    };
    assert_eq!(after(GRACE + Duration::from_secs(10)), ["edge.cdn", "web.example"]);
    assert_eq!(after(Duration::from_secs(1)), ["edge.cdn"]);
    assert_eq!(after(Duration::from_secs(90)), NOTHING);
    assert_eq!(node.names(WEB).len(), 2);
}

#[test]
fn expired_entry_stays_for_an_hour_and_as_long_as_a_flow_lives() {
    let mut node = Node::new();
    node.tell(&response("web.example", &[("web.example", 0, WEB), ("web.example", 0, "192.0.2.2")]));
    node.connect(5000, (WEB, 443));
    node.pass(tcp((POD, 5000), (WEB, 443), 1, ACK, &[]).into_iter().enumerate().map(acknowledging).collect());
    node.wait(GRACE + RETENTION);
    assert_eq!(node.table.stats().entries, 2);
    node.wait(RETENTION);
    assert_eq!([node.names(WEB).len(), node.names("192.0.2.2").len()], [1, 0]);
    node.engine.kill(&ConntrackSelector::default());
    node.wait(Duration::from_secs(60));
    assert_eq!(node.table.stats().entries, 0);
}

/// Makes a segment over IPv4 acknowledge the SYN-ACK.
fn acknowledging((at, byte): (usize, u8)) -> u8 {
    at.checked_sub(28).and_then(|at| (INITIAL + 1).to_be_bytes().get(at).copied()).unwrap_or(byte)
}

#[test]
fn next_pod_with_an_address_inherits_nothing_and_the_others_keep_theirs() {
    let mut node = Node::new();
    for pod in [POD, NEIGHBOUR] {
        node.exchange(pod, (DNS, 53), &simple("web.example", WEB));
    }
    node.table.set_pods([pod("three", &[POD, POD_V6]), pod("two", &[NEIGHBOUR])].into());
    assert_eq!([POD, NEIGHBOUR].map(|pod| node.names_of(pod, WEB, FlowAge::Established).len()), [0, 1]);
}

#[test]
fn flood_evicts_neither_named_nor_used_entries_nor_those_of_another_pod() {
    let mut node = Node::new();
    node.table.set_policies(&naming("*.example"));
    node.exchange(NEIGHBOUR, (DNS, 53), &simple("idle.test", WEB));
    for (name, address) in [("web.example", WEB), ("used.test", "192.0.2.2"), ("idle.test", "192.0.2.3")] {
        node.tell(&simple(name, address));
    }
    node.pass(udp((POD, 5000), ("192.0.2.2", 443), b"x"));
    node.wait(Duration::from_secs(1));
    node.flood("flood.test", 2 * MAX_POD_ENTRIES);
    assert_eq!([WEB, "192.0.2.2", "192.0.2.3"].map(|address| node.names(address).len()), [1, 1, 0]);
    assert_eq!(node.names_of(NEIGHBOUR, WEB, FlowAge::New), ["idle.test"]);
    let LearnedStats { entries, learned, evicted } = node.table.stats();
    assert!(entries <= MAX_POD_ENTRIES + 1 && learned - evicted == entries as u64, "{entries} {learned} {evicted}");
}

#[test]
fn flood_of_named_entries_spares_a_flow_that_has_just_begun() {
    let mut node = Node::new();
    node.table.set_policies(&naming("*.example"));
    node.tell(&response("web.example", &[("web.example", 30, WEB), ("web.example", 30, "192.0.2.2")]));
    node.names_of(POD, WEB, FlowAge::New);
    node.flood("example", MAX_POD_ENTRIES);
    assert_eq!([WEB, "192.0.2.2"].map(|address| node.names(address).len()), [1, 0]);
}

#[test]
fn names_of_one_address_are_bounded_and_the_latest_is_in_force() {
    let mut node = Node::new();
    node.table.set_policies(&naming("*.example"));
    for number in 0..3 * MAX_NAMES {
        let name = format!("n{number}.example");
        node.tell(&simple(&name, WEB));
        let names = node.names_of(POD, WEB, FlowAge::New);
        assert!(names.contains(&name) && names.len() <= MAX_NAMES);
        assert_eq!(node.table.stats().entries, names.len());
    }
}

#[test]
fn pair_beyond_the_share_of_a_pod_evicts_others() {
    for (pods, share) in [(1, 4096), (128, 131_072 / 128)] {
        let mut node = Node::new();
        let others = (1..pods).map(|number: usize| pod(&number.to_string(), &[]));
        node.table.set_pods(others.chain([pod("one", &[POD, POD_V6])]).collect());
        node.flood("test", share);
        assert_eq!(node.table.stats().entries, share, "{pods} pods");
        node.tell(&simple("last.test", WEB));
        assert!(node.table.stats().entries <= share, "{pods} pods");
        assert_eq!(node.names(WEB), ["last.test"]);
    }
}

#[test]
fn more_pods_shrink_each_share() {
    let mut node = Node::new();
    node.flood("test", 1000);
    let others = (0..255).map(|number| pod(&number.to_string(), &[]));
    node.table.set_pods(others.chain([pod("one", &[POD, POD_V6])]).collect());
    node.wait(Duration::ZERO);
    assert!((1..=MAX_ENTRIES / 256).contains(&node.table.stats().entries));
}

#[test]
fn restored_table_keeps_the_times_and_refuses_what_is_no_name() {
    let (mut before, mut after) = (Node::new(), Node::new());
    before.tell(&simple("web.example", WEB));
    let mut saved = before.table.save();
    let bad = LearnedAddress { address: ip(WEB), name: ".example".into(), expires_s: u32::MAX };
    saved.values_mut().for_each(|entries| entries.push(bad.clone()));
    after.table = LearnedTable::new(after.now, Duration::from_secs(1030) + GRACE);
    after.table.restore(saved);
    assert_eq!(after.names_of(POD_V6, WEB, FlowAge::New), ["web.example"]);
    after.wait(Duration::from_secs(1));
    assert_eq!([after.names_of(POD, WEB, FlowAge::New).len(), after.names(WEB).len()], [0, 1]);
}

#[test]
fn connection_whose_start_was_not_seen_teaches_nothing() {
    let mut node = Node::new();
    node.pass(tcp((POD, 5000), (DNS, 53), 0, SYN, &[]));
    node.send(5000, 0, ACK, &framed(&simple("web.example", WEB)));
    assert_eq!(node.names(WEB), NOTHING);
}

#[test]
fn answer_inside_another_message_teaches_nothing() {
    let (mut node, inner) = (Node::new(), framed(&simple("web.example", WEB)));
    let outer = framed(&[&[0; 20], &inner[..]].concat());
    node.connect(5000, (DNS, 53));
    node.send(5000, 22, ACK, &inner);
    node.send(5000, 0, ACK, &outer[..22]);
    node.send(5000, 22, ACK, &inner);
    assert_eq!(node.names(WEB), NOTHING);
    node.send(5000, outer.len(), ACK | FIN, &inner);
    assert_eq!((node.names(WEB).len(), node.held()), (1, (0, 0)));
}

#[test]
fn unfinished_answers_are_bounded() {
    let mut node = Node::new();
    for port in 5000..5400 {
        node.connect(port, (DNS, 53));
        node.send(port, if port < 5100 { 60_000 } else { 1 }, ACK, b"x");
        assert!(node.held().0 <= MAX_STREAMS && node.held().1 <= MAX_BYTES);
    }
    node.send(5399, 0, ACK, &framed(&simple("web.example", WEB)));
    assert_eq!(node.names(WEB), ["web.example"]);
    node.wait(2 * RETENTION);
    assert_eq!(node.held(), (0, 0));
}

#[test]
fn fragmented_answer_counts_with_its_last_missing_piece_if_the_first_was_trusted() {
    for (port, names) in [(53, 1), (54, 0)] {
        let (mut node, datagram) = (Node::new(), udp_bytes([port, 4000], &simple("web.example", WEB)));
        node.pass(udp((POD, 4000), (DNS, port), b"question"));
        for range in [0..16, 32..datagram.len(), 16..32] {
            assert_eq!(node.names(WEB), NOTHING);
            let mut fragment = packet(DNS, POD, protocol::UDP, &datagram[range.clone()]);
            let more = if range.end < datagram.len() { 0x20 } else { 0 };
            fragment[6..8].copy_from_slice(&[more, range.start as u8 / 8]);
            node.show(&fragment);
        }
        assert_eq!(node.names(WEB).len(), names);
    }
}

proptest! {
    #[test]
    fn answers_over_tcp_count_exactly_when_the_pod_can_read_them(
        chunks in prop::collection::vec((0..150usize, 1..60usize), 0..30),
    ) {
        let addresses = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];
        let stream = addresses.map(|address| framed(&simple("web.example", address))).concat();
        let (mut node, mut has_come) = (Node::new(), vec![false; stream.len()]);
        node.connect(5000, (DNS, 53));
        for (start, len) in chunks.into_iter().chain([(0, stream.len())]) {
            let range = start.min(stream.len())..(start + len).min(stream.len());
            node.send(5000, range.start, if range.end == stream.len() { ACK | FIN } else { ACK }, &stream[range.clone()]);
            has_come[range].fill(true);
            let readable = has_come.iter().take_while(|it| **it).count() / (stream.len() / 3);
            prop_assert_eq!(node.table.stats().entries, readable);
        }
        prop_assert_eq!(node.held(), (0, 0));
    }

    #[test]
    fn damaged_answer_gives_only_proper_names(edits in prop::collection::vec((0..80usize, any::<u8>()), 1..5)) {
        let mut bytes = response("web.example", &[("web.example", 30, "edge.cdn"), ("edge.cdn", 30, WEB)]);
        for (at, byte) in edits {
            match bytes.get_mut(at) {
                Some(index) => *index = byte,
                None => bytes.truncate(byte.into()),
            }
        }
        let names = ParsedAnswer::parse(&bytes).map(|answer| answer.names).unwrap_or_default();
        prop_assert!(names.iter().all(|(name, _)| answer::is_name(name)));
    }
}
