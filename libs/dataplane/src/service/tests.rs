//! Packets through virtual addresses and the whole packet path.

mod copy;
mod kubernetes;
mod limits;
mod mesh;
mod networks;
mod outliers;
mod sctp;
mod unsaved;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use overlay_wire::icmp::{IcmpError, QuotedPacket, build_error};
use overlay_wire::packet::{Headers, protocol};
use overlay_wire::rewrite::ChecksumState;
use overlay_wire::service::ServiceLimits;
use overlay_wire::{Prefix, checksum};

use super::*;
use crate::reason::DropReason;
use crate::testing::*;
use crate::verdict::Verdict;

const CLIENT: &str = "10.42.1.5";
const VIP: &str = "10.96.0.1";
/// The host's service address.
const MASK: &str = "10.42.1.2";

/// A host with a service `web` at port 80 over each protocol.
struct Host {
    world: World,
    services: ServiceTable,
    translator: NatTranslator,
    states: Vec<Arc<BackendState>>,
    /// The block of a bridge that the backends are on.
    bridged: Option<Prefix>,
}

fn at(text: &str) -> SocketAddr {
    text.parse().expect("an address in a test")
}

impl Host {
    fn new(backends: &[&str], options: &FrontendOptions) -> Self {
        let world = World::new("allow any from any to any");
        let translator = NatTranslator::new(16_000, [3; 16], world.now - Duration::from_secs(1000));
        let states = backends.iter().map(|_| Arc::new(BackendState::default())).collect();
        let mut host = Self { world, services: ServiceTable::default(), translator, states, bridged: None };
        host.serve(backends, options, &[], 1);
        host
    }

    /// Swaps the services; `draining` are indexes into `backends`.
    fn serve(&mut self, backends: &[&str], options: &FrontendOptions, draining: &[usize], revision: u64) {
        let backends: Vec<Backend> = backends
            .iter()
            .enumerate()
            .map(|(index, address)| Backend {
                id: format!("web-{index}").into(),
                address: at(address),
                weight: 1,
                draining: draining.contains(&index),
                drained_at: 0,
                bridged: self.bridged,
                host: Some(ip("10.42.2.1")),
                state: Arc::clone(&self.states[index]),
            })
            .collect();
        let frontend = |kind| {
            let state = Arc::new(FrontendState::default());
            let vip = at(&format!("{VIP}:80"));
            Arc::new(Frontend::new("web".into(), vip, kind, options, backends.clone(), state))
        };
        let frontends = vec![frontend(protocol::TCP), frontend(protocol::UDP), frontend(protocol::SCTP)];
        self.services = ServiceTable::new(vec![prefix("10.96.0.0/16")], vec![ip(MASK)], frontends, revision);
    }

    /// Drains the first backend until then.
    fn serve_until(&mut self, backends: &[&str], drained_at: u64) {
        let revision = self.services.revision + 1;
        let states = &self.states;
        let all = backends.iter().enumerate().map(|(index, address)| Backend {
            id: format!("web-{index}").into(),
            address: at(address),
            weight: 1,
            draining: true,
            drained_at,
            bridged: None,
            host: Some(ip("10.42.2.1")),
            state: Arc::clone(&states[index]),
        });
        let vip = at(&format!("{VIP}:80"));
        let options = FrontendOptions::default();
        let frontend = Frontend::new("web".into(), vip, protocol::TCP, &options, all.collect(), Arc::default());
        self.services =
            ServiceTable::new(vec![prefix("10.96.0.0/16")], vec![ip(MASK)], vec![Arc::new(frontend)], revision);
    }

    fn context(&self) -> NatContext<'_> {
        NatContext { tables: &self.world.tables, services: &self.services, conntrack: self.world.engine.conntrack() }
    }

    fn forward(&mut self, packet: &mut [u8]) -> ForwardOutcome {
        let headers = Headers::parse(packet).expect("a valid packet");
        let outcome =
            self.translator.forward(self.context(), &headers, packet, ChecksumState::Complete, self.world.now);
        if outcome == ForwardOutcome::Translated {
            check(packet);
        }
        outcome
    }

    fn backward(&mut self, packet: &mut [u8]) -> BackwardOutcome {
        let headers = Headers::parse(packet).expect("a valid packet");
        let back =
            self.translator.backward(self.context(), &headers, packet, ChecksumState::Complete, false, self.world.now);
        if back == BackwardOutcome::Translated {
            check(packet);
        }
        back
    }

    /// Sends a SYN through translation and filter; the backend it goes to.
    fn connect(&mut self, port: u16) -> SocketAddr {
        let mut syn = segment(CLIENT, port, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(self.forward(&mut syn), ForwardOutcome::Translated);
        let headers = Headers::parse(&syn).expect("a packet");
        assert!(matches!(self.world.out(&mut syn), Verdict::Forward(_)));
        SocketAddr::new(headers.dst, headers.ports().expect("ports").1)
    }

    /// The backend's answer to it; what the client gets.
    fn answer(&mut self, backend: SocketAddr, port: u16, flags: u8) -> (BackwardOutcome, Vec<u8>) {
        let from = backend.ip().to_string();
        let mut packet = segment(&from, backend.port(), CLIENT, port, flags, 5000, 1001, 0);
        assert_eq!(self.world.from(H2, &mut packet), Verdict::Deliver);
        let back = self.backward(&mut packet);
        (back, packet)
    }

    fn advance(&mut self, by: Duration) {
        self.world.now += by;
    }
}

