//! Opens what a member needs and builds its parts, in dependency order: from the state files, or from a predecessor.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use getrandom::SysRng;
use overlay_config::{Config, secret};
use overlay_control::{ApiError, Code};
use overlay_dataplane::Conntrack;
use overlay_dataplane::learned::LearnedTable;
use overlay_director::SavedDirector;
use overlay_director::coordinator::Coordinator;
use overlay_forwarder::capture::CaptureSet;
use overlay_forwarder::counters::PathCounters;
use overlay_forwarder::device::{OffloadFaults, OffloadMode, TunQueue};
use overlay_forwarder::peers::LockWaits;
use overlay_forwarder::shared::{ForwarderState, HandshakeMessage};
use overlay_forwarder::sizes;
use overlay_forwarder::snapshot::Snapshot;
use overlay_forwarder::underlay::route::route_to;
use overlay_forwarder::wireguard::WireguardKeyPair;
use overlay_forwarder::worker::{WorkerHandle, WorkerPool};
use overlay_plumbing::{PlumbingHandle, PlumbingStartMode};
use overlay_routing::gossip::{DEFINING_RIGHT, Gossip, GossipConfig, cluster_id};
use overlay_routing::identity::IdentityKey;
use overlay_services::Catalogue;
use overlay_wire::ShellWord;
use overlay_wire::definition::VersionAuthor;
use overlay_wire::{Encapsulation, HostId, Mtu};
use rand_core::{Rng, UnwrapErr};
use tokio::sync::{mpsc, watch};

use super::ProcessState;
use super::first_policy::remembered_host_policy;
use super::parts::{PartInputs, assemble};
use super::ports::{HostAtStart, PacketPorts, remove_device};
use super::sockets::UnderlaySockets;
use super::tasks::WriterInputs;
use super::threads::{ThreadInputs, WorkerInbox, flow_store};
use crate::changes::director_handle::DirectorRequest;
use crate::changes::saved_driver::SavedDriver;
use crate::discovery::services::{ServiceFlowFile, ServiceRegistry};
use crate::driver::{
    DEFAULT_ROUTE_TARGETS, Driver, DriverChannels, DriverParts, MembershipLink, QueryTracker, TraceTracker,
    announcements, enter, expired_members, foreign_prefixes, own_endpoints, own_host, publish, publish_names,
    static_members,
};
use crate::edge::EdgeState;
use crate::health::events::EventLog;
use crate::kubernetes::{KubernetesState, LearnedFile, RestoredTables, TableFile};
use crate::membership::NamedHosts;
use crate::membership::{EphemeralWatch, IssuerTask, IssuerWork, SavedMembership};
use crate::mesh::MeshState;
use crate::migration::{self, MigratingHost};
use crate::process::clock::unix_ms;
use crate::process::errors::{internal, key_remedy, plumbing_error};
use crate::requests::{MemberParts, RequestDispatcher};
use crate::sites::SiteState;
use crate::state::cluster_policy::restore_policy;
use crate::state::definitions::DefinitionState;
use crate::state::fast_path::FastPathHandle;
use crate::state::host_info::plumbing_config;
use crate::state::limits::LimitStore;
use crate::state::packet_path::PacketPath;
use crate::state::rule_names::RuleNames;
use crate::state::settings::check_identities;
use crate::storage::{self, BootEpoch};
use crate::take_over::{InheritedRun, RunConstants, SharedHostSettings};

/// Capacity of the queue from the workers to the handshake thread.
const HANDSHAKE_QUEUE: usize = 512;
/// Capacity of the gossip queue from the workers to the director.
const GOSSIP_QUEUE: usize = 2048;
/// Capacity of the issuer's queue of joins and requests.
const WORK_QUEUE: usize = 256;
/// Grace period after a restart before an unowned address counts as unreachable. Members are heard within a second.
const RESTART_GRACE: Duration = Duration::from_secs(5);
/// The largest underlay MTU chosen automatically: jumbo frames.
const MAX_UNDERLAY_MTU: u16 = 9000;

