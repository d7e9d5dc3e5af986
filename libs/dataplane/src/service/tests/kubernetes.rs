//! The translator with Kubernetes Services.

use super::*;
use crate::policy::KubernetesNode;
use crate::service::UnlistedAction;

#[test]
fn connection_outlives_an_unlisted_backend_only_where_its_service_says_so() {
    for (unlisted, expected) in [
        (UnlistedAction::Keep, ForwardOutcome::Translated),
        (UnlistedAction::Reset, ForwardOutcome::Refused(DropReason::BackendGone)),
    ] {
        let options = FrontendOptions { unlisted, ..FrontendOptions::default() };
        let mut host = Host::new(&TWO[..1], &options);
        let backend = host.connect(1000);
        host.answer(backend, 1000, SYN | ACK);
        host.connect(1001);
        host.serve(&TWO[1..], &options, &[], 2);
        assert_eq!(host.forward(&mut segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 9)), expected);
        assert_eq!(host.connect(1001), at(TWO[1]), "a connect that was not answered moves on");
    }
}

#[test]
fn client_is_masked_where_the_kernel_would_drop_its_packet_or_bypass_the_answer() {
    let source = |client: &str, backend: &str| {
        let mut host = Host::new(&[backend], &FrontendOptions::default());
        let node = KubernetesNode { pods: vec![prefix("10.42.1.0/24")], addresses: vec![ip("192.0.2.1")] };
        host.world.tables.policy = host.world.tables.policy.clone().with_node(Some(node));
        let mut syn = segment(client, 1000, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        let (seen, backend) = ends(&syn);
        assert_eq!(host.translator.vip_of(protocol::TCP, seen, backend, host.world.now), Some(at("10.96.0.1:80")));
        seen.ip().to_string()
    };
    assert_eq!([source(CLIENT, "192.0.2.1:6443"), source(CLIENT, "192.0.2.9:6443")], [MASK, CLIENT]);
    assert_eq!([source("10.42.1.1", "192.0.2.9:6443"), source("10.42.1.1", TWO[0])], [MASK, "10.42.1.1"]);
}

const OUTSIDE: &str = "198.51.100.7";
pub(super) const GATEWAY: &str = "10.42.1.3";
const OWN_POD: &str = "10.42.1.9:8080";

/// A node whose Service leads pods to `TWO[0]`, with a further frontend at port 80 of an address.
pub(super) fn node_with(clients: FrontendClients, address: &str, backends: &[&str]) -> Host {
    let mut host = Host::new(&TWO[..1], &FrontendOptions::default());
    let backend = |address: &&str| Backend {
        address: at(address),
        ..host.services.frontends().next().unwrap().backends()[0].clone()
    };
    let options = FrontendOptions { clients, ..FrontendOptions::default() };
    let (vip, backends) = (at(&format!("{address}:80")), backends.iter().map(backend).collect());
    let frontend = Arc::new(Frontend::new("web".into(), vip, protocol::TCP, &options, backends, Arc::default()));
    let node = NodeAddresses { inside: vec![prefix("10.42.0.0/16")], gateway: vec![ip(GATEWAY)] };
    host.services = host.services.joined(&[], [frontend].iter(), 2).on_node(node);
    host
}

/// The source address and the destination that a client's SYN gets.
fn translated(host: &mut Host, client: &str) -> Result<(IpAddr, SocketAddr), ForwardOutcome> {
    let mut syn = segment(client, 1000, VIP, 80, SYN, 1000, 0, 0);
    let outcome = host.forward(&mut syn);
    let (seen, backend) = ends(&syn);
    if outcome == ForwardOutcome::Translated { Ok((seen.ip(), backend)) } else { Err(outcome) }
}

#[test]
fn each_kind_of_client_gets_its_own_backends() {
    let pod = Ok((ip(CLIENT), at(TWO[0])));
    let mut host = node_with(FrontendClients::Outside, VIP, &[OWN_POD]);
    assert_eq!([translated(&mut host, OUTSIDE), translated(&mut host, CLIENT)], [Ok((ip(OUTSIDE), at(OWN_POD))), pod]);
    let mut host = node_with(FrontendClients::Gateway, VIP, &TWO[1..]);
    assert_eq!([translated(&mut host, GATEWAY), translated(&mut host, CLIENT)], [Ok((ip(GATEWAY), at(TWO[1]))), pod]);
}

#[test]
fn masked_client_from_outside_gets_its_answers() {
    let mut host = node_with(FrontendClients::OutsideMasked, VIP, &TWO[1..]);
    let mut syn = segment(OUTSIDE, 1000, VIP, 80, SYN, 1000, 0, 0);
    assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
    let (seen, backend) = ends(&syn);
    assert_eq!((seen.ip(), backend), (ip(GATEWAY), at(TWO[1])));
    let mut answer = segment(&backend.ip().to_string(), backend.port(), GATEWAY, seen.port(), SYN | ACK, 5000, 1001, 0);
    assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated);
    assert_eq!(ends(&answer), (at("10.96.0.1:80"), at("198.51.100.7:1000")));
}

