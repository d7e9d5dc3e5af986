//! The kernel's links, addresses, rules and routes, read and changed over rtnetlink.
//!
//! Only this file speaks netlink messages; the rest of the module deals in the values of [`crate::desired`]. Requests that
//! find their work already done (an address that exists, a route that is gone) succeed.

mod connection;
mod host_routes;

use std::collections::BTreeSet;
use std::net::IpAddr;

use getrandom::SysRng;
use overlay_wire::Prefix;
use overlay_wire::policy::PortRange;
use rand_core::{Rng as _, UnwrapErr};
use rtnetlink::AddressMessageBuilder;
use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecUnspec, InetDevConfRequest, InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use self::connection::RouteConnection;
use self::host_routes::{HostRoute, HostRoutes};
use crate::desired::{IpFamily, IpRouteSpec, IpRouteTarget, IpRuleMatch, IpRuleSpec, PacketMark, RouteKey};
use crate::error::{PlumbingError, errno};

/// Metric of our IPv6 routes: the kernel's own default, written out so that a dump compares equal.
const IPV6_METRIC: u32 = 1024;

/// The kernel's table of the host's own addresses (`RT_TABLE_LOCAL`).
pub(super) const LOCAL_TABLE: u32 = 255;

/// The hardware address of every bridge of ours, locally administered: no two of them share a wire.
const BRIDGE_ADDRESS: [u8; 6] = [0x02, 0x42, 0x6f, 0x76, 0x6c, 0x01];

/// A network interface as the kernel shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostLink {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mtu: u32,
    pub(crate) up: bool,
    /// Whether it has carrier; a TUN has that only while somebody holds a queue of it.
    pub(crate) carrier: bool,
    pub(crate) group: u32,
    pub(crate) txqueuelen: u32,
    pub(crate) kind: Option<InfoKind>,
    /// The bridge it is a port of.
    pub(crate) controller: Option<u32>,
    pub(crate) hardware: Vec<u8>,
}

/// An address of any interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KernelAddress {
    pub(crate) link: u32,
    pub(crate) ip: IpAddr,
    /// Whether it is stable: not tentative, deprecated or a temporary IPv6 address.
    pub(crate) is_stable: bool,
}

/// A network to which the host's own routes lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RoutedNetwork {
    pub(crate) link: u32,
    pub(crate) network: Prefix,
    /// The next hop. It need not lie in any network of the host (`onlink`).
    pub(crate) gateway: Option<IpAddr>,
    /// Whether the kernel made the route for an address of the interface.
    pub(crate) is_on_link: bool,
}

/// A rule in the kernel, with the message that deletes it.
#[derive(Debug)]
pub(crate) struct KernelRule {
    pub(crate) spec: Option<IpRuleSpec>,
    pub(crate) table: u32,
    pub(crate) protocol: u8,
    pub(crate) message: RuleMessage,
}

/// A route in the kernel, with the message that deletes it.
#[derive(Debug)]
pub(crate) struct KernelRoute {
    pub(crate) key: RouteKey,
    pub(crate) spec: Option<IpRouteSpec>,
    pub(crate) protocol: u8,
    pub(crate) message: RouteMessage,
}

/// A netlink connection in the network namespace of the thread that opened it.
#[derive(Debug, Clone)]
pub(crate) struct RouteNetlink {
    connection: RouteConnection,
    host_routes: HostRoutes,
}

impl RouteNetlink {
    /// Opens a connection; must run inside a tokio runtime.
    pub(crate) fn open() -> Result<Self, PlumbingError> {
        let connection = RouteConnection::open().map_err(PlumbingError::NetlinkSocket)?;
        Ok(Self { connection, host_routes: HostRoutes::default() })
    }

