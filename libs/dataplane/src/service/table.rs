//! The services that the packet path knows: which virtual address and port leads to which backends.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use overlay_wire::Prefix;
use overlay_wire::bucket::{Millis, Rate, TokenBucket};
use overlay_wire::service::{BalancingAlgorithm, ServiceLimits};

use super::connect_results::ConnectResults;
use super::log::FlowLog;
use super::maglev::Maglev;
use super::mesh_table::MeshTable;
use super::weights;

/// The default limit on the backends of one port of a service.
pub const MAX_BACKENDS: usize = 1024;

/// The decay period of a backend's latency, in milliseconds. A faster answer takes an eighth off for each period
/// since the last answer, so a third is left after 10 s.
const EIGHTH_MS: u64 = 1250;

/// The state of a backend, which survives when tables are replaced.
#[derive(Debug, Default)]
pub struct BackendState {
    /// Current flows to it, not counting answered datagram flows that are idle.
    pub active: AtomicU32,
    /// Flows that were given to it.
    pub picked: AtomicU64,
    /// Consecutive failed connects.
    pub failures: AtomicU32,
    /// The end of its ejection, in milliseconds of the flow table's clock; 0: not ejected.
    pub ejected_until: AtomicU64,
    /// How often it was ejected since it last answered.
    pub ejections: AtomicU32,
    /// Flows that it has not answered yet.
    pub pending: AtomicU32,
    /// How long it takes to answer a connect, in microseconds: rises at once, falls slowly.
    pub latency_us: AtomicU32,
    /// When that was noted, in milliseconds of the flow table's clock.
    pub latency_at_ms: AtomicU64,
    /// When it first appeared, in milliseconds of the flow table's clock.
    pub since_ms: AtomicU64,
    /// Its connect results, per client.
    pub witnesses: ConnectResults,
}

impl BackendState {
    /// Records how long a connect took. Old samples count less, because a slow backend gets few connects and would
    /// otherwise need thousands to show that it has recovered.
    pub(crate) fn note_latency(&self, us: u32, now_ms: u64) {
        let old = self.latency_us.load(Ordering::Relaxed);
        let age_ms = now_ms.saturating_sub(self.latency_at_ms.load(Ordering::Relaxed));
        // After 100 periods the old value is negligible.
        let eighths = 1 + (age_ms / EIGHTH_MS).min(100);
        let excess = (0..eighths).fold(old.saturating_sub(us), |excess, _| excess - excess / 8);
        self.latency_us.store(us + excess, Ordering::Relaxed);
        self.latency_at_ms.store(now_ms, Ordering::Relaxed);
    }
}

/// One backend of a service.
#[derive(Clone, Debug)]
pub struct Backend {
    /// Its name, unique in the service; the same on every host.
    pub id: Arc<str>,
    /// Where it listens.
    pub address: SocketAddr,
    /// Its share of new flows; 0 gets none.
    pub weight: u16,
    /// Whether it finishes the flows it has and gets no new ones.
    pub draining: bool,
    /// The drain deadline, in milliseconds of the flow table's clock; 0: none.
    pub drained_at: u64,
    /// The block of containers that it reaches without the packet path: its neighbours on a bridge of this host.
    pub bridged: Option<Prefix>,
    /// Its host, which reports when nothing is at its address.
    pub host: Option<IpAddr>,
    /// Its counters and state.
    pub state: Arc<BackendState>,
}

/// The settings of outlier detection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutlierSettings {
    /// Consecutive failures before ejection; 0: never.
    pub consecutive: u32,
    /// The length of the first ejection. The nth lasts n times as long.
    pub base: Duration,
    /// The maximum length of an ejection.
    pub max: Duration,
    /// The maximum percentage of ejected backends; one always stays.
    pub max_percent: u32,
}

impl Default for OutlierSettings {
    fn default() -> Self {
        let (base, max) = (Duration::from_secs(10), Duration::from_secs(300));
        Self { consecutive: 3, base, max, max_percent: 50 }
    }
}