/// Both checksums are right.
fn check(packet: &[u8]) {
    let headers = Headers::parse(packet).expect("a valid packet");
    assert!(checksum::verify_ipv4_header(packet, &headers) && checksum::verify_transport(packet, &headers));
}

fn ends(packet: &[u8]) -> (SocketAddr, SocketAddr) {
    let headers = Headers::parse(packet).expect("a valid packet");
    let (src, dst) = headers.ports().expect("ports");
    (SocketAddr::new(headers.src, src), SocketAddr::new(headers.dst, dst))
}

fn with(algorithm: BalancingAlgorithm) -> FrontendOptions {
    FrontendOptions { algorithm, ..FrontendOptions::default() }
}

const TWO: [&str; 2] = ["10.42.2.5:8080", "10.42.2.6:8080"];

#[test]
fn connection_goes_to_a_backend_and_comes_back_from_the_virtual_address() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    let second = host.connect(1001);
    assert_ne!(first, second);
    assert!(TWO.contains(&first.to_string().as_str()));
    let (back, packet) = host.answer(first, 1000, SYN | ACK);
    assert_eq!(back, BackwardOutcome::Translated);
    assert_eq!(ends(&packet), (at("10.96.0.1:80"), at("10.42.1.5:1000")));
    // Later segments follow; data both ways.
    let mut data = segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 400);
    assert_eq!(host.forward(&mut data), ForwardOutcome::Translated);
    assert_eq!(ends(&data).1, first);
    assert_eq!(host.world.out(&mut data), Verdict::Forward(H2));
    // The same backend, spoken to directly, is not disturbed.
    let mut direct = segment("10.42.2.5", 8080, CLIENT, 2000, SYN | ACK, 1, 1, 0);
    assert_eq!(host.backward(&mut direct), BackwardOutcome::Direct);
    let active: u32 = host.states.iter().map(|state| state.active.load(Ordering::Relaxed)).sum();
    assert_eq!((active, host.translator.len()), (2, 2));
}

#[test]
fn flows_end_when_both_sides_are_done_and_their_port_can_be_used_again() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    host.answer(first, 1000, SYN | ACK);
    assert_eq!(host.forward(&mut segment(CLIENT, 1000, VIP, 80, FIN | ACK, 1001, 5001, 0)), ForwardOutcome::Translated);
    let from = first.ip().to_string();
    let mut fin = segment(&from, 8080, CLIENT, 1000, FIN | ACK, 5001, 1002, 0);
    assert_eq!(host.backward(&mut fin), BackwardOutcome::Translated);
    assert_eq!(host.forward(&mut segment(CLIENT, 1000, VIP, 80, ACK, 1002, 5002, 0)), ForwardOutcome::Translated);
    // The next connection from the same port is a new flow.
    let mut again = segment(CLIENT, 1000, VIP, 80, SYN, 90_000, 0, 0);
    assert_eq!(host.forward(&mut again), ForwardOutcome::Translated);
    assert_ne!(ends(&again).1, first);
    assert_eq!(host.translator.len(), 1);
    // An opening flow is given up after 30 s, and looking for others is enough to end it.
    host.advance(Duration::from_secs(31));
    for _ in 0..10 {
        host.translator.expire(host.world.now);
    }
    assert!(host.translator.is_empty());
    assert!(host.states.iter().all(|state| state.active.load(Ordering::Relaxed) == 0));
}

#[test]
fn connection_lasts_as_long_without_a_packet_as_a_straight_one() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let backends = [1000, 1001].map(|port| {
        let backend = host.connect(port);
        host.answer(backend, port, SYN | ACK);
        backend
    });
    host.advance(Duration::from_secs(23 * 3600));
    host.translator.expire(host.world.now);
    // The server has something to say after all.
    let mut data = segment(&backends[0].ip().to_string(), 8080, CLIENT, 1000, ACK, 5001, 1001, 9);
    assert_eq!(host.backward(&mut data), BackwardOutcome::Translated);
    host.advance(Duration::from_secs(2 * 3600));
    host.translator.expire(host.world.now);
    assert_eq!(host.translator.len(), 1, "the other one was silent for more than a day");
    // One end is done, and the other one has an hour for its answer.
    assert_eq!(host.forward(&mut segment(CLIENT, 1000, VIP, 80, FIN | ACK, 1001, 5010, 0)), ForwardOutcome::Translated);
    host.advance(Duration::from_secs(3601));
    host.translator.expire(host.world.now);
    assert!(host.translator.is_empty());
}

