//! Runs each component at its deadline, and all of them once per protocol period.

use std::time::{Duration, Instant};

use crate::gossip::TICK;
use crate::gossip::{Gossip, detect, indirect_path, paths, punch, spread};

/// If a timer fires this late, the process must have been stalled.
const STALL: Duration = Duration::from_secs(2);

impl Gossip {
    /// Runs whatever is due: first contacts, probe rounds, pushes and, once a second, the protocol period.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.transport.peers.reindex_timers();
        if self.poll_timeout().is_some_and(|due| now.saturating_duration_since(due) > STALL) {
            detect::clear_suspicions(&mut self.transport.peers, now);
            self.transport.peers.reindex_timers();
        }
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        for host in self.transport.peers.due(now) {
            if self.transport.peers.get(&host).is_some_and(|peer| due(peer.probe.map(|probe| probe.deadline))) {
                self.detector.probe_deadline(&mut self.transport, host, now);
            }
            let round =
                self.transport.peers.get(&host).is_some_and(|peer| peer.probe.is_none() && due(peer.verification.next));
            if round {
                if let Some(peer) = self.transport.peers.get_mut(&host) {
                    // Set again when the round fails; cleared for good when the member answers.
                    peer.verification.next = Some(now + TICK);
                }
                self.transport.start_probe(host, now);
            }
            if self.transport.peers.get(&host).is_some_and(|peer| due(peer.contact.next)) {
                self.send_recovery_notices(host, now);
                self.contacts.send_introduce(&mut self.transport, &self.store, host, now);
            }
            if self.transport.peers.get(&host).is_some_and(|peer| due(peer.indirect.next_search)) {
                indirect_path::try_indirect_paths(&mut self.transport, host, self.contacts.unreachable_count(), now);
            }
            punch::handle_timeout(&mut self.transport, &self.reflexive, host, now);
        }
        if due(self.spreader.poll_timeout()) {
            self.spreader.push_tick(&mut self.transport, &self.store, now);
        }
        if due(self.subscriptions.poll_timeout()) {
            self.subscriptions.retry(&mut self.transport, self.tables.labels.own(), now);
        }
        if due(self.pods.poll_timeout()) {
            self.pods.retry(&mut self.transport, now);
        }
        if due(self.documents.poll_timeout()) {
            self.retry_documents(now);
        }
        if due(self.replication.poll_timeout()) {
            self.advance_replication(now);
        }
        if self.next_tick <= now {
            self.tick(now);
        }
        if due(self.verdicts.poll_timeout()) {
            self.verdicts.tick(&mut self.transport, &self.publisher, now);
        }
        self.rebuild_tables_if_due(now);
        self.transport.peers.reindex_timers();
    }

    /// When to call [`Self::handle_timeout`] next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timers = [
            self.transport.peers.next_timer(),
            self.spreader.poll_timeout(),
            self.verdicts.poll_timeout(),
            self.subscriptions.poll_timeout(),
            self.pods.poll_timeout(),
            self.replication.poll_timeout(),
            self.documents.poll_timeout(),
            self.tables.poll_timeout(),
            Some(self.next_tick),
        ];
        timers.into_iter().flatten().min()
    }

    /// When the next protocol period begins.
    #[must_use]
    pub fn next_period(&self) -> Instant {
        self.next_tick
    }

    /// Begins the next protocol period at this time, if not before, so that it can share a wake-up with other timers.
    pub fn advance_next_period(&mut self, at: Instant) {
        self.next_tick = self.next_tick.min(at);
    }

    /// One protocol period.
    fn tick(&mut self, now: Instant) {
        self.next_tick = now + TICK;
        self.box_key_tick(now);
        self.contacts.count_unreachable(&self.transport.peers);
        self.detector.probe_tick(&mut self.transport, now);
        spread::digest_tick(&mut self.transport, &self.store);
        self.verdicts.tick(&mut self.transport, &self.publisher, now);
        self.refresh_cert_statuses(now);
        self.definitions_tick(now);
        self.refresh_sharing(now);
        self.move_displaced_to_documents(now);
        self.pods.tick(&mut self.transport, now);
        self.clock_tick(now);
        self.renewal_tick(now);
        self.recovery_tick(now);
        self.issuer.catch_up_tick(&self.transport.peers, now);
        self.refresh_reflexive(now);
        self.relays_tick(now);
        self.tables.update_silent_gateways(&self.transport.peers, now);
        paths::shared_link_tick(&mut self.transport, &self.links, now);
        self.address_proofs.tick(&mut self.transport, now);
        paths::return_tick(&mut self.transport, now);
        paths::keepalive_tick(&mut self.transport, &self.reflexive, &self.publisher.own().endpoints, now);
    }
}
