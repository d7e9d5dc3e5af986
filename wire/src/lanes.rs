//! AES-256-GCM between members: the header of a data packet, and the messages that agree on its keys (ADR 11).
//!
//! Each worker of the sender has a *lane*, with a key and a counter of its own. `docs/internals/wire-format.md` has the layouts.

use std::fmt;

use crate::codec::Reader;

/// The first byte of a data packet. WireGuard has 1 to 4.
pub const DATA: u8 = 5;
/// The size of a data packet's header, which is that of WireGuard's.
pub const HEADER_BYTES: usize = 16;
/// The size of the tag that ends a data packet.
pub const TAG_BYTES: usize = 16;
/// The most lanes of one sender, which is the most workers of a host.
pub const MAX_LANES: u8 = 32;
/// The offset of the lane in a header.
pub const LANE_AT: usize = 1;
/// The offset of the number of lanes.
pub const LANES_AT: usize = 2;
/// The size of every key message.
pub const MESSAGE_BYTES: usize = 80;
/// The first byte of a key message: IP version 4, which WireGuard's library demands, with a header length of zero. No release
/// parses that as a packet, so none carries it for a container.
const KEY_MESSAGE_TYPE: u8 = 0x40;

/// The UDP port from which a data packet was sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SourcePort {
    /// The one that the sender listens on.
    Shared = 0,
    /// One that belongs to the lane, and receives nothing.
    Own = 1,
}

/// The header of a data packet. All of it is authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DataHeader {
    /// The lane, below `lanes`.
    pub lane: u8,
    /// How many lanes the sender has, 1 to [`MAX_LANES`].
    pub lanes: u8,
    /// The port that it left from.
    pub port: SourcePort,
    /// The receiver's name for the keys. Its upper 24 bits name the sender, as in WireGuard's packets.
    pub index: u32,
    /// The packet's number in its lane, from 1.
    pub counter: u32,
    /// The age of the keys in milliseconds, which orders the packets of different lanes.
    pub stamp: u32,
}

impl DataHeader {
    /// Reads the header of a datagram; `None` unless it is a data packet with room for a tag.
    #[inline]
    #[must_use]
    pub fn parse(datagram: &[u8]) -> Option<Self> {
        let (words, _) = datagram.get(..HEADER_BYTES + TAG_BYTES)?.as_chunks::<4>();
        let &[[DATA, lane, lanes, port @ 0..=1], index, counter, stamp, ..] = words else { return None };
        let port = if port == 0 { SourcePort::Shared } else { SourcePort::Own };
        let [index, counter, stamp] = [index, counter, stamp].map(u32::from_le_bytes);
        (lane < lanes && lanes <= MAX_LANES).then_some(Self { lane, lanes, port, index, counter, stamp })
    }

    /// The header's bytes.
    #[inline]
    #[must_use]
    pub fn emit(&self) -> [u8; HEADER_BYTES] {
        let first = u32::from_le_bytes([DATA, self.lane, self.lanes, self.port as u8]);
        let low = u64::from(first) | u64::from(self.index) << 32;
        (u128::from(low) | u128::from(self.counter) << 64 | u128::from(self.stamp) << 96).to_le_bytes()
    }

    /// The nonce: four zero bytes, then counter and stamp as in the header. The counter alone makes it unique.
    #[inline]
    #[must_use]
    pub fn nonce(&self) -> [u8; 12] {
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.emit()[8..]);
        nonce
    }
}

/// One end's secret contribution to the keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeyShare(pub [u8; 32]);

impl fmt::Debug for KeyShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Share(..)")
    }
}

/// A message about the keys of one direction. It travels inside a WireGuard session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyMessage {
    /// The sender asks for keys.
    Offer {
        /// Its fresh share.
        share: KeyShare,
        /// Its number of lanes, 1 to [`MAX_LANES`].
        lanes: u8,
    },
    /// The receiver has made them.
    Accept {
        /// The share of the offer.
        offered: KeyShare,
        /// Its own fresh share.
        share: KeyShare,
        /// Its name for the keys.
        index: u32,
        /// How long it keeps them.
        lifetime_s: u16,
    },
    /// The receiver has opened a check, which is a data packet with nothing but padding.
    Heard {
        /// The check's index.
        index: u32,
        /// Its lane.
        lane: u8,
        /// Its counter.
        counter: u32,
    },
    /// The receiver has seen too many forgeries, and opens no more with these keys.
    Retire {
        /// Its name for the keys.
        index: u32,
    },
}