#[test]
fn refused_connect_moves_to_another_backend_and_the_client_sees_nothing() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    let (back, _) = host.answer(first, 1000, RST | ACK);
    let BackwardOutcome::Retry(mut syn) = back else { panic!("{back:?}") };
    assert_eq!(ends(&syn), (at("10.42.1.5:1000"), at("10.96.0.1:80")));
    assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
    let second = ends(&syn).1;
    assert_ne!(second, first);
    assert!(matches!(host.world.out(&mut syn), Verdict::Forward(_)));
    let (back, packet) = host.answer(second, 1000, SYN | ACK);
    assert_eq!(back, BackwardOutcome::Translated);
    assert_eq!(ends(&packet).0, at("10.96.0.1:80"));
    // A reset after the handshake is the client's to see.
    let mut reset = segment(&second.ip().to_string(), 8080, CLIENT, 1000, RST, 5001, 0, 0);
    assert_eq!(host.backward(&mut reset), BackwardOutcome::Translated);
}

#[test]
fn refusal_of_every_backend_reaches_the_client() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    let BackwardOutcome::Retry(mut syn) = host.answer(first, 1000, RST | ACK).0 else { panic!("no other backend") };
    host.forward(&mut syn);
    let second = ends(&syn).1;
    host.world.out(&mut syn);
    let (back, packet) = host.answer(second, 1000, RST | ACK);
    assert_eq!(back, BackwardOutcome::Translated);
    assert_eq!(ends(&packet).0, at("10.96.0.1:80"));
}

#[test]
fn silent_backend_is_left_when_the_client_asks_again() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    // A copy at once is not a sign of silence.
    assert_eq!(host.connect(1000), first);
    host.advance(Duration::from_secs(1));
    assert_ne!(host.connect(1000), first);
    // The late answer of the one that was left does not appear as the virtual address.
    let from = first.ip().to_string();
    let mut late = segment(&from, 8080, CLIENT, 1000, SYN | ACK, 5000, 1001, 0);
    assert_eq!(host.backward(&mut late), BackwardOutcome::Direct);
}

#[test]
fn backend_that_fails_again_and_again_gets_no_flows_for_a_while_and_one_always_stays() {
    let three = ["10.42.2.5:8080", "10.42.2.6:8080", "10.42.2.7:8080"];
    let outlier = OutlierSettings { max_percent: 100, ..OutlierSettings::default() };
    let options = FrontendOptions {
        algorithm: BalancingAlgorithm::RoundRobin,
        outlier,
        retries: 0,
        ..FrontendOptions::default()
    };
    let mut host = Host::new(&three, &options);
    let refuse = |host: &mut Host, ports: std::ops::Range<u16>, bad: &dyn Fn(SocketAddr) -> bool| {
        ports
            .filter(|port| {
                let backend = host.connect(*port);
                host.answer(backend, *port, if bad(backend) { RST | ACK } else { SYN | ACK });
                bad(backend)
            })
            .count()
    };
    let bad = |backend: SocketAddr| backend == at("10.42.2.5:8080");
    assert_eq!(refuse(&mut host, 1000..1040, &bad), 3);
    host.advance(Duration::from_millis(10_001));
    assert_eq!(refuse(&mut host, 1100..1130, &bad), 3, "back on trial, and out again");
    assert_eq!(refuse(&mut host, 1150..1170, &|_| true), 20, "one is always there");
    let now = host.translator.now_ms(host.world.now);
    assert_eq!(host.states.iter().filter(|state| state.is_ejected(now)).count(), 2);
}

#[test]
fn what_leads_nowhere_is_refused_with_its_reason() {
    let mut host = Host::new(&[], &FrontendOptions::default());
    let refused = |reason| ForwardOutcome::Refused(reason);
    let mut syn = segment(CLIENT, 1000, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut syn), refused(DropReason::NoBackend));
    let mut other = segment(CLIENT, 1000, VIP, 81, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut other), refused(DropReason::NoService));
    assert_eq!(host.forward(&mut icmp(CLIENT, VIP, 8, 0, 1, &[])), refused(DropReason::NoService));
    let mut host = Host::new(&TWO, &FrontendOptions::default());
    let mut middle = segment(CLIENT, 1000, VIP, 80, ACK, 1000, 1, 10);
    assert_eq!(host.forward(&mut middle), refused(DropReason::TcpNoFlow));
    // From nobody of this host.
    let mut foreign = segment("10.42.2.9", 1000, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut foreign), ForwardOutcome::Dropped(DropReason::SpoofedSource));
    assert!(host.translator.is_empty());
    let mut plain = segment(CLIENT, 1000, "10.42.2.5", 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut plain), ForwardOutcome::Direct);
}

