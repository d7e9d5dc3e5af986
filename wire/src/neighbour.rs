//! Ethernet frames of ARP (RFC 826, RFC 5227) and IPv6 neighbour discovery (RFC 4861, RFC 4862), in one form for both families.
//!
//! Hosts of a cluster mark their probes and claims with an [`ElectionTag`], to tell each other from other machines even while
//! gossip does not get through. It follows the ARP packet, where a frame has padding anyway, or is the nonce option of RFC 3971.
//! Other machines ignore both.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::checksum;
use crate::packet::protocol::ICMPV6;

/// The Ethernet type of ARP.
pub const ETHERTYPE_ARP: u16 = 0x0806;
pub use crate::gre::ETHERTYPE_IPV6;

/// ARP for IPv4 over Ethernet: both types and both lengths.
const ARP_HEAD: [u8; 6] = [0, 1, 8, 0, 6, 4];
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Flags of an advertisement.
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// Options of neighbour discovery.
const SOURCE_MAC: u8 = 1;
const TARGET_MAC: u8 = 2;
const NONCE: u8 = 14;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const TAG_MAGIC: [u8; 3] = *b"ovl";
const TAG_LEN: usize = 14;
/// The shortest Ethernet frame, without its checksum.
const MIN_FRAME: usize = 60;

/// A hardware address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MacAddress(pub [u8; 6]);

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// A member's role for an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElectionRole {
    /// The member monitors the address's announcer.
    Watching = 1,
    /// The member will announce the address unless another host objects.
    Claiming = 2,
    /// The member announces the address.
    Announcing = 3,
    /// The member has just stopped announcing the address.
    Releasing = 4,
}

/// A member's description of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionTag {
    /// Its role.
    pub role: ElectionRole,
    /// How many other members it reaches, up to 255.
    pub reach: u8,
    /// Its rank: how many hosts it thinks are ahead of it for this address. An announcer sends its seniority here instead.
    pub turn: u8,
    /// The beginning of its id.
    pub host: [u8; 8],
}

/// A frame's statement about its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// Asks who has it. A probe has no source.
    Request {
        /// The requester's own address.
        source: Option<IpAddr>,
    },
    /// Answers a request.
    Reply {
        /// The source of that request.
        to: Option<IpAddr>,
    },
    /// An unsolicited claim that the sender has the address.
    Announcement,
}

/// One frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourFrame {
    /// The kind of frame.
    pub kind: FrameKind,
    /// The address that it is about.
    pub address: IpAddr,
    /// The sender.
    pub from: MacAddress,
    /// The receiver; `None` for broadcast or multicast.
    pub to: Option<MacAddress>,
    /// Present if a host of a cluster has sent it.
    pub tag: Option<ElectionTag>,
}

impl ElectionTag {
    fn emit(&self) -> Vec<u8> {
        [&TAG_MAGIC[..], &[self.role as u8, self.reach, self.turn], &self.host].concat()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let ([role, reach, turn], rest) = bytes.strip_prefix(&TAG_MAGIC)?.split_first_chunk()?;
        let roles = [ElectionRole::Watching, ElectionRole::Claiming, ElectionRole::Announcing, ElectionRole::Releasing];
        let role = roles.into_iter().find(|known| *known as u8 == *role)?;
        Some(Self { role, reach: *reach, turn: *turn, host: *rest.first_chunk()? })
    }
}

/// The solicited-node multicast group of an IPv6 address (RFC 4291, section 2.7.1).
#[must_use]
pub fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    (u128::from(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0)) | u128::from(address) & 0xff_ffff).into()
}

