//! Handles records that are published locally or arrive from a member.

use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::HostBody;
use overlay_wire::gossip::{Record, RecordKey, RecordKind, RouteAnnouncement};
use overlay_wire::membership::CaId;
use overlay_wire::membership::authority::KEYS_SHARD;
use overlay_wire::release::is_too_old;

use crate::gossip::config::{GossipError, OwnHost};
use crate::gossip::documents::document_key;
use crate::gossip::publish::ReturnedRecordAction;
use crate::gossip::store::{MergeOutcome, RecordFreshness, RecordStore};
use crate::gossip::validation::is_valid_body;
use crate::gossip::verdicts::needs_verdict;
use crate::gossip::view::GossipEvent;
use crate::gossip::{Gossip, membership, paths, punch, sources};
use crate::rib::ForeignPrefixes;

/// The delay before members are asked about a new record, which gives its push time to arrive.
const FIRST_QUERY_DELAY: Duration = Duration::from_millis(100);

impl Gossip {
    /// Replaces the foreign peers' prefixes.
    pub fn set_foreign(&mut self, foreign: Vec<ForeignPrefixes>, _now: Instant) {
        self.tables.set_foreign(foreign);
        self.rebuild_tables();
    }

    /// Replaces this host's description of itself, and publishes it if it changed.
    ///
    /// # Errors
    /// When the record does not fit. Nothing changes in that case.
    pub fn set_own_host(&mut self, own: OwnHost, now: Instant) -> Result<(), GossipError> {
        let body = self.host_body(&own)?;
        self.transport.relaying.features = own.features;
        self.publisher.set_own(own);
        self.tables.invalidate();
        self.publish(self.local.key(RecordKind::HOST), body, now);
        self.rebuild_tables();
        Ok(())
    }

    /// Replaces the announced prefixes, and publishes them if they changed.
    ///
    /// # Errors
    /// When there are more than 46. Nothing changes in that case.
    pub fn announce(&mut self, routes: Vec<RouteAnnouncement>, now: Instant) -> Result<(), GossipError> {
        let body = self.publisher.announce(routes)?;
        self.tables.invalidate();
        self.publish(self.local.key(RecordKind::ROUTES), body, now);
        self.rebuild_tables();
        Ok(())
    }

    pub(in crate::gossip) fn host_body(&self, own: &OwnHost) -> Result<Vec<u8>, GossipError> {
        self.publisher.host_body(own, &self.reflexive, self.trust.certificate())
    }

    /// Republishes the HOST record, leaving out the externally observed addresses if they make it too large.
    pub(super) fn publish_host(&mut self, now: Instant) {
        if let Ok(body) = self.host_body(self.publisher.own()) {
            self.publish(self.local.key(RecordKind::HOST), body, now);
        }
    }

    /// Publishes a record of ours when its body differs from what is published.
    pub(in crate::gossip) fn publish(&mut self, key: RecordKey, body: Vec<u8>, now: Instant) {
        let Some(version) = self.publisher.publish(&mut self.store, key, body) else { return };
        if needs_verdict(key.kind) {
            self.verdicts.restart(&mut self.transport.peers, version, now);
            self.next_tick = self.next_tick.min(now + FIRST_QUERY_DELAY);
        }
        self.tables.record_changed(key.kind);
        self.spread(key, now);
    }

    /// Publishes the shards of one kind, and withdraws those from the end of `bodies` up to `max_shards`.
    pub(super) fn replace_shards(&mut self, kind: RecordKind, bodies: Vec<Vec<u8>>, max_shards: usize, now: Instant) {
        let used = bodies.len() as u16;
        for (shard, body) in (0..).zip(bodies) {
            self.publish(RecordKey { shard, ..self.local.key(kind) }, body, now);
        }
        for shard in used..max_shards as u16 {
            let key = RecordKey { shard, ..self.local.key(kind) };
            if self.store.get(&key).is_some_and(|held| !held.is_withdrawal()) {
                self.publish(key, Vec::new(), now);
            }
        }
    }

    /// Queues a stored record for pushing and reports it.
    pub(super) fn spread(&mut self, key: RecordKey, now: Instant) {
        self.spreader.queue(key, self.transport.peers.len(), now);
        self.transport.outbox.emit(GossipEvent::RecordChanged { key });
    }

