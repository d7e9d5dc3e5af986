//! A client in several networks, and a service with instances in several.

use overlay_routing::networks::{ClusterNetworks, NetworkAnnouncement};
use overlay_routing::rib::{LocalClaims, Rib, RibInput};
use overlay_wire::gossip::NetworkEntry;

use super::*;

/// The client's address in the network `back`, and a server there. [`CLIENT`] is in `default`.
const SIBLING: &str = "10.42.1.225";
const SERVER: &str = "10.42.2.97";

fn networks() -> ClusterNetworks {
    let blocks = vec![prefix("10.42.1.224/27"), prefix("10.42.2.96/27")];
    let networks = [("back".to_owned(), NetworkEntry { options: Default::default(), blocks })].into();
    let local = LocalClaims { name: "h1".to_owned(), prefixes: vec![prefix("10.42.0.0/16")], announced: Vec::new() };
    let rib = Rib::build(&RibInput { local, ..RibInput::default() });
    ClusterNetworks::new(
        &[NetworkAnnouncement { host: None, name: "h1".to_owned(), decides: true, networks }],
        &rib,
        Vec::new(),
    )
}

fn host(rules: &str, backends: &[&str], links: &[&str]) -> Host {
    let mut host = Host::new(backends, &FrontendOptions::default());
    host.world.tables.policy = policy(rules).with_networks(&networks());
    host.services = host.services.with_linked(&[links.iter().map(|link| ip(link)).collect()]);
    host
}

/// Sends a packet that is for no service, and returns its headers as the filter sees them.
fn send(host: &mut Host, mut packet: Vec<u8>) -> Headers {
    let headers = Headers::parse(&packet).unwrap();
    host.translator.direct(host.context(), &headers, &mut packet, ChecksumState::Complete, host.world.now);
    check(&packet);
    assert!(matches!(host.world.out(&mut packet), Verdict::Forward(_)));
    Headers::parse(&packet).unwrap()
}

fn receive(host: &mut Host, mut packet: Vec<u8>) -> Headers {
    assert_eq!(host.world.from(H2, &mut packet), Verdict::Deliver);
    host.backward(&mut packet);
    Headers::parse(&packet).unwrap()
}

#[test]
fn call_from_the_wrong_link_uses_the_right_one_until_that_is_detached() {
    let mut host = host("", &[], &[CLIENT, SIBLING]);
    let sent = send(&mut host, segment(CLIENT, 40_000, SERVER, 80, SYN, 1000, 0, 0));
    assert_eq!(sent.src, ip(SIBLING));
    let reply = receive(&mut host, segment(SERVER, 80, SIBLING, sent.ports().unwrap().0, SYN | ACK, 5000, 1001, 0));
    assert_eq!((reply.dst, reply.ports()), (ip(CLIENT), Some((80, 40_000))));

    let ended = |host: &Host| {
        (0..)
            .map_while(|part| host.translator.end_orphaned_flows(&host.services, part, host.world.now))
            .flatten()
            .count()
    };
    assert_eq!(ended(&host), 0);
    host.serve(&[], &FrontendOptions::default(), &[], 2);
    assert_eq!(ended(&host), 1);
}

#[test]
fn ping_from_the_wrong_link_is_answered_there() {
    let mut host = host("", &[], &[CLIENT, SIBLING]);
    assert_eq!(send(&mut host, icmp(CLIENT, SERVER, 8, 0, 7, &[])).src, ip(SIBLING));
    assert_eq!(receive(&mut host, icmp(SERVER, SIBLING, 0, 0, 7, &[])).dst, ip(CLIENT));
}

#[test]
fn flows_that_rules_allow_keep_their_address_in_both_directions() {
    let mut host = host("allow udp/53 from any to any", &[], &[CLIENT, SIBLING]);
    assert_eq!(send(&mut host, udp(CLIENT, 40_000, SERVER, 53, 8)).src, ip(CLIENT));
    receive(&mut host, udp(SERVER, 40_001, CLIENT, 53, 8));
    assert_eq!(send(&mut host, udp(CLIENT, 53, SERVER, 40_001, 8)).src, ip(CLIENT));
}

#[test]
fn service_leads_to_all_instances_that_the_client_may_reach_and_to_no_other() {
    let backends = ["10.42.2.5:80", "10.42.2.6:80", "10.42.2.97:80"];
    for (rules, links, reached) in [
        ("", &[CLIENT, SIBLING][..], &backends[..]),
        ("", &[], &backends[..2]),
        ("deny any from any to 10.42.2.6", &[], &backends[..1]),
    ] {
        let mut host = host(rules, &backends, links);
        let chosen: std::collections::BTreeSet<_> = (40_000..40_050).map(|port| host.connect(port)).collect();
        assert_eq!(chosen, reached.iter().map(|backend| at(backend)).collect());
    }
}

/// [`CLIENT`] has the label `role=web`. The server is in another network, so a caller appears under the gateway address.
#[test]
fn rule_about_labels_holds_at_a_public_address_while_they_are_unknown_and_when_they_change() {
    const PUBLIC: &str = "203.0.113.1";
    let mut host = kubernetes::node_with(FrontendClients::InsideAtExternalAddress, PUBLIC, &[&format!("{SERVER}:80")]);
    let mut send = |server_labels: Option<&str>, flags: u8| {
        let known: Vec<_> = LABELS.into_iter().chain(server_labels.map(|labels| (SERVER, labels))).collect();
        let policy = policy_with("reject tcp from role=web to role=db", identities(&known));
        host.world.tables.policy = policy.with_networks(&networks());
        host.world.tables.revision += 1;

        let mut packet = segment(CLIENT, 1000, PUBLIC, 80, flags, 1000, 0, 0);
        let headers = Headers::parse(&packet).unwrap();
        let outcome =
            host.translator.direct(host.context(), &headers, &mut packet, ChecksumState::Complete, host.world.now);
        (outcome, ends(&packet).0.ip())
    };

    assert_eq!(send(None, SYN), (ForwardOutcome::Dropped(DropReason::IdentityUnknown), ip(CLIENT)));
    assert_eq!(send(Some("role=cache"), SYN), (ForwardOutcome::Translated, ip(kubernetes::GATEWAY)));
    assert_eq!(send(Some("role=db"), ACK).0, ForwardOutcome::Refused(DropReason::PolicyRevoked));
}
