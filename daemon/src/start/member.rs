//! Runs the daemon as a member. Parts start in dependency order and stop in reverse.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use overlay_config::{Config, secret};
use overlay_control::{ApiError, Code};
use overlay_dataplane::learned::LearnedTable;
use overlay_dataplane::{Conntrack, HostPolicy};
use overlay_forwarder::capture::Captures;
use overlay_forwarder::counters::PathCounters;
use overlay_forwarder::device::{Credits, DeviceConfig, DeviceError, Offload, OffloadFaults, Queue, QueueIndex};
use overlay_forwarder::shared::{HandshakeMessage, LockWaits, Shared};
use overlay_forwarder::sizes;
use overlay_forwarder::snapshot::Snapshot;
use overlay_forwarder::underlay::route::route_to;
use overlay_forwarder::wireguard::Keys;
use overlay_forwarder::worker::{WorkerHandle, Workers};
use overlay_plumbing::{self, PlumbingHandle};
use overlay_routing::gossip::{Gossip, GossipConfig, cluster_id};
use overlay_routing::identity::IdentityKey;
use overlay_services::Catalogue;
use overlay_wire::{Encapsulation, Mtu};
use rand_core::{OsRng, RngCore};
use tokio::sync::{mpsc, oneshot, watch};

use super::first_policy::remembered_host_policy;
use super::parts::{Ingredients, assemble};
use super::signals::{SignalAction, Signals, monotonic, notify};
use super::sockets::{Sockets, open_sockets};
use super::tasks::{Starting, Tasks};
use super::threads::{STOP_WITHIN, ThreadInputs, Threads, WorkerInbox};
use super::{Next, Process};
use crate::changes::director_handle::Change;
use crate::discovery::services::{Registry, ServiceFlowFile};
use crate::driver::{
    ANYWHERE, Driver, DriverParts, Links, MembershipLink, Traces, announcements, enter, foreign_prefixes,
    own_endpoints, own_host, publish, static_members,
};
use crate::edge::EdgeState;
use crate::health::events::EventLog;
use crate::kubernetes::{KubernetesState, LearnedFile, Restored, TableFile};
use crate::membership::{IssuerTask, SavedMembership, Work};
use crate::process::clock::unix_ms;
use crate::process::errors::{device_error, internal, key_remedy, plumbing_error};
use crate::requests::{Api, Parts};
use crate::state::cluster_policy::restore_policy;
use crate::state::fast_path::{self, Offloader};
use crate::state::host_facts::plumbing_config;
use crate::state::limits::Limits;
use crate::state::packet_path::PacketPath;
use crate::state::settings::check_identities;
use crate::storage;
use crate::storage::flows::FlowStore;
use overlay_wire::HostId;

/// Capacity of the queue from the workers to the handshake thread.
const HANDSHAKE_QUEUE: usize = 512;
/// Capacity of the gossip queue from the workers to the director.
const GOSSIP_QUEUE: usize = 2048;
/// Capacity of the issuer's queue of joins and requests.
const WORK_QUEUE: usize = 256;
/// Grace period after a restart before an unowned address counts as unreachable. Members are heard within a second.
const RELEARNS_FOR: Duration = Duration::from_secs(5);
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

