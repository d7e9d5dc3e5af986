//! Moves a run to another process, so that the members see no restart.
//!
//! The predecessor goes on gossiping while its successor prepares, and saves its state several times. The successor loads each, and
//! sends nothing before the last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use overlay_wire::gossip::RecordKey;
use overlay_wire::gossip::chunks::ChunkPlacement;
use overlay_wire::gossip::document::ShardLimits;
use overlay_wire::gossip::{IdentitiesBody, NamesBody, Record, RecordKind};
use rand_chacha::ChaCha20Rng;
use rand_core::SeedableRng as _;

use crate::definitions::Definitions;
use crate::gossip::config::{GossipConfig, GossipError};
use crate::gossip::documents::document_key;
use crate::gossip::indirect_state::IndirectPath;
use crate::gossip::peer::{LossHistory, Peer};
use crate::gossip::reflexive::ReflexiveAddresses;
use crate::gossip::saved::{Base64Blob, COUNTER_MARGIN, SavedDocument, SavedGossip, SavedMember, SentRecords, before};
use crate::gossip::store::{decode_records, encode_records};
use crate::gossip::view::{CertificateStatus, MemberState, SharingMode};
use crate::gossip::{Gossip, punch};

impl Gossip {
    /// Saves this run for a successor. Records and documents that `sent` already has are left out. Call
    /// [`Self::hold_box_key`] first.
    pub fn save(&self, sent: &mut SentRecords, now: Instant) -> SavedGossip {
        let generation = self.definitions_generation();
        let has_updates = generation > sent.definitions_generation.max(self.replication.acks.saved);
        sent.definitions_generation = generation;

        let mut records = Vec::new();
        for record in self.store.iter().filter(|it| sent.records.insert(it.key, it.version) != Some(it.version)) {
            record.encode(&mut records);
        }
        let document = |shards: &[Record]| {
            let Record { key, version, .. } = *shards.first()?;
            let bodies = || shards.iter().map(|shard| Base64Blob(shard.body.clone())).collect();
            (sent.documents.insert((key.owner, key.kind), version) != Some(version)).then(|| SavedDocument {
                owner: key.owner,
                kind: key.kind.0,
                first: key.shard,
                bodies: bodies(),
            })
        };
        SavedGossip {
            boot_epoch: self.local.boot_epoch,
            box_secret: self.transport.box_keys.current.secret.to_bytes(),
            box_key_age: Some(self.transport.box_keys.age(now)),
            next_version: self.publisher.next_version(),
            sequence: self.transport.highest_sequence(),
            introduce_counter: self.contacts.introduce_counter,
            records: Base64Blob(records),
            decisions: Base64Blob(encode_records(&self.trust.save())),
            definitions: has_updates.then(|| Base64Blob(self.definitions().encode(&self.local.cluster))),
            documents: self.store.documents().filter_map(document).collect(),
            members: self.transport.peers.values().map(|peer| self.save_member(peer, now)).collect(),
            reflexive: self.reflexive.save(now),
            shares_on_request: self.sharing.current == SharingMode::OnRequest,
            label_subscriptions: self.subscriptions.save(),
            pods: self.pods.save(),
        }
    }

    /// Like [`Self::new`], with the keys and the boot epoch of a saved run. Set the membership next, and then call [`Self::load`].
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn succeed(
        config: GossipConfig,
        seed: [u8; 32],
        now: Instant,
        saved: &SavedGossip,
    ) -> Result<Self, GossipError> {
        Self::start(config, (saved.boot_epoch, saved.box_secret.into()), ChaCha20Rng::from_seed(seed), now, |gossip| {
            gossip.transport.box_keys.inherit_age(saved.box_key_age, now);
            gossip.publisher.continue_from(saved.first_version());
            gossip.transport.continue_from(saved.sequence.saturating_add(COUNTER_MARGIN));
            gossip.contacts.introduce_counter = saved.introduce_counter.saturating_add(COUNTER_MARGIN);
            gossip.subscriptions.continue_from(saved.label_subscriptions.version.saturating_add(COUNTER_MARGIN));
            gossip.pods.continue_from(&saved.pods);
            gossip.reflexive = ReflexiveAddresses::load(&saved.reflexive, now);
            if saved.shares_on_request {
                gossip.sharing.current = SharingMode::OnRequest;
            }
        })
    }

