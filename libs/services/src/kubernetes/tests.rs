//! Tests of the tables, their transfer and the choice of endpoints.

use overlay_wire::kubernetes::EndpointState::{NotReady, Ready, Terminating};
use overlay_wire::kubernetes::ServiceProtocol::{self, Tcp, Udp};
use overlay_wire::kubernetes::{
    ClusterInfo, Endpoint, EndpointSlice, EndpointState, KubernetesPort, Service, SyncPosition, TableChanges,
    TopologyHint, TopologyHints, TrafficPolicy,
};
use proptest::prelude::*;

use super::*;

const WEB: &str = "shop/web";

fn port(protocol: ServiceProtocol, port: u16) -> KubernetesPort {
    KubernetesPort { name: protocol.name().to_owned(), protocol, port }
}

fn service(internal_traffic: TrafficPolicy) -> Service {
    let addresses = vec![[10, 96, 0, 7].into()];
    Service { addresses, ports: vec![port(Tcp, 80), port(Udp, 80)], internal_traffic, ..Service::default() }
}

/// Endpoints are 10.42.0.N; those below 10 are on this node.
fn slice(service: &str, endpoints: &[(u8, EndpointState)]) -> EndpointSlice {
    let endpoint = |&(last, state)| Endpoint {
        address: [10, 42, 0, last].into(),
        state,
        is_local: last < 10,
        pod: None,
        hints: TopologyHints::default(),
    };
    let ports = vec![port(Tcp, 8080), port(Udp, 8053)];
    EndpointSlice { service: service.to_owned(), ports, endpoints: endpoints.iter().map(endpoint).collect() }
}

fn changes(policy: TrafficPolicy, slices: Vec<EndpointSlice>) -> TableChanges {
    TableChanges {
        cluster: Some(ClusterInfo { service_ranges: vec!["10.96.0.0/12".parse().unwrap()], ..ClusterInfo::default() }),
        services: [(WEB.to_owned(), Some(service(policy)))].into(),
        slices: slices.into_iter().enumerate().map(|(at, slice)| (format!("shop/web-{at}"), Some(slice))).collect(),
        ..TableChanges::default()
    }
}

/// The targets as text; those that only keep their flows are in brackets.
fn targets(policy: TrafficPolicy, slices: Vec<EndpointSlice>, protocol: ServiceProtocol) -> String {
    let mut tables = KubernetesTables::default();
    tables.apply(changes(policy, slices));
    let shown = tables
        .targets(
            WEB,
            ([10, 96, 0, 7].into(), &port(protocol, 80)),
            tables.service(WEB).map_or_else(Default::default, |it| it.internal_traffic),
            |_| false,
        )
        .into_iter()
        .map(|target| {
            let address = target.address.to_string().replace("10.42.0.", "");
            if target.share == FlowEligibility::New { address } else { format!("({address})") }
        });
    shown.collect::<Vec<_>>().join(" ")
}

fn at(session: u64, number: u64) -> SyncPosition {
    SyncPosition { session, number }
}

#[test]
fn terminating_endpoints_get_new_flows_only_while_none_is_ready() {
    let of = |endpoints, protocol| targets(TrafficPolicy::Cluster, vec![slice(WEB, endpoints)], protocol);
    let (all, none_ready) = ([(1, Ready), (2, Terminating), (3, NotReady)], [(2, Terminating), (3, NotReady)]);
    assert_eq!(of(&all, Tcp), "1:8080 (2:8080) (3:8080)");
    assert_eq!(of(&all, Udp), "1:8053 (2:8053)");
    assert_eq!(of(&none_ready, Tcp), "2:8080 (3:8080)");
    assert_eq!(of(&none_ready[1..], Tcp), "(3:8080)");
    assert_eq!(of(&none_ready[1..], Udp), "");
}

#[test]
fn local_policy_prefers_a_terminating_endpoint_here_to_a_ready_one_elsewhere() {
    let of = |endpoints, protocol| targets(TrafficPolicy::Local, vec![slice(WEB, endpoints)], protocol);
    let endpoints = [(1, Terminating), (11, Ready)];
    assert_eq!(of(&endpoints, Tcp), "1:8080 (11:8080)");
    assert_eq!(of(&endpoints[1..], Udp), "");
}

/// The targets of endpoints 1, 11 and 12. Each has a letter for its node hint and one for its zone hint: here, elsewhere or none.
fn hinted(policy: TrafficPolicy, states: [EndpointState; 3], letters: [&str; 3], protocol: ServiceProtocol) -> String {
    let mut slice = slice(WEB, &[(1, states[0]), (11, states[1]), (12, states[2])]);
    for (endpoint, letters) in slice.endpoints.iter_mut().zip(letters) {
        let hint = |at: usize| match &letters[at..=at] {
            "h" => Some(TopologyHint::Here),
            "e" => Some(TopologyHint::Elsewhere),
            _ => None,
        };
        endpoint.hints = TopologyHints { node: hint(0), zone: hint(1) };
    }
    targets(policy, vec![slice], protocol).replace(":8080", "").replace(":8053", "")
}

#[test]
fn hints_for_the_node_come_before_those_for_the_zone_and_count_only_if_complete() {
    for (letters, expected) in [
        (["hh", "eh", "ee"], "1 (11) (12)"),
        (["eh", "eh", "ee"], "1 11 (12)"),
        (["hh", "-h", "ee"], "1 11 (12)"),
        (["-e", "-h", "-e"], "(1) 11 (12)"),
        (["-h", "-h", "--"], "1 11 12"),
        (["ee", "ee", "ee"], "1 11 12"),
    ] {
        for protocol in [Tcp, Udp] {
            assert_eq!(hinted(TrafficPolicy::Cluster, [Ready; 3], letters, protocol), expected, "{letters:?}");
        }
    }
}