fn identity(config: &Config) -> Result<IdentityKey, ApiError> {
    let path = &config.node.identity_file;
    secret::read_key(path).map(|key| IdentityKey::from_bytes(&key)).map_err(|error| {
        ApiError::new(
            Code::Identity,
            format!("the identity key {} cannot be used", path.display()),
            error.to_string(),
            key_remedy(&error).unwrap_or_else(|| format!(
                "restore it from a backup, or remove what is left of it and make a new one: `sudo -u overlay overlayctl key generate --out {}`",
                path.display()
            )),
        )
    })
}

fn wireguard_keys(config: &Config) -> Result<WireguardKeyPair, ApiError> {
    if let Some(path) = &config.overlay.private_key_file {
        return secret::read_key(path).map(|key| WireguardKeyPair::from_secret(*key)).map_err(|error| {
            ApiError::new(
                Code::Identity,
                format!("the WireGuard key {} cannot be used", path.display()),
                error.to_string(),
                key_remedy(&error).unwrap_or_else(|| format!(
                    "make one as the daemon's user: `sudo -u overlay overlayctl key generate --kind wireguard --out {}`",
                    path.display()
                )),
            )
        });
    }
    let mut secret = zeroize::Zeroizing::new([0; 32]);
    UnwrapErr(SysRng).fill_bytes(secret.as_mut());
    Ok(WireguardKeyPair::from_secret(*secret))
}

fn no_descriptor(error: std::io::Error) -> ApiError {
    internal("no descriptor left", error)
}

/// The TUN's MTU: as configured, or else the smallest underlay MTU towards a member minus 80, as far as IPv6 allows.
/// `seen` has the last known addresses of certified members.
fn tun_mtu(config: &Config, seen: impl Iterator<Item = SocketAddr>) -> Mtu {
    if let Some(mtu) = config.overlay.mtu {
        return mtu;
    }
    let mark = config.plumbing.mark_socket;
    let members: Vec<SocketAddr> = config.members.iter().filter_map(|member| member.endpoint).chain(seen).collect();
    let mtu = |to: &SocketAddr| route_to(*to, mark).ok().map(|route| route.mtu);
    // The default route stands in for unknown members. A route to one of this host's own addresses has the loopback's MTU.
    let by_default = || DEFAULT_ROUTE_TARGETS.iter().filter_map(mtu).filter(|mtu| *mtu < u16::MAX).min();
    let smallest = members.iter().filter_map(mtu).min().or_else(by_default).unwrap_or(Mtu::ETHERNET.get());
    sizes::tun_mtu(smallest.min(MAX_UNDERLAY_MTU), &config.node.prefixes)
}

/// A member whose threads and tasks have not started.
pub(super) struct AssembledMember {
    pub(super) parts: Arc<MemberParts>,
    /// With the number of workers that the device has room for.
    pub(super) shared_settings: SharedHostSettings,
    /// Its first tables are active.
    pub(super) driver: Driver,
    pub(super) ports: PacketPorts,
    pub(super) threads: ThreadInputs,
    pub(super) writers: WriterInputs,
    pub(super) plumbing_thread: JoinHandle<()>,
    /// Turns true when this host has left its cluster.
    pub(super) left: watch::Receiver<bool>,
}