    /// Takes in what the predecessor has saved. Changes of members cause no events, so rebuild whatever depends on them.
    pub fn load(&mut self, saved: SavedGossip, now: Instant) {
        let decisions = decode_records(&saved.decisions.0);
        self.trust.load(&decisions);
        self.refresh_trust(now);

        let records = decode_records(&saved.records.0).into_iter();
        let (own, others): (Vec<_>, Vec<_>) = records.partition(|record| record.key.owner == self.local.host);
        let hosts: Vec<Record> = others.iter().filter(|record| record.key.kind == RecordKind::HOST).cloned().collect();
        self.remember(others, now);
        self.trust.load_history(&decisions);
        hosts.into_iter().for_each(|record| self.accept_record(record, now));
        own.into_iter().for_each(|record| self.publisher.adopt(&mut self.store, record));
        for SavedDocument { owner, kind, first, bodies } in saved.documents {
            let (key, bodies): (_, Vec<_>) =
                (document_key(owner, RecordKind(kind)), bodies.into_iter().map(|body| body.0).collect());
            // It may be an older version, which stays active until the newest is complete.
            self.store.set_document(key, first, bodies.clone());
            self.documents.handle_record(&mut self.transport, &mut self.store, key, &bodies, now);
            self.document_changed(key);
        }
        self.adopt_shards();
        self.withdraw_retired_records(now);
        // The predecessor has spread the others' records.
        self.spreader.retain_own_pushes(self.local.host);

        saved.members.iter().for_each(|member| self.load_member(member, now));
        self.refresh_cert_statuses(now);
        self.tables.update_silent_gateways(&self.transport.peers, now);
        self.tables.invalidate();
        self.rebuild_tables();
        for SavedMember { host, labels, .. } in saved.members {
            let mut entries: BTreeMap<_, _> =
                self.tables.labels.received_from(host).map(|(at, _)| (at, None)).collect();
            entries.extend(labels.into_iter().map(|(address, labels)| (address, Some(labels))));
            if !entries.is_empty() {
                self.receive_labels(host, entries);
            }
        }
        self.subscriptions.load(saved.label_subscriptions, now);
        self.pods.load(saved.pods, &mut self.transport.outbox, now);
        if let Some(Ok(definitions)) = saved.definitions.map(|blob| Definitions::decode(&blob.0, &self.local.cluster)) {
            self.load_definitions(&definitions, now);
        }
        self.transport.peers.reindex_timers();
    }

    /// Withdraws the predecessor's records of retired kinds. Members would ask in vain for the chunks of their documents.
    fn withdraw_retired_records(&mut self, now: Instant) {
        let is_retired = |key: &RecordKey| {
            RecordKind::RETIRED.iter().any(|kind| key.kind == *kind || *key == document_key(key.owner, *kind))
        };
        let own = self.store.of_owner(self.local.host).map(|record| record.key);
        for key in own.filter(is_retired).collect::<Vec<_>>() {
            self.publish(key, Vec::new(), now);
        }
    }

    /// Takes over how this host's entries are spread over shards. Placing them anew would hide some from members for a moment.
    fn adopt_shards(&mut self) {
        let own = self.local.host;
        let kinds: BTreeSet<RecordKind> = self.store.of_owner(own).map(|record| record.key.kind).collect();
        let is_new = |kind: &RecordKind| ShardLimits::of(*kind).is_some() && !self.shards.contains_key(kind);
        for kind in kinds.into_iter().filter(is_new).collect::<Vec<_>>() {
            let mut pieces = Vec::new();
            for record in self.store.of_kind(own, kind) {
                pieces.resize(record.key.shard.into(), Vec::new());
                pieces.push(record.body.clone());
            }
            self.shards.insert(kind, ChunkPlacement { pieces, left_out: 0 });
            match kind {
                RecordKind::IDENTITIES => self.sharing.label_chunks = self.own_shards(kind, IdentitiesBody::decode),
                RecordKind::NAMES | RecordKind::DOTTED_NAMES => {
                    let pieces = self.own_shards(kind, |body| NamesBody::decode_as(kind, body));
                    self.sharing.name_chunks.insert(kind, pieces);
                }
                _ => {}
            }
        }
    }