#[test]
fn outside_gets_nothing_but_what_is_meant_for_it() {
    let spoofed = Err(ForwardOutcome::Dropped(DropReason::SpoofedSource));
    assert_eq!(translated(&mut node_with(FrontendClients::Gateway, VIP, &TWO[1..]), OUTSIDE), spoofed);
    assert_eq!(translated(&mut node_with(FrontendClients::Outside, VIP, &[OWN_POD]), "10.42.2.7"), spoofed);
    let without_endpoint = translated(&mut node_with(FrontendClients::Outside, VIP, &[]), OUTSIDE);
    assert_eq!(without_endpoint, Err(ForwardOutcome::Dropped(DropReason::NoBackend)));
}

#[test]
fn external_address_is_translated_at_the_ports_of_its_service_alone() {
    let host = node_with(FrontendClients::InsideAtExternalAddress, "203.0.113.1", &TWO[1..]);
    let sent_to = |source_port, port, flags| {
        let mut packet = segment(CLIENT, source_port, "203.0.113.1", port, flags, 1000, 0, 0);
        let headers = Headers::parse(&packet).unwrap();
        let outcome =
            host.translator.direct(host.context(), &headers, &mut packet, ChecksumState::Complete, host.world.now);
        (outcome, ends(&packet).1)
    };
    assert_eq!([sent_to(1000, 80, SYN), sent_to(1000, 80, ACK)], [(ForwardOutcome::Translated, at(TWO[1])); 2]);
    assert_eq!(sent_to(1000, 22, SYN), (ForwardOutcome::Direct, at("203.0.113.1:22")));
    assert_eq!(sent_to(1001, 80, ACK), (ForwardOutcome::Direct, at("203.0.113.1:80")), "it began before the Service");
}

#[test]
fn pod_outside_the_source_ranges_is_dropped_and_does_not_leave_as_its_node() {
    for (range, expected) in [
        ("10.42.0.0/16", ForwardOutcome::Translated),
        ("192.0.2.0/24", ForwardOutcome::Dropped(DropReason::SourceRange)),
    ] {
        let mut host = node_with(FrontendClients::InsideAtExternalAddress, "203.0.113.1", &TWO[1..]);
        let open = host.services.find(at("203.0.113.1:80"), protocol::TCP).unwrap();
        let guarded = open.variant(open.vip, open.clients, |_| true, Arc::clone(&open.state));
        host.services = host.services.joined(&[], [Arc::new(guarded.only_for(Some(&[prefix(range)])))].iter(), 9);

        let mut syn = segment(CLIENT, 1000, "203.0.113.1", 80, SYN, 1000, 0, 0);
        let headers = Headers::parse(&syn).unwrap();
        assert_eq!(
            host.translator.direct(host.context(), &headers, &mut syn, ChecksumState::Complete, host.world.now),
            expected
        );
    }
}

/// An outside client connects to a pod of this node and is answered. It then sends an ACK with this number; the right one is 5001.
fn handshake(host: &mut Host, client: &str, ack: u32) -> ForwardOutcome {
    let outcome = host.forward(&mut segment(client, 1000, VIP, 80, SYN, 1000, 0, 0));
    host.backward(&mut segment("10.42.1.9", 8080, client, 1000, SYN | ACK, 5000, 1001, 0));
    host.forward(&mut segment(client, 1000, VIP, 80, ACK, 1001, ack, 0));
    outcome
}

#[test]
fn flood_from_forged_addresses_locks_nobody_out() {
    let mut host = node_with(FrontendClients::Outside, VIP, &[OWN_POD]);
    host.translator = NatTranslator::new(1600, [3; 16], host.world.now);
    handshake(&mut host, OUTSIDE, 5001);
    for number in 0..5000 {
        let forged = format!("198.18.{}.{}", number / 256, number % 256);
        assert_eq!(handshake(&mut host, &forged, 999_999), ForwardOutcome::Translated);
    }
    assert_eq!(host.translator.len(), 800);
    assert_eq!(host.translator.save(host.world.now).len(), 1, "only the real connection is saved");
    host.advance(Duration::from_secs(61));
    host.translator.expire(host.world.now);
    assert_eq!(host.translator.len(), 1);
    assert_eq!(host.forward(&mut segment(OUTSIDE, 1000, VIP, 80, ACK, 1001, 5001, 9)), ForwardOutcome::Translated);
}

#[test]
fn outside_clients_leave_half_of_the_table_to_pods() {
    let mut host = node_with(FrontendClients::Outside, VIP, &[OWN_POD]);
    host.translator = NatTranslator::new(1600, [3; 16], host.world.now);
    for number in 0..5000 {
        handshake(&mut host, &format!("198.18.{}.{}", number / 256, number % 256), 5001);
    }
    assert_eq!(handshake(&mut host, OUTSIDE, 5001), ForwardOutcome::Dropped(DropReason::ServiceFlowsFull));
    assert_eq!(translated(&mut host, CLIENT), Ok((ip(CLIENT), at(TWO[0]))));
}
