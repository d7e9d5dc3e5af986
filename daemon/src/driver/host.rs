//! The real host, as the director sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use getrandom::SysRng;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_dataplane::RateTable;
use overlay_director::{DirectorHost, PeerTable};
use overlay_forwarder::aes::{AesParty, LocalParty};
use overlay_forwarder::peers::{PresharedKeyError, TunnelPeer, TunnelPeerKind, TunnelSettings};
use overlay_forwarder::snapshot::Snapshot;
use overlay_forwarder::underlay::OuterDestination;
use overlay_forwarder::underlay::route::{UnderlayRoute, interface_to, route_to};
use overlay_forwarder::wireguard::WireguardTunnel;
use overlay_plumbing::PlumbingHandle;
use overlay_services::Catalogue;
use overlay_services::kubernetes::TableReceiver;
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::service::Instance;
use parking_lot::Mutex;
use rand_core::{Rng as _, UnwrapErr};

use crate::changes::director_handle::DirectorHandle;
use crate::discovery::names::NameState;
use crate::discovery::services::ServiceState;
use crate::edge::EdgeState;
use crate::health::events::EventLog;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::kubernetes::KubernetesState;
use crate::membership::MembershipState;
use crate::mesh::MeshState;
use crate::sites::SiteState;
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::coordinator::SharedCoordinator;
use crate::state::definitions::DefinitionState;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::{StaticHostInfo, offers_aes};
use crate::state::limits::LimitStore;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// The parts that the driver reads and publishes to.
#[derive(Debug)]
pub(crate) struct DriverParts {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) limits: Arc<LimitStore>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) policy_state: Arc<ClusterPolicyState>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) sites: Arc<SiteState>,
}

impl DriverParts {
    /// Tells the fast path which configuration file and policy are active.
    pub(super) fn tell_fast_path_the_rules(&self) {
        let policy = self.policy_state.active(&self.settings);
        self.packet_path.offloader.set_rules(&self.settings.file_text.lock(), &policy);
    }

    /// Replaces a reporter's problems, and logs the new ones under their kind of event.
    pub(super) fn report(&self, reporter: ProblemSource, by_kind: &[(&str, Vec<Problem>)]) {
        let known = self.problem_table.set(reporter, by_kind.iter().flat_map(|(_, problems)| problems.clone()));
        for (kind, problems) in by_kind {
            for problem in problems.iter().filter(|problem| !known.contains(problem)) {
                self.events.warn(kind, None, format!("{}: {}", problem.what, problem.why));
            }
        }
    }
}

impl DirectorHost for DriverParts {
    fn peers(&self) -> &PeerTable {
        &self.peer_table
    }

    fn kubernetes(&self) -> &Mutex<TableReceiver> {
        &self.kubernetes.receiver
    }

    fn instances(&self) -> BTreeMap<String, Instance> {
        self.service_state.registry.published()
    }

    fn configured_services(&self) -> BTreeMap<String, TimedDefinition> {
        self.service_state.registry.configured()
    }

    fn served(&self, catalogue: &Catalogue) -> BTreeSet<SocketAddr> {
        self.service_state.registry.served(catalogue, &self.settings.config.load().node.name)
    }

    fn balancer_ms(&self, now: Instant) -> u64 {
        self.packet_path.shared.translator.now_ms(now)
    }

    fn has_service_flows(&self) -> bool {
        !self.packet_path.shared.translator.is_empty()
    }

    fn rates(&self, snapshot: &Snapshot) -> RateTable {
        self.limits.table(|name| snapshot.named(name))
    }

    fn route_to(&self, to: SocketAddr) -> Option<UnderlayRoute> {
        route_to(to, self.settings.config.load().plumbing.mark_socket).ok()
    }

    fn interface_to(&self, to: &OuterDestination) -> Option<u32> {
        interface_to(to.to.ip(), to.source, self.settings.config.load().plumbing.mark_socket).ok()
    }

    fn has_ipsec_policies(&self) -> bool {
        overlay_forwarder::netlink::has_ipsec_policies()
    }

    fn drops_forwarded(&self) -> bool {
        self.plumbing.problems().iter().any(|problem| problem.code == ProblemCode::ForwardDropped.name())
    }

    fn preshared_key(&self, peer: &TunnelPeer, file: Option<&Path>) -> Result<Option<[u8; 32]>, PresharedKeyError> {
        peer.state.lock().read_preshared(file)
    }

    fn tunnel(&self, peer: &TunnelPeer, public_key: &[u8; 32], settings: &TunnelSettings) -> WireguardTunnel {
        let is_device = matches!(peer.kind, TunnelPeerKind::Device(_));
        let keys = if is_device { &self.host_info.device_keys } else { &self.host_info.keys };
        WireguardTunnel::new(keys, public_key, settings.preshared, settings.keepalive, peer.receiver)
    }

    fn aes(&self) -> Option<LocalParty> {
        let config = self.settings.config.load();
        offers_aes(&config).then(|| LocalParty {
            cluster: overlay_routing::gossip::cluster_id(&config.overlay.cluster),
            party: AesParty { id: self.host_info.id, key: self.host_info.keys.public() },
            lanes: self.packet_path.workers.count() as u8,
        })
    }

    fn random(&self) -> u32 {
        UnwrapErr(SysRng).next_u32()
    }
}
