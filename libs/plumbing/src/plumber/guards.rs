//! The nft tables that bind containers to their addresses and filter their traffic with this host.
//!
//! A container's link is only set up while these tables are active.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_dataplane::HostPolicy;
use overlay_dataplane::policy::GuardedPorts;
use overlay_dataplane::policy::pod_policy::KernelPath;
use overlay_wire::Prefix;

use super::outcome::{ReconcileOutcome, ReconcileScope};
use crate::desired::VethAttachment;
use crate::lease::Lease;
use crate::nft::script::NftScript;
use crate::nft::{NftTableSet, TableVerification};
use crate::tables::host_policy::{DiversionHistory, PublishedPortCallers};
use crate::tables::transit::TransitNetworks;
use crate::tables::{bridge_guard, guard, guarded, host_policy};
use crate::unchecked::UncheckedCalls;
use crate::{LearnedRoutes, PlumbingConfig, PlumbingError, UnderlayTracking};

/// The guard, the bridge guard and the host policy.
#[derive(Debug)]
pub(super) struct GuardReconciler {
    config: Arc<PlumbingConfig>,
    /// The tables that bind containers and mark their packets.
    guard: NftTableSet,
    /// The table that binds containers on bridges.
    bridge_guard: NftTableSet,
    /// The table with the policy between containers and this host.
    host_policy: NftTableSet,
    policy: HostPolicy,
    host_script: String,
    /// `None` until the host publishes a port.
    callers: Option<PublishedPortCallers>,
    names_host_addresses: bool,
    /// The ports that neighbours on a bridge must not reach.
    guarded: Vec<GuardedPorts>,
    /// The ports that the host must reach through the daemon.
    guarded_for_host: Vec<GuardedPorts>,
    diverted: DiversionHistory,
    unchecked_calls: UncheckedCalls,
}

/// The inputs of the guard's script, besides the configuration.
#[derive(Debug, Clone, Copy)]
pub(super) struct GuardInputs<'a> {
    pub(super) learned: &'a LearnedRoutes,
    /// All ranges of virtual addresses.
    pub(super) virtuals: &'a [Prefix],
    pub(super) attachments: &'a Arc<[VethAttachment]>,
    /// The bridges whose DNS queries are not answered.
    pub(super) dns_blocked: &'a BTreeSet<String>,
    pub(super) transit: &'a TransitNetworks,
    /// Replaces the configured value, because another firewall may need tracking.
    pub(super) tracking: UnderlayTracking,
}

impl GuardReconciler {
    pub(super) fn new(config: Arc<PlumbingConfig>) -> Self {
        let table = |family| (family, config.nft_table.clone());
        Self {
            guard: NftTableSet::new(overlay_control::INSTALL_TABLES, vec![table("inet"), table("arp")]),
            bridge_guard: NftTableSet::new("bind containers on bridges", vec![table("bridge")]),
            host_policy: NftTableSet::new(
                "install the policy between containers and this host",
                vec![("inet", host_policy::table(&config))],
            )
            .changing_parts(),
            policy: HostPolicy::default(),
            callers: None,
            host_script: host_policy::script(&config, &HostPolicy::default()),
            names_host_addresses: false,
            guarded: Vec::new(),
            guarded_for_host: Vec::new(),
            diverted: DiversionHistory::Never,
            unchecked_calls: UncheckedCalls::default(),
            config,
        }
    }

    /// Sets the host policy for the next reconcile.
    pub(super) fn set_host_policy(&mut self, policy: &HostPolicy) {
        self.store_policy(
            policy,
            host_policy::script_after(&self.config, policy, self.diverted, self.callers.as_ref()),
        );
    }

    /// Sets what the rules on published ports need, for the next reconcile. Returns whether the table will change.
    pub(super) fn set_callers(&mut self, callers: PublishedPortCallers) -> bool {
        if self.callers.as_ref() == Some(&callers) {
            return false;
        }
        let script = host_policy::script_after(&self.config, &self.policy, self.diverted, Some(&callers));
        self.callers = Some(callers);
        std::mem::replace(&mut self.host_script, script) != self.host_script
    }

    /// Says whether the host has published a port since the daemon started.
    pub(super) fn has_callers(&self) -> bool {
        self.callers.is_some()
    }

    /// Returns the host policy that was set last.
    pub(super) fn policy(&self) -> &HostPolicy {
        &self.policy
    }

    fn store_policy(&mut self, policy: &HostPolicy, script: String) {
        self.policy = policy.clone();
        (self.host_script, self.guarded) = (script, policy.guarded().to_vec());
        self.names_host_addresses = !policy.groups(KernelPath::ToNode).is_empty();

        self.guarded_for_host = guarded::ports_guarded_for_host(&self.config, policy);
        if !self.guarded_for_host.is_empty() {
            self.diverted = DiversionHistory::Earlier;
        }
    }

