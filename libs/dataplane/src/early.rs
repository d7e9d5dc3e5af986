//! Checks that need no tables and leave no state: addresses and messages that never belong on an overlay.
//!
//! Address blocks follow RFC 6890 and RFC 5735; IP options RFC 7126; routing headers RFC 5095.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_wire::metadata;
use overlay_wire::packet::{Headers, Transport, protocol};

use crate::reason::DropReason;

const DNS_PORT: u16 = 53;

/// Refuses a packet by its headers alone. The addresses that `is_allowed` accepts pass although their block is refused.
#[inline]
pub(crate) fn check(headers: &Headers, is_allowed: impl Fn(IpAddr) -> bool) -> Result<(), DropReason> {
    if headers.has_options || headers.has_source_route {
        if headers.has_source_route {
            return Err(DropReason::SourceRoute);
        }
        // All IPv4 options are refused. IPv6 extension headers pass, within the parser's limits.
        if headers.is_ipv4() {
            return Err(DropReason::IpOptions);
        }
    }

    check_addresses(headers.src, headers.dst, |address| {
        let port = headers.ports().map(|(from, to)| if address == headers.src { from } else { to });
        // A later fragment passes only if the first one did.
        is_allowed(address) || is_resolver(address, port.or(headers.is_later_fragment().then_some(DNS_PORT)))
    })?;
    check_tunnel(headers.protocol)?;

    match headers.transport {
        Transport::Icmp(icmp) => check_icmp_type(headers.is_ipv4(), icmp.kind),
        // The parser treats ICMP of the other family as an unknown protocol.
        Transport::Other => check_icmp_family(headers.is_ipv4(), headers.protocol),
        _ => Ok(()),
    }
}

/// Whether a port is Azure's DNS server, which has the address of a metadata service.
pub(crate) fn is_resolver(address: IpAddr, port: Option<u16>) -> bool {
    address == metadata::AZURE && port == Some(DNS_PORT)
}

/// Refuses ICMPv6 in an IPv4 packet, and ICMP in an IPv6 packet.
#[inline]
pub(crate) fn check_icmp_family(is_ipv4: bool, protocol_number: u8) -> Result<(), DropReason> {
    let wrong_icmp = if is_ipv4 { protocol::ICMPV6 } else { protocol::ICMP };
    if protocol_number == wrong_icmp { Err(DropReason::IcmpType) } else { Ok(()) }
}

/// Refuses addresses that never belong on an overlay, except those that `is_allowed` accepts.
#[inline]
pub(crate) fn check_addresses(src: IpAddr, dst: IpAddr, is_allowed: impl Fn(IpAddr) -> bool) -> Result<(), DropReason> {
    // The LAND attack makes a host reply to itself.
    if src == dst {
        return Err(DropReason::Land);
    }

    check_address(src, &is_allowed)?;
    check_address(dst, &is_allowed)
}

#[inline]
fn check_address(address: IpAddr, is_allowed: impl Fn(IpAddr) -> bool) -> Result<(), DropReason> {
    let checked = match address {
        IpAddr::V4(v4) => check_ipv4_block(v4),
        IpAddr::V6(v6) => check_ipv6_block(v6),
    };
    match checked {
        Err(reason) if !is_allowed(address) => Err(reason),
        _ => Ok(()),
    }
}

#[inline]
fn check_ipv4_block(v4: Ipv4Addr) -> Result<(), DropReason> {
    match v4.octets() {
        // "This network" and loopback.
        [0 | 127, ..] => Err(DropReason::Martian),
        // The first byte spares all other addresses the search.
        [100 | 168 | 169 | 192, ..] if metadata::contains(v4.into()) => Err(DropReason::Metadata),
        [169, 254, ..] => Err(DropReason::LinkLocal),
        [224..=239, ..] => Err(DropReason::Multicast),
        [255, 255, 255, 255] => Err(DropReason::Broadcast),
        // Reserved for future use.
        [240..=255, ..] => Err(DropReason::Martian),
        _ => Ok(()),
    }
}