fn wireguard_keys(config: &Config) -> Result<Keys, ApiError> {
    if let Some(path) = &config.overlay.private_key_file {
        return secret::read_key(path).map(|key| Keys::from_secret(*key)).map_err(|error| {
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
    OsRng.fill_bytes(secret.as_mut());
    Ok(Keys::from_secret(*secret))
}

fn no_descriptor(error: std::io::Error) -> ApiError {
    internal("no descriptor left", error)
}

/// The number of workers: as configured, or else one per core, up to four.
fn worker_count(config: &Config) -> u16 {
    /// More workers gain little, because one worker handles all of a peer's packets.
    const MAX_DEFAULT_WORKERS: u16 = 4;
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    let count = config
        .overlay
        .workers
        .unwrap_or_else(|| u16::try_from(cores()).unwrap_or(MAX_DEFAULT_WORKERS).min(MAX_DEFAULT_WORKERS));
    if config.overlay.offload { count } else { 1 }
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
    let by_default = || ANYWHERE.iter().filter_map(mtu).filter(|mtu| *mtu < u16::MAX).min();
    let smallest = members.iter().filter_map(mtu).min().or_else(by_default).unwrap_or(Mtu::ETHERNET.get());
    sizes::tun_mtu(smallest.min(MAX_UNDERLAY_MTU), &config.node.prefixes)
}

/// Runs this host as a member until it is told to stop, leaves, or a part of the daemon ends on its own.
///
/// # Errors
/// When an essential resource is missing; the host is as it was then.
pub(super) async fn serve(process: &mut Process, config: Config) -> Result<Next, ApiError> {
    check_identities(&config)?;
    let identity = identity(&config)?;
    let keys = wireguard_keys(&config)?;
    let boot_epoch = storage::next_boot_epoch(&config.paths.state_dir, unix_ms())?;
    let workers = worker_count(&config);
    let mut sockets = open_sockets(&config, workers)?;
    let membership = process.store.saved_membership();
    let seen =
        membership.iter().flat_map(|membership| &membership.peers).filter_map(|peer| peer.endpoints.first().copied());
    let mtu = tun_mtu(&config, seen);
    let (device, queues, found) = open_device(&config, mtu, workers, &mut sockets)?;

    let saved_policy = membership.as_ref().map(|membership| membership.cluster_policy.clone()).unwrap_or_default();
    let policy = restore_policy(saved_policy, Instant::now());
    let events = process.events.clone();
    let kubernetes = restored_kubernetes(process, identity.public().host_id(), &events);
    let first_policy = remembered_host_policy(process, &config, &policy, &kubernetes)?;
    let (plumbing, plumbing_thread) = start_plumbing(&config, mtu, first_policy, &queues[0], found).await?;
    let kernel_tunnels = check_kernel_tunnels(&config, &plumbing, &queues[0], found).await?;

    let (change, changes) = mpsc::channel(64);
    let (leave, left) = watch::channel(false);
    let (work, works) = mpsc::channel(WORK_QUEUE);
    let (keeper, membership) = watch::channel(membership);
    // Timers start here: the plumbing may have been slow, and no member could be heard meanwhile.
    let start = Instant::now();
    let service_flows =
        ServiceFlowFile::new(process.store.directory(), &config.paths.runtime_dir, &config.overlay.interface);
    let (shared, Inboxes { handshake_messages, datagrams, worker_events }) =
        shared_state(&config, &queues[0], &service_flows, start, found);
    let (packet_path, worker_inboxes) = packet_path(&config, mtu, shared, queues.len())?;
    let limits = Limits::open(process.store.directory()).map_err(|error| error.to_api())?;
    let ingredients = Ingredients {
        packet_path,
        identity: identity.public(),
        keys: keys.clone(),
        mtu,
        kernel_tunnels,
        offload: queues[0].offload(),
        tells_joined_udp: sockets.tells_joined_udp(),
        work: work.clone(),
        leave,
        policy,
        registry: open_registry(process, &config, &events, start)?,
        changes: change.clone(),
        limits,
        edge: EdgeState::open(process.store.directory()).map_err(|error| error.to_api())?,
        events,
        plumbing: plumbing.clone(),
        kubernetes,
    };
    let parts = assemble(process, config, ingredients);
    let backend = Arc::new(Api::new(&parts));
    let inputs = DirectorInputs { boot_epoch: boot_epoch.value, datagrams, worker_events, changes, work, keeper };
    let started = issuer(&parts, &identity, &sockets, works).and_then(|issuer| {
        Ok((director(&parts, &backend, identity, &sockets, inputs, issuer.issuer.is_some())?, issuer))
    });
    if started.is_err() {
        undo(&queues[0], &plumbing, found).await;
    }
    let (mut director, issuer) = started?;

    // Flows and learned names are restored before the first packet.
    let flows = restored_flows(&parts);
    learned_file(&parts).restore(&parts.packet_path.shared.learned, &parts.events);
    director.begin();
    let inputs = ThreadInputs { queues, worker_inboxes, keys, handshake_messages, flows };
    let threads = Threads::start(&parts, &device, &sockets, inputs)?;
    let tasks =
        Tasks::start(process, &parts, &backend, Starting { director, issuer, boot_epoch, membership, service_flows })
            .await;
    parts.events.info("started", None, format!("overlayd {} is up", crate::process::release::software()));
    notify(&[sd_notify::NotifyState::Ready]);

    let end = supervise(&mut process.signals, &parts, &change, left, &threads).await;
    Running { tasks, threads, plumbing_thread }.stop(&parts, &end).await;
    process.text.clone_from(&parts.settings.file_text.lock());
    Ok(end.next())
}

/// The tasks and threads of a member.
struct Running {
    tasks: Tasks,
    threads: Threads,
    plumbing_thread: JoinHandle<()>,
}

impl Running {
    /// Stops the tasks, then the packet path. The plumbing is removed only if this host leaves the cluster.
    async fn stop(self, parts: &Parts, end: &End) {
        let Self { tasks, threads, plumbing_thread } = self;
        let leaves = *end == End::Left && !parts.member_state.store.keeps_plumbing();
        parts.events.info("stopping", None, end.reason());
        if *end != End::Left {
            notify(&[sd_notify::NotifyState::Stopping]);
        }
        tasks.stop().await;
        // Containers outlive the daemon: tables, links and routes stay, and the next start finds everything in place.
        parts.packet_path.workers.stop(leaves);
        threads.finish(&parts.packet_path).await;
        learned_file(parts).finish(&parts.packet_path.shared.learned, &parts.events).await;
        if *end == End::Left {
            parts.edge.erase();
            fast_path::remove(&parts.settings.config.load().overlay.interface);
        }
        if leaves {
            learned_file(parts).remove();
            // A file that stays does no harm: it names the identity that wrote it.
            let _ = TableFile::new(parts.member_state.store.directory(), parts.host_facts.id).remove();
            stop_plumbing(&parts.plumbing).await;
            let _ = tokio::task::spawn_blocking(move || plumbing_thread.join()).await;
        } else if tokio::time::timeout(STOP_WITHIN, parts.plumbing.flush()).await.is_err() {
            tracing::info!("the host plumbing was busy at the end; the next start goes on with it");
        }
    }
}

/// Starts the plumbing and logs the problems of its first pass. On failure, a device that this start made is removed.
async fn start_plumbing(
    config: &Config,
    mtu: Mtu,
    policy: HostPolicy,
    queue: &Queue,
    found: Found,
) -> Result<(PlumbingHandle, JoinHandle<()>), ApiError> {
    let started = overlay_plumbing::start(plumbing_config(config, mtu), policy).await;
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
    queue: &Queue,
    found: Found,
) -> Result<BTreeMap<String, String>, ApiError> {
    let tunnels = plumbing.change(async move |plumber| plumber.kernel_tunnels().await).await.unwrap_or_default();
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
    shared: Arc<Shared>,
    workers: usize,
) -> Result<(PacketPath, Vec<WorkerInbox>), ApiError> {
    let mut seed = [0; 16];
    OsRng.fill_bytes(&mut seed);
    let conntrack = Conntrack::new(config.limits.conntrack_entries as usize, seed, shared.start);
    let (offloader, conntrack) = Offloader::start(config, mtu, &shared, conntrack);
    let channels =
        (0..workers).map(|_| WorkerHandle::channel().map(|(handle, commands, wake)| (handle, (commands, wake))));
    let (handles, inboxes): (Vec<_>, Vec<_>) = channels.collect::<Result<_, _>>().map_err(no_descriptor)?;
    Ok((PacketPath { shared, workers: Workers::new(handles), conntrack, offloader }, inboxes))
}

/// Opens the service registry and applies the services of the configuration file.
fn open_registry(
    process: &Process,
    config: &Config,
    events: &EventLog,
    start: Instant,
) -> Result<Arc<Registry>, ApiError> {
    let registry = Registry::open(process.store.directory(), events.clone(), start).map_err(|error| error.to_api())?;
    if let Err(error) = registry.apply(&config.services, &Catalogue::default(), unix_ms()) {
        events.warn("services", None, format!("those of the file are not on disk yet: {error}"));
    }
    Ok(Arc::new(registry))
}

/// Opens the TUN device with a queue for each worker, as far as it has queues.
fn open_device(
    config: &Config,
    mtu: Mtu,
    workers: u16,
    sockets: &mut Sockets,
) -> Result<(DeviceConfig, Vec<Queue>, Found), ApiError> {
    let credits = Credits::new().inspect_err(|error| {
        tracing::info!(cause = %error, "no eBPF: a container that floods the overlay costs this host more");
    });
    let device = DeviceConfig {
        name: config.overlay.interface.clone(),
        offload: config.overlay.offload,
        mtu,
        credits: credits.ok().map(Arc::new),
    };
    if overlay_forwarder::device::has_carrier(&device.name) {
        return Err(device_error(DeviceError::Busy { name: device.name }));
    }
    // Containers may be attached already, so an earlier run's plumbing stays even if this start fails.
    let found = if overlay_forwarder::device::exists(&device.name) { Found::Plumbed } else { Found::Bare };
    let mut queues = vec![Queue::open(&device, QueueIndex(0)).map_err(device_error)?];
    let offload = queues[0].offload();
    if offload == Offload::None {
        // The plain device has one queue.
        sockets.keep_first();
    } else {
        for index in 1..workers {
            match Queue::open(&device, QueueIndex(index)) {
                Ok(queue) => queues.push(queue),
                Err(error) => {
                    remove_device(&queues[0], found);
                    return Err(device_error(error));
                }
            }
        }
    }

    Ok((device, queues, found))
}

/// The tables of Kubernetes that the last run saved, or none.
fn restored_kubernetes(process: &Process, host: HostId, events: &EventLog) -> KubernetesState {
    let restored = TableFile::new(process.store.directory(), host).load().unwrap_or_else(|error| {
        events.warn("kubernetes-not-restored", None, format!("Services and pods wait for the API server: {error}"));
        Restored::default()
    });
    KubernetesState::new(restored, Instant::now())
}

/// The receiving ends of the workers' channels.
struct Inboxes {
    handshake_messages: crossbeam_channel::Receiver<HandshakeMessage>,
    datagrams: mpsc::Receiver<overlay_forwarder::shared::Datagram>,
    worker_events: mpsc::Receiver<overlay_forwarder::shared::WorkerEvent>,
}

/// The shared state of the packet path's threads.
fn shared_state(
    config: &Config,
    queue: &Queue,
    service_flows: &ServiceFlowFile,
    start: Instant,
    found: Found,
) -> (Arc<Shared>, Inboxes) {
    let (handshakes, handshake_messages) = crossbeam_channel::bounded::<HandshakeMessage>(HANDSHAKE_QUEUE);
    let (gossip_datagrams, datagrams) = mpsc::channel(GOSSIP_QUEUE);
    let (worker_event, worker_events) = mpsc::channel(64);
    let mut translator_seed = [0; 16];
    OsRng.fill_bytes(&mut translator_seed);
    let shared = Arc::new(Shared {
        snapshot: ArcSwap::from_pointee(Snapshot::default()),
        services: ArcSwap::default(),
        translator: service_flows.restore(config.limits.conntrack_entries as usize / 4, translator_seed, start),
        learned: Arc::new(LearnedTable::new(Instant::now(), overlay_forwarder::clock::since_boot())),
        counters: PathCounters::default(),
        offload_faults: OffloadFaults::probe(queue.joining()),
        start,
        relearns_until: if found == Found::Plumbed { start + RELEARNS_FOR } else { start },
        probe_id: (OsRng.next_u32() >> 16) as u16,
        waits_for_labels: AtomicU32::new(0),
        lock_waits: LockWaits::default(),
        sightings: Default::default(),
        offers: Default::default(),
        pings: overlay_forwarder::ping::Pings::default(),
        captures: Arc::new(Captures::new(Duration::from_secs(config.limits.capture_back_seconds.into()))),
        handshakes,
        gossip: gossip_datagrams,
        events: worker_event,
    });
    (shared, Inboxes { handshake_messages, datagrams, worker_events })
}

/// The state of the host at a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    /// Nothing of ours.
    Bare,
    /// The plumbing of an earlier run.
    Plumbed,
}

/// Removes what a failed start has put on the host.
async fn undo(queue: &Queue, plumbing: &PlumbingHandle, found: Found) {
    remove_device(queue, found);
    if found == Found::Bare {
        stop_plumbing(plumbing).await;
    }
}

/// After a failed start, lets a new device disappear when its last queue is closed.
fn remove_device(queue: &Queue, found: Found) {
    if found == Found::Bare
        && let Err(error) = overlay_forwarder::device::clear_persistence(queue)
    {
        tracing::warn!(cause = %error, "the TUN device stays");
    }
}

/// Restores the flows of the last run, and returns their store.
fn restored_flows(parts: &Parts) -> FlowStore {
    let store = FlowStore::new(
        &parts.settings.config.load().paths.state_dir,
        parts.host_facts.id,
        overlay_forwarder::device::own_uid(),
    );
    match store.restore(&parts.packet_path.conntrack) {
        Ok(None) => {}
        Ok(Some(summary)) => parts.events.info("flows-restored", None, summary),
        Err(why) => parts.events.warn("flows-not-restored", None, why),
    }
    store
}

fn learned_file(parts: &Parts) -> LearnedFile {
    LearnedFile::new(parts.member_state.store.directory(), parts.host_facts.id)
}

async fn stop_plumbing(plumbing: &PlumbingHandle) {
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
            format!("ip link set {} down, or use encapsulation = \"wireguard\"", names.first().unwrap_or(&"tunl0")),
        ));
    }
    Ok(())
}