#[test]
fn draining_backend_keeps_its_flows_and_one_that_is_gone_does_not() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let (first, second) = (host.connect(1000), host.connect(1001));
    host.answer(first, 1000, SYN | ACK);
    host.answer(second, 1001, SYN | ACK);
    let index = TWO.iter().position(|address| at(address) == first).expect("one of the two");
    host.serve(&TWO, &with(BalancingAlgorithm::RoundRobin), &[index], 2);
    let mut data = segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 10);
    assert_eq!(host.forward(&mut data), ForwardOutcome::Translated);
    assert!((2000..2020).all(|port| host.connect(port) == second));
    // Now it leaves for good.
    let rest = [TWO[1 - index]];
    assert_eq!(host.answer(first, 1000, ACK).0, BackwardOutcome::Translated);
    host.serve(&rest, &with(BalancingAlgorithm::RoundRobin), &[], 3);
    assert_eq!(host.answer(first, 1000, ACK).0, BackwardOutcome::Dropped(DropReason::BackendGone));
    assert_eq!(host.answer(second, 1001, ACK).0, BackwardOutcome::Translated);
    let mut data = segment(CLIENT, 1000, VIP, 80, ACK, 1011, 5001, 10);
    assert_eq!(host.forward(&mut data), ForwardOutcome::Refused(DropReason::BackendGone));
    let mut data = segment(CLIENT, 1001, VIP, 80, ACK, 1001, 5001, 10);
    assert_eq!(host.forward(&mut data), ForwardOutcome::Translated);
}

#[test]
fn datagrams_find_another_backend_at_once_and_fragments_stay_together() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let mut datagram = udp(CLIENT, 1000, VIP, 80, 100);
    assert_eq!(host.forward(&mut datagram), ForwardOutcome::Translated);
    let first = ends(&datagram).1;
    let rest: Vec<&str> = TWO.into_iter().filter(|address| at(address) != first).collect();
    host.serve(&rest, &with(BalancingAlgorithm::RoundRobin), &[], 2);
    let mut datagram = udp(CLIENT, 1000, VIP, 80, 100);
    assert_eq!(host.forward(&mut datagram), ForwardOutcome::Translated);
    assert_eq!(ends(&datagram).1, at(rest[0]));

    let fragment = |offset: u16, more: bool| {
        let bytes = udp_bytes(1000, 80, 1000);
        let part = if offset == 0 { &bytes[..504] } else { &bytes[504..] };
        let mut packet = fragment_v4(77, offset, more, protocol::UDP, part);
        packet[16..20].copy_from_slice(&[10, 96, 0, 1]);
        checksum::fill_ipv4_header(&mut packet, 20);
        packet
    };
    // Its first one has not been seen: nobody knows where it goes.
    assert_eq!(host.forward(&mut fragment(504, false)), ForwardOutcome::Dropped(DropReason::FragmentRefused));
    let (mut first, mut later) = (fragment(0, true), fragment(504, false));
    assert_eq!(host.forward(&mut first), ForwardOutcome::Translated);
    assert_eq!(host.forward(&mut later), ForwardOutcome::Translated);
    let to = |packet: &[u8]| Headers::parse(packet).expect("a packet").dst;
    assert_eq!((to(&first), to(&later)), (at(rest[0]).ip(), at(rest[0]).ip()));
}

/// A datagram to the service in two fragments.
fn fragments(id: u16) -> [Vec<u8>; 2] {
    let bytes = udp_bytes(1000, 80, 1000);
    [(0, true, &bytes[..504]), (504, false, &bytes[504..])].map(|(offset, more, part)| {
        let mut packet = fragment_v4(id, offset, more, protocol::UDP, part);
        packet[16..20].copy_from_slice(&[10, 96, 0, 1]);
        checksum::fill_ipv4_header(&mut packet, 20);
        packet
    })
}

#[test]
fn thousands_of_datagrams_pass_in_fragments_and_no_source_takes_the_room_of_all() {
    let mut host = Host::new(&TWO, &FrontendOptions::default());
    for id in 0..10_000 {
        for mut fragment in fragments(id) {
            assert_eq!(host.forward(&mut fragment), ForwardOutcome::Translated, "datagram {id}");
        }
        host.advance(Duration::from_micros(500));
    }
    // One that the last has overtaken.
    let [_, late] = fragments(9999);
    host.advance(Duration::from_millis(50));
    assert_eq!(host.forward(&mut late.clone()), ForwardOutcome::Translated);
    host.advance(Duration::from_millis(50));
    assert_eq!(host.forward(&mut late.clone()), ForwardOutcome::Dropped(DropReason::FragmentRefused));

    for id in 10_000..20_000 {
        let [mut first, _] = fragments(id);
        assert_eq!(host.forward(&mut first), ForwardOutcome::Translated);
    }
    for mut fragment in fragments(1) {
        fragment[12..16].copy_from_slice(&[10, 42, 1, 6]);
        checksum::fill_ipv4_header(&mut fragment, 20);
        assert_eq!(host.forward(&mut fragment), ForwardOutcome::Translated, "of another container");
    }
}

