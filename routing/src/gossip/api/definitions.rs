//! The driver's interface to the cluster's definitions.
//!
//! A change takes these steps: [`Gossip::request_write_lock`], wait for [`Gossip::may_write`], check the change against
//! [`Gossip::definitions`], [`Gossip::sign_edits`], save, [`Gossip::commit_definitions`], wait for [`Gossip::deliveries`], and
//! [`Gossip::release_write_lock`]. A host makes one change at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::definition::message::DefinitionMessage;
use overlay_wire::definition::{DefinitionId, VersionAuthor};

use crate::definitions::{
    DefinitionEdit, DefinitionEntry, DefinitionSigner, DefinitionSigners, Definitions, EditError, ImportedVersion,
    SignerScope,
};
use crate::gossip::Gossip;
use crate::gossip::replication::{COMPACTION_INTERVAL, DatagramBudget, DeliveryOutcome};
use crate::gossip::view::GossipEvent;

/// The longest that a change waits for members that supply nothing.
const CONSULTATION_TIME: Duration = Duration::from_secs(2);
/// The longest that it waits while versions are arriving.
const CATCH_UP_TIME: Duration = Duration::from_secs(20);

impl Gossip {
    /// Returns the definitions. [`GossipEvent::DefinitionsChanged`] reports their changes.
    #[must_use]
    pub fn definitions(&self) -> &Definitions {
        self.replication.replica.definitions()
    }

    /// Returns a number that grows whenever the definitions have to be saved.
    #[must_use]
    pub fn definitions_generation(&self) -> u64 {
        self.replication.replica.generation()
    }

    /// Sets the wall clock by which trials are shown and the box key ages, in Unix milliseconds. Call it at the start, and whenever it may have jumped.
    pub fn set_wall_clock(&mut self, now_ms: u64, now: Instant) {
        self.transport.box_keys.set_wall_clock(now_ms, now);
        self.replication.trials.set_wall_clock(now_ms, now);
        if self.replication.trials.is_due(&self.replication.replica, now) {
            self.advance_replication(now);
        }
    }

    /// Adds the definitions of an earlier run. Set the membership and the wall clock first.
    pub fn load_definitions(&mut self, saved: &Definitions, now: Instant) {
        self.refresh_signers();
        self.replication.replica.merge(saved.entries().cloned());
        self.advance_replication(now);
    }

    /// Adds the versions of this host's configuration that are new and not [early](ImportedVersion::is_early). It signs them soon after.
    pub fn import_definitions(&mut self, imports: Vec<ImportedVersion>, now_ms: u64, now: Instant) {
        for import in imports {
            self.replication.replica.import(import, now_ms);
        }
        self.advance_replication(now);
    }

    /// Notes that a generation is on disk, so that authors get their acks.
    pub fn handle_definitions_saved(&mut self, generation: u64, now: Instant) {
        self.replication.acks.saved = generation;
        self.advance_replication(now);
    }

    /// Notes that a generation could not be written.
    pub fn handle_definitions_unsaved(&mut self, generation: u64, now: Instant) {
        self.replication.acks.unsaved = generation;
        self.advance_replication(now);
    }

    /// Asks for the write lock, which a change of definitions needs.
    pub fn request_write_lock(&mut self, now: Instant) {
        self.refresh_signers();
        self.replication.lock.request(&mut self.transport, now);
        self.advance_replication(now);
    }

    /// Whether this host holds the write lock, and has the newest versions. This becomes true in time even if no member responds.
    #[must_use]
    pub fn may_write(&self, now: Instant) -> bool {
        let puller = &self.replication.puller;
        let max_wait = if puller.is_receiving() { CATCH_UP_TIME } else { CONSULTATION_TIME };
        self.replication.lock.held_since().is_some_and(|since| !puller.is_consulting() || now >= since + max_wait)
    }

    /// Releases the write lock, or withdraws the request for it.
    pub fn release_write_lock(&mut self) {
        self.replication.lock.release(&mut self.transport);
    }

    /// Makes signed versions of edits, at most one write for each key. They do not count until they are committed.
    ///
    /// # Errors
    /// When this host lacks the permission, an edit is stale, or there is no room.
    pub fn sign_edits(
        &mut self,
        edits: Vec<DefinitionEdit>,
        now_ms: u64,
    ) -> Result<Vec<Arc<DefinitionEntry>>, EditError> {
        self.refresh_signers();
        let author = VersionAuthor { host: self.local.host, name: self.publisher.own().name.clone() };
        let replica = &self.replication.replica;

        let rng = &mut self.transport.rng;
        let versions = self.replication.editor.versions_for(edits, replica.definitions(), &author, now_ms, rng)?;
        replica.sign(versions, self.local.signing_key(), now_ms)
    }

    /// Puts the result of [`Self::sign_edits`] in effect, and offers it to all members.
    pub fn commit_definitions(&mut self, entries: Vec<Arc<DefinitionEntry>>, now: Instant) {
        for entry in &entries {
            self.replication.trials.handle_written(entry, now);
        }
        self.replication.replica.merge(entries);
        self.replication.deliveries.begin(&mut self.transport, now);
        self.advance_replication(now);
    }

