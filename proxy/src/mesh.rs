//! The mesh's threads that talk to overlayd: one puts its tables in force, and one asks what tickets stand for.
//!
//! Nothing is kept on disk, because no packet reaches this proxy without the daemon.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use overlay_control::api::{MESH_WANTED_FILE, MeshNews, call};
use overlay_control::{ControlError, ProblemCode};
use overlay_wire::mesh::{PROXY_PORT, Side};
use tokio::sync::{mpsc, watch};

use crate::board::problem;
use crate::clock::now_ms;
use crate::link::{Origin, RETRY_AFTER, ask};
use crate::shared::Shared;
use crate::tables::MeshCompiler;
use crate::tickets::Question;

/// How long a question is repeated while the daemon is being replaced.
const PATIENCE: Duration = Duration::from_secs(8);
/// The shortest time between two sweeps. The filter may change far more often.
const SWEEP_MS: u64 = 1000;

/// The proxy's behaviour while its host does not need it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unneeded {
    /// It ends, and systemd starts it again.
    End,
    /// It waits, as the pod of a DaemonSet has to.
    Wait,
}

/// Keeps the tables up to date, and answers for tickets, for as long as the process lives.
pub(crate) fn follow(
    shared: &'static Shared,
    socket: &Path,
    unneeded: Unneeded,
) -> std::io::Result<watch::Receiver<Origin>> {
    let ((origin, receiver), (questions, asked)) = (watch::channel(Origin::Nothing), mpsc::unbounded_channel());
    let _ = shared.tickets.questions.set(questions);
    let [first, second] = [socket; 2].map(PathBuf::from);
    thread::Builder::new().name("tables".into()).spawn(move || watch_tables(shared, (&first, unneeded), &origin))?;
    thread::Builder::new().name("tickets".into()).spawn(move || answer(&second, asked))?;
    Ok(receiver)
}

fn watch_tables(shared: &Shared, (socket, unneeded): (&Path, Unneeded), origin: &watch::Sender<Origin>) {
    let (mut client, mut compiler, mut failures) = (None, MeshCompiler::default(), 0);
    let (mut revision, mut filter, mut swept_ms) = (0, 0, 0);
    let dismiss = || _ = (unneeded == Unneeded::End).then(|| origin.send_replace(Origin::Dismissed));
    loop {
        match ask(&mut client, socket, call::mesh_proxy::Watch { revision, filter }) {
            Ok(MeshNews { filter: current, tables }) => {
                // Another daemon may have reached the same revision with other rules.
                if std::mem::replace(&mut filter, current) != current || std::mem::take(&mut failures) > 0 {
                    shared.tickets.note_new_filter();
                }
                if shared.is_daemon_away.swap(false, Relaxed) {
                    tracing::info!("overlayd answers again");
                }
                if let Some(told) = tables {
                    let is_wanted = told.is_wanted;
                    revision = told.revision;
                    match compiler.compile(*told, now_ms()) {
                        Ok(tables) => shared.put_in_force(Arc::new(tables)),
                        Err(error) => tracing::error!("the tables are not in force: {error:#}"),
                    }
                    shared.board.wake();
                    shared.board.set_problems("tables", compiler.problems());
                    if !is_wanted {
                        dismiss();
                    }
                    if *origin.borrow() == Origin::Nothing {
                        origin.send_replace(Origin::Daemon);
                    }
                }
            }
            // A take-over closes the connection once.
            Err(ControlError::Closed) if failures == 0 => failures = 1,
            Err(error) => {
                failures = 1;
                if matches!(error, ControlError::Api(_)) && !socket.with_file_name(MESH_WANTED_FILE).exists() {
                    dismiss();
                }
                if !shared.is_daemon_away.swap(true, Relaxed) {
                    tracing::warn!(%error, why = error.to_api().why, "overlayd does not answer; the tables stay as they are");
                }
                thread::sleep(RETRY_AFTER);
            }
        }
        if now_ms() >= swept_ms + SWEEP_MS {
            swept_ms = now_ms();
            sweep(shared, &mut compiler, swept_ms);
        }
    }
}

fn sweep(shared: &Shared, compiler: &mut MeshCompiler, now_ms: u64) {
    compiler.sweep(now_ms);
    shared.tickets.sweep(now_ms);
    shared.board.set_problems("issuers", shared.issuers.problems());
    let most = shared.tables.load().settings.max_client_connections;
    let crowded = shared.clients.crowded(most, now_ms).map(|client| {
        let (what, why) =
            (format!("connections of {client} are refused"), format!("a client may have {most} at a time"));
        problem(
            ProblemCode::MeshUnserved,
            what,
            why,
            "if it needs more, `overlayctl mesh set --set max_client_connections=N`",
        )
    });
    shared.board.set_problems("clients", crowded);
}

fn answer(socket: &Path, mut asked: mpsc::UnboundedReceiver<Question>) {
    let mut client = None;
    while let Some((address, answer)) = asked.blocking_recv() {
        let (began, mut pause) = (Instant::now(), Duration::ZERO);
        while !answer.is_closed() && began.elapsed() < PATIENCE {
            if let Ok(info) = ask(&mut client, socket, call::mesh_proxy::Ticket { address }) {
                let _ = answer.send(info.map(|it| *it));
                break;
            }
            thread::sleep(std::mem::replace(&mut pause, RETRY_AFTER / 5));
        }
    }
}

/// The addresses from which this process reaches tickets. Connecting a datagram socket sends nothing.
pub(crate) fn own_addresses() -> Vec<IpAddr> {
    let source = |any: IpAddr| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((Side::Client.ticket(any, 1), PROXY_PORT)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].into_iter().filter_map(source).collect()
}