#[test]
fn datagrams_leave_a_backend_that_says_that_nobody_takes_them() {
    let mut host = Host::new(&TWO, &FrontendOptions::default());
    let send = |host: &mut Host| {
        let mut datagram = udp(CLIENT, 1000, VIP, 80, 40);
        assert_eq!(host.forward(&mut datagram), ForwardOutcome::Translated);
        (ends(&datagram).1, datagram)
    };
    // Where the next one goes after an error about the last.
    let next = |host: &mut Host, from: IpAddr, error: IcmpError| {
        let ((_, datagram), mut bytes) = (send(host), [0; 576]);
        let len = build_error(&datagram, &Headers::parse(&datagram).expect("a packet"), from, error, &mut bytes);
        let packet = &mut bytes[..len];
        assert_eq!(host.backward(packet), BackwardOutcome::Translated, "the client hears of it");
        let quote = QuotedPacket::parse(packet, &Headers::parse(packet).expect("a packet")).expect("a quote");
        assert_eq!((quote.src, quote.dst), (ip(CLIENT), ip(VIP)));
        send(host).0
    };
    let (first, _) = send(&mut host);
    let mut answer = udp(&first.ip().to_string(), first.port(), CLIENT, 1000, 100);
    assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated);
    assert_eq!(next(&mut host, first.ip(), IcmpError::AdminProhibited), first, "others may reach it");
    for neighbour in ["10.42.2.66", "10.42.3.1"] {
        assert_eq!(next(&mut host, ip(neighbour), IcmpError::PortUnreachable), first, "{neighbour} speaks for itself");
    }
    let second = next(&mut host, first.ip(), IcmpError::PortUnreachable);
    assert_ne!(second, first);
    let failures = host.states.iter().map(|state| state.failures.load(Ordering::Relaxed));
    assert_eq!(failures.sum::<u32>(), 1);
    // All backends have been tried, so it starts over.
    next(&mut host, second.ip(), IcmpError::PortUnreachable);
    assert_eq!(host.translator.len(), 1);
    // The container has gone, and its host says so.
    let mut host = Host::new(&TWO, &FrontendOptions::default());
    let (gone, _) = send(&mut host);
    assert_ne!(next(&mut host, ip("10.42.2.1"), IcmpError::HostUnreachable), gone);
}

#[test]
fn errors_about_the_backend_speak_of_the_virtual_address() {
    let mut host = Host::new(&["10.42.2.5:8080"], &FrontendOptions::default());
    let backend = host.connect(1000);
    host.answer(backend, 1000, SYN | ACK);
    // Too big for the peer: the packet path's own answer names the backend at first.
    let mut large = segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 1400);
    assert_eq!(host.forward(&mut large), ForwardOutcome::Translated);
    assert_eq!(host.world.out(&mut large), Verdict::DropWithReply(DropReason::TooBig));
    let mut error = host.world.reply.packet().to_vec();
    let headers = Headers::parse(&error).expect("a packet");
    let now = host.world.now;
    let back = host.translator.backward(host.context(), &headers, &mut error, ChecksumState::Complete, true, now);
    assert_eq!(back, BackwardOutcome::Translated);
    let headers = Headers::parse(&error).expect("a packet");
    assert!(checksum::verify_transport(&error, &headers));
    let quote = QuotedPacket::parse(&error, &headers).expect("a quote");
    assert_eq!((quote.src, quote.dst), (ip(CLIENT), ip(VIP)));
    assert_eq!(headers.src, ip("10.42.1.1"), "the host's own words stay the host's");
}

