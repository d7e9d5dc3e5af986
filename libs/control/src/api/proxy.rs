//! The control-socket messages between `overlay-proxy` and its daemon: the proxy polls for its tables, and reports its state.
//!
//! A *proxy* is defined once, under a name, and runs as one process on each of its hosts. Those processes are each other's *peers*.
//! The *inner authority* is the CA that a proxy creates for site names in the overlay's domain. A *local authority* is the same for
//! one of its `local_domains`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_wire::HostId;
use overlay_wire::service::visitor::VisitorEntry;
use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::error::Problem;
use super::request_table::requests;
use crate::time::Timestamp;

/// The proxy's user, and the name of its endpoint and its network namespace.
pub const PROXY_NAME: &str = "overlay-proxy";
/// The upper bounds of the histogram of the time to first byte, in milliseconds. One more bucket has the rest.
pub const WAIT_BOUNDS_MS: [u64; 11] = [1, 2, 5, 10, 25, 50, 100, 250, 1000, 2500, 10_000];
/// The server name of gossip's streams, the WebSockets that carry packets between hosts where UDP is blocked.
pub const STREAM_NAME: &str = "stream.overlay.internal";
/// The file beside the control socket that exists while the host should run a proxy. The daemon has no right to start a service, so
/// `overlay-proxy.path` watches it.
pub const PROXY_NEEDED_FILE: &str = "proxy-wanted";

requests! {
    /// The requests of a proxy. Its user may make no others.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ProxyRequest, mod calls {
        /// Waits a few seconds for newer tables.
        Watch {
            /// The revision that the proxy has.
            revision: u64,
            /// The revision of its sites.
            sites_revision: u64,
        } => changes: true; answer: Option<Box<ProxyTables>>,
        /// Says that the proxy runs, at least once a second. The answer has `changed` if the daemon lacks its state.
        Report(report: Box<ProxyReport>) => changes: true; answer: Done,
        /// Looks a name up, because the host's resolver may be out of the proxy's reach.
        Lookup {
            /// The name.
            host: String,
        } => changes: true; answer: Vec<IpAddr>,
        /// Resolves a server that the proxy will call without verifying a certificate. If the name leads to instances in the
        /// overlay, which any member could register, only those on trusted hosts are returned.
        Locate {
            /// The name or address.
            host: String,
            /// The port.
            port: u16,
            /// The trusted hosts; those with the `policy` permission if empty.
            trusted: Vec<String>,
        } => changes: true; answer: Vec<SocketAddr>,
        /// Begins a connection to the host's loopback. One byte follows the answer, and carries the socket.
        Connect {
            /// An address and port that the URL of a site leads to.
            address: SocketAddr,
        } => changes: true; answer: Done,
    }
}

/// A site as a proxy gets it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteText {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub text: String,
    /// A key that stands for the limits on which instances may serve it. Sites with the same scope share their pools.
    pub scope: String,
}

/// The key of the instances of one service within a scope.
#[must_use]
pub fn pool_key(target: &impl std::fmt::Display, scope: &str) -> String {
    format!("{target} {scope}")
}

/// An instance that may serve a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolInstance {
    /// Its address and port.
    pub address: SocketAddr,
    /// Its host.
    pub host: String,
    /// Its id.
    pub id: String,
    /// Its share of new requests; 0 while it only finishes those that it has.
    pub weight: u16,
    /// The daemon that leads to it, if its address is on another host's loopback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<SocketAddr>,
}

/// The shares of a pool's instances by locality and health, which replace their weights. An instance without a share is a standby:
/// it gets requests only when no other can take them.
pub type PoolShares = BTreeMap<SocketAddr, u16>;

/// An instance that no pool lists any more. The proxy may still have requests and streams to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerInstance {
    /// The instance, as it was last listed.
    pub instance: PoolInstance,
    /// Whether the packet path resets its connections.
    pub has_ended: bool,
    /// Whether it may still be sending, because its host is up. It has only been drained or removed, or has failed a check.
    #[serde(default)]
    pub may_be_running: bool,
}

