//! Packets that wait for the device.

#![allow(unsafe_code)]

use std::io;
use std::mem;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use overlay_wire::gre::GreHeader;
use overlay_wire::ipip::OuterHeader;
use overlay_wire::offload::{GsoKind, VnetHeader};

use super::program::{HeaderShape, LINK};

/// Packets handed over with one call.
const MESSAGES: usize = 64;
/// Where the flags of a TCP header stand, and the one that says "congestion window reduced".
const TCP_FLAGS: usize = 13;
const CWR: u8 = 0x80;
/// The bit of a device header's segmentation kind that says so (`VIRTIO_NET_HDR_GSO_ECN`).
const GSO_ECN: u8 = 0x80;

/// Packets and super-packets that wait for the device.
pub struct EncapsulatorBatch {
    socket: OwnedFd,
    arena: Vec<u8>,
    used: usize,
    frames: Vec<Range<usize>>,
    vectors: Vec<libc::iovec>,
    headers: Vec<libc::mmsghdr>,
    is_gone: bool,
}

// SAFETY: as in `SendBatch`: raw pointers point into the other fields and are written anew before every call.
unsafe impl Send for EncapsulatorBatch {}

impl EncapsulatorBatch {
    pub(super) fn new(socket: OwnedFd, bytes: usize) -> Self {
        // SAFETY: all-zero bytes are valid for these plain C structures.
        let (vector, header) = unsafe { (mem::zeroed::<libc::iovec>(), mem::zeroed()) };
        Self {
            socket,
            arena: vec![0; bytes],
            used: 0,
            frames: Vec::with_capacity(1024),
            vectors: vec![vector; MESSAGES],
            headers: vec![header; MESSAGES],
            is_gone: false,
        }
    }

    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Returns the memory to the kernel that holds no packet.
    pub(crate) fn release_buffer(&mut self) {
        crate::pages::release(&mut self.arena[self.used..]);
    }

    /// Whether the device is down or removed, so that nothing passes.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.is_gone
    }

    /// The socket, for polling.
    #[must_use]
    pub(crate) fn raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Adds a packet or super-packet that leaves by an interface; false when the batch is full and must be flushed first.
    pub fn push(
        &mut self,
        interface: u32,
        outer: &OuterHeader,
        gre: Option<&GreHeader>,
        vnet: &VnetHeader,
        inner: &[u8],
    ) -> bool {
        let gre_len = gre.map_or(0, GreHeader::buffer_len);
        let shape = HeaderShape { is_ipv6: outer.dst.is_ipv6(), gre: gre_len };
        let in_front = (LINK + outer.buffer_len() + gre_len) as u16;
        let len = VnetHeader::LEN + usize::from(in_front) + inner.len();
        let start = self.used;
        if self.frames.len() == self.frames.capacity() {
            return false;
        }
        let Some(frame) = self.arena.get_mut(start..start + len) else { return false };
        let (head, packet) = frame.split_at_mut(VnetHeader::LEN);
        let vnet = match vnet.gso {
            GsoKind::None => VnetHeader::default(),
            _ => VnetHeader { header_len: vnet.header_len + in_front, csum_start: vnet.csum_start + in_front, ..*vnet },
        };
        head.copy_from_slice(&vnet.emit());
        let is_reduced = vnet.gso != GsoKind::None
            && inner.get(usize::from(vnet.csum_start - in_front) + TCP_FLAGS).is_some_and(|flags| flags & CWR != 0);
        if is_reduced {
            head[1] |= GSO_ECN;
        }
        let (link, packet) = packet.split_at_mut(LINK);
        link.copy_from_slice(&shape.link(interface, inner[0] >> 4 == 4));
        let Some(outer_len) = outer.emit(packet) else { return false };
        packet[outer_len + gre_len..].copy_from_slice(inner);
        if let Some(gre) = gre {
            gre.emit(&mut packet[outer_len..]);
        }
        self.used += len;
        self.frames.push(start..start + len);
        true
    }

    /// Sends as much as the kernel accepts. Returns how many packets it refused, counting a super-packet as its
    /// segments, and whether the socket is full.
    pub fn flush(&mut self) -> (u64, bool) {
        let (mut done, mut refused, mut blocked) = (0, 0, false);
        while done < self.frames.len() {
            let waiting = &self.frames[done..];
            let count = waiting.len().min(MESSAGES);
            for (i, frame) in waiting[..count].iter().enumerate() {
                let iov_base = self.arena[frame.start..].as_mut_ptr().cast();
                self.vectors[i] = libc::iovec { iov_base, iov_len: frame.len() };
                self.headers[i].msg_hdr.msg_iov = std::ptr::from_mut(&mut self.vectors[i]);
                self.headers[i].msg_hdr.msg_iovlen = 1;
            }
            // SAFETY: `count` headers were just pointed to live memory of this batch.
            let sent = unsafe {
                let flags = libc::MSG_DONTWAIT as _;
                libc::sendmmsg(self.socket.as_raw_fd(), self.headers.as_mut_ptr(), count as libc::c_uint, flags)
            };
            if sent > 0 {
                done += sent as usize;
                continue;
            }
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::EINTR) => {}
                Some(libc::EAGAIN) => {
                    blocked = true;
                    break;
                }
                // This includes ENOBUFS, which is how a drop by the program is reported (`net_xmit_errno`); a retry
                // would be dropped again.
                code => {
                    self.is_gone |= matches!(code, Some(libc::ENETDOWN | libc::ENXIO | libc::ENODEV));
                    refused += segments(&self.arena[self.frames[done].clone()]);
                    done += 1;
                }
            }
        }
        self.frames.drain(..done);
        if self.frames.is_empty() {
            self.used = 0;
        }
        (refused, blocked)
    }
}

