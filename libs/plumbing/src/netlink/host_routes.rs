//! Other programs' routes, which on a BGP router number a million (rtnetlink(7)).
//!
//! A small table is listed afresh for every query. A large one is summarised while it is read, and the summary then follows the
//! kernel's notifications. Those do not tell of every change, so it is also read again in the background now and then.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use overlay_netlink::{NetlinkClient, NetlinkMessage, NetlinkRequest, attribute, messages, number};
use overlay_routing::gossip::is_private;
use overlay_wire::Prefix;
use parking_lot::Mutex;

use crate::desired::IpFamily;

/// A table with more entries than this is summarised.
const MAX_ENTRIES: usize = 5_000;
/// The prefix length that private destinations are cut to, if even those are too many.
const COARSE_LENGTH: u8 = 16;
/// The age at which a summary is read again: if it may have missed a change, and in any case.
const LIFETIME_IF_UNSURE: Duration = Duration::from_secs(60);
const LIFETIME: Duration = Duration::from_secs(600);
/// The notifications that are applied for one query.
const MAX_NOTIFICATIONS: usize = 10_000;

/// The lengths of `rtmsg` and `rtnexthop`.
const ROUTE_HEADER: usize = 12;
const HOP_HEADER: usize = 8;
/// A gateway of the other family.
const RTA_VIA: u16 = 18;

/// One next hop of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostRoute {
    pub(crate) destination: Prefix,
    metric: u32,
    /// Its type, such as `RTN_UNICAST`.
    pub(crate) kind: u8,
    /// Whether the kernel made it for an address of the interface.
    pub(crate) is_on_link: bool,
    pub(crate) link: Option<u32>,
    /// The gateway, if it is of the route's own family.
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) has_gateway: bool,
}

/// The summaries of the large tables.
#[derive(Debug, Clone, Default)]
pub(super) struct HostRoutes(Arc<Mutex<BTreeMap<(IpFamily, u32), LargeTable>>>);

#[derive(Debug)]
struct LargeTable {
    summary: TableSummary,
    next: Option<JoinHandle<io::Result<TableSummary>>>,
}

#[derive(Debug)]
struct TableSummary {
    family: IpFamily,
    table: u32,
    entries: RouteEntries,
    notifications: NetlinkClient,
    read_at: Instant,
    may_be_stale: bool,
}

#[derive(Debug, Default)]
struct RouteEntries {
    routes: BTreeSet<HostRoute>,
    detail: SummaryDetail,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum SummaryDetail {
    #[default]
    Exact,
    /// Routes to public networks count as default routes.
    Private,
    /// Routes to private networks are widened too.
    Coarse,
}

impl HostRoutes {
    /// The routes of a table in this thread's network namespace.
    pub(super) async fn list(&self, family: IpFamily, table: u32) -> io::Result<Vec<HostRoute>> {
        if let Some(large) = self.0.lock().get_mut(&(family, table))
            && large.follow()?
        {
            return Ok(large.summary.entries.routes.iter().copied().collect());
        }

        let summary = tokio::task::spawn_blocking(TableSummary::reader(family, table)?).await??;
        let routes = summary.entries.routes.iter().copied().collect();
        if summary.entries.detail == SummaryDetail::Exact {
            self.0.lock().remove(&(family, table));
        } else {
            self.0.lock().insert((family, table), LargeTable { summary, next: None });
        }
        Ok(routes)
    }
}

impl LargeTable {
    /// Brings the summary up to date without waiting. Returns whether the table is still large.
    fn follow(&mut self) -> io::Result<bool> {
        if let Some(thread) = self.next.take_if(|thread| thread.is_finished()) {
            self.summary = thread.join().map_err(|_| io::Error::other("the reader has panicked"))??;
        }
        self.summary.apply_notifications();

        let TableSummary { family, table, read_at, may_be_stale, .. } = self.summary;
        let lifetime = if may_be_stale { LIFETIME_IF_UNSURE } else { LIFETIME };
        if self.next.is_none() && read_at.elapsed() > lifetime {
            self.next =
                Some(std::thread::Builder::new().name("routes".into()).spawn(TableSummary::reader(family, table)?)?);
        }
        Ok(self.summary.entries.detail != SummaryDetail::Exact)
    }
}

impl TableSummary {
    /// Opens the sockets in this thread's namespace, and returns the blocking work.
    fn reader(family: IpFamily, table: u32) -> io::Result<impl FnOnce() -> io::Result<Self> + Send + 'static> {
        let client = NetlinkClient::open(libc::NETLINK_ROUTE)?.with_filters();
        let notifications = NetlinkClient::open(libc::NETLINK_ROUTE)?;
        // IPv6 reports the routes that go with a link or an address. IPv4 does not.
        let groups: &[u32] = match family {
            IpFamily::V4 => &[libc::RTNLGRP_IPV4_ROUTE, libc::RTNLGRP_LINK, libc::RTNLGRP_IPV4_IFADDR],
            IpFamily::V6 => &[libc::RTNLGRP_IPV6_ROUTE],
        };
        groups.iter().try_for_each(|group| notifications.subscribe(*group))?;