/// A host of the same proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyPeer {
    /// Its name, state and addresses.
    #[serde(flatten)]
    pub host: ProxyHost,
    /// Its host id.
    pub id: String,
    /// The fingerprint by which its proxy proves itself.
    pub key: String,
    /// The certificates that it can share.
    pub certificates: Vec<CertificateState>,
    /// Whether it can answer the DNS challenge.
    #[serde(default)]
    pub has_dns_provider: bool,
    /// Whether it has a local authority in the one-level form, with which all hosts must then sign.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_old_authority: bool,
}

/// The devices and containers on the sites' allow-lists (the key `visitors`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedClients {
    /// The addresses that each entry stands for, other than a range.
    pub members: BTreeMap<VisitorEntry, BTreeSet<IpAddr>>,
    /// For each client, the instances that the policy forbids it to reach.
    pub denied: BTreeMap<IpAddr, BTreeSet<SocketAddr>>,
    /// The instances of private sites that containers may call.
    #[serde(skip_serializing_if = "ContainerAccess::is_empty")]
    pub containers: ContainerAccess,
}

/// The instances that containers may call, by ranges of addresses within which the policy treats all alike.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerAccess {
    /// The first address of each range, with a position in `callable`. A range without one has no containers.
    pub ranges: BTreeMap<IpAddr, Option<usize>>,
    /// The different sets of instances.
    pub callable: Vec<BTreeSet<SocketAddr>>,
}

impl ContainerAccess {
    /// The instances that a container may call; `None` for an address of anything else.
    #[must_use]
    pub fn callable_by(&self, address: IpAddr) -> Option<&BTreeSet<SocketAddr>> {
        let (_, position) = self.ranges.range(..=address).next_back()?;
        self.callable.get((*position)?)
    }

    fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

/// Devices (laptops and phones) whose requests a proxy may forward to the same instances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceGroup {
    /// The devices' addresses.
    pub addresses: Vec<IpAddr>,
    /// The fingerprints of their definitions, which the proxy reports back.
    pub fingerprints: Vec<u64>,
    /// The instances.
    pub instances: BTreeSet<SocketAddr>,
}

/// Everything that a proxy needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyTables {
    /// Changes with any field.
    pub revision: u64,
    /// Changes with `sites`.
    pub sites_revision: u64,
    /// This host's name.
    pub host: String,
    /// The overlay's domain.
    pub domain: String,
    /// The name and definition of the proxy that this host is to run.
    pub proxy: Option<(String, String)>,
    /// Its sites; absent if the proxy already has this revision of them.
    pub sites: Option<Vec<SiteText>>,
    /// The instances, by [`pool_key`].
    pub pools: BTreeMap<String, Vec<PoolInstance>>,
    /// The shares, for the pools in which they differ from the weights.
    pub shares: BTreeMap<String, PoolShares>,
    /// The instances that have left the pools.
    pub former: Vec<FormerInstance>,
    /// All devices, grouped by the instances that they may reach.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceGroup>,
    /// The clients on the sites' allow-lists; absent if no site has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listed: Option<ListedClients>,
    /// All hosts of the proxy, this one included.
    pub peers: Vec<ProxyPeer>,
    /// The sites for which another of its hosts has a certificate file.
    pub certified_elsewhere: BTreeSet<String>,
    /// The delegations whose sites may use ACME, each with the names that are claimed under it.
    /// A delegation permits containers to claim site names through their labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub delegations: BTreeMap<String, BTreeSet<String>>,
    /// The hosts whose instances may be its OTLP collector for tracing spans.
    pub collector_hosts: Option<Vec<String>>,
    /// The ids of revoked hosts, without those that were retired: removed in good order, so that the keys they had stay in use.
    pub revoked: BTreeSet<String>,
    /// The daemon's listener for the streams that arrive under [`STREAM_NAME`].
    pub streams: Option<SocketAddr>,
    /// Whether somebody is watching its requests live, with `tap`.
    pub is_tapped: bool,
}