#[test]
fn backend_that_would_answer_past_the_packet_path_sees_the_service_address() {
    const GATEWAY: &str = "10.42.1.1";
    for (client, backend) in [(CLIENT, CLIENT), (GATEWAY, CLIENT), (CLIENT, GATEWAY), (GATEWAY, GATEWAY)] {
        let listens = format!("{backend}:8080");
        let mut host = Host::new(&[&listens], &FrontendOptions::default());
        let mut syn = segment(client, 1000, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        let (src, dst) = ends(&syn);
        assert_eq!((src.ip(), dst), (ip(MASK), at(&listens)), "{client}");
        assert_eq!(host.world.out(&mut syn), Verdict::Deliver);
        let mut answer = segment(backend, 8080, MASK, src.port(), SYN | ACK, 5000, 1001, 0);
        assert_eq!(host.world.out(&mut answer), Verdict::Deliver);
        assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated);
        assert_eq!(ends(&answer), (at("10.96.0.1:80"), at(&format!("{client}:1000"))));
    }
    // A neighbour in routed mode answers through the packet path and sees the client.
    let mut host = Host::new(&["10.42.1.6:8080"], &FrontendOptions::default());
    let mut syn = segment(CLIENT, 1000, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
    assert_eq!(ends(&syn).0, at("10.42.1.5:1000"));
}

#[test]
fn client_that_the_filter_keeps_from_the_host_is_not_let_in_as_another() {
    let mut host = Host::new(&["10.42.1.1:8080"], &FrontendOptions::default());
    host.world.set_policy("deny any from 10.42.1.5 to any\nallow any from any to any");
    let mut syn = segment(CLIENT, 1000, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
    assert_eq!(host.world.out(&mut syn), Verdict::Drop(DropReason::PolicyDeny));
}

#[test]
fn client_that_may_not_reach_the_host_any_more_loses_its_connection_to_an_instance_there() {
    for client_speaks in [true, false] {
        let mut host = Host::new(&["10.42.1.1:8080"], &FrontendOptions::default());
        let mut syn = segment(CLIENT, 1000, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        let shown = ends(&syn).0;
        assert_eq!(shown.ip(), ip(MASK));
        let from_backend = |flags| segment("10.42.1.1", 8080, MASK, shown.port(), flags, 5000, 1001, 0);
        assert_eq!(host.backward(&mut from_backend(SYN | ACK)), BackwardOutcome::Translated);
        let data = || segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 10);
        host.world.set_policy("deny any from 10.42.1.6 to any\nallow any from any to any");
        assert_eq!(host.forward(&mut data()), ForwardOutcome::Translated, "it is about another one");
        host.world.set_policy("deny any from 10.42.1.5 to any\nallow any from any to any");
        if client_speaks {
            assert_eq!(host.forward(&mut data()), ForwardOutcome::Refused(DropReason::PolicyRevoked));
        } else {
            assert_eq!(host.backward(&mut from_backend(ACK)), BackwardOutcome::Dropped(DropReason::PolicyRevoked));
        }
        assert!(host.translator.is_empty());
    }
}

#[test]
fn only_neighbours_on_the_same_bridge_are_taken_for_the_host() {
    let backend = ["10.42.1.6:8080"];
    let mut host = Host::new(&backend, &FrontendOptions::default());
    host.bridged = Some(prefix("10.42.1.0/29"));
    host.serve(&backend, &FrontendOptions::default(), &[], 2);
    // The filter must know who the other one is: it may be in another network.
    for (client, shown) in [(CLIENT, MASK), ("10.42.1.9", "10.42.1.9")] {
        let mut syn = segment(client, 1000, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        assert_eq!(ends(&syn).0.ip(), ip(shown), "{client}");
    }
}

#[test]
fn port_that_is_shown_for_a_client_rests_as_long_as_there_are_others() {
    let mut host = Host::new(&["10.42.1.5:8080"], &FrontendOptions::default());
    let mut shown = std::collections::BTreeSet::new();
    for port in (1000..1400).step_by(2) {
        let mut syn = segment(CLIENT, port, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        let (mask, _) = ends(&syn);
        assert!(shown.insert(mask), "{mask} is waited for by the backend: its connection ended a moment ago");
        let mut reset = segment("10.42.1.5", 8080, MASK, mask.port(), RST | ACK, 0, 1001, 0);
        assert_eq!(host.backward(&mut reset), BackwardOutcome::Translated);
        host.advance(Duration::from_millis(1));
    }
}

#[test]
fn client_keeps_its_backend_while_it_is_remembered_and_usable() {
    for algorithm in [BalancingAlgorithm::RoundRobin, BalancingAlgorithm::Random, BalancingAlgorithm::Maglev] {
        let affinity = Some(Duration::from_secs(60));
        let options = FrontendOptions { algorithm, affinity, ..FrontendOptions::default() };
        let mut host = Host::new(&TWO, &options);
        let first = host.connect(1000);
        assert!((1001..1100).all(|port| host.connect(port) == first), "{algorithm}");
        let index = TWO.iter().position(|address| at(address) == first).expect("one of the two");
        host.serve(&TWO, &options, &[index], 2);
        assert_ne!(host.connect(2000), first, "{algorithm}");
    }
}

#[test]
fn limits_hold_and_no_client_fills_the_table() {
    let options = FrontendOptions {
        limits: ServiceLimits { max_connections: 10, ..ServiceLimits::default() },
        ..FrontendOptions::default()
    };
    let mut host = Host::new(&TWO, &options);
    for port in 1000..1010 {
        host.connect(port);
    }
    let mut one_more = segment(CLIENT, 1010, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut one_more), ForwardOutcome::Refused(DropReason::ServiceLimit));

    let mut host = Host::new(&TWO, &FrontendOptions::default());
    let opened = (1000..20_000)
        .filter(|port| {
            host.forward(&mut segment(CLIENT, *port, VIP, 80, SYN, 1000, 0, 0)) == ForwardOutcome::Translated
        })
        .count();
    assert!((1900..=2000).contains(&opened), "{opened} of 16,000");
    let mut other = segment("10.42.1.6", 1000, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut other), ForwardOutcome::Translated);
}

#[test]
fn connections_that_are_done_make_room_for_new_ones_of_a_busy_client() {
    let mut host = Host::new(&["10.42.2.5:8080"], &FrontendOptions::default());
    // Far more than its share, all within moments.
    for port in 1000..20_000 {
        let mut syn = segment(CLIENT, port, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated, "port {port}");
        host.backward(&mut segment("10.42.2.5", 8080, CLIENT, port, SYN | ACK, 5000, 1001, 0));
        host.forward(&mut segment(CLIENT, port, VIP, 80, FIN | ACK, 1001, 5001, 0));
        host.backward(&mut segment("10.42.2.5", 8080, CLIENT, port, FIN | ACK, 5001, 1002, 0));
        host.forward(&mut segment(CLIENT, port, VIP, 80, ACK, 1002, 5002, 0));
    }
    assert!(host.states.iter().all(|state| state.active.load(Ordering::Relaxed) == 0));
}

#[test]
fn connections_of_a_lost_backend_are_reset_at_both_ends() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    host.answer(first, 1000, SYN | ACK);
    host.forward(&mut segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 0));
    let rest: Vec<&str> = TWO.into_iter().filter(|address| at(address) != first).collect();
    let end_orphans = |host: &Host| -> Vec<FlowResets> {
        (0..)
            .map_while(|part| host.translator.end_orphaned_flows(&host.services, part, host.world.now))
            .flatten()
            .collect()
    };
    assert!(end_orphans(&host).is_empty());
    host.serve(&rest, &with(BalancingAlgorithm::RoundRobin), &[], 2);
    let endings = end_orphans(&host);
    assert_eq!((endings.len(), host.translator.len()), (1, 0));
    let seq = |packet: &[u8]| Headers::parse(packet).unwrap().tcp().map(|tcp| (tcp.seq, tcp.flags.rst()));
    check(&endings[0].to_client);
    assert_eq!(
        (ends(&endings[0].to_client), seq(&endings[0].to_client)),
        ((at("10.96.0.1:80"), at("10.42.1.5:1000")), Some((5001, true)))
    );
    check(&endings[0].to_backend);
    assert_eq!(
        (ends(&endings[0].to_backend), seq(&endings[0].to_backend)),
        ((at("10.42.1.5:1000"), first), Some((1001, true)))
    );
}

