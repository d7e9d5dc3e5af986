//! The proxy as a pod of a Kubernetes Gateway. Its routes and keys come from the controller, and its ports follow the listeners.
//!
//! It keeps nothing on disk. While the controller or the API server is away, it serves what it has.

mod datagrams;
mod dial;
mod feed;
mod metrics;
mod ports;

use std::convert::Infallible;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use overlay_routes::gateway::READY_PORT;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

pub(crate) use self::feed::ControllerSettings;
use crate::clients::{ConnectionLimit, UnloggedRefusals};
use crate::observe::SpanExporter;
use crate::shared::{ProcessStage, SharedState};

/// How long connections are still accepted once the readiness probe fails. A node without a ready pod sends them to any
/// deleted pod that counts as serving, however long ago that was deleted.
const UNREADY: Duration = Duration::from_secs(10);
/// How long connections may go on after that. The kubelet waits for 60 s.
const DRAIN: Duration = Duration::from_secs(55);
/// The kernel answers probes by itself until so many wait. A short queue makes them fail once the request threads hang.
const PROBE_BACKLOG: i32 = 4;
/// The shortest time between two lines in the log about one limit.
const LOG_REFUSALS_EVERY: Duration = Duration::from_secs(5);

/// Serves until `stop` ends, accepts connections for `shutdown_delay` while nodes and balancers still send them, and then finishes them.
pub(crate) async fn run(
    shared: &'static SharedState,
    controller: ControllerSettings,
    exporter: SpanExporter,
    shutdown_delay: Duration,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    feed::follow(shared, controller)?;
    tokio::select! {
        () = serve_until(shared, exporter, shutdown_delay, stop) => {}
        failed = serve_metrics(shared) => return failed,
        never = log_refusals(shared) => match never {},
    }

    // The port for probes has closed with the metrics.
    if shared.has_reached(ProcessStage::Serving) {
        sleep(UNREADY).await;
    }
    drain(shared).await;
    Ok(())
}

async fn serve_until(
    shared: &'static SharedState,
    exporter: SpanExporter,
    shutdown_delay: Duration,
    stop: impl Future<Output = ()>,
) {
    tokio::select! {
        () = stop => {}
        () = exporter.run(&shared.fetcher, &shared.status, || shared.tables.load().collector()) => {}
    }
    if shared.has_reached(ProcessStage::Serving) {
        // Other pods serve on, so busy clients are told in an answer to connect anew.
        shared.enter_stage(ProcessStage::Leaving);
        sleep(shutdown_delay).await;
    }
}

async fn drain(shared: &SharedState) {
    shared.enter_stage(ProcessStage::Replaced);
    let drained = async {
        while shared.clients.connections.load(Relaxed) > 0 || shared.observers.unwritten.load(Relaxed) > 0 {
            sleep(Duration::from_millis(50)).await;
        }
    };
    if timeout(DRAIN, drained).await.is_err() {
        tracing::info!(connections = shared.clients.connections.load(Relaxed), "the last connections are closed");
    }
}

async fn serve_metrics(shared: &SharedState) -> Result<()> {
    let listener = open_ready_port(shared).await?;
    match overlay_monitoring::serve(listener, || metrics::page(shared)).await {}
}

/// Accepts the kubelet's connections to a pod of the mesh, whose metrics overlayd serves.
pub(crate) async fn answer_probes(shared: &SharedState) -> Result<()> {
    let listener = open_ready_port(shared).await?;
    loop {
        if listener.accept().await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Waits until the first routes are active, because the kubelet takes the open port for readiness.
async fn open_ready_port(shared: &SharedState) -> Result<TcpListener> {
    shared.wait_for_stage(ProcessStage::Serving).await;
    let listener = crate::serve::listen(SocketAddr::from((Ipv6Addr::UNSPECIFIED, READY_PORT)))?;
    rustix::net::listen(&listener, PROBE_BACKLOG)?;
    listener.set_nonblocking(true)?;
    Ok(TcpListener::from_std(listener)?)
}

/// A refused client sees only a closed connection, so the log has to say why.
async fn log_refusals(shared: &SharedState) -> Infallible {
    loop {
        sleep(LOG_REFUSALS_EVERY).await;
        for UnloggedRefusals { limit, first_client, count } in shared.clients.refusals.take_unlogged() {
            let next = match limit {
                ConnectionLimit::Client => {
                    "raise the chart's value gateway.proxy.max_client_connections, or list a load balancer in \
                     gateway.proxy.trusted"
                }
                ConnectionLimit::Proxy => "raise the chart's value gateway.proxy.max_connections, or add proxies",
                ConnectionLimit::Descriptors => "raise the container runtime's limit on open files, or add proxies",
            };
            tracing::warn!(count, %first_client, limit = limit.name(), next, "connections were refused");
        }
    }
}
