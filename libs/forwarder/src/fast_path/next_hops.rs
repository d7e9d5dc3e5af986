//! The next hops of outer packets, which save the kernel a route lookup for each packet.
//!
//! A path without a next hop still works, because the kernel then makes that lookup.

use std::collections::BTreeMap;
use std::net::IpAddr;

use rtnetlink::packet_core::Parseable as _;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType, RouteVia};
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage};
use rtnetlink::packet_route::{AddressFamily, IpProtocol, RouteNetlinkMessage};

use crate::netlink;

/// The user for whom the kernel routes a program's packets.
const ROOT: u32 = 0;

/// The underlay addresses of this host and a peer, and the device between them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct OuterPath {
    pub(super) local: IpAddr,
    pub(super) remote: IpAddr,
    pub(super) device: u32,
}

/// A cache of the kernel's answers, with one entry for each path in use.
#[derive(Debug)]
pub(super) struct NextHops {
    /// The mark of outer packets.
    mark: u32,
    by_path: BTreeMap<OuterPath, Option<IpAddr>>,
    /// The result of [`may_route_by_protocol`], once it has been needed.
    may_route_by_protocol: Option<bool>,
}

impl NextHops {
    pub(super) fn new(mark: u32) -> Self {
        Self { mark, by_path: BTreeMap::new(), may_route_by_protocol: None }
    }

    /// The gateway of a path, or the peer itself if it is on the link.
    pub(super) fn get(&mut self, path: OuterPath) -> Option<IpAddr> {
        if *self.may_route_by_protocol.get_or_insert_with(may_route_by_protocol) {
            return None;
        }
        *self.by_path.entry(path).or_insert_with(|| look_up(path, self.mark))
    }

    /// Forgets all answers, so that changed routes are noticed.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.mark);
    }
}

/// Whether a routing rule may select packets by their protocol. The kernel takes no route query for GRE or IPIP, so its answer
/// could then be wrong. Rules for TCP, such as our own, match neither the query nor the packets.
fn may_route_by_protocol() -> bool {
    let Ok(bodies) = netlink::dump(RouteNetlinkMessage::GetRule(RuleMessage::default())) else { return true };

    bodies.iter().any(|body| {
        let Ok(rule) = RuleMessage::parse(body.as_slice()) else { return true };
        rule.attributes
            .iter()
            .any(|attribute| matches!(attribute, RuleAttribute::IpProtocol(protocol) if *protocol != IpProtocol::Tcp))
    })
}

fn look_up(path: OuterPath, mark: u32) -> Option<IpAddr> {
    let answer = netlink::ask(RouteNetlinkMessage::GetRoute(query(path, mark)), 0);
    let Ok(Some(RouteNetlinkMessage::NewRoute(route))) = answer else { return None };
    if route.header.kind != RouteType::Unicast || !route.attributes.contains(&RouteAttribute::Oif(path.device)) {
        return None;
    }

    let gateway = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Gateway(RouteAddress::Inet6(ip)) | RouteAttribute::Via(RouteVia::Inet6(ip)) => {
            Some(IpAddr::V6(*ip))
        }
        _ => None,
    });
    Some(gateway.unwrap_or(path.remote))
}

/// The lookup that `bpf_redirect_neigh` makes when it is given no next hop.
fn query(path: OuterPath, mark: u32) -> RouteMessage {
    let (family, bits) = match path.remote {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };

    let mut query = RouteMessage::default();
    query.header.address_family = family;
    query.header.source_prefix_length = bits;
    query.header.destination_prefix_length = bits;
    query.attributes = vec![
        RouteAttribute::Source(path.local.into()),
        RouteAttribute::Destination(path.remote.into()),
        RouteAttribute::Oif(path.device),
        RouteAttribute::Mark(mark),
        RouteAttribute::Uid(ROOT),
    ];
    query
}
