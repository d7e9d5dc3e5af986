//! Which address the members use for a host that has several in one family.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::HostId;

use super::sim::{Sim, address, member, own_host};
use crate::gossip::{DataPath, Gossip, GossipEvent, OwnHost, StaticMember};

const SECOND: Duration = Duration::from_secs(1);
/// More addresses of the first host; the kernel sends from its usual one.
const MORE: [[u8; 4]; 2] = [[198, 51, 100, 1], [198, 51, 100, 2]];

fn more() -> [SocketAddr; 2] {
    MORE.map(|ip| SocketAddr::from((ip, 51821)))
}

/// Hosts that have met, the first with these endpoints.
fn met(count: usize, endpoints: Vec<SocketAddr>) -> (Sim, Vec<HostId>) {
    let mut sim = Sim::new(count, 5);
    let now = sim.now;
    let own = OwnHost { endpoints, ..own_host(0) };
    sim.nodes[0].gossip.set_own_host(own, now).expect("a valid record");
    sim.run_until(SECOND * 5, |sim| sim.all_up() && sim.converged());
    sim.run_for(SECOND * 3);
    let ids = (0..count).map(|index| sim.id(index)).collect();
    (sim, ids)
}

/// The datagram with which a host checks that the first host answers.
fn query(gossip: &mut Gossip, first: HostId, now: Instant) -> Vec<u8> {
    gossip.check(first, now);
    gossip.poll_transmit().expect("a probe").bytes
}

/// Like a host with a temporary IPv6 address that the kernel prefers, or with a separate address for its services.
#[test]
fn host_that_is_listed_at_another_address_than_the_kernel_chooses_stays_there() {
    for (seed, host) in [(0, 0), (1, 1)] {
        let mut sim = Sim::new(2, seed);
        let (now, other, [listed, _]) = (sim.now, 1 - host, more());
        sim.nodes[host].others = vec![listed];
        for (index, endpoints) in [(host, vec![listed]), (other, vec![address(other)])] {
            let own = OwnHost { endpoints, ..own_host(index) };
            sim.nodes[index].gossip.set_own_host(own, now).expect("a valid record");
        }
        let of_file = StaticMember { endpoints: vec![listed], ..member(host) };
        sim.nodes[other].gossip.set_members(vec![of_file], now).expect("few");
        let is_at = |sim: &Sim, at: SocketAddr| {
            sim.nodes[other].gossip.member(sim.id(host)).is_some_and(|view| view.endpoint == Some(at))
        };
        sim.dead.insert(listed);
        sim.run_until(SECOND * 5, |sim| sim.all_up() && sim.converged());
        sim.run_for(SECOND * 90);
        assert!(is_at(&sim, address(host)), "seed {seed}: the kernel's choice, while the other is dead");
        sim.dead.clear();
        let healed = sim.now;
        sim.run_until(SECOND * 400, |sim| is_at(sim, listed));
        // Meanwhile, nothing is sent from an address that is only being probed. That takes three answers, ten seconds
        // apart.
        assert!(sim.now - healed >= SECOND * 20, "seed {seed}: {:?}", sim.now - healed);
        // Datagrams that cross in flight may switch it back once.
        sim.run_for(SECOND * 120);
        sim.nodes.iter_mut().for_each(|node| node.events.clear());
        sim.run_for(SECOND * 600);
        let is_move = |event: &GossipEvent| matches!(event, GossipEvent::EndpointChanged { .. });
        assert!(!sim.nodes[other].events.iter().any(|(_, event)| is_move(event)), "seed {seed}");
        assert!(is_at(&sim, listed), "seed {seed}");
    }
}

#[test]
fn path_probes_are_answered_each_from_where_it_came_to_and_nothing_else_leaves_from_there() {
    let (mut sim, ids) = met(2, [vec![address(0)], more().to_vec()].concat());
    let now = sim.now + SECOND * 10;
    for at in [sim.now, now] {
        sim.nodes[1].gossip.note_data_path(ids[0], DataPath::Fails, at);
    }
    let probes: Vec<_> = std::iter::from_fn(|| sim.nodes[1].gossip.poll_transmit()).collect();
    assert_eq!(probes.iter().map(|probe| probe.to).collect::<Vec<_>>(), more());
    let probed = &mut sim.nodes[0].gossip;
    for probe in &probes {
        probed.handle_datagram_to(Some(probe.to.ip()), address(1), &probe.bytes, now);
    }
    let answers: Vec<_> = std::iter::from_fn(|| probed.poll_transmit()).map(|answer| answer.source).collect();
    assert_eq!(answers, more().map(|to| Some(to.ip())));
    assert_eq!(probed.source_towards(ids[1], address(1)), Some(address(0).ip()));
}

/// Plain packets leave from there too, and the member drops those from any other address.
#[test]
fn only_a_members_own_datagrams_say_from_where_it_is_sent_to() {
    let (mut sim, ids) = met(3, vec![address(0)]);
    let (now, other) = (sim.now, IpAddr::from(MORE[0]));
    let forged = query(&mut sim.nodes[2].gossip, ids[0], now);
    let real = query(&mut sim.nodes[1].gossip, ids[0], now);
    let target = &mut sim.nodes[0].gossip;
    // The third host forges the second host's address on its datagram.
    target.handle_datagram_to(Some(other), address(1), &forged, now);
    assert_eq!(target.source_towards(ids[2], address(1)), Some(other), "the control: it was taken");
    assert_eq!(target.source_towards(ids[1], address(1)), Some(address(0).ip()));
    let told = |target: &mut Gossip| {
        let expected = GossipEvent::OwnAddressChanged { host: ids[1] };
        std::iter::from_fn(|| target.poll_event()).filter(|event| *event == expected).count()
    };
    assert_eq!(told(target), 0);
    target.handle_datagram_to(Some(other), address(1), &real, now);
    assert_eq!((target.source_towards(ids[1], address(1)), told(target)), (Some(other), 1));
}
