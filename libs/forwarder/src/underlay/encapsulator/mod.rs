//! Handing super-packets to the kernel whole, with the outer header that each of their segments is to have.
//!
//! A raw socket takes one packet at a time, and each goes through the kernel's whole stack. The kernel segments a
//! super-packet inside IP-in-IP or GRE as late as it can, often in the network card, but only if it added the outer
//! header itself. Our program makes it do that (`BPF_FUNC_skb_adjust_room`, `BPF_FUNC_redirect_neigh`, Linux 5.10) at
//! the egress of a dedicated device. Packets are written to the device with a packet socket (packet(7),
//! `PACKET_VNET_HDR`) and leave by the interface that their frame names. The device disappears when the daemon exits.
//!
//! These packets skip the host's output filter and its connection tracking, from which the daemon exempts its packets
//! anyway.

mod batch;
mod program;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute, LinkFlags, LinkMessage};

pub use batch::EncapsulatorBatch;

use super::socket::open_packet;
use crate::traffic_control::{TcFilter, TcHook};
use crate::{netlink, tuntap};

/// Largest packet that the device takes whole: none is refused for its size here.
const MTU: u32 = 65_521;

/// The device, with the program at its exit.
#[derive(Debug)]
pub struct Encapsulator {
    /// It lasts as long as this is open.
    device: OwnedFd,
    program: OwnedFd,
    index: u32,
    mark: u32,
}

/// The name of the device beside the overlay's.
#[must_use]
pub fn device_name(interface: &str) -> String {
    format!("{interface:.11}-out")
}

impl Encapsulator {
    /// Makes the device; what is written to it carries `mark`.
    ///
    /// # Errors
    /// When the kernel lacks something of it or does not permit it.
    pub fn new(name: &str, mark: u32) -> io::Result<Self> {
        let program = program::load()?;
        let (tap, index) = tuntap::open_tap(name)?;
        let mut link = LinkMessage::default();
        link.header.index = index;
        // Keep the kernel silent on this device: without an address it sends no router solicitations.
        let no_address = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
        link.attributes = vec![LinkAttribute::Mtu(MTU), LinkAttribute::AfSpecUnspec(vec![no_address])];
        netlink::ask(RouteNetlinkMessage::SetLink(link), 0)?;
        // This needs a separate message, or the kernel would assign an address before it reads that there should be
        // none.
        let mut link = LinkMessage::default();
        link.header.index = index;
        (link.header.flags, link.header.change_mask) = (LinkFlags::Up, LinkFlags::Up);
        netlink::ask(RouteNetlinkMessage::SetLink(link), 0)?;
        let encapsulator = Self { device: tap, program, index, mark };
        encapsulator.attach()?;
        Ok(encapsulator)
    }

    /// Takes the device that a predecessor has made. Its program stays until [`Self::attach`].
    ///
    /// # Errors
    /// As [`Self::new`], or when the device is gone.
    pub fn adopt(device: OwnedFd, name: &str, mark: u32) -> io::Result<Self> {
        Ok(Self { device, program: program::load()?, index: tuntap::index_of(name)?, mark })
    }

    /// Puts this release's program at the device's exit.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn attach(&self) -> io::Result<()> {
        TcFilter { device: self.index, hook: TcHook::Egress, priority: 1, handle: 1 }
            .attach(self.program.as_fd(), program::NAME)
    }

    /// The descriptor that keeps the device.
    #[must_use]
    pub fn device(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }

    /// A batch of its own for each worker.
    ///
    /// # Errors
    /// When the socket cannot be opened.
    pub fn batch(&self, bytes: usize) -> io::Result<EncapsulatorBatch> {
        Ok(EncapsulatorBatch::new(open_packet(self.index, self.mark)?, bytes))
    }
}
