//! Reads and changes the links, addresses, routes and rules of a network namespace (rtnetlink(7)).
//!
//! The CNI plugin is copied to nodes that may have neither `ip` nor a shell, so it talks to the kernel itself. Calls block, and
//! the kernel answers each at once. The few messages are written here, which keeps the plugin small and quick to start.

mod change;

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use overlay_netlink::{NetlinkClient, NetlinkRequest, attribute, number, text};
use overlay_wire::Prefix;

pub(crate) use change::{DEFAULT_METRIC, IpRuleSelector, MAIN_TABLE, NamespaceChange, NamespaceRoute, everything};

/// The lengths of `ifinfomsg`, `ifaddrmsg` and `rtmsg`. A rule's header has the shape of a route's.
const LINK_HEADER: usize = 16;
const ADDRESS_HEADER: usize = 8;
const ROUTE_HEADER: usize = 12;
/// Attributes and the action of a rule, from `linux/fib_rules.h`.
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_PRIORITY: u16 = 6;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FR_ACT_TO_TBL: u8 = 1;
/// A route's flag that declares its gateway a neighbour, from `linux/rtnetlink.h`.
const RTNH_F_ONLINK: u32 = 4;

/// A network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NetlinkLink {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// The hardware address, as `02:00:00:00:00:01`.
    pub(crate) mac: String,
    pub(crate) mtu: u32,
    pub(crate) alias: String,
    pub(crate) group: u32,
    pub(crate) is_up: bool,
}

/// An address of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NetlinkAddress {
    pub(crate) link_index: u32,
    pub(crate) local: IpAddr,
    pub(crate) length: u8,
}

/// A connection to the kernel. It stays in the namespace of the thread that opened it.
#[derive(Debug)]
pub(crate) struct RtnetlinkClient(NetlinkClient);

