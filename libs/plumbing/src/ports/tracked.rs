//! Lists and deletes the kernel's conntrack entries. A flow is translated once, so a client that keeps sending would
//! otherwise stay with a port's old target.
//!
//! The protocol is ctnetlink (`linux/netfilter/nfnetlink_conntrack.h`): one dump, then a deletion for each matching entry.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use overlay_control::api::PortProtocol;
use overlay_netlink::{attribute, put};

use crate::netfilter::{attributes, connect, request};

/// Message types of the subsystem conntrack (1): get and delete.
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// Attributes of an entry.
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const MARK: u16 = 8;
const ZONE: u16 = 18;
/// Attributes inside a tuple, and inside its two parts.
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
/// Sources of IPv4 and IPv6; destinations are one more.
const IP_V4_SOURCE: u16 = 1;
const IP_V6_SOURCE: u16 = 3;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
/// The bit of the status that says that a reply has passed.
const SEEN_REPLY: u32 = 1 << 1;
/// This attribute holds others.
const NESTED: u16 = 0x8000;

/// Deletes the matching flows of a family and protocol. Returns their number.
///
/// # Errors
/// When the kernel cannot be asked, or refuses.
pub fn forget(ipv4: bool, protocol: PortProtocol, is_selected: impl Fn(&KernelFlow) -> bool) -> io::Result<usize> {
    forget_of_any_protocol(ipv4, |flow| flow.protocol == protocol.number() && is_selected(flow))
}

/// The same for all protocols.
pub(crate) fn forget_of_any_protocol(ipv4: bool, is_selected: impl Fn(&KernelFlow) -> bool) -> io::Result<usize> {
    let mut keys = Vec::new();
    visit_flows(ipv4, |flow| {
        if is_selected(&flow) {
            keys.push(flow.key);
        }
    })?;
    let (client, family) = (connect()?, family(ipv4));
    for key in &keys {
        match client.ask(&request(DELETE, 0, family, key)).map(drop) {
            // It has ended by itself.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            outcome => outcome?,
        }
    }
    Ok(keys.len())
}

/// Calls `visit` for each flow of a family. Protocols without ports have port 0.
///
/// # Errors
/// When the kernel cannot be asked, or refuses.
pub fn visit_flows(ipv4: bool, mut visit: impl FnMut(KernelFlow)) -> io::Result<()> {
    let request = request(GET, libc::NLM_F_DUMP, family(ipv4), &[]);
    connect()?
        .visit(&request, &mut |entry| KernelFlow::parse(attributes(entry.body)).into_iter().for_each(&mut visit))?;
    Ok(())
}

