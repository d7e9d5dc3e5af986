//! The coordinator keeps sites and the mesh in effect on one host, and supervises the proxy of each.
//!
//! Both work in rounds: plan, open the packet path, tell the proxy, save, report. Anything slow is a [`CoordinatorJob`] that the driver runs
//! elsewhere. Sites and the mesh have separate rounds, so a long plan for one never holds up the other.
//!
//! Most `handle_*` methods only take note. After any of them, and when [`Coordinator::poll_timeout`] has passed, the driver
//! calls [`Coordinator::run_due_work`] and then drains [`Coordinator::poll_action`].

mod mesh;
mod mesh_problems;
mod messages;
mod round;
mod sites;
mod supervisor;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Instant;

use overlay_control::api::{ProxyReport, ProxyState, SiteStats, TapBatch, UpstreamFailure};
use overlay_routing::definitions::Definitions;

use self::mesh::MeshFeature;
pub use self::messages::{
    CoordinatorAction, CoordinatorInput, CoordinatorJob, HostState, JobResult, SavedMesh, SitePublication, WriteId,
};
use self::round::{ProxyFeature as _, RoundContext, RoundRunner};
use self::sites::SitesFeature;
pub use self::supervisor::{ProxyDemand, ProxyKind, ProxySupervisor, ReportAck};
use crate::ClockReading;
use crate::sites::{ResolvedAddresses, SiteCheckpoint, SiteInputs};

/// The state machine for sites and the mesh.
#[derive(Debug)]
pub struct Coordinator {
    sites: SitesFeature,
    site_rounds: RoundRunner,
    mesh: MeshFeature,
    mesh_rounds: RoundRunner,
    actions: VecDeque<CoordinatorAction>,
}

impl Coordinator {
    /// Creates a stopped coordinator from the saved state. The director must start with the same requirements.
    #[must_use]
    pub fn new(sites: SiteCheckpoint, mesh: SavedMesh) -> Self {
        Self {
            sites: SitesFeature::new(sites),
            site_rounds: RoundRunner::default(),
            mesh: MeshFeature::new(mesh),
            mesh_rounds: RoundRunner::default(),
            actions: VecDeque::new(),
        }
    }

    /// Starts work, or resumes it after a take-over has failed. No job may be in flight.
    pub fn handle_start(&mut self, host: &HostState, now: Instant) {
        self.sites.start(host);
        self.site_rounds.start(now);

        self.mesh.start(now);
        self.mesh_rounds.start(now);
    }

    /// Begins no more rounds. Those in flight still finish, so that their results are saved.
    pub fn handle_stop(&mut self) {
        self.site_rounds.stop();
        self.mesh_rounds.stop();
    }

    /// Notes a change on this host or in the cluster.
    pub fn handle_input(&mut self, input: CoordinatorInput) {
        self.sites.handle_input(input);
        self.mesh.handle_input(input);
    }

    /// Notes that gossip's definitions have changed. Other kinds than those of sites and the mesh cause no round.
    pub fn handle_definitions(&mut self, definitions: &Definitions) {
        self.sites.handle_definitions(definitions);
    }

    /// Notes that a request has written definitions to the store. [`CoordinatorAction::AcknowledgeWrites`] says when they are active.
    pub fn handle_write(&mut self) -> WriteId {
        self.sites.handle_write()
    }

    /// Takes the result of a job.
    pub fn handle_job_result(&mut self, result: JobResult) {
        match result {
            JobResult::SitesPlanned(planned) => {
                self.sites.handle_plan(*planned);
                self.site_rounds.handle_job_done();
            }
            JobResult::MeshPlanned(planned) => {
                self.mesh.handle_plan(*planned, &mut self.actions);
                self.mesh_rounds.handle_job_done();
            }
            JobResult::WayOpened(kind) => self.rounds(kind).handle_job_done(),
            JobResult::Saved(kind, outcome) => self.rounds(kind).handle_saved(outcome),
        }
    }

    /// Takes the TCP ports at which the daemon listens. No site may lead there.
    pub fn handle_daemon_ports(&mut self, ports: Vec<u16>) {
        self.sites.daemon_ports = ports;
    }

