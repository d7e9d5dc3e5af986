//! Tracks containers that open flows to peers, so that their labels can arrive with the first packet.
//!
//! This is active only if the policy uses labels. A small cache keeps a pair from being recorded twice under one
//! revision of the tables. A pair that is recorded twice anyway is still sent only once.

use std::net::IpAddr;

use overlay_wire::PeerIndex;

const SLOTS: usize = 64;
/// Pairs noted between two calls of [`LabelIntroductions::take`].
const MAX_PENDING: usize = 32;

type ContainerAndPeer = (IpAddr, PeerIndex);

/// The pairs of container and peer that have not been taken yet.
#[derive(Debug)]
pub(crate) struct LabelIntroductions {
    cache: [Option<(ContainerAndPeer, u64)>; SLOTS],
    pending: Vec<ContainerAndPeer>,
}

impl LabelIntroductions {
    pub(crate) fn new() -> Self {
        Self { cache: [None; SLOTS], pending: Vec::new() }
    }

    /// A flow from `source` to `peer` was allowed under the tables of this revision.
    pub(crate) fn note(&mut self, source: IpAddr, peer: PeerIndex, revision: u64) {
        let low = match source {
            IpAddr::V4(v4) => u32::from(v4),
            IpAddr::V6(v6) => u128::from(v6) as u32,
        };
        let slot = (low ^ peer.0.wrapping_mul(0x9e37_79b9)) as usize % SLOTS;
        let noted = Some(((source, peer), revision));
        if self.cache[slot] != noted && self.pending.len() < MAX_PENDING {
            self.cache[slot] = noted;
            self.pending.push((source, peer));
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn take(&mut self) -> Vec<ContainerAndPeer> {
        std::mem::take(&mut self.pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_is_told_once_for_each_revision_and_never_too_many() {
        let mut introductions = LabelIntroductions::new();
        let source = IpAddr::from([10, 42, 1, 5]);
        for _ in 0..3 {
            introductions.note(source, PeerIndex(1), 7);
        }
        assert_eq!(introductions.take(), [(source, PeerIndex(1))]);
        introductions.note(source, PeerIndex(1), 7);
        assert!(introductions.is_empty());
        introductions.note(source, PeerIndex(1), 8);
        introductions.note(source, PeerIndex(2), 8);
        assert_eq!(introductions.take().len(), 2);
        (0..200u8).for_each(|n| introductions.note(IpAddr::from([10, 42, 3, n]), PeerIndex(1), 8));
        assert_eq!(introductions.take().len(), MAX_PENDING);
    }
}
