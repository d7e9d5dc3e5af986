//! Sockets for ARP and IPv6 neighbour discovery on one Ethernet interface (packet(7)).

#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::io;
use std::mem::{size_of, zeroed};
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use overlay_wire::neighbour::{ETHERTYPE_ARP, ETHERTYPE_IPV6, MacAddress, NeighbourFrame, solicited_node};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType, LinkMessage};
use socket2::{Domain, SockFilter, Socket, Type};

use crate::netlink;

/// Room for any frame that is of interest.
const FRAME_BYTES: usize = 256;
/// The most frames that one call reads, so that a flood cannot hold up timers.
const FRAMES_AT_ONCE: usize = 256;
/// A host with many addresses gets a burst of probes from each standby.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// Keeps ICMPv6 of the types 135 and 136, and spares the socket all other IPv6 traffic.
const DISCOVERY_ONLY: [SockFilter; 7] = [
    SockFilter::new(LOAD_BYTE, 0, 0, 20),
    SockFilter::new(IF_EQUAL, 0, 4, 58),
    SockFilter::new(LOAD_BYTE, 0, 0, 54),
    SockFilter::new(IF_EQUAL, 1, 0, 135),
    SockFilter::new(IF_EQUAL, 0, 1, 136),
    SockFilter::new(RETURN, 0, 0, FRAME_BYTES as u32),
    SockFilter::new(RETURN, 0, 0, 0),
];
const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
const IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

/// An Ethernet interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EthernetInterface {
    /// Its number.
    pub index: u32,
    /// Its name.
    pub name: String,
    /// Its hardware address.
    pub mac: MacAddress,
    /// Whether it is up and has a carrier.
    pub is_running: bool,
}

impl EthernetInterface {
    /// Asks the kernel about an interface; `None` if it is gone or does not use ARP.
    #[must_use]
    pub fn find(index: u32) -> Option<Self> {
        let mut request = LinkMessage::default();
        request.header.index = index;
        let Ok(Some(RouteNetlinkMessage::NewLink(link))) = netlink::ask(RouteNetlinkMessage::GetLink(request), 0)
        else {
            return None;
        };
        let (mut name, mut mac) = (None, None);
        for attribute in link.attributes {
            match attribute {
                LinkAttribute::IfName(found) => name = Some(found),
                LinkAttribute::Address(bytes) => mac = bytes.try_into().ok().map(MacAddress),
                _ => {}
            }
        }
        let flags = link.header.flags;
        let uses_arp = link.header.link_layer_type == LinkLayerType::Ether && !flags.contains(LinkFlags::NoArp);
        let is_running = flags.contains(LinkFlags::Up | LinkFlags::LowerUp);
        uses_arp.then_some(Self { index, name: name?, mac: mac?, is_running })
    }
}

/// Sends and receives the frames of one family on one interface.
#[derive(Debug)]
pub struct NeighbourSocket {
    frames: Socket,
    index: u32,
    /// For IPv6: a socket that is a member of these groups, so that cards and switches deliver their frames.
    groups: Option<(Socket, BTreeSet<Ipv6Addr>)>,
}

impl NeighbourSocket {
    /// Opens the socket for the family of an address.
    ///
    /// # Errors
    /// Without `CAP_NET_RAW`, or when the interface is gone.
    pub fn open(index: u32, like: IpAddr) -> io::Result<Self> {
        // Without a protocol it receives nothing until it is bound.
        let frames = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
        frames.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        let mut groups = None;
        if like.is_ipv6() {
            frames.attach_filter(&DISCOVERY_ONLY)?;
            groups = Some((Socket::new(Domain::IPV6, Type::DGRAM, None)?, BTreeSet::new()));
        }
        // SAFETY: all-zero bytes are a valid sockaddr_ll.
        let mut address: libc::sockaddr_ll = unsafe { zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = if like.is_ipv4() { ETHERTYPE_ARP } else { ETHERTYPE_IPV6 }.to_be();
        address.sll_ifindex = index.cast_signed();
        let len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // SAFETY: the address lives through the call and has the given length.
        if unsafe { libc::bind(frames.as_raw_fd(), std::ptr::from_ref(&address).cast(), len) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { frames, index, groups })
    }

    /// Receives the requests for these addresses from now on.
    ///
    /// # Errors
    /// When the kernel refuses to join a group.
    pub fn listen_for(&mut self, addresses: &[IpAddr]) -> io::Result<()> {
        let Some((member, joined)) = &mut self.groups else { return Ok(()) };
        let group = |address: &IpAddr| if let IpAddr::V6(v6) = address { Some(solicited_node(*v6)) } else { None };
        let desired: BTreeSet<Ipv6Addr> = addresses.iter().filter_map(group).collect();
        joined.retain(|group| desired.contains(group) || member.leave_multicast_v6(group, self.index).is_err());
        for group in desired {
            if !joined.contains(&group) {
                member.join_multicast_v6(&group, self.index)?;
                joined.insert(group);
            }
        }
        Ok(())
    }

    /// Sends a frame.
    ///
    /// # Errors
    /// When the interface is down or its queue is full.
    pub fn send(&self, frame: &NeighbourFrame) -> io::Result<()> {
        self.frames.send(&frame.emit()).map(drop)
    }

    /// The frames that wait and are meant for this interface.
    #[must_use]
    pub fn receive(&self) -> Vec<NeighbourFrame> {
        let (mut frames, mut buffer) = (Vec::new(), [0u8; FRAME_BYTES]);
        for _ in 0..FRAMES_AT_ONCE {
            // SAFETY: all-zero bytes are a valid sockaddr_ll.
            let mut from: libc::sockaddr_ll = unsafe { zeroed() };
            let mut from_len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            let (fd, name) = (self.frames.as_raw_fd(), std::ptr::from_mut(&mut from).cast());
            // SAFETY: the buffer and the address live through the call and have the given lengths.
            let len = unsafe { libc::recvfrom(fd, buffer.as_mut_ptr().cast(), FRAME_BYTES, 0, name, &mut from_len) };
            let Ok(len) = usize::try_from(len) else { break };
            // The socket also gets the frames of VLANs on its interface, and flooded ones that are for other machines.
            if from.sll_ifindex == self.index.cast_signed() && from.sll_pkttype <= libc::PACKET_MULTICAST {
                frames.extend(buffer.get(..len).and_then(NeighbourFrame::parse));
            }
        }
        frames
    }
}

/// Sleeps until a socket or `wake` is readable, for at most `longest`.
pub fn wait<'a>(sockets: impl Iterator<Item = &'a NeighbourSocket>, wake: RawFd, longest: Duration) {
    let all = sockets.map(|socket| socket.frames.as_raw_fd()).chain([wake]);
    let mut polled: Vec<_> = all.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 }).collect();
    let millis = i32::try_from(longest.as_micros().div_ceil(1000)).unwrap_or(i32::MAX);
    // SAFETY: the list lives through the call and has the given length.
    unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as libc::nfds_t, millis) };
}
