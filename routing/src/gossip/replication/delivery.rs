//! Acknowledgements: an author learns which members have stored its change, and a member confirms once it has written its disk.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::definition::message::{DefinitionMessage, OfferAck, OfferReply};
use rand_core::Rng as _;

use super::puller::MergedOffer;
use super::{is_replicating, offer, send};
use crate::definitions::DefinitionReplica;
use crate::gossip::peer::Peer;
use crate::gossip::transport::GossipTransport;

/// The time for which an author asks for acks. Regular comparisons do the rest.
const DELIVERY_TIME: Duration = Duration::from_secs(3);
/// The pause between two batches of offers.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Offers in one batch, so that the requests of a large cluster do not arrive all at once.
const BATCH_SIZE: usize = 128;

/// The outcome of this host's last change on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// The member has responded.
    Confirmed(OfferAck),
    /// It seems reachable, but has not responded.
    Unconfirmed,
    /// It is not reachable.
    Unreachable,
}

/// The author's side.
#[derive(Default)]
pub(in crate::gossip) struct DeliveryTracker {
    number: u64,
    acks: BTreeMap<HostId, OfferAck>,
    /// The members that have yet to confirm, in the order of their next offer.
    pending: VecDeque<HostId>,
    next_batch: Option<Instant>,
    deadline: Option<Instant>,
}

impl DeliveryTracker {
    pub(in crate::gossip) fn begin(&mut self, transport: &mut GossipTransport, now: Instant) {
        *self = Self {
            number: transport.rng.next_u64(),
            acks: BTreeMap::new(),
            pending: transport.peers.values().filter(|peer| is_replicating(peer)).map(|peer| peer.host).collect(),
            next_batch: Some(now),
            deadline: Some(now + DELIVERY_TIME),
        };
    }

    pub(in crate::gossip) fn resume(&mut self, hosts: impl IntoIterator<Item = HostId>, now: Instant) {
        self.pending = hosts.into_iter().filter(|host| !self.acks.contains_key(host)).collect();
        self.next_batch = Some(now);
        self.deadline = Some(now + DELIVERY_TIME);
    }

    pub(in crate::gossip) fn is_over(&self) -> bool {
        self.pending.is_empty()
    }

    pub(in crate::gossip) fn of(&self, peer: &Peer) -> DeliveryOutcome {
        match self.acks.get(&peer.host) {
            Some(ack) => DeliveryOutcome::Confirmed(*ack),
            None if !peer.state.is_reachable() => DeliveryOutcome::Unreachable,
            None => DeliveryOutcome::Unconfirmed,
        }
    }

    pub(super) fn handle_ack(&mut self, host: HostId, number: u64, ack: OfferAck) {
        if number != self.number {
            return;
        }

        self.acks.insert(host, ack);
        // A member that refuses may be about to learn of this host's right.
        if ack != OfferAck::Refused {
            self.pending.retain(|pending| *pending != host);
        }
    }

    pub(super) fn advance(&mut self, transport: &mut GossipTransport, replica: &DefinitionReplica, now: Instant) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.pending.clear();
        }
        self.pending.retain(|host| transport.peers.get(host).is_some_and(is_replicating));

        let count = self.pending.len().min(BATCH_SIZE);
        for host in self.pending.range(..count) {
            offer(transport, replica, *host, OfferReply::Receipt(self.number));
        }
        self.pending.rotate_left(count);
        self.next_batch = Some(now + BATCH_INTERVAL);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        if self.is_over() { None } else { self.next_batch }
    }
}

/// The member's side.
#[derive(Default)]
pub(in crate::gossip) struct PendingAcks {
    owed: BTreeMap<HostId, PendingAck>,
    /// The newest generation on disk.
    pub(in crate::gossip) saved: u64,
    /// The newest generation that could not be written.
    pub(in crate::gossip) unsaved: u64,
}

struct PendingAck {
    merged: MergedOffer,
    /// The generation that has to be on disk.
    generation: u64,
}

impl PendingAcks {
    pub(in crate::gossip) fn is_empty(&self) -> bool {
        self.owed.is_empty()
    }

    pub(super) fn owe(&mut self, merged: MergedOffer, generation: u64) {
        // A repeated offer must not postpone its ack.
        if self.owed.get(&merged.host).is_none_or(|owed| owed.merged.number != merged.number) {
            self.owed.insert(merged.host, PendingAck { merged, generation });
        }
    }

    pub(super) fn send_due(&mut self, transport: &mut GossipTransport) {
        self.owed.retain(|host, owed| {
            let ack = if owed.merged.has_refused {
                OfferAck::Refused
            } else if owed.generation <= self.saved {
                OfferAck::Saved
            } else if owed.generation <= self.unsaved {
                OfferAck::Unsaved
            } else {
                return true;
            };

            send(transport, *host, DefinitionMessage::Receipt(owed.merged.number, ack));
            false
        });
    }
}