    /// Asks for one link. It is absent only if the kernel says so: an answer that cannot be read is an error.
    pub(crate) async fn link(&self, name: &str) -> Result<Option<HostLink>, PlumbingError> {
        let mut request = LinkMessage::default();
        request.attributes.push(LinkAttribute::IfName(name.into()));
        let answers = self.connection.look_up(RouteNetlinkMessage::GetLink(request)).await;
        match answers.and_then(|answers| links_of(&answers).pop().ok_or(rtnetlink::Error::RequestFailed)) {
            Ok(link) => Ok(Some(link)),
            Err(error) if matches!(errno(&error), Some(libc::ENODEV | libc::ENXIO)) => Ok(None),
            Err(error) => Err(PlumbingError::netlink(format!("show interface {name}"))(error)),
        }
    }

    /// Lists the links. While links come and go without a pause, one may be left out: see [`Self::complete`].
    pub(crate) async fn links(&self) -> Result<Vec<HostLink>, PlumbingError> {
        let listed = self.connection.dump(RouteNetlinkMessage::GetLink(LinkMessage::default())).await;
        Ok(links_of(&listed.map_err(PlumbingError::netlink("list interfaces"))?))
    }

    /// Adds the expected links that exist but are missing from a listing.
    pub(crate) async fn complete(
        &self,
        mut links: Vec<HostLink>,
        mut expected: BTreeSet<&str>,
    ) -> Result<Vec<HostLink>, PlumbingError> {
        for link in &links {
            expected.remove(link.name.as_str());
        }
        for name in expected {
            links.extend(self.link(name).await?);
        }
        Ok(links)
    }

