//! The two threads that talk to overlayd: one puts its tables in force, and one reports.
//!
//! While the daemon is away the tables stay as they are. On disk they lack their instances, whose addresses a reboot may give to others.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use overlay_control::api::{Done, ProxyReport, ProxyTables, SiteFigure, call};
use overlay_control::{Client, ControlError, ProblemCode};
use tokio::sync::watch;

use crate::board::problem;
use crate::clock::now_ms;
use crate::shared::{Shared, Stage};
use crate::storage::Storage;
use crate::tables::Compiler;

const FILE: &str = "tables";
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The time between two reports, without and with a tap.
const REPORT_EVERY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(100));
/// The most series in one request, which keeps it within the socket's limit.
const FIGURES_PER_REQUEST: usize = 256;

/// The source of the tables in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Nothing,
    Disk,
    Daemon,
    /// The daemon has said that this host no longer runs this proxy.
    Dismissed,
}

/// Keeps the tables up to date for as long as the process lives.
pub(crate) fn follow(
    shared: &'static Shared,
    socket: PathBuf,
    storage: Storage,
) -> std::io::Result<watch::Receiver<Origin>> {
    let (origin, receiver) = watch::channel(Origin::Nothing);
    let follower =
        Follower { shared, storage, origin, compiler: Compiler::default(), revisions: (0, 0), saved_proxy: None };
    thread::Builder::new().name("tables".into()).spawn(move || follower.run(&socket))?;
    Ok(receiver)
}

struct Follower {
    shared: &'static Shared,
    storage: Storage,
    origin: watch::Sender<Origin>,
    compiler: Compiler,
    revisions: (u64, u64),
    /// The proxy's definition in the file.
    saved_proxy: Option<(String, String)>,
}

impl Follower {
    fn run(mut self, socket: &std::path::Path) {
        let (mut client, mut failures) = (None, 0);
        while *self.origin.borrow() != Origin::Dismissed {
            let (revision, sites_revision) = self.revisions;
            match ask(&mut client, socket, call::proxy::Watch { revision, sites_revision }) {
                Ok(told) => {
                    failures = 0;
                    if self.shared.is_daemon_away.swap(false, Relaxed) {
                        tracing::info!("overlayd answers again");
                    }
                    told.into_iter().for_each(|told| self.take(*told));
                }
                // The host has left its cluster.
                Err(ControlError::Api(_))
                    if !socket.with_file_name(overlay_control::api::PROXY_WANTED_FILE).exists() =>
                {
                    self.take(ProxyTables::default())
                }
                // A take-over closes the connection once.
                Err(ControlError::Closed) if failures == 0 => failures = 1,
                Err(error) => {
                    if !self.shared.is_daemon_away.swap(true, Relaxed) {
                        tracing::warn!(%error, why = error.to_api().why, "overlayd does not answer; the tables stay as they are");
                    }
                    let has_nothing = *self.origin.borrow() == Origin::Nothing;
                    if let Some(saved) = has_nothing.then(|| self.storage.load(FILE)).flatten() {
                        self.apply(saved);
                        self.origin.send_replace(Origin::Disk);
                    }
                    thread::sleep(RETRY_AFTER);
                }
            }
            self.compiler.sweep(now_ms());
            let is_away = self.shared.is_daemon_away.load(Relaxed);
            self.shared.board.set_problems("tables", self.compiler.problems(now_ms()).filter(|_| !is_away));
            self.shared.board.set_problems("issuers", self.shared.issuers.problems());
        }
    }

