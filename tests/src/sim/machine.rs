//! A simulated machine under the real director: its disk, its kernel, and its side of the elections on the LAN.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::{Config, MemberConfig, PublicKey};
use overlay_control::api::EdgeReport;
use overlay_dataplane::RateTable;
use overlay_dataplane::service::MeshTable;
use overlay_director::elections::{ElectionOutcome, ElectionOutcomes};
use overlay_director::{
    ClockReading, Director, DirectorHost, DirectorInput, DirectorOutputs, DirectorStep, NodePolicies, PeerTable,
    PolicyState, StartState, StoredText,
};
use overlay_forwarder::peers::{PresharedKeyError, TunnelPeer, TunnelPeerKind, TunnelSettings};
use overlay_forwarder::snapshot::{PathPeer, Snapshot};
use overlay_forwarder::underlay::OuterDestination;
use overlay_forwarder::underlay::route::UnderlayRoute;
use overlay_forwarder::wireguard::{WireguardKeyPair, WireguardTunnel};
use overlay_plumbing::HostBoundary;
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::tables::edge::EdgeRules;
use overlay_routing::definitions::{DefinitionEdit, Definitions};
use overlay_routing::gossip::Gossip;
use overlay_routing::peering::WireguardKey;
use overlay_services::edge::{AddressCandidacy, EdgeAnnouncer};
use overlay_services::kubernetes::{KubernetesTables, TableReceiver};
use overlay_services::{Catalogue, IndexedCatalogue};
use overlay_wire::definition::{Content, DefinitionId};
use overlay_wire::edge::EdgeDefinition;
use overlay_wire::gossip::networks::NetworkEntry;
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::policy::PolicySet;
use overlay_wire::service::Instance;
use overlay_wire::{Encapsulation, HostId, Prefix};
use parking_lot::Mutex;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::cast;

/// How long the kernel takes to have new nft rules.
const NFT_TIME: Duration = Duration::from_millis(30);
/// The number of the one interface.
pub(super) const LAN: u32 = 1;
/// The cluster id in state files.
const CLUSTER: [u8; 32] = [0; 32];

/// A host's configuration, containers and saved state. They survive a crash.
#[derive(Debug)]
pub(crate) struct HostConfig {
    index: usize,
    members: Vec<MemberConfig>,
    pub(crate) encapsulation: Encapsulation,
    pub(crate) trusted_underlay: Vec<Prefix>,
    /// The WireGuard key that it publishes.
    pub(crate) wireguard_key: WireguardKey,
    /// The cluster's pool. The filter keeps networks apart only inside it.
    pub(crate) pool: Vec<Prefix>,
    pub(crate) networks: BTreeMap<String, NetworkEntry>,
    pub(crate) instances: BTreeMap<String, Instance>,
    /// The services of its configuration file, each with the time of its last change.
    pub(crate) definitions: BTreeMap<String, TimedDefinition>,
    /// The changes that it is about to write to the cluster's store.
    pub(crate) writes: BTreeMap<DefinitionId, Content>,
    /// The edge definitions that its director has last acted on, by name.
    pub(crate) edge_definitions: Vec<(String, EdgeDefinition)>,
    pub(crate) containers: OwnLabels,
    /// The addresses that it has reserved for devices.
    pub(crate) openings: HostBoundary,
    /// The policy in its file.
    pub(crate) policy: Arc<PolicySet>,
    pub(crate) policies: NodePolicies,
    /// The Kubernetes Services that it finds at a start.
    pub(crate) services: KubernetesTables,
    /// The state files of the cluster's definitions, once there are any.
    pub(crate) definition_files: Option<DefinitionFiles>,
    /// Whether writes of those files fail.
    pub(crate) is_disk_full: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct DefinitionFiles {
    versions: Vec<u8>,
    trials: Vec<u8>,
}

impl HostConfig {
    /// A host that uses WireGuard, has no containers, and whose file names the first `members` hosts.
    pub(crate) fn new(index: usize, members: usize) -> Self {
        let members = (0..members).filter(|other| *other != index).map(cast::member).map(|it| MemberConfig {
            identity: PublicKey(*it.identity.as_bytes()),
            name: it.name,
            endpoint: it.endpoints.first().copied(),
            allow: it.allow,
            encapsulation: None,
        });
        Self {
            index,
            members: members.collect(),
            encapsulation: Encapsulation::Wireguard,
            trusted_underlay: Vec::new(),
            wireguard_key: cast::own_host(index).wireguard_key,
            pool: Vec::new(),
            networks: BTreeMap::new(),
            instances: BTreeMap::new(),
            definitions: BTreeMap::new(),
            writes: BTreeMap::new(),
            edge_definitions: Vec::new(),
            containers: OwnLabels::default(),
            openings: HostBoundary::default(),
            policy: Arc::default(),
            policies: NodePolicies::default(),
            services: KubernetesTables::default(),
            definition_files: None,
            is_disk_full: false,
        }
    }