    /// Takes the answer for a name of [`Self::poll_lookups`], or the cause of its failure.
    pub fn handle_lookup(&mut self, name: &str, result: Result<ResolvedAddresses, String>) {
        self.sites.handle_lookup(name, result);
    }

    /// Takes a report from the proxy for sites.
    pub fn handle_site_report(&mut self, report: ProxyReport) -> ReportAck {
        self.sites.handle_report(report)
    }

    /// Takes a report from a mesh proxy that claims these addresses.
    pub fn handle_mesh_report(
        &mut self,
        addresses: &[IpAddr],
        report: ProxyReport,
        host: &HostState,
        now: Instant,
    ) -> ReportAck {
        self.mesh.handle_report(addresses, report, host, now)
    }

    /// Notes that the last process of a proxy has ended.
    pub fn handle_proxy_exit(&mut self, kind: ProxyKind, host: &HostState) {
        match kind {
            ProxyKind::Sites => self.sites.handle_proxy_exit(host),
            ProxyKind::Mesh => self.mesh.supervisor.handle_exit(),
        }
    }

    /// Starts or prolongs a tap, and returns the proxy's requests from a position on.
    pub fn handle_tap(&mut self, kind: ProxyKind, from: Option<u64>, now: Instant) -> TapBatch {
        match kind {
            ProxyKind::Sites => self.sites.supervisor().handle_tap(from, now),
            ProxyKind::Mesh => self.mesh.supervisor().handle_tap(from, now),
        }
    }

    /// Does all work that is due, up to the next jobs.
    pub fn run_due_work(&mut self, host: &HostState, now: ClockReading) {
        let mut context = RoundContext { host, now, actions: &mut self.actions };

        self.site_rounds.advance(&mut self.sites, &mut context);
        // The mesh's definitions are read with those of sites.
        if let Some(definitions) = self.sites.poll_mesh_definitions() {
            self.mesh.handle_definitions(definitions);
        }
        self.mesh_rounds.advance(&mut self.mesh, &mut context);
    }

    /// Returns the driver's next action. Actions must be applied in order.
    pub fn poll_action(&mut self) -> Option<CoordinatorAction> {
        self.actions.pop_front()
    }

    /// Returns the names that the driver has to look up after this iteration.
    pub fn poll_lookups(&mut self, now: Instant) -> Vec<String> {
        self.sites.lookups.poll_due(now)
    }

    /// Returns the time of the next iteration. A cluster without sites and mesh needs no timer.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        [self.site_rounds.poll_timeout(), self.mesh_rounds.poll_timeout()].into_iter().flatten().min()
    }

    /// Returns the supervisor of a proxy, for status and metrics.
    #[must_use]
    pub fn supervisor(&self, kind: ProxyKind) -> &ProxySupervisor {
        match kind {
            ProxyKind::Sites => &self.sites.supervisor,
            ProxyKind::Mesh => &self.mesh.supervisor,
        }
    }

    /// Returns the state of the proxy for sites, as other hosts learn it.
    #[must_use]
    pub fn site_proxy_state(&self) -> ProxyState {
        self.sites.proxy_state()
    }

    /// Returns the inputs that a plan of sites would have now. Requests are checked against them.
    #[must_use]
    pub fn site_inputs(&self, host: &HostState) -> SiteInputs {
        self.sites.inputs(host)
    }

    /// Returns the counters of each site and service.
    pub fn site_metrics(&self) -> impl Iterator<Item = &SiteStats> {
        self.sites.supervisor.requests.figures.values()
    }

    /// Returns the counters of each client and service in the mesh.
    pub fn mesh_metrics(&self) -> impl Iterator<Item = SiteStats> {
        self.mesh.metrics.stats()
    }

    /// Returns the mesh proxy's lasting failures towards instances.
    #[must_use]
    pub fn mesh_failures(&self) -> &[UpstreamFailure] {
        if self.mesh.supervisor.is_serving() { &self.mesh.failures } else { &[] }
    }

    fn rounds(&mut self, kind: ProxyKind) -> &mut RoundRunner {
        match kind {
            ProxyKind::Sites => &mut self.site_rounds,
            ProxyKind::Mesh => &mut self.mesh_rounds,
        }
    }
}