/// Opens the device, the sockets and the state, and builds the first tables. With an inherited run, nothing on the host changes.
///
/// # Errors
/// When an essential resource is missing; the host is as it was then.
pub(super) async fn assemble_member(
    process: &mut ProcessState,
    config: Config,
    mut inherited_run: Option<&mut InheritedRun>,
) -> Result<AssembledMember, ApiError> {
    check_identities(&config)?;
    let mut shared_settings =
        SharedHostSettings::of(&config).ok_or_else(|| internal("a member cannot start", "it has no cluster"))?;
    let (identity, take_back_state) = (identity(&config)?, std::mem::take(&mut process.take_back_state));
    let run = inherited_run.as_ref().map(|inherited_run| &inherited_run.run);
    let keys =
        run.map_or_else(|| wireguard_keys(&config), |run| Ok(WireguardKeyPair::from_secret(*run.wireguard_secret)))?;
    let least_epoch = process.duplicates.least_epoch(unix_ms()).max(take_back_state.least_epoch);
    let new_epoch = || storage::next_boot_epoch(&config.paths.state_dir, least_epoch);
    let boot_epoch = run.is_none().then(new_epoch).transpose()?;
    let membership = process.store.saved_membership();
    let seen =
        membership.iter().flat_map(|membership| &membership.peers).filter_map(|peer| peer.endpoints.first().copied());
    let mtu = tun_mtu(&config, seen);
    let mut ports = PacketPorts::open(&config, mtu, &process.descriptors)?;
    if ports.queues[0].offload() == OffloadMode::None {
        // The plain device has one queue.
        shared_settings.workers = 1;
    }
    let workers = usize::from(shared_settings.workers);
    ports.grow(&config, run.map_or(workers, |run| workers.min(run.workers.into())), &process.descriptors)?;
    let (queue, found) = (&ports.queues[0], ports.host_at_start);

    // Clusters can share a name. The identity tells them apart, because a host gets a new one when it leaves.
    let cluster = cluster_id(&format!("{} {}", config.overlay.cluster, identity.host_id()));
    let author = VersionAuthor { host: identity.public().host_id(), name: config.node.name.clone() };
    let rights = membership.as_ref().and_then(SavedMembership::certificate).map(|signed| signed.certificate.rights);
    let may_define = rights.is_none_or(|rights| rights.contains(DEFINING_RIGHT));
    let host = MigratingHost { cluster, author, may_define };
    migration::run(process.store.directory(), &host, unix_ms()).map_err(|error| error.to_api())?;
    let definitions = DefinitionState::open(process.store.directory(), cluster).map_err(|error| error.to_api())?;
    let saved_policy = membership.as_ref().map(|membership| membership.cluster_policy.clone()).unwrap_or_default();
    let policy = restore_policy(saved_policy, &definitions.current(), Instant::now());
    let events = process.events.clone();
    let kubernetes = restored_kubernetes(process, identity.public().host_id(), &events);
    let (sites, site_checkpoint) = SiteState::open(process.store.directory()).map_err(|error| error.to_api())?;
    let start_mode = match run {
        Some(run) => PlumbingStartMode::Held(run.edge_addresses.clone()),
        None => PlumbingStartMode::Reconcile(Box::new(remembered_host_policy(
            process,
            &config,
            &policy,
            &kubernetes,
            &sites,
        )?)),
    };
    let (plumbing, plumbing_thread) = start_plumbing(&config, mtu, start_mode, &kubernetes, queue, found).await?;
    let kernel_tunnels = check_kernel_tunnels(&config, &plumbing, queue, found).await?;

    let (change, changes) = mpsc::channel(64);
    let (leave, left) = watch::channel(false);
    let (work, works) = mpsc::channel(WORK_QUEUE);
    let (saver, membership) = watch::channel(membership);
    // Timers start here: the plumbing may have been slow, and no member could be heard meanwhile.
    let start = Instant::now();
    let service_flows =
        ServiceFlowFile::new(process.store.directory(), &config.paths.runtime_dir, &config.overlay.interface);
    let (shared, WorkerReceivers { handshake_messages, datagrams, worker_events }) =
        shared_state(&config, &ports, &service_flows, start, run);
    let (packet_path, worker_inboxes) = packet_path(&config, mtu, shared, workers, tables_start(start, run))?;
    let limits = LimitStore::open(process.store.directory()).map_err(|error| error.to_api())?;
    let (mesh, saved_mesh) = MeshState::open(process.store.directory()).map_err(|error| error.to_api())?;
    let part_inputs = PartInputs {
        packet_path,
        identity: identity.public(),
        keys: keys.clone(),
        device_keys: WireguardKeyPair::from_secret(*identity.device_secret()),
        mtu,
        kernel_tunnels,
        offload: queue.offload(),
        tells_joined_udp: ports.sockets.tells_joined_udp(),
        work: work.clone(),
        leave,
        policy,
        registry: open_registry(process, &config, &events, start)?,
        changes: change,
        limits,
        coordinator: Coordinator::new(site_checkpoint, saved_mesh),
        mesh,
        sites,
        rule_names: RuleNames::open(process.store.directory()).map_err(|error| error.to_api())?,
        edge: EdgeState::default(),
        definitions,
        events,
        plumbing: plumbing.clone(),
        kubernetes,
    };
    let parts = Arc::new(assemble(process, config, part_inputs));
    let backend = Arc::new(RequestDispatcher::new(&parts));
    let mut saved = match &mut inherited_run {
        Some(inherited_run) => Some(inherited_run.state().await?),
        None => None,
    };
    let inherited_epoch =
        || BootEpoch { value: saved.as_ref().map_or(0, |it| it.gossip.first_version()), unsaved: None };
    let boot_epoch = boot_epoch.unwrap_or_else(inherited_epoch);
    let inputs = DirectorInputs { boot_epoch: boot_epoch.value, datagrams, worker_events, changes, work, saver };
    let started = issuer(&parts, &identity, works).and_then(|issuer| {
        let gossip = gossip(&parts, identity, &inputs, issuer.issuer.is_some(), saved.as_ref())?;
        let director = saved.as_mut().and_then(|saved| saved.director.take());
        Ok((driver(&parts, &backend, &ports.sockets, inputs, (gossip, director))?, issuer))
    });
    if started.is_err() {
        undo(queue, &plumbing, found).await;
    }
    let (mut driver, issuer) = started?;
    match saved {
        Some(saved) => driver.load(saved),
        None => {
            // Flows and learned names are restored before the first packet.
            restore_flows(&parts);
            learned_file(&parts).restore(&parts.packet_path.shared.learned, &parts.events);
            driver.resume_announced(take_back_state.announced);
            driver.begin();
        }
    }
    let threads = ThreadInputs { worker_inboxes, keys, handshake_messages };
    let writers =
        WriterInputs { backend, issuer: Some(issuer), boot_epoch: Some(boot_epoch), membership, service_flows };
    Ok(AssembledMember { parts, shared_settings, driver, ports, threads, writers, plumbing_thread, left })
}

