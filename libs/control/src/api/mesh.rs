//! The mesh: what `overlayctl` shows of it, and the conversation between a host's mesh proxy and its daemon.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use overlay_wire::mesh::MeshSide;
use overlay_wire::policy::RequestCheck;
use serde::{Deserialize, Serialize};

use super::Done;
use super::proxy::{FormerInstance, PoolInstance, PoolShares, ProxyReport, SiteStats, SiteText, UpstreamFailure};
use super::request_table::requests;
use super::site::TapBatch;

/// The mesh proxy's user, and the name of its endpoint and its network namespace.
pub const MESH_NAME: &str = "overlay-mesh";
/// The file beside the control socket that exists while the host should run a mesh proxy. `overlay-mesh.path` watches it.
pub const MESH_NEEDED_FILE: &str = "mesh-wanted";

requests! {
    /// Requests about the mesh. Its definitions are read and written like those of sites.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum MeshRequest, mod calls {
        /// The services in the mesh, and the state of this host's proxy.
        Status => changes: false; answer: MeshStatus,
        /// The tables of that proxy.
        Tables => changes: false; answer: Box<MeshTables>,
        /// Its counters.
        Figures => changes: false; answer: Vec<MeshStats>,
        /// Waits a moment for requests that it finishes. It reports them for as long as somebody asks.
        Tap {
            /// The value of `next` in the last answer.
            from: Option<u64>,
        } => changes: true; answer: TapBatch,
    }
}

requests! {
    /// The requests of a mesh proxy. Its user may make only these, and look names up.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum MeshProxyRequest, mod proxy_calls {
        /// Waits a few seconds for newer tables or a newer filter.
        Watch {
            /// The revision of the tables that the proxy has.
            revision: u64,
            /// The last revision of the filter that it has heard of.
            filter: u64,
        } => changes: true; answer: MeshUpdate,
        /// Says that the proxy runs, at least once a second. The answer has `changed` if the daemon lacks its state.
        Report {
            /// The addresses of its endpoint.
            addresses: Vec<IpAddr>,
            /// Its report. The `site` of its stats is made by [`caller_key`].
            report: Box<ProxyReport>,
        } => changes: true; answer: Done,
        /// Asks what a ticket stands for.
        Ticket {
            /// The ticket.
            address: IpAddr,
        } => changes: true; answer: Option<Box<TicketInfo>>,
    }
}

/// The state of a host's mesh proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeshRunState {
    /// No service and no rule needs it.
    #[default]
    Unneeded,
    /// It has just been asked for. New connections wait.
    Starting,
    /// It serves requests.
    Running,
    /// It is needed and does not run. New connections are refused.
    Down,
}

impl MeshRunState {
    /// Its name in JSON and tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unneeded => "unneeded",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Down => "down",
        }
    }
}

/// The mesh, as one host sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshStatus {
    /// The state of its proxy.
    pub proxy: MeshRunState,
    /// The addresses at which that gets new connections.
    pub addresses: Vec<IpAddr>,
    /// The connections of its clients.
    pub connections: u32,
    /// Whether the policy has rules about requests.
    pub has_request_rules: bool,
    /// The ports of services that are in the mesh.
    pub services: Vec<MeshServiceInfo>,
    /// The proxy's lasting failures towards instances.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<UpstreamFailure>,
}

/// One port of a service in the mesh, in brief.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshServiceInfo {
    /// The service; `NAMESPACE/NAME` in Kubernetes.
    pub name: String,
    /// The port.
    pub port: u16,
    /// The switch that has put it there: `definition`, `label` or `kubernetes`.
    pub source: String,
    /// The services that its rules lead to.
    pub to: Vec<String>,
    /// Their instances that get requests.
    pub instances: u32,
    /// Its faults.
    pub notes: Vec<String>,
}

/// The answer to a proxy's watch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshUpdate {
    /// The revision of the filter. When it changes, the checks of tickets may have changed.
    pub filter: u64,
    /// The tables, if they have changed.
    pub tables: Option<Box<MeshTables>>,
}

/// Everything that a mesh proxy needs, apart from its tickets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshTables {
    /// Changes with any field.
    pub revision: u64,
    /// Whether this host needs the proxy.
    pub is_wanted: bool,
    /// This host's name.
    pub host: String,
    /// The definition of the mesh, if it has one.
    pub settings: Option<String>,
    /// The ports of services.
    pub services: Vec<MeshService>,
    /// The instances, by the keys that the services name.
    pub pools: BTreeMap<String, Vec<PoolInstance>>,
    /// The shares, for the pools in which they differ from the weights.
    pub shares: BTreeMap<String, PoolShares>,
    /// The instances that have left the pools.
    pub former: Vec<FormerInstance>,
    /// The port of a ticket that leads to each instance.
    pub numbers: BTreeMap<SocketAddr, u16>,
    /// Whether somebody waits for its requests.
    pub is_tapped: bool,
}

/// One port of a service, as a proxy gets it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshService {
    /// The service; `NAMESPACE/NAME` in Kubernetes.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The port.
    pub port: u16,
    /// Its rules.
    pub rules: MeshRules,
    /// The keys of all pools that they send anything to. Its clients' tickets lead nowhere else.
    pub pools: Vec<String>,
    /// Whether it has left the mesh, so that its connections should end after their next request.
    #[serde(default)]
    pub is_ending: bool,
}

/// The rules of a service's port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeshRules {
    /// Those of a site.
    Site(SiteText),
    /// The texts of `overlay_routes::gateway::SitePlan`s, by the namespace of the clients. An empty one stands for all others.
    Plans(BTreeMap<String, String>),
}

/// The meaning of a ticket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketInfo {
    /// The client's address.
    pub client: IpAddr,
    /// The name under which its requests are counted: its service, or else its container or host.
    pub client_name: String,
    /// Its namespace, if it is a pod of this node.
    pub namespace: Option<String>,
    /// The address that it has called: a service's, or on the server's side an instance's.
    pub called: SocketAddr,
    /// On the server's side, the name of that instance's service or container.
    pub called_name: String,
    /// On the server's side, the rules for its requests.
    pub checks: Vec<RequestCheck>,
    /// The revision of the filter that they come from.
    pub filter: u64,
}

/// The counters of one pair of client and service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshStats {
    /// The side at which they were counted; absent for what belongs to no client.
    pub side: Option<MeshSide>,
    /// The client's name.
    pub client: String,
    /// The counters. Their `service` is the one that has got the requests, and their `site` is empty.
    pub counts: SiteStats,
}

/// The `site` of the stats that a mesh proxy reports about a client.
#[must_use]
pub fn caller_key(side: MeshSide, client: &str) -> String {
    format!("{} {client}", side.name())
}

impl From<SiteStats> for MeshStats {
    fn from(mut counts: SiteStats) -> Self {
        let key = std::mem::take(&mut counts.site);
        let (side, client) = key.split_once(' ').unwrap_or_default();
        let side = [MeshSide::Client, MeshSide::Server].into_iter().find(|it| it.name() == side);
        Self { side, client: client.to_owned(), counts }
    }
}
