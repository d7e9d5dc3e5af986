//! The proofs of WireGuard keys, and the steps in replacing this host's box key.

use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::RecordKind;

use crate::gossip::box_keys::{OVERLAP, ReplacementStage};
use crate::gossip::pair::PairChannel;
use crate::gossip::replacement::{self, SETTLE_TIME};
use crate::gossip::{Gossip, GossipEvent};

impl Gossip {
    /// Sets the secret of this host's WireGuard key. Without it, this host neither proves its own key nor checks the members' proofs.
    pub fn set_wireguard_secret(&mut self, secret: [u8; 32]) {
        self.transport.wireguard_keys.set_own_secret(secret.into());
    }

    /// Whether a member has proven that it holds the WireGuard key in its HOST record.
    #[must_use]
    pub fn has_proven_key(&self, member: HostId) -> bool {
        self.transport.wireguard_keys.proven(member).is_some()
    }

    /// Whether packets to a member must take WireGuard while the box key is replaced, even those of flows in the kernel.
    #[must_use]
    pub fn pauses_plain(&self, member: HostId) -> bool {
        self.transport.peers.get(&member).is_some_and(|peer| replacement::pauses_plain(&self.transport, peer))
    }

    /// Keeps the present box key for two minutes, because a successor has only that one. Call it before each [`Self::save`].
    pub fn hold_box_key(&mut self, now: Instant) {
        self.transport.box_keys.hold(now);
        match self.transport.box_keys.stage {
            ReplacementStage::Steady => {}
            ReplacementStage::Preparing { .. } => replacement::end_replacement(&mut self.transport, now),
            ReplacementStage::Overlap { until, .. } => self.end_overlap(until, now),
        }
    }

    /// Advances the replacement of the box key.
    pub(super) fn box_key_tick(&mut self, now: Instant) {
        match self.transport.box_keys.stage {
            ReplacementStage::Steady => replacement::prepare_if_due(&mut self.transport, now),
            ReplacementStage::Preparing { until, .. } if until <= now => self.publish_box_key(now),
            ReplacementStage::Preparing { .. } => {}
            ReplacementStage::Overlap { until, .. } if until <= now => self.end_overlap(until, now),
            ReplacementStage::Overlap { until, .. } => {
                let has_settled = |pair: &PairChannel| pair.confirmed().is_some_and(|at| at + SETTLE_TIME <= now);
                let settled = replacement::members_with(&self.transport, has_settled);
                self.switch_box_key(&settled, until);
                self.announce_box_key(now);
            }
        }
        replacement::remove_expired_keys(&mut self.transport, now);
    }

    fn publish_box_key(&mut self, now: Instant) {
        self.transport.box_keys.begin_overlap(now + OVERLAP, now);
        self.publisher.set_box_key(self.transport.box_keys.current.public);
        self.publish_host(now);
        self.announce_box_key(now);
    }

    fn announce_box_key(&mut self, now: Instant) {
        if let Some(record) = self.store.get(&self.local.key(RecordKind::HOST)) {
            replacement::announce(&mut self.transport, record, now);
        }
    }

    /// Changes to the new box key for the remaining members. They learn it from a first contact, or from other members.
    fn end_overlap(&mut self, until: Instant, now: Instant) {
        let remaining = replacement::members_with(&self.transport, PairChannel::has_next);
        self.switch_box_key(&remaining, until);
        replacement::end_replacement(&mut self.transport, now);
    }

    fn switch_box_key(&mut self, members: &[HostId], until: Instant) {
        for &host in members {
            replacement::switch_to_new_key(&mut self.transport, host, until);
        }
        if !members.is_empty() {
            self.transport.outbox.emit(GossipEvent::ChannelsChanged);
        }
    }
}
