//! The exchange of definitions with releases up to 0.3.0, which have no store of definitions and keep them in gossip records.
//!
//! Their records are imported into the store. Ours are *mirrored*: published again as records in the old format.

use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::definition::VersionAuthor;
use overlay_wire::gossip::RecordKind;
use overlay_wire::gossip::body::FEATURE_DEFINITIONS;
use overlay_wire::gossip::chunks::ChunkPlacement;

use crate::definitions::ImportedVersion;
use crate::gossip::Gossip;
use crate::gossip::config::GossipError;
use crate::gossip::policy::older_releases;
use crate::gossip::replication::{MirrorScope, runs_older_release};
use crate::gossip::view::GossipEvent;
use crate::policy::{ClusterPolicy, highest_revision, stored};

/// The number of hosts that publish all definitions for older releases.
const MIRROR_HOSTS: usize = 3;

impl Gossip {
    /// Whether a member's definitions have to be imported from its records: it has the permission, and runs an older release.
    #[must_use]
    pub fn is_older_author(&self, host: HostId) -> bool {
        self.transport.peers.get(&host).is_some_and(runs_older_release) && self.may_define_services(host)
    }

    /// Adds versions from an older author's records, if they are new and not [early](ImportedVersion::is_early).
    pub fn import_definitions(
        &mut self,
        imports: impl IntoIterator<Item = ImportedVersion>,
        now_ms: u64,
        now: Instant,
    ) {
        for import in imports {
            self.replication.replica.import(import, now_ms);
        }
        self.advance_replication(now);
    }

    /// Returns the definitions to publish for older members. [`GossipEvent::DefinitionsChanged`] reports a change of this too.
    #[must_use]
    pub fn mirror(&self) -> MirrorScope {
        self.replication.mirror
    }

    /// Decides which definitions this host publishes for older members.
    pub(super) fn refresh_mirror(&mut self) {
        let peers = &self.transport.peers;
        let older_members = peers.values().filter(|peer| runs_older_release(peer)).count();
        if older_members > 0 || peers.values().all(|peer| peer.channel.is_some()) {
            self.replication.replica.set_older_members(older_members);
        }

        let own = self.local.host;
        let mirror = if !self.replication.replica.has_older_members() || !self.may_define_services(own) {
            MirrorScope::Nothing
        } else if self.replication.other_authors(&self.transport).nth(MIRROR_HOSTS - 1).is_some_and(|last| last < own) {
            MirrorScope::Own
        } else {
            MirrorScope::All
        };

        if std::mem::replace(&mut self.replication.mirror, mirror) != mirror {
            self.transport.outbox.emit(GossipEvent::DefinitionsChanged);
        }
    }

    /// Publishes a cluster-wide policy as older releases do, without a history, and returns the hash of its text.
    ///
    /// # Errors
    /// When this host lacks the permission, the text is too long, or a higher revision is known.
    pub fn publish_policy(&mut self, revision: u64, text: &str, now: Instant) -> Result<[u8; 32], GossipError> {
        if !self.has_policy_right(self.local.host) {
            return Err(GossipError::NoPolicyRight);
        }
        if let Some(known) = self.policy().filter(|known| known.revision >= revision) {
            return Err(GossipError::OldRevision { revision, known: known.revision });
        }

        let pieces = older_releases::record_bodies(revision, text)?;
        self.publish_shards(RecordKind::POLICY, ChunkPlacement { pieces, left_out: 0 }, now);
        self.import_older_policies();
        self.rebuild_tables();
        Ok(stored::policy_hash(text))
    }

    /// Imports the policies in the records of hosts that are not known to have the store.
    ///
    /// This host's own records count too, because it may have run an older release before.
    pub(super) fn import_older_policies(&mut self) {
        let without_store = self.transport.peers.values().filter(|peer| peer.features & FEATURE_DEFINITIONS == 0);
        let hosts = without_store.map(|peer| peer.host).chain([self.local.host]);
        let owners: Vec<HostId> = hosts.filter(|host| self.has_policy_right(*host)).collect();

        for owner in owners {
            if self.policy().is_none_or(|known| older_releases::may_outrank(&self.store, owner, known))
                && let Some(policy) = older_releases::complete_policy(&self.store, owner)
            {
                self.import_policy(&policy);
            }
        }
    }

    /// Imports a policy from the records or the state file of an older release, unless its revision is impossible.
    pub(super) fn import_policy(&mut self, policy: &ClusterPolicy) {
        // The clock is set every minute, which is exact enough.
        let unix_now = self.trust.unix_last_set().unwrap_or(0);
        if policy.is_notice() || !(1..=highest_revision(unix_now)).contains(&policy.revision) {
            return;
        }

        let name = match self.transport.peers.get(&policy.author) {
            Some(peer) => peer.member.name.clone(),
            None if policy.author == self.local.host => self.publisher.own().name.clone(),
            None => policy.author.to_string(),
        };
        let author = VersionAuthor { host: policy.author, name };
        let import = ImportedVersion {
            key: stored::key(),
            rank: policy.revision,
            content: stored::content(&policy.text),
            author,
        };

        self.replication.replica.import(import, unix_now.saturating_mul(1000));
        self.policy.reload(self.replication.replica.definitions(), &mut self.transport.outbox);
    }

    /// Publishes the current revision for older members, if that is up to this host.
    pub(super) fn publish_policy_for_older(&mut self, now: Instant) {
        let Some(policy) = self.policy() else { return };
        if self.policy.is_mirrored || !self.must_publish_for_older(policy) {
            return;
        }

        // Saved records stay as they are. New ones would replace a later revision that this host has forgotten.
        let saved = older_releases::complete_policy(&self.store, self.local.host);
        if saved.is_none_or(|saved| saved.revision != policy.revision || saved.hash != policy.hash)
            && let Ok(pieces) = older_releases::record_bodies(policy.revision, &policy.text)
        {
            self.publish_shards(RecordKind::POLICY, ChunkPlacement { pieces, left_out: 0 }, now);
        }
        self.policy.is_mirrored = true;
    }

    fn must_publish_for_older(&self, policy: &ClusterPolicy) -> bool {
        let is_served_by_author = || {
            self.transport.peers.get(&policy.author).is_some_and(|peer| peer.state.is_reachable())
                && self.has_policy_right(policy.author)
                && older_releases::is_published_by(&self.store, policy.author, policy)
        };

        let is_responsible = match self.mirror() {
            MirrorScope::Nothing => false,
            MirrorScope::Own => policy.author == self.local.host,
            MirrorScope::All => !is_served_by_author(),
        };
        is_responsible && self.has_policy_right(self.local.host)
    }
}