        Ok(move || {
            let mut header = [0; ROUTE_HEADER];
            header[0] = family_number(family);
            let request =
                NetlinkRequest::new(libc::RTM_GETROUTE, libc::NLM_F_DUMP, &header).number(libc::RTA_TABLE, table);

            let mut entries = RouteEntries::default();
            let listed = client.visit(&request, &mut |message| {
                parse(message.body, family, table, &mut |route| entries.insert(route));
            });
            match listed {
                // The table does not exist yet, or the kernel has no IPv6.
                Err(error) if !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EAFNOSUPPORT)) => Err(error),
                _ => Ok(Self { family, table, entries, notifications, read_at: Instant::now(), may_be_stale: false }),
            }
        })
    }

    fn apply_notifications(&mut self) {
        for _ in 0..MAX_NOTIFICATIONS {
            match self.notifications.notifications() {
                Ok(Some(datagram)) => messages(&datagram).flatten().for_each(|message| self.apply(&message)),
                Ok(None) => return,
                Err(_) => self.may_be_stale = true,
            }
        }
    }

    fn apply(&mut self, message: &NetlinkMessage<&[u8]>) {
        let Self { family, table, entries, may_be_stale, .. } = self;
        let field = |offset: usize| message.body.get(offset..).and_then(number);
        match message.kind {
            libc::RTM_NEWROUTE => parse(message.body, *family, *table, &mut |route| {
                // The kernel does not say which route was replaced.
                *may_be_stale |= i32::from(message.flags) & libc::NLM_F_REPLACE != 0 && entries.detail.keeps(&route);
                entries.insert(route);
            }),
            // A widened entry stays, because it may stand for other routes too.
            libc::RTM_DELROUTE => parse(message.body, *family, *table, &mut |route| {
                if entries.detail.keeps(&route) {
                    entries.routes.remove(&route);
                }
            }),
            libc::RTM_NEWLINK if field(8).is_some_and(|flags| flags & libc::IFF_UP as u32 != 0) => {}
            // Both kinds of message have the link's index there.
            libc::RTM_NEWLINK | libc::RTM_DELADDR => {
                *may_be_stale |= entries.routes.iter().any(|route| route.link == field(4));
            }
            _ => {}
        }
    }
}

impl RouteEntries {
    fn insert(&mut self, route: HostRoute) {
        self.routes.extend(self.detail.summarise(route));
        while self.routes.len() > MAX_ENTRIES && self.detail != SummaryDetail::Coarse {
            self.detail =
                if self.detail == SummaryDetail::Exact { SummaryDetail::Private } else { SummaryDetail::Coarse };
            self.routes = self.routes.iter().filter_map(|route| self.detail.summarise(*route)).collect();
        }
    }
}

impl SummaryDetail {
    fn keeps(self, route: &HostRoute) -> bool {
        self.length_of(route) == route.destination.len()
    }

    fn length_of(self, route: &HostRoute) -> u8 {
        let length = route.destination.len();
        match self {
            _ if route.is_on_link => length,
            Self::Exact => length,
            _ if !is_private(route.destination.addr()) => 0,
            Self::Private => length,
            Self::Coarse => length.min(COARSE_LENGTH),
        }
    }

    /// The entry that stands for a route. A blackhole has none, since it must not be taken for a wider one.
    fn summarise(self, route: HostRoute) -> Option<HostRoute> {
        if self.keeps(&route) {
            return Some(route);
        }
        let destination = Prefix::truncating(route.destination.addr(), self.length_of(&route)).ok()?;
        (route.kind == libc::RTN_UNICAST).then_some(HostRoute { destination, metric: u32::MAX, ..route })
    }
}

