//! Each stage of the packet path, run a fixed number of times over the same packets.
//!
//! `cargo lab stages` runs this under callgrind, reads the instructions that `counted` executed for each stage, and compares
//! them with `docs/results/stages.json`. Everything here is made from constants, so the counts are the same in every run.
//! On standard output: one line per stage, in the order they ran, with packets handled, allocations made, and the name.
//!
//! It fails when a stage allocates after its tables and buffers have their size.

#[path = "../tests/support/mod.rs"]
mod support;

use std::alloc::System;
use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::ExitCode;

use overlay_dataplane::{DropReason, Verdict};
use overlay_routing::fib::Fib;
use overlay_wire::gre::GreHeader;
use overlay_wire::icmp::{self, IcmpError};
use overlay_wire::ipip::{self, OUTER_TTL, OuterHeader};
use overlay_wire::offload::coalesce::{ChecksumTrust, CoalesceMode};
use overlay_wire::offload::{Coalescer, GsoKind, Segments, VnetHeader};
use overlay_wire::packet::{Headers, protocol};
use overlay_wire::{Mtu, Prefix, checksum, fragment, mss, ttl};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use support::{ACK, H2, Node, SYN, segment, udp};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// How often a stage's work is done while it is counted.
const ROUNDS: usize = 100;
/// Bytes of a TCP segment that fills an inner packet of 1,420 bytes.
const PAYLOAD: usize = 1380;
/// Segments of a full super-packet.
const SEGMENTS: usize = 45;
/// Routes of the large table.
const ROUTES: u32 = 100_000;

/// The function that callgrind counts, which it finds by name.
#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    for _ in 0..ROUNDS {
        work();
    }
}

/// The results of all stages.
#[derive(Default)]
struct Stages {
    allocations: usize,
}

impl Stages {
    /// Runs a stage whose `work` handles `packets` packets.
    fn run(&mut self, name: &str, packets: usize, mut work: impl FnMut()) {
        // Tables and buffers take their size.
        work();
        let region = Region::new(ALLOCATOR);
        counted(&mut work);
        let change = region.change();
        let allocations = change.allocations + change.reallocations;
        self.allocations += allocations;
        println!("{} {allocations} {name}", packets * ROUNDS);
    }
}