    fn save_member(&self, peer: &Peer, now: Instant) -> SavedMember {
        let labels = self.tables.labels.received_from(peer.host);
        SavedMember {
            host: peer.host,
            state: peer.state,
            in_state_for: now.saturating_duration_since(peer.since),
            down_reason: peer.down_reason,
            frozen: peer.frozen_prefixes.clone(),
            accepted: peer.channel.as_ref().map(|pair| pair.accepted()),
            former_box_key: peer.channel.as_ref().and_then(|pair| pair.their_former_box_key()),
            newest_contact: peer.contact.newest_seen,
            endpoint: peer.endpoint,
            source: peer.source,
            validated_source: peer.validated_source,
            observed: peer.observed,
            near: peer.paths.shared_link_address,
            bypass: peer.indirect.current(),
            silent_for: peer.last_heard.map(|at| now.saturating_duration_since(at)),
            rtt: peer.rtt,
            rounds: peer.rounds.save(),
            plain_ours: peer.own_plain_status,
            plain_heard: peer.acked_plain_status,
            plain_theirs: peer.their_plain_status,
            proven_key: self.transport.wireguard_keys.proven(peer.host),
            label_version: peer.labels.version(),
            labels: labels.map(|(address, labels)| (address, (**labels).clone())).collect(),
        }
    }

    fn load_member(&mut self, saved: &SavedMember, now: Instant) {
        self.transport.wireguard_keys.assume_proven(saved.host, saved.proven_key);
        if let Some(their_box) = saved.former_box_key {
            self.transport.accept_former_box_key(saved.host, their_box, now);
        }
        let has_lower_id = self.local.host < saved.host;
        // The predecessor may have reached a member that is too old for this release. Without a channel, nothing would mark it down.
        let peer = self.transport.peers.get_mut(&saved.host);
        let Some(peer) = peer.filter(|peer| peer.refused_release.is_none()) else { return };
        // Its next probe verifies a suspect again.
        peer.state = if saved.state == MemberState::Suspect { MemberState::Up } else { saved.state };
        (peer.since, peer.down_reason) = (before(now, saved.in_state_for), saved.down_reason);
        peer.contact.next = (peer.state != MemberState::Up).then_some(now);
        peer.contact.newest_seen = peer.contact.newest_seen.max(saved.newest_contact);
        if let Some((pair, accepted)) = peer.channel.as_mut().zip(saved.accepted) {
            pair.refuse_up_to(accepted);
        }
        if peer.cert_status != CertificateStatus::Full {
            peer.frozen_prefixes.clone_from(&saved.frozen);
        }
        (peer.endpoint, peer.source, peer.paths.shared_link_address) = (saved.endpoint, saved.source, saved.near);
        peer.indirect.end();
        if let Some(indirect) = saved.bypass {
            punch::begin_search(peer, has_lower_id, now);
            peer.indirect.in_use = Some((indirect, now));
            peer.indirect.next_compare = matches!(indirect, IndirectPath::Relay(_)).then_some(now);
        }
        (peer.validated_source, peer.observed) = (saved.validated_source, saved.observed);
        (peer.last_heard, peer.rtt) = (saved.silent_for.map(|age| before(now, age)), saved.rtt);
        (peer.own_plain_status, peer.acked_plain_status, peer.their_plain_status) =
            (saved.plain_ours, saved.plain_heard, saved.plain_theirs);
        // The answer to a probe that is under way goes to the predecessor, or has not been asked for yet.
        (peer.rounds, peer.probe) = (LossHistory::load(saved.rounds), None);
        peer.labels.advance_to(saved.label_version);
        if saved.state == MemberState::Suspect || peer.own_plain_status != peer.acked_plain_status {
            peer.verification.next = Some(now);
        }
    }
}