/// Counters that only increase. All ports of a service share them, so that removing a port loses no counts.
#[derive(Debug, Default)]
pub struct ServiceCounts {
    /// Flows opened.
    pub opened: AtomicU64,
    /// Flows refused because no backend was left.
    pub empty: AtomicU64,
    /// Flows refused by a limit.
    pub limited: AtomicU64,
    /// Connects that were tried again at another backend.
    pub retried: AtomicU64,
    /// Flows that ended before a backend answered.
    pub failed: AtomicU64,
    /// Bytes from clients, and to them.
    pub bytes: [AtomicU64; 2],
    /// How many connects took up to each of [`CONNECT_BOUNDS_US`], and how many longer.
    pub connects: [AtomicU64; CONNECT_BOUNDS_US.len() + 1],
    /// The sum of their times, in microseconds.
    pub connect_us: AtomicU64,
}

/// The state of a service's port, which survives when tables are replaced.
#[derive(Debug, Default)]
pub struct FrontendState {
    /// The counters of the whole service.
    pub counts: Arc<ServiceCounts>,
    /// The position in the round.
    pub(crate) round_position: AtomicU64,
    /// Current flows, not counting answered datagram flows that are idle.
    pub active: AtomicU32,
    /// Flows now that no backend has answered yet.
    pub pending: AtomicU32,
    /// Flows that have ended.
    pub log: FlowLog,
    /// The rate limiter for new connections.
    pub(crate) opens: LazyBucket,
    /// The rate limiter for bytes.
    pub(crate) volume: LazyBucket,
}

/// The bucket bounds of the connect-time histogram, in microseconds.
pub const CONNECT_BOUNDS_US: [u32; 8] = [250, 500, 1000, 5000, 25_000, 100_000, 1_000_000, 5_000_000];

impl ServiceCounts {
    pub(crate) fn note_connect(&self, us: u32) {
        let at = CONNECT_BOUNDS_US.iter().position(|bound| us <= *bound).unwrap_or(CONNECT_BOUNDS_US.len());
        self.connects[at].fetch_add(1, Ordering::Relaxed);
        self.connect_us.fetch_add(us.into(), Ordering::Relaxed);
    }
}

impl FrontendState {
    /// Creates the state of a new port.
    #[must_use]
    pub fn new(counts: Arc<ServiceCounts>) -> Self {
        Self { counts, ..Self::default() }
    }
}

/// A token bucket that workers share, with a burst of one second's worth. It is made at its first use, when the rate is known.
#[derive(Debug, Default)]
pub(crate) struct LazyBucket(parking_lot::Mutex<Option<TokenBucket<Millis>>>);

impl LazyBucket {
    /// Takes tokens if there are enough. `rate` is per second; 0: always.
    pub(crate) fn take(&self, tokens: u64, rate: u64, now_ms: u64) -> bool {
        if rate == 0 {
            return true;
        }
        let (rate, now) = (Rate { per_second: rate, burst: rate }, Millis(now_ms));
        self.0.lock().get_or_insert_with(|| TokenBucket::full(rate, now)).take(rate, tokens, now)
    }
}

/// One port of a service.
#[derive(Debug)]
pub struct Frontend {
    /// The name of the service.
    pub service: Arc<str>,
    /// The virtual address and port.
    pub vip: SocketAddr,
    /// IP protocol number: TCP or UDP.
    pub protocol: u8,
    /// How a backend is chosen.
    pub algorithm: BalancingAlgorithm,
    /// The session affinity timeout; `None` without affinity.
    pub affinity: Option<Duration>,
    /// How often a connect that failed is tried at another backend.
    pub retries: u8,
    /// The settings of outlier detection.
    pub outlier: OutlierSettings,
    /// Its limits.
    pub limits: ServiceLimits,
    /// How long a new backend takes to get its whole share.
    pub slow_start: Duration,
    /// Its counters and state.
    pub state: Arc<FrontendState>,
    /// The treatment of connections to a backend that is no longer listed.
    pub unlisted: UnlistedAction,
    /// The kind of client that it serves.
    pub clients: FrontendClients,
    /// Whether a backend is expected back shortly. Without any, clients then wait instead of being refused.
    pub awaits_backend: bool,
    /// The only clients that may open flows; `None` if all may.
    sources: Option<Box<[Prefix]>>,
    backends: Vec<Backend>,
    /// The indexes into `backends`, sorted by address.
    by_address: Vec<usize>,
    /// The order of one round (round robin), as indexes into `backends`.
    pub(crate) round: Vec<u16>,
    /// Cumulative weights, for random choice.
    pub(crate) cumulative: Vec<u32>,
    maglev: OnceLock<Option<Maglev>>,
}