/// The zero of the flow tables' clocks. It stays that of the run, so that flows keep their age.
fn tables_start(start: Instant, run: Option<&RunConstants>) -> Instant {
    run.and_then(|run| start.checked_sub(run.age)).unwrap_or(start)
}

/// Starts the plumbing and logs the problems of its first pass. On failure, a device that this start made is removed.
async fn start_plumbing(
    config: &Config,
    mtu: Mtu,
    start_mode: PlumbingStartMode,
    kubernetes: &KubernetesState,
    queue: &TunQueue,
    found: HostAtStart,
) -> Result<(PlumbingHandle, JoinHandle<()>), ApiError> {
    let mut ranges = [&config.services.cidr[..], kubernetes.receiver.lock().tables().service_ranges()].concat();
    ranges.extend(overlay_wire::mesh::ticket_ranges());
    ranges.sort_unstable();
    ranges.dedup();
    let started = overlay_plumbing::start_with_services(plumbing_config(config, mtu), start_mode, ranges).await;
    let (plumbing, first, thread) = started.map_err(|error| {
        remove_device(queue, found);
        plumbing_error(&error)
    })?;
    for problem in &first.problems {
        tracing::warn!(code = problem.code, why = %problem.why, next = %problem.next, "{}", problem.what);
    }
    Ok((plumbing, thread))
}

/// Lists the kernel tunnels that are up. If they conflict with the configuration, the start is undone.
async fn check_kernel_tunnels(
    config: &Config,
    plumbing: &PlumbingHandle,
    queue: &TunQueue,
    found: HostAtStart,
) -> Result<BTreeMap<String, String>, ApiError> {
    let tunnels = plumbing.kernel_tunnels().await.unwrap_or_default();
    if !tunnels.is_empty()
        && let Err(error) = refuse_kernel_tunnels(config, &tunnels)
    {
        undo(queue, plumbing, found).await;
        return Err(error);
    }
    Ok(tunnels)
}

/// Creates the flow table and a command channel for each worker.
fn packet_path(
    config: &Config,
    mtu: Mtu,
    shared: Arc<ForwarderState>,
    workers: usize,
    tables_start: Instant,
) -> Result<(PacketPath, Vec<WorkerInbox>), ApiError> {
    let mut seed = [0; 16];
    UnwrapErr(SysRng).fill_bytes(&mut seed);
    let conntrack = Conntrack::new(config.limits.conntrack_entries as usize, seed, tables_start);
    let (offloader, conntrack) = FastPathHandle::start(config, mtu, &shared, conntrack);
    let channels =
        (0..workers).map(|_| WorkerHandle::channel().map(|(handle, commands, wake)| (handle, (commands, wake))));
    let (handles, inboxes): (Vec<_>, Vec<_>) = channels.collect::<Result<_, _>>().map_err(no_descriptor)?;
    Ok((
        PacketPath { shared, workers: WorkerPool::new(handles), conntrack, offloader, is_recording: false.into() },
        inboxes,
    ))
}

