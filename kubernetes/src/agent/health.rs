//! Answers the health checks of load balancers in kube-proxy's place: each Service's `healthCheckNodePort`, and port 10256.
//!
//! The ports are kube-proxy's while one runs on the node, and are handed over so that checks are hardly interrupted:
//!
//! - One that starts opens its metrics port first and the Services' ports after its first rules. So those are released as soon
//!   as the metrics port is taken. If that was too late, they are taken back, because it may not try again for an hour.
//! - It tries port 10256 at once, which fails, and then every five seconds. That port is released just before the second attempt.

mod answers;
mod kube_proxy;
mod server;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::ProblemCode;
use overlay_control::api::{KubeProxyMode, Problem};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::answers::HealthState;
use self::server::HealthServer;
use super::readiness;
use super::state::AgentState;

/// The poll interval for kube-proxy while a Service's port is held. kube-proxy takes longer to write its first rules.
const ALERT_INTERVAL: Duration = Duration::from_millis(25);
/// The interval for refreshing the answers, and the usual poll interval for kube-proxy.
const INTERVAL: Duration = Duration::from_millis(250);
/// The interval for retrying a port that is in use and identifying its owner.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long after its start kube-proxy gets the node's port. Until then a program at the metrics port counts as kube-proxy even
/// if it does not say so, since it may be too busy.
const HANDOVER: Duration = Duration::from_secs(4);
/// How long a port must be taken before that is a problem. A kube-proxy that is ending still has it for a moment.
const GRACE: Duration = Duration::from_secs(3);
/// The most port conflicts that `status` shows.
const SHOWN_PORTS: usize = 5;

/// kube-proxy's own ports.
#[derive(Debug, Clone, Copy)]
pub(super) struct KubeProxyPorts {
    /// The metrics port, which also reports its mode.
    metrics: u16,
    /// The port for health checks of the whole node.
    node_health: u16,
}

impl KubeProxyPorts {
    /// Its defaults.
    pub(super) const STANDARD: Self = Self { metrics: 10_249, node_health: 10_256 };
}

/// A port that could not be opened.
struct BindFailure {
    error: io::Error,
    since: Instant,
}

struct HealthPortManager<'a> {
    ports: KubeProxyPorts,
    state: &'a AgentState,
    health: Arc<Mutex<HealthState>>,
    /// The revision of the store that the health state is from.
    revision: Option<u64>,
    server: HealthServer,
    failures: BTreeMap<u16, BindFailure>,
    kube_proxy: Option<KubeProxyMode>,
    /// The time since which the metrics port has been in use.
    started: Option<Instant>,
    /// The Services' ports that were released for kube-proxy, and that it has not opened yet.
    released: BTreeSet<u16>,
}

/// Keeps the right ports open, and tells the other tasks whether kube-proxy runs.
pub(super) async fn run(ports: KubeProxyPorts, state: &AgentState) -> Infallible {
    let health = Arc::new(Mutex::new(HealthState::default()));
    let server = HealthServer::new(Arc::clone(&health), ports.node_health);
    let (failures, released) = (BTreeMap::new(), BTreeSet::new());
    let mut manager = HealthPortManager {
        ports,
        state,
        health,
        revision: None,
        server,
        failures,
        kube_proxy: None,
        started: None,
        released,
    };
    let (mut next_refresh, mut next_retry) = (Instant::now(), Instant::now());
    loop {
        let now = Instant::now();
        let is_retry_due = manager.follow_metrics_port(now) || now >= next_retry;
        if is_retry_due {
            manager.identify().await;
            manager.take_back_missed_ports().await;
            next_retry = now + RETRY_INTERVAL;
        }
        if is_retry_due || now >= next_refresh {
            manager.refresh_health();
            manager.open_ports(|failure| is_retry_due || failure.is_none());
            next_refresh = now + INTERVAL;
        }
        let would_block_kube_proxy =
            manager.started.is_none() && manager.server.ports().any(|port| port != ports.node_health);
        sleep(if would_block_kube_proxy { ALERT_INTERVAL } else { INTERVAL }).await;
    }
}