/// The treatment of TCP connections to a backend that its frontend no longer lists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UnlistedAction {
    /// Both ends are reset.
    Reset,
    /// They go on for as long as the frontend exists.
    Keep,
}

/// The kind of client that a frontend serves. On a Kubernetes node one port of a virtual address may have a frontend for each kind of
/// client.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum FrontendClients {
    /// This host, its containers and the networks behind it.
    Inside,
    /// The same clients, at an external address where only the service's ports are translated.
    InsideAtExternalAddress,
    /// Clients to which the kernel has given the gateway address. Without such a frontend they are served as inside.
    Gateway,
    /// Machines outside the overlay, which the kernel has led here. The backend sees their address.
    Outside,
    /// The same, but the backend sees the gateway address.
    OutsideMasked,
    /// Inside clients at an address of an HTTP proxy. The policy also judges the address that they call.
    InsideAtProxy,
}

impl FrontendClients {
    /// Whether they are machines outside the overlay.
    #[must_use]
    pub fn are_outside(self) -> bool {
        matches!(self, Self::Outside | Self::OutsideMasked)
    }
}

/// The addresses that distinguish the kinds of clients on a host that serves the outside.
#[derive(Clone, Debug, Default)]
pub struct NodeAddresses {
    /// The sources that are inside.
    pub inside: Vec<Prefix>,
    /// The gateway addresses, one per family.
    pub gateway: Vec<IpAddr>,
}

/// The settings for [`Frontend::new`].
#[derive(Clone, Debug)]
pub struct FrontendOptions {
    /// How a backend is chosen.
    pub algorithm: BalancingAlgorithm,
    /// The session affinity timeout; `None` without affinity.
    pub affinity: Option<Duration>,
    /// How often a connect that failed is tried at another backend.
    pub retries: u8,
    /// The settings of outlier detection.
    pub outlier: OutlierSettings,
    /// Its limits.
    pub limits: ServiceLimits,
    /// How long a new backend takes to get its whole share.
    pub slow_start: Duration,
    /// The most backends that are kept. Only [`BalancingAlgorithm::Random`] and the two that compare backends suit more than [`MAX_BACKENDS`].
    pub max_backends: usize,
    /// The treatment of connections to a backend that is no longer listed.
    pub unlisted: UnlistedAction,
    /// The kind of client that it serves.
    pub clients: FrontendClients,
    /// Whether a backend is expected back shortly. Without any, clients then wait instead of being refused.
    pub awaits_backend: bool,
}

impl Default for FrontendOptions {
    fn default() -> Self {
        let outlier = OutlierSettings::default();
        let (limits, slow_start) = (ServiceLimits::default(), Duration::ZERO);
        Self {
            algorithm: BalancingAlgorithm::Maglev,
            affinity: None,
            retries: 2,
            outlier,
            limits,
            slow_start,
            max_backends: MAX_BACKENDS,
            unlisted: UnlistedAction::Reset,
            clients: FrontendClients::Inside,
            awaits_backend: false,
        }
    }
}

impl Frontend {
    /// Builds a frontend. Backends beyond the limit or of the other family are left out.
    #[must_use]
    pub fn new(
        service: Arc<str>,
        vip: SocketAddr,
        protocol: u8,
        options: &FrontendOptions,
        mut backends: Vec<Backend>,
        state: Arc<FrontendState>,
    ) -> Self {
        backends.retain(|backend| backend.address.is_ipv4() == vip.is_ipv4());
        backends.truncate(options.max_backends);
        let weights = || backends.iter().map(Backend::share);
        // A round takes quadratic time to build.
        let round =
            if options.algorithm == BalancingAlgorithm::RoundRobin { weights::round(weights()) } else { Vec::new() };
        let cumulative = weights::cumulative(weights());
        let mut by_address: Vec<usize> = (0..backends.len()).collect();
        by_address.sort_by_key(|at| backends[*at].address);
        Self {
            service,
            vip,
            protocol,
            algorithm: options.algorithm,
            affinity: options.affinity,
            retries: options.retries,
            outlier: options.outlier,
            limits: options.limits,
            slow_start: options.slow_start,
            state,
            unlisted: options.unlisted,
            clients: options.clients,
            awaits_backend: options.awaits_backend,
            sources: None,
            backends,
            by_address,
            round,
            cumulative,
            maglev: OnceLock::new(),
        }
    }

