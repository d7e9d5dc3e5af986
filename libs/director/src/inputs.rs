//! Everything that the director learns about its own host: its state at the start, inputs, and answers to its queries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_dataplane::RateTable;
use overlay_dataplane::policy::pod_policy::LearnedNames;
use overlay_forwarder::aes::LocalParty;
use overlay_forwarder::peers::{PresharedKeyError, TunnelPeer, TunnelSettings};
use overlay_forwarder::snapshot::Snapshot;
use overlay_forwarder::underlay::OuterDestination;
use overlay_forwarder::underlay::route::UnderlayRoute;
use overlay_forwarder::wireguard::WireguardTunnel;
use overlay_plumbing::HostBoundary;
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::tables::edge::EdgeRules;
use overlay_routing::policy::PolicyRefusal;
use overlay_services::kubernetes::TableReceiver;
use overlay_services::{Catalogue, IndexedCatalogue};
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::service::Instance;
use overlay_wire::{HostId, Mtu, Prefix};
use parking_lot::Mutex;

use crate::elections::ElectionOutcomes;
use crate::mesh_requirements::MeshRequirements;
use crate::{NameMemory, NodePolicies, PeerTable, PolicyState, PolicyValidation, ProxyRequirements};

/// How long a host needs after its start to hear from the members.
pub(crate) const LISTENING_TIME: Duration = Duration::from_secs(5);

/// One reading of both clocks.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// The monotonic clock.
    pub instant: Instant,
    /// The wall clock, in milliseconds since 1970.
    pub unix_ms: u64,
}

/// The state in which a director begins.
#[derive(Debug)]
pub struct StartState {
    /// When this host began to listen to members.
    pub at: Instant,
    /// The active configuration.
    pub config: Arc<Config>,
    /// The MTU of the TUN device.
    pub mtu: Mtu,
    /// Whether a kernel tunnel rules out plain encapsulations.
    pub has_kernel_tunnels: bool,
    /// The cluster's policy, as it was saved.
    pub policy: PolicyState,
    /// The catalogue, with the index that watchers last saw.
    pub catalogue: IndexedCatalogue,
    /// The table in which pod policies look up domain names.
    pub learned_names: Option<Arc<dyn LearnedNames>>,
}

/// A change on this host. It only marks steps as stale.
#[derive(Debug)]
pub enum DirectorInput {
    /// A new configuration.
    Config(Arc<Config>),
    /// The underlay addresses that this host publishes.
    Endpoints(Vec<SocketAddr>),
    /// The labels of its containers.
    Labels(Arc<OwnLabels>),
    /// The addresses of its containers, by name.
    Names(BTreeMap<String, Vec<IpAddr>>),
    /// The addresses of each container that has several links.
    Linked(Vec<Vec<IpAddr>>),
    /// The addresses of each container, by link and over all its links.
    Containers(Vec<Vec<IpAddr>>),
    /// Its published ports and own networks.
    Openings(Box<HostBoundary>),
    /// The rules for edge addresses that its kernel has.
    EdgeRules(Arc<EdgeRules>),
    /// The outcomes of the elections on its links.
    Elections(ElectionOutcomes),
    /// The meaning that the names in rules had in its last run.
    Remembered(Arc<NameMemory>),
    /// The compiled network policies.
    NodePolicies(NodePolicies),
    /// The requirements of the cluster's proxies.
    Proxies(Arc<ProxyRequirements>),
    /// The requirements of its mesh proxy.
    Mesh(Arc<MeshRequirements>),
    /// The kernel's answer to the validation of a policy.
    PolicyTried(PolicyValidation, Result<(), PolicyRefusal>),
    /// Probes of a member's data path fail.
    DataPathLost(HostId),
    /// They do not fail.
    DataPathFound(HostId),
    /// The shortest recent round trip to a member.
    RoundTrip(HostId, Duration),
    /// Its instances or service definitions have changed.
    Registry,
    /// The Kubernetes tables have changed.
    Kubernetes,
    /// The MTU of a path has changed. Peers can cause that, so the rebuild is subject to the budget.
    Paths,
    /// Its routes, limits, networks or membership have changed.
    Host,
}