fn family(ipv4: bool) -> u8 {
    (if ipv4 { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

/// One tracked flow.
#[derive(Debug, PartialEq, Eq)]
pub struct KernelFlow {
    /// The original source.
    pub from: IpAddr,
    /// The destination of replies. It differs from `from` after SNAT.
    pub seen_as: IpAddr,
    /// The original destination.
    pub to: SocketAddr,
    /// The source of replies. It differs from `to` after DNAT.
    pub answers: SocketAddr,
    pub(crate) from_port: u16,
    pub(crate) mark: u32,
    /// The protocol's number.
    pub protocol: u8,
    /// Whether it was answered. The kernel forgets a connection that gets only a reset.
    pub has_reply: bool,
    /// The attributes by which the entry is deleted.
    key: Vec<u8>,
}

#[derive(Debug, Clone, Copy)]
enum TupleEnd {
    Source = 0,
    Destination = 1,
}

fn end(tuple: &[u8], end: TupleEnd) -> Option<SocketAddr> {
    let (ip, protocol) = (attribute(tuple, TUPLE_IP)?, attribute(tuple, TUPLE_PROTOCOL)?);
    let end = end as u16;
    let ip = match (attribute(ip, IP_V4_SOURCE + end), attribute(ip, IP_V6_SOURCE + end)) {
        (Some(v4), _) => IpAddr::V4(Ipv4Addr::from(<[u8; 4]>::try_from(v4).ok()?)),
        (None, Some(v6)) => IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(v6).ok()?)),
        (None, None) => return None,
    };
    let port =
        attribute(protocol, SOURCE_PORT + end).and_then(<[u8]>::first_chunk).map_or(0, |it| u16::from_be_bytes(*it));
    Some(SocketAddr::new(ip, port))
}

impl KernelFlow {
    fn parse(entry: &[u8]) -> Option<Self> {
        let (tuple, reply) = (attribute(entry, TUPLE_ORIGINAL)?, attribute(entry, TUPLE_REPLY)?);
        let mut key = Vec::new();
        put(&mut key, TUPLE_ORIGINAL | NESTED, tuple);
        if let Some(zone) = attribute(entry, ZONE) {
            put(&mut key, ZONE, zone);
        }
        let number =
            |kind| attribute(entry, kind).and_then(<[u8]>::first_chunk).map_or(0, |it| u32::from_be_bytes(*it));
        Some(Self {
            from: end(tuple, TupleEnd::Source)?.ip(),
            from_port: end(tuple, TupleEnd::Source)?.port(),
            mark: number(MARK),
            has_reply: number(STATUS) & SEEN_REPLY != 0,
            seen_as: end(reply, TupleEnd::Destination)?.ip(),
            to: end(tuple, TupleEnd::Destination)?,
            answers: end(reply, TupleEnd::Source)?,
            protocol: *attribute(attribute(tuple, TUPLE_PROTOCOL)?, PROTOCOL_NUMBER)?.first()?,
            key,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tuple(from: ([u8; 4], u16), to: ([u8; 4], u16)) -> Vec<u8> {
        let (mut ip, mut protocol, mut tuple) = (Vec::new(), Vec::new(), Vec::new());
        put(&mut ip, IP_V4_SOURCE, &from.0);
        put(&mut ip, IP_V4_SOURCE + 1, &to.0);
        put(&mut protocol, PROTOCOL_NUMBER, &[17]);
        put(&mut protocol, SOURCE_PORT, &from.1.to_be_bytes());
        put(&mut protocol, SOURCE_PORT + 1, &to.1.to_be_bytes());
        put(&mut tuple, TUPLE_IP | NESTED, &ip);
        put(&mut tuple, TUPLE_PROTOCOL | NESTED, &protocol);
        tuple
    }

    fn entry(zone: bool) -> Vec<u8> {
        let (client, host, container) = (([192, 0, 2, 9], 40_000), ([192, 0, 2, 1], 8080), ([10, 42, 1, 4], 80));
        let mut entry = Vec::new();
        put(&mut entry, TUPLE_ORIGINAL | NESTED, &tuple(client, host));
        put(&mut entry, TUPLE_REPLY | NESTED, &tuple(container, client));
        if zone {
            put(&mut entry, ZONE, &[0, 7]);
        }
        entry
    }

    #[test]
    fn entry_is_read_and_its_key_keeps_tuple_and_zone() {
        for zone in [false, true] {
            let whole = entry(zone);
            let flow = KernelFlow::parse(&whole).unwrap();
            assert_eq!((flow.protocol, flow.to), (17, "192.0.2.1:8080".parse().unwrap()));
            assert_eq!(flow.answers, "10.42.1.4:80".parse().unwrap());
            assert_eq!(attribute(&flow.key, ZONE).is_some(), zone);
            assert_eq!(attribute(&flow.key, TUPLE_ORIGINAL), attribute(&whole, TUPLE_ORIGINAL));
        }
    }

    #[test]
    fn cut_messages_end_without_a_flow() {
        let whole = entry(false);
        for length in 0..whole.len() {
            assert_eq!(KernelFlow::parse(&whole[..length]), None, "{length}");
        }
    }
}
