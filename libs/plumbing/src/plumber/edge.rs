//! Installs the nft table for edge addresses, and makes the kernel forget flows whose source address is no longer right.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::neighbour::MacAddress;
use rtnetlink::packet_route::link::InfoKind;

use super::outcome::{ReconcileOutcome, ReconcileScope};
use crate::PlumbingConfig;
use crate::netlink::HostLink;
use crate::nft::NftTableSet;
use crate::ports::{KernelFlow, forget_of_any_protocol};
use crate::tables::edge::{self, EdgeRules};

/// The rules for edge addresses and their nft table.
#[derive(Debug)]
pub(super) struct EdgeReconciler {
    config: Arc<PlumbingConfig>,
    table: NftTableSet,
    /// The rules and their script. Until they are set, the table of an earlier run stays as it is.
    desired: Option<(Arc<EdgeRules>, String)>,
    /// The hardware addresses that the script was written for.
    bridges: BTreeSet<MacAddress>,
    /// The rules that were installed last, and those that can be relied on. After a failure, none can.
    installed: Arc<EdgeRules>,
    active: Arc<EdgeRules>,
    /// Whether the next installation replaces a predecessor's table with the same rules.
    is_inherited: bool,
}

impl EdgeReconciler {
    pub(super) fn new(config: Arc<PlumbingConfig>) -> Self {
        let table = NftTableSet::new("install the rules for edge addresses", vec![("inet", edge::table(&config))]);
        Self {
            config,
            table,
            desired: None,
            bridges: BTreeSet::new(),
            installed: Arc::default(),
            active: Arc::default(),
            is_inherited: false,
        }
    }

    /// Sets the rules for the next reconcile; `None` if the cluster has no edge addresses.
    pub(super) fn set(&mut self, rules: Option<&Arc<EdgeRules>>) {
        if rules != self.desired.as_ref().map(|(rules, _)| rules) {
            self.desired = rules.map(|rules| (Arc::clone(rules), edge::script(&self.config, rules, &self.bridges)));
        }
    }

    /// Follows the hardware addresses of the host's bridges.
    pub(super) fn set_links(&mut self, links: &[HostLink]) {
        let bridges = links.iter().filter(|link| link.kind == Some(InfoKind::Bridge));
        let bridges: BTreeSet<MacAddress> =
            bridges.filter_map(|link| link.hardware.first_chunk().copied().map(MacAddress)).collect();
        if bridges != self.bridges {
            self.bridges = bridges;
            let rules = self.desired.take().map(|(rules, _)| rules);
            self.set(rules.as_ref());
        }
    }

    /// Reports the rules for these addresses as in effect, because a predecessor has installed them.
    pub(super) fn assume_active(&mut self, addresses: BTreeSet<IpAddr>) {
        self.active = Arc::new(EdgeRules { addresses, ..EdgeRules::default() });
    }

    /// Takes the desired rules for those of the predecessor, so that the first reconcile makes the kernel forget no flow.
    pub(super) fn assume_installed(&mut self) {
        if let Some((rules, _)) = self.desired.as_ref().filter(|_| !self.table.is_installed()) {
            self.installed = Arc::clone(rules);
            self.is_inherited = true;
        }
    }

    /// The rules that the kernel has.
    pub(super) fn active(&self) -> &Arc<EdgeRules> {
        &self.active
    }

    /// Says whether the table has been installed but not listed yet.
    pub(super) fn needs_listing(&self) -> bool {
        self.table.needs_listing()
    }

    /// Lists the table if it is newly installed, for later comparison.
    pub(super) fn cache_listing(&mut self) {
        // A table that cannot be listed is installed again by the next full reconcile.
        let _ = self.table.cache_listing();
    }

    /// Installs or removes the table.
    pub(super) fn reconcile(&mut self, scope: ReconcileScope, outcome: &mut ReconcileOutcome) {
        let name = edge::table(&self.config);
        let (next, is_new) = match &self.desired {
            Some((rules, script)) => {
                let may_have_gone = scope == ReconcileScope::Everything && self.table.cannot_compare();
                let result = self.table.ensure(script, scope.verification());
                let is_new = result.as_ref().ok().map(|has_changed| *has_changed || may_have_gone);
                outcome.note_if_changed(result, || format!("installed the rules for edge addresses in {name}"));
                (Arc::clone(rules), is_new)
            }
            None if self.table.is_installed() => {
                outcome.note(self.table.remove(), || format!("removed the nft table {name}"));
                (Arc::default(), Some(true))
            }
            None => return,
        };
        let Some(is_new) = is_new else {
            self.active = Arc::default();
            return;
        };
        // A table that was missing for a while has let flows begin with the host's address.
        let is_new = !std::mem::take(&mut self.is_inherited) && is_new;
        if is_new || !next.elsewhere.is_subset(&self.installed.elsewhere) || next.rivals != self.installed.rivals {
            self.forget_stale_flows(&next);
        }
        (self.installed, self.active) = (Arc::clone(&next), next);
    }

    /// The kernel translates a flow as it did its first packet. It would also judge a connection that comes back from another gateway
    /// by the windows that it saw last.
    fn forget_stale_flows(&self, now: &EdgeRules) {
        let before = &self.installed;
        let was_away =
            |address| now.elsewhere.contains(&address) || now.rivals.get(&address) > before.rivals.get(&address);
        let is_stale = |flow: &KernelFlow| {
            let server = flow.answers.ip();
            let is_inside = self.config.pool.iter().chain(&self.config.own_prefixes).any(|it| it.contains(server));
            match now.address_for(flow.from, server) {
                // The second kind went to a port of this host.
                _ if is_inside || flow.to != flow.answers && flow.seen_as == flow.from => false,
                Some(address) => flow.seen_as != address || was_away(address),
                None => before.address_for(flow.from, server) == Some(flow.seen_as),
            }
        };
        for ipv4 in [true, false] {
            if before.translations.iter().chain(&now.translations).any(|it| it.address.is_ipv4() == ipv4)
                && let Err(error) = forget_of_any_protocol(ipv4, is_stale)
            {
                tracing::warn!(cause = %error, "flows keep their source address until they expire");
            }
        }
    }
}