    pub(crate) async fn change_link(&self, index: u32, changes: Vec<LinkAttribute>) -> Result<(), PlumbingError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message.attributes = changes;
        let what = format!("change interface {index}");
        self.connection.change(RouteNetlinkMessage::NewLink(message)).await.map_err(PlumbingError::netlink(what))
    }

    pub(crate) async fn set_down(&self, index: u32) -> Result<(), PlumbingError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.header.change_mask = LinkFlags::Up;
        let result = self.connection.change(RouteNetlinkMessage::NewLink(message)).await;
        tolerate(result, &[libc::ENODEV], || format!("set interface {index} down"))
    }

    /// Sets `rp_filter` of one interface to loose, over netlink because `/proc/sys` is read-only for a confined service.
    pub(crate) async fn loosen_rp_filter(&self, index: u32) -> Result<(), PlumbingError> {
        self.configure_inet(index, InetDevConfRequest::RpFilter(2), format!("set rp_filter of interface {index}")).await
    }

    /// Lets one interface take packets whose source is an address of this host, for the same reason over netlink.
    pub(crate) async fn accept_local(&self, index: u32) -> Result<(), PlumbingError> {
        self.configure_inet(index, InetDevConfRequest::AcceptLocal(1), format!("set accept_local of interface {index}"))
            .await
    }

    /// Lets packets from and to 127.0.0.0/8 cross one interface, for the same reason over netlink.
    pub(crate) async fn route_localnet(&self, index: u32) -> Result<(), PlumbingError> {
        self.configure_inet(
            index,
            InetDevConfRequest::RouteLocalnet(1),
            format!("set route_localnet of interface {index}"),
        )
        .await
    }

    async fn configure_inet(&self, index: u32, setting: InetDevConfRequest, what: String) -> Result<(), PlumbingError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        let inet = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(vec![setting])]);
        message.attributes = vec![LinkAttribute::AfSpecUnspec(vec![inet])];
        self.connection.change(RouteNetlinkMessage::NewLink(message)).await.map_err(PlumbingError::netlink(what))
    }

    /// Both ends are given a hardware address. udev replaces one that the kernel chose, a moment later, when a container may have learned it.
    pub(crate) async fn add_veth(
        &self,
        host: &str,
        peer: &str,
        mtu: u32,
        group: u32,
        alias: &str,
    ) -> Result<(), PlumbingError> {
        let mut other = LinkMessage::default();
        // A super-packet of the container then fits one UDP send, with the 32 bytes that sealing adds to each segment.
        let segments = LinkAttribute::GsoMaxSegs((65_507 / (mtu + 32)).max(1));
        other.attributes =
            vec![LinkAttribute::IfName(peer.into()), LinkAttribute::Mtu(mtu), segments, random_address()];
        let mut message = LinkMessage::default();
        message.attributes = vec![
            LinkAttribute::IfName(host.into()),
            random_address(),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Group(group),
            LinkAttribute::LinkInfo(vec![
                LinkInfo::Kind(InfoKind::Veth),
                LinkInfo::Data(InfoData::Veth(vec![InfoVeth::Peer(other)])),
            ]),
        ];
        let what = format!("create veth {host}");
        self.connection.create(RouteNetlinkMessage::NewLink(message)).await.map_err(PlumbingError::netlink(what))?;
        // The kernel takes no alias while it makes a link.
        let mut message = LinkMessage::default();
        message.attributes = vec![LinkAttribute::IfName(host.into()), LinkAttribute::IfAlias(alias.into())];
        let what = format!("name the owner of {host}");
        self.connection.change(RouteNetlinkMessage::NewLink(message)).await.map_err(PlumbingError::netlink(what))
    }

    /// The hardware address is fixed. Otherwise it would change as ports come and go, and containers would send to the
    /// old one until their neighbour entries expire.
    pub(crate) async fn add_bridge(&self, name: &str, mtu: u32, group: u32) -> Result<(), PlumbingError> {
        let mut message = LinkMessage::default();
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        message.attributes = vec![
            LinkAttribute::IfName(name.into()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Group(group),
            LinkAttribute::Address(BRIDGE_ADDRESS.to_vec()),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]),
        ];
        let result = self.connection.create(RouteNetlinkMessage::NewLink(message)).await;
        tolerate(result, &[libc::EEXIST], || format!("create bridge {name}"))
    }

    pub(crate) async fn delete_link(&self, name: &str) -> Result<(), PlumbingError> {
        let Some(link) = self.link(name).await? else { return Ok(()) };
        let mut message = LinkMessage::default();
        message.header.index = link.index;
        let result = self.connection.change(RouteNetlinkMessage::DelLink(message)).await;
        tolerate(result, &[libc::ENODEV], || format!("delete interface {name}"))
    }

    pub(crate) async fn addresses(&self, index: u32) -> Result<Vec<(IpAddr, u8)>, PlumbingError> {
        let messages = self.address_messages(index).await?;
        let own = messages.iter().filter(|message| message.header.index == index);
        Ok(own.filter_map(|m| Some((message_address(m)?, m.header.prefix_len))).collect())
    }

    pub(crate) async fn all_addresses(&self) -> Result<Vec<KernelAddress>, PlumbingError> {
        Ok(self.address_messages(0).await?.iter().filter_map(parse_address).collect())
    }

    /// The addresses of one link, or of all for the index 0.
    async fn address_messages(&self, index: u32) -> Result<Vec<AddressMessage>, PlumbingError> {
        let mut request = AddressMessage::default();
        request.header.index = index;
        let address = |entry| if let RouteNetlinkMessage::NewAddress(message) = entry { Some(message) } else { None };
        match self.connection.dump(RouteNetlinkMessage::GetAddress(request)).await {
            Ok(entries) => Ok(entries.into_iter().filter_map(address).collect()),
            Err(error) if errno(&error) == Some(libc::ENODEV) => Ok(Vec::new()),
            Err(error) => Err(PlumbingError::netlink("list addresses")(error)),
        }
    }

    /// The interfaces that have a route through a gateway, in any table that a rule names. Rules of the protocol `ours`
    /// are skipped, because their tables may have a hundred thousand routes.
    pub(crate) async fn gateway_links(&self, ours: u8) -> Result<BTreeSet<u32>, PlumbingError> {
        let mut links = BTreeSet::new();
        for family in IpFamily::ALL {
            let rules = self.rules(family).await?;
            let tables: BTreeSet<u32> =
                rules.iter().filter(|rule| rule.protocol != ours).map(|rule| rule.table).collect();
            for table in tables.into_iter().filter(|table| *table != 0) {
                links.extend(self.host_routes(family, table).await?.iter().filter_map(gateway_link));
            }
        }
        Ok(links)
    }

    /// The interfaces by which a default route of the main table leaves through a gateway.
    pub(crate) async fn default_links(&self) -> Result<BTreeSet<u32>, PlumbingError> {
        let mut links = BTreeSet::new();
        for family in IpFamily::ALL {
            let routes = self.host_routes(family, u32::from(RouteHeader::RT_TABLE_MAIN)).await?;
            links.extend(routes.iter().filter(|route| route.destination.len() == 0).filter_map(gateway_link));
        }
        Ok(links)
    }

    /// The destinations of the host's own routes: in the main table, and in tables that a rule selects for every
    /// packet, as other VPNs do. Rules of the protocol `ours` do not count.
    pub(crate) async fn reached(&self, ours: Option<u8>) -> Result<Vec<RoutedNetwork>, PlumbingError> {
        let mut all = Vec::new();
        for family in IpFamily::ALL {
            let rules = self.rules(family).await?;
            let general = rules.iter().filter(|rule| Some(rule.protocol) != ours && is_for_all(&rule.message));
            let mut tables: BTreeSet<u32> = general.map(|rule| rule.table).collect();
            tables.remove(&LOCAL_TABLE);
            tables.insert(u32::from(RouteHeader::RT_TABLE_MAIN));
            for table in tables {
                all.extend(self.host_routes(family, table).await?.iter().filter_map(reached));
            }
        }
        Ok(all)
    }

    pub(crate) async fn add_address(&self, index: u32, addr: IpAddr, len: u8) -> Result<(), PlumbingError> {
        let mut message = AddressMessageBuilder::<IpAddr>::new().ifindex(index).address(addr, len).build();
        if addr.is_ipv6() {
            message.header.flags = AddressHeaderFlags::NoDad;
            if len == 128 {
                // Routes are in tables of ours, never in main.
                let flags = AddressFlags::NoDad | AddressFlags::NoPrefixRoute;
                message.attributes.push(AddressAttribute::Flags(flags));
            }
        }
        let result = self.connection.create(RouteNetlinkMessage::NewAddress(message)).await;
        tolerate(result, &[libc::EEXIST], || format!("add address {addr}/{len}"))
    }

    pub(crate) async fn delete_address(&self, index: u32, addr: IpAddr, len: u8) -> Result<(), PlumbingError> {
        let mut message = AddressMessage::default();
        message.header.family = address_family(IpFamily::of(addr));
        message.header.prefix_len = len;
        message.header.index = index;
        message.attributes = vec![AddressAttribute::Address(addr), AddressAttribute::Local(addr)];
        let result = self.connection.change(RouteNetlinkMessage::DelAddress(message)).await;
        tolerate(result, &[libc::EADDRNOTAVAIL, libc::ENODEV], || format!("delete address {addr}/{len}"))
    }

    pub(crate) async fn rules(&self, family: IpFamily) -> Result<Vec<KernelRule>, PlumbingError> {
        let mut request = RuleMessage::default();
        request.header.family = address_family(family);
        let rule = |entry| if let RouteNetlinkMessage::NewRule(message) = entry { Some(message) } else { None };
        match self.connection.dump(RouteNetlinkMessage::GetRule(request)).await {
            Ok(entries) => Ok(entries.into_iter().filter_map(rule).map(|m| parse_rule(family, m)).collect()),
            Err(error) if errno(&error) == Some(libc::EAFNOSUPPORT) => Ok(Vec::new()),
            Err(error) => Err(PlumbingError::netlink("list rules")(error)),
        }
    }

    pub(crate) async fn add_rule(&self, rule: &IpRuleSpec, protocol: u8) -> Result<(), PlumbingError> {
        let mut message = RuleMessage::default();
        message.header.family = address_family(rule.family);
        message.header.action = RuleAction::ToTable;
        match u8::try_from(rule.table) {
            Ok(small) => message.header.table = small,
            Err(_) => message.attributes.push(RuleAttribute::Table(rule.table)),
        }
        message.attributes.push(RuleAttribute::Priority(rule.priority));
        message.attributes.push(RuleAttribute::Protocol(RouteProtocol::from(protocol)));
        match &rule.selector {
            IpRuleMatch::Arrived(name) => message.attributes.push(RuleAttribute::IifName(name.clone())),
            IpRuleMatch::Calls { to, ports, without } => {
                message.header.dst_len = to.len();
                message.attributes.extend([
                    RuleAttribute::IifName("lo".to_owned()),
                    RuleAttribute::Destination(to.addr()),
                    RuleAttribute::IpProtocol(IpProtocol::Tcp),
                    RuleAttribute::DestinationPortRange(RulePortRange::new(ports.first(), ports.last())),
                    RuleAttribute::FwMask(*without),
                ]);
            }
            IpRuleMatch::Marked(PacketMark { value, mask }) | IpRuleMatch::NotMarked(PacketMark { value, mask }) => {
                message.attributes.extend([RuleAttribute::FwMark(*value), RuleAttribute::FwMask(*mask)]);
            }
        }
        if matches!(rule.selector, IpRuleMatch::NotMarked(_)) {
            message.header.flags |= RuleFlags::Invert;
        }
        let result = self.connection.create(RouteNetlinkMessage::NewRule(message)).await;
        tolerate(result, &[libc::EEXIST], || format!("add rule {}", rule.priority))
    }

    pub(crate) async fn delete_rule(&self, rule: &KernelRule) -> Result<(), PlumbingError> {
        let result = self.connection.change(RouteNetlinkMessage::DelRule(rule.message.clone())).await;
        tolerate(result, &[libc::ENOENT], || format!("delete a rule to table {}", rule.table))
    }

    /// The routes of another program's table, or a summary if they are very many.
    pub(crate) async fn host_routes(&self, family: IpFamily, table: u32) -> Result<Vec<HostRoute>, PlumbingError> {
        self.host_routes.list(family, table).await.map_err(PlumbingError::NetlinkSocket)
    }

    /// All routes of a table of ours.
    pub(crate) async fn routes(&self, family: IpFamily, table: u32) -> Result<Vec<KernelRoute>, PlumbingError> {
        let mut filter = RouteMessage::default();
        filter.header.address_family = address_family(family);
        set_table(&mut filter, table);
        let route = |entry| if let RouteNetlinkMessage::NewRoute(message) = entry { Some(message) } else { None };
        match self.connection.dump(RouteNetlinkMessage::GetRoute(filter)).await {
            Ok(entries) => Ok(routes_of(entries.into_iter().filter_map(route).collect(), family, table)),
            // The table does not exist yet, or the kernel has no IPv6.
            Err(error) if matches!(errno(&error), Some(libc::ENOENT | libc::EAFNOSUPPORT)) => Ok(Vec::new()),
            Err(error) => Err(PlumbingError::netlink(format!("list routes of table {table}"))(error)),
        }
    }

    pub(crate) async fn put_route(&self, key: RouteKey, spec: &IpRouteSpec, protocol: u8) -> Result<(), PlumbingError> {
        let family = IpFamily::of(key.destination.addr());
        let mut message = RouteMessage::default();
        message.header.address_family = address_family(family);
        message.header.destination_prefix_length = key.destination.len();
        message.header.protocol = RouteProtocol::from(protocol);
        set_table(&mut message, key.table);
        if key.destination.len() > 0 {
            message.attributes.push(RouteAttribute::Destination(key.destination.addr().into()));
        }
        match spec.target {
            IpRouteTarget::Interface(index) => {
                message.header.kind = RouteType::Unicast;
                message.header.scope = if family == IpFamily::V4 { RouteScope::Link } else { RouteScope::Universe };
                message.attributes.push(RouteAttribute::Oif(index));
            }
            IpRouteTarget::Unreachable => message.header.kind = RouteType::Unreachable,
            IpRouteTarget::Elsewhere => message.header.kind = RouteType::Throw,
        }
        if let Some(source) = spec.source {
            message.attributes.push(RouteAttribute::PrefSource(source.into()));
        }
        if family == IpFamily::V6 {
            message.attributes.push(RouteAttribute::Priority(IPV6_METRIC));
        }
        let what = format!("add route {} to table {}", key.destination, key.table);
        self.connection.replace(RouteNetlinkMessage::NewRoute(message)).await.map_err(PlumbingError::netlink(what))
    }

    pub(crate) async fn delete_route(&self, route: &KernelRoute) -> Result<(), PlumbingError> {
        let result = self.connection.change(RouteNetlinkMessage::DelRoute(route.message.clone())).await;
        tolerate(result, &[libc::ESRCH, libc::ENOENT], || {
            format!("delete route {} of table {}", route.key.destination, route.key.table)
        })
    }
}

