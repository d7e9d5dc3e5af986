//! Maintains the [`shortcut`] table, with which packets between containers and the TUN skip the host's IP stack.
//! Each reconcile decides what it should be, and it is installed when the thread is idle.
//!
//! A table that lacks a link only costs speed. One that forwards to a deleted link loses packets, so it is replaced at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::Problem;
use overlay_formats::ruleset::tables;
use overlay_wire::Prefix;

use super::outcome::ReconcileScope;
use crate::desired::VethAttachment;
use crate::error::problem;
use crate::lease::LeaseStore;
use crate::netlink::RouteNetlink;
use crate::nft::script::NftScript;
use crate::nft::{NftTableSet, TableVerification};
use crate::tables::shortcut;
use crate::{LearnedRoutes, PlumbingConfig, PlumbingError, firewall};

/// How long after a restart the last run's table stays. Replacing it sends some packets to the workers, which are not ready for
/// them until the peers know the new daemon.
const KEEP_AFTER_RESTART: Duration = Duration::from_secs(3);

/// The reasons for which other firewalls rule the table out, besides a rule that can match.
const UNREADABLE_REASON: &str = "the rules of other firewalls cannot be read";
const LEGACY_IPTABLES_REASON: &str = "iptables-legacy may filter their packets";
const SAVED_RULESET_REASON: &str = "on this kernel, nftables.service could not load a ruleset saved with the shortcut";

/// The devices that a table forwards to, by interface index.
#[derive(Debug, Clone, Default)]
struct ShortcutTargets {
    tun: Option<u32>,
    links: BTreeMap<IpAddr, u32>,
}

impl ShortcutTargets {
    /// Whether a destination that both have lies behind different devices.
    fn conflicts_with(&self, other: &Self) -> bool {
        self.tun.zip(other.tun).is_some_and(|(one, other)| one != other)
            || self.links.iter().any(|(address, index)| other.links.get(address).is_some_and(|other| other != index))
    }
}

/// The shortcut table and its desired state.
#[derive(Debug)]
pub(super) struct ShortcutReconciler {
    config: Arc<PlumbingConfig>,
    kernel: RouteNetlink,
    table: NftTableSet,
    /// Whether the kernel may have the table; an earlier run may have left one.
    may_exist: bool,
    /// Whether a table that is found belongs to the last run of this boot, and stays until it is replaced.
    is_adopted: bool,
    /// The deadline for keeping such a table, and the containers' links when it was found.
    kept: Option<(Instant, Option<Vec<VethAttachment>>)>,
    desired: Option<NftScript>,
    desired_targets: ShortcutTargets,
    installed_targets: ShortcutTargets,
    /// The addresses of this host when they were last listed.
    addresses: BTreeSet<IpAddr>,
    /// How the table is applied next; `None` once that has been tried.
    due: Option<TableVerification>,
    /// Why another firewall of this host rules the table out, if one does.
    blocked: Option<String>,
    /// The ranges of service addresses, which take the shortcut too.
    virtuals: Vec<Prefix>,
    /// Whether another program has changed nft since the firewalls were last read.
    firewalls_changed: bool,
    /// Why the last attempt failed.
    failure: Option<String>,
}

impl ShortcutReconciler {
    pub(super) fn new(config: Arc<PlumbingConfig>, kernel: RouteNetlink) -> Self {
        let tables = vec![("netdev", shortcut::table(&config))];
        let table = NftTableSet::new("install the shortcut", tables).changing_parts();
        Self {
            config,
            kernel,
            table,
            may_exist: true,
            is_adopted: false,
            kept: None,
            desired: None,
            desired_targets: ShortcutTargets::default(),
            installed_targets: ShortcutTargets::default(),
            addresses: BTreeSet::new(),
            due: Some(TableVerification::Skip),
            blocked: None,
            virtuals: Vec::new(),
            firewalls_changed: false,
            failure: None,
        }
    }

