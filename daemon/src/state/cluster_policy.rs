//! The cluster's policy, as the director publishes it for the other tasks.

use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use overlay_director::{PolicyState, PolicyStatuses};
use overlay_routing::definitions::Definitions;
use overlay_routing::policy::{PolicyTracker, SavedPolicy, rank, read_rules, stored};
use overlay_wire::policy::PolicySet;

use crate::process::clock::unix_now;
use crate::state::rule_names::RuleNames;
use crate::state::settings::DaemonSettings;

/// Loads the saved policy, so that it is active before the first packet.
pub(crate) fn restore_policy(saved: SavedPolicy, definitions: &Definitions, now: Instant) -> PolicyState {
    let mut tracker = PolicyTracker::restore(saved, unix_now(), now);

    // The two files are written one by one, so after a crash the store can be ahead.
    if let Some(policy) = stored::current(definitions)
        && tracker.newest().is_none_or(|newest| rank(newest, unix_now()) < rank(&policy, unix_now()))
    {
        tracker.sync_from(&policy, unix_now(), now);
        if let Some(rules) = tracker.poll_rules() {
            tracker.handle_outcome(rules, Ok(()), now);
        }
    }

    // Rules that this release cannot read were refused at once when they came, unless a newer release ran here.
    let active = tracker.active_rules().and_then(|rules| rules.text.as_deref());
    let rules = active.and_then(|text| match read_rules(text) {
        Ok(rules) => Some(Arc::new(rules)),
        Err(error) => {
            tracing::error!(cause = %error, "the cluster's policy that was active cannot be read");
            None
        }
    });
    PolicyState { tracker, rules }
}

#[derive(Debug)]
pub(crate) struct ClusterPolicyState {
    pub(crate) state: ArcSwap<PolicyState>,
    pub(crate) member_statuses: ArcSwap<PolicyStatuses>,
    pub(crate) names: Arc<RuleNames>,
}

impl ClusterPolicyState {
    /// The active policy: the cluster's if this host accepted one, or else its own.
    #[must_use]
    pub(crate) fn active(&self, settings: &DaemonSettings) -> Arc<PolicySet> {
        let cluster = self.state.load().rules.clone();
        cluster.unwrap_or_else(|| Arc::clone(&settings.config.load().policy))
    }
}