/// Creates the issuer's task, even if this host is not an issuer yet.
fn issuer(
    parts: &Parts,
    identity: &IdentityKey,
    sockets: &Sockets,
    work: mpsc::Receiver<Work>,
) -> Result<IssuerTask, ApiError> {
    Ok(IssuerTask {
        director: parts.director.clone(),
        events: parts.events.clone(),
        gossip_view: parts.gossip_view.clone(),
        host_facts: parts.host_facts.clone(),
        member_state: parts.member_state.clone(),
        peer_table: parts.peer_table.clone(),
        problem_board: parts.problem_board.clone(),
        settings: parts.settings.clone(),
        store: parts.member_state.store.clone(),
        issuer: parts.member_state.store.issuer().map_err(|error| error.to_api())?,
        identity: IdentityKey::from_bytes(&identity.to_bytes()),
        sockets: sockets.gossip()?,
        work,
        was_restored: false,
        lags: false,
        custody: Default::default(),
    })
}

/// The driver's channels, and the number of this start.
struct DirectorInputs {
    boot_epoch: u64,
    datagrams: mpsc::Receiver<overlay_forwarder::shared::Datagram>,
    worker_events: mpsc::Receiver<overlay_forwarder::shared::WorkerEvent>,
    changes: mpsc::Receiver<Change>,
    work: mpsc::Sender<Work>,
    keeper: watch::Sender<Option<SavedMembership>>,
}

