//! The life of the process: its sockets and privileges, its start, the upgrade to a successor, and its end.

mod confine;
mod options;
mod sockets;
mod successor;
mod watchdog;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::{CommandFactory as _, FromArgMatches as _};
use overlay_control::ProblemCode;
use overlay_control::api::{MESH_NAME, PROXY_NAME, call};
use overlay_wire::ShellWord;
use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use self::options::{ProcessRole, ProxyOptions};
use self::sockets::{HttpSockets, ListeningSockets, SiteSockets};
use self::successor::SuccessorProcess;
use self::watchdog::SystemdWatchdog;
use crate::certificates::{CertificateService, ServiceDependencies};
use crate::daemon::{self, TablesOrigin, WhenUnneeded};
use crate::gateway::{self, ControllerSettings};
use crate::observe::{RequestObservers, SpanExporter};
use crate::serve;
use crate::shared::{ProcessStage, SharedState};
use crate::status::problem;
use crate::storage::StateDirectory;
use crate::upstream::HttpFetcher;

/// How long connections may go on after a stop.
const DRAIN_AFTER_STOP: Duration = Duration::from_secs(15);
/// How long they may go on once another process takes the new ones.
const DRAIN_AFTER_UPGRADE: Duration = Duration::from_secs(300);
/// How long a pod that is being deleted still accepts connections.
const LAST_CONNECTIONS: Duration = Duration::from_secs(2);
/// How long an upgrade waits for the orders in flight.
const ORDERS_FINISH: Duration = Duration::from_secs(30);
/// The most threads that carry requests, unless more are asked for.
const MAX_THREADS: usize = 8;

