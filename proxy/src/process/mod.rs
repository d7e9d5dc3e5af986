//! The life of the process: its sockets and rights, its start, the upgrade to a successor, and its end.

mod confine;
mod sockets;
mod successor;

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use overlay_control::ProblemCode;
use overlay_control::api::{MESH_NAME, PROXY_NAME, call};
use rustix::process::Pid;
use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use self::sockets::{HttpSockets, SiteSockets, Sockets};
use crate::board::problem;
use crate::certificates::{CertificateService, Parts};
use crate::daemon::{self, Origin, Unneeded};
use crate::gateway::{self, Controller};
use crate::observe::{Exporter, Observers};
use crate::serve;
use crate::shared::{Shared, Stage};
use crate::storage::Storage;
use crate::upstream::Fetcher;

/// How long connections may go on after a stop, and after an upgrade.
const DRAIN: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(300));
/// How long a pod that is being deleted still accepts connections.
const LAST_CONNECTIONS: Duration = Duration::from_secs(2);
/// How long an upgrade waits for the orders under way.
const ORDERS_FINISH: Duration = Duration::from_secs(30);
/// The most threads that carry requests, unless more are asked for.
const MAX_THREADS: usize = 8;

/// Serves the sites of the overlay network, or carries the requests between its services. systemd starts it where it is needed.
///
/// SIGHUP starts the installed program as a successor, without losing a request. SIGTERM finishes the requests under way.
#[derive(Debug, Parser)]
#[command(name = "overlay-proxy", max_term_width = 100)]
struct Options {
    /// The control socket of the daemon.
    #[arg(long, value_name = "PATH", env = "OVERLAY_SOCKET", default_value = overlay_config::defaults::SOCKET)]
    socket: PathBuf,
    /// Carry the requests between services, instead of serving sites. The default namespace and user are then overlay-mesh.
    #[arg(long, conflicts_with = "controller")]
    mesh: bool,
    /// In a pod of the mesh's DaemonSet: stay in its namespace, and wait while the node needs no proxy.
    #[arg(long, requires = "mesh", hide = true)]
    in_pod: bool,
    /// The directory for keys and tables.
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib/overlay-proxy")]
    state: PathBuf,
    /// The directory with certificates from files.
    #[arg(long, value_name = "DIRECTORY", default_value = "/etc/overlay-proxy")]
    certificates: PathBuf,
    /// The threads that carry requests; default: one for each processor, up to 8.
    #[arg(long, value_name = "COUNT")]
    threads: Option<NonZeroUsize>,
    /// The least important messages that are logged.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: tracing::Level,
    /// Without systemd: the host's address for HTTP.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:80")]
    http: SocketAddr,
    /// Without systemd: the host's address for HTTPS.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:443")]
    https: SocketAddr,
    /// Without systemd: the network namespace that `overlayctl proxy attach` has prepared.
    #[arg(long, value_name = "NAME", default_value = PROXY_NAME, default_value_if("mesh", "true", MESH_NAME))]
    netns: String,
    /// Without systemd: the user to become.
    #[arg(long, value_name = "NAME", default_value = PROXY_NAME, default_value_if("mesh", "true", MESH_NAME))]
    user: String,
    /// In a pod of a Kubernetes Gateway: the controller that has its routes.
    #[arg(long, value_name = "ADDRESS:PORT", requires = "controller_certificate", hide = true)]
    controller: Option<SocketAddr>,
    /// The controller's certificate, in PEM.
    #[arg(long, env = "OVERLAY_CONTROLLER_CERTIFICATE", hide = true)]
    controller_certificate: Option<String>,
    /// The file with the pod's token for the controller.
    #[arg(long, default_value = "/var/run/secrets/overlay/token", hide = true)]
    token: PathBuf,
    /// Take the sockets of a running proxy from standard input.
    #[arg(long, hide = true)]
    take_over: bool,
}

