//! Applies the tables of sites, and saves them so that the proxy can start while the daemon is away.
//!
//! The saved tables have no instances, because a reboot may give their addresses to other containers.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::api::{PROXY_NEEDED_FILE, ProxyTables, call};
use tokio::sync::watch;

use super::follower::{DaemonFollower, TablesOrigin, TablesSubscriber};
use crate::clients::DeploymentKind;
use crate::clock::now_ms;
use crate::shared::{ProcessStage, SharedState};
use crate::storage::StateDirectory;
use crate::tables::{FailureReport, TablesCompiler};
use crate::upstream::reach_loopback_through;

const FILE: &str = "tables";

/// Keeps the tables up to date until the daemon dismisses this proxy.
pub(crate) fn follow_sites(
    shared: &'static SharedState,
    socket: &Path,
    storage: StateDirectory,
) -> io::Result<watch::Receiver<TablesOrigin>> {
    reach_loopback_through(socket);

    let (origin, receiver) = watch::channel(TablesOrigin::Nothing);
    DaemonFollower::new(shared, socket, SitesSubscriber::new(shared, storage, origin)).spawn()?;
    Ok(receiver)
}

pub(super) struct SitesSubscriber {
    shared: &'static SharedState,
    storage: StateDirectory,
    origin: watch::Sender<TablesOrigin>,
    compiler: TablesCompiler,
    revision: u64,
    sites_revision: u64,
    /// The proxy's name and definition in the file.
    saved_proxy: Option<(String, String)>,
}

impl TablesSubscriber for SitesSubscriber {
    type Watch = call::proxy::Watch;

    const NEEDED_FILE: &str = PROXY_NEEDED_FILE;

    fn watch(&self) -> Self::Watch {
        call::proxy::Watch { revision: self.revision, sites_revision: self.sites_revision }
    }

    fn handle_update(&mut self, update: Option<Box<ProxyTables>>) {
        let Some(update) = update else { return };
        if !self.is_for_this_proxy(&update) {
            self.handle_unneeded();
            return;
        }

        self.revision = update.revision;
        self.sites_revision = update.sites_revision;
        let definitions = ProxyTables {
            sites: update.sites.clone(),
            proxy: update.proxy.clone(),
            host: update.host.clone(),
            domain: update.domain.clone(),
            ..ProxyTables::default()
        };

        self.apply(*update, TablesOrigin::Daemon);
        self.save(definitions);
    }

    fn handle_outage(&mut self) {
        if self.origin() == TablesOrigin::Nothing
            && let Some(saved) = self.storage.load(FILE)
        {
            self.apply(saved, TablesOrigin::Disk);
        }
    }

    fn handle_unneeded(&mut self) {
        self.storage.remove(FILE);
        self.origin.send_replace(TablesOrigin::Unneeded);
    }

    fn sweep(&mut self) {
        self.compiler.sweep(now_ms());

        let status = &self.shared.status;
        if self.shared.is_daemon_away.load(Relaxed) {
            status.set_problems("tables", []);
            FailureReport::default().publish(status);
        } else {
            status.set_problems("tables", self.compiler.problems());
            let tables = self.shared.tables.load();
            FailureReport::of_sites(&tables, now_ms())
                .with_missing_keys(&tables, self.shared.token_issuers.without_keys())
                .publish(status);
        }
        status.set_problems("issuers", self.shared.token_issuers.problems());
        status.set_problems("warnings", self.shared.fallbacks());

        let tables = self.shared.tables.load();
        status.set_problems(
            "clients",
            self.shared.clients.problems(DeploymentKind::Sites { proxy: &tables.name }, &tables.settings),
        );
    }

    fn is_finished(&self) -> bool {
        self.origin() == TablesOrigin::Unneeded
    }
}

impl SitesSubscriber {
    pub(super) fn new(
        shared: &'static SharedState,
        storage: StateDirectory,
        origin: watch::Sender<TablesOrigin>,
    ) -> Self {
        Self {
            shared,
            storage,
            origin,
            compiler: TablesCompiler::default(),
            revision: 0,
            sites_revision: 0,
            saved_proxy: None,
        }
    }

    fn origin(&self) -> TablesOrigin {
        *self.origin.borrow()
    }

    /// A process serves only the proxy that its first tables name, because it holds that proxy's keys.
    fn is_for_this_proxy(&self, update: &ProxyTables) -> bool {
        let Some((name, _)) = &update.proxy else { return false };
        self.origin() == TablesOrigin::Nothing || *name == self.shared.tables.load().name
    }

    fn apply(&mut self, update: ProxyTables, origin: TablesOrigin) {
        let devices = update.devices.iter().flat_map(|group| &group.fingerprints).copied().collect();
        let tables = self.compiler.compile(update, &self.shared.tables.load(), now_ms());
        let is_tapped = tables.is_tapped;

        self.shared.activate(Arc::new(tables));
        self.shared.status.change_state(|state| state.devices = devices);
        if is_tapped {
            self.shared.status.wake();
        }
        self.origin.send_replace(origin);
    }

    /// Saves definitions that have changed, unless a successor owns the file now.
    fn save(&mut self, mut definitions: ProxyTables) {
        let has_changed = definitions.sites.is_some() || definitions.proxy != self.saved_proxy;
        if !has_changed || self.shared.has_reached(ProcessStage::Replaced) {
            return;
        }

        // An update leaves the sites out if they are the same.
        if definitions.sites.is_none() {
            definitions.sites = self.storage.load::<ProxyTables>(FILE).and_then(|saved| saved.sites);
        }
        let error = self.storage.save(FILE, &definitions).err();
        self.saved_proxy = definitions.proxy;

        let problem = error.map(|error| self.storage.problem("the proxy's sites are active but not saved", &error));
        self.shared.status.set_problems("saving", problem);
    }
}