    pub(crate) fn file(&self) -> Arc<Config> {
        let mut config = Config::parse("", "empty").expect("an empty file is valid");
        (config.node.name, config.node.prefixes) = (cast::own_host(self.index).name, vec![cast::subnet(self.index)]);
        config.overlay.pool.clone_from(&self.pool);
        config.policy = Arc::clone(&self.policy);
        config.overlay.encapsulation = self.encapsulation;
        config.overlay.trusted_underlay.clone_from(&self.trusted_underlay);
        (config.members, config.services.cidr) = (self.members.clone(), vec![cast::service_range()]);
        for (name, version) in &self.definitions {
            config.services.definitions.extend(version.definition.clone().map(|definition| (name.clone(), definition)));
        }
        Arc::new(config)
    }

    /// Has the host write a definition or a removal in its next turn.
    pub(crate) fn define(&mut self, key: DefinitionId, definition: Option<&impl StoredText>) {
        self.writes.insert(key, Content { text: definition.map(StoredText::to_text), trial: None });
    }

    /// Returns the definitions on its disk.
    pub(crate) fn saved_definitions(&self) -> Definitions {
        let Some(files) = &self.definition_files else { return Definitions::default() };
        let mut definitions = Definitions::decode(&files.versions, &CLUSTER).expect("the file is never damaged");
        definitions.decode_trials(&files.trials);
        definitions
    }

    /// Writes definitions to its disk, and returns whether there was room.
    pub(crate) fn save_definitions(&mut self, definitions: &Definitions) -> bool {
        if !self.is_disk_full {
            self.definition_files =
                Some(DefinitionFiles { versions: definitions.encode(&CLUSTER), trials: definitions.encode_trials() });
        }
        !self.is_disk_full
    }

    fn start(&self, at: Instant) -> StartState {
        let (config, mtu) = (self.file(), cast::own_host(self.index).mtu);
        let (policy, catalogue) = (PolicyState::default(), IndexedCatalogue::default());
        StartState { at, config, mtu, has_kernel_tunnels: false, policy, catalogue, learned_names: None }
    }
}

/// One run of a host's daemon, with everything that its director has applied.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) director: Director,
    pub(crate) announcer: EdgeAnnouncer,
    memory: Memory,
    outcomes: ElectionOutcomes,
    /// The generation of the definitions on disk; `None` until they are loaded.
    saved_generation: Option<u64>,
    /// Rules on their way into the kernel, and when they arrive.
    installing: Option<(Instant, Arc<EdgeRules>)>,
    pub(crate) kernel: Arc<EdgeRules>,
    pub(crate) snapshot: Arc<Snapshot>,
    /// The key of the tunnel to each member that has one.
    pub(crate) tunnels: BTreeMap<HostId, WireguardKey>,
    pub(crate) catalogue: Arc<Catalogue>,
    pub(crate) edge: EdgeReport,
    /// The addresses in the load balancer's table.
    pub(crate) frontends: BTreeSet<SocketAddr>,
    /// The mesh's part of that table.
    pub(crate) mesh: Option<MeshTable>,
}

/// The tables that a daemon shares with its director.
#[derive(Debug)]
struct Memory {
    started: Instant,
    peers: PeerTable,
    kubernetes: Mutex<TableReceiver>,
    rng: Mutex<ChaCha8Rng>,
}

impl Machine {
    pub(crate) fn new(config: &HostConfig, now: Instant) -> Self {
        let rng = Mutex::new(ChaCha8Rng::seed_from_u64(config.index as u64));
        Self {
            director: Director::new(config.start(now)),
            announcer: EdgeAnnouncer::new(cast::identity(config.index).host_id(), now),
            memory: Memory {
                started: now,
                peers: PeerTable::default(),
                kubernetes: Mutex::new(TableReceiver::restored(config.services.clone())),
                rng,
            },
            outcomes: ElectionOutcomes::new(),
            saved_generation: None,
            installing: None,
            kernel: Arc::default(),
            snapshot: Arc::default(),
            tunnels: BTreeMap::new(),
            catalogue: Arc::default(),
            edge: EdgeReport::default(),
            frontends: BTreeSet::new(),
            mesh: None,
        }
    }