    /// Says whether [`Self::apply`] has work to do.
    pub(super) fn is_due(&self) -> bool {
        self.due.is_some()
    }

    /// Why containers' packets have to pass the host's IP stack, if they do.
    pub(super) fn disabled_reason(&self) -> Option<String> {
        // The further lines of an error of `nft` repeat the rule.
        let failure = self.failure.as_deref().and_then(|cause| cause.lines().next());
        self.blocked.as_deref().or(failure).map(str::to_owned)
    }

    /// Reports that the kernel has refused the table.
    pub(super) fn fallback_problem(&self) -> Option<Problem> {
        let cause = self.failure.as_deref()?.lines().next()?;
        let what = "the daemon carries what containers send, which is slower than the fast path";
        Some(problem("SHORTCUT_REFUSED", what, cause, "update nft or the kernel"))
    }

    /// Takes the listing of the other firewalls; `None` if they cannot be read. If they rule the table out, it is removed at once.
    pub(super) fn set_firewalls(&mut self, listing: Option<&str>) {
        self.blocked = self.obstacle(listing);
        if self.blocked.is_some() {
            self.install(TableVerification::Skip);
        }
    }

    fn obstacle(&self, listing: Option<&str>) -> Option<String> {
        let Some(listing) = listing else { return Some(UNREADABLE_REASON.to_owned()) };
        if firewall::legacy::may_have_filter() {
            return Some(LEGACY_IPTABLES_REASON.to_owned());
        }
        if let Some(cited) = firewall::skipped::rule(&tables(listing), &self.config, &self.virtuals) {
            return Some(format!("{cited} may apply to their packets"));
        }
        firewall::saved::forbids_netdev().then(|| SAVED_RULESET_REASON.to_owned())
    }

    /// Makes the next [`Self::apply`] read the other firewalls first.
    pub(super) fn note_firewall_change(&mut self) {
        self.firewalls_changed = true;
    }

    /// Keeps the table of the last run until the first [`Self::apply`]. Flows on the fast path depend on it.
    pub(super) fn adopt(&mut self) {
        self.is_adopted = true;
        self.kept = Some((Instant::now() + KEEP_AFTER_RESTART, None));
    }

    /// Says whether the kernel may still have the table of the last run.
    pub(super) fn is_adopted(&self) -> bool {
        self.is_adopted
    }

    /// The earliest time for [`Self::apply`].
    pub(super) fn kept_until(&self) -> Option<Instant> {
        self.kept.as_ref().filter(|_| self.desired.is_some()).map(|(until, _)| *until)
    }

    /// Stops keeping the last run's table once the containers have changed. `tun` is the index of the TUN device.
    pub(super) fn note_devices(&mut self, attachments: &[VethAttachment], tun: Option<u32>) {
        let links = attachments.iter().flat_map(|link| link.addresses.iter().filter_map(|ip| Some((*ip, link.index?))));
        self.desired_targets = ShortcutTargets { tun, links: links.collect() };
        self.kept.take_if(|(_, found)| found.get_or_insert_with(|| attachments.to_vec()) != attachments);
    }

    /// Whether the kernel's table may send packets to a device that is gone. The targets of the last run's table are unknown.
    pub(super) fn may_misroute(&self) -> bool {
        (self.is_adopted && self.kept.is_none()) || self.installed_targets.conflicts_with(&self.desired_targets)
    }

    /// Removes a shortcut table that this process did not install. It may come from a saved ruleset, whose interface indexes belong to
    /// other devices now.
    pub(super) fn remove_stale(&mut self, chains: &str) {
        if !self.is_adopted
            && !self.table.is_installed()
            && chains.contains(&format!("table netdev {} {{", shortcut::table(&self.config)))
        {
            self.may_exist = true;
            self.failure = self.remove().err().map(|error| error.to_string());
        }
    }

