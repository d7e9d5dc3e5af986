//! Checks that need no tables and leave no state: addresses and messages that never belong on an overlay.
//!
//! Address blocks follow RFC 6890 and RFC 5735; IP options RFC 7126; routing headers RFC 5095.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_wire::packet::{Headers, Transport, protocol};

use crate::reason::DropReason;

/// The IPv4 address of most clouds' metadata service.
const METADATA_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
/// The IPv6 address of a cloud metadata service (`fd00:ec2::254`).
const METADATA_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x0ec2, 0, 0, 0, 0, 0, 0x254);

/// Refuses a packet by its headers alone. The addresses in `allowed` pass although their block is refused.
#[inline]
pub(crate) fn check(headers: &Headers, allowed: &[IpAddr]) -> Result<(), DropReason> {
    if headers.has_options || headers.has_source_route {
        if headers.has_source_route {
            return Err(DropReason::SourceRoute);
        }
        // All IPv4 options are refused. IPv6 extension headers pass, within the parser's limits.
        if headers.is_ipv4() {
            return Err(DropReason::IpOptions);
        }
    }

    check_addresses(headers.src, headers.dst, allowed)?;
    check_tunnel(headers.protocol)?;

    match headers.transport {
        Transport::Icmp(icmp) => check_icmp_type(headers.is_ipv4(), icmp.kind),
        // The parser treats ICMP of the other family as an unknown protocol.
        Transport::Other => check_icmp_family(headers.is_ipv4(), headers.protocol),
        _ => Ok(()),
    }
}

/// Refuses ICMPv6 in an IPv4 packet, and ICMP in an IPv6 packet.
#[inline]
pub(crate) fn check_icmp_family(is_ipv4: bool, protocol_number: u8) -> Result<(), DropReason> {
    let wrong_icmp = if is_ipv4 { protocol::ICMPV6 } else { protocol::ICMP };
    if protocol_number == wrong_icmp { Err(DropReason::IcmpType) } else { Ok(()) }
}

/// Refuses addresses that never belong on an overlay, except those in `allowed`.
#[inline]
pub(crate) fn check_addresses(src: IpAddr, dst: IpAddr, allowed: &[IpAddr]) -> Result<(), DropReason> {
    // The LAND attack makes a host reply to itself.
    if src == dst {
        return Err(DropReason::Land);
    }

    check_address(src, allowed)?;
    check_address(dst, allowed)
}

#[inline]
fn check_address(address: IpAddr, allowed: &[IpAddr]) -> Result<(), DropReason> {
    let checked = match address {
        IpAddr::V4(v4) => check_ipv4_block(v4),
        IpAddr::V6(v6) => check_ipv6_block(v6),
    };
    match checked {
        Err(reason) if !allowed.contains(&address) => Err(reason),
        _ => Ok(()),
    }
}

#[inline]
fn check_ipv4_block(v4: Ipv4Addr) -> Result<(), DropReason> {
    match v4.octets() {
        // "This network" and loopback.
        [0 | 127, ..] => Err(DropReason::Martian),
        [169, 254, ..] if v4 == METADATA_V4 => Err(DropReason::Metadata),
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
        _ if v6 == METADATA_V6 => Err(DropReason::Metadata),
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