/// Opens the service registry and applies the services of the configuration file.
fn open_registry(
    process: &ProcessState,
    config: &Config,
    events: &EventLog,
    start: Instant,
) -> Result<Arc<ServiceRegistry>, ApiError> {
    let registry =
        ServiceRegistry::open(process.store.directory(), events.clone(), start).map_err(|error| error.to_api())?;
    let applied = registry.apply(&config.services, &Catalogue::default(), unix_ms());
    if let Some(error) = applied.err().filter(|_| !overlay_config::durable::are_writes_forbidden()) {
        events.warn("services", None, format!("those of the file are not on disk yet: {error}"));
    }
    Ok(Arc::new(registry))
}

/// The tables of Kubernetes that the last run saved, or none.
fn restored_kubernetes(process: &ProcessState, host: HostId, events: &EventLog) -> KubernetesState {
    let restored = TableFile::new(process.store.directory(), host).load().unwrap_or_else(|error| {
        events.warn("kubernetes-not-restored", None, format!("Services and pods wait for the API server: {error}"));
        RestoredTables::default()
    });
    KubernetesState::new(restored, Instant::now())
}

/// The receiving ends of the workers' channels.
struct WorkerReceivers {
    handshake_messages: crossbeam_channel::Receiver<HandshakeMessage>,
    datagrams: mpsc::Receiver<overlay_forwarder::shared::ReceivedDatagram>,
    worker_events: mpsc::Receiver<overlay_forwarder::shared::WorkerEvent>,
}

/// The shared state of the packet path's threads.
fn shared_state(
    config: &Config,
    ports: &PacketPorts,
    service_flows: &ServiceFlowFile,
    start: Instant,
    run: Option<&RunConstants>,
) -> (Arc<ForwarderState>, WorkerReceivers) {
    let (handshakes, handshake_messages) = crossbeam_channel::bounded::<HandshakeMessage>(HANDSHAKE_QUEUE);
    let (gossip_datagrams, datagrams) = mpsc::channel(GOSSIP_QUEUE);
    let (worker_event, worker_events) = mpsc::channel(64);
    let mut translator_seed = [0; 16];
    UnwrapErr(SysRng).fill_bytes(&mut translator_seed);
    let capacity = config.limits.conntrack_entries as usize / 4;
    let translator = match run {
        Some(inherited) => {
            service_flows.table_for_take_over(capacity, inherited.translator_seed, tables_start(start, run))
        }
        None => service_flows.restore(capacity, translator_seed, start),
    };
    let shared = Arc::new(ForwarderState {
        snapshot: ArcSwap::from_pointee(Snapshot::default()),
        services: ArcSwap::default(),
        translator,
        learned: Arc::new(LearnedTable::new(Instant::now(), overlay_forwarder::clock::since_boot())),
        counters: PathCounters::default(),
        offload_faults: OffloadFaults::probe(ports.queues[0].joining()),
        start,
        relearns_until: if ports.host_at_start == HostAtStart::Plumbed && run.is_none() {
            start + RESTART_GRACE
        } else {
            start
        },
        probe_id: run.map_or((UnwrapErr(SysRng).next_u32() >> 16) as u16, |run| run.probe_id),
        waits_for_labels: AtomicU32::new(0),
        lock_waits: LockWaits::default(),
        relayed: Default::default(),
        sightings: Default::default(),
        pod_drops: Default::default(),
        offers: Default::default(),
        pings: overlay_forwarder::ping::PingTable::default(),
        captures: Arc::new(CaptureSet::new(Duration::from_secs(config.limits.capture_back_seconds.into()))),
        sibling: Default::default(),
        handshakes,
        gossip: gossip_datagrams,
        events: worker_event,
    });
    (shared, WorkerReceivers { handshake_messages, datagrams, worker_events })
}

