//! The PROXY protocol, by which a load balancer tells the addresses of a connection. Versions 1 and 2 are read, and 2 is written.

use std::net::{IpAddr, SocketAddr};

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const TEXT_START: &[u8] = b"PROXY ";
/// The longest line of version 1.
const MAX_TEXT_BYTES: usize = 107;
/// The most bytes of addresses and extensions in version 2.
const MAX_BODY_BYTES: usize = 4096;

/// The result of reading the start of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyHeader {
    /// More bytes are needed.
    Partial,
    /// It is no such header.
    Invalid,
    /// The header's length, and the source and destination unless the balancer speaks for itself.
    Whole(usize, Option<(SocketAddr, SocketAddr)>),
}

/// Reads the start of a connection.
#[must_use]
pub fn parse(bytes: &[u8]) -> ProxyHeader {
    let begins = |start: &[u8]| bytes.iter().zip(start).all(|(a, b)| a == b);
    if begins(SIGNATURE) {
        let Some(&[command, family, high, low]) = bytes.get(12..16) else { return ProxyHeader::Partial };
        let length = usize::from(u16::from_be_bytes([high, low]));
        if !matches!(command, 0x20 | 0x21) || length > MAX_BODY_BYTES {
            return ProxyHeader::Invalid;
        }
        let Some(body) = bytes.get(16..16 + length) else { return ProxyHeader::Partial };
        let addresses = match (command, family) {
            (0x21, 0x11) => binary::<4>(body).map(Some),
            (0x21, 0x21) => binary::<16>(body).map(Some),
            _ => Some(None),
        };
        return addresses.map_or(ProxyHeader::Invalid, |addresses| ProxyHeader::Whole(16 + length, addresses));
    }
    match bytes.windows(2).take(MAX_TEXT_BYTES - 1).position(|pair| pair == b"\r\n") {
        Some(end) => {
            text(&bytes[..end]).map_or(ProxyHeader::Invalid, |addresses| ProxyHeader::Whole(end + 2, addresses))
        }
        None if begins(TEXT_START) && bytes.len() < MAX_TEXT_BYTES => ProxyHeader::Partial,
        None => ProxyHeader::Invalid,
    }
}

fn binary<const N: usize>(body: &[u8]) -> Option<(SocketAddr, SocketAddr)>
where
    IpAddr: From<[u8; N]>,
{
    let (source, rest) = body.split_first_chunk::<N>()?;
    let (destination, rest) = rest.split_first_chunk::<N>()?;
    let &[a, b, c, d] = rest.first_chunk()?;
    let end =
        |address: &[u8; N], port| SocketAddr::new(IpAddr::from(*address).to_canonical(), u16::from_be_bytes(port));
    Some((end(source, [a, b]), end(destination, [c, d])))
}

fn text(line: &[u8]) -> Option<Option<(SocketAddr, SocketAddr)>> {
    let end = |address: &str, port: &str| {
        Some(SocketAddr::new(address.parse::<IpAddr>().ok()?.to_canonical(), port.parse().ok()?))
    };
    match std::str::from_utf8(line).ok()?.split(' ').collect::<Vec<_>>()[..] {
        ["PROXY", "UNKNOWN", ..] => Some(None),
        ["PROXY", "TCP4" | "TCP6", from, to, from_port, to_port] => {
            Some(Some((end(from, from_port)?, end(to, to_port)?)))
        }
        _ => None,
    }
}

/// Writes a header of version 2.
#[must_use]
pub fn emit(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let wide = |address| match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    };
    let (family, addresses) = match (source.ip(), destination.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (0x11, [from.octets(), to.octets()].concat()),
        (from, to) => (0x21, [wide(from), wide(to)].concat()),
    };
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();
    [SIGNATURE, &[0x21, family, 0, addresses.len() as u8 + 4], &addresses, &ports].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_are_read_byte_by_byte() {
        let addresses = ("192.0.2.1:5".parse().unwrap(), "[2001:db8::1]:443".parse().unwrap());
        for header in [emit(addresses.0, addresses.1), b"PROXY TCP6 ::ffff:192.0.2.1 2001:db8::1 5 443\r\n".to_vec()] {
            assert!((0..header.len()).all(|length| parse(&header[..length]) == ProxyHeader::Partial));
            assert_eq!(parse(&[&header[..], b"GET"].concat()), ProxyHeader::Whole(header.len(), Some(addresses)));
        }
        for bad in
            [&b"GET / HTTP/1.1\r\n"[..], b"\x16\x03", b"PROXY TCP4 a b 1 2\r\n", &[TEXT_START, &[b'x'; 200]].concat()]
        {
            assert_eq!(parse(bad), ProxyHeader::Invalid);
        }
    }
}
