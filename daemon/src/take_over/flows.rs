//! Copies the flow tables while packets pass: everything first, and then what has changed, until little is left for the switch.

use std::time::Instant;

use overlay_dataplane::learned::LearnedStats;
use overlay_forwarder::peers::TunnelPeerKind;

use super::link::{FlowTableKind, HandOverError, HandOverFrame, HandOverLink, STEP_WITHIN};
use super::message::HandOverMessage;
use crate::kubernetes::SavedPod;
use crate::state::packet_path::PacketPath;

/// The size at which a frame of flows is sent. The successor inserts one while the predecessor gathers the next.
const FRAME_BYTES: usize = 32 << 10;
/// The most learned names that are sent while no packet passes. A larger table follows just after the switch.
pub(super) const MAX_NAMES_AT_SWITCH: usize = 1000;

/// The predecessor's side. Dropping it gives the copy up.
pub(super) struct FlowCopy<'a> {
    path: &'a PacketPath,
    /// The state of the learned names when they were last sent.
    names: LearnedStats,
}

impl<'a> FlowCopy<'a> {
    pub(super) fn begin(path: &'a PacketPath) -> Self {
        path.conntrack.begin_copy();
        path.shared.translator.begin_copy();
        Self { path, names: LearnedStats::default() }
    }

    /// Sends what has changed. Learned names wait for the next call if there are more than `most_names`.
    pub(super) fn send(&mut self, link: &HandOverLink, most_names: usize) -> Result<(), HandOverError> {
        let (shared, now) = (&self.path.shared, Instant::now());
        send_table(link, FlowTableKind::Filter, |write| self.path.conntrack.take_changes(now, write))?;
        send_table(link, FlowTableKind::Services, |write| shared.translator.take_changes(now, write))?;
        let names = shared.learned.stats();
        if names != self.names && names.entries <= most_names {
            self.names = names;
            link.send(&HandOverMessage::Names(SavedPod::all_of(&shared.learned)))?;
        }
        let snapshot = shared.snapshot.load();
        let numbered = snapshot
            .peers
            .iter()
            .filter(|it| it.gre.sequence && matches!(it.peer.kind, TunnelPeerKind::ForeignPlain(..)));
        link.send(&HandOverMessage::FlowsEnd(
            numbered.map(|it| (it.peer.receiver, it.peer.state.lock().gre_sequence)).collect(),
        ))
    }
}

impl Drop for FlowCopy<'_> {
    fn drop(&mut self) {
        self.path.conntrack.end_copy();
        self.path.shared.translator.end_copy();
    }
}

fn send_table(
    link: &HandOverLink,
    table: FlowTableKind,
    take: impl FnOnce(&mut dyn FnMut(&[u8])),
) -> Result<(), HandOverError> {
    let (mut frame, mut outcome) = (Vec::with_capacity(2 * FRAME_BYTES), Ok(()));
    take(&mut |flows| {
        frame.extend_from_slice(flows);
        if frame.len() >= FRAME_BYTES {
            outcome = std::mem::replace(&mut outcome, Ok(())).and_then(|()| link.send_flows(table, &frame));
            frame.clear();
        }
    });
    outcome.and_then(|()| if frame.is_empty() { Ok(()) } else { link.send_flows(table, &frame) })
}

/// The outcome of one round at the successor.
#[derive(Debug, Default)]
pub(super) struct CopyRound {
    pub(super) bytes: usize,
    /// Flows that had no room.
    pub(super) refused: usize,
    /// The next GRE sequence numbers, by the predecessor's receiver index.
    pub(super) sequences: Vec<(u32, u32)>,
}

/// Applies one round of the predecessor's flows.
pub(super) fn receive(link: &HandOverLink, path: &PacketPath) -> Result<CopyRound, HandOverError> {
    let (mut round, mut service_flows) = (CopyRound::default(), Vec::new());
    loop {
        match link.receive(STEP_WITHIN)? {
            HandOverFrame::Flows(table, flows) => {
                round.bytes += flows.len();
                match table {
                    FlowTableKind::Filter => round.refused += path.conntrack.apply_changes(&flows, Instant::now()),
                    FlowTableKind::Services => service_flows.extend_from_slice(&flows),
                }
            }
            HandOverFrame::Message(HandOverMessage::Names(pods)) => {
                path.shared.learned.merge(pods.into_iter().map(SavedPod::into_entries).collect());
            }
            HandOverFrame::Message(HandOverMessage::FlowsEnd(sequences)) => {
                round.refused += path.shared.translator.apply_changes(&service_flows, Instant::now());
                return Ok(CopyRound { sequences, ..round });
            }
            HandOverFrame::Message(_) | HandOverFrame::Descriptors(_) => {
                return Err(HandOverError::unexpected_message());
            }
        }
    }
}