/// Removes what a failed start has put on the host.
async fn undo(queue: &TunQueue, plumbing: &PlumbingHandle, found: HostAtStart) {
    remove_device(queue, found);
    if found == HostAtStart::Bare {
        stop_plumbing(plumbing).await;
    }
}

/// Restores the flows of the last run.
fn restore_flows(parts: &MemberParts) {
    match flow_store(parts).restore(&parts.packet_path.conntrack) {
        Ok(None) => {}
        Ok(Some(summary)) => parts.events.info("flows-restored", None, summary),
        Err(why) => parts.events.warn("flows-not-restored", None, why),
    }
}

pub(super) fn learned_file(parts: &MemberParts) -> LearnedFile {
    LearnedFile::new(parts.member_state.store.directory(), parts.host_info.id)
}

pub(super) async fn stop_plumbing(plumbing: &PlumbingHandle) {
    if let Err(errors) = plumbing.stop().await {
        tracing::warn!(cause = %errors, "something is left on the host");
    }
}

/// Plain encapsulations are refused while a kernel tunnel would receive their packets beside us.
fn refuse_kernel_tunnels(config: &Config, tunnels: &BTreeMap<String, String>) -> Result<(), ApiError> {
    let names: Vec<&str> = tunnels.keys().map(String::as_str).collect();
    let plain_is_asked = config.overlay.encapsulation != Encapsulation::Wireguard
        || config.members.iter().any(|member| member.encapsulation.is_some_and(|kind| !kind.is_encrypted()))
        || config.peers.iter().any(|peer| !peer.kind.encapsulation().is_encrypted());
    if plain_is_asked {
        return Err(ApiError::new(
            Code::KernelTunnel,
            format!("the kernel tunnel {} is up", names.join(", ")),
            "it would receive IPIP or GRE packets beside overlayd and let them past the filter",
            format!(
                "ip link set {} down, or use encapsulation = \"wireguard\"",
                ShellWord(names.first().unwrap_or(&"tunl0"))
            ),
        ));
    }
    Ok(())
}

/// Creates the issuer's task, even if this host is not an issuer yet.
fn issuer(
    parts: &MemberParts,
    identity: &IdentityKey,
    work: mpsc::Receiver<IssuerWork>,
) -> Result<IssuerTask, ApiError> {
    Ok(IssuerTask {
        named_hosts: NamedHosts {
            definitions: parts.definitions.clone(),
            edge: parts.edge.clone(),
            policy_state: parts.policy_state.clone(),
            settings: parts.settings.clone(),
            sites: parts.sites.clone(),
        },
        director: parts.director.clone(),
        events: parts.events.clone(),
        gossip_view: parts.gossip_view.clone(),
        host_info: parts.host_info.clone(),
        member_state: parts.member_state.clone(),
        peer_table: parts.peer_table.clone(),
        problem_table: parts.problem_table.clone(),
        settings: parts.settings.clone(),
        store: parts.member_state.store.clone(),
        issuer: parts.member_state.store.issuer().map_err(|error| error.to_api())?,
        identity: IdentityKey::from_bytes(&identity.to_bytes()),
        work,
        was_restored: false,
        needs_sync: false,
        is_unsaved: false,
        lent_state: Default::default(),
        transfers: Default::default(),
        ephemeral: EphemeralWatch::load(parts.member_state.store.directory()),
        definitions: parts.definitions.clone(),
    })
}

/// The driver's channels, and the number of this start.
struct DirectorInputs {
    boot_epoch: u64,
    datagrams: mpsc::Receiver<overlay_forwarder::shared::ReceivedDatagram>,
    worker_events: mpsc::Receiver<overlay_forwarder::shared::WorkerEvent>,
    changes: mpsc::Receiver<DirectorRequest>,
    work: mpsc::Sender<IssuerWork>,
    saver: watch::Sender<Option<SavedMembership>>,
}