#[inline]
fn check_ipv6_block(v6: Ipv6Addr) -> Result<(), DropReason> {
    match v6.segments() {
        [0xff00..=0xffff, ..] => Err(DropReason::Multicast),
        [0xfe80..=0xfebf, ..] => Err(DropReason::LinkLocal),
        // Site-local, deprecated (RFC 3879).
        [0xfec0..=0xfeff, ..] => Err(DropReason::Martian),
        // Unspecified, loopback, IPv4-mapped and IPv4-compatible.
        [0, 0, 0, 0, 0, ..] => Err(DropReason::Martian),
        // Discard only (RFC 6666).
        [0x100, 0, 0, 0, ..] => Err(DropReason::Martian),
        [0xfd00 | 0xfd20, ..] if metadata::contains(v6.into()) => Err(DropReason::Metadata),
        _ => Ok(()),
    }
}

/// Refuses tunnels inside the overlay: they would carry inner packets past every check.
#[inline]
pub(crate) fn check_tunnel(protocol_number: u8) -> Result<(), DropReason> {
    if matches!(protocol_number, protocol::IPV4 | protocol::IPV6 | protocol::GRE) {
        return Err(DropReason::NestedTunnel);
    }
    Ok(())
}

/// Accepts echo and the errors that hosts need; refuses everything else, including messages that configure hosts.
#[inline]
fn check_icmp_type(is_ipv4: bool, kind: u8) -> Result<(), DropReason> {
    match (is_ipv4, kind) {
        // Echo reply and request, destination unreachable, time exceeded, parameter problem.
        (true, 0 | 8 | 3 | 11 | 12) => Ok(()),
        // The same in ICMPv6, and packet too big.
        (false, 128 | 129 | 1..=4) => Ok(()),
        // Redirect, router advertisement and solicitation.
        (true, 5 | 9 | 10) => Err(DropReason::IcmpControl),
        // Group membership, neighbour discovery, redirect.
        (false, 130..=137 | 143) => Err(DropReason::IcmpControl),
        _ => Err(DropReason::IcmpType),
    }
}

/// Whether a message type is the echo request of ICMP or ICMPv6.
#[inline]
pub(crate) fn is_echo_request(kind: u8) -> bool {
    matches!(kind, 8 | 128)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Verdict;
    use crate::testing::{World, prefix, udp};

    fn call(world: &mut World, to: IpAddr, port: u16) -> Verdict {
        let from = if to.is_ipv4() { "10.42.1.5" } else { "fd42:0:0:1::5" };
        world.out(&mut udp(from, 4000, &to.to_string(), port, 0))
    }

    #[test]
    fn no_rule_opens_a_metadata_service_unless_the_host_lists_it() {
        for address in metadata::ADDRESSES {
            let mut world = World::new("allow any from any to any");
            assert_eq!(call(&mut world, address, 80), Verdict::Drop(DropReason::Metadata), "{address}");
            world.tables.link_local.push(address);
            assert_eq!(call(&mut world, address, 80), Verdict::Deliver, "{address}");
        }
    }

    #[test]
    fn resolver_of_azure_answers() {
        let mut world = World::new("default members");
        assert_eq!(call(&mut world, metadata::AZURE, 53), Verdict::Deliver);
        assert_eq!(world.out(&mut udp("168.63.129.16", 53, "10.42.1.5", 4000, 0)), Verdict::Deliver);
        assert_eq!(call(&mut world, metadata::ADDRESSES[1], 53), Verdict::Drop(DropReason::Metadata));
    }

    #[test]
    fn pool_may_hold_the_address_of_a_metadata_service() {
        let mut world = World::new("default members");
        world.tables.local.pool.push(prefix("100.64.0.0/10"));
        assert_eq!(call(&mut world, metadata::ADDRESSES[1], 80), Verdict::DropWithReply(DropReason::NoOwner));
    }
}