impl NeighbourFrame {
    /// Reads a frame; `None` if it is malformed or about something else.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (to, rest) = bytes.split_first_chunk::<6>()?;
        let (from, rest) = rest.split_first_chunk::<6>()?;
        let (ethertype, payload) = rest.split_first_chunk()?;
        let to = (to[0] & 1 == 0).then_some(MacAddress(*to));
        let frame = match u16::from_be_bytes(*ethertype) {
            ETHERTYPE_ARP => parse_arp(payload, to),
            ETHERTYPE_IPV6 => parse_discovery(payload, MacAddress(*from), to),
            _ => None,
        };
        frame.filter(|frame| frame.from.0[0] & 1 == 0)
    }

    /// The frame's bytes. An address of the other family in its kind counts as none.
    #[must_use]
    pub fn emit(&self) -> Vec<u8> {
        let (group, ethertype, payload) = match self.address {
            IpAddr::V4(address) => ([0xff; 6], ETHERTYPE_ARP, self.arp(address)),
            IpAddr::V6(address) => {
                let (destination, packet) = self.discovery(address);
                let [.., a, b, c, d] = destination.octets();
                ([0x33, 0x33, a, b, c, d], ETHERTYPE_IPV6, packet)
            }
        };
        let to = self.to.map_or(group, |to| to.0);
        let mut bytes = [&to[..], &self.from.0, &ethertype.to_be_bytes(), &payload].concat();
        bytes.resize(bytes.len().max(MIN_FRAME), 0);
        bytes
    }

    fn arp(&self, address: Ipv4Addr) -> Vec<u8> {
        let or_none = |other| if let Some(IpAddr::V4(other)) = other { other } else { Ipv4Addr::UNSPECIFIED };
        let (operation, sender, target_mac, target) = match self.kind {
            FrameKind::Request { source } => (1, or_none(source), None, address),
            FrameKind::Reply { to } => (2, address, self.to, or_none(to)),
            FrameKind::Announcement => (1, address, None, address),
        };
        let (target_mac, tag) = (target_mac.map_or([0; 6], |mac| mac.0), self.tag.map(|tag| tag.emit()));
        let (sender, target, tag) = (sender.octets(), target.octets(), tag.unwrap_or_default());
        [&ARP_HEAD[..], &[0, operation], &self.from.0, &sender, &target_mac, &target, &tag].concat()
    }

    /// The IPv6 packet, and its destination.
    fn discovery(&self, address: Ipv6Addr) -> (Ipv6Addr, Vec<u8>) {
        let group = solicited_node(address);
        let (head, source, destination, option) = match self.kind {
            FrameKind::Request { source: Some(IpAddr::V6(source)) } => {
                ((SOLICITATION, 0), source, group, Some(SOURCE_MAC))
            }
            FrameKind::Request { .. } => ((SOLICITATION, 0), Ipv6Addr::UNSPECIFIED, group, None),
            FrameKind::Reply { to: Some(IpAddr::V6(to)) } => {
                ((ADVERTISEMENT, SOLICITED | OVERRIDE), address, to, Some(TARGET_MAC))
            }
            FrameKind::Reply { .. } | FrameKind::Announcement => {
                ((ADVERTISEMENT, OVERRIDE), address, ALL_NODES, Some(TARGET_MAC))
            }
        };
        let mut message = [&[head.0, 0, 0, 0, head.1, 0, 0, 0][..], &address.octets()].concat();
        if let Some(option) = option {
            message.extend([option, 1].into_iter().chain(self.from.0));
        }
        if let Some(tag) = self.tag {
            message.extend([NONCE, 2].into_iter().chain(tag.emit()));
        }
        let value = !sum(source, destination, &message);
        message[2..4].copy_from_slice(&value.to_be_bytes());
        let [high, low] = (message.len() as u16).to_be_bytes();
        let header = [0x60, 0, 0, 0, high, low, ICMPV6, 255];
        (destination, [&header[..], &source.octets(), &destination.octets(), &message].concat())
    }
}

fn sum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    let pseudo = checksum::pseudo_header(source.into(), destination.into(), ICMPV6, message.len() as u16);
    checksum::add(pseudo, checksum::sum(message))
}

fn parse_arp(payload: &[u8], to: Option<MacAddress>) -> Option<NeighbourFrame> {
    let (operation, rest) = payload.strip_prefix(&ARP_HEAD)?.split_first_chunk()?;
    let (from, rest) = rest.split_first_chunk::<6>()?;
    let (sender, rest) = rest.split_first_chunk::<4>()?;
    let (target, rest) = rest.get(6..)?.split_first_chunk::<4>()?;
    let (sender, target) = (IpAddr::from(*sender), IpAddr::from(*target));
    let given = |address: IpAddr| Some(address).filter(|address| !address.is_unspecified());
    let (kind, address) = match u16::from_be_bytes(*operation) {
        1 | 2 if sender == target => (FrameKind::Announcement, sender),
        1 => (FrameKind::Request { source: given(sender) }, target),
        2 => (FrameKind::Reply { to: given(target) }, sender),
        _ => return None,
    };
    Some(NeighbourFrame { kind, address, from: MacAddress(*from), to, tag: ElectionTag::parse(rest) })
}