    /// Gives gossip and the director the host's present state.
    pub(crate) fn feed(&mut self, config: &HostConfig, gossip: &mut Gossip, now: Instant) {
        let mut own = cast::own_host(config.index);
        (own.wireguard_key, own.encapsulation) = (config.wireguard_key, config.encapsulation);
        gossip.set_own_host(own, now).expect("the record is short");
        if self.saved_generation.is_none() {
            gossip.load_definitions(&config.saved_definitions(), now);
            self.saved_generation = Some(0);
        }
        if !config.networks.is_empty() {
            gossip.publish_networks(&config.networks, now).expect("the networks are few");
        }
        for input in [
            DirectorInput::Config(config.file()),
            DirectorInput::Labels(Arc::new(config.containers.clone())),
            DirectorInput::Openings(Box::new(config.openings.clone())),
            DirectorInput::NodePolicies(config.policies.clone()),
            DirectorInput::EdgeRules(Arc::clone(&self.kernel)),
            DirectorInput::Elections(self.outcomes.clone()),
        ] {
            self.director.handle_input(input, now);
        }
        self.director.request(&[DirectorStep::Instances, DirectorStep::Catalogue]);
    }

    /// Replaces the director by a successor that has only its state as text.
    pub(crate) fn hand_over(&mut self, config: &HostConfig, now: Instant) {
        let host = Answers(config, &self.memory);
        let text = serde_json::to_string(&self.director.save(&host, now)).expect("the state is JSON");
        let saved = serde_json::from_str(&text).expect("it was just written");
        self.director = Director::load(config.start(now), saved, &host);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let installed = self.installing.as_ref().map(|(at, _)| *at);
        [self.director.poll_timeout(), self.announcer.poll_timeout(), installed].into_iter().flatten().min()
    }

    /// One turn, as the daemon's driver makes it. Returns the outputs that are left to the referee.
    pub(crate) fn turn(
        &mut self,
        config: &mut HostConfig,
        gossip: &mut Gossip,
        clocks: ClockReading,
    ) -> DirectorOutputs {
        let now = clocks.instant;
        commit_writes(config, gossip, clocks);
        // No packets are carried here, and the underlay never changes.
        while self.director.poll_timed_task(now).is_some() {}
        if let Some((_, rules)) = self.installing.take_if(|(at, _)| *at <= now) {
            self.kernel = Arc::clone(&rules);
            self.director.handle_input(DirectorInput::EdgeRules(rules), now);
        }
        self.announcer.handle_timeout(now);
        let outcomes =
            self.announcer.statuses().map(|(address, it)| (address, ElectionOutcome::OnLink("lan0".into(), it)));
        if std::mem::replace(&mut self.outcomes, outcomes.collect()) != self.outcomes {
            self.director.handle_input(DirectorInput::Elections(self.outcomes.clone()), now);
        }
        let mut out = self.director.recompute(gossip, &Answers(config, &self.memory), clocks);
        self.director.end_iteration(now, Duration::ZERO);
        if out.steps.contains(&DirectorStep::Edge) {
            config.edge_definitions = edge_definitions(gossip.definitions(), clocks.unix_ms);
        }
        self.apply(&mut out, config, now);
        self.save_definitions(config, gossip, now);
        out
    }

    fn save_definitions(&mut self, config: &mut HostConfig, gossip: &mut Gossip, now: Instant) {
        let generation = gossip.definitions_generation();
        if self.saved_generation == Some(generation) {
            return;
        }

        if config.save_definitions(gossip.definitions()) {
            self.saved_generation = Some(generation);
            gossip.handle_definitions_saved(generation, now);
        } else {
            gossip.handle_definitions_unsaved(generation, now);
        }
    }