/// A certificate that a proxy has or wants. It never includes the key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateState {
    /// The name that it covers; empty for the inner authority, and `local DOMAIN` for a local one.
    pub name: String,
    /// Its source: `files`, `acme` or `inner`; `none` for a site that speaks plain HTTP until its first certificate.
    pub source: String,
    /// The start of its SHA-256 fingerprint; empty while there is none.
    pub fingerprint: String,
    /// Its expiry.
    pub expires: Option<Timestamp>,
    /// Consecutive failed certificate orders.
    pub failures: u32,
    /// The reason why it is not ordered now, or not trusted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The state of a proxy on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProxyRunState {
    /// It serves requests.
    Running,
    /// The host answers, but its proxy does not run.
    Stopped,
    /// The host does not answer, or is not a member.
    Unreachable,
}

impl ProxyRunState {
    /// Its name in JSON and tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Unreachable => "unreachable",
        }
    }
}

/// One host of a proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyHost {
    /// The host's name.
    pub name: String,
    /// The state of its proxy.
    pub state: ProxyRunState,
    /// The addresses from which its proxy connects to instances.
    pub addresses: Vec<IpAddr>,
}

/// A lasting failure of a proxy towards the instances of one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamFailure {
    /// The site, or in the mesh the service that clients call.
    pub site: String,
    /// The positions of the first rules whose requests meet it.
    pub rules: Vec<usize>,
    /// The service that they lead to.
    pub service: String,
    /// One of the instances that fail, as `ID on HOST`.
    pub instance: String,
    /// Its address, which is unspecified for a JWKS server.
    pub address: SocketAddr,
    /// The number of further instances that fail.
    pub more: usize,
    /// The name of the reason, as in the proxy's own responses.
    pub reason: String,
    /// A description of the cause. It may quote the instance.
    pub cause: String,
    /// Whether other instances take the requests, so that clients see no error.
    pub is_bypassed: bool,
}

impl UpstreamFailure {
    /// The most that one proxy reports.
    pub const MAX_REPORTED: usize = 32;
    /// The most rules that one names.
    pub const MAX_RULES: usize = 256;
    /// The most bytes of text in one.
    const MAX_TEXT_BYTES: usize = 4096;

    /// Returns those of a report that are within the limits. A sound proxy sends no others.
    #[must_use]
    pub fn bounded(reported: &[Self]) -> Vec<Self> {
        reported.iter().filter(|failure| failure.is_within_limits()).take(Self::MAX_REPORTED).cloned().collect()
    }

    fn is_within_limits(&self) -> bool {
        let texts = [&self.site, &self.service, &self.instance, &self.reason, &self.cause];
        self.rules.len() <= Self::MAX_RULES && texts.into_iter().map(String::len).sum::<usize>() <= Self::MAX_TEXT_BYTES
    }
}

impl std::fmt::Display for UpstreamFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}", self.reason, self.instance)?;
        if !self.address.ip().is_unspecified() {
            write!(f, " ({})", self.address)?;
        }
        if self.more > 0 {
            write!(f, " and {} more", self.more)?;
        }
        write!(f, ": {}", self.cause)
    }
}

/// The state of a proxy that other hosts learn.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyState {
    /// Whether it accepts connections.
    pub is_serving: bool,
    /// The host's ports for HTTP and HTTPS.
    pub ports: [u16; 2],
    /// The address at which it listens on both; absent if they differ.
    pub listens_at: Option<IpAddr>,
    /// The fingerprint by which it proves itself to its peers.
    pub key: String,
    /// Its certificates.
    pub certificates: Vec<CertificateState>,
    /// The names that its other certificate files cover, beyond `certificates`, each with only its expiry, in Unix seconds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub further_files: BTreeMap<String, u64>,
    /// The number of certificates for which neither list has space.
    pub unlisted_certificates: usize,
    /// Whether it can answer the DNS challenge.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_dns_provider: bool,
    /// The root of the inner authority, in PEM. Those of the local domains follow it.
    pub authority: Option<String>,
    /// Whether the inner authority is a root without an intermediate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_old_authority: bool,
    /// Its lasting failures towards instances.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<UpstreamFailure>,
    /// The fingerprints of the devices that it restricts to their permitted instances. The packet filter keeps all others away from it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub devices: BTreeSet<u64>,
    /// The hosts that may have had the private keys that it shares with its peers, former ones included.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub key_holders: BTreeSet<HostId>,
}