fn tolerate(
    result: Result<(), rtnetlink::Error>,
    done_already: &[i32],
    what: impl FnOnce() -> String,
) -> Result<(), PlumbingError> {
    match result {
        Err(error) if errno(&error).is_some_and(|code| done_already.contains(&code)) => Ok(()),
        other => other.map_err(|error| PlumbingError::netlink(what())(error)),
    }
}

fn address_family(family: IpFamily) -> AddressFamily {
    match family {
        IpFamily::V4 => AddressFamily::Inet,
        IpFamily::V6 => AddressFamily::Inet6,
    }
}

fn set_table(message: &mut RouteMessage, table: u32) {
    match u8::try_from(table) {
        Ok(small) => message.header.table = small,
        Err(_) => message.attributes.push(RouteAttribute::Table(table)),
    }
}

/// A locally administered unicast hardware address (IEEE 802).
fn random_address() -> LinkAttribute {
    let mut bytes = vec![0; 6];
    UnwrapErr(SysRng).fill_bytes(&mut bytes);
    bytes[0] = (bytes[0] & !0x01) | 0x02;
    LinkAttribute::Address(bytes)
}

fn links_of(entries: &[RouteNetlinkMessage]) -> Vec<HostLink> {
    let link =
        |entry: &_| if let RouteNetlinkMessage::NewLink(message) = entry { Some(parse_link(message)) } else { None };
    entries.iter().filter_map(link).collect()
}

