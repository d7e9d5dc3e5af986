//! Accepts the streams of hosts without UDP.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::carry::{Local, Progress, Side, carry};
use super::socket;
use crate::process::halt::halted;
use crate::state::streams::StreamEnd;

/// The most streams: two for each member of the largest cluster, as while a successor takes over.
const MAX_STREAMS: usize = 2048;
/// The most callers that are not known yet. The oldest of the address with the most makes room for a new one.
const MAX_STRANGERS: usize = 128;
/// The pause after `accept` has failed, as it does when no descriptor is left.
const RETRY_AFTER: Duration = Duration::from_millis(100);

struct Caller {
    address: IpAddr,
    progress: Arc<Progress>,
    task: JoinHandle<()>,
}

/// Accepts callers until it is told to stop. Their streams go on after that.
pub(super) async fn accept(listener: std::net::TcpListener, local: Arc<Local>) {
    let (listener, acceptor) = match TcpListener::from_std(listener).and_then(|it| Ok((it, socket::acceptor()?))) {
        Ok(both) => both,
        Err(error) => return tracing::error!(cause = %error, "streams cannot be accepted"),
    };
    let mut callers: Vec<Caller> = Vec::new();
    loop {
        let accepted = tokio::select! {
            biased;
            _ = halted(&local.halt) => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((tcp, from)) = accepted else {
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        };
        callers.retain(|caller| !caller.task.is_finished());
        make_room(&mut callers);
        if callers.len() >= MAX_STREAMS {
            continue;
        }
        let (acceptor, local, progress) = (acceptor.clone(), Arc::clone(&local), Arc::<Progress>::default());
        let (address, watched) = (from.ip().to_canonical(), Arc::clone(&progress));
        let task = tokio::spawn(async move {
            let end = StreamEnd { remote: (address, from.port()).into(), proxy: None };
            let cause = match socket::accept(&acceptor, tcp).await {
                Ok(socket) => carry(socket, (Side::Listener, end), local, progress).await.to_string(),
                Err(error) => error.to_string(),
            };
            tracing::debug!(%from, %cause, "a caller's stream has ended");
        });
        callers.push(Caller { address, progress: watched, task });
    }
}

fn make_room(callers: &mut Vec<Caller>) {
    let strangers: Vec<usize> = (0..callers.len()).filter(|at| !callers[*at].progress.is_known()).collect();
    let from_there = |at: &&usize| strangers.iter().filter(|it| callers[**it].address == callers[**at].address).count();
    if strangers.len() >= MAX_STRANGERS
        && let Some(at) = strangers.iter().rev().max_by_key(from_there).copied()
    {
        callers.remove(at).task.abort();
    }
}