fn main() -> ExitCode {
    let mut stages = Stages::default();
    headers(&mut stages);
    exceptions(&mut stages);
    offloads(&mut stages);
    encapsulations(&mut stages);
    decisions(&mut stages);
    routes(&mut stages);
    // The counter itself works.
    let region = Region::new(ALLOCATOR);
    black_box(vec![1]);
    assert_eq!(region.change().allocations, 1, "the allocation counter counts nothing");
    if stages.allocations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn tcp_v4(len: usize) -> Vec<u8> {
    segment("10.42.1.5", 40_000, "10.42.2.5", 80, ACK, 1, 1, len)
}

fn tcp_v6(len: usize) -> Vec<u8> {
    segment("fd42:0:0:1::5", 40_000, "fd42:0:0:2::5", 80, ACK, 1, 1, len)
}

fn parse(packet: &[u8]) -> Headers {
    Headers::parse(packet).expect("a valid packet")
}

fn headers(stages: &mut Stages) {
    let (v4, v6) = (tcp_v4(PAYLOAD), tcp_v6(PAYLOAD));
    stages.run("parse, IPv4", 1, || assert!(black_box(parse(black_box(&v4))).is_ipv4()));
    stages.run("parse, IPv6", 1, || assert!(!black_box(parse(black_box(&v6))).is_ipv4()));
    let headers = parse(&v4);
    stages.run("verify a checksum over 1,420 bytes", 1, || {
        assert!(checksum::verify_transport(black_box(&v4), black_box(&headers)));
    });
    let mut packet = v4.clone();
    stages.run("update a checksum", 1, || {
        let mut headers = headers;
        assert!(ttl::decrement(black_box(&mut packet), &mut headers));
        // There are fewer hops than rounds.
        packet[8] = headers.ttl + 1;
    });
}

/// The stages that few packets of a flow reach, if any.
fn exceptions(stages: &mut Stages) {
    // A SYN with the option for the largest segment, 1460: one more word of header.
    let mut syn = segment("10.42.1.5", 40_000, "10.42.2.5", 80, SYN, 1, 0, 4);
    syn[32] = 0x60;
    syn[40..44].copy_from_slice(&[2, 4, 1460_u16.to_be_bytes()[0], 1460_u16.to_be_bytes()[1]]);
    let headers = parse(&syn);
    checksum::fill_transport(&mut syn, &headers);
    stages.run("clamp the largest segment", 1, || {
        assert!(mss::clamp(black_box(&mut syn), &headers, 1300));
        syn[42..44].copy_from_slice(&1460_u16.to_be_bytes());
    });
    let packet = tcp_v4(PAYLOAD);
    let headers = parse(&packet);
    let mut out = vec![0; 1500];
    stages.run("answer with an ICMP error", 1, || {
        let error = IcmpError::TooBig { mtu: 1280 };
        assert!(icmp::build_error(black_box(&packet), &headers, headers.dst, error, &mut out) > 0);
    });
    let mut packet = packet;
    // May be fragmented.
    packet[6] = 0;
    let headers = parse(&packet);
    stages.run("cut a packet into two fragments", 1, || {
        let mut chunks = 0;
        let cut = fragment::split(black_box(&packet), &headers, Mtu::IPV6_MIN, &mut out, |chunk| {
            black_box(chunk);
            chunks += 1;
        });
        assert!(cut.is_ok() && chunks == 2);
    });
}

fn offloads(stages: &mut Stages) {
    for (name, packet, gso) in [
        ("segment a super-packet, IPv4", tcp_v4(PAYLOAD * SEGMENTS), GsoKind::TcpV4),
        ("segment a super-packet, IPv6", tcp_v6(PAYLOAD * SEGMENTS), GsoKind::TcpV6),
    ] {
        let headers = parse(&packet);
        let vnet = VnetHeader { needs_checksum: true, gso, gso_size: PAYLOAD as u16, ..VnetHeader::default() };
        let mut out = vec![0; 1500];
        stages.run(name, SEGMENTS, || {
            let segments = Segments::new(black_box(&packet), &headers, &vnet).expect("a super-packet");
            assert_eq!(segments.count(), SEGMENTS);
            for index in 0..SEGMENTS {
                black_box(segments.emit(index, black_box(&mut out)));
            }
        });
    }
    let len = tcp_v4(PAYLOAD).len();
    let arena: Vec<u8> = (0..SEGMENTS as u32)
        .flat_map(|n| segment("10.42.1.5", 40_000, "10.42.2.5", 80, ACK, 1 + n * PAYLOAD as u32, 1, PAYLOAD))
        .collect();
    for (name, trust) in
        [("coalesce segments", ChecksumTrust::Authenticated), ("verify and coalesce", ChecksumTrust::Unverified)]
    {
        let (mut arena, mut coalescer) = (arena.clone(), Coalescer::new());
        // The super-packet's header takes the place of the first segment's.
        let first = arena[..len].to_vec();
        stages.run(name, SEGMENTS, || {
            arena[..len].copy_from_slice(&first);
            coalescer.clear();
            for start in (0..arena.len()).step_by(len) {
                let headers = parse(&arena[start..start + len]);
                coalescer.push(&arena, start, &headers, 1, CoalesceMode::Tcp, trust);
            }
            let [joined] = coalescer.entries() else { panic!("the segments were not joined") };
            black_box(joined.finish(&mut arena));
        });
    }
}

fn encapsulations(stages: &mut Stages) {
    let inner = tcp_v4(PAYLOAD);
    let header = GreHeader { protocol: 0x0800, key: Some(7), sequence: None, checksum: false };
    let mut packet = vec![0; header.buffer_len()];
    packet.extend_from_slice(&inner);
    stages.run("build a GRE header", 1, || assert!(black_box(&header).emit(black_box(&mut packet)).is_some()));
    stages.run("strip a GRE header", 1, || {
        let (header, payload) = GreHeader::parse(black_box(&packet)).expect("a GRE header");
        assert!(header.check_key(Some(7)).is_ok() && header.check_payload(payload).is_ok());
    });
    let (src, dst) = ("192.0.2.1".parse().expect("an address"), "192.0.2.2".parse().expect("an address"));
    let payload_len = inner.len() as u16;
    let outer = OuterHeader { src, dst, protocol: protocol::IPV4, tos: 0, ttl: OUTER_TTL, payload_len };
    let mut packet = vec![0; outer.buffer_len()];
    packet.extend_from_slice(&inner);
    stages.run("build an IPIP header", 1, || assert!(black_box(&outer).emit(black_box(&mut packet)).is_some()));
    stages.run("strip an IPIP header", 1, || {
        let (outer, payload) = OuterHeader::parse_ipv4(black_box(&packet)).expect("an outer header");
        assert!(ipip::check_inner(outer.protocol, payload).is_ok());
    });
}

fn decisions(stages: &mut Stages) {
    let mut node = Node::new(100, 100);
    let (mut v4, mut v6) = (node.connect(1), node.connect_v6(1));
    stages.run("decide, established flow, IPv4", 1, || assert_eq!(node.forward(&mut v4), Verdict::Forward(H2)));
    stages.run("decide, established flow, IPv6", 1, || assert_eq!(node.forward(&mut v6), Verdict::Forward(H2)));
    for (name, rules) in [("refuse a new flow, 10 rules", 10), ("refuse a new flow, 10,000 rules", 10_000)] {
        let mut node = Node::new(rules, 100);
        let mut packet = udp("10.42.1.5", 1, "10.42.2.5", 9);
        stages.run(name, 1, || assert_eq!(node.out(&mut packet), Verdict::Drop(DropReason::PolicyDeny)));
    }
    for (name, policies) in [("admit a new flow, 10 policies", 10), ("admit a new flow, 10,000 policies", 10_000)] {
        let mut node = Node::with_policies(policies);
        let syn = |port: usize| segment("10.42.1.5", 1000 + port as u16, "10.42.2.5", 80, SYN, 1, 0, 0);
        let mut packets: Vec<_> = (0..=ROUNDS).map(syn).collect();
        let mut next = packets.iter_mut();
        stages.run(name, 1, || assert_eq!(next.next().map(|syn| node.out(syn)), Some(Verdict::Forward(H2))));
    }
}

fn routes(stages: &mut Stages) {
    // Spread over 24 bits, so that neighbours in the table are none in the order of lookups.
    let spread = |n: u32| n.wrapping_mul(2_654_435_761) >> 8;
    let v4 = |n: u32| IpAddr::V4(Ipv4Addr::from(spread(n) << 8));
    let v6 = |n: u32| IpAddr::V6(Ipv6Addr::from(0xfd42_u128 << 112 | u128::from(spread(n)) << 64));
    let table = |address: &dyn Fn(u32) -> IpAddr, len: u8| {
        Fib::build((0..ROUTES).map(|n| (Prefix::truncating(address(n), len).expect("a length that fits"), n)).collect())
    };
    for (name, fib, address) in [
        ("look up one of 100,000 routes, IPv4", table(&v4, 24), &v4 as &dyn Fn(u32) -> IpAddr),
        ("look up one of 100,000 routes, IPv6", table(&v6, 64), &v6),
    ] {
        let ips: Vec<IpAddr> = (0..100).map(|n| address(n * 97)).collect();
        stages.run(name, ips.len(), || {
            for ip in &ips {
                assert!(black_box(fib.lookup(black_box(*ip))).is_some());
            }
        });
    }
}
