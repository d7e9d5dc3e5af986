//! The driver's interface to the cluster's policy.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::RecordKind;
use overlay_wire::gossip::pieces::Placed;
use overlay_wire::membership::PolicyStatus;

use crate::gossip::config::GossipError;
use crate::gossip::{Gossip, sources};
use crate::policy::ClusterPolicy;

impl Gossip {
    /// Publishes a cluster-wide policy and returns the hash of its text.
    ///
    /// # Errors
    /// When this host lacks the right, the text is too long, or a higher revision is known.
    pub fn publish_policy(&mut self, revision: u64, text: &str, now: Instant) -> Result<[u8; 32], GossipError> {
        if !self.has_policy_right(self.local.host) {
            return Err(GossipError::NoPolicyRight);
        }
        let (hash, pieces) = self.policy.shards(&self.trust, revision, text, now)?;
        self.publish_shards(RecordKind::POLICY, Placed { pieces, left_out: 0 }, now);
        self.refresh_policy();
        self.rebuild_tables();
        Ok(hash)
    }

    /// The revision for a change made now: above all published ones, ignoring those that are impossibly high.
    #[must_use]
    pub fn next_policy_revision(&self, now: Instant) -> u64 {
        self.policy.next_revision(self.sources(), now)
    }

    /// The cluster's policy: the greatest (revision, hash) whose pieces have all arrived.
    #[must_use]
    pub fn policy(&self) -> Option<&ClusterPolicy> {
        self.policy.get()
    }

    /// Whether a host, this one included, may write the cluster's policy now.
    #[must_use]
    pub fn has_policy_right(&self, host: HostId) -> bool {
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
        let statuses = of_kind.filter_map(|record| Some((record.key.owner, PolicyStatus::decode(&record.body).ok()?)));
        statuses.map(|(host, status)| (host, self.policy.translate(status))).collect()
    }

    /// Assembles the complete policies and adopts any that outranks the current one.
    pub(super) fn refresh_policy(&mut self) {
        let (sources, outbox) = sources::split(&mut self.transport, &self.store, &self.publisher, &self.trust);
        self.policy.update(sources, outbox);
    }
}
