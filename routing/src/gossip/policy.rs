//! The cluster's policy, as read from its current version among the definitions.

use overlay_wire::definition::VersionId;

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
        *self = Self { current: Some(policy), version };
    }
}
