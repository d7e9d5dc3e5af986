//! A simulated host with its two proxies. It applies the coordinator's actions, and checks S16 whenever tables are sent.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{MESH_NAME, MeshTables, PROXY_NAME, ProxyTables};
use overlay_dataplane::FlowTuple;
use overlay_director::coordinator::{CoordinatorAction, HostState, ProxyKind};
use overlay_director::definitions::ProposalReview;
use overlay_director::exposure::ExposureContext;
use overlay_director::sites::SiteContext;
use overlay_director::{ClockReading, Director, DirectorOutputs};
use overlay_plumbing::attachment::LocalAttachment;
use overlay_routing::definitions::Definitions;
use overlay_routing::gossip::Gossip;
use overlay_routing::networks::ClusterNetworks;
use overlay_wire::packet::protocol;
use rand_chacha::ChaCha8Rng;

use super::daemon::{Daemon, Files};
use super::proxy::{ModelProxy, Table};
use crate::sim::cast;
use crate::sim::link::{below, chance};
use crate::sim::machine::{HostConfig, Machine};
use crate::sim::violation::Broken;

/// The longest time that most jobs take.
const USUAL_JOB_MS: usize = 20;
/// The longest time that a slow job takes, such as a plan of thousands of sites.
const SLOW_JOB_MS: usize = 1500;
const SLOW_JOB_SHARE: f64 = 0.05;

#[derive(Debug)]
pub(crate) struct HttpHost {
    pub(super) site_proxy: ModelProxy,
    pub(super) mesh_proxy: ModelProxy,
    pub(super) daemon: Option<Daemon>,
    files: Files,
}

impl HttpHost {
    pub(crate) fn new(index: usize) -> Self {
        Self {
            site_proxy: ModelProxy::new(cast::container(index, 0)),
            mesh_proxy: ModelProxy::new(cast::container(index, 1)),
            daemon: None,
            files: Files::default(),
        }
    }

    pub(crate) fn proxy(&mut self, kind: ProxyKind) -> &mut ModelProxy {
        match kind {
            ProxyKind::Sites => &mut self.site_proxy,
            ProxyKind::Mesh => &mut self.mesh_proxy,
        }
    }

    pub(crate) fn scene(&self, config: &HostConfig, now_ms: u64) -> Option<ExposureContext> {
        self.daemon.as_ref()?.scene(config.file(), now_ms)
    }

    pub(crate) fn crash_daemon(&mut self) {
        self.daemon = None;
    }