fn segments(frame: &[u8]) -> u64 {
    VnetHeader::parse(frame).map_or(1, |vnet| vnet.segments(frame.len() - VnetHeader::LEN) as u64)
}

impl std::fmt::Debug for EncapsulatorBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EncapsulatorBatch").field("frames", &self.frames.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::underlay::Encapsulator;
    use overlay_wire::ipip::OUTER_TTL;

    /// In a network namespace of its own.
    fn apart(test: impl FnOnce() + Send + 'static) {
        let thread = std::thread::spawn(|| {
            // SAFETY: takes its argument by value, and only this thread is moved.
            let unshared = unsafe { libc::unshare(libc::CLONE_NEWNET) };
            assert_eq!(unshared, 0, "no network namespace can be made");
            test();
        });
        thread.join().expect("the test ends");
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn what_the_kernel_drops_does_not_hold_up_the_rest() {
        apart(|| {
            let encapsulator = Encapsulator::new("overlay0-out", 0).expect("a device");
            let mut batch = encapsulator.batch(4096).expect("a socket");
            let [src, dst] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse().expect("an address"));
            let outer = OuterHeader { src, dst, protocol: 4, tos: 0, ttl: OUTER_TTL, payload_len: 20 };
            let mut inner = [0; 2540];
            inner[0] = 0x45;
            let three = VnetHeader {
                needs_checksum: true,
                gso: GsoKind::TcpV4,
                header_len: 40,
                gso_size: 1000,
                csum_start: 20,
                csum_offset: 16,
            };
            for (vnet, len) in [(VnetHeader::default(), 20), (three, inner.len()), (VnetHeader::default(), 20)] {
                let outer = OuterHeader { payload_len: len as u16, ..outer };
                assert!(batch.push(1, &outer, None, &vnet, &inner[..len]));
            }
            // The second has no magic number: the program refuses it.
            let second = batch.frames[1].start + VnetHeader::LEN;
            batch.arena[second..second + LINK - 2].fill(0);
            assert_eq!(batch.flush(), (3, false));
            assert!(batch.is_empty());
        });
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn full_batch_refuses_more() {
        apart(|| {
            let encapsulator = Encapsulator::new("overlay0-out", 0).expect("a device");
            let mut batch = encapsulator.batch(100).expect("a socket");
            let [src, dst] = ["2001:db8::1", "2001:db8::2"].map(|ip| ip.parse().expect("an address"));
            let outer = OuterHeader { src, dst, protocol: 4, tos: 0, ttl: OUTER_TTL, payload_len: 20 };
            let pushed = [0, 1].map(|_| batch.push(1, &outer, None, &VnetHeader::default(), &[0x45; 20]));
            assert_eq!(pushed, [true, false]);
        });
    }
}
