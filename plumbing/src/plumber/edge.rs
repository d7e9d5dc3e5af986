//! Installs the nft table for edge addresses, and makes the kernel forget flows whose source address is no longer right.

use std::sync::Arc;

use overlay_control::api::PortProtocol;

use super::outcome::{Reconciled, Scope};
use crate::PlumbingConfig;
use crate::edge::{self, EdgeRules};
use crate::nft::Installation;
use crate::ports::{Flow, forget};

/// The rules for edge addresses and their nft table.
#[derive(Debug)]
pub(super) struct Edge {
    config: Arc<PlumbingConfig>,
    table: Installation,
    /// The rules and their script. Until they are set, the table of an earlier run stays as it is.
    wanted: Option<(Arc<EdgeRules>, String)>,
    in_force: Arc<EdgeRules>,
}

impl Edge {
    pub(super) fn new(config: Arc<PlumbingConfig>) -> Self {
        let table = Installation::new("install the rules for edge addresses", vec![("inet", edge::table(&config))]);
        Self { config, table, wanted: None, in_force: Arc::default() }
    }

    /// Sets the rules for the next reconcile; `None` if the cluster has no edge addresses.
    pub(super) fn set(&mut self, rules: Option<&Arc<EdgeRules>>) {
        if rules != self.wanted.as_ref().map(|(rules, _)| rules) {
            self.wanted = rules.map(|rules| (Arc::clone(rules), edge::script(&self.config, rules)));
        }
    }

    /// The rules that the kernel has.
    pub(super) fn in_force(&self) -> &Arc<EdgeRules> {
        &self.in_force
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
    pub(super) fn reconcile(&mut self, scope: Scope, outcome: &mut Reconciled) {
        let name = edge::table(&self.config);
        let next = match &self.wanted {
            Some((rules, script)) => {
                let result = self.table.ensure(script, scope.verification());
                let next = if result.is_ok() { Arc::clone(rules) } else { Arc::default() };
                outcome.note_if_changed(result, || format!("installed the rules for edge addresses in {name}"));
                next
            }
            None if self.table.is_installed() => {
                outcome.note(self.table.remove(), || format!("removed the nft table {name}"));
                Arc::default()
            }
            None => return,
        };
        if !Arc::ptr_eq(&next, &self.in_force) {
            forget_stale_flows(&self.in_force, &next);
            self.in_force = next;
        }
    }
}

/// The kernel translates a flow as it did its first packet. It would also judge a connection that comes back from another gateway by
/// the windows that it saw last.
fn forget_stale_flows(before: &EdgeRules, now: &EdgeRules) {
    if before.translations == now.translations && now.elsewhere.is_subset(&before.elsewhere) {
        return;
    }
    let is_stale = |flow: &Flow| {
        let [old, new] = [before, now].map(|rules| rules.address_for(flow.from, flow.answers.ip()));
        flow.seen_as != flow.from && (now.elsewhere.contains(&flow.seen_as) || old != new && new != Some(flow.seen_as))
    };
    for ipv4 in [true, false] {
        if !before.translations.iter().chain(&now.translations).any(|it| it.address.is_ipv4() == ipv4) {
            continue;
        }
        for protocol in [PortProtocol::Tcp, PortProtocol::Udp] {
            if let Err(error) = forget(ipv4, protocol, is_stale) {
                tracing::warn!(cause = %error, "flows keep their source address until they end by themselves");
            }
        }
    }
}