fn director(
    parts: &Parts,
    api: &Api,
    identity: IdentityKey,
    sockets: &Sockets,
    inputs: DirectorInputs,
    is_issuer: bool,
) -> Result<Driver, ApiError> {
    let config = parts.settings.config.load_full();
    let endpoints = own_endpoints(&config, &[], &BTreeSet::new());
    parts.gossip_view.own_endpoints.store(Arc::new(endpoints.clone()));
    let gossip_config = GossipConfig {
        identity,
        cluster: cluster_id(&config.overlay.cluster),
        own: own_host(&parts.host_facts, &config, &endpoints),
        members: static_members(&config),
        foreign: foreign_prefixes(&config),
    };
    let mut seed = [0; 32];
    OsRng.fill_bytes(&mut seed);
    let refused = |error: overlay_routing::gossip::GossipError| {
        ApiError::new(Code::Config, "gossip cannot start", error.to_string(), "shorten the list in the configuration")
    };
    let now = Instant::now();
    let mut gossip = Gossip::new(gossip_config, seed, now, inputs.boot_epoch).map_err(refused)?;
    if let Some(membership) = inputs.keeper.borrow().as_ref() {
        enter(&mut gossip, membership, is_issuer, now)?;
        publish(&parts.member_state, &gossip);
    }
    gossip.announce(announcements(&config), now).map_err(refused)?;
    if let Err(error) = gossip.publish_networks(&parts.plumbing.own_networks(), now) {
        tracing::error!(cause = %error, "the networks of this host cannot be announced");
    }
    let parts = DriverParts {
        director: parts.director.clone(),
        edge: parts.edge.clone(),
        events: parts.events.clone(),
        gossip_view: parts.gossip_view.clone(),
        host_facts: parts.host_facts.clone(),
        kubernetes: parts.kubernetes.clone(),
        limits: parts.limits.clone(),
        member_state: parts.member_state.clone(),
        name_state: parts.name_state.clone(),
        packet_path: parts.packet_path.clone(),
        peer_table: parts.peer_table.clone(),
        plumbing: parts.plumbing.clone(),
        policy_state: parts.policy_state.clone(),
        problem_board: parts.problem_board.clone(),
        service_state: parts.service_state.clone(),
        settings: parts.settings.clone(),
    };
    let tracer = Arc::clone(&api.tracer);
    let traces = Traces::new(Box::new(move |host, packet| {
        let tracer = Arc::clone(&tracer);
        Box::pin(async move { tracer.answer_trace(host, &packet).await })
    }));
    let DirectorInputs { datagrams, worker_events, changes, work, keeper, .. } = inputs;
    let (sockets, membership) = (sockets.gossip()?, MembershipLink::new(work, keeper));
    Ok(Driver::new(parts, gossip, Links { sockets, datagrams, worker_events, changes, membership, traces }))
}