/// Runs the proxy until it is stopped, replaced or no longer needed on this host.
pub fn main(version: &'static str) -> ExitCode {
    let options = ProxyOptions::from_arg_matches(&ProxyOptions::command().version(version).get_matches())
        .unwrap_or_else(|error| error.exit());
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_max_level(options.log_level)
        .with_target(false)
        .log_internal_errors(false)
        .init();
    match run(&options, version) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("overlay-proxy cannot run: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &ProxyOptions, version: &str) -> Result<()> {
    if let Some((address, certificate)) = options.controller.zip(options.controller_certificate.clone()) {
        let controller = ControllerSettings { address, certificate, token: options.token.clone() };
        tracing::info!(version, "overlay-proxy starts");
        return run_threads(options, HttpFetcher(None), async |shared, exporter| {
            let shutdown_delay = Duration::from_secs(options.shutdown_delay_seconds);
            gateway::run(shared, controller, exporter, shutdown_delay, StopSignals::new()?.next()).await
        });
    }
    // After an upgrade of the package, the link names a deleted file.
    let program = std::env::current_exe()?;
    let passed = HttpSockets::from_systemd()?;
    let sockets = match options.role() {
        ProcessRole::Sites => site_sockets(options, passed)?,
        ProcessRole::Mesh | ProcessRole::MeshPod => mesh_sockets(options)?,
    };
    run_threads(options, HttpFetcher(Some(options.socket.clone())), async |shared, exporter| {
        RunningProcess { options, shared, sockets, program }.run(exporter, version).await
    })
}

/// Gets the sockets from a predecessor or from systemd, or else opens them as root and then changes the user.
fn site_sockets(options: &ProxyOptions, from_systemd: Option<HttpSockets>) -> Result<ListeningSockets> {
    if options.take_over {
        return ListeningSockets::inherit_site(successor::receive()?);
    }
    if let Some(host) = from_systemd {
        return ListeningSockets::open_site(host);
    }

    let host = HttpSockets { http: serve::listen(options.http)?, https: serve::listen(options.https)? };
    confine::enter(&options.netns)?;
    let sockets = ListeningSockets::open_site(host)?;
    confine::become_user(&options.user, Some(&options.state), &options.socket)?;
    Ok(sockets)
}

/// Gets the socket from a predecessor, or opens it. A proxy that root has started by hand confines itself first.
fn mesh_sockets(options: &ProxyOptions) -> Result<ListeningSockets> {
    if options.take_over {
        return ListeningSockets::inherit_mesh(successor::receive()?);
    }

    if options.role() == ProcessRole::Mesh && rustix::process::geteuid().is_root() {
        confine::enter(&options.netns)?;
        confine::become_user(&options.user, None, &options.socket)?;
    }
    ListeningSockets::open_mesh()
}

/// Drops all privileges, starts the threads, and runs the process on them.
fn run_threads(
    options: &ProxyOptions,
    fetcher: HttpFetcher,
    process: impl AsyncFnOnce(&'static SharedState, SpanExporter) -> Result<()>,
) -> Result<()> {
    confine::drop_privileges()?;
    let threads = options.threads.map_or_else(
        || std::thread::available_parallelism().map_or(1, |processors| processors.get().min(MAX_THREADS)),
        NonZeroUsize::get,
    );
    let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime =
        builder.worker_threads(threads).max_blocking_threads(16).thread_name("requests").enable_all().build()?;

    let (observers, exporter) = RequestObservers::start()?;
    let shared = Box::leak(Box::new(SharedState::new(observers, fetcher)?));
    let ended = runtime.block_on(process(shared, exporter));
    runtime.shutdown_background();
    ended
}

struct RunningProcess<'a> {
    options: &'a ProxyOptions,
    shared: &'static SharedState,
    sockets: ListeningSockets,
    program: PathBuf,
}

/// The signals that end the process.
struct StopSignals([Signal; 2]);

impl StopSignals {
    fn new() -> Result<Self> {
        Ok(Self([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?]))
    }

    async fn next(&mut self) {
        let [term, interrupt] = &mut self.0;
        tokio::select! { _ = term.recv() => {}, _ = interrupt.recv() => {} }
    }
}

impl RunningProcess<'_> {
    async fn run(self, exporter: SpanExporter, version: &str) -> Result<()> {
        let shared = self.shared;
        let options = self.options;
        let storage = StateDirectory::new(options.state.clone());
        let mut stop = StopSignals::new()?;
        let mut reload = signal(SignalKind::hangup())?;

        // Connections wait in the sockets until there are tables. A predecessor has better ones than the disk.
        let mut origin = self.follow_daemon(&storage)?;
        let is_enough = |origin: &TablesOrigin| {
            *origin != TablesOrigin::Nothing && (*origin != TablesOrigin::Disk || !options.take_over)
        };
        let first = tokio::select! {
            () = stop.next() => return Ok(()),
            first = origin.wait_for(is_enough) => *first?,
        };
        if first == TablesOrigin::Unneeded {
            self.report_unneeded();
            return Ok(());
        }

        match &self.sockets {
            ListeningSockets::Site(sockets) => self.start_sites(sockets, exporter, &storage)?,
            ListeningSockets::Mesh(_) => self.start_mesh(exporter)?,
        }
        if options.role() == ProcessRole::MeshPod {
            tokio::spawn(gateway::answer_probes(shared));
        }
        let reporter = ReporterThread::start(shared, options)?;
        tracing::info!(version, proxy = shared.tables.load().name, pid = std::process::id(), "overlay-proxy serves");
        let _ = if options.take_over { successor::report_ready() } else { sd_notify::notify(&[NotifyState::Ready]) };

        let watchdog = SystemdWatchdog::start();
        let successor = loop {
            tokio::select! {
                () = stop.next() => break None,
                () = until_unneeded(&mut origin) => break None,
                _ = reload.recv() => if let Some(successor) = self.upgrade().await { break Some(successor) },
            }
        };
        if let Some(successor) = successor {
            tracing::info!(pid = successor.pid, "a successor has taken over");
            watchdog.hand_over(successor).await;
        }

        self.shut_down(successor, &mut stop).await;
        reporter.finish(shared).await;
        Ok(())
    }

    fn follow_daemon(&self, storage: &StateDirectory) -> Result<watch::Receiver<TablesOrigin>> {
        let socket = &self.options.socket;
        Ok(match self.options.role() {
            ProcessRole::Sites => daemon::follow_sites(self.shared, socket, storage.clone())?,
            ProcessRole::Mesh => daemon::follow_mesh(self.shared, socket, WhenUnneeded::End)?,
            ProcessRole::MeshPod => daemon::follow_mesh(self.shared, socket, WhenUnneeded::Wait)?,
        })
    }

    /// Tells the log and systemd that the process ends because this host does not need it.
    fn report_unneeded(&self) {
        match self.options.role() {
            ProcessRole::Sites => {
                tracing::info!("this host runs no proxy; `overlayctl proxy add` names the hosts that do")
            }
            ProcessRole::Mesh | ProcessRole::MeshPod => {
                tracing::info!("this host needs no mesh proxy; `overlayctl service set NAME --http` changes that")
            }
        }
        let _ = sd_notify::notify(&[NotifyState::Ready, NotifyState::Stopping]);
    }

    /// Closes the listeners, and waits for the connections that are open.
    async fn shut_down(self, successor: Option<SuccessorProcess>, stop: &mut StopSignals) {
        let shared = self.shared;
        let is_pod = self.options.role() == ProcessRole::MeshPod;

        // Another pod gets the node's new connections, once the daemon has heard this.
        if is_pod {
            shared.status.change_state(|state| state.is_serving = false);
            tokio::time::sleep(LAST_CONNECTIONS).await;
        }

        let is_replaced = successor.is_some() || is_pod;
        shared.enter_stage(if is_replaced { ProcessStage::Replaced } else { ProcessStage::Stopping });
        shared.status.change_state(|state| state.is_serving = false);
        drop(self.sockets);

        let timeout = if is_replaced { DRAIN_AFTER_UPGRADE } else { DRAIN_AFTER_STOP };
        drain(shared, successor, timeout, stop).await;
    }

    /// Loads the certificates, and then accepts connections.
    fn start_sites(&self, sockets: &SiteSockets, exporter: SpanExporter, storage: &StateDirectory) -> Result<()> {
        let shared = self.shared;
        let parts = ServiceDependencies {
            store: &shared.certificates,
            tables: &shared.tables,
            fetcher: &shared.fetcher,
            status: &shared.status,
        };
        let certificates = CertificateService::open(
            parts,
            storage.subdirectory(&format!("proxy-{}", shared.tables.load().name)),
            self.options.certificates.clone(),
        )?;
        let peers = sockets.peers.try_clone()?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        // These wait for the disk and for outside servers, so they have a thread of their own.
        std::thread::Builder::new()
            .name("certificates".into())
            .spawn(move || run_background(shared, &runtime, certificates, peers, exporter))?;
        self.accept(sockets.host.ports().context("the sockets have no address")?)
    }

    /// The mesh has no certificates.
    fn start_mesh(&self, exporter: SpanExporter) -> Result<()> {
        let shared = self.shared;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let export = move || {
            runtime.block_on(exporter.run(&shared.fetcher, &shared.status, || shared.tables.load().collector()))
        };
        std::thread::Builder::new().name("spans".into()).spawn(export)?;
        self.accept([0; 2])
    }

    fn accept(&self, ports: [u16; 2]) -> Result<()> {
        let shared = self.shared;
        for (listener, kind) in self.sockets.listeners() {
            tokio::spawn(serve::accept(shared, TcpListener::from_std(listener.try_clone()?)?, kind));
        }
        shared.enter_stage(ProcessStage::Serving);
        shared.status.change_state(|state| {
            state.is_serving = true;
            state.ports = ports;
            state.listens_at = self.sockets.host_address();
        });
        Ok(())
    }

    /// Starts a successor, and returns it if it has taken over.
    async fn upgrade(&self) -> Option<SuccessorProcess> {
        // An order that is cut off has to be placed again, and authorities limit that.
        let latest = Instant::now() + ORDERS_FINISH;
        while !self.shared.certificates.orders_in_flight.lock().is_empty() && Instant::now() < latest {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        let started = successor::start(&self.program, &self.sockets).await;
        let unit = if self.options.role() == ProcessRole::Sites { PROXY_NAME } else { MESH_NAME };
        let what = "the proxy was not upgraded, and the old one keeps running";
        let next = format!("read `journalctl -u {}`, then `systemctl reload {unit}`", ShellWord(&unit));
        self.shared.status.set_problems(
            "upgrade",
            started.as_ref().err().map(|why| problem(ProblemCode::ProxyFault, what, format!("{why:#}"), next)),
        );

        started.ok()
    }
}

/// The thread that reports to the daemon.
struct ReporterThread {
    thread: JoinHandle<()>,
    is_ending: Arc<AtomicBool>,
}

impl ReporterThread {
    fn start(shared: &'static SharedState, options: &ProxyOptions) -> Result<Self> {
        let is_ending = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_ending);
        let is_last = move || flag.load(Relaxed);

        let thread = match options.role() {
            ProcessRole::Sites => daemon::report(shared, &options.socket, call::proxy::Report, is_last)?,
            ProcessRole::Mesh | ProcessRole::MeshPod => {
                let request = |report| call::mesh_proxy::Report { addresses: daemon::own_addresses(), report };
                daemon::report(shared, &options.socket, request, is_last)?
            }
        };
        Ok(Self { thread, is_ending })
    }

    /// Waits up to a second for the last report and the last lines of the access log.
    async fn finish(self, shared: &SharedState) {
        self.is_ending.store(true, Relaxed);
        shared.status.wake();

        let written = async {
            while !self.thread.is_finished() || shared.observers.unwritten.load(Relaxed) > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), written).await;
    }
}