    /// This frontend for the clients in some ranges only, or with `None` for all.
    #[must_use]
    pub fn only_for(self, sources: Option<&[Prefix]>) -> Self {
        Self { sources: sources.map(Box::from), ..self }
    }

    /// Whether a client may open flows.
    #[must_use]
    pub fn admits(&self, client: IpAddr) -> bool {
        self.sources.as_ref().is_none_or(|ranges| ranges.iter().any(|range| range.contains(client)))
    }

    /// The same port for other clients or at another address, with some of the backends. It has limits of its own.
    #[must_use]
    pub fn variant(
        &self,
        vip: SocketAddr,
        clients: FrontendClients,
        keeps: impl Fn(&Backend) -> bool,
        state: Arc<FrontendState>,
    ) -> Self {
        let Self { algorithm, affinity, retries, outlier, limits, slow_start, unlisted, awaits_backend, .. } = *self;
        let max_backends = self.backends.len();
        let options = FrontendOptions {
            algorithm,
            affinity,
            retries,
            outlier,
            limits,
            slow_start,
            max_backends,
            unlisted,
            clients,
            awaits_backend,
        };
        let backends = self.backends.iter().filter(|backend| keeps(backend)).cloned().collect();
        Self::new(Arc::clone(&self.service), vip, self.protocol, &options, backends, state)
            .only_for(self.sources.as_deref())
    }

    /// Whether both have the same settings and backends. Counters are not compared.
    #[must_use]
    pub fn is_alike(&self, other: &Self) -> bool {
        let rest = |it: &Self| {
            (
                it.algorithm,
                it.affinity,
                it.retries,
                it.outlier,
                it.limits,
                it.slow_start,
                it.unlisted,
                it.awaits_backend,
            )
        };
        let same = |(a, b): (&Backend, &Backend)| {
            let parts = |it: &Backend| (it.address, it.weight, it.draining, it.drained_at, it.bridged, it.host);
            a.id == b.id && parts(a) == parts(b)
        };
        (&self.service, self.vip, self.protocol, self.clients)
            == (&other.service, other.vip, other.protocol, other.clients)
            && rest(self) == rest(other)
            && self.sources == other.sources
            && self.backends.len() == other.backends.len()
            && self.backends.iter().zip(&other.backends).all(same)
    }

    /// All its backends, including those that are draining.
    #[must_use]
    pub fn backends(&self) -> &[Backend] {
        &self.backends
    }

    /// The backend that listens at an address.
    #[must_use]
    pub fn backend(&self, address: SocketAddr) -> Option<&Backend> {
        let first = self.by_address.partition_point(|at| self.backends[*at].address < address);
        self.by_address.get(first).map(|at| &self.backends[*at]).filter(|backend| backend.address == address)
    }

    #[cfg(test)]
    pub(crate) fn has_maglev(&self) -> bool {
        self.maglev.get().is_some()
    }

    /// The Maglev table, built on first use because a host may know thousands of services and use few.
    pub(crate) fn maglev(&self) -> Option<&Maglev> {
        let build = || Maglev::build(self.backends.iter().map(|backend| (&*backend.id, backend.share())));
        self.maglev.get_or_init(build).as_ref()
    }
}

impl Backend {
    /// Its weight for new flows.
    pub(crate) fn share(&self) -> u16 {
        if self.draining { 0 } else { self.weight }
    }
}

/// Every service, swapped whole.
#[derive(Clone, Debug, Default)]
pub struct ServiceTable {
    ranges: Vec<Prefix>,
    masks: Vec<IpAddr>,
    frontends: HashMap<(SocketAddr, u8), Arc<Frontend>>,
    /// The frontends for [`FrontendClients::Gateway`].
    for_gateway: HashMap<(SocketAddr, u8), Arc<Frontend>>,
    /// The frontends for machines outside the overlay.
    for_outside: HashMap<(SocketAddr, u8), Arc<Frontend>>,
    /// The addresses of frontends outside the ranges, sorted.
    external_addresses: Vec<IpAddr>,
    /// Those of them whose ports are not known yet.
    awaited: Vec<IpAddr>,
    node: NodeAddresses,
    mesh: Option<Arc<MeshTable>>,
    /// The addresses of each local container that has several links, by each of them.
    linked: BTreeMap<IpAddr, Arc<[IpAddr]>>,
    /// The virtual addresses that have an instance; built when first asked for.
    answering: OnceLock<HashSet<IpAddr>>,
    /// Changes whenever the services do, so that each flow checks that its backend still exists.
    pub revision: u64,
    /// Whether we have heard from other hosts. Until then, an unknown service may still exist.
    pub has_heard_members: bool,
}