    /// Offers the last commit to these members for a few more seconds.
    pub fn offer_definitions_again(&mut self, hosts: impl IntoIterator<Item = HostId>, now: Instant) {
        self.replication.deliveries.resume(hosts, now);
        self.advance_replication(now);
    }

    /// Whether an author waits for this host to save its change.
    #[must_use]
    pub fn owes_receipts(&self) -> bool {
        !self.replication.acks.is_empty()
    }

    /// Returns the outcome of the last commit on each member, once all have responded or a few seconds have passed.
    #[must_use]
    pub fn deliveries(&self) -> Option<BTreeMap<HostId, DeliveryOutcome>> {
        let deliveries = &self.replication.deliveries;
        deliveries
            .is_over()
            .then(|| self.transport.peers.values().map(|peer| (peer.host, deliveries.of(peer))).collect())
    }

    /// Whether definitions are arriving that are not active yet.
    #[must_use]
    pub fn is_receiving_definitions(&self) -> bool {
        self.replication.puller.is_receiving()
    }

    /// Returns the time since which members have offered definitions that this host could not get or accept.
    #[must_use]
    pub fn lacks_definitions_since(&self) -> Option<Instant> {
        self.replication.puller.behind_since()
    }

    /// Returns the versions, in effect or lost, that this host cannot pass on, although a host that could endorse them is there.
    #[must_use]
    pub fn unconfirmed_definitions(&self, now_ms: u64) -> Vec<Arc<DefinitionEntry>> {
        let replica = &self.replication.replica;
        let has_author = replica.signers().contains(self.local.host)
            || self.replication.other_authors(&self.transport).next().is_some();
        if has_author { replica.unconfirmed(now_ms).cloned().collect() } else { Vec::new() }
    }

    /// Drops such versions on this host, which then has those of the other members.
    pub fn discard_unconfirmed(&mut self, keys: &[DefinitionId], now: Instant) {
        for key in keys {
            self.replication.replica.discard_unsigned(key);
        }
        self.advance_replication(now);
    }

    pub(super) fn handle_definition_message(
        &mut self,
        host: HostId,
        message: DefinitionMessage,
        now: Instant,
    ) -> DatagramBudget {
        // The tick does this too, but not for an empty store, and a right that has just been given must not wait for it.
        let replica = &self.replication.replica;
        let is_first_offer =
            replica.is_empty() && matches!(message, DefinitionMessage::Offer(digest, _) if digest != [0; 16]);
        if is_first_offer || self.may_define_services(host) != replica.signers().contains(host) {
            self.refresh_signers();
        }

        let budget = self.replication.handle_message(&mut self.transport, &self.trust, host, message, now);
        self.advance_replication(now);
        budget
    }

    pub(super) fn definitions_tick(&mut self, now: Instant) {
        if !self.replication.replica.is_empty() {
            self.refresh_signers();

            let now_ms = self.trust.unix_now(now).unwrap_or(0).saturating_mul(1000);
            self.replication.replica.endorse(self.local.signing_key(), now_ms);
            self.forget_old_removals(now_ms, now);
            self.replication.tick(&mut self.transport);
        }

        self.replication.puller.retry_failed(&self.transport, now);
        self.advance_replication(now);
    }

    pub(super) fn advance_replication(&mut self, now: Instant) {
        if self.replication.advance(&mut self.transport, now) {
            self.reload_policy();
            self.tables.update_lapsed_grants(self.replication.replica.definitions());
            self.rebuild_tables_if_due(now);
            self.transport.outbox.emit(GossipEvent::DefinitionsChanged);
        }
    }

    pub(super) fn refresh_signers(&mut self) {
        let members = self.transport.peers.values().map(|peer| (peer.host, peer.member.identity));

        let mut signers = DefinitionSigners::default();
        for (host, identity) in members.chain([(self.local.host, self.local.identity.public())]) {
            if self.has_policy_right(host) {
                signers.0.insert(host, DefinitionSigner { identity, scope: SignerScope::Certified });
            } else if self.may_define_services(host) {
                signers.0.insert(host, DefinitionSigner { identity, scope: SignerScope::Configured });
            }
        }
        self.replication.replica.set_signers(signers);
    }

    /// Moves the horizon if there are too many removals. The first author does that, and only while it reaches most members.
    fn forget_old_removals(&mut self, now_ms: u64, now: Instant) {
        if now < self.replication.compact_at {
            return;
        }
        self.replication.compact_at = now + COMPACTION_INTERVAL;

        let peers = &self.transport.peers;
        let reaches_most = 2 * peers.values().filter(|peer| peer.state.is_reachable()).count() >= peers.len();
        let is_first = self.replication.other_authors(&self.transport).all(|other| self.local.host < other);
        let is_up_to_date = !self.is_receiving_definitions() && self.lacks_definitions_since().is_none();

        if reaches_most
            && is_first
            && is_up_to_date
            && let Some(edit) = self.replication.replica.next_horizon(now_ms)
            && let Ok(horizon) = self.sign_edits(vec![edit], now_ms)
        {
            self.replication.replica.move_horizon(horizon, self.local.signing_key(), now_ms);
        }
    }
}