/// The reason for no longer running as a member.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    /// A signal asked for it.
    Signal,
    /// This host left the cluster.
    Left,
    /// A part of the daemon ended on its own.
    Failed(String),
}

impl End {
    fn reason(&self) -> &str {
        match self {
            Self::Signal => "asked to stop",
            Self::Left => "this host leaves the cluster",
            Self::Failed(cause) => cause,
        }
    }

    fn next(self) -> Next {
        match self {
            Self::Signal => Next::Stop,
            Self::Left => Next::Standby(None),
            Self::Failed(cause) => Next::Failed(internal("a part of the daemon ended on its own", cause)),
        }
    }
}

/// Waits for a signal to stop, for this host to leave, or for a part to end on its own. Feeds the watchdog.
async fn supervise(
    signals: &mut Signals,
    parts: &Parts,
    change: &mpsc::Sender<Change>,
    mut left: watch::Receiver<bool>,
    threads: &Threads,
) -> End {
    let mut check = tokio::time::interval(Duration::from_secs(1));
    let mut firewall = parts.plumbing.firewall_changes();
    loop {
        tokio::select! {
            asked = signals.next() => match asked {
                SignalAction::Stop => return End::Signal,
                SignalAction::Reload => {
                    notify(&[sd_notify::NotifyState::Reloading, monotonic()]);
                    let (done, outcome) = oneshot::channel();
                    if change.send(Change::Reload(done)).await.is_ok() {
                        // The outcome is recorded as an event by the director.
                        let _ = outcome.await;
                    }
                    notify(&[sd_notify::NotifyState::Ready]);
                }
            },
            // The sender lives in the parts, which outlive this.
            Ok(_) = left.wait_for(|left| *left) => return End::Left,
            Ok(()) = firewall.changed() => {
                parts.packet_path.offloader.get().inspect(|fast_path| fast_path.handle_firewall_change());
            }
            _ = check.tick() => {
                if let Some(cause) = threads.failure() {
                    return End::Failed(cause.to_owned());
                }
                // The watchdog is fed only while every loop responds.
                if parts.packet_path.workers.report().await.is_some() {
                    notify(&[sd_notify::NotifyState::Watchdog]);
                }
            }
        }
    }
}