impl ProxyState {
    /// The most entries of `key_holders` that one proxy reports.
    pub const MAX_KEY_HOLDERS: usize = 256;
}

/// A report from a proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyReport {
    /// Its state and problems; absent if they have not changed.
    pub state: Option<(ProxyState, Vec<Problem>)>,
    /// The connections of clients; absent from a process that has been replaced and only finishes its requests.
    pub connections: Option<u32>,
    /// Its metrics: the increase of each counter since its last report.
    pub figures: Vec<SiteStats>,
    /// The requests for a tap.
    pub lines: Vec<RequestLine>,
    /// The number of those that it dropped for lack of space.
    pub lost_lines: u64,
}

/// The counters of one site and service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteStats {
    /// The site; empty before a request has one.
    pub site: String,
    /// The service; empty before a request has one.
    pub service: String,
    /// The answers with 1xx to 5xx.
    pub statuses: [u64; 5],
    /// The histogram of the time to first byte, with the buckets of [`WAIT_BOUNDS_MS`].
    pub waits: [u64; WAIT_BOUNDS_MS.len() + 1],
    /// The sum of those times.
    pub wait_us: u64,
    /// The bytes of the answers' bodies.
    pub sent_bytes: u64,
    /// The proxy's own answers, by reason.
    pub reasons: BTreeMap<String, u64>,
    /// Retries, ejections, cache hits and the like.
    pub events: BTreeMap<String, u64>,
}

impl SiteStats {
    /// The most reasons, and the most kinds of event.
    const MAX_COUNTER_KEYS: usize = 64;

    /// Adds the counts of another.
    pub fn add(&mut self, more: &Self) {
        let own = self.statuses.iter_mut().chain(&mut self.waits).chain([&mut self.wait_us, &mut self.sent_bytes]);
        let added = more.statuses.iter().chain(&more.waits).chain([&more.wait_us, &more.sent_bytes]);
        own.zip(added).for_each(|(count, more)| *count = count.saturating_add(*more));
        for (own, more) in [(&mut self.reasons, &more.reasons), (&mut self.events, &more.events)] {
            for (word, more) in more.iter().filter(|(word, _)| word.len() <= 64) {
                if own.len() < Self::MAX_COUNTER_KEYS || own.contains_key(word) {
                    let count = own.entry(word.clone()).or_default();
                    *count = count.saturating_add(*more);
                }
            }
        }
    }
}

/// A finished request, for the access log and `tap`. It has no query and no header but the user agent, because those carry credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestLine {
    /// When it began.
    pub at: Option<Timestamp>,
    /// The client's address.
    pub client: Option<IpAddr>,
    /// `http` or `https`.
    pub scheme: String,
    /// `HTTP/1.1` and the like, or `TLS` for a connection that was passed through.
    pub protocol: String,
    /// The method.
    pub method: String,
    /// The host that was asked for.
    pub host: String,
    /// The start of the path.
    pub path: String,
    /// The start of `User-Agent`.
    pub user_agent: String,
    /// The status of the answer.
    pub status: u16,
    /// The reason, if the proxy has answered itself.
    pub reason: Option<String>,
    /// The cause of a refusal or of a failed attempt, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The site.
    pub site: Option<String>,
    /// The name or number of the rule.
    pub rule: Option<String>,
    /// The service.
    pub service: Option<String>,
    /// The instance that was tried last, as `ID on HOST`.
    pub instance: Option<String>,
    /// Its address.
    pub instance_address: Option<SocketAddr>,
    /// The number of attempts.
    pub attempts: u8,
    /// `hit`, `revalidated` or `miss`.
    pub cache: Option<String>,
    /// The bytes of the answer's body.
    pub sent_bytes: u64,
    /// The time until the answer began.
    pub wait_us: u64,
    /// The time until it ended.
    pub duration_us: u64,
    /// The id of its trace.
    pub trace_id: Option<String>,
    /// In the mesh, the side whose proxy has seen it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub side: Option<overlay_wire::mesh::MeshSide>,
    /// In the mesh, the client's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_name: Option<String>,
    /// The rule of the policy that has refused it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused_by: Option<String>,
    /// The rule in audit mode that would have refused it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audited_by: Option<String>,
}
