//! Keeps each flow between a container and another host's underlay address on the way that it began: carried, or by the underlay.
//!
//! The two addresses alone do not tell. That host may have called a published port here, a port may belong to another engine, and a
//! connection may be older than the proof of the address.

use super::PacketContext;
use crate::conntrack::Conntrack;
use crate::path::{self, ResolvedPath};
use crate::policy::FlowTuple;
use crate::reason::DropReason;

/// The path of a packet whose addresses allow it to be carried.
pub(super) fn path(
    conntrack: &Conntrack,
    context: &PacketContext<'_>,
    bytes: &[u8],
    carried: ResolvedPath,
) -> Result<ResolvedPath, DropReason> {
    let PacketContext { tables, origin, headers, now, .. } = *context;

    let is_carried = match conntrack.is_carried(headers, bytes, now) {
        // It goes wherever the first fragment went.
        _ if headers.is_later_fragment() => true,
        Some(is_carried) => is_carried,
        None => {
            let (src_port, dst_port) = headers.ports().unwrap_or_default();
            let tuple =
                FlowTuple { src: headers.src, dst: headers.dst, protocol: headers.protocol, src_port, dst_port };
            carried.opens_carried_flow(tables, &tuple)
        }
    };

    if is_carried { Ok(carried) } else { path::by_routes(tables, origin, headers.src, headers.dst) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use overlay_wire::gossip::underlay::DirectPorts;

    use super::*;
    use crate::testing::*;
    use crate::{OwnerLocation, UnderlayHost, UnderlayTable, Verdict};

    const OWN: &str = "10.42.1.5";
    const OF_H2: &str = "10.42.2.5";
    const H1_LAN: &str = "192.0.2.1";
    const H2_LAN: &str = "192.0.2.2";
    const DOCKER_PORT: u16 = 8080;

    fn learn_addresses(world: &mut World) {
        let host = |location, overlay| UnderlayHost {
            location,
            overlay: Some(ip(overlay)),
            is_carried: true,
            is_announced: false,
            direct: Arc::new([DirectPorts::one(17, (ip("0.0.0.0"), DOCKER_PORT).into())]),
        };
        let hosts = [
            (ip(H1_LAN), host(OwnerLocation::Local, "10.42.1.1")),
            (ip(H2_LAN), host(OwnerLocation::Peer(H2), "10.42.2.1")),
        ];
        let table = UnderlayTable::new(vec![ip("10.42.1.1")], hosts);
        world.tables.policy = world.tables.policy.clone().with_underlay(table);
        world.tables.revision += 1;
    }

    fn world(rules: &str) -> World {
        let mut world = World::new(rules);
        learn_addresses(&mut world);
        world
    }

    #[test]
    fn call_to_another_host_is_carried_unless_another_engine_has_the_port() {
        let mut world = world("default members");
        assert_eq!(world.out(&mut udp(OWN, 1, H2_LAN, 22, 0)), Verdict::Forward(H2));
        assert_eq!(world.from(H2, &mut udp(H2_LAN, 22, OWN, 1, 0)), Verdict::Deliver);

        assert_eq!(world.out(&mut udp(OWN, 1, H2_LAN, DOCKER_PORT, 0)), Verdict::Deliver);
        assert_eq!(world.out(&mut udp("10.42.1.2", 1, H2_LAN, 22, 0)), Verdict::Deliver, "the host, at a service");
    }

    #[test]
    fn tunnel_brings_nothing_but_replies_from_an_underlay_address() {
        let mut world = world("default open");
        let refused = Verdict::Drop(DropReason::ForeignSource);
        assert_eq!(world.from(H2, &mut udp(H2_LAN, 22, OWN, 1, 0)), refused);
        world.out(&mut udp(OWN, 1, H2_LAN, 22, 0));
        assert_eq!(world.from(H3, &mut udp(H2_LAN, 22, OWN, 1, 0)), refused, "another member");
        assert_eq!(world.out(&mut udp(H1_LAN, 22, OF_H2, 1, 0)), Verdict::Drop(DropReason::SpoofedSource));
    }

    #[test]
    fn flow_that_began_on_the_underlay_stays_there() {
        let mut world = World::new("default open");
        assert_eq!(world.out(&mut udp(OWN, 1, H2_LAN, 22, 0)), Verdict::Deliver);
        learn_addresses(&mut world);
        assert_eq!(world.out(&mut udp(OWN, 1, H2_LAN, 22, 0)), Verdict::Deliver);

        assert_eq!(world.out(&mut udp(H2_LAN, 4000, OWN, 80, 0)), Verdict::Deliver);
        assert_eq!(world.out(&mut udp(OWN, 80, H2_LAN, 4000, 0)), Verdict::Deliver, "the reply of a published port");
    }

    #[test]
    fn own_ports_need_a_rule_at_the_underlay_address() {
        let call = |rules: &str| world(rules).from(H2, &mut udp(OF_H2, 1, H1_LAN, 22, 0));
        assert_eq!(call("default open"), Verdict::DropWithReply(DropReason::PolicyDefault));
        assert_eq!(call("allow udp/22 from any to 10.42.1.1"), Verdict::DropWithReply(DropReason::PolicyDefault));
        assert_eq!(call("allow udp/22 from any to 192.0.2.1"), Verdict::Deliver);

        let mut world = world("allow udp/22 from any to any");
        world.from(H2, &mut udp(OF_H2, 1, H1_LAN, 22, 0));
        assert_eq!(world.out(&mut udp(H1_LAN, 22, OF_H2, 1, 0)), Verdict::Forward(H2));
    }
}