    /// Accepts a record from the network if it is valid and newer.
    pub(in crate::gossip) fn accept_record(&mut self, record: Record, now: Instant) {
        if record.key.owner == self.local.host {
            self.own_record_came_back(record, now);
            return;
        }
        if record.key.kind == RecordKind::AUTHORITY {
            self.accept_authority(record, now);
            return;
        }
        let Some(peer) = self.transport.peers.get(&record.key.owner) else {
            if record.key.kind != RecordKind::CERTIFICATE || !self.admit_by_certificate(record, now) {
                self.transport.outbox.counters.records_refused += 1;
            }
            return;
        };
        match self.store.freshness(&record) {
            RecordFreshness::Newer => {}
            RecordFreshness::Same => return self.spreader.pushed_by_others(&record.key),
            RecordFreshness::Older => return,
        }
        let signed = record.signed_bytes(&self.local.cluster);
        if !is_valid_body(&record)
            || !self.trust.is_acceptable_certificate(peer, &record)
            || peer.member.identity.verify(&signed, &record.signature).is_err()
        {
            self.transport.outbox.counters.records_refused += 1;
            return;
        }
        let key = record.key;
        let is_host = record.key.kind == RecordKind::HOST;
        if is_host && paths::contact_new_addresses(&mut self.transport.peers, &record, now) {
            self.transport.peers.get_mut(&key.owner).into_iter().for_each(|peer| punch::search_again(peer, now));
        }
        let run = |store: &RecordStore| is_host.then(|| store.host_body(key.owner)).flatten().map(|body| body.box_key);
        let run_before = run(&self.store);
        if !self.merge(record) {
            return;
        }
        let mut is_same_run = false;
        if is_host {
            let body = self.admit_release(key.owner);
            is_same_run = self.transport.adopt_replaced_box_key(key.owner, body.as_ref(), now);
            self.transport.renew_channel(key.owner, body, now);
            membership::contact_new_member(&mut self.transport.peers, key.owner, now);
        }
        if !is_same_run && run_before.is_some() && run_before != run(&self.store) {
            self.renew_subscriptions(key.owner, now);
            self.pods.handle_restart(&mut self.transport, &self.store, key.owner, now);
        }
        self.note_membership_record(key, now);
        self.tables.record_changed(key.kind);
        self.spread(key, now);
    }

    /// Returns a member's HOST body, unless its release is too old. The record stays in the store, so that all digests agree.
    fn admit_release(&mut self, host: HostId) -> Option<HostBody> {
        let mut body = self.store.host_body(host);
        let refused = body.take_if(|body| is_too_old(&body.software));
        self.transport.peers.get_mut(&host)?.refused_release = refused.map(|body| body.software);
        body
    }

    /// Accepts a record of an authority or of the recovery key. Even one that the store does not keep may settle something for good.
    pub(super) fn accept_authority(&mut self, record: Record, now: Instant) {
        let key = record.key;
        if self.trust.recovery().has_pinned(CaId(key.owner.0)) {
            self.accept_recovery(record.clone(), now);
            // A thief can pass an authority's key off as a recovery key, and the reverse. Neither may silence the other.
            if !self.trust.authorities().any(|authority| authority == key.owner) {
                return;
            }
        }
        let freshness = self.store.freshness(&record);
        if freshness == RecordFreshness::Same {
            return self.spreader.pushed_by_others(&key);
        }

        let is_accepted = if key.shard == KEYS_SHARD {
            self.trust.handle_statement(record)
        } else {
            let is_genuine = self.trust.handle_exclusions(&record);
            if is_genuine && self.merge(record) {
                self.spread(key, now);
            }
            is_genuine
        };
        if is_accepted {
            self.refresh_trust(now);
        } else if freshness == RecordFreshness::Newer {
            self.transport.outbox.counters.records_refused += 1;
        }
    }

    /// Merges a verified record and reports an equivocation. Returns whether the record was stored.
    fn merge(&mut self, record: Record) -> bool {
        let (key, version) = (record.key, record.version);
        match self.store.merge(record) {
            MergeOutcome::Stored => true,
            MergeOutcome::Ignored => false,
            MergeOutcome::Equivocation { stored } => {
                self.transport.outbox.emit(GossipEvent::Equivocation { key, version });
                stored
            }
        }
    }

    /// Handles a record of ours that came from the network. One that we do not hold is from an earlier run, so our
    /// versions continue above it.
    fn own_record_came_back(&mut self, record: Record, now: Instant) {
        let key = record.key;

        // Sites are planned apart, so their first document comes late. A withdrawal meanwhile would cut this host's proxy off.
        if key == document_key(key.owner, RecordKind::SITES) && !self.shards.contains_key(&RecordKind::SITES) {
            return;
        }

        match self.publisher.handle_returned(&mut self.store, &mut self.transport.outbox, record, now) {
            ReturnedRecordAction::Done => {}
            ReturnedRecordAction::Restored => {
                self.note_membership_record(key, now);
                self.transport.outbox.emit(GossipEvent::RecordChanged { key });
            }
            ReturnedRecordAction::Overrule(body) => self.publish(key, body, now),
        }
    }

    /// Rebuilds stale tables, unless the pause after the last rebuild is still running.
    pub(super) fn rebuild_tables_if_due(&mut self, now: Instant) {
        if self.tables.take_rebuild_slot(self.transport.peers.len(), now) {
            self.rebuild_tables();
        }
    }

    /// Rebuilds stale tables now.
    pub(in crate::gossip) fn rebuild_tables(&mut self) {
        let (sources, outbox) = sources::split(&mut self.transport, &self.store, &self.publisher, &self.trust);
        if self.tables.rebuild(sources, outbox) {
            self.pods.refresh_nodes(sources, self.tables.rib(), outbox);
            self.refresh_published();
            self.sharing.is_stale = true;
        }
    }

    /// Adopts the endpoints that members publish, except those inside the overlay: a tunnel must not run through
    /// itself.
    fn refresh_published(&mut self) {
        let rib = self.tables.rib();
        for peer in self.transport.peers.values_mut() {
            let body = self.store.host_body(peer.host);
            let endpoints = body.map(|body| body.endpoints).unwrap_or_default();
            peer.published = endpoints
                .into_iter()
                .filter(|endpoint| {
                    let ip = endpoint.ip();
                    !ip.is_unspecified() && !ip.is_multicast() && !rib.is_in_subnet(ip)
                })
                .collect();
        }
        self.transport.refresh_endpoints();
    }
}
