//! Keeps the members' [definitions](crate::definitions) the same.
//!
//! Hosts offer each other a digest: to a random member every second, to a few after a change, and to all after a change of their own.
//! A host with another digest pulls the versions that it lacks. Nothing is pushed, so a change costs only its own size.

mod delivery;
mod lag;
mod lock;
mod pull;
mod puller;
mod server;
mod staging;
mod trials;

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::definition::message::{
    DefinitionMessage, IdSubtree, MAX_REQUESTS, OfferReply, SyncRequest, SyncResponse,
};
use overlay_wire::gossip::GossipMessage;

pub use self::delivery::DeliveryOutcome;
use self::delivery::{DeliveryTracker, PendingAcks};
use self::lock::WriteLock;
use self::puller::PullScheduler;
use self::server::{PullServer, ServedState};
use self::trials::TrialClock;
use super::limiter::{Bucket, Rate};
use super::local::LocalHost;
use super::peer::Peer;
use super::transport::GossipTransport;
use super::trust::TrustState;
use super::view::MemberState;
use crate::definitions::{DefinitionEditor, DefinitionReplica};

/// The number of members that hear of a change at once, or that are consulted before one.
const FAN_OUT: usize = 3;
/// Offers to members that have come up. The regular offer catches the rest.
const GREETING_RATE: Rate = Rate { per_second: 4, burst: 16 };
/// The time after a start in which a change waits for first contact with the members.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(2);
/// The interval at which removals are counted.
pub(super) const COMPACTION_INTERVAL: Duration = Duration::from_secs(600);

/// The budget that a received datagram counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DatagramBudget {
    /// The member's budget for all gossip.
    Gossip,
    /// The transfer's own limits, so that a large transfer never displaces probes.
    Transfer,
}

pub(super) struct DefinitionReplicator {
    pub(super) replica: DefinitionReplica,
    pub(super) editor: DefinitionEditor,
    pub(super) deliveries: DeliveryTracker,
    pub(super) acks: PendingAcks,
    pub(super) lock: WriteLock,
    pub(super) puller: PullScheduler,
    pub(super) trials: TrialClock,
    server: PullServer,
    greeting_budget: Bucket,
    started: Instant,
    /// The next look at the number of removals.
    pub(super) compact_at: Instant,
    /// The generation that the last event reported.
    reported_generation: u64,
}

impl DefinitionReplicator {
    pub(super) fn new(local: Arc<LocalHost>, now: Instant) -> Self {
        Self {
            replica: DefinitionReplica::default(),
            editor: DefinitionEditor::default(),
            deliveries: DeliveryTracker::default(),
            acks: PendingAcks::default(),
            lock: WriteLock::default(),
            puller: PullScheduler::new(local),
            trials: TrialClock::default(),
            server: PullServer::new(now),
            greeting_budget: Bucket::full(GREETING_RATE, now),
            started: now,
            compact_at: now + COMPACTION_INTERVAL,
            reported_generation: 0,
        }
    }

    /// Handles a member's message. [`Self::advance`] must follow.
    pub(super) fn handle_message(
        &mut self,
        transport: &mut GossipTransport,
        trust: &TrustState,
        host: HostId,
        message: DefinitionMessage,
        now: Instant,
    ) -> DatagramBudget {
        match message {
            DefinitionMessage::Offer(digest, reply) => {
                if reply == OfferReply::Offer && digest != self.replica.index().digest(IdSubtree::ROOT) {
                    offer(transport, &self.replica, host, OfferReply::None);
                }
                self.puller.handle_offer(&self.replica, host, digest, reply);
            }
            DefinitionMessage::Receipt(number, ack) => self.deliveries.handle_ack(host, number, ack),
            DefinitionMessage::Requests(nonce, requests) => {
                let served = ServedState { index: self.replica.index(), trials: &self.trials };
                return self.server.respond(transport, served, host, nonce, &requests, now);
            }
            DefinitionMessage::Responses(nonce, responses) => {
                self.handle_times_left(&responses, now);
                return self.puller.handle_responses(&self.replica, trust, host, nonce, responses, now);
            }
            DefinitionMessage::Lock(nonce) if self.replica.signers().contains(host) => {
                self.lock.handle_lock(transport, host, nonce, now);
            }
            DefinitionMessage::Lock(_) => {}
            DefinitionMessage::Queued(nonce) => self.lock.handle_queued(nonce, now),
            DefinitionMessage::Granted(nonce) => self.lock.handle_granted(transport, host, nonce),
            DefinitionMessage::Unlock(nonce) => self.lock.handle_unlock(transport, host, nonce),
        }
        DatagramBudget::Gossip
    }

