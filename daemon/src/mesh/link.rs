//! The reports of this host's mesh proxy. It parses what containers send, so all are bounded.
//!
//! A proxy is known by its endpoint. During a rollout in Kubernetes a node has two, and the newer gets the new connections.

use std::net::IpAddr;
use std::time::Instant;

use overlay_control::ProblemCode;
use overlay_control::api::{Problem, ProxyReport, RequestLog};
use overlay_director::mesh::Pairs;
use overlay_plumbing::resident::Residents;
use serde::{Deserialize, Serialize};

/// The seconds without a report after which a proxy counts as stopped. They are counted, so a pause of the daemon does not add up.
const MAX_SILENT_SECONDS: u32 = 5;
/// The most endpoints of proxies, and the most problems of each.
const MAX_KEPT: (usize, usize) = (4, 20);

/// One proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Endpoint {
    name: String,
    addresses: Vec<IpAddr>,
    is_serving: bool,
}

#[derive(Debug, Default)]
struct Process {
    endpoint: Endpoint,
    /// Whether its state was reported to this daemon, and not loaded from the file.
    is_reported: bool,
    silent_seconds: u32,
    connections: u32,
    problems: Vec<Problem>,
}

#[derive(Debug, Default)]
pub(crate) struct MeshLink {
    /// The oldest comes first.
    processes: Vec<Process>,
    /// The requests for a tap. The counters are in `pairs`.
    pub(crate) requests: RequestLog,
    pub(crate) pairs: Pairs,
}

/// The effect of a report.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Heard {
    /// Whether the proxy's state or problems have changed.
    pub(crate) has_news: bool,
    /// Whether it has to send its state.
    pub(crate) lacks_state: bool,
}

impl Process {
    fn is_serving(&self) -> bool {
        self.endpoint.is_serving && self.silent_seconds <= MAX_SILENT_SECONDS
    }
}

impl MeshLink {
    pub(super) fn new(saved: Vec<Endpoint>) -> Self {
        let processes = saved.into_iter().map(|endpoint| Process { endpoint, ..Process::default() }).collect();
        Self { processes, ..Self::default() }
    }

    /// Takes a report. One from a proxy whose addresses are those of no endpoint counts for nothing.
    pub(crate) fn handle_report(
        &mut self,
        (addresses, report): (&[IpAddr], ProxyReport),
        residents: &Residents,
        now: Instant,
    ) -> Heard {
        let found = residents.iter().find(|(_, it)| addresses.iter().any(|address| it.addresses.contains(address)));
        let Some((name, resident)) = found else { return Heard { has_news: false, lacks_state: true } };
        let at = self.processes.iter().position(|it| it.endpoint.name == *name).unwrap_or_else(|| {
            self.processes.drain(..(self.processes.len() + 1).saturating_sub(MAX_KEPT.0));
            self.processes.push(Process::default());
            self.processes.len() - 1
        });
        let process = &mut self.processes[at];
        let (before, has_state) = ((process.is_serving(), process.endpoint.clone()), report.state.is_some());
        (process.endpoint.name, process.endpoint.addresses) = (name.clone(), resident.addresses.clone());
        if let Some((state, mut problems)) = report.state {
            let codes = [ProblemCode::ProxyFault, ProblemCode::SiteInvalid, ProblemCode::MeshUnserved];
            problems.retain(|problem| codes.iter().any(|code| code.name() == problem.code));
            problems.truncate(MAX_KEPT.1);
            (process.endpoint.is_serving, process.problems, process.is_reported) = (state.is_serving, problems, true);
        }
        if let Some(connections) = report.connections {
            (process.connections, process.silent_seconds) = (connections, 0);
        }
        let has_news = has_state || before != (process.is_serving(), process.endpoint.clone());
        let heard = Heard { has_news, lacks_state: !process.is_reported };
        report.figures.iter().for_each(|figure| self.pairs.add(figure, now));
        self.requests.add_lines(report.lines, report.lost_lines);
        heard
    }

    /// Counts a second.
    pub(super) fn handle_tick(&mut self, now: Instant) {
        self.processes.iter_mut().for_each(|it| it.silent_seconds = it.silent_seconds.saturating_add(1));
        self.requests.handle_timeout(now);
        self.pairs.handle_timeout(now);
    }

    /// Forgets the proxies whose endpoints have gone. Their addresses may be given to other containers.
    pub(super) fn keep_attached(&mut self, residents: &Residents) {
        self.processes.retain(|it| {
            residents.get(&it.endpoint.name).is_some_and(|known| known.addresses == it.endpoint.addresses)
        });
    }

    /// The addresses of the proxy that gets new connections.
    pub(crate) fn serving(&self) -> Vec<IpAddr> {
        self.processes.iter().rfind(|it| it.is_serving()).map(|it| it.endpoint.addresses.clone()).unwrap_or_default()
    }

    /// The addresses of all proxies.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.processes.iter().flat_map(|it| &it.endpoint.addresses).copied().collect()
    }

    pub(crate) fn connections(&self) -> u32 {
        self.processes.iter().filter(|it| it.is_serving()).fold(0, |sum, it| sum.saturating_add(it.connections))
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        self.processes.iter().rfind(|it| it.is_serving()).map(|it| it.problems.clone()).unwrap_or_default()
    }

    pub(super) fn saved(&self) -> Vec<Endpoint> {
        self.processes.iter().map(|it| Endpoint { is_serving: it.is_serving(), ..it.endpoint.clone() }).collect()
    }
}