    fn take(&mut self, told: ProxyTables) {
        let is_ours = |(name, _): &(String, String)| {
            *self.origin.borrow() == Origin::Nothing || *name == self.shared.tables.load().name
        };
        if !told.proxy.as_ref().is_some_and(is_ours) {
            self.storage.remove(FILE);
            self.origin.send_replace(Origin::Dismissed);
            return;
        }
        self.revisions = (told.revision, told.sites_revision);
        let (sites, proxy, host, domain) =
            (told.sites.clone(), told.proxy.clone(), told.host.clone(), told.domain.clone());
        self.apply(told);
        self.origin.send_replace(Origin::Daemon);
        if (sites.is_some() || proxy != self.saved_proxy) && !self.shared.has_reached(Stage::Replaced) {
            let sites = sites.or_else(|| self.storage.load::<ProxyTables>(FILE)?.sites);
            self.saved_proxy.clone_from(&proxy);
            let saved = self.storage.save(FILE, &ProxyTables { sites, proxy, host, domain, ..ProxyTables::default() });
            let (what, next) = (
                "the proxy's sites are in force but not saved",
                format!("make room in {}", self.storage.directory().display()),
            );
            self.shared
                .board
                .set_problems("saving", saved.err().map(|why| problem(ProblemCode::ProxyFault, what, why, next)));
        }
    }

    fn apply(&mut self, told: ProxyTables) {
        let tables = self.compiler.compile(told, &self.shared.tables.load(), now_ms());
        let is_tapped = tables.is_tapped;
        self.shared.put_in_force(Arc::new(tables));
        if is_tapped {
            self.shared.board.wake();
        }
    }
}

/// Sends a request, on a new connection if the last one has failed.
pub(crate) fn ask<C: overlay_control::Call>(
    client: &mut Option<Client>,
    socket: &std::path::Path,
    request: C,
) -> Result<C::Answer, ControlError> {
    let mut connection = client.take().map_or_else(|| Client::connect(socket), Ok)?;
    let answer = connection.call(request)?;
    *client = Some(connection);
    Ok(answer)
}

/// Reports until `is_last` is true, and then once more. `to_call` makes the request for a report.
pub(crate) fn report<C: overlay_control::Call<Answer = Done>>(
    shared: &'static Shared,
    (socket, to_call): (PathBuf, impl Fn(Box<ProxyReport>) -> C + Send + 'static),
    is_last: impl Fn() -> bool + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let reporter = thread::Builder::new().name("reports".into()).spawn(move || {
        let (mut client, mut figures, mut counted) = (None, Vec::<SiteFigure>::new(), Instant::now());
        loop {
            let was_last = is_last();
            // While the daemon is away, counts stay in their series, where they take no more room.
            if figures.is_empty() && (was_last || counted.elapsed() >= REPORT_EVERY.0 / 2) {
                (figures, counted) = (shared.observers.metrics.take(), Instant::now());
            }
            let is_replaced = shared.is_replaced();
            let (lines, lost_lines) = shared.observers.take_tapped();
            let connections = (!is_replaced).then(|| shared.clients.connections.load(Relaxed));
            let state = shared.board.take().filter(|_| !is_replaced);
            let has_state = state.is_some();
            let mut send = |report| ask(&mut client, &socket, to_call(Box::new(report)));
            let mut answer = send(ProxyReport { state, connections, ..ProxyReport::default() });
            let lacks_state = answer.as_ref().map_or(has_state, |done| done.changed);
            if !lines.is_empty() || lost_lines > 0 {
                answer = answer.and_then(|_| send(ProxyReport { lines, lost_lines, ..ProxyReport::default() }));
            }
            while answer.is_ok() && !figures.is_empty() {
                let some = figures[figures.len().saturating_sub(FIGURES_PER_REQUEST)..].to_vec();
                answer = send(ProxyReport { figures: some, ..ProxyReport::default() });
                figures.truncate(if answer.is_ok() {
                    figures.len().saturating_sub(FIGURES_PER_REQUEST)
                } else {
                    usize::MAX
                });
            }
            if lacks_state {
                shared.board.repeat();
            }
            if was_last {
                return;
            }
            let is_hurried = answer.is_err() || lacks_state && !is_replaced || shared.tables.load().is_tapped;
            thread::park_timeout(if is_hurried { REPORT_EVERY.1 } else { REPORT_EVERY.0 });
        }
    })?;
    let _ = shared.board.reporter.set(reporter.thread().clone());
    Ok(reporter)
}