#[test]
fn drained_backend_keeps_its_connections_until_the_time_is_over() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    host.answer(first, 1000, SYN | ACK);
    let now = host.translator.now_ms(host.world.now);
    host.serve_until(&TWO, now + 5000);
    let mut data = segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 10);
    assert_eq!(host.forward(&mut data), ForwardOutcome::Translated);
    host.advance(Duration::from_secs(5));
    let ended: usize = (0..)
        .map_while(|part| host.translator.end_orphaned_flows(&host.services, part, host.world.now))
        .map(|all| all.len())
        .sum();
    assert_eq!(ended, 1);
}

/// A resolver behind a service: every query comes from another port and is over with its answer.
#[test]
fn many_short_questions_of_one_client_leave_room_for_the_next() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    for port in 1000..9000 {
        host.advance(Duration::from_millis(10));
        let mut query = udp(CLIENT, port, VIP, 80, 40);
        assert_eq!(host.forward(&mut query), ForwardOutcome::Translated, "port {port}");
        let backend = ends(&query).1;
        let mut answer = udp(&backend.ip().to_string(), backend.port(), CLIENT, port, 100);
        assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated, "port {port}");
    }
}

#[test]
fn answered_questions_use_no_connections_up_and_their_flows_may_go_on() {
    let limits = ServiceLimits { max_connections: 100, ..ServiceLimits::default() };
    let mut host = Host::new(&TWO, &FrontendOptions { limits, ..with(BalancingAlgorithm::RoundRobin) });
    let active = |host: &Host| -> u32 { host.states.iter().map(|state| state.active.load(Ordering::Relaxed)).sum() };
    let mut last = None;
    // Eight a second.
    for port in 1000..2000 {
        host.advance(Duration::from_millis(125));
        host.translator.expire(host.world.now);
        let mut query = udp(CLIENT, port, VIP, 80, 40);
        assert_eq!(host.forward(&mut query), ForwardOutcome::Translated, "port {port}");
        let backend = ends(&query).1;
        let mut answer = udp(&backend.ip().to_string(), backend.port(), CLIENT, port, 100);
        assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated, "port {port}");
        last = Some(backend);
    }
    host.advance(Duration::from_secs(20));
    host.translator.expire(host.world.now);
    assert_eq!(active(&host), 0);
    let mut query = udp(CLIENT, 1999, VIP, 80, 40);
    assert_eq!(host.forward(&mut query), ForwardOutcome::Translated);
    assert_eq!((Some(ends(&query).1), active(&host)), (last, 1));
}

