//! Sends the WireGuard datagrams of other pairs on, unopened. They pass neither the filter nor the TUN.

use std::sync::atomic::Ordering::Relaxed;

use overlay_wire::relay::RelayHeader;

use super::context::BatchContext;
use super::transmit::Transmitter;
use crate::counters::PathDrop;
use crate::shared::ForwarderState;
use crate::underlay::{OuterDestination, UdpMessage};

pub(super) fn send_on(
    shared: &ForwarderState,
    context: &mut BatchContext<'_>,
    (header, inner): (&RelayHeader, &[u8]),
    message: &UdpMessage,
    out: &mut Transmitter,
) {
    let (relaying, bytes) = (&context.snapshot.relaying, inner.len() as u64);
    let Some((sender, hop, header)) = relaying.table.forward(message.from, header) else {
        return shared.counters.add(PathDrop::RelayRefused, 1);
    };
    if relaying.limit > 0 && !shared.relayed.shares.lock().admit(relaying.limit, sender, bytes, context.now) {
        return shared.counters.add(PathDrop::RelayRate, 1);
    }
    // A full batch is sent at once.
    context.unlock_peer();
    let destination = OuterDestination { to: hop.to, source: hop.source, tos: message.tos };
    if out.relay(&header.emit(), inner, &destination, relaying.sending) {
        shared.relayed.datagrams.fetch_add(1, Relaxed);
        shared.relayed.bytes.fetch_add(bytes, Relaxed);
    } else {
        shared.counters.add(PathDrop::UnderlayFull, 1);
    }
}
