//! Route lookups for underlay addresses: source address, interface and MTU.

#![allow(unsafe_code)]

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;

use overlay_routing::gossip::is_private;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use socket2::{Domain, Protocol, Socket, Type};

use crate::netlink;

/// A route to an underlay address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnderlayRoute {
    /// The source address the kernel would use.
    pub source: IpAddr,
    /// The MTU of the route, in bytes.
    pub mtu: u16,
}

/// Asks the kernel for the route of marked datagrams to `to`; nothing is sent.
///
/// # Errors
/// When there is no route.
pub fn route_to(to: SocketAddr, mark: u32) -> io::Result<UnderlayRoute> {
    let domain = if to.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
    let socket = Socket::new(domain, Type::DGRAM.cloexec(), Some(Protocol::UDP))?;
    socket.set_mark(mark)?;
    let any: SocketAddr = match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    socket.bind(&any.into())?;
    socket.connect(&to.into())?;
    let source = socket.local_addr()?.as_socket().map(|address| address.ip()).ok_or(io::ErrorKind::Unsupported)?;
    let (level, name) =
        if to.is_ipv4() { (libc::IPPROTO_IP, libc::IP_MTU) } else { (libc::IPPROTO_IPV6, libc::IPV6_MTU) };
    let mut mtu: libc::c_int = 0;
    let mut len = std::mem::size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the option value is one int that lives through the call.
    let result =
        unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, std::ptr::from_mut(&mut mtu).cast(), &mut len) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(UnderlayRoute { source, mtu: u16::try_from(mtu).unwrap_or(u16::MAX) })
}

/// The number of the interface by which marked packets to an address leave, from a source that was chosen or from any.
///
/// # Errors
/// When there is no route, or it leads to no neighbour of ours.
pub fn interface_to(to: IpAddr, source: Option<IpAddr>, mark: u32) -> io::Result<u32> {
    let route = look_up(to, source, mark)?;
    let interface = interface_of(&route);
    interface.filter(|_| route.header.kind == RouteType::Unicast).ok_or(io::ErrorKind::HostUnreachable.into())
}

/// Whether all of these are private addresses of networks that this host is not connected to: marked packets to them leave
/// through a gateway, or not at all.
#[must_use]
pub fn are_private_elsewhere(addresses: &[SocketAddr], mark: u32) -> bool {
    let leads_near = |route: RouteMessage| {
        matches!(route.header.kind, RouteType::Unicast | RouteType::Local) && !route.attributes.iter().any(is_gateway)
    };
    let is_near = |ip| look_up(ip, None, mark).is_ok_and(leads_near);
    !addresses.is_empty() && addresses.iter().all(|to| is_private(to.ip()) && !is_near(to.ip()))
}

fn is_gateway(attribute: &RouteAttribute) -> bool {
    matches!(attribute, RouteAttribute::Gateway(_) | RouteAttribute::Via(_))
}

/// Where an address is, as seen from this host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddressLocation {
    /// It is one of this host's own.
    Here,
    /// It is in the network of the interface with this number.
    OnLink(u32),
    /// It is behind a router, or there is no route.
    Elsewhere,
}

/// Says where marked packets would find an address.
#[must_use]
pub fn locate(address: IpAddr, mark: u32) -> AddressLocation {
    let Ok(route) = look_up(address, None, mark) else { return AddressLocation::Elsewhere };
    match (route.header.kind, interface_of(&route)) {
        (RouteType::Local, _) => AddressLocation::Here,
        (RouteType::Unicast, Some(index)) if !route.attributes.iter().any(is_gateway) => AddressLocation::OnLink(index),
        _ => AddressLocation::Elsewhere,
    }
}

fn interface_of(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(interface) => Some(*interface),
        _ => None,
    })
}

/// The kernel's route for marked packets to an address, from a source that was chosen or from any.
fn look_up(to: IpAddr, source: Option<IpAddr>, mark: u32) -> io::Result<RouteMessage> {
    let mut request = RouteMessage::default();
    let (family, bits) = if to.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };
    let address = |ip: IpAddr| match ip {
        IpAddr::V4(v4) => RouteAddress::Inet(v4),
        IpAddr::V6(v6) => RouteAddress::Inet6(v6),
    };
    (request.header.address_family, request.header.destination_prefix_length) = (family, bits);
    request.attributes = vec![RouteAttribute::Destination(address(to)), RouteAttribute::Mark(mark)];
    if let Some(source) = source {
        request.header.source_prefix_length = bits;
        request.attributes.push(RouteAttribute::Source(address(source)));
    }
    match netlink::ask(RouteNetlinkMessage::GetRoute(request), 0)? {
        Some(RouteNetlinkMessage::NewRoute(route)) => Ok(route),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn loopback_has_itself_as_source() {
        // Without a mark no privilege is needed.
        let route = route_to("127.0.0.1:9".parse().expect("an address"), 0).expect("loopback is routed");
        assert_eq!(route.source, IpAddr::V4(Ipv4Addr::LOCALHOST));
        assert!(route.mtu > 1500);
    }

    #[test]
    fn addresses_are_private_elsewhere_only_where_all_are() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        assert!(!are_private_elsewhere(&[], 0));
        let elsewhere = address("[fdc7:1b5e:90aa:7::5]:9");
        assert!(are_private_elsewhere(&[elsewhere], 0), "the control");
        assert!(!are_private_elsewhere(&[elsewhere, address("203.0.113.5:9")], 0));
    }
}