/// The tables that the director shares with other tasks, and its queries to the host.
pub trait DirectorHost {
    /// The peers, whose tunnels the director opens and closes.
    fn peers(&self) -> &PeerTable;
    /// The Kubernetes tables.
    fn kubernetes(&self) -> &Mutex<TableReceiver>;
    /// The instances to publish, by id.
    fn instances(&self) -> BTreeMap<String, Instance>;
    /// The services of the configuration and those that have left it, each with the time of its last change.
    fn configured_services(&self) -> BTreeMap<String, TimedDefinition>;
    /// The ports at which programs of the host itself serve instances of this catalogue.
    fn served(&self, catalogue: &Catalogue) -> BTreeSet<SocketAddr>;
    /// The load balancer's clock at an instant, in milliseconds.
    fn balancer_ms(&self, now: Instant) -> u64;
    /// Whether there are connections through virtual addresses.
    fn has_service_flows(&self) -> bool;
    /// The rate limits for the peers of this snapshot.
    fn rates(&self, snapshot: &Snapshot) -> RateTable;
    /// The kernel's route to an underlay address.
    fn route_to(&self, to: SocketAddr) -> Option<UnderlayRoute>;
    /// The interface by which plain packets would leave.
    fn interface_to(&self, to: &OuterDestination) -> Option<u32>;
    /// Whether the kernel has IPsec policies.
    fn has_ipsec_policies(&self) -> bool;
    /// Whether another firewall drops forwarded packets.
    fn drops_forwarded(&self) -> bool;
    /// A foreign peer's preshared key.
    ///
    /// # Errors
    /// When there should be one, and it cannot be read.
    fn preshared_key(&self, peer: &TunnelPeer, file: Option<&Path>) -> Result<Option<[u8; 32]>, PresharedKeyError>;
    /// A new tunnel to a peer.
    fn tunnel(&self, peer: &TunnelPeer, public_key: &[u8; 32], settings: &TunnelSettings) -> WireguardTunnel;
    /// This host's part in AES keys; `None` unless it asks for that cipher and has the instructions.
    fn aes(&self) -> Option<LocalParty>;
    /// An unpredictable number.
    fn random(&self) -> u32;
}

/// The configuration, and what was known about this host at the start.
#[derive(Debug)]
pub(crate) struct LocalHostInfo {
    pub(crate) config: Arc<Config>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) mtu: Mtu,
    pub(crate) has_kernel_tunnels: bool,
    /// Until then, something unknown may only not have been heard yet.
    pub(crate) listening_until: Instant,
}

/// The latest value of each [`DirectorInput`].
#[derive(Debug, Default)]
pub(crate) struct LatestInputs {
    pub(crate) endpoints: Vec<SocketAddr>,
    pub(crate) labels: Arc<OwnLabels>,
    pub(crate) names: BTreeMap<String, Vec<IpAddr>>,
    pub(crate) linked: Vec<Vec<IpAddr>>,
    pub(crate) containers: Vec<Vec<IpAddr>>,
    pub(crate) openings: HostBoundary,
    pub(crate) edge_rules: Arc<EdgeRules>,
    pub(crate) elections: ElectionOutcomes,
    pub(crate) policies: NodePolicies,
    pub(crate) proxies: Arc<ProxyRequirements>,
    pub(crate) mesh: Arc<MeshRequirements>,
}

/// The host's addresses: that of the first prefix of each family.
#[must_use]
pub fn host_addresses(prefixes: &[Prefix]) -> Vec<IpAddr> {
    let first = |ipv4: bool| prefixes.iter().find(|prefix| prefix.is_ipv4() == ipv4).map(Prefix::host_address);
    [first(true), first(false)].into_iter().flatten().collect()
}
