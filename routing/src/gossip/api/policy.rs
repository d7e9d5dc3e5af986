//! The driver's interface to the cluster's policy.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::RecordKind;
use overlay_wire::membership::PolicyStatus;

use crate::gossip::Gossip;
use crate::policy::{ClusterPolicy, stored};

impl Gossip {
    /// The revision for a change made now.
    #[must_use]
    pub fn next_policy_revision(&self, _now: Instant) -> u64 {
        stored::next_revision(self.definitions())
    }

    /// The cluster's policy: its current version among the definitions.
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
        statuses.map(|(host, status)| (host, self.policy.normalise_status(status))).collect()
    }

    /// Reads the policy again after the definitions have changed. Only its author republishes it for older releases at once, so that
    /// they name the right host.
    pub(super) fn reload_policy(&mut self, now: Instant) {
        self.policy.reload(self.replication.replica.definitions(), &mut self.transport.outbox);
        if self.policy().is_some_and(|policy| policy.author == self.local.host) {
            self.publish_policy_for_older(now);
        }
    }
}
