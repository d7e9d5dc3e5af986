//! The paths of packets that go through an egress gateway.
//!
//! Here a peer's packet is for the outside, or has a source that the peer does not own. A gateway takes only
//! the containers that use its address, and from the outside only replies pass. A connection that came in from outside is answered the
//! way it came.

use super::PacketContext;
use crate::conntrack::Conntrack;
use crate::egress::EgressGateway;
use crate::end::EndClass;
use crate::path::{PathExit, ResolvedPath, label_use};
use crate::reason::DropReason;
use crate::tables::OwnerLocation;
use crate::verdict::PacketOrigin;

/// The path of a packet, or why it is dropped; `None` if egress rules do not concern it.
pub(super) fn path(
    conntrack: &Conntrack,
    context: &PacketContext<'_>,
    bytes: &[u8],
) -> Option<Result<ResolvedPath, DropReason>> {
    let PacketContext { tables, origin, headers, now, .. } = *context;
    let (egress, is_leaving) = (&tables.egress, tables.is_outside(headers.dst));
    if is_leaving == tables.is_outside(headers.src) {
        return None;
    }
    let (container, (from, to)) = if is_leaving {
        (headers.src, (EndClass::Member, EndClass::Outside))
    } else {
        (headers.dst, (EndClass::Outside, EndClass::Member))
    };
    let owner = tables.owner(container).filter(|_| tables.spoke(container).is_none())?;
    let path = |exit| Ok(ResolvedPath { exit, from, to, labels: label_use(tables, [Some(owner), None]), leg: None });
    // A later fragment goes wherever the first one went.
    let is_later = headers.is_later_fragment();
    let is_reply = || conntrack.is_reply(headers, bytes, now);
    if !is_leaving {
        let (gateway, exit) = match (origin, owner) {
            (PacketOrigin::Peer(gateway), OwnerLocation::Local) => (EgressGateway::Peer(gateway), PathExit::Tun),
            (PacketOrigin::Tun, OwnerLocation::Peer(host)) => (EgressGateway::Here, PathExit::Peer(host)),
            _ => return None,
        };
        return (egress.leaves_through(container, gateway) && (is_later || is_reply())).then(|| path(exit));
    }
    let gateway = egress.egress_route(container, headers.dst).map(|route| route.gateway);
    match (origin, owner) {
        (PacketOrigin::Peer(peer), OwnerLocation::Peer(host)) if peer == host => {
            (gateway? == EgressGateway::Here).then(|| path(PathExit::Tun))
        }
        (PacketOrigin::Tun, OwnerLocation::Local) if !is_later => {
            let route = match gateway {
                Some(EgressGateway::Here) => path(PathExit::Tun),
                Some(EgressGateway::Peer(peer)) if tables.peer(peer).is_some() => path(PathExit::Peer(peer)),
                Some(EgressGateway::Peer(_) | EgressGateway::Missing) => Err(DropReason::NoGateway),
                None if tables.is_own_container(container) && egress.is_undecided(container, headers.dst) => {
                    Err(DropReason::IdentityUnknown)
                }
                None => return None,
            };
            (!is_reply()).then_some(route)
        }
        _ => None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use overlay_wire::edge;
    use overlay_wire::packet::{Headers, Transport};

    use super::*;
    use crate::Verdict;
    use crate::egress::{EgressRoute, EgressTable};
    use crate::testing::*;

    const OWN: &str = "10.42.1.5";
    const UNCHOSEN: &str = "10.42.1.6";
    const OF_H2: &str = "10.42.2.5";
    const SERVER: &str = "198.51.100.7";
    const A_HOST: &str = "192.0.2.2";

    fn choose(world: &mut World, container: &str, gateway: EgressGateway) {
        let exit = Arc::new(edge::EgressSpec { except: vec![prefix("203.0.113.0/24")], ..edge::EgressSpec::default() });
        let route = EgressRoute { rule: "mail".into(), exit: Arc::clone(&exit), address: ip("192.0.2.90"), gateway };
        world.tables.egress = EgressTable {
            chosen: [(ip(container), vec![route])].into(),
            unchosen: Some([ip(UNCHOSEN)].into()),
            exits: vec![exit],
            direct: [ip(A_HOST)].into(),
        };
    }

    fn world(rules: &str, container: &str, gateway: EgressGateway) -> World {
        let mut world = World::new(rules);
        choose(&mut world, container, gateway);
        world
    }

    pub(in crate::engine) fn packet_without_gateway(world: &mut World) -> Verdict {
        choose(world, OWN, EgressGateway::Missing);
        world.out(&mut udp(OWN, 1, SERVER, 53, 0))
    }

    #[test]
    fn only_what_a_rule_covers_goes_to_the_gateway() {
        let mut world = world("", OWN, EgressGateway::Peer(H3));
        let mut route = |from, to| world.out(&mut udp(from, 1, to, 53, 0));
        assert_eq!(route(OWN, SERVER), Verdict::Forward(H3));
        assert_eq!(route(OWN, OF_H2), Verdict::Forward(H2));
        for (from, to) in [(OWN, "203.0.113.9"), (OWN, A_HOST), (OWN, "192.168.7.9"), (UNCHOSEN, SERVER)] {
            assert_eq!(route(from, to), Verdict::Deliver, "{from} {to}");
        }
        assert_eq!(route("10.42.1.77", SERVER), Verdict::Drop(DropReason::IdentityUnknown));
        assert_eq!(route("10.42.1.77", "203.0.113.9"), Verdict::Deliver, "no rule could choose it for this");
    }

    #[test]
    fn gateway_can_send_a_container_nothing_but_replies() {
        let mut world = world("default open", OWN, EgressGateway::Peer(H2));
        let refused = Verdict::Drop(DropReason::ForeignSource);
        assert_eq!(world.from(H2, &mut udp(SERVER, 53, OWN, 1, 0)), refused);
        world.connect(OWN, 1, SERVER, 80);
        assert_eq!(world.from(H2, &mut segment(SERVER, 80, OWN, 1, SYN, 9, 0, 0)), refused);
        assert_eq!(world.from(H3, &mut segment(SERVER, 80, OWN, 1, ACK, 5001, 1001, 0)), refused, "not its gateway");
        let quoted = segment(OWN, 1, SERVER, 80, ACK, 1001, 5001, 0);
        assert_eq!(world.from(H2, &mut icmp("203.0.113.1", OWN, 11, 0, 0, &quoted)), Verdict::Deliver, "a router");
    }

    #[test]
    fn connection_from_outside_is_answered_the_way_it_came() {
        let mut world = world("default open", OWN, EgressGateway::Peer(H2));
        assert_eq!(world.out(&mut segment(SERVER, 4000, OWN, 80, SYN, 1000, 0, 0)), Verdict::Deliver);
        assert_eq!(world.out(&mut segment(OWN, 80, SERVER, 4000, SYN | ACK, 5000, 1001, 0)), Verdict::Deliver);
    }

    #[test]
    fn gateway_takes_over_connections_of_its_containers_and_of_no_others() {
        let mut world = world("default open", OF_H2, EgressGateway::Here);
        let midway = |from, to| segment(from, 1, to, 50_000, ACK, 1001, 5001, 10);
        let reply = || segment(SERVER, 50_000, OF_H2, 1, ACK, 5001, 1011, 10);
        assert_eq!(world.out(&mut reply()), Verdict::Drop(DropReason::SpoofedSource));
        assert_eq!(world.from(H2, &mut midway(OF_H2, SERVER)), Verdict::Deliver);
        assert_eq!(world.out(&mut reply()), Verdict::Forward(H2));
        assert_eq!(world.from(H3, &mut midway(OF_H2, SERVER)), Verdict::Drop(DropReason::ForeignSource));
        for (from, to) in [("10.42.2.6", SERVER), (OF_H2, A_HOST), (OF_H2, "203.0.113.9")] {
            assert_eq!(world.from(H2, &mut midway(from, to)), Verdict::Drop(DropReason::Transit), "{from} {to}");
        }
    }

    #[test]
    fn policy_holds_on_both_hosts() {
        let denied = Verdict::Drop(DropReason::PolicyDeny);
        let rules = "deny udp from any to 198.51.100.0/24";
        assert_eq!(world(rules, OWN, EgressGateway::Peer(H2)).out(&mut udp(OWN, 1, SERVER, 53, 0)), denied);
        assert_eq!(world(rules, OF_H2, EgressGateway::Here).from(H2, &mut udp(OF_H2, 1, SERVER, 53, 0)), denied);
    }

    #[test]
    fn prompt_lies_outside_the_window_of_its_connection() {
        let mut world = world("", OWN, EgressGateway::Peer(H2));
        world.connect(OWN, 1, SERVER, 80);
        world.connect(OWN, 2, OF_H2, 80);
        let prompts = world.engine.conntrack().prompts(|_, server| server == ip(SERVER), 9, world.now);
        let [prompt] = &prompts[..] else { panic!("{prompts:?}") };
        let headers = Headers::parse(prompt).unwrap();
        let Transport::Tcp(tcp) = headers.transport else { panic!("{headers:?}") };
        assert_eq!((headers.dst, tcp.dst_port, 5001u32.wrapping_sub(tcp.seq)), (ip(OWN), 1, 1 << 30));
    }
}