    /// Builds the script of the table; `None` if there should be no table. `tun` is the index of the TUN device.
    pub(super) async fn script(
        &mut self,
        scope: ReconcileScope,
        learned: &LearnedRoutes,
        attachments: &Arc<[VethAttachment]>,
        leases: &LeaseStore,
        tun: Option<u32>,
    ) -> Result<Option<NftScript>, PlumbingError> {
        let Some(tun_index) = tun else { return Ok(None) };
        if self.virtuals != learned.virtuals {
            self.virtuals.clone_from(&learned.virtuals);
            self.firewalls_changed = true;
        }
        if scope != ReconcileScope::Changes {
            self.addresses = self.kernel.all_addresses().await?.iter().map(|address| address.ip).collect();
        }
        let gateways = leases.all_live().flat_map(|lease| &lease.link_gateways);
        let addresses = self.addresses.iter().chain(gateways).copied().collect();
        let mtu = leases.all_live().map(|lease| lease.mtu).min().unwrap_or(self.config.mtu);
        let (config, learned) = (Arc::clone(&self.config), learned.clone());
        let host = shortcut::ShortcutInputs { addresses, mtu, tun_index };
        let script = NftScript::per_link(attachments, move |links| shortcut::script(&config, &learned, links, &host));
        Ok(attachments.iter().any(|link| link.index.is_some()).then_some(script))
    }

    /// Sets the script that the next [`Self::apply`] installs.
    pub(super) fn set(&mut self, script: Option<NftScript>, scope: ReconcileScope) {
        if scope == ReconcileScope::Everything && (script.is_some() || self.failure.is_some()) {
            self.due = Some(TableVerification::Compare);
        } else if script != self.desired {
            self.due = self.due.or(Some(TableVerification::Skip));
        }
        self.desired = script;
    }

    /// Installs or removes the table. Without it, packets go through the host's IP stack.
    pub(super) fn apply(&mut self) {
        let Some(verification) = self.due.take() else { return };
        (self.is_adopted, self.kept) = (false, None);
        let is_update = self.table.is_installed() && verification == TableVerification::Skip;
        if self.desired.is_some() && self.blocked.is_none() && (self.firewalls_changed || !is_update) {
            self.firewalls_changed = false;
            // A firewall may have appeared since the last full reconcile. If that cannot be determined, assume so.
            let suspects =
                |chains: String| firewall::suspects(&chains, &self.config.nft_table, &firewall::skipped::HOOKS);
            self.blocked = self.obstacle(firewall::chains().and_then(suspects).ok().as_deref());
        }
        self.install(verification);
    }

    fn install(&mut self, verification: TableVerification) {
        self.installed_targets = self.desired_targets.clone();
        let mut result = match self.desired.as_ref().filter(|_| self.blocked.is_none()) {
            Some(script) => {
                self.may_exist = true;
                Self::ensure(&mut self.table, script, verification)
            }
            None => self.remove(),
        };
        if result.is_err() {
            // Otherwise an outdated table would stay active.
            result = self.remove().and(result);
        }
        let failure = result.err().map(|error| error.to_string());
        if let Some(cause) = failure.as_ref().filter(|cause| self.failure.as_ref() != Some(*cause)) {
            tracing::warn!(cause, "containers' packets take the slower path through the host's IP stack");
        }
        self.failure = failure;
    }

    fn ensure(
        table: &mut NftTableSet,
        script: &NftScript,
        verification: TableVerification,
    ) -> Result<(), PlumbingError> {
        if verification == TableVerification::Compare {
            table.cache_listing()?;
        }
        table.ensure(script.clone(), verification)?;
        if table.needs_listing() { table.cache_listing() } else { Ok(()) }
    }

    /// Removes the table. A missing table is fine, even on a kernel without `netdev` tables.
    fn remove(&mut self) -> Result<(), PlumbingError> {
        if self.may_exist {
            self.table.remove().or_else(|error| if self.table.list()?.is_none() { Ok(()) } else { Err(error) })?;
            self.may_exist = false;
        }
        Ok(())
    }
}
