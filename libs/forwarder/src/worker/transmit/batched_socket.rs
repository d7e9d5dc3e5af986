//! A socket with the datagrams that wait for it.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use crate::counters::PathDrop;
use crate::shared::{ForwarderState, WorkerEvent};
use crate::snapshot::SendMode;
use crate::underlay::{FlushOutcome, OuterDestination, OuterFragments, SendBatch};

/// Bytes of datagrams gathered before a flush: sixteen super-packets with their overhead.
pub(super) const UDP_BATCH_BYTES: usize = 16 * (65_535 + 64 * 64);

/// A socket and its send batch.
pub(super) struct BatchedSocket {
    pub(super) fd: Arc<OwnedFd>,
    pub(super) batch: SendBatch,
}

impl BatchedSocket {
    pub(super) fn new(fd: Arc<OwnedFd>, bytes: usize, segmentation: bool) -> Self {
        Self { fd, batch: SendBatch::new(bytes, segmentation) }
    }

    /// Room for one datagram, after a flush if the batch is full; `None` if the socket is full too.
    #[inline]
    pub(super) fn reserve(&mut self, len: usize, shared: &ForwarderState) -> Option<&mut [u8]> {
        if self.batch.reserve(len).is_none() {
            self.flush(shared);
        }
        self.batch.reserve(len)
    }

    /// Hands the batch to the kernel. Returns whether the socket is full.
    pub(super) fn flush(&mut self, shared: &ForwarderState) -> bool {
        let flushed = self.batch.flush(self.fd.as_raw_fd());
        report(shared, flushed);
        flushed.blocked
    }

    #[inline]
    pub(super) fn commit(
        &mut self,
        len: usize,
        destination: &OuterDestination,
        fragments: OuterFragments,
        sending: SendMode,
    ) {
        match (fragments, sending) {
            (OuterFragments::Never, SendMode::InRuns) => self.batch.commit(len, destination),
            _ => self.batch.commit_alone(len, destination, fragments),
        }
    }
}

fn report(shared: &ForwarderState, flushed: FlushOutcome) {
    if flushed == FlushOutcome::default() {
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