#[test]
fn flows_are_taken_up_by_a_later_run_before_others_are_heard() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let first = host.connect(1000);
    host.answer(first, 1000, SYN | ACK);
    host.connect(1001);
    let saved = host.translator.save(host.world.now);
    assert_eq!(saved.len(), 1, "only what was answered");
    let mut later = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    later.translator = NatTranslator::new(16_000, host.translator.seed(), later.world.now);
    assert_eq!(later.translator.restore(&saved, later.world.now), 1);
    later.services = ServiceTable::new(vec![prefix("10.96.0.0/16")], Vec::new(), Vec::new(), 1);
    later.services.has_heard_members = false;
    let mut data = segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 10);
    assert_eq!(later.forward(&mut data), ForwardOutcome::Translated);
    assert_eq!(ends(&data).1, first);
    let mut new = segment(CLIENT, 1002, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(later.forward(&mut new), ForwardOutcome::Dropped(DropReason::NoService), "it may be there in a moment");
    // Once its service is heard of, it counts there as it did before.
    later.serve(&TWO, &with(BalancingAlgorithm::RoundRobin), &[], 2);
    assert_eq!(later.forward(&mut segment(CLIENT, 1000, VIP, 80, ACK, 1011, 5001, 10)), ForwardOutcome::Translated);
    let active: u32 = later.states.iter().map(|state| state.active.load(Ordering::Relaxed)).sum();
    assert_eq!(active, 1);
}

#[test]
fn rates_of_connections_and_bytes_are_held() {
    let limits = ServiceLimits { connects_per_sec: 50, ..ServiceLimits::default() };
    let mut host = Host::new(&TWO, &FrontendOptions { limits, ..FrontendOptions::default() });
    let mut opened = 0;
    for port in 1000..3000 {
        opened +=
            u32::from(host.forward(&mut segment(CLIENT, port, VIP, 80, SYN, 1, 0, 0)) == ForwardOutcome::Translated);
        host.advance(Duration::from_millis(5));
    }
    // A second's worth at once, and then as they come: ten seconds.
    assert!((540..=560).contains(&opened), "{opened}");
    let limits = ServiceLimits { bytes_per_sec: 100_000, ..ServiceLimits::default() };
    let mut host = Host::new(&TWO, &FrontendOptions { limits, ..FrontendOptions::default() });
    let mut passed = 0;
    for _ in 0..2000 {
        let mut datagram = udp(CLIENT, 1000, VIP, 80, 1000);
        let bytes = datagram.len();
        passed += if host.forward(&mut datagram) == ForwardOutcome::Translated { bytes } else { 0 };
        host.advance(Duration::from_millis(5));
    }
    assert!((1_045_000..=1_155_000).contains(&passed), "{passed} bytes in ten seconds");
}

#[test]
fn connections_of_one_port_by_both_addresses_are_told_apart() {
    let mut host = Host::new(&["10.42.2.5:8080"], &FrontendOptions::default());
    let backend = host.connect(1000);
    host.answer(backend, 1000, SYN | ACK);
    // The same port to the instance itself: it sees another one, and the client does not.
    let mut direct = segment(CLIENT, 1000, "10.42.2.5", 8080, SYN, 1000, 0, 0);
    let headers = Headers::parse(&direct).unwrap();
    let outcome =
        host.translator.direct(host.context(), &headers, &mut direct, ChecksumState::Complete, host.world.now);
    assert_eq!(outcome, ForwardOutcome::Translated);
    let (shown, to) = ends(&direct);
    assert!(shown.ip() == ip(CLIENT) && shown.port() != 1000 && to == backend, "{shown} {to}");
    host.world.out(&mut direct);
    let (back, answer) = host.answer(backend, shown.port(), SYN | ACK);
    assert_eq!((back, ends(&answer)), (BackwardOutcome::Translated, (backend, at("10.42.1.5:1000"))));
    let mut answer = segment("10.42.2.5", 8080, CLIENT, 1000, ACK, 5001, 1001, 0);
    assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated);
    assert_eq!(ends(&answer).0, at("10.96.0.1:80"));

    // One that is done gives its port up, and the answers with it.
    let mut host = Host::new(&["10.42.2.5:8080"], &FrontendOptions::default());
    host.connect(1000);
    host.answer(backend, 1000, SYN | ACK);
    host.forward(&mut segment(CLIENT, 1000, VIP, 80, RST | ACK, 1001, 5001, 0));
    let mut direct = segment(CLIENT, 1000, "10.42.2.5", 8080, SYN, 1000, 0, 0);
    let headers = Headers::parse(&direct).unwrap();
    let outcome =
        host.translator.direct(host.context(), &headers, &mut direct, ChecksumState::Complete, host.world.now);
    assert_eq!(outcome, ForwardOutcome::Direct);
    let mut answer = segment("10.42.2.5", 8080, CLIENT, 1000, SYN | ACK, 9000, 7001, 0);
    assert_eq!(host.backward(&mut answer), BackwardOutcome::Direct);

    // And the other way round: a connection to the instance was there first.
    let mut host = Host::new(&["10.42.2.5:8080"], &FrontendOptions::default());
    let mut direct = segment(CLIENT, 1000, "10.42.2.5", 8080, SYN, 1000, 0, 0);
    assert!(matches!(host.world.out(&mut direct), Verdict::Forward(_)));
    let mut syn = segment(CLIENT, 1000, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
    assert_ne!(ends(&syn).0.port(), 1000);
}