fn run_background(
    shared: &'static SharedState,
    runtime: &Runtime,
    certificates: CertificateService,
    peers: std::net::TcpListener,
    exporter: SpanExporter,
) {
    let target = || shared.tables.load().collector();
    runtime.block_on(async {
        let manage_certificates = async {
            match TcpListener::from_std(peers) {
                Ok(peers) => tokio::select! {
                    () = certificates.run(peers) => {}
                    () = shared.wait_for_stage(ProcessStage::Replaced) => {}
                },
                Err(error) => tracing::error!(%error, "certificates are not kept"),
            }
        };
        tokio::join!(manage_certificates, exporter.run(&shared.fetcher, &shared.status, target));
    });
}

async fn until_unneeded(origin: &mut watch::Receiver<TablesOrigin>) {
    if origin.wait_for(|origin| *origin == TablesOrigin::Unneeded).await.is_ok() {
        tracing::info!("this host no longer runs this proxy");
    }
}

/// Waits until the connections have ended, or their time is up.
async fn drain(shared: &SharedState, successor: Option<SuccessorProcess>, timeout: Duration, stop: &mut StopSignals) {
    let mut deadline = Instant::now() + timeout;
    loop {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
            () = stop.next() => {
                shared.enter_stage(ProcessStage::Stopping);
                deadline = deadline.min(Instant::now() + DRAIN_AFTER_STOP);
            }
        }
        match shared.clients.connections.load(Relaxed) {
            0 => return,
            // systemd learns of that only once this process, its parent, has ended.
            _ if successor.is_some_and(successor::has_failed) => return tracing::warn!("the successor has failed"),
            connections if Instant::now() >= deadline => {
                return tracing::info!(connections, "the last connections are closed");
            }
            _ => {}
        }
    }
}