/// Runs the proxy until it is stopped, replaced or no longer wanted on this host.
#[must_use]
pub fn main(version: &'static str) -> ExitCode {
    let options = Options::from_arg_matches(&Options::command().version(version).get_matches())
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

fn run(options: &Options, version: &str) -> Result<()> {
    if let Some((address, certificate)) = options.controller.zip(options.controller_certificate.clone()) {
        let controller = Controller { address, certificate, token: options.token.clone() };
        tracing::info!(version, "overlay-proxy starts");
        return run_threads(options, Fetcher(None), async |shared, exporter| {
            gateway::run(shared, (controller, exporter), Stop::new()?.next()).await
        });
    }
    // After an upgrade of the package, the link names a deleted file.
    let program = std::env::current_exe()?;
    let passed = HttpSockets::from_systemd()?;
    let sockets = if options.mesh { mesh_sockets(options)? } else { site_sockets(options, passed)? };
    run_threads(options, Fetcher(Some(options.socket.clone())), async |shared, exporter| {
        Process { options, shared, sockets, program }.run(exporter, version).await
    })
}

/// Gets the sockets from a predecessor or from systemd, or else opens them as root and then changes the user.
fn site_sockets(options: &Options, from_systemd: Option<HttpSockets>) -> Result<Sockets> {
    if options.take_over {
        return Sockets::inherit_site(successor::receive()?);
    }
    if let Some(host) = from_systemd {
        return Sockets::open_site(host);
    }

    let host = HttpSockets { http: serve::listen(options.http)?, https: serve::listen(options.https)? };
    confine::enter(&options.netns)?;
    let sockets = Sockets::open_site(host)?;
    confine::become_user(&options.user, Some(&options.state), &options.socket)?;
    Ok(sockets)
}

/// Gets the socket from a predecessor, or opens it. A proxy that root has started by hand confines itself first.
fn mesh_sockets(options: &Options) -> Result<Sockets> {
    if options.take_over {
        return Sockets::inherit_mesh(successor::receive()?);
    }

    if !options.in_pod && rustix::process::geteuid().is_root() {
        confine::enter(&options.netns)?;
        confine::become_user(&options.user, None, &options.socket)?;
    }
    Sockets::open_mesh()
}

/// Gives up all rights, starts the threads, and runs the process on them.
fn run_threads(
    options: &Options,
    fetcher: Fetcher,
    process: impl AsyncFnOnce(&'static Shared, Exporter) -> Result<()>,
) -> Result<()> {
    confine::give_up_rights()?;
    let threads = options.threads.map_or_else(
        || std::thread::available_parallelism().map_or(1, |it| it.get().min(MAX_THREADS)),
        NonZeroUsize::get,
    );
    let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime =
        builder.worker_threads(threads).max_blocking_threads(16).thread_name("requests").enable_all().build()?;
    let (observers, exporter) = Observers::start()?;
    let ended = runtime.block_on(process(Box::leak(Box::new(Shared::new(observers, fetcher)?)), exporter));
    runtime.shutdown_background();
    ended
}

struct Process<'a> {
    options: &'a Options,
    shared: &'static Shared,
    sockets: Sockets,
    program: PathBuf,
}

/// The signals that end the process.
struct Stop([Signal; 2]);

impl Stop {
    fn new() -> Result<Self> {
        Ok(Self([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?]))
    }

    async fn next(&mut self) {
        let [term, interrupt] = &mut self.0;
        tokio::select! { _ = term.recv() => {}, _ = interrupt.recv() => {} }
    }
}

impl Process<'_> {
    async fn run(self, exporter: Exporter, version: &str) -> Result<()> {
        let (shared, options, storage) = (self.shared, self.options, Storage::new(self.options.state.clone()));
        let (mut stop, mut reload) = (Stop::new()?, signal(SignalKind::hangup())?);
        let mut origin = match options.mesh {
            true => daemon::follow_mesh(
                shared,
                &options.socket,
                if options.in_pod { Unneeded::Wait } else { Unneeded::End },
            )?,
            false => daemon::follow_sites(shared, &options.socket, storage.clone())?,
        };
        // Connections wait in the sockets until there are tables. A predecessor has better ones than the disk.
        let is_enough = |it: &Origin| *it != Origin::Nothing && (*it != Origin::Disk || !options.take_over);
        let first = tokio::select! { () = stop.next() => return Ok(()), first = origin.wait_for(is_enough) => *first? };
        if first == Origin::Dismissed {
            match options.mesh {
                true => {
                    tracing::info!("this host needs no mesh proxy; `overlayctl service set NAME --http` changes that")
                }
                false => tracing::info!("this host runs no proxy; `overlayctl proxy add` names the hosts that do"),
            }
            let _ = sd_notify::notify(&[NotifyState::Ready, NotifyState::Stopping]);
            return Ok(());
        }
        match &self.sockets {
            Sockets::Site(sockets) => self.start_sites(sockets, exporter, &storage)?,
            Sockets::Mesh(_) => self.start_mesh(exporter)?,
        }
        if options.in_pod {
            tokio::spawn(gateway::answer_probes(shared));
        }
        let is_last = Arc::new(AtomicBool::new(false));
        let (socket, flag) = (options.socket.clone(), Arc::clone(&is_last));
        let was_last = move || flag.load(Relaxed);
        let of_mesh = |report| call::mesh_proxy::Report { addresses: daemon::own_addresses(), report };
        let reporter = match options.mesh {
            true => daemon::report(shared, &socket, of_mesh, was_last)?,
            false => daemon::report(shared, &socket, call::proxy::Report, was_last)?,
        };
        tracing::info!(version, proxy = shared.tables.load().name, pid = std::process::id(), "overlay-proxy serves");
        let _ = if options.take_over { successor::report_ready() } else { sd_notify::notify(&[NotifyState::Ready]) };
        let successor = loop {
            tokio::select! {
                () = stop.next() => break None,
                () = dismissed(&mut origin) => break None,
                _ = reload.recv() => if let Some(pid) = self.upgrade().await { break Some(pid) },
            }
        };
        // Another pod gets the node's new connections, once the daemon has heard this.
        if options.in_pod {
            shared.board.change_state(|state| state.is_serving = false);
            tokio::time::sleep(LAST_CONNECTIONS).await;
        }
        let is_followed = successor.is_some() || options.in_pod;
        shared.enter(if is_followed { Stage::Replaced } else { Stage::Stopping });
        shared.board.change_state(|state| state.is_serving = false);
        drop(self.sockets);
        drain(shared, (successor, if is_followed { DRAIN.1 } else { DRAIN.0 }), &mut stop).await;
        is_last.store(true, Relaxed);
        shared.board.wake();
        let written = async {
            while !reporter.is_finished() || shared.observers.unwritten.load(Relaxed) > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), written).await;
        Ok(())
    }

    /// Loads the certificates, and then accepts connections.
    fn start_sites(&self, sockets: &SiteSockets, exporter: Exporter, storage: &Storage) -> Result<()> {
        let shared = self.shared;
        let parts = Parts {
            store: &shared.certificates,
            tables: &shared.tables,
            fetcher: &shared.fetcher,
            board: &shared.board,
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
    fn start_mesh(&self, exporter: Exporter) -> Result<()> {
        let (shared, runtime) = (self.shared, Builder::new_current_thread().enable_all().build()?);
        let export =
            move || runtime.block_on(exporter.run(&shared.fetcher, &shared.board, || shared.tables.load().collector()));
        std::thread::Builder::new().name("spans".into()).spawn(export)?;
        self.accept([0; 2])
    }

    fn accept(&self, ports: [u16; 2]) -> Result<()> {
        let shared = self.shared;
        for (listener, kind) in self.sockets.listeners() {
            tokio::spawn(serve::accept(shared, TcpListener::from_std(listener.try_clone()?)?, kind));
        }
        shared.enter(Stage::Serving);
        shared.board.change_state(|state| {
            state.is_serving = true;
            state.ports = ports;
            state.listens_at = self.sockets.host_address();
        });
        Ok(())
    }

    /// Starts a successor, and returns it if it has taken over.
    async fn upgrade(&self) -> Option<Pid> {
        // An order that is cut off has to be placed again, and authorities limit that.
        let latest = Instant::now() + ORDERS_FINISH;
        while !self.shared.certificates.ordering.lock().is_empty() && Instant::now() < latest {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let started = successor::start(&self.program, &self.sockets).await;
        let unit = if self.options.mesh { MESH_NAME } else { PROXY_NAME };
        let what = "the proxy was not upgraded, and the old one goes on";
        let next = format!("read `journalctl -u {unit}`, then `systemctl reload {unit}`");
        self.shared.board.set_problems(
            "upgrade",
            started.as_ref().err().map(|why| problem(ProblemCode::ProxyFault, what, format!("{why:#}"), next)),
        );
        let pid = started.ok()?;
        tracing::info!(pid, "a successor has taken over");
        let _ = sd_notify::notify(&[NotifyState::MainPid(pid)]);
        Pid::from_raw(pid.cast_signed())
    }
}

fn run_background(
    shared: &'static Shared,
    runtime: &Runtime,
    certificates: CertificateService,
    peers: std::net::TcpListener,
    exporter: Exporter,
) {
    let target = || shared.tables.load().collector();
    runtime.block_on(async {
        let manage_certificates = async {
            match TcpListener::from_std(peers) {
                Ok(peers) => tokio::select! {
                    () = certificates.run(peers) => {}
                    () = shared.reach(Stage::Replaced) => {}
                },
                Err(error) => tracing::error!(%error, "certificates are not kept"),
            }
        };
        tokio::join!(manage_certificates, exporter.run(&shared.fetcher, &shared.board, target));
    });
}

async fn dismissed(origin: &mut watch::Receiver<Origin>) {
    if origin.wait_for(|it| *it == Origin::Dismissed).await.is_ok() {
        tracing::info!("this host no longer runs this proxy");
    }
}

/// Waits until the connections have ended, or their time is up.
async fn drain(shared: &Shared, (successor, time): (Option<Pid>, Duration), stop: &mut Stop) {
    let mut deadline = Instant::now() + time;
    loop {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
            () = stop.next() => {
                shared.enter(Stage::Stopping);
                deadline = deadline.min(Instant::now() + DRAIN.0);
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
