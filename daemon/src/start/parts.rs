//! Puts the shared parts of a member together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Instant, SystemTime};

use arc_swap::ArcSwap;
use overlay_config::Config;
use overlay_director::coordinator::Coordinator;
use overlay_director::{PolicyState, host_addresses};
use overlay_forwarder::wireguard::WireguardKeyPair;
use overlay_plumbing::PlumbingHandle;
use overlay_routing::identity::IdentityPublic;
use overlay_services::{DnsZone, IndexedCatalogue};
use overlay_wire::Mtu;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::ProcessState;
use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::discovery::names::{DnsUpstreams, NameState, RelayedQueries};
use crate::discovery::services::{self, ServiceRegistry, ServiceState};
use crate::edge::EdgeState;
use crate::health::events::EventLog;
use crate::kubernetes::KubernetesState;
use crate::membership::{IssuerWork, MembershipState};
use crate::mesh::MeshState;
use crate::process::clock::unix_now;
use crate::requests::MemberParts;
use crate::sites::SiteState;
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::coordinator::SharedCoordinator;
use crate::state::definitions::DefinitionState;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::limits::LimitStore;
use crate::state::packet_path::PacketPath;
use crate::state::rule_names::RuleNames;
use crate::state::settings::DaemonSettings;

/// The files and threads that exist before the parts are made.
pub(super) struct PartInputs {
    pub(super) packet_path: PacketPath,
    pub(super) identity: IdentityPublic,
    pub(super) keys: WireguardKeyPair,
    pub(super) device_keys: WireguardKeyPair,
    pub(super) mtu: Mtu,
    pub(super) kernel_tunnels: BTreeMap<String, String>,
    pub(super) offload: overlay_forwarder::device::OffloadMode,
    pub(super) tells_joined_udp: bool,
    pub(super) work: mpsc::Sender<IssuerWork>,
    pub(super) leave: watch::Sender<bool>,
    pub(super) policy: PolicyState,
    pub(super) registry: Arc<ServiceRegistry>,
    pub(super) changes: mpsc::Sender<DirectorRequest>,
    pub(super) limits: LimitStore,
    pub(super) definitions: DefinitionState,
    pub(super) edge: EdgeState,
    pub(super) sites: SiteState,
    pub(super) rule_names: RuleNames,
    pub(super) mesh: MeshState,
    pub(super) coordinator: Coordinator,
    pub(super) events: EventLog,
    pub(super) plumbing: PlumbingHandle,
    pub(super) kubernetes: KubernetesState,
}

/// The parts as they are before the director has published anything.
pub(super) fn assemble(process: &ProcessState, config: Config, inputs: PartInputs) -> MemberParts {
    let PartInputs {
        packet_path,
        identity,
        keys,
        device_keys,
        mtu,
        kernel_tunnels,
        offload,
        tells_joined_udp,
        work,
        leave,
        policy,
        registry,
        changes,
        limits,
        definitions,
        edge,
        sites,
        rule_names,
        mesh,
        coordinator,
        events,
        plumbing,
        kubernetes,
    } = inputs;
    let addresses = host_addresses(&config.node.prefixes);
    let zone = DnsZone::new(&config.dns.domain, &[], &[], 1).expect("the configured domain was checked");
    let upstreams = DnsUpstreams::new(config.dns.forward.clone(), &addresses);
    MemberParts {
        kubernetes: Arc::new(kubernetes),
        settings: Arc::new(DaemonSettings {
            config: ArcSwap::from_pointee(config),
            path: process.config_path.clone(),
            file_text: Mutex::new(process.text.clone()),
            layer: process.layer(),
            layer_lock: Default::default(),
            unsaved_layer: Default::default(),
            reloads: Default::default(),
        }),
        host_info: Arc::new(StaticHostInfo {
            id: identity.host_id(),
            identity,
            keys,
            device_keys,
            mtu,
            addresses,
            started: SystemTime::now(),
            kernel_tunnels,
            offload,
            tells_joined_udp,
        }),
        gossip_view: Arc::<GossipView>::default(),
        packet_path: Arc::new(packet_path),
        member_state: Arc::new(MembershipState {
            own_certificate: Default::default(),
            trusted: Default::default(),
            revoked: Default::default(),
            authority: Default::default(),
            is_clock_suspect: Default::default(),
            time_floor: Default::default(),
            is_removed: Default::default(),
            issuer: Default::default(),
            issuer_updates: watch::Sender::new(false),
            rights_change: Default::default(),
            work,
            store: process.store.clone(),
            leave,
            host: identity.host_id(),
        }),
        policy_state: Arc::new(ClusterPolicyState {
            state: ArcSwap::from_pointee(policy),
            member_statuses: Default::default(),
            names: Arc::new(rule_names),
        }),
        service_state: Arc::new(ServiceState {
            catalogue: services::CatalogueView::new(IndexedCatalogue::new(registry.index(), unix_now())),
            registry,
            may_define: AtomicBool::new(true),
            grant: Default::default(),
        }),
        name_state: Arc::new(NameState {
            zone: Arc::new(ArcSwap::from_pointee(zone)),
            counters: Arc::default(),
            upstreams: Arc::new(upstreams),
            lookups: Arc::default(),
            relayed: Arc::new(RelayedQueries::new(Instant::now())),
            served_at: Default::default(),
        }),
        director: Arc::new(DirectorHandle { changes, underlay_changed: Arc::default() }),
        peer_table: Arc::default(),
        problem_table: Arc::default(),
        limits: Arc::new(limits),
        definitions: Arc::new(definitions),
        edge: Arc::new(edge),
        sites: Arc::new(sites),
        mesh: Arc::new(mesh),
        coordinator: Arc::new(SharedCoordinator::new(coordinator)),
        http_metrics: Arc::default(),
        flow_saves: Arc::default(),
        flow_history: Arc::default(),
        upgrades: Arc::clone(&process.upgrades),
        events,
        plumbing,
    }
}
