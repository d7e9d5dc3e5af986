//! The driver's interface to the cluster's policy.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::definition::VersionAuthor;
use overlay_wire::gossip::RecordKind;
use overlay_wire::membership::PolicyStatus;

use crate::definitions::ImportedVersion;
use crate::gossip::Gossip;
use crate::policy::{ClusterPolicy, highest_revision, stored};

impl Gossip {
    /// The cluster's policy: its current version among the definitions.
    #[must_use]
    pub fn policy(&self) -> Option<&ClusterPolicy> {
        self.policy.get()
    }

    /// Whether a host, this one included, may write the cluster's policy now.
    #[must_use]
    pub(crate) fn has_policy_right(&self, host: HostId) -> bool {
        self.trust.may_write_policy(&self.transport.peers, host)
    }

    /// Tells all members the status of the cluster's policy on this host.
    pub fn publish_policy_status(&mut self, status: PolicyStatus, now: Instant) {
        self.publish(self.local.key(RecordKind::POLICY_STATUS), status.encode(), now);
        self.rebuild_tables();
    }

    /// The status of the cluster's policy on each member, including this host.
    #[must_use]
    pub fn policy_statuses(&self) -> BTreeMap<HostId, PolicyStatus> {
        let of_kind = self.store.iter().filter(|record| record.key.kind == RecordKind::POLICY_STATUS);
        of_kind.filter_map(|record| Some((record.key.owner, PolicyStatus::decode(&record.body).ok()?))).collect()
    }

    /// Reads the policy again after the definitions have changed.
    pub(super) fn reload_policy(&mut self) {
        self.policy.reload(self.replication.replica.definitions(), &mut self.transport.outbox);
    }

    /// Puts the policy that was saved with the membership into the store, whose file may be behind after a crash, or lost.
    pub(in crate::gossip) fn restore_policy(&mut self, policy: &ClusterPolicy) {
        let unix_now = self.trust.unix_last_set().unwrap_or(0);
        if !(1..=highest_revision(unix_now)).contains(&policy.revision) {
            return;
        }

        let name = match self.transport.peers.get(&policy.author) {
            Some(peer) => peer.member.name.clone(),
            None if policy.author == self.local.host => self.publisher.own().name.clone(),
            None => policy.author.to_string(),
        };
        let import = ImportedVersion {
            key: stored::key(),
            rank: policy.revision,
            content: stored::content(&policy.text),
            author: VersionAuthor { host: policy.author, name },
        };
        self.replication.replica.import(import, unix_now.saturating_mul(1000));
        self.reload_policy();
    }
}
