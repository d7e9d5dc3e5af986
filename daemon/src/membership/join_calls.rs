//! Sends a request to join over streams (WebSockets), for a host whose UDP gets no answer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use overlay_config::HttpProxy;
use overlay_control::ApiError;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;

use crate::state::streams::StreamEnd;
use crate::streams::{StreamError, WebSocket, connect};

/// The lead that UDP gets, in which it sends its request three times.
const HEAD_START: Duration = Duration::from_millis(1500);
/// The pause before a request is repeated, and before a listener is called again.
const PAUSE: Duration = Duration::from_secs(2);

type CallResult = (StreamEnd, Result<Vec<u8>, StreamError>);

/// The calls under way. Dropping it ends them.
pub(super) struct JoinCalls {
    reports: mpsc::Receiver<CallResult>,
    /// Why the last call failed, by listener and whether it went through the proxy.
    failures: BTreeMap<(SocketAddr, bool), StreamError>,
    _tasks: JoinSet<()>,
}

impl JoinCalls {
    /// Calls each listener, both through the proxy and without it.
    pub(super) fn start(listeners: &BTreeSet<SocketAddr>, proxy: Option<HttpProxy>, request: &[u8], mark: u32) -> Self {
        let ((reporter, reports), mut _tasks) = (mpsc::channel(16), JoinSet::new());
        for (remote, proxy) in listeners.iter().flat_map(|to| proxy.iter().map(Some).chain([None]).map(|it| (*to, it)))
        {
            let (end, request, reporter) =
                (StreamEnd { remote, proxy: proxy.cloned() }, request.to_vec(), reporter.clone());
            _tasks.spawn(async move {
                sleep(HEAD_START).await;
                loop {
                    match connect(remote, end.proxy.as_ref(), mark).await {
                        Ok(socket) => ask(socket, &request, (&end, &reporter)).await,
                        Err(error) => _ = reporter.send((end.clone(), Err(error))).await,
                    }
                    sleep(PAUSE).await;
                }
            });
        }
        Self { reports, failures: BTreeMap::new(), _tasks }
    }

    /// The next datagram that a listener sends.
    pub(super) async fn next(&mut self) -> (StreamEnd, Vec<u8>) {
        loop {
            match self.reports.recv().await {
                Some((end, Ok(datagram))) => return (end, datagram),
                Some((end, Err(error))) => _ = self.failures.insert((end.remote, end.proxy.is_some()), error),
                None => std::future::pending().await,
            }
        }
    }

    /// Adds to the error of a join why TCP did not help either.
    pub(super) fn explain(&self, error: ApiError) -> ApiError {
        let failures: Vec<String> = self.failures.iter().map(|((to, _), why)| format!("{to}: {why}")).collect();
        if failures.is_empty() {
            return error;
        }
        let why = format!("{}; TCP failed too ({})", error.why, failures.join("; "));
        let next = format!(
            "{}; if this network blocks outbound UDP, set relay.listen on a member and invite again",
            error.next
        );
        ApiError { why, next, ..error }
    }
}

/// Repeats the request and reports what comes back, until the stream ends.
async fn ask(mut socket: WebSocket, request: &[u8], (end, reporter): (&StreamEnd, &mpsc::Sender<CallResult>)) {
    while socket.send(Message::binary(request.to_vec())).await.is_ok() {
        let answers = async {
            while let Some(Ok(message)) = socket.next().await {
                if let Message::Binary(bytes) = message {
                    let _ = reporter.send((end.clone(), Ok(bytes.into()))).await;
                }
            }
        };
        if timeout(PAUSE, answers).await.is_ok() {
            return;
        }
    }
}
