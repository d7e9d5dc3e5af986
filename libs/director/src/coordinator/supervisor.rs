//! The supervision of one proxy: its reports, its life cycle, and the requests to start it.
//!
//! A proxy parses untrusted traffic, so everything that it reports is bounded. Its processes are known by their endpoints. There
//! is usually one; during a rollout in Kubernetes a node has two mesh proxies, and the newer gets the new connections.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::{Problem, ProxyReport, RequestLog, TapBatch};
use overlay_plumbing::attachment::LocalAttachments;
use serde::{Deserialize, Serialize};

/// How long a proxy may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the service manager is asked for a proxy that does not run.
const SIGNAL_INTERVAL: Duration = Duration::from_secs(5);
/// The ticks without a report after which a process counts as stopped. Ticks are counted instead of time, so that a pause of the
/// daemon is not blamed on the proxy.
const MAX_SILENT_TICKS: u32 = 5;
/// The most processes of one proxy. A further one replaces the oldest.
const MAX_PROCESSES: usize = 4;

/// One of a host's two proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyKind {
    /// The proxy for sites.
    Sites,
    /// The mesh proxy.
    Mesh,
}

impl ProxyKind {
    /// The problems that it may report.
    fn problem_codes(self) -> &'static [ProblemCode] {
        match self {
            Self::Sites => &[
                ProblemCode::CertificatePerName,
                ProblemCode::ClientCertificate,
                ProblemCode::SiteFaultInjected,
                ProblemCode::ProxyFault,
                ProblemCode::ProxyOverloaded,
                ProblemCode::SiteCertificate,
                ProblemCode::SiteInvalid,
                ProblemCode::SiteKeysReplaced,
                ProblemCode::SiteUnserved,
            ],
            Self::Mesh => &[
                ProblemCode::MeshFaultInjected,
                ProblemCode::ProxyFault,
                ProblemCode::SiteInvalid,
                ProblemCode::MeshUnserved,
            ],
        }
    }

    fn max_problems(self) -> usize {
        match self {
            Self::Sites => 40,
            Self::Mesh => 20,
        }
    }
}

/// Whether this host should run a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyDemand {
    /// It should.
    Wanted,
    /// It should not.
    Unwanted,
}

/// The reply to a proxy's report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportAck {
    /// The daemon knows the proxy's state.
    Complete,
    /// The proxy must send its state with the next report.
    StateMissing,
}

/// A phase of a proxy's life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProxyPhase {
    Unneeded,
    /// It is needed and does not serve, which is not a fault yet.
    Starting {
        since: Instant,
    },
    Running,
    /// An outage: it is needed, and has had its time to start.
    Down,
}

/// The endpoint of a process, as it is saved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProxyEndpoint {
    pub(super) name: String,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) is_serving: bool,
}

/// The supervisor of one proxy.
#[derive(Debug)]
pub struct ProxySupervisor {
    kind: ProxyKind,
    phase: ProxyPhase,
    /// The oldest comes first.
    processes: Vec<SupervisedProcess>,
    /// `None` if the service manager must be told at once.
    last_signal: Option<DemandSignal>,
    has_updates: bool,
    pub(super) requests: RequestLog,
}

#[derive(Debug, Default)]
struct SupervisedProcess {
    endpoint: ProxyEndpoint,
    /// Whether its state was reported to this daemon, and not loaded from a file.
    has_reported_state: bool,
    silent_ticks: u32,
    connections: u32,
    problems: Vec<Problem>,
}

#[derive(Debug, Clone, Copy)]
struct DemandSignal {
    demand: ProxyDemand,
    sent: Instant,
}

impl SupervisedProcess {
    fn is_serving(&self) -> bool {
        self.endpoint.is_serving && self.silent_ticks <= MAX_SILENT_TICKS
    }

    fn current_endpoint(&self) -> ProxyEndpoint {
        ProxyEndpoint { is_serving: self.is_serving(), ..self.endpoint.clone() }
    }
}

