//! The task that drives the [`Coordinator`] of sites and the mesh. It does the I/O, and decides nothing.

mod host;
mod jobs;
mod lookups;

use std::sync::Arc;
use std::time::Instant;

use overlay_control::ApiError;
use overlay_control::api::{MESH_NEEDED_FILE, PROXY_NEEDED_FILE, Problem};
use overlay_director::ClockReading;
use overlay_director::coordinator::{Coordinator, CoordinatorAction, JobResult, ProxyDemand, ProxyKind};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(crate) use self::host::HostReader;
pub(crate) use self::jobs::JobRunner;
use crate::health::events::EventLog;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::mesh::MeshState;
use crate::process::clock::unix_ms;
use crate::sites::SiteState;
use crate::state::coordinator::SharedCoordinator;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// The jobs in flight.
type JobSet = JoinSet<Result<JobResult, ApiError>>;

#[derive(Debug)]
pub(crate) struct CoordinatorTask {
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) events: EventLog,
    pub(crate) host_reader: Arc<HostReader>,
    pub(crate) job_runner: Arc<JobRunner>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) sites: Arc<SiteState>,
}

impl CoordinatorTask {
    /// Runs until `stop` is set and the rounds in flight have saved their state.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut changes = self.host_reader.subscribe();
        let mut jobs = JobSet::new();
        self.start();

        while !*stop.borrow() {
            let deadline = self.coordinator.read().poll_timeout();
            tokio::select! {
                _ = stop.changed() => break,
                input = changes.next() => self.coordinator.notify(input),
                Some(joined) = jobs.join_next() => self.finish_job(joined.ok().and_then(Result::ok)),
                () = self.coordinator.updated() => self.run_iteration(&mut jobs),
                () = sleep_until(deadline) => self.run_iteration(&mut jobs),
            }
        }

        self.coordinator.update(Coordinator::handle_stop);
        loop {
            self.run_iteration(&mut jobs);
            let Some(joined) = jobs.join_next().await else { return };
            self.finish_job(joined.ok().and_then(Result::ok));
        }
    }

    fn start(&self) {
        let host = self.host_reader.read();
        self.coordinator.update(|coordinator| coordinator.handle_start(&host, Instant::now()));
    }

    fn finish_job(&self, result: Option<JobResult>) {
        match result {
            Some(result) => self.coordinator.update(|coordinator| coordinator.handle_job_result(result)),
            // The daemon is stopping, and this round will never end.
            None => self.coordinator.abandon_writes(),
        }
    }

    fn run_iteration(&self, jobs: &mut JobSet) {
        let host = self.host_reader.read();
        let now = ClockReading { instant: Instant::now(), unix_ms: unix_ms() };

        for action in self.coordinator.run_iteration(&host, now) {
            self.apply(action, jobs);
        }
        for name in self.coordinator.poll_lookups(now) {
            lookups::start(&self.coordinator, &name);
        }
    }

    fn apply(&self, action: CoordinatorAction, jobs: &mut JobSet) {
        match action {
            CoordinatorAction::Run(job) => _ = jobs.spawn(Arc::clone(&self.job_runner).run(job)),
            CoordinatorAction::SendSiteTables(tables) => _ = self.sites.tables.send_replace(tables),
            CoordinatorAction::SendMeshTables(tables) => _ = self.mesh.tables.send_replace(tables),
            CoordinatorAction::SignalDemand(kind, demand) => self.signal_demand(kind, demand),
            CoordinatorAction::EndTickets(addresses) => self.packet_path.shared.translator.end_tickets_of(&addresses),
            CoordinatorAction::ShowSites(plan) => {
                self.sites.plan.store(plan);
                self.sites.planned.notify_one();
                self.sites.replanned_relay.notify_one();
            }
            CoordinatorAction::ShowMesh(services) => self.mesh.services.store(Arc::new(services)),
            CoordinatorAction::ShowProblems(ProxyKind::Sites, problems) => {
                self.report(ProblemSource::Sites, "site-problem", &problems)
            }
            CoordinatorAction::ShowProblems(ProxyKind::Mesh, problems) => {
                self.report(ProblemSource::Mesh, "mesh-problem", &problems)
            }
            CoordinatorAction::AcknowledgeWrites(last) => self.coordinator.acknowledge_writes(last),
        }
    }

    /// Writes or removes the file that systemd watches. The daemon has no right to start a service itself.
    fn signal_demand(&self, kind: ProxyKind, demand: ProxyDemand) {
        let (file_name, proxy) = match kind {
            ProxyKind::Sites => (PROXY_NEEDED_FILE, "the proxy"),
            ProxyKind::Mesh => (MESH_NEEDED_FILE, "the mesh's proxy"),
        };
        let file = self.settings.config.load().paths.socket.with_file_name(file_name);

        if demand == ProxyDemand::Unwanted {
            let _ = std::fs::remove_file(file);
        } else if let Err(error) = std::fs::write(&file, "") {
            tracing::warn!(cause = %error, file = %file.display(), "systemd cannot be asked to start {proxy}");
        }
    }

    /// Puts problems in the table, and logs those that are new there.
    fn report(&self, reporter: ProblemSource, event: &'static str, problems: &[Problem]) {
        let before = self.problem_table.set(reporter, problems.iter().cloned());

        for problem in problems {
            if before.iter().all(|known| known.what != problem.what) {
                self.events.warn(event, None, format!("{}: {}", problem.what, problem.why));
            }
        }
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        // The timer would round up to the next millisecond.
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}
