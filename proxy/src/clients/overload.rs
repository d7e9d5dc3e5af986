//! Remembers the limits that were reached, and describes them for `status`.

use std::collections::BTreeMap;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_routes::ProxyDefinition;
use overlay_wire::ShellWord;
use parking_lot::Mutex;

use crate::clock::now_ms;
use crate::status::problem;

/// How long `status` shows a limit after it was last reached.
const SHOWN_MS: u64 = 60_000;
/// How long a list of clients stands. Each new one is logged.
const NAMED_MS: u64 = 10_000;

/// How a proxy is run, and so where its limits are set.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DeploymentKind<'a> {
    Sites { proxy: &'a str },
    Gateway,
    Mesh,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OverloadLimit {
    /// `max_connections`.
    Connections(u32),
    /// The requests that this `max_connections` allows.
    Requests(u32),
    /// `max_client_connections`.
    Client(u32),
    Descriptors(u32),
    /// The budget for buffered uploads.
    Disk,
    Memory {
        budget_bytes: usize,
    },
    /// The share of the memory from which the windows of HTTP/2 shrink.
    Windows {
        budget_bytes: usize,
    },
    Service {
        name: String,
        max_requests: u32,
    },
}

#[derive(Debug, Default)]
pub(super) struct OverloadIncidents(Mutex<BTreeMap<OverloadLimit, OverloadIncident>>);

#[derive(Debug, Default)]
struct OverloadIncident {
    clients: String,
    named_ms: u64,
    last_ms: u64,
}

impl OverloadIncidents {
    pub(super) fn note(&self, limit: OverloadLimit, name_clients: impl FnOnce() -> String) {
        let now_ms = now_ms();
        let mut incidents = self.0.lock();
        let incident = incidents.entry(limit).or_default();

        incident.last_ms = now_ms;
        if now_ms >= incident.named_ms + NAMED_MS {
            incident.clients = name_clients();
            incident.named_ms = now_ms;
        }
    }

    pub(super) fn problems(&self, deployment: DeploymentKind<'_>, limits: &ProxyDefinition) -> Vec<Problem> {
        let now_ms = now_ms();
        let mut incidents = self.0.lock();
        incidents.retain(|limit, incident| now_ms < incident.last_ms + SHOWN_MS && !limit.has_changed(limits));
        incidents.iter().map(|(limit, incident)| limit.problem(&incident.clients, deployment)).collect()
    }
}

impl OverloadLimit {
    fn has_changed(&self, limits: &ProxyDefinition) -> bool {
        match self {
            Self::Connections(value) | Self::Requests(value) => *value != limits.max_connections,
            Self::Client(value) => *value != limits.max_client_connections,
            Self::Descriptors(_) | Self::Disk | Self::Memory { .. } | Self::Windows { .. } | Self::Service { .. } => {
                false
            }
        }
    }

    fn problem(&self, clients: &str, deployment: DeploymentKind<'_>) -> Problem {
        let code = match deployment {
            DeploymentKind::Sites { .. } | DeploymentKind::Gateway => ProblemCode::ProxyOverloaded,
            DeploymentKind::Mesh => ProblemCode::MeshUnserved,
        };
        let what = match self {
            Self::Connections(value) => format!("the proxy has reached `max_connections`, {value}"),
            Self::Requests(value) => format!("the proxy has twice as many requests as `max_connections`, {value}"),
            Self::Client(_) => format!("connections or requests of {clients} are refused"),
            Self::Descriptors(value) => format!("the proxy's clients need more than {value} file descriptors"),
            Self::Disk => "buffered uploads fill the 1 GiB that they may take on disk".to_owned(),
            Self::Memory { budget_bytes } => {
                format!("requests fill the {} MiB of memory that `max_connections` allows", budget_bytes >> 20)
            }
            Self::Windows { budget_bytes } => {
                format!("bodies fill a quarter of the {} MiB that `max_connections` allows", budget_bytes >> 20)
            }
            Self::Service { name, max_requests } => format!("{name} has reached `max_requests`, {max_requests}"),
        };
        let why = match self {
            Self::Client(value) => {
                format!("a client may have {value} connections by `max_client_connections`, and twice as many requests")
            }
            Self::Windows { .. } => {
                format!("HTTP/2 is now slower over high-latency links; the largest users are {clients}")
            }
            _ => format!("the largest users are being limited: {clients}"),
        };
        let next = match self {
            Self::Client(_) => format!("if it needs more, {}", deployment.how_to_set("max_client_connections")),
            Self::Descriptors(_) => {
                "raise the proxy's limit on open files, such as `LimitNOFILE=` of its unit".to_owned()
            }
            Self::Disk => "add proxies, or set `proxy-request-buffering` to `off` for large uploads".to_owned(),
            Self::Service { .. } => "add instances or raise `max_requests`, if these clients are legitimate".to_owned(),
            _ => format!("if these clients are legitimate, {}", deployment.how_to_set("max_connections")),
        };
        problem(code, what, why, next)
    }
}

impl DeploymentKind<'_> {
    fn how_to_set(self, key: &str) -> String {
        match self {
            Self::Sites { proxy } => format!("`overlayctl proxy set {} --set {key}=N`", ShellWord(&proxy)),
            Self::Gateway => format!("raise `gateway.proxy.{key}` in the chart's values"),
            Self::Mesh => format!("`overlayctl mesh set --set {key}=N`"),
        }
    }
}
