//! A model of a proxy and of the service manager that starts it. It follows its tables and reports, but serves no requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_control::api::{MeshTables, PoolInstance, ProxyReport, ProxyState, ProxyTables, SiteText, pool_key};
use overlay_director::coordinator::{ProxyDemand, ReportAck};

/// The time from the daemon's signal to the first report.
const START_TIME: Duration = Duration::from_millis(300);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The backends of each site, or of each service in the mesh.
pub(super) type Backends = BTreeMap<String, BTreeSet<SocketAddr>>;

/// The tables of either kind of proxy, reduced to what the model needs.
#[derive(Debug, Clone, Default)]
pub(super) struct Table {
    revision: u64,
    is_wanted: bool,
    /// The daemon sends routes only to a proxy that has another revision of them.
    routes_revision: u64,
    /// The keys of the pools that each name leads to.
    routes: BTreeMap<String, Vec<String>>,
    pools: BTreeMap<String, Vec<PoolInstance>>,
}

impl Table {
    pub(super) fn for_sites(tables: &ProxyTables) -> Self {
        let route = |site: &SiteText| (site.name.clone(), vec![pool_key(&target(&site.text), &site.scope)]);

        Self {
            revision: tables.revision,
            is_wanted: tables.proxy.is_some(),
            routes_revision: tables.sites_revision,
            routes: tables.sites.iter().flatten().map(route).collect(),
            pools: tables.pools.clone(),
        }
    }

    pub(super) fn for_mesh(tables: &MeshTables) -> Self {
        Self {
            revision: tables.revision,
            is_wanted: tables.is_wanted,
            routes_revision: tables.revision,
            routes: tables.services.iter().map(|service| (service.name.clone(), service.pools.clone())).collect(),
            pools: tables.pools.clone(),
        }
    }

    fn backends(&self) -> Backends {
        let mut backends = Backends::new();
        for (name, keys) in &self.routes {
            let instances = keys.iter().filter_map(|key| self.pools.get(key)).flatten();
            backends.insert(name.clone(), instances.map(|instance| instance.address).collect());
        }
        backends
    }
}

/// The service that a definition leads to.
pub(super) fn target(definition: &str) -> String {
    let definition: serde_json::Value = serde_json::from_str(definition).expect("definitions are JSON");
    definition["to"].as_str().expect("simulated definitions have one target").to_owned()
}

/// A proxy. It outlives the daemon.
#[derive(Debug)]
pub(crate) struct ModelProxy {
    pub(super) address: IpAddr,
    /// Whether it fails to start.
    pub(crate) is_broken: bool,
    /// A defect for the controls: it takes no new tables.
    pub(super) ignores_tables: bool,
    process: Option<Process>,
}

#[derive(Debug)]
struct Process {
    table: Table,
    next_report: Instant,
    last_receipt: ReportAck,
}

impl ModelProxy {
    pub(super) fn new(address: IpAddr) -> Self {
        Self { address, is_broken: false, ignores_tables: false, process: None }
    }

    /// Ends the process. Only the daemon's next signal starts another.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// The backends that it uses, if it runs.
    pub(super) fn backends(&self) -> Option<Backends> {
        self.process.as_ref().map(|process| process.table.backends())
    }

    pub(super) fn handle_signal(&mut self, demand: ProxyDemand, now: Instant) {
        if demand == ProxyDemand::Wanted && !self.is_broken && self.process.is_none() {
            let next_report = now + START_TIME;
            self.process =
                Some(Process { table: Table::default(), next_report, last_receipt: ReportAck::StateMissing });
        }
    }

    /// Takes the daemon's table if it has another revision, and exits if that table dismisses the proxy.
    pub(super) fn watch(&mut self, offered: &Table) {
        let Some(Process { table, .. }) = &mut self.process else { return };
        if offered.revision == 0 || offered.revision == table.revision || self.ignores_tables {
            return;
        }

        let previous = std::mem::replace(table, offered.clone());
        if previous.routes_revision == offered.routes_revision {
            table.routes = previous.routes;
        }
        if !offered.is_wanted {
            self.kill();
        }
    }

    /// Sends a report if one is due.
    pub(super) fn report(&mut self, now: Instant, send: impl FnOnce(ProxyReport) -> ReportAck) {
        let Some(process) = self.process.as_mut().filter(|process| process.next_report <= now) else { return };

        let mut report = ProxyReport { connections: Some(0), ..ProxyReport::default() };
        if process.last_receipt == ReportAck::StateMissing {
            let state = ProxyState { is_serving: true, ports: [80, 443], ..ProxyState::default() };
            report.state = Some((state, Vec::new()));
        }

        process.last_receipt = send(report);
        process.next_report = now + REPORT_INTERVAL;
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.process.as_ref().map(|process| process.next_report)
    }
}
