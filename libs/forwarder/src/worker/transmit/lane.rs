//! A worker's lane: it seals packets with AES while no lock is held, and sends them from the shared port or from its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::ecn;
use overlay_wire::lanes::{HEADER_BYTES, SourcePort, TAG_BYTES};

use super::SentTotals;
use super::batched_socket::{BatchedSocket, UDP_BATCH_BYTES};
use super::outgoing::{OutgoingPackets, padded};
use crate::aes::{CounterReservation, ReservationRequest};
use crate::counters::PathDrop;
use crate::device::QueueIndex;
use crate::peers::SendPath;
use crate::shared::ForwarderState;
use crate::sizes::PADDING;
use crate::snapshot::SendMode;
use crate::underlay::socket::open_sending;
use crate::underlay::{OuterFragments, UnderlayFamily};
use crate::worker::context::LockedPeer;

/// The pause after a port could not be opened.
const REOPEN_AFTER: Duration = Duration::from_secs(60);

/// Everything that sealing needs from under the peer's lock.
pub(super) struct SealInputs {
    reservation: CounterReservation,
    path: SendPath,
    sending: SendMode,
}

pub(super) struct AesLane {
    pub(super) number: u8,
    /// Its own ports for IPv4 and IPv6, opened for their first check.
    pub(super) ports: [Option<BatchedSocket>; 2],
    failed_at: Option<Instant>,
}

impl AesLane {
    pub(super) fn new(worker: QueueIndex) -> Self {
        Self { number: u8::try_from(worker.0).unwrap_or(u8::MAX), ports: [None, None], failed_at: None }
    }

    /// Takes counters for these packets; `None` if they must go by WireGuard.
    #[inline]
    pub(super) fn reserve(
        &self,
        locked: &mut LockedPeer<'_>,
        outgoing: &OutgoingPackets<'_>,
        tos: u8,
        now: Instant,
    ) -> Option<SealInputs> {
        let state = &mut *locked.state;
        state.tunnel.as_ref().filter(|tunnel| locked.usable && tunnel.aes.is_requested())?;
        let mut path = state.send_path()?;
        path.destination.tos = ecn::encapsulate(tos);
        let (count, longest) = (outgoing.count() as u32, outgoing.longest().next_multiple_of(PADDING));
        let load = ReservationRequest {
            lane: self.number,
            count,
            longest,
            direct: state.bypass.is_none().then_some(path.destination.to),
        };
        Some(SealInputs { reservation: state.tunnel.as_mut()?.aes.reserve(&load, now)?, path, sending: locked.sending })
    }

    /// Seals the packets straight into a socket's batch. Returns how many there were, and their bytes.
    pub(super) fn send(
        &mut self,
        shared: &ForwarderState,
        listening: &mut [Option<BatchedSocket>; 2],
        SealInputs { reservation: CounterReservation { mut run, check }, path, sending }: SealInputs,
        outgoing: &OutgoingPackets<'_>,
        inner_mtu: usize,
    ) -> SentTotals {
        let (family, count) = (usize::from(path.destination.to.is_ipv6()), outgoing.count());
        if let (Some(mut check), Some(like)) = (check, &listening[family])
            && let Some(socket) = self.open_port(family, like)
            && let Some(out) = socket.reserve(HEADER_BYTES + inner_mtu + TAG_BYTES, shared)
        {
            out.fill(0);
            check.seal(out);
            socket.commit(
                HEADER_BYTES + inner_mtu + TAG_BYTES,
                &path.destination,
                OuterFragments::Never,
                SendMode::OneByOne,
            );
        }
        let ports = if run.header().port == SourcePort::Own { &mut self.ports } else { listening };
        let Some(socket) = &mut ports[family] else {
            shared.counters.add(PathDrop::NoPath, count as u64);
            return SentTotals::NONE;
        };
        socket.batch.set_lane(path.header.is_none().then_some(self.number));
        let (fragments, in_front) = (outgoing.fragments(inner_mtu), path.in_front().len());
        let (at, mut bytes) = (in_front + HEADER_BYTES, 0);
        let max_len = at + padded(outgoing.longest(), inner_mtu) + TAG_BYTES;
        for i in 0..count {
            let Some(out) = socket.reserve(max_len, shared) else {
                shared.counters.add(PathDrop::UnderlayFull, (count - i) as u64);
                return SentTotals { packets: i as u64, bytes };
            };
            if let Some(header) = &path.header {
                out[..in_front].copy_from_slice(header);
            }
            let len = outgoing.emit(i, &mut out[at..]);
            let end = at + padded(len, inner_mtu);
            out[at + len..end].fill(0);
            run.seal(&mut out[in_front..end + TAG_BYTES]);
            socket.commit(end + TAG_BYTES, &path.destination, fragments, sending);
            bytes += len as u64;
        }
        SentTotals { packets: count as u64, bytes }
    }

    /// The lane's own port. Without it no check is sent, so packets keep the shared port.
    #[cold]
    pub(super) fn open_port(&mut self, family: usize, like: &BatchedSocket) -> Option<&mut BatchedSocket> {
        if self.ports[family].is_none() && self.failed_at.is_none_or(|at| at.elapsed() >= REOPEN_AFTER) {
            match open_sending([UnderlayFamily::V4, UnderlayFamily::V6][family], &like.fd) {
                Ok(fd) => self.ports[family] = Some(BatchedSocket::new(Arc::new(fd), UDP_BATCH_BYTES, true)),
                Err(error) => {
                    tracing::warn!(cause = %error, lane = self.number, "a lane has no source port of its own");
                    self.failed_at = Some(Instant::now());
                }
            }
        }
        self.ports[family].as_mut()
    }
}
