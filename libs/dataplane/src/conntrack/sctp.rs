//! Follows an SCTP association by the first chunk of each packet (RFC 9260, sections 5, 8.5 and 9).
//!
//! An INIT begins one. A further path of a multi-homed association begins with a HEARTBEAT, and gets a flow only if the filter allows
//! both directions. Otherwise the far end of an association that a policy has cut could open it again.

use overlay_wire::packet::SctpHeader;

use super::tcp::{FlowDirection, TCP_BYTES};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SctpState {
    /// The handshake is in progress.
    Opening = 1,
    /// The handshake is complete.
    Established = 2,
    /// It was aborted or shut down.
    Closed = 3,
}

/// The verification tag that each of the two ends sends; 0 until it is seen.
pub(crate) type VerificationTags = [u32; 2];

/// The tracked state of an association.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SctpTrack {
    pub(crate) state: SctpState,
    tags: VerificationTags,
}

/// Whether the sender of a packet has the association. The other chunks are also sent by an end that keeps no state.
pub(crate) fn is_associated(sctp: &SctpHeader) -> bool {
    !sctp.is_last() && !matches!(sctp.chunk, SctpHeader::INIT | SctpHeader::INIT_ACK | SctpHeader::ERROR)
}

/// Notes the tag of a packet from end 0 or 1, and returns whether the packet ends the association. Its receiver ignores one with
/// a wrong tag, so that ends nothing here either.
pub(crate) fn ends_association(tags: &mut VerificationTags, sctp: &SctpHeader, from: usize) -> bool {
    if is_associated(sctp) {
        tags[from] = sctp.tag;
    }
    let expected = tags[if sctp.chunk_flags & SctpHeader::REFLECTED == 0 { from } else { 1 - from }];
    sctp.is_last() && (expected == 0 || expected == sctp.tag)
}

impl SctpTrack {
    pub(crate) fn new(state: SctpState) -> Self {
        Self { state, tags: [0; 2] }
    }

    pub(crate) fn packet(&mut self, sctp: &SctpHeader, direction: FlowDirection) {
        if ends_association(&mut self.tags, sctp, direction as usize) {
            self.state = SctpState::Closed;
        } else if self.state == SctpState::Opening && direction == FlowDirection::Reply && is_associated(sctp) {
            self.state = SctpState::Established;
        }
    }

    /// The saved form, which takes the place of TCP's.
    pub(super) fn emit(&self) -> [u8; TCP_BYTES] {
        let mut bytes = [0; TCP_BYTES];
        bytes[0] = self.state as u8;
        bytes[1..5].copy_from_slice(&self.tags[0].to_be_bytes());
        bytes[5..9].copy_from_slice(&self.tags[1].to_be_bytes());
        bytes
    }

    /// Reads the saved form; `None` for a flow that was saved without its state.
    pub(super) fn parse(bytes: &[u8; TCP_BYTES]) -> Option<Self> {
        let [state, a, b, c, d, e, f, g, h, ..] = *bytes;
        let state = [SctpState::Opening, SctpState::Established, SctpState::Closed]
            .into_iter()
            .find(|it| *it as u8 == state)?;
        Some(Self { state, tags: [[a, b, c, d], [e, f, g, h]].map(u32::from_be_bytes) })
    }
}