    /// Returns the ports at which the host's own calls must pass the daemon.
    pub(super) fn guarded_for_host(&self) -> &[GuardedPorts] {
        &self.guarded_for_host
    }

    /// Says whether the host policy lists the host's addresses. Some pods then cannot reach a new one until it has been noticed.
    pub(super) fn depends_on_host_addresses(&self) -> bool {
        self.names_host_addresses
    }

    /// Applies a host policy now. If the kernel refuses it, nothing changes.
    pub(super) fn apply_host_policy(&mut self, policy: &HostPolicy) -> Result<(), PlumbingError> {
        let script = host_policy::script_after(&self.config, policy, self.diverted, self.callers.as_ref());
        self.host_policy.ensure(&script, TableVerification::Skip)?;
        self.store_policy(policy, script);
        self.unchecked_calls.close_idle(&self.config, &self.guarded_for_host);
        Ok(())
    }

    /// Says whether the tables that every endpoint needs are active. An outdated host policy is enough, because it names no links.
    pub(super) fn are_active(&self) -> bool {
        self.guard.is_up_to_date() && self.host_policy.is_installed()
    }

    /// Says whether the kernel has the host policy that was set last.
    pub(super) fn has_host_policy(&self) -> bool {
        self.host_policy.is_up_to_date()
    }

    /// Says whether all tables that this endpoint needs are active.
    pub(super) fn are_active_for(&self, lease: &Lease) -> bool {
        self.are_active() && (lease.bridge.is_none() || self.bridge_guard.is_up_to_date())
    }

    /// Says whether a table has been installed but not listed yet.
    pub(super) fn needs_listing(&self) -> bool {
        [&self.guard, &self.bridge_guard, &self.host_policy].into_iter().any(NftTableSet::needs_listing)
    }

    /// Lists newly installed tables, for later comparison.
    pub(super) fn cache_listings(&mut self) {
        for tables in [&mut self.guard, &mut self.bridge_guard, &mut self.host_policy] {
            // A table that cannot be listed is installed again by the next full reconcile.
            let _ = tables.cache_listing();
        }
    }

    /// Binds containers on bridges to their addresses. The table exists only while there are such containers.
    pub(super) fn reconcile_bridge_guard(
        &mut self,
        scope: ReconcileScope,
        attachments: &[VethAttachment],
        outcome: &mut ReconcileOutcome,
    ) {
        let name = &self.config.nft_table;
        if attachments.iter().any(|attachment| attachment.bridge.is_some()) {
            let script = bridge_guard::script(&self.config, attachments, &self.guarded);
            let result = self.bridge_guard.ensure(&script, scope.verification());
            return outcome.note_if_changed(result, || format!("installed the nft table bridge {name}"));
        }
        // Only a full reconcile finds a table that an earlier run left.
        let exists = self.bridge_guard.is_installed()
            || (scope == ReconcileScope::Everything && self.bridge_guard.list().is_ok_and(|listing| listing.is_some()));
        if exists {
            outcome.note(self.bridge_guard.remove(), || format!("removed the nft table bridge {name}"));
        }
    }

    /// Installs the host policy. If that fails, the previous one stays; if there is none, all traffic is blocked.
    pub(super) fn reconcile_host_policy(&mut self, scope: ReconcileScope, outcome: &mut ReconcileOutcome) {
        let result = self.host_policy.ensure(&self.host_script, scope.verification());
        let has_failed = result.is_err();
        outcome.note_if_changed(result, || {
            format!("installed the policy between containers and this host in {}", host_policy::table(&self.config))
        });
        if !has_failed {
            self.unchecked_calls.close_idle(&self.config, &self.guarded_for_host);
        } else if self.host_policy.list().is_ok_and(|listing| listing.is_none()) {
            let closed = host_policy::script(&self.config, &HostPolicy::closed());
            let result = self.host_policy.ensure(&closed, TableVerification::Skip).map(drop);
            outcome.note(result, || "blocked traffic between containers and this host".to_owned());
        }
    }

    pub(super) fn reconcile_guard(
        &mut self,
        scope: ReconcileScope,
        inputs: GuardInputs<'_>,
        outcome: &mut ReconcileOutcome,
    ) {
        let config = PlumbingConfig { underlay_tracking: inputs.tracking, ..PlumbingConfig::clone(&self.config) };
        let (learned, virtuals, blocked) =
            (inputs.learned.clone(), inputs.virtuals.to_vec(), inputs.dns_blocked.clone());
        let transit = inputs.transit.clone();
        let write = move |links: &[VethAttachment]| {
            guard::script_with_transit(&config, &learned, &virtuals, links, &blocked, &transit)
        };
        let result = self.guard.ensure(NftScript::per_link(inputs.attachments, write), scope.verification());
        outcome.note_if_changed(result, || format!("installed the nft tables {}", self.config.nft_table));
    }
}