    /// Does all that is due. Returns whether the definitions have changed since the last call.
    pub(super) fn advance(&mut self, transport: &mut GossipTransport, now: Instant) -> bool {
        if self.lock.is_due(now) {
            let lock_arbiter = self.lock_arbiter(transport, now);
            self.lock.renew(transport, lock_arbiter, now);
        }
        if self.lock.poll_granted(now) {
            self.consult_members(transport);
        }

        self.puller.advance(transport, &mut self.replica, now);
        self.trials.advance(&mut self.replica, now);
        if !self.puller.is_receiving() {
            self.trials.forget_announcements();
        }
        while let Some(merged) = self.puller.poll_merged() {
            self.acks.owe(merged, self.replica.generation());
        }
        self.acks.send_due(transport);
        self.deliveries.advance(transport, &self.replica, now);

        if self.reported_generation == self.replica.generation() {
            return false;
        }
        self.reported_generation = self.replica.generation();
        self.offer_to_some(transport, FAN_OUT, OfferReply::None);
        true
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        [
            self.puller.poll_timeout(),
            self.deliveries.poll_timeout(),
            self.lock.poll_timeout(),
            self.trials.poll_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Compares with one member. A cluster without definitions sends nothing.
    pub(super) fn tick(&mut self, transport: &mut GossipTransport) {
        self.offer_to_some(transport, 1, OfferReply::Offer);

        if self.trials.estimates().next().is_some() {
            for host in random_members(transport, FAN_OUT) {
                self.request_trial_times(transport, host);
            }
        }
    }

    /// Compares with a member that has come up.
    pub(super) fn greet(&mut self, transport: &mut GossipTransport, host: HostId, now: Instant) {
        if transport.peers.get(&host).is_some_and(is_replicating) && self.greeting_budget.take(GREETING_RATE, 1, now) {
            offer(transport, &self.replica, host, OfferReply::Offer);
            self.request_trial_times(transport, host);
        }
    }

    fn request_trial_times(&self, transport: &mut GossipTransport, host: HostId) {
        let requests: Vec<SyncRequest> = self.trials.estimates().take(MAX_REQUESTS).map(SyncRequest::Trial).collect();
        if !requests.is_empty() {
            send(transport, host, DefinitionMessage::Requests(0, requests));
        }
    }

    fn handle_times_left(&mut self, responses: &[(SyncRequest, SyncResponse)], now: Instant) {
        for response in responses {
            let &(SyncRequest::Trial(id), SyncResponse::TimeLeft(Some(left_ms))) = response else { continue };
            let left = Duration::from_millis(left_ms.into());

            self.trials.correct_estimate(id, left, now);
            if self.puller.note_trial_time_known(id) {
                self.trials.handle_announcement(id, left, now);
            }
        }
    }

    pub(super) fn forget(&mut self, host: HostId) {
        self.puller.forget(host);
        self.server.forget(host);
    }

    /// Returns the reachable members that may change definitions, by id.
    pub(super) fn other_authors(&self, transport: &GossipTransport) -> impl Iterator<Item = HostId> {
        self.replica.signers().0.keys().copied().filter(|host| transport.peers.get(host).is_some_and(is_replicating))
    }

    /// Returns the host that grants the write lock, or `None` while it is too early to tell.
    fn lock_arbiter(&self, transport: &GossipTransport, now: Instant) -> Option<HostId> {
        let is_starting = now < self.started + FIRST_CONTACT_TIME;
        if is_starting && transport.peers.values().any(|peer| peer.state == MemberState::New) {
            return None;
        }
        self.other_authors(transport).take(1).chain([transport.host()]).min()
    }

    /// Pulls from the arbiter and some others, so that a change starts from the newest versions. Members without the right are
    /// asked too, because they may have what a lone author has forgotten.
    fn consult_members(&mut self, transport: &mut GossipTransport) {
        let mut members: Vec<HostId> = self.other_authors(transport).take(FAN_OUT).collect();
        members.extend(random_members(transport, FAN_OUT - members.len()));
        self.puller.consult(members);
    }

    fn offer_to_some(&self, transport: &mut GossipTransport, count: usize, reply: OfferReply) {
        if !self.replica.index().is_empty() {
            for host in random_members(transport, count) {
                offer(transport, &self.replica, host, reply);
            }
        }
    }
}

/// Whether a member is reachable, and has a channel.
fn is_replicating(peer: &Peer) -> bool {
    peer.channel.is_some() && peer.state.is_reachable()
}

fn random_members(transport: &mut GossipTransport, count: usize) -> Vec<HostId> {
    transport.random_reachable(count, transport.host())
}

fn offer(transport: &mut GossipTransport, replica: &DefinitionReplica, host: HostId, reply: OfferReply) {
    send(transport, host, DefinitionMessage::Offer(replica.index().digest(IdSubtree::ROOT), reply));
}

fn send(transport: &mut GossipTransport, host: HostId, message: DefinitionMessage) {
    transport.send(host, &GossipMessage::Definitions(message));
}