/// Parses and validates a neighbour discovery packet (RFC 4861, sections 7.1.1 and 7.1.2).
fn parse_discovery(packet: &[u8], mut from: MacAddress, to: Option<MacAddress>) -> Option<NeighbourFrame> {
    let (&[version, _, _, _, high, low, ICMPV6, 255], rest) = packet.split_first_chunk()? else { return None };
    let (source, rest) = rest.split_first_chunk::<16>()?;
    let (destination, rest) = rest.split_first_chunk::<16>()?;
    let (source, destination) = (Ipv6Addr::from(*source), Ipv6Addr::from(*destination));
    let message = rest.get(..usize::from(u16::from_be_bytes([high, low])))?;
    let (&[kind, 0, _, _, flags, _, _, _], rest) = message.split_first_chunk()? else { return None };
    let (address, mut options) = rest.split_first_chunk::<16>()?;
    if version >> 4 != 6 || source.is_multicast() || sum(source, destination, message) != 0xffff {
        return None;
    }
    let mut tag = None;
    while let [option, units, ..] = *options {
        let (whole, rest) = options.split_at_checked(usize::from(units) * 8)?;
        let value = whole.get(2..)?;
        match option {
            SOURCE_MAC | TARGET_MAC => from = MacAddress(*value.first_chunk()?),
            NONCE if value.len() == TAG_LEN => tag = ElectionTag::parse(value),
            _ => {}
        }
        options = rest;
    }
    let kind = match kind {
        SOLICITATION => FrameKind::Request { source: (!source.is_unspecified()).then_some(source.into()) },
        ADVERTISEMENT if flags & SOLICITED != 0 => FrameKind::Reply { to: Some(destination.into()) },
        ADVERTISEMENT => FrameKind::Announcement,
        _ => return None,
    };
    Some(NeighbourFrame { kind, address: IpAddr::from(*address), from, to, tag })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOST: MacAddress = MacAddress([2, 0, 0, 0, 0, 1]);
    const TAG: ElectionTag = ElectionTag { role: ElectionRole::Claiming, reach: 2, turn: 1, host: [7; 8] };

    fn frames() -> Vec<NeighbourFrame> {
        let mut frames = Vec::new();
        for [address, other] in [["192.0.2.80", "192.0.2.7"], ["2001:db8::80", "2001:db8::7"]] {
            let (address, other) = (address.parse().unwrap(), other.parse().ok());
            let kinds = [
                FrameKind::Request { source: None },
                FrameKind::Request { source: other },
                FrameKind::Reply { to: other },
            ];
            for kind in kinds.into_iter().chain([FrameKind::Announcement]) {
                frames.push(NeighbourFrame { kind, address, from: HOST, to: None, tag: Some(TAG) });
                frames.push(NeighbourFrame { kind, address, from: HOST, to: Some(MacAddress([2; 6])), tag: None });
            }
        }
        frames
    }

    #[test]
    fn every_kind_of_both_families_comes_back() {
        for frame in frames() {
            assert_eq!(NeighbourFrame::parse(&frame.emit()), Some(frame));
        }
    }

    #[test]
    fn arp_probe_has_no_sender_address_and_its_tag_in_the_padding() {
        let bytes = frames()[0].emit();
        assert_eq!(bytes.len(), MIN_FRAME);
        assert_eq!(bytes[..14], [255, 255, 255, 255, 255, 255, 2, 0, 0, 0, 0, 1, 8, 6]);
        assert_eq!(bytes[20..42], [0, 1, 2, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0, 2, 80]);
        assert_eq!(&bytes[42..48], b"ovl\x02\x02\x01");
    }

    #[test]
    fn solicitation_that_a_router_has_forwarded_or_that_is_damaged_is_ignored() {
        let bytes = frames()[8].emit();
        assert_eq!(bytes[..6], [0x33, 0x33, 0xff, 0, 0, 0x80]);
        // The hop limit, and a byte of the target.
        for at in [21, 70] {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(NeighbourFrame::parse(&changed), None);
        }
    }

    proptest! {
        #[test]
        fn cut_and_changed_frames_never_panic(which in 0usize..16, at in 0usize..110, byte: u8, len in 0usize..110) {
            let mut bytes = frames()[which].emit();
            let at = at % bytes.len();
            bytes[at] = byte;
            let _ = (NeighbourFrame::parse(&bytes), NeighbourFrame::parse(&bytes[..len.min(bytes.len())]));
        }
    }
}
