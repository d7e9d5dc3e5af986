//! The cluster's policy, as read from its current version among the definitions.

pub(super) mod older_releases;

use overlay_wire::definition::VersionId;
use overlay_wire::membership::PolicyStatus;

use super::outbox::Outbox;
use super::view::GossipEvent;
use crate::definitions::Definitions;
use crate::policy::ClusterPolicy;
use crate::policy::stored::{self, NO_POLICY, policy_hash};

/// The cluster's policy as far as this host knows it.
#[derive(Default)]
pub(super) struct CurrentPolicy {
    current: Option<ClusterPolicy>,
    /// The version that it was read from.
    version: Option<VersionId>,
    /// Whether this host has published it for older releases.
    pub(super) is_mirrored: bool,
}

impl CurrentPolicy {
    pub(super) fn get(&self) -> Option<&ClusterPolicy> {
        self.current.as_ref()
    }

    /// Reads the store's current version, and reports it if it has changed.
    pub(super) fn reload(&mut self, definitions: &Definitions, outbox: &mut Outbox) {
        let entry = definitions.current(&stored::key());
        let version = entry.map(|entry| entry.id());
        if version == self.version {
            return;
        }

        let policy = match (entry, &self.current) {
            (Some(entry), _) => stored::read(entry),
            // An administrator has dropped a policy that only this host had.
            (None, Some(dropped)) => ClusterPolicy {
                revision: 0,
                hash: policy_hash(NO_POLICY),
                author: dropped.author,
                text: NO_POLICY.to_owned(),
            },
            (None, None) => return,
        };
        outbox.emit(GossipEvent::PolicyChanged(Box::new(policy.clone())));
        *self = Self { current: Some(policy), version, is_mirrored: false };
    }

    /// The chunks of the current policy, if it needs a document. A new revision has most of them too.
    pub(super) fn chunks(&self) -> Vec<Vec<u8>> {
        self.current.as_ref().map(|policy| older_releases::split_into_chunks(&policy.text)).unwrap_or_default()
    }

    /// Returns a member's status in the terms of this release.
    pub(super) fn normalise_status(&self, status: PolicyStatus) -> PolicyStatus {
        match &self.current {
            Some(policy) => older_releases::normalise_status(status, policy),
            None => status,
        }
    }
}
