//! A socket with the datagrams that wait for it.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use overlay_wire::ecn;

use crate::counters::PathDrop;
use crate::shared::{Shared, WorkerEvent};
use crate::snapshot::Sending;
use crate::underlay::{Destination, Flushed, OuterFragments, SendBatch};
use crate::wireguard::SealError;
use crate::wireguard::lanes::Label;
use crate::worker::turn::Exit;

/// Bytes of datagrams gathered before a flush: sixteen super-packets with their overhead.
pub(super) const UDP_BATCH_BYTES: usize = 16 * (65_535 + 64 * 64);

/// A socket and its send batch.
pub(super) struct Outlet {
    pub(super) fd: Arc<OwnedFd>,
    pub(super) batch: SendBatch,
}

impl Outlet {
    pub(super) fn new(fd: Arc<OwnedFd>, bytes: usize, segmentation: bool) -> Self {
        Self { fd, batch: SendBatch::new(bytes, segmentation) }
    }

    /// Room for one datagram, after a flush if the batch is full; `None` if the socket is full too.
    #[inline]
    pub(super) fn room(&mut self, len: usize, shared: &Shared) -> Option<&mut [u8]> {
        if self.batch.reserve(len).is_none() {
            self.flush(shared);
        }
        self.batch.reserve(len)
    }

    /// Hands the batch to the kernel. Returns whether the socket is full.
    pub(super) fn flush(&mut self, shared: &Shared) -> bool {
        let flushed = self.batch.flush(self.fd.as_raw_fd());
        report(shared, flushed);
        flushed.blocked
    }

    #[inline]
    pub(super) fn commit(
        &mut self,
        len: usize,
        destination: &Destination,
        fragments: OuterFragments,
        sending: Sending,
    ) {
        match (fragments, sending) {
            (OuterFragments::Never, Sending::InRuns) => self.batch.commit(len, destination),
            _ => self.batch.commit_alone(len, destination, fragments),
        }
    }
}

/// Everything about WireGuard datagrams that lies outside their ciphertext.
pub(super) struct Framing<'a> {
    pub(super) exit: &'a Exit,
    pub(super) label: Label,
    /// DSCP and ECN of the inner packets.
    pub(super) tos: u8,
    pub(super) fragments: OuterFragments,
}

/// Adds WireGuard datagrams with the same framing to the batch of their socket.
pub(super) struct DatagramWriter<'a> {
    outlet: &'a mut Outlet,
    shared: &'a Shared,
    framing: Framing<'a>,
    destination: Destination,
}

impl<'a> DatagramWriter<'a> {
    /// Picks the socket among the listening and the worker's own ones of both families. `None` if there is none.
    #[inline]
    pub(super) fn new(
        listening: &'a mut [Option<Outlet>; 2],
        own: &'a mut [Option<Outlet>; 2],
        shared: &'a Shared,
        mut framing: Framing<'a>,
    ) -> Option<Self> {
        let destination = Destination { tos: ecn::encapsulate(framing.tos), ..framing.exit.way.destination };
        let outlets = if framing.label.is_from_own_port { own } else { listening };
        let outlet = outlets[usize::from(destination.to.is_ipv6())].as_mut()?;

        // Relays and streams join the datagrams of all lanes, so these keep their order only with a single worker.
        if !framing.exit.is_direct {
            framing.label.lane = None;
        }
        outlet.batch.set_lane(framing.label.lane);
        Some(Self { outlet, shared, framing, destination })
    }

    /// Adds the datagram that `fill` writes into `room` bytes. `fill` returns its length.
    #[inline]
    pub(super) fn push(
        &mut self,
        room: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<usize, SealError>,
    ) -> Result<(), PathDrop> {
        let Framing { exit, label, fragments, .. } = self.framing;
        let in_front = exit.way.in_front().len();
        let out = self.outlet.room(in_front + room, self.shared).ok_or(PathDrop::UnderlayFull)?;

        let (front, datagram) = out.split_at_mut(in_front);
        if let Some(header) = &exit.way.header {
            front.copy_from_slice(header);
        }
        let len = fill(datagram).map_err(|_| PathDrop::NoSession)?;
        label.write(datagram);

        self.outlet.commit(in_front + len, &self.destination, fragments, exit.sending);
        Ok(())
    }
}

fn report(shared: &Shared, flushed: Flushed) {
    if flushed == Flushed::default() {
        return;
    }
    shared.counters.add(PathDrop::UnderlayRefused, flushed.refused);
    shared.counters.add(PathDrop::UnderlayTooBig, flushed.too_big);
    if let Some(source) = flushed.source_lost {
        let snapshot = shared.snapshot.load();
        for path in &snapshot.peers {
            // A peer that this worker has locked has its source cleared at its next packet.
            if let Some(mut state) = path.peer.state.try_lock()
                && let Some(destination) = &mut state.path
                && destination.source == Some(source)
            {
                destination.source = None;
            }
        }
    }
    if flushed.segmentation_lost {
        let _ = shared.events.try_send(WorkerEvent::SegmentationLost);
    }
}