pub(crate) fn parse_link(message: &LinkMessage) -> HostLink {
    let mut link = HostLink {
        index: message.header.index,
        name: String::new(),
        mtu: 0,
        up: message.header.flags.contains(LinkFlags::Up),
        carrier: message.header.flags.contains(LinkFlags::LowerUp),
        group: 0,
        txqueuelen: 0,
        kind: None,
        controller: None,
        hardware: Vec::new(),
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Group(group) => link.group = *group,
            LinkAttribute::TxQueueLen(length) => link.txqueuelen = *length,
            LinkAttribute::Controller(index) => link.controller = Some(*index).filter(|index| *index != 0),
            LinkAttribute::Address(bytes) => link.hardware.clone_from(bytes),
            LinkAttribute::LinkInfo(infos) => {
                link.kind = infos.iter().find_map(|info| match info {
                    LinkInfo::Kind(kind) => Some(kind.clone()),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    link
}

fn message_address(message: &AddressMessage) -> Option<IpAddr> {
    let local = message.attributes.iter().find_map(|a| match a {
        AddressAttribute::Local(addr) => Some(*addr),
        _ => None,
    });
    local.or_else(|| {
        message.attributes.iter().find_map(|a| match a {
            AddressAttribute::Address(addr) => Some(*addr),
            _ => None,
        })
    })
}

fn parse_address(message: &AddressMessage) -> Option<KernelAddress> {
    let ip = message_address(message)?;
    let wide = message.attributes.iter().find_map(|a| match a {
        AddressAttribute::Flags(flags) => Some(*flags),
        _ => None,
    });
    let flags = wide.unwrap_or_else(|| AddressFlags::from_bits_retain(u32::from(message.header.flags.bits())));
    let mut passing = AddressFlags::DadFailed | AddressFlags::Tentative | AddressFlags::Deprecated;
    if ip.is_ipv6() {
        // In IPv6 this bit means temporary (linux/if_addr.h).
        passing |= AddressFlags::Secondary;
    }
    Some(KernelAddress { link: message.header.index, ip, is_stable: !flags.intersects(passing) })
}

fn gateway_link(route: &HostRoute) -> Option<u32> {
    route.link.filter(|_| route.has_gateway)
}

fn reached(route: &HostRoute) -> Option<RoutedNetwork> {
    let link = route.link.filter(|_| route.kind == libc::RTN_UNICAST)?;
    Some(RoutedNetwork { link, network: route.destination, gateway: route.gateway, is_on_link: route.is_on_link })
}

/// Whether a rule matches every packet. It may exempt one mark, as a VPN does for its own packets.
fn is_for_all(rule: &RuleMessage) -> bool {
    use RuleAttribute as A;
    let is_inverted = rule.header.flags.contains(RuleFlags::Invert);
    let has_mark = rule.attributes.iter().any(|attribute| matches!(attribute, A::FwMark(_)));
    let is_general = |attribute: &A| match attribute {
        A::Table(_) | A::Priority(_) | A::Protocol(_) | A::SuppressPrefixLen(_) | A::SuppressIfGroup(_) => true,
        A::FwMark(_) | A::FwMask(_) => is_inverted,
        _ => false,
    };
    rule.header.action == RuleAction::ToTable && is_inverted == has_mark && rule.attributes.iter().all(is_general)
}

fn parse_rule(family: IpFamily, message: RuleMessage) -> KernelRule {
    let (mut priority, mut mark, mut mask, mut arrived, mut protocol, mut other) = (0, None, None, None, 0, false);
    let mut table = u32::from(message.header.table);
    let mut destination = None;
    let mut ports = None;
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Destination(address) => {
                destination = Prefix::truncating(*address, message.header.dst_len).ok()
            }
            RuleAttribute::DestinationPortRange(range) => ports = PortRange::new(range.start, range.end),
            // Newer kernels add a mask to the ports.
            RuleAttribute::IpProtocol(IpProtocol::Tcp)
            | RuleAttribute::DestinationPortMask(_)
            | RuleAttribute::Other(_)
                if message.header.dst_len > 0 => {}
            RuleAttribute::Priority(value) => priority = *value,
            RuleAttribute::FwMark(value) => mark = Some(*value),
            RuleAttribute::FwMask(value) => mask = Some(*value),
            RuleAttribute::IifName(name) => arrived = Some(name.clone()),
            RuleAttribute::Table(value) => table = *value,
            RuleAttribute::Protocol(value) => protocol = u8::from(*value),
            RuleAttribute::SuppressPrefixLen(u32::MAX) => {}
            _ => other = true,
        }
    }
    let invert = message.header.flags.contains(RuleFlags::Invert);
    let selector = match (arrived, mark) {
        (Some(name), None) if name == "lo" && !invert && destination.is_some() => {
            destination.zip(ports).zip(mask).map(|((to, ports), without)| IpRuleMatch::Calls { to, ports, without })
        }
        _ if destination.is_some() || ports.is_some() => None,
        (Some(name), None) if !invert => Some(IpRuleMatch::Arrived(name)),
        (None, Some(value)) if !invert => mask.map(|mask| IpRuleMatch::Marked(PacketMark { value, mask })),
        (None, Some(value)) => mask.map(|mask| IpRuleMatch::NotMarked(PacketMark { value, mask })),
        _ => None,
    };
    let plain = !other && message.header.action == RuleAction::ToTable;
    let spec = selector.filter(|_| plain).map(|selector| IpRuleSpec { family, priority, selector, table });
    KernelRule { spec, table, protocol, message }
}

/// The routes of a family and table. A kernel without IPv6 answers an IPv6 dump with the routes of all families.
fn routes_of(messages: Vec<RouteMessage>, family: IpFamily, table: u32) -> Vec<KernelRoute> {
    let is_asked = |one: &KernelRoute| one.key.table == table && IpFamily::of(one.key.destination.addr()) == family;
    messages.into_iter().filter_map(parse_route).filter(is_asked).collect()
}

fn parse_route(message: RouteMessage) -> Option<KernelRoute> {
    let mut table = u32::from(message.header.table);
    let (mut destination, mut source, mut oif, mut metric, mut plain) = (None, None, None, None, true);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Table(value) => table = *value,
            RouteAttribute::Destination(value) => destination = route_address(value),
            RouteAttribute::PrefSource(value) => source = route_address(value),
            RouteAttribute::Oif(value) => oif = Some(*value),
            RouteAttribute::Priority(value) => metric = Some(*value),
            RouteAttribute::Gateway(_) | RouteAttribute::MultiPath(_) | RouteAttribute::Via(_) => plain = false,
            _ => {}
        }
    }
    let any = match message.header.address_family {
        AddressFamily::Inet => IpAddr::from([0; 4]),
        AddressFamily::Inet6 => IpAddr::from([0u8; 16]),
        _ => return None,
    };
    let destination = Prefix::truncating(destination.unwrap_or(any), message.header.destination_prefix_length).ok()?;
    let expected_metric = if any.is_ipv4() { None } else { Some(IPV6_METRIC) };
    let target = match message.header.kind {
        RouteType::Unicast => oif.map(IpRouteTarget::Interface),
        RouteType::Unreachable => Some(IpRouteTarget::Unreachable),
        RouteType::Throw => Some(IpRouteTarget::Elsewhere),
        _ => None,
    };
    let spec = target.filter(|_| plain && metric == expected_metric).map(|target| IpRouteSpec { target, source });
    Some(KernelRoute {
        key: RouteKey { table, destination },
        spec,
        protocol: u8::from(message.header.protocol),
        message,
    })
}