fn family_number(family: IpFamily) -> u8 {
    (if family == IpFamily::V4 { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

/// Passes on each next hop of a route, if that is of this family and table. A kernel without IPv6 answers with all families.
fn parse(body: &[u8], family: IpFamily, table: u32, each: &mut dyn FnMut(HostRoute)) {
    let Some((header, attributes)) = body.split_first_chunk::<ROUTE_HEADER>() else { return };
    let [its_family, length, _, _, short_table, protocol, _, kind, ..] = *header;
    let its_table = attribute(attributes, libc::RTA_TABLE).and_then(number).unwrap_or(short_table.into());
    if its_family != family_number(family) || its_table != table {
        return;
    }

    let any = if family == IpFamily::V4 { IpAddr::from([0; 4]) } else { IpAddr::from([0_u8; 16]) };
    let network = attribute(attributes, libc::RTA_DST).and_then(address).unwrap_or(any);
    let Ok(destination) = Prefix::truncating(network, length) else { return };
    let metric = attribute(attributes, libc::RTA_PRIORITY).and_then(number).unwrap_or_default();
    let hop = |link: Option<u32>, attributes: &[u8]| {
        let gateway = attribute(attributes, libc::RTA_GATEWAY).and_then(address);
        let has_gateway = gateway.is_some() || attribute(attributes, RTA_VIA).is_some();
        HostRoute { destination, metric, kind, is_on_link: protocol == libc::RTPROT_KERNEL, link, gateway, has_gateway }
    };

    let Some(mut hops) = attribute(attributes, libc::RTA_MULTIPATH) else {
        return each(hop(attribute(attributes, libc::RTA_OIF).and_then(number), attributes));
    };
    while let Some(&[low, high]) = hops.first_chunk() {
        let length = usize::from(u16::from_ne_bytes([low, high]));
        let Some(attributes) = hops.get(HOP_HEADER..length) else { return };
        each(hop(number(&hops[4..]), attributes));
        hops = hops.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn route(network: u32, length: u8) -> HostRoute {
        let destination = Prefix::truncating(Ipv4Addr::from(network).into(), length).unwrap();
        let gateway = Some([192, 0, 2, 1].into());
        HostRoute {
            destination,
            metric: 0,
            kind: libc::RTN_UNICAST,
            is_on_link: false,
            link: Some(2),
            gateway,
            has_gateway: true,
        }
    }

    fn summary(routes: impl IntoIterator<Item = HostRoute>) -> Vec<String> {
        let mut entries = RouteEntries::default();
        routes.into_iter().for_each(|route| entries.insert(route));
        entries.routes.iter().map(|route| route.destination.to_string()).collect()
    }

    #[test]
    fn large_table_keeps_its_private_and_on_link_networks() {
        let public = |count: u32| (0..count).map(|index| route(0x1400_0000 + (index << 8), 24));
        let lan = HostRoute { is_on_link: true, ..route(0xcb00_7100, 24) };
        let blackhole = HostRoute { kind: libc::RTN_BLACKHOLE, ..route(0x0800_0000, 8) };
        let others = [lan, blackhole, route(0x0a07_0000, 24)];

        assert_eq!(summary(others.into_iter().chain(public(100))).len(), 103);
        assert_eq!(summary(others.into_iter().chain(public(20_000))), ["0.0.0.0/0", "10.7.0.0/24", "203.0.113.0/24"]);
    }

    #[test]
    fn too_many_private_networks_are_widened_and_not_lost() {
        let hosts = (0..20_000).map(|index| route(0x0a07_0000 + index, 32));
        assert_eq!(summary(hosts), ["10.7.0.0/16"]);
    }

    #[test]
    fn each_hop_of_a_multipath_route_is_read_and_a_cut_message_has_none() {
        let hop = |link: u32| [&8_u16.to_ne_bytes()[..], &[0, 0], &link.to_ne_bytes()].concat();
        let header = [libc::AF_INET as u8, 0, 0, 0, 254, 0, 0, libc::RTN_UNICAST, 0, 0, 0, 0];
        let message = NetlinkRequest::new(0, 0, &header).put(libc::RTA_MULTIPATH, &[hop(2), hop(3)].concat()).emit();
        let links = |body: &[u8], family, table| {
            let mut links = Vec::new();
            parse(body, family, table, &mut |route| links.extend(route.link));
            links
        };

        let body = &message[16..];
        assert_eq!(links(body, IpFamily::V4, 254), [2, 3]);
        assert!(links(body, IpFamily::V6, 254).is_empty() && links(body, IpFamily::V4, 7).is_empty());
        assert!((0..body.len()).all(|length| links(&body[..length], IpFamily::V4, 254).is_empty()));
    }
}
