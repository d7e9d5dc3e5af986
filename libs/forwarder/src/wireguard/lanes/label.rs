//! The lane of a flow, and how a datagram names its lane and session.
//!
//! The label takes the two highest bytes of WireGuard's counter, which no session lives long enough to reach. The sender writes it
//! after sealing, and the receiver clears it before opening. Like the receiver index, it is not authenticated: with a wrong session
//! the datagram does not open, and with a wrong lane it reaches another worker.

use std::net::IpAddr;
use std::num::NonZeroU8;

use overlay_wire::packet::Headers;

/// The offset of the session's number in a data message; zero stands for the main session.
const SESSION_AT: usize = 14;
/// The offset of the lane, counted from one; zero stands for none.
pub(crate) const LANE_AT: usize = 15;
/// The bit of that byte that marks a datagram from a worker's own port. Only a peer that answers checks gets any.
pub(crate) const OWN_PORT: u8 = 0x80;
/// The most lanes of one direction, which 32 workers have towards 31.
pub(super) const LANES: usize = 62;

/// The lane and session of a data message. The default leaves the message as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LaneLabel {
    /// `None` leaves the choice of the worker to the kernel.
    pub(crate) lane: Option<u8>,
    /// The receiver's number for the lane's session; `None` for the main session.
    pub(crate) session: Option<NonZeroU8>,
    /// The datagram does not come from the listening port, so its source is not the peer's address.
    pub(crate) is_from_own_port: bool,
}

impl LaneLabel {
    /// Writes the label into a sealed data message.
    #[inline]
    pub(crate) fn write(self, datagram: &mut [u8]) {
        datagram[SESSION_AT] = self.session.map_or(0, NonZeroU8::get);
        datagram[LANE_AT] = self.lane.map_or(0, |lane| lane + 1) | if self.is_from_own_port { OWN_PORT } else { 0 };
    }

    /// Reads the label of a data message.
    #[inline]
    pub(crate) fn read(datagram: &[u8]) -> Self {
        let Some(&[session, lane]) = datagram.get(SESSION_AT..=LANE_AT) else { return Self::default() };
        Self {
            lane: (lane & !OWN_PORT).checked_sub(1),
            session: NonZeroU8::new(session),
            is_from_own_port: lane & OWN_PORT != 0,
        }
    }

    /// Takes the label off a data message.
    #[inline]
    pub(crate) fn take(datagram: &mut [u8]) -> Self {
        let label = Self::read(datagram);
        if let Some(bytes) = datagram.get_mut(SESSION_AT..=LANE_AT) {
            bytes.fill(0);
        }
        label
    }
}

/// A hash of a flow's addresses and ports that is the same for both directions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct FlowHash(pub(crate) u32);

impl FlowHash {
    /// 2^64 divided by the golden ratio (Knuth's multiplicative hashing).
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    #[inline]
    pub(crate) fn of(headers: &Headers) -> Self {
        // Only a datagram's first fragment has ports, and all of them have to stay together.
        let ports = match (headers.fragment, headers.ports()) {
            (None, Some((source, destination))) => u64::from(source) + u64::from(destination),
            _ => 0,
        };
        let addresses = fold(headers.src).wrapping_add(fold(headers.dst));
        let mixed = addresses.wrapping_mul(Self::MULTIPLIER).wrapping_add(ports).wrapping_mul(Self::MULTIPLIER);
        Self(((mixed ^ mixed >> 32).wrapping_mul(Self::MULTIPLIER) >> 32) as u32)
    }

    /// The flow's lane among `lanes`, which is not zero.
    #[inline]
    pub(super) fn lane(self, lanes: u8) -> u8 {
        (self.0 % u32::from(lanes)) as u8
    }
}

#[inline]
fn fold(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64 ^ address.to_bits() as u64,
    }
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    fn hash(from: u8, from_port: u16, to: u8, to_port: u16) -> FlowHash {
        let mut packet = Vec::new();
        PacketBuilder::ipv4([10, 42, from, 2], [10, 42, to, 2], 64)
            .udp(from_port, to_port)
            .write(&mut packet, &[])
            .unwrap();
        FlowHash::of(&Headers::parse(&packet).unwrap())
    }

    #[test]
    fn even_client_ports_fill_all_lanes_and_replies_share_them() {
        for lanes in [2, 3, 4, 8] {
            let mut flows = vec![0; usize::from(lanes)];
            for port in (40_000..).step_by(2).take(500 * flows.len()) {
                assert_eq!(hash(1, port, 2, 80), hash(2, 80, 1, port));
                flows[usize::from(hash(1, port, 2, 80).lane(lanes))] += 1;
            }
            assert!(flows.iter().all(|count| (400..600).contains(count)), "{flows:?}");
        }
    }

    #[test]
    fn label_takes_the_top_of_the_counter_and_leaves_no_trace() {
        let label = LaneLabel { lane: Some(2), session: NonZeroU8::new(9), is_from_own_port: true };
        let mut header = [0; 16];
        label.write(&mut header);
        assert_eq!(header[8..], [0, 0, 0, 0, 0, 0, 9, 0x83]);
        assert_eq!(LaneLabel::take(&mut header[..15]), LaneLabel::default());
        assert_eq!(LaneLabel::take(&mut header), label);
        assert_eq!(header, [0; 16]);
    }
}