impl RtnetlinkClient {
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self(NetlinkClient::open(libc::NETLINK_ROUTE)?.with_explanations()))
    }

    /// The link with this name, if there is one.
    pub(crate) fn link(&self, name: &str) -> io::Result<Option<NetlinkLink>> {
        let request = NetlinkRequest::new(libc::RTM_GETLINK, 0, &[0; LINK_HEADER]).text(libc::IFLA_IFNAME, name);
        match self.0.ask(&request) {
            Ok(reply) => Ok(reply.first().and_then(|message| parse_link(&message.body))),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn links(&self) -> io::Result<Vec<NetlinkLink>> {
        Ok(self.list(libc::RTM_GETLINK, LINK_HEADER)?.iter().filter_map(|body| parse_link(body)).collect())
    }

    pub(crate) fn addresses(&self) -> io::Result<Vec<NetlinkAddress>> {
        Ok(self.list(libc::RTM_GETADDR, ADDRESS_HEADER)?.iter().filter_map(|body| parse_address(body)).collect())
    }

    /// The routes of both families in a table. A route without a single interface has an empty name there.
    pub(crate) fn routes(&self, table: u32) -> io::Result<Vec<NamespaceRoute>> {
        let links = self.links()?;
        let listed = self.list(libc::RTM_GETROUTE, ROUTE_HEADER)?;
        Ok(listed.iter().filter_map(|body| parse_route(body, &links)).filter(|route| route.table == table).collect())
    }

    /// Moves a link into another namespace, where it gets a new name.
    pub(crate) fn move_link(&self, name: &str, namespace: BorrowedFd<'_>, new_name: &str) -> io::Result<()> {
        let request = self.link_request(name, 0)?.put(libc::IFLA_NET_NS_FD, &namespace.as_raw_fd().to_ne_bytes());
        self.0.ask(&request.text(libc::IFLA_IFNAME, new_name)).map(drop)
    }

    /// Sets a link's `rp_filter` to loose mode, which overrides a strict one for all links.
    pub(crate) fn loosen_reverse_path_filter(&self, index: u32) -> io::Result<()> {
        const IFLA_INET_CONF: u16 = 1;
        const IPV4_DEVCONF_RP_FILTER: u16 = 8;
        const LOOSE: u32 = 2;
        let mut value = LOOSE.to_ne_bytes().to_vec();
        for kind in [IPV4_DEVCONF_RP_FILTER, IFLA_INET_CONF, libc::AF_INET as u16] {
            let inner = std::mem::take(&mut value);
            overlay_netlink::put(&mut value, kind, &inner);
        }
        let header = [0, index, 0, 0].map(u32::to_ne_bytes).concat();
        self.0.ask(&NetlinkRequest::new(libc::RTM_NEWLINK, 0, &header).put(libc::IFLA_AF_SPEC, &value)).map(drop)
    }

    /// Removes a link. A missing one is fine.
    pub(crate) fn remove_link(&self, name: &str) -> io::Result<()> {
        match self.0.ask(&NetlinkRequest::new(libc::RTM_DELLINK, 0, &[0; LINK_HEADER]).text(libc::IFLA_IFNAME, name)) {
            Err(error) if error.raw_os_error() != Some(libc::ENODEV) => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn apply(&self, change: &NamespaceChange) -> io::Result<()> {
        let replace = libc::NLM_F_CREATE | libc::NLM_F_REPLACE;
        let request = match change {
            NamespaceChange::SetMac { link, mac } => {
                let octets: Result<Vec<u8>, _> = mac.split(':').map(|octet| u8::from_str_radix(octet, 16)).collect();
                self.link_request(link, 0)?.put(libc::IFLA_ADDRESS, &octets.map_err(io::Error::other)?)
            }
            NamespaceChange::SetUp { link, mtu } => {
                let request = self.link_request(link, libc::IFF_UP.cast_unsigned())?;
                mtu.iter().fold(request, |request, mtu| request.number(libc::IFLA_MTU, *mtu))
            }
            NamespaceChange::ReplaceAddress { link, address } => {
                let flags = if address.is_ipv6() { libc::IFA_F_NODAD as u8 } else { 0 };
                let start = [family(*address), Prefix::host(*address).len(), flags, libc::RT_SCOPE_UNIVERSE];
                let request =
                    NetlinkRequest::new(libc::RTM_NEWADDR, replace, &[start, self.index(link)?.to_ne_bytes()].concat());
                request.address(libc::IFA_LOCAL, *address).address(libc::IFA_ADDRESS, *address)
            }
            NamespaceChange::ReplaceRoute(route) => {
                let scope = if route.gateway.is_some() { libc::RT_SCOPE_UNIVERSE } else { libc::RT_SCOPE_LINK };
                let flags = if route.is_on_link() { RTNH_F_ONLINK } else { 0 };
                let header = route_header(route.to, [libc::RTPROT_BOOT, scope, libc::RTN_UNICAST], flags);
                let request = self.route_request(NetlinkRequest::new(libc::RTM_NEWROUTE, replace, &header), route)?;
                route.gateway.into_iter().fold(request, |request, gateway| request.address(libc::RTA_GATEWAY, gateway))
            }
            NamespaceChange::RemoveRoute(route) => {
                let header = route_header(route.to, [0, libc::RT_SCOPE_NOWHERE, 0], 0);
                self.route_request(NetlinkRequest::new(libc::RTM_DELROUTE, 0, &header), route)?
            }
            NamespaceChange::AddRule { selector, table, priority } => {
                let rule = |to_len, from_len| {
                    let header =
                        [family(selector.family_of()), to_len, from_len, 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];
                    NetlinkRequest::new(libc::RTM_NEWRULE, libc::NLM_F_CREATE | libc::NLM_F_EXCL, &header)
                };
                let request = match *selector {
                    IpRuleSelector::From(from) => rule(0, Prefix::host(from).len()).address(FRA_SRC, from),
                    IpRuleSelector::To(to) => rule(to.len(), 0).address(FRA_DST, to.addr()),
                    IpRuleSelector::Specific(_) => rule(0, 0).number(FRA_SUPPRESS_PREFIXLEN, 0),
                };
                request.number(FRA_TABLE, *table).number(FRA_PRIORITY, *priority)
            }
            NamespaceChange::RemoveRules { family_of, table } => {
                let mut header = [0; ROUTE_HEADER];
                header[0] = family(*family_of);
                let request = NetlinkRequest::new(libc::RTM_DELRULE, 0, &header).number(FRA_TABLE, *table);
                // Each request removes one. It fails when none is left, or when the kernel has no rules of that family.
                while self.0.ask(&request).is_ok() {}
                return Ok(());
            }
        };
        self.0.ask(&request).map(drop)
    }

    fn index(&self, name: &str) -> io::Result<u32> {
        Ok(self.link(name)?.ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))?.index)
    }

    /// Begins a request that changes a link and sets these of its flags.
    fn link_request(&self, name: &str, flags: u32) -> io::Result<NetlinkRequest> {
        let header = [0, self.index(name)?, flags, flags].map(u32::to_ne_bytes).concat();
        Ok(NetlinkRequest::new(libc::RTM_NEWLINK, 0, &header))
    }

    /// Adds what identifies a route.
    fn route_request(&self, request: NetlinkRequest, route: &NamespaceRoute) -> io::Result<NetlinkRequest> {
        let request = request.address(libc::RTA_DST, route.to.addr()).number(libc::RTA_TABLE, route.table);
        Ok(request.number(libc::RTA_OIF, self.index(&route.interface)?).number(libc::RTA_PRIORITY, route.metric))
    }

    /// Dumps all objects of a kind. If changes interrupt every dump, the last one is returned and may be incomplete.
    fn list(&self, kind: u16, header_length: usize) -> io::Result<Vec<Vec<u8>>> {
        let request = NetlinkRequest::new(kind, libc::NLM_F_DUMP, &vec![0; header_length]);
        Ok(self.0.ask(&request)?.into_iter().map(|message| message.body).collect())
    }
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// The kernel's number for the family of an address.
fn family(address: IpAddr) -> u8 {
    (if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

/// An `rtmsg`. The table is given as an attribute.
fn route_header(to: Prefix, [protocol, scope, kind]: [u8; 3], flags: u32) -> Vec<u8> {
    [[family(to.addr()), to.len(), 0, 0], [0, protocol, scope, kind], flags.to_ne_bytes()].concat()
}

fn parse_link(body: &[u8]) -> Option<NetlinkLink> {
    let attributes = body.get(LINK_HEADER..)?;
    let octets = attribute(attributes, libc::IFLA_ADDRESS).unwrap_or_default();
    Some(NetlinkLink {
        index: number(body.get(4..)?)?,
        name: text(attribute(attributes, libc::IFLA_IFNAME)?),
        mac: octets.iter().map(|octet| format!("{octet:02x}")).collect::<Vec<_>>().join(":"),
        mtu: attribute(attributes, libc::IFLA_MTU).and_then(number).unwrap_or_default(),
        alias: attribute(attributes, libc::IFLA_IFALIAS).map(text).unwrap_or_default(),
        group: attribute(attributes, libc::IFLA_GROUP).and_then(number).unwrap_or_default(),
        is_up: number(body.get(8..)?)? & libc::IFF_UP.cast_unsigned() != 0,
    })
}

fn parse_address(body: &[u8]) -> Option<NetlinkAddress> {
    let attributes = body.get(ADDRESS_HEADER..)?;
    // If both are present, `IFA_ADDRESS` is the peer of a point-to-point link.
    let local = attribute(attributes, libc::IFA_LOCAL).or_else(|| attribute(attributes, libc::IFA_ADDRESS))?;
    Some(NetlinkAddress { link_index: number(body.get(4..)?)?, local: ip_address(local)?, length: *body.get(1)? })
}

fn parse_route(body: &[u8], links: &[NetlinkLink]) -> Option<NamespaceRoute> {
    let (header, attributes) = body.split_first_chunk::<ROUTE_HEADER>()?;
    let any = [true, false].map(everything).into_iter().find(|any| family(any.addr()) == header[0])?;
    let destination = attribute(attributes, libc::RTA_DST).and_then(ip_address).unwrap_or(any.addr());
    // The kernel also lists what it has learned about single destinations, such as their MTU.
    if number(&header[8..])? & libc::RTM_F_CLONED != 0 {
        return None;
    }
    let index = attribute(attributes, libc::RTA_OIF).and_then(number);
    Some(NamespaceRoute {
        to: Prefix::truncating(destination, header[1]).ok()?,
        gateway: attribute(attributes, libc::RTA_GATEWAY).and_then(ip_address),
        interface: links
            .iter()
            .find(|link| Some(link.index) == index)
            .map(|link| link.name.clone())
            .unwrap_or_default(),
        metric: attribute(attributes, libc::RTA_PRIORITY).and_then(number).unwrap_or_default(),
        table: attribute(attributes, libc::RTA_TABLE).and_then(number).unwrap_or(header[4].into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_device_is_found_and_a_missing_link_is_none() {
        let kernel = RtnetlinkClient::open().unwrap();
        let lo = kernel.link("lo").unwrap().unwrap();
        assert_eq!((lo.index, lo.mac.as_str()), (1, "00:00:00:00:00:00"));
        assert!(kernel.links().unwrap().contains(&lo));
        assert_eq!(kernel.link("no-such-link").unwrap(), None);
    }
}