    /// Changes definitions. The daemon must run, and the change must be valid.
    pub(crate) fn write(
        &mut self,
        gossip: &mut Gossip,
        now: ClockReading,
        decide: impl FnOnce(&Definitions, &SiteContext<'_>) -> ProposalReview,
    ) {
        self.daemon.as_mut().expect("the daemon runs").write(gossip, now, decide);
    }

    /// Gives the director its inputs: the saved facts after a start, and later those of finished jobs.
    pub(crate) fn before_director(
        &mut self,
        config: &HostConfig,
        director: &mut Director,
        gossip: &mut Gossip,
        now: ClockReading,
    ) {
        if let Some(daemon) = &mut self.daemon {
            daemon.finish_jobs(&mut self.files, director, gossip, now);
            daemon.follow_definitions(gossip);
            return;
        }

        let residents = [
            (PROXY_NAME.to_owned(), resident(self.site_proxy.address)),
            (MESH_NAME.to_owned(), resident(self.mesh_proxy.address)),
        ];
        let host = HostState {
            id: gossip.host_id(),
            config: config.file(),
            view: Arc::default(),
            catalogue: Arc::default(),
            residents: Arc::new(residents.into()),
            own_addresses: Vec::new(),
            snapshot: Arc::default(),
            has_request_rules: false,
        };
        self.daemon = Some(Daemon::start(host, &self.files, director, now.instant));
    }

    /// Lets the proxies report, makes the coordinator's turn, and applies its actions.
    pub(crate) fn after_director(
        &mut self,
        outputs: &DirectorOutputs,
        machine: &Machine,
        rng: &mut ChaCha8Rng,
        now: ClockReading,
    ) -> Result<(), Broken> {
        let Self { site_proxy, mesh_proxy, daemon: Some(daemon), .. } = self else { return Ok(()) };
        daemon.follow_director(outputs, machine);

        let Daemon { coordinator, host, .. } = daemon;
        let addresses = [mesh_proxy.address];
        site_proxy.report(now.instant, |report| coordinator.handle_site_report(report));
        mesh_proxy.report(now.instant, |report| coordinator.handle_mesh_report(&addresses, report, host, now.instant));
        coordinator.run_due_work(host, now);

        while let Some(action) = daemon.coordinator.poll_action() {
            match action {
                CoordinatorAction::Run(job) => daemon.start_job(job, now.instant + job_time(rng)),
                CoordinatorAction::SendSiteTables(tables) => {
                    check_site_ways(&tables, site_proxy.address, &daemon.planned_networks, machine)?;
                    daemon.site_table = Table::for_sites(&tables);
                }
                CoordinatorAction::SendMeshTables(tables) => {
                    check_mesh_ways(&tables, machine)?;
                    daemon.mesh_table = Table::for_mesh(&tables);
                }
                CoordinatorAction::SignalDemand(ProxyKind::Sites, demand) => {
                    site_proxy.handle_signal(demand, now.instant)
                }
                CoordinatorAction::SignalDemand(ProxyKind::Mesh, demand) => {
                    mesh_proxy.handle_signal(demand, now.instant)
                }
                CoordinatorAction::ShowSites(plan) => daemon.plan = plan,
                CoordinatorAction::ShowProblems(ProxyKind::Sites, problems) => daemon.site_problems = problems,
                CoordinatorAction::ShowProblems(ProxyKind::Mesh, problems) => daemon.mesh_problems = problems,
                CoordinatorAction::EndTickets(_)
                | CoordinatorAction::ShowMesh(_)
                | CoordinatorAction::AcknowledgeWrites(_) => {}
            }
        }

        site_proxy.watch(&daemon.site_table);
        mesh_proxy.watch(&daemon.mesh_table);
        Ok(())
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let daemon = self.daemon.as_ref()?;
        let timers =
            [daemon.coordinator.poll_timeout(), self.site_proxy.poll_timeout(), self.mesh_proxy.poll_timeout()];
        daemon.jobs.iter().map(|(end, _)| *end).chain(timers.into_iter().flatten()).min()
    }
}

/// Whether a host's filter lets a proxy connect to a backend.
pub(super) fn admits(machine: &Machine, proxy: IpAddr, backend: SocketAddr) -> bool {
    let tuple = FlowTuple {
        src: proxy,
        dst: backend.ip(),
        protocol: protocol::TCP,
        src_port: 40_000,
        dst_port: backend.port(),
    };
    machine.snapshot.tables.decide_again(&tuple).allows()
}

/// S16 for sites: this host's filter admits the proxy to every backend.
///
/// Gossip may bring an instance before its network. The filter then closes when the network arrives, and the next plan opens it
/// again. So only the networks that the plan could know count here; S17 covers the rest.
fn check_site_ways(
    tables: &ProxyTables,
    proxy: IpAddr,
    known: &ClusterNetworks,
    machine: &Machine,
) -> Result<(), Broken> {
    for backend in tables.pools.values().flatten() {
        let mut blocks = known.iter().flat_map(|(_, network)| network.blocks());
        let is_network_known = blocks.any(|block| block.contains(backend.address.ip()));

        if is_network_known && !admits(machine, proxy, backend.address) {
            let what = format!("the proxy on {} is told of {}, which the filter denies", tables.host, backend.address);
            return Err(("S16", what));
        }
    }
    Ok(())
}

/// S16 for the mesh: tickets lead to every backend, under the number that the proxy is given.
fn check_mesh_ways(tables: &MeshTables, machine: &Machine) -> Result<(), Broken> {
    if !tables.is_wanted {
        return Ok(());
    }

    for service in &tables.services {
        let called = SocketAddr::new(service.addresses[0], service.port);
        let entrance = machine.mesh.as_ref().and_then(|mesh| mesh.entrances.get(&called));

        for backend in service.pools.iter().flat_map(|key| &tables.pools[key]) {
            let reached = entrance.and_then(|entrance| entrance.targets.get(&tables.numbers[&backend.address]));
            if reached != Some(&backend.address) {
                let what = format!("the mesh on {} is told of {}, where no ticket leads", tables.host, backend.address);
                return Err(("S16", what));
            }
        }
    }
    Ok(())
}

fn job_time(rng: &mut ChaCha8Rng) -> Duration {
    let longest_ms = if chance(rng, SLOW_JOB_SHARE) { SLOW_JOB_MS } else { USUAL_JOB_MS };
    Duration::from_millis(1 + below(rng, longest_ms) as u64)
}

fn resident(address: IpAddr) -> LocalAttachment {
    LocalAttachment {
        lease: 1,
        addresses: vec![address],
        network: "default".to_owned(),
        netns: String::new(),
        names: Vec::new(),
        dns_servers: Vec::new(),
    }
}