impl HealthPortManager<'_> {
    /// Releases the Services' ports if the metrics port has just been taken. Returns whether it has been taken or given up.
    fn follow_metrics_port(&mut self, now: Instant) -> bool {
        let KubeProxyPorts { metrics, node_health } = self.ports;
        let is_taken = kube_proxy::is_taken(metrics);
        if is_taken == self.started.is_some() {
            return false;
        }
        self.started = is_taken.then_some(now);
        self.released = self.server.ports().filter(|port| is_taken && *port != node_health).collect();
        self.server.retain(|port| !self.released.contains(&port));
        true
    }

    /// Reopens the released ports that kube-proxy failed to bind.
    async fn take_back_missed_ports(&mut self) {
        let addresses = self.health.lock().node_addresses();
        if self.released.is_empty()
            || self.kube_proxy.is_none()
            || !kube_proxy::has_synced(&addresses, self.ports.metrics).await
        {
            return;
        }
        // Each family has a sync of its own.
        sleep(INTERVAL).await;
        for port in std::mem::take(&mut self.released) {
            if self.server.open(port).is_ok() {
                tracing::info!(
                    port,
                    "kube-proxy has missed this health check port, so the agent goes on answering there"
                );
            }
        }
    }

    /// Finds out whether kube-proxy runs. One whose metrics are turned off is known by its answer at the node's health port.
    async fn identify(&mut self) {
        let KubeProxyPorts { metrics, node_health } = self.ports;
        let addresses = self.health.lock().node_addresses();
        let mut found = None;
        if kube_proxy::is_taken(metrics) {
            // One that is too busy to answer still runs.
            found = kube_proxy::query_mode(&addresses, metrics).await.or(self.kube_proxy);
        }
        if found.is_none() && !self.server.has(node_health) && kube_proxy::is_taken(node_health) {
            let answers = kube_proxy::answers_health_check(&addresses, node_health).await;
            found = answers.then_some(KubeProxyMode::Unknown).or(self.kube_proxy);
        }
        match (std::mem::replace(&mut self.kube_proxy, found), found) {
            (None, Some(mode)) => tracing::info!(%mode, "kube-proxy runs on this node and answers the health checks"),
            (Some(_), None) => tracing::info!("kube-proxy has stopped, so the agent answers the health checks"),
            _ => {}
        }
        *self.state.kube_proxy.lock() = found;
    }

    fn refresh_health(&mut self) {
        let mut health = self.health.lock();
        health.has_tables = readiness::check_has_tables(&self.state.daemon.borrow(), &[]).is_ok();
        let store = self.state.store.lock();
        if store.is_complete() && self.revision.replace(store.revision()) != Some(store.revision()) {
            health.checks = store.health_checks();
            health.balancer_addresses = store.balancer_addresses();
            health.node_port_ranges = store.node_port_ranges().to_vec();
            health.is_node_leaving = store.is_node_leaving();
        }
    }

    /// Closes the ports that are no longer needed, and opens those that are missing and due.
    fn open_ports(&mut self, is_due: impl Fn(Option<&BindFailure>) -> bool) {
        let health = self.health.lock();
        // The addresses to answer at are unknown until the first lists arrive.
        let is_needed =
            |port| self.revision.is_some() && (port == self.ports.node_health || health.checks.contains_key(&port));
        let is_starting = self.started.is_some_and(|started| started.elapsed() < HANDOVER);
        let may_listen = self.kube_proxy.is_none() && !is_starting;
        let should_open = |port| may_listen && is_needed(port);
        self.server.retain(|port| is_needed(port) && (may_listen || is_starting || port != self.ports.node_health));
        self.failures.retain(|port, _| should_open(*port));
        for port in health.checks.keys().copied().chain([self.ports.node_health]).filter(|port| should_open(*port)) {
            if self.server.has(port) || !is_due(self.failures.get(&port)) {
                continue;
            }
            let since = self.failures.remove(&port).map_or_else(Instant::now, |failure| failure.since);
            if let Err(error) = self.server.open(port) {
                self.failures.insert(port, BindFailure { error, since });
            }
        }
        let lasting = self.failures.iter().filter(|(_, failure)| failure.since.elapsed() >= GRACE).take(SHOWN_PORTS);
        self.state
            .problems
            .set("health", lasting.map(|(port, failure)| problem(*port, &failure.error, &health)).collect());
    }
}

fn problem(port: u16, error: &io::Error, health: &HealthState) -> Problem {
    let subject =
        health.checks.get(&port).map_or_else(|| "this node".to_owned(), |it| format!("Service {}", it.service));
    Problem {
        code: ProblemCode::KubernetesHealthPort.into(),
        what: format!("the health checks for {subject} are not answered"),
        why: format!("TCP port {port} cannot be opened: {error}"),
        next: format!("stop the program that `ss -ltnp sport = :{port}` shows on the node; the agent keeps trying"),
    }
}