impl ProxySupervisor {
    /// Returns whether any process accepts connections.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.newest_serving().is_some()
    }

    /// Returns the number of client connections in all processes that serve.
    #[must_use]
    pub fn connections(&self) -> u32 {
        let serving = self.processes.iter().filter(|process| process.is_serving());
        serving.map(|process| process.connections).fold(0, u32::saturating_add)
    }

    /// Creates a supervisor that trusts the saved endpoints until they report or fall silent.
    pub(super) fn new(kind: ProxyKind, saved: Vec<ProxyEndpoint>) -> Self {
        Self {
            kind,
            phase: ProxyPhase::Unneeded,
            processes: saved
                .into_iter()
                .map(|endpoint| SupervisedProcess { endpoint, ..SupervisedProcess::default() })
                .collect(),
            last_signal: None,
            has_updates: false,
            requests: RequestLog::default(),
        }
    }

    /// Enters a phase, and forgets the last signal, because another daemon may have sent a different one since.
    pub(super) fn start(&mut self, phase: ProxyPhase) {
        self.phase = phase;
        self.last_signal = None;
    }

    /// Takes a report from the process at an endpoint. The report's metrics are left to the caller.
    pub(super) fn handle_report(&mut self, name: &str, addresses: &[IpAddr], report: ProxyReport) -> ReportAck {
        let index = self.find_or_add_process(name);
        let process = &mut self.processes[index];
        let before = process.current_endpoint();
        process.endpoint.name = name.to_owned();
        process.endpoint.addresses = addresses.to_vec();

        if let Some((state, mut problems)) = report.state {
            problems.retain(|problem| self.kind.problem_codes().iter().any(|code| code.name() == problem.code));
            problems.truncate(self.kind.max_problems());

            process.problems = problems;
            process.endpoint.is_serving = state.is_serving;
            process.has_reported_state = true;
            self.has_updates = true;
        }

        // A process that has been replaced reports no connections, and must not keep its successor alive.
        if let Some(connections) = report.connections {
            process.connections = connections;
            process.silent_ticks = 0;
        }

        self.has_updates |= process.current_endpoint() != before;
        self.requests.add_lines(report.lines, report.lost_lines);

        if process.has_reported_state { ReportAck::Complete } else { ReportAck::StateMissing }
    }

    /// Counts the processes as stopped without waiting for their silence. One that is only known from the saved state may not have
    /// reached this daemon yet.
    pub(super) fn handle_exit(&mut self) {
        for process in &mut self.processes {
            if process.has_reported_state && process.is_serving() {
                process.silent_ticks = MAX_SILENT_TICKS + 1;
                self.has_updates = true;
            }
        }
    }

    pub(super) fn handle_tap(&mut self, from: Option<u64>, now: Instant) -> TapBatch {
        self.has_updates |= !self.requests.is_tapped();
        self.requests.tap(from, now)
    }

    pub(super) fn handle_tick(&mut self, now: Instant) {
        for process in &mut self.processes {
            process.silent_ticks = process.silent_ticks.saturating_add(1);
        }
        self.requests.handle_timeout(now);
    }

    /// Forgets the processes whose endpoints have gone. Their addresses may be given to other containers.
    pub(super) fn handle_attachments(&mut self, attachments: &LocalAttachments) {
        self.processes.retain(|SupervisedProcess { endpoint, .. }| {
            attachments.get(&endpoint.name).is_some_and(|attachment| attachment.addresses == endpoint.addresses)
        });
    }

    /// Moves the life cycle on.
    pub(super) fn handle_demand(&mut self, demand: ProxyDemand, now: Instant) {
        if demand == ProxyDemand::Unwanted {
            self.phase = ProxyPhase::Unneeded;
            return;
        }
        if self.is_serving() {
            self.phase = ProxyPhase::Running;
            return;
        }

        match self.phase {
            // Connections wait for a mesh proxy that is starting. Once it has failed, they are refused instead.
            ProxyPhase::Running if self.kind == ProxyKind::Mesh => self.phase = ProxyPhase::Down,
            ProxyPhase::Unneeded | ProxyPhase::Running => self.start(ProxyPhase::Starting { since: now }),
            ProxyPhase::Starting { since } if since + START_TIMEOUT <= now => self.phase = ProxyPhase::Down,
            ProxyPhase::Starting { .. } | ProxyPhase::Down => {}
        }
    }

    /// Returns the demand if the service manager must hear it: when it changes, and repeatedly while the proxy is missing.
    pub(super) fn poll_signal(&mut self, now: Instant) -> Option<ProxyDemand> {
        let demand = if self.phase == ProxyPhase::Unneeded { ProxyDemand::Unwanted } else { ProxyDemand::Wanted };
        let is_missing = matches!(self.phase, ProxyPhase::Starting { .. } | ProxyPhase::Down);

        if let Some(last) = self.last_signal {
            let must_repeat = is_missing && last.sent + SIGNAL_INTERVAL <= now;
            if last.demand == demand && !must_repeat {
                return None;
            }
        }

        self.last_signal = Some(DemandSignal { demand, sent: now });
        Some(demand)
    }

    pub(super) fn phase(&self) -> ProxyPhase {
        self.phase
    }

    /// Whether a report or a new tap calls for a round.
    pub(super) fn has_updates(&self) -> bool {
        self.has_updates
    }

    pub(super) fn clear_updates(&mut self) {
        self.has_updates = false;
    }

    /// The addresses of the process that gets new connections.
    pub(super) fn serving_addresses(&self) -> &[IpAddr] {
        self.newest_serving().map_or(&[], |process| &process.endpoint.addresses)
    }

    /// The problems that this process has reported.
    pub(super) fn problems(&self) -> &[Problem] {
        self.newest_serving().map_or(&[], |process| &process.problems)
    }

    pub(super) fn endpoints(&self) -> Vec<ProxyEndpoint> {
        self.processes.iter().map(SupervisedProcess::current_endpoint).collect()
    }

    fn newest_serving(&self) -> Option<&SupervisedProcess> {
        self.processes.iter().rfind(|process| process.is_serving())
    }

    fn find_or_add_process(&mut self, name: &str) -> usize {
        if let Some(index) = self.processes.iter().position(|process| process.endpoint.name == name) {
            return index;
        }

        self.processes.push(SupervisedProcess::default());
        let excess = self.processes.len().saturating_sub(MAX_PROCESSES);
        self.processes.drain(..excess);
        self.processes.len() - 1
    }
}