impl KeyMessage {
    /// Reads a message; `None` for anything else, such as an IP packet.
    #[inline]
    #[must_use]
    pub fn parse(inner: &[u8]) -> Option<Self> {
        if inner.first() == Some(&KEY_MESSAGE_TYPE) { Self::parse_body(inner) } else { None }
    }

    #[cold]
    fn parse_body(inner: &[u8]) -> Option<Self> {
        let mut body = Reader::new(inner.get(4..)?);
        let message = match inner.get(1)? {
            1 => Self::Offer {
                share: KeyShare(body.array("share").ok()?),
                lanes: body.u8("lanes").ok().filter(|lanes| (1..=MAX_LANES).contains(lanes))?,
            },
            2 => Self::Accept {
                offered: KeyShare(body.array("offered share").ok()?),
                share: KeyShare(body.array("share").ok()?),
                index: body.u32("index").ok()?,
                lifetime_s: body.u16("lifetime").ok()?,
            },
            3 => Self::Heard {
                index: body.u32("index").ok()?,
                lane: body.u8("lane").ok()?,
                counter: body.u32("counter").ok()?,
            },
            4 => Self::Retire { index: body.u32("index").ok()? },
            _ => return None,
        };
        // This checks length and padding too.
        (message.emit()[..] == *inner).then_some(message)
    }

    /// The message's bytes.
    #[must_use]
    pub fn emit(&self) -> [u8; MESSAGE_BYTES] {
        let write = |kind: u8, fields: &[&[u8]]| {
            let (mut out, start) = ([0; MESSAGE_BYTES], [KEY_MESSAGE_TYPE, kind, 0, MESSAGE_BYTES as u8]);
            let bytes = start.iter().chain(fields.iter().copied().flatten());
            out.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
            out
        };
        match self {
            Self::Offer { share, lanes } => write(1, &[&share.0, &[*lanes]]),
            Self::Accept { offered, share, index, lifetime_s } => {
                write(2, &[&offered.0, &share.0, &index.to_be_bytes(), &lifetime_s.to_be_bytes()])
            }
            Self::Heard { index, lane, counter } => write(3, &[&index.to_be_bytes(), &[*lane], &counter.to_be_bytes()]),
            Self::Retire { index } => write(4, &[&index.to_be_bytes()]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::Headers;

    #[test]
    fn header_has_its_layout_and_refuses_unknown_lanes_and_flags() {
        let header =
            DataHeader { lane: 1, lanes: 2, port: SourcePort::Own, index: 0x0a0b_0c0d, counter: 7, stamp: 256 };
        let datagram = [header.emit(), [0; TAG_BYTES]].concat();
        assert_eq!(datagram[..16], [5, 1, 2, 1, 0x0d, 0x0c, 0x0b, 0x0a, 7, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!(header.nonce(), [0, 0, 0, 0, 7, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!(DataHeader::parse(&datagram), Some(header));
        assert_eq!(DataHeader::parse(&datagram[..31]), None);
        for (at, byte) in [(0, 4), (LANE_AT, 2), (LANES_AT, MAX_LANES + 1), (3, 2)] {
            let mut changed = datagram.clone();
            changed[at] = byte;
            assert_eq!(DataHeader::parse(&changed), None, "{byte} at {at}");
        }
    }

    #[test]
    fn messages_parse_back_and_none_is_a_packet_that_a_container_could_send() {
        let (offered, share) = (KeyShare([1; 32]), KeyShare([2; 32]));
        for message in [
            KeyMessage::Offer { share, lanes: MAX_LANES },
            KeyMessage::Accept { offered, share, index: 9, lifetime_s: 180 },
            KeyMessage::Heard { index: 9, lane: 3, counter: 4 },
            KeyMessage::Retire { index: 9 },
        ] {
            let mut bytes = message.emit();
            assert_eq!(KeyMessage::parse(&bytes), Some(message));
            assert!(Headers::parse(&bytes).is_err());
            assert_eq!(KeyMessage::parse(&bytes[..79]), None);
            bytes[79] = 1;
            assert_eq!(KeyMessage::parse(&bytes), None);
        }
        for lanes in [0, MAX_LANES + 1] {
            assert_eq!(KeyMessage::parse(&KeyMessage::Offer { share, lanes }.emit()), None);
        }
    }
}
