//! Keeping the [`shortcut`] of containers' packets: every look says what it should be, and it is put in force when nobody waits.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_control::api::Problem;
use overlay_wire::ruleset::tables;

use super::{Plumber, Reconciled, Scope};
use crate::desired::Attachment;
use crate::nft::{Installation, Look};
use crate::{PlumbingConfig, PlumbingError, firewall, shortcut};

/// The table and what is to become of it.
#[derive(Debug)]
pub(super) struct Shortcut {
    table: Installation,
    /// Whether the kernel may have it; an earlier run may have left one.
    may_be_there: bool,
    wanted: Option<String>,
    /// What is to be done next; `None` once it was tried.
    due: Option<Look>,
    /// Whether somebody's firewall drops what the stack forwards. Then it is asked about everything, not about a part.
    is_barred: bool,
    /// What went wrong at the last attempt.
    trouble: Option<String>,
}

impl Shortcut {
    pub(super) fn new(config: &PlumbingConfig) -> Self {
        let tables = vec![("netdev", shortcut::table(config))];
        let table = Installation::new("install the short way of containers' packets", tables);
        Self { table, may_be_there: true, wanted: None, due: Some(Look::Known), is_barred: false, trouble: None }
    }

    /// Whether something is to be done when there is time.
    pub(super) fn is_due(&self) -> bool {
        self.due.is_some()
    }

    /// Notes whether a forward chain of somebody else stops the overlay's packets; one that does is asked at once.
    pub(super) fn bar(&mut self, is_barred: bool) {
        self.is_barred = is_barred || firewall::legacy::may_have_filter() || firewall::saved::forbids_netdev();
        if self.is_barred {
            self.install(Look::Known);
        }
    }

    /// Removes a table among the host's chains that this process did not install. It may come from a saved ruleset, whose interface
    /// indexes belong to other devices now.
    pub(super) fn remove_stale(&mut self, chains: &str, config: &PlumbingConfig) {
        if !self.table.is_installed() && chains.contains(&format!("table netdev {} {{", shortcut::table(config))) {
            self.may_be_there = true;
            self.trouble = self.remove().err().map(|error| error.to_string());
        }
    }

    fn want(&mut self, script: Option<String>, scope: Scope) {
        if scope == Scope::Everything && (script.is_some() || self.trouble.is_some()) {
            self.due = Some(Look::Compare);
        } else if script != self.wanted {
            self.due = self.due.or(Some(Look::Known));
        }
        self.wanted = script;
    }

    /// Puts in force what is wanted. Without it packets take the way through the stack.
    pub(super) fn settle(&mut self, config: &PlumbingConfig) {
        let Some(look) = self.due.take() else { return };
        if self.wanted.is_some() && !self.is_barred {
            // A firewall may have come since the last look at everything. Where nobody can tell, there may be one.
            let (ours, tun) = (&config.nft_table, &config.interface);
            let found = firewall::chains().and_then(|chains| firewall::suspects(&chains, ours, &["forward"]));
            self.is_barred = found.map_or(true, |text| firewall::forward::must_see(&tables(&text), ours, tun));
        }
        self.install(look);
    }

    fn install(&mut self, look: Look) {
        let mut result = match self.wanted.as_ref().filter(|_| !self.is_barred) {
            Some(script) => {
                self.may_be_there = true;
                self.table.ensure(script, look).and_then(|_| self.table.remember())
            }
            None => self.remove(),
        };
        if result.is_err() {
            // One of before would go on.
            result = self.remove().and(result);
        }
        let trouble = result.err().map(|error| error.to_string());
        if let Some(cause) = trouble.as_ref().filter(|cause| self.trouble.as_ref() != Some(*cause)) {
            tracing::info!(cause, "containers' packets take the longer way through the host's IP stack");
        }
        self.trouble = trouble;
    }

    /// Removes the table; one that is not there is fine, also where the kernel has no such tables.
    pub(super) fn remove(&mut self) -> Result<(), PlumbingError> {
        if self.may_be_there {
            self.table.remove().or_else(|error| if self.table.list()?.is_none() { Ok(()) } else { Err(error) })?;
            self.may_be_there = false;
        }
        Ok(())
    }
}

impl Plumber {
    /// Decides what the short way is to be.
    pub(super) async fn want_shortcut(
        &mut self,
        scope: Scope,
        attachments: &[Attachment],
        tun: Option<u32>,
        outcome: &mut Reconciled,
    ) {
        let script = if let Some(tun_index) = tun.filter(|_| self.config.shortcut) {
            match self.kernel.all_addresses().await {
                Ok(addresses) => {
                    let addresses: BTreeSet<IpAddr> = addresses.iter().map(|address| address.ip).collect();
                    let mtu = self.journal.lives().map(|lease| lease.mtu).min().unwrap_or(self.config.mtu);
                    shortcut::script(
                        &self.config,
                        &self.learned,
                        attachments,
                        &shortcut::Host { addresses, mtu, tun_index },
                    )
                }
                Err(error) => {
                    outcome.problems.push(Problem::from(&error));
                    None
                }
            }
        } else {
            None
        };
        self.shortcut.want(script, scope);
    }
}