#[test]
fn hints_of_endpoints_that_are_not_ready_and_under_the_local_policy_do_not_count() {
    let of = |states, letters| hinted(TrafficPolicy::Cluster, states, letters, Tcp);
    assert_eq!(of([Terminating, Ready, Ready], ["-h", "-e", "-e"]), "(1) 11 12");
    assert_eq!(of([NotReady, Ready, Ready], ["--", "-h", "-e"]), "(1) 11 (12)");
    assert_eq!(of([Terminating; 3], ["-h", "-e", "-e"]), "1 11 12");
    assert_eq!(hinted(TrafficPolicy::Local, [Ready; 3], ["-e", "-h", "-e"], Tcp), "1 (11) (12)");
}

#[test]
fn endpoint_in_two_slices_counts_once_in_its_better_state() {
    let slices = vec![slice(WEB, &[(1, NotReady)]), slice(WEB, &[(1, Ready)])];
    assert_eq!(targets(TrafficPolicy::Cluster, slices, Tcp), "1:8080");
}

#[test]
fn endpoints_that_cannot_serve_the_port_are_left_out() {
    let mut odd = slice(WEB, &[(1, Ready), (2, Ready), (3, Ready)]);
    (odd.endpoints[0].address, odd.endpoints[1].address) = ([10, 96, 0, 9].into(), "fd42::2".parse().unwrap());
    let other_port = EndpointSlice { ports: vec![port(Udp, 53)], ..slice(WEB, &[(4, Ready)]) };
    let slices = vec![odd, other_port, slice("shop/db", &[(5, Ready)])];
    assert_eq!(targets(TrafficPolicy::Cluster, slices, Tcp), "3:8080");
}

#[test]
fn tables_in_force_stay_until_the_last_piece() {
    let mut before = KubernetesTables::default();
    before.apply(changes(TrafficPolicy::Cluster, Vec::new()));
    let mut receiver = TableReceiver::restored(before.clone());
    assert_eq!(receiver.poll_changed(), [WEB.to_owned()].into());
    let db = TableChanges { services: [("shop/db".to_owned(), Some(Service::default()))].into(), ..Default::default() };
    receiver.handle_chunk(at(1, 0), db).unwrap();
    assert_eq!((receiver.tables(), receiver.position()), (&before, None));
    receiver.handle_last_chunk(at(1, 1), TableChanges::default()).unwrap();
    assert_eq!(receiver.tables().keys().collect::<Vec<_>>(), ["shop/db"]);
    assert_eq!(receiver.poll_changed(), ["shop/db".to_owned(), WEB.to_owned()].into());
}

#[test]
fn tables_that_arrive_again_take_no_memory_for_what_is_in_force() {
    let mut receiver = TableReceiver::default();
    let mut receive = |session, state| {
        let whole = changes(TrafficPolicy::Cluster, vec![slice(WEB, &[(1, state)])]);
        receiver.handle_last_chunk(at(session, 0), whole).unwrap();
        receiver.tables().clone()
    };
    let [first, same, other] = [receive(1, Ready), receive(2, Ready), receive(3, NotReady)];
    let is_shared =
        |tables: &KubernetesTables| std::ptr::eq(first.slices(WEB).next().unwrap(), tables.slices(WEB).next().unwrap());
    assert!(is_shared(&same) && !is_shared(&other));
}

#[test]
fn message_out_of_sequence_is_refused() {
    let (mut receiver, none) = (TableReceiver::default(), TableChanges::default);
    assert!(receiver.handle_difference(at(1, 0), none()).is_err(), "nothing came whole yet");
    receiver.handle_chunk(at(1, 0), none()).unwrap();
    assert!(receiver.handle_last_chunk(at(1, 2), none()).is_err(), "a piece is missing");
    receiver.handle_last_chunk(at(2, 0), none()).unwrap();
    for position in [at(2, 0), at(2, 2), at(1, 1), at(2, u64::MAX)] {
        assert_eq!(receiver.handle_difference(position, none()), Err(ReceiveError::OutOfSequence(position)));
    }
    receiver.handle_difference(at(2, 1), none()).unwrap();
}

#[test]
fn difference_that_is_too_large_changes_nothing() {
    let mut receiver = TableReceiver::default();
    receiver.handle_last_chunk(at(1, 0), changes(TrafficPolicy::Cluster, Vec::new())).unwrap();
    let before = receiver.tables().clone();
    let wide = Service {
        addresses: vec![[10, 96, 0, 8].into(); 1000],
        ports: vec![port(Tcp, 80); 1000],
        ..Service::default()
    };
    let changes = TableChanges { services: [(WEB.to_owned(), Some(wide))].into(), ..Default::default() };
    assert_eq!(receiver.handle_difference(at(1, 1), changes), Err(ReceiveError::TooLarge));
    assert_eq!(receiver.tables(), &before);
}

proptest! {
    #[test]
    fn differences_lead_to_the_tables_that_a_whole_transfer_gives(steps in prop::collection::vec((0..4u8, prop::option::of(0..3u8)), 0..40)) {
        let mut tables = KubernetesTables::default();
        for (key, owner) in steps {
            let key = format!("shop/slice-{key}");
            let former = tables.to_changes().slices.remove(&key).flatten().map(|slice| slice.service);
            let slice = owner.map(|owner| slice(&format!("shop/{owner}"), &[(owner, Ready)]));
            let expected = former.into_iter().chain(slice.iter().map(|slice| slice.service.clone())).collect();
            prop_assert_eq!(tables.apply(TableChanges { slices: [(key, slice)].into(), ..Default::default() }), expected);
        }
        let mut whole = KubernetesTables::default();
        whole.apply(tables.to_changes());
        prop_assert_eq!(whole, tables);
    }
}