    fn apply(&mut self, out: &mut DirectorOutputs, config: &HostConfig, now: Instant) {
        if let Some(snapshot) = out.snapshot.take() {
            for (host, path) in paths(&snapshot) {
                self.tunnels.remove(&host);
                self.tunnels.extend(path.peer.state.lock().public_key.map(|key| (host, key)));
            }
            self.snapshot = snapshot;
        }
        if let Some(desired) = out.plumbing.take() {
            self.installing = Some((now + NFT_TIME, desired.routes.edge.unwrap_or_default()));
        }
        if let Some(trial) = out.trial.take() {
            self.director.handle_input(DirectorInput::PolicyTried(trial, Ok(())), now);
        }
        if let Some(table) = out.services.take() {
            self.frontends = table.frontends().map(|frontend| frontend.vip).collect();
            self.mesh = table.mesh().cloned();
        }
        if let Some(watched) = out.catalogue.take() {
            self.catalogue = watched.catalogue;
        }
        if let Some((report, _)) = out.edge.take() {
            self.edge = report;
        }
        if let Some(orders) = out.elections.take() {
            let mac = cast::mac(config.index);
            let wanted = orders
                .addresses
                .iter()
                .map(|(address, it)| (*address, AddressCandidacy { link: LAN, mac, turn: it.turn }));
            self.announcer.set_candidacies(&wanted.collect(), orders.reach, now);
        }
    }
}

/// Commits a host's pending changes without asking for the write lock.
fn commit_writes(config: &mut HostConfig, gossip: &mut Gossip, now: ClockReading) {
    let mut edits = Vec::new();
    for (key, content) in std::mem::take(&mut config.writes) {
        let base = gossip.definitions().current(&key).map(|entry| entry.id());
        edits.push(DefinitionEdit::Write { key, base, content });
    }

    if !edits.is_empty() {
        let entries = gossip.sign_edits(edits, now.unix_ms).expect("the host has the permission");
        gossip.commit_definitions(entries, now.instant);
    }
}

/// The path to each member.
pub(crate) fn paths(snapshot: &Snapshot) -> impl Iterator<Item = (HostId, &PathPeer)> {
    snapshot
        .peers
        .iter()
        .filter_map(|path| if let TunnelPeerKind::Member(host) = path.peer.kind { Some((host, path)) } else { None })
}

/// A host with one underlay address, no firewall, no IPsec and no limits.
struct Answers<'a>(&'a HostConfig, &'a Memory);

impl DirectorHost for Answers<'_> {
    fn peers(&self) -> &PeerTable {
        &self.1.peers
    }

    fn kubernetes(&self) -> &Mutex<TableReceiver> {
        &self.1.kubernetes
    }

    fn instances(&self) -> BTreeMap<String, Instance> {
        self.0.instances.clone()
    }

    fn configured_services(&self) -> BTreeMap<String, TimedDefinition> {
        self.0.definitions.clone()
    }

    fn served(&self, _: &Catalogue) -> BTreeSet<SocketAddr> {
        BTreeSet::new()
    }

    fn balancer_ms(&self, now: Instant) -> u64 {
        (now - self.1.started).as_millis() as u64
    }

    fn has_service_flows(&self) -> bool {
        false
    }

    fn rates(&self, _: &Snapshot) -> RateTable {
        RateTable::default()
    }

    fn route_to(&self, _: SocketAddr) -> Option<UnderlayRoute> {
        Some(UnderlayRoute { source: cast::address(self.0.index).ip(), mtu: 1500 })
    }

    fn interface_to(&self, _: &OuterDestination) -> Option<u32> {
        Some(LAN)
    }

    fn has_ipsec_policies(&self) -> bool {
        false
    }

    fn drops_forwarded(&self) -> bool {
        false
    }

    fn preshared_key(&self, _: &TunnelPeer, _: Option<&Path>) -> Result<Option<[u8; 32]>, PresharedKeyError> {
        Ok(None)
    }

    fn tunnel(&self, peer: &TunnelPeer, public_key: &[u8; 32], _: &TunnelSettings) -> WireguardTunnel {
        WireguardTunnel::new(&WireguardKeyPair::from_secret([7; 32]), public_key, None, None, peer.receiver)
    }

    fn aes(&self) -> Option<overlay_forwarder::aes::LocalParty> {
        None
    }

    fn random(&self) -> u32 {
        self.1.rng.lock().next_u32()
    }
}

fn edge_definitions(store: &Definitions, now_ms: u64) -> Vec<(String, EdgeDefinition)> {
    let keys = EdgeDefinition::KINDS.iter().flat_map(|kind| store.of_kind(*kind)).map(|entry| entry.key());
    keys.filter_map(|key| Some((key.name.clone(), EdgeDefinition::in_force(store, key, now_ms)?))).collect()
}