impl ServiceTable {
    /// Makes a table. `ranges` hold the virtual addresses, and no packet to them is ever forwarded untranslated.
    /// `masks` are this host's service addresses, one per family; they replace a client's address when the backend's
    /// reply would otherwise bypass the packet path.
    #[must_use]
    pub fn new(ranges: Vec<Prefix>, masks: Vec<IpAddr>, frontends: Vec<Arc<Frontend>>, revision: u64) -> Self {
        let frontends = frontends.into_iter().map(|frontend| ((frontend.vip, frontend.protocol), frontend)).collect();
        Self { ranges, masks, frontends, revision, has_heard_members: true, ..Self::default() }
    }

    /// Whether there are no virtual or external addresses at all.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.external_addresses.is_empty()
    }

    /// Whether any packet may need a translation: there are services, or containers with several links.
    #[inline]
    #[must_use]
    pub fn may_translate(&self) -> bool {
        !self.is_empty() || !self.linked.is_empty()
    }

    /// This table with the addresses of each local container that has several links.
    #[must_use]
    pub fn with_linked(mut self, containers: &[Vec<IpAddr>]) -> Self {
        for addresses in containers {
            let shared: Arc<[IpAddr]> = addresses.as_slice().into();
            self.linked.extend(addresses.iter().map(|address| (*address, Arc::clone(&shared))));
        }
        self
    }

    /// All addresses of the container that has this one, if it has several links.
    #[inline]
    pub(super) fn linked_with(&self, address: IpAddr) -> Option<&[IpAddr]> {
        self.linked.get(&address).map(|addresses| &**addresses)
    }

    /// The ranges of the virtual addresses.
    #[must_use]
    pub fn ranges(&self) -> &[Prefix] {
        &self.ranges
    }

    /// This table with further ranges and frontends, under another revision.
    #[must_use]
    pub fn joined<'a>(
        &self,
        ranges: &[Prefix],
        frontends: impl Iterator<Item = &'a Arc<Frontend>>,
        revision: u64,
    ) -> Self {
        let mut table = Self { revision, answering: OnceLock::new(), ..self.clone() };
        table.ranges.extend(ranges);
        table.frontends.reserve(frontends.size_hint().0);
        for frontend in frontends {
            let map = match frontend.clients {
                FrontendClients::Inside | FrontendClients::InsideAtExternalAddress | FrontendClients::InsideAtProxy => {
                    &mut table.frontends
                }
                FrontendClients::Gateway => &mut table.for_gateway,
                FrontendClients::Outside | FrontendClients::OutsideMasked => &mut table.for_outside,
            };
            map.insert((frontend.vip, frontend.protocol), Arc::clone(frontend));
            if matches!(frontend.clients, FrontendClients::InsideAtExternalAddress | FrontendClients::InsideAtProxy) {
                table.external_addresses.push(frontend.vip.ip());
            }
        }
        table.external_addresses.sort_unstable();
        table.external_addresses.dedup();
        table
    }

    /// This table with public addresses whose services are not known yet. New flows to them wait, because they would otherwise leave the
    /// overlay, and come back under this host's address.
    #[must_use]
    pub fn awaiting(mut self, awaited: Vec<IpAddr>) -> Self {
        self.external_addresses.extend(&awaited);
        self.external_addresses.sort_unstable();
        Self { awaited, ..self }
    }

    pub(super) fn awaits(&self, address: IpAddr) -> bool {
        self.awaited.contains(&address)
    }

    /// This table on a Kubernetes node, or on a host with public addresses.
    #[must_use]
    pub fn on_node(self, node: NodeAddresses) -> Self {
        Self { node, ..self }
    }

    /// This table on a host that needs the mesh's proxy. Tickets count as virtual addresses there.
    #[must_use]
    pub fn with_mesh(mut self, mesh: Option<Arc<MeshTable>>) -> Self {
        self.ranges.extend(mesh.iter().flat_map(|_| overlay_wire::mesh::ticket_ranges()));
        Self { mesh, ..self }
    }

    /// The mesh, on a host that needs its proxy.
    #[inline]
    #[must_use]
    pub fn mesh(&self) -> Option<&MeshTable> {
        self.mesh.as_deref()
    }

    /// Whether an address outside the ranges has ports of services.
    #[inline]
    #[must_use]
    pub fn is_external(&self, address: IpAddr) -> bool {
        self.external_addresses.binary_search(&address).is_ok()
    }

    /// The gateway address in a client's family; `None` on a host that does not serve the outside.
    #[must_use]
    pub fn gateway_address(&self, client: IpAddr) -> Option<IpAddr> {
        self.node.gateway.iter().copied().find(|address| address.is_ipv4() == client.is_ipv4())
    }

    /// The frontend that serves a client at an address, port and protocol. An outside client falls back to the inside
    /// frontend, so that its connections survive when a port closes.
    #[inline]
    #[must_use]
    pub fn find_for(&self, client: IpAddr, vip: SocketAddr, protocol: u8) -> Option<&Arc<Frontend>> {
        let special = if self.node.gateway.contains(&client) {
            self.for_gateway.get(&(vip, protocol))
        } else if self.node.inside.iter().any(|prefix| prefix.contains(client)) {
            None
        } else {
            self.for_outside.get(&(vip, protocol))
        };
        special.or_else(|| self.find(vip, protocol))
    }

    /// Whether an address is a virtual one, used or not.
    #[inline]
    #[must_use]
    pub fn is_virtual(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    /// Whether a service has an address and an instance.
    #[must_use]
    pub fn has_address(&self, address: IpAddr) -> bool {
        let answers = |it: &&Arc<Frontend>| it.backends.iter().any(|backend| backend.share() > 0);
        self.answering
            .get_or_init(|| self.frontends.values().filter(answers).map(|it| it.vip.ip()).collect())
            .contains(&address)
    }

    /// The service behind an address, port and protocol, for clients inside.
    #[inline]
    #[must_use]
    pub fn find(&self, vip: SocketAddr, protocol: u8) -> Option<&Arc<Frontend>> {
        self.frontends.get(&(vip, protocol))
    }

    /// The address that masks a client, in the client's family.
    #[must_use]
    pub fn mask(&self, client: IpAddr) -> Option<IpAddr> {
        self.masks.iter().copied().find(|mask| mask.is_ipv4() == client.is_ipv4())
    }

    /// All ports of all services for clients inside, in no order.
    pub fn frontends(&self) -> impl Iterator<Item = &Arc<Frontend>> {
        self.frontends.values()
    }

    /// The frontends for every kind of client, in no order.
    pub fn all_frontends(&self) -> impl Iterator<Item = &Arc<Frontend>> {
        self.frontends().chain(self.for_gateway.values()).chain(self.for_outside.values())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_falls_with_answers_alone_and_by_more_after_a_while() {
        let instance = BackendState::default();
        let noted = |us, now_ms| {
            instance.note_latency(us, now_ms);
            instance.latency_us.load(Ordering::Relaxed)
        };
        assert_eq!([noted(1000, 0), noted(200_000, 10)], [1000, 200_000]);
        assert_eq!(noted(1000, 20), 200_000 - 199_000 / 8, "it may be slow still");
        assert!((1000..2000).contains(&noted(1000, 60_020)), "one answer a minute later tells");
        assert_eq!(noted(200_000, 120_000), 200_000);
    }

    #[test]
    fn rate_that_means_no_limit_is_none() {
        let bucket = LazyBucket::default();
        assert!((0..3).all(|_| bucket.take(65_535, u64::MAX, 0)));
        let bucket = LazyBucket::default();
        assert!(bucket.take(2, 2, 0) && !bucket.take(1, 2, 0) && bucket.take(1, 2, 500));
    }

    #[test]
    fn time_that_goes_back_between_workers_fills_nothing_twice() {
        let bucket = LazyBucket::default();
        assert!(bucket.take(2, 2, 1000) && !bucket.take(1, 2, 400) && !bucket.take(1, 2, 1000));
    }
}