fn route_address(value: &RouteAddress) -> Option<IpAddr> {
    match value {
        RouteAddress::Inet(addr) => Some((*addr).into()),
        RouteAddress::Inet6(addr) => Some((*addr).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_of_another_family_or_table_are_left_out() {
        let everything = |family: IpFamily| {
            let mut message = RouteMessage::default();
            message.header.address_family = address_family(family);
            set_table(&mut message, 1002);
            message
        };
        let answer = || IpFamily::ALL.map(everything).to_vec();
        for family in IpFamily::ALL {
            let found = routes_of(answer(), family, 1002);
            let families: Vec<IpFamily> =
                found.iter().map(|route| IpFamily::of(route.key.destination.addr())).collect();
            assert_eq!(families, [family]);
        }
        assert!(routes_of(answer(), IpFamily::V4, 1003).is_empty());
    }

    #[test]
    fn own_rule_is_recognised_with_the_port_mask_that_newer_kernels_add() {
        let mut message = RuleMessage::default();
        message.header.action = RuleAction::ToTable;
        message.header.dst_len = 32;
        message.attributes = vec![
            RuleAttribute::IifName("lo".to_owned()),
            RuleAttribute::Destination([10, 42, 0, 7].into()),
            RuleAttribute::IpProtocol(IpProtocol::Tcp),
            RuleAttribute::DestinationPortRange(RulePortRange::new(80, 80)),
            RuleAttribute::DestinationPortMask(u16::MAX),
            RuleAttribute::FwMask(1),
        ];
        let selector = parse_rule(IpFamily::V4, message).spec.map(|spec| spec.selector);
        assert!(matches!(selector, Some(IpRuleMatch::Calls { without: 1, .. })), "{selector:?}");
    }

    #[test]
    fn rule_for_every_packet_is_told_from_one_for_some() {
        let rule = |flags, attributes: &[RuleAttribute]| {
            let mut message = RuleMessage::default();
            message.header.action = RuleAction::ToTable;
            message.header.flags = flags;
            message.attributes = [&[RuleAttribute::Table(52), RuleAttribute::Priority(5270)], attributes].concat();
            message
        };
        let marked = [RuleAttribute::FwMark(0x80000), RuleAttribute::FwMask(0xff_0000)];
        assert!(is_for_all(&rule(RuleFlags::empty(), &[])));
        assert!(is_for_all(&rule(RuleFlags::Invert, &marked)));
        assert!(!is_for_all(&rule(RuleFlags::empty(), &marked)));
        let from = RuleAttribute::Source("192.0.2.7".parse().expect("an address"));
        assert!(!is_for_all(&rule(RuleFlags::empty(), std::slice::from_ref(&from))));
        assert!(!is_for_all(&rule(RuleFlags::Invert, &[from])));
    }
}