/// Starts gossip with this host's membership and routes: as a new run, or as the one that a predecessor has saved.
fn gossip(
    parts: &MemberParts,
    identity: IdentityKey,
    inputs: &DirectorInputs,
    is_issuer: bool,
    saved: Option<&SavedDriver>,
) -> Result<Gossip, ApiError> {
    let config = parts.settings.config.load_full();
    let endpoints = match saved.filter(|_| config.detects_endpoints()) {
        Some(saved) => saved.endpoints.clone(),
        None => {
            let earlier = inputs.saver.borrow().as_ref().and_then(|saved| saved.endpoints_of(identity.host_id()));
            own_endpoints(&config, &earlier.unwrap_or_default(), &parts.kubernetes.underlay())
        }
    };
    parts.gossip_view.own_endpoints.store(Arc::new(endpoints.clone()));
    let gossip_config = GossipConfig {
        identity,
        cluster: cluster_id(&config.overlay.cluster),
        own: own_host(&parts.host_info, &config, &endpoints),
        members: static_members(&config),
        foreign: foreign_prefixes(&config),
    };
    let mut seed = [0; 32];
    UnwrapErr(SysRng).fill_bytes(&mut seed);
    let refused = |error: overlay_routing::gossip::GossipError| {
        ApiError::new(Code::Config, "gossip cannot start", error.to_string(), "shorten the list in the configuration")
    };
    let now = Instant::now();
    let gossip = match saved {
        Some(saved) => Gossip::succeed(gossip_config, seed, now, &saved.gossip),
        None => Gossip::new(gossip_config, seed, now, inputs.boot_epoch),
    };
    let mut gossip = gossip.map_err(refused)?;
    gossip.set_wireguard_secret(parts.host_info.keys.secret());
    // Loading the membership withdraws the saved records that this run has not published.
    publish_names(&mut gossip, &config, now);
    gossip.set_expired_members(expired_members(&config), now);
    gossip.raise_time_floor(crate::driver::time_floor::load(parts.member_state.store.directory()));
    if let Some(membership) = inputs.saver.borrow().as_ref() {
        enter(&mut gossip, membership, is_issuer, now)?;
        publish(&parts.member_state, &gossip);
    }
    gossip.set_wall_clock(crate::process::clock::unix_ms(), Instant::now());
    gossip.load_definitions(&parts.definitions.current(), now);
    gossip.announce(announcements(&config), now).map_err(refused)?;
    if let Err(error) = gossip.publish_networks(&parts.plumbing.own_networks(), now) {
        tracing::error!(cause = %error, "the networks of this host cannot be announced");
    }
    Ok(gossip)
}

fn driver(
    parts: &MemberParts,
    api: &RequestDispatcher,
    sockets: &UnderlaySockets,
    inputs: DirectorInputs,
    (gossip, director): (Gossip, Option<SavedDirector>),
) -> Result<Driver, ApiError> {
    let parts = DriverParts {
        definitions: parts.definitions.clone(),
        director: parts.director.clone(),
        edge: parts.edge.clone(),
        events: parts.events.clone(),
        gossip_view: parts.gossip_view.clone(),
        host_info: parts.host_info.clone(),
        kubernetes: parts.kubernetes.clone(),
        limits: parts.limits.clone(),
        member_state: parts.member_state.clone(),
        name_state: parts.name_state.clone(),
        packet_path: parts.packet_path.clone(),
        peer_table: parts.peer_table.clone(),
        plumbing: parts.plumbing.clone(),
        policy_state: parts.policy_state.clone(),
        problem_table: parts.problem_table.clone(),
        service_state: parts.service_state.clone(),
        settings: parts.settings.clone(),
        sites: parts.sites.clone(),
        mesh: parts.mesh.clone(),
        coordinator: parts.coordinator.clone(),
    };
    let tracer = Arc::clone(&api.tracer);
    let traces = TraceTracker::new(Box::new(move |host, packet| {
        let tracer = Arc::clone(&tracer);
        Box::pin(async move { tracer.answer_trace(host, &packet).await })
    }));
    let members = Arc::clone(&api.member_queries);
    let queries = QueryTracker::new(Box::new(move |host, query| members.answer(host, query)));
    let DirectorInputs { datagrams, worker_events, changes, work, saver, .. } = inputs;
    let (sockets, membership) = (sockets.gossip()?, MembershipLink::new(work, saver));
    Ok(Driver::new(
        parts,
        gossip,
        DriverChannels { sockets, datagrams, worker_events, changes, membership, queries, traces },
        director,
    ))
}
