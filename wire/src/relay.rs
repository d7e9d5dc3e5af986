//! The envelope of a relayed datagram, and the names of streams.
//!
//! A host wraps a WireGuard or gossip datagram for a relay, which swaps the header and sends it on. The header has 20 bytes, which is what
//! an MTU of 1,420 leaves over IPv4: leg, version, the tag of this hop (8), and the start of the other host's id (10).

use std::net::{Ipv4Addr, SocketAddr};

use crate::HostId;
use crate::codec::{DecodeError, Reader};

/// The size of the header.
pub const HEADER_BYTES: usize = 20;
/// The first byte of a datagram on its way to a relay.
pub const TO_RELAY: u8 = 0x30;
/// The first byte of a datagram that a relay has sent on.
pub const FROM_RELAY: u8 = 0x31;
/// The first byte of a stream's first message.
pub const HELLO: u8 = 0x32;
const VERSION: u8 = 1;
/// The loopback address at which the daemon's own streams send and receive their datagrams.
pub const STREAM_HOST: Ipv4Addr = Ipv4Addr::new(127, 118, 0, 1);

/// The first ten bytes of a host id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ShortId(pub [u8; 10]);

impl ShortId {
    /// Shortens a host id.
    #[must_use]
    pub fn of(host: HostId) -> Self {
        Self(std::array::from_fn(|at| host.0[at]))
    }

    /// The lowest host id that begins with it.
    #[must_use]
    pub fn lowest(self) -> HostId {
        HostId(std::array::from_fn(|at| self.0.get(at).copied().unwrap_or(0)))
    }
}

/// The half of a relayed path that a datagram is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RelayLeg {
    /// From its sender to the relay.
    ToRelay,
    /// From the relay to its receiver.
    FromRelay,
}

/// The header of a relayed datagram.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RelayHeader {
    /// The half of the path.
    pub leg: RelayLeg,
    /// The gossip tag of this hop's pair and direction.
    pub tag: [u8; 8],
    /// The receiver on the first leg, and the sender on the second.
    pub other: ShortId,
}

impl RelayHeader {
    /// Splits a datagram into its header and the datagram inside.
    ///
    /// # Errors
    /// When it is of another kind or version, or has nothing inside.
    #[inline]
    pub fn parse(datagram: &[u8]) -> Result<(Self, &[u8]), DecodeError> {
        let mut reader = Reader::new(datagram);
        let leg = match reader.u8("relay leg")? {
            TO_RELAY => RelayLeg::ToRelay,
            FROM_RELAY => RelayLeg::FromRelay,
            _ => return Err(DecodeError::Value { field: "relay leg" }),
        };
        check_version(&mut reader)?;
        let header = Self { leg, tag: reader.array("relay tag")?, other: ShortId(reader.array("short id")?) };
        match reader.rest() {
            [] => Err(DecodeError::Truncated { field: "relayed datagram", needed: 1, available: 0 }),
            inner => Ok((header, inner)),
        }
    }

    /// The header's bytes.
    #[inline]
    #[must_use]
    pub fn emit(&self) -> [u8; HEADER_BYTES] {
        let mut out = [VERSION; HEADER_BYTES];
        out[0] = if self.leg == RelayLeg::ToRelay { TO_RELAY } else { FROM_RELAY };
        out[2..10].copy_from_slice(&self.tag);
        out[10..].copy_from_slice(&self.other.0);
        out
    }
}

/// Names one of this host's streams: the port of its socket at [`STREAM_HOST`]. A successor can therefore use its predecessor's streams.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize)]
pub struct StreamId(pub u16);

impl StreamId {
    /// The stream that sends from this address, if it is one.
    #[inline]
    #[must_use]
    pub fn at(address: SocketAddr) -> Option<Self> {
        (address.ip() == STREAM_HOST).then_some(Self(address.port()))
    }

    /// The address that takes datagrams for it.
    #[must_use]
    pub fn address(self) -> SocketAddr {
        (STREAM_HOST, self.0).into()
    }
}

/// The message that says which host is at the other end of a stream. It proves nothing.
#[must_use]
pub fn hello(host: HostId) -> Vec<u8> {
    [&[HELLO, VERSION][..], &host.0].concat()
}

/// Reads a [`hello`].
///
/// # Errors
/// When the bytes are not exactly one.
pub fn parse_hello(message: &[u8]) -> Result<HostId, DecodeError> {
    let mut reader = Reader::new(message);
    if reader.u8("message kind")? != HELLO {
        return Err(DecodeError::Value { field: "message kind" });
    }
    check_version(&mut reader)?;
    let host = reader.host_id("host")?;
    reader.finish().map(|()| host)
}

#[inline]
fn check_version(reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    match reader.u8("envelope version")? {
        VERSION => Ok(()),
        version => Err(DecodeError::Version { what: "envelope", version }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_has_the_documented_layout_and_needs_a_datagram_behind_it() {
        let host = HostId(std::array::from_fn(|at| at as u8));
        let header = RelayHeader { leg: RelayLeg::FromRelay, tag: [9; 8], other: ShortId::of(host) };
        let bytes = [0x31, 1, 9, 9, 9, 9, 9, 9, 9, 9, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 4];
        assert_eq!(header.emit(), bytes[..HEADER_BYTES]);
        assert_eq!(RelayHeader::parse(&bytes), Ok((header, &[4][..])));
        assert!((0..bytes.len()).all(|len| RelayHeader::parse(&bytes[..len]).is_err()));
        assert!(RelayHeader::parse(&[&[0x31, 2], &bytes[2..]].concat()).is_err());
        assert!(header.other.lowest() <= host);
    }

    #[test]
    fn hello_reads_back_and_takes_nothing_behind_it() {
        let host = HostId([7; 16]);
        assert_eq!(parse_hello(&hello(host)), Ok(host));
        assert!(parse_hello(&[hello(host), vec![0]].concat()).is_err());
    }
}
