//! The addresses that DNS gave each container of this host, for rules and network policies that name domains. All count as pods here.
//!
//! A worker shows the table each answer before it writes the answer to the device, so a pod never knows an address that is not in
//! effect yet. Only an endpoint of the DNS Service is believed, and only in a flow that the pod opened.
//! The host's own DNS server shows the table its answers in the same way.
//!
//! Each pod has its own lock and its own share of the table. The filter asks the table while it holds a lock of the flow table, so
//! the flow table is never asked while a lock of this one is held.

mod answer;
mod pod_names;
mod reassembly;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use overlay_wire::Prefix;
use overlay_wire::packet::{Headers, Transport, protocol};
use parking_lot::{Mutex, RwLock};

pub use pod_names::{GRACE, LearnedAddress, RETENTION};

use crate::conntrack::Conntrack;
use crate::policy::domains::DomainIndex;
use crate::policy::pod_policy::{FlowAge, LearnedNames, NetworkPolicySet};
use crate::policy::{CompiledPolicy, LearnedAnswers};
use answer::ParsedAnswer;
use pod_names::{AnswerSource, EvictionLimits, PodNames, Seconds};
use reassembly::DnsReassembly;

/// The most pairs of a name and an address in the table. They take about 25 MB, or 60 MB with the longest names.
pub const MAX_ENTRIES: usize = 131_072;
/// The most pairs of one pod. A node with more than 32 pods divides [`MAX_ENTRIES`] evenly.
pub const MAX_POD_ENTRIES: usize = 4096;
const UDP_HEADER_BYTES: usize = 8;

/// The cluster's DNS.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TrustedDns {
    /// The endpoints of its Service, each with its IP protocol.
    pub servers: BTreeSet<(u8, SocketAddr)>,
    /// The ranges of ClusterIPs. These are not learned, because the pod policy sees the endpoints behind them.
    pub service_ranges: Vec<Prefix>,
}

/// A pod of this node. Two are the same pod if both fields are equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LocalPod {
    /// The ID that distinguishes it from an earlier pod with the same addresses.
    pub id: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
}

/// A packet or super-packet that the filter has accepted for the device, before its source is translated.
#[derive(Clone, Copy, Debug)]
pub struct DeliveredPacket<'a> {
    /// Its headers.
    pub headers: &'a Headers,
    /// All its bytes.
    pub packet: &'a [u8],
    /// The payload of each segment of a super-packet, in bytes.
    pub segment_bytes: Option<usize>,
}

/// A name that this host is to look up again for a container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NameRenewal {
    /// The container.
    pub pod: LocalPod,
    /// The name.
    pub name: Arc<str>,
    /// Whether its IPv4 addresses are needed, or else those of IPv6.
    pub is_ipv4: bool,
}

/// The table's size and counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LearnedStats {
    /// The pairs of a name and an address in it.
    pub entries: usize,
    /// How many pairs were new, or had expired, when an answer brought them.
    pub learned: u64,
    /// How many pairs were evicted for lack of space.
    pub evicted: u64,
}

/// The table, shared by all workers.
#[derive(Debug)]
pub struct LearnedTable {
    /// An instant, and what the table's clock read then.
    origin: (Instant, Duration),
    /// The latest time passed to the table.
    now: AtomicU32,
    /// The servers' lowest port in the upper half, and their highest in the lower half.
    ports: AtomicU32,
    scope: RwLock<LearningScope>,
    learned: AtomicU64,
    evicted: AtomicU64,
}

#[derive(Debug, Default)]
struct LearningScope {
    dns: TrustedDns,
    policies: Arc<NetworkPolicySet>,
    rules: Option<Arc<DomainIndex>>,
    /// All addresses of a pod, by each of them.
    siblings: BTreeMap<IpAddr, Arc<[IpAddr]>>,
    pods: BTreeMap<LocalPod, Arc<Mutex<PodShard>>>,
    by_address: BTreeMap<IpAddr, Arc<Mutex<PodShard>>>,
}

/// The part of the table that belongs to one pod.
#[derive(Debug, Default)]
struct PodShard {
    names: PodNames,
    reassembly: DnsReassembly,
}

impl LearnedTable {
    /// Makes an empty table whose clock reads `clock` at `start`. Saved entries keep their times if the next table gets the same clock.
    #[must_use]
    pub fn new(start: Instant, clock: Duration) -> Self {
        Self {
            origin: (start, clock),
            now: AtomicU32::new(seconds(clock)),
            ports: AtomicU32::new(port_range(&TrustedDns::default())),
            scope: RwLock::default(),
            learned: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
        }
    }

    /// Sets the DNS servers whose answers are trusted.
    pub fn set_dns(&self, dns: TrustedDns) {
        if self.scope.read().dns != dns {
            let mut scope = self.scope.write();
            self.ports.store(port_range(&dns), Relaxed);
            scope.dns = dns;
        }
    }

    /// Sets the policies whose names are evicted last.
    pub fn set_policies(&self, policies: &Arc<NetworkPolicySet>) {
        if !Arc::ptr_eq(&self.scope.read().policies, policies) {
            // Workers do not wait while the old ones are freed.
            let _old = std::mem::replace(&mut self.scope.write().policies, Arc::clone(policies));
        }
    }

    /// Sets the rules whose names are evicted last.
    pub fn set_rules(&self, policy: &CompiledPolicy) {
        if self.scope.read().rules.as_ref().map(Arc::as_ptr) != policy.domain_index().map(Arc::as_ptr) {
            let _old = std::mem::replace(&mut self.scope.write().rules, policy.domain_index().cloned());
        }
    }

    /// All addresses of the pods that have these.
    #[must_use]
    pub fn addresses_of(&self, some: &[IpAddr]) -> Vec<IpAddr> {
        let scope = self.scope.read();
        let all = some.iter().filter_map(|address| scope.siblings.get(address)).flat_map(|all| all.iter().copied());
        Vec::from_iter(BTreeSet::from_iter(all))
    }

    /// Learns from an answer of this host's DNS server to the container with these addresses.
    pub fn handle_answer(&self, addresses: &[IpAddr], message: &[u8], now: Instant) {
        if let Some(answer) = ParsedAnswer::parse(message) {
            self.insert(addresses, &answer, AnswerSource::Trusted, now);
        }
    }

    /// The same for the target of an alias, whose addresses are then those of the alias too.
    pub fn handle_answer_for(&self, addresses: &[IpAddr], message: &[u8], alias: &str, now: Instant) {
        let Some(mut answer) = ParsedAnswer::parse(message) else { return };
        answer.names.insert(0, (alias.to_owned(), u32::MAX));
        answer.asked = Some(alias.to_owned());
        // The alias counts only as long as its own answer does, so this does not prolong it.
        self.insert(addresses, &answer, AnswerSource::Derived, now);
    }

    /// The name that the container with these addresses was told to be an alias of `target`.
    #[must_use]
    pub fn alias_of(&self, addresses: &[IpAddr], target: &str) -> Option<String> {
        let scope = self.scope.read();
        let mut shards = addresses.iter().filter_map(|address| scope.by_address.get(address));
        shards.find_map(|shard| shard.lock().names.alias_of(target, self.now.load(Relaxed)))
    }

    /// The lookups that are due: at most one for each container, and `most` in all. Call it every second.
    #[must_use]
    pub fn poll_renewals(&self, policy: &CompiledPolicy, most: usize, now: Instant) -> Vec<NameRenewal> {
        let now = self.advance(now);
        let mut shards = if policy.has_domain_rules() { self.shards() } else { Vec::new() };
        // Containers take turns at being first, so that one with many names holds up no other.
        let first = (now as usize).wrapping_mul(most) % shards.len().max(1);
        shards.rotate_left(first);

        let due = shards.into_iter().filter_map(|(pod, shard)| {
            let allowance =
                |name: &str| pod.addresses.iter().filter_map(|own| policy.domain_lifetime(*own, name)).max();
            let (name, address) = shard.lock().names.poll_renewal(allowance, now)?;
            Some(NameRenewal { pod, name, is_ipv4: address.is_ipv4() })
        });
        due.take(most).collect()
    }

    /// Extends the entries that the answer to a renewal confirms. It opens no other address.
    pub fn handle_renewal(&self, pod: &LocalPod, message: &[u8], now: Instant) {
        let (now, scope) = (self.advance(now), self.scope.read());
        let Some((answer, shard)) = ParsedAnswer::parse(message).zip(scope.pods.get(pod)) else { return };
        let names = &mut shard.lock().names;
        self.learned
            .fetch_add(names.insert(&names.known_part(answer), AnswerSource::Derived, scope.bounds(), now), Relaxed);
    }

    /// The same for an answer that the container has got elsewhere. It could have forged that, so only the `harmless` names count.
    pub fn handle_report(&self, addresses: &[IpAddr], message: &[u8], harmless: impl Fn(&str) -> bool, now: Instant) {
        let Some(mut answer) = ParsedAnswer::parse(message) else { return };
        answer.names.retain(|(name, _)| harmless(name));
        self.insert(addresses, &answer, AnswerSource::Reported, now);
    }

    fn insert(&self, addresses: &[IpAddr], answer: &ParsedAnswer, provenance: AnswerSource, now: Instant) {
        if answer.names.is_empty() {
            return;
        }

        let (now, scope) = (self.advance(now), self.scope.read());
        let is_first = |address: &&IpAddr| scope.siblings.get(address).is_some_and(|all| all.first() == Some(address));
        for shard in addresses.iter().filter(is_first).filter_map(|address| scope.by_address.get(address)) {
            let names = &mut shard.lock().names;
            self.learned.fetch_add(names.insert(answer, provenance, scope.bounds(), now), Relaxed);
            self.evicted.fetch_add(names.take_evicted(), Relaxed);
        }
    }

    /// Sets the local pods, and removes the entries of all others.
    pub fn set_pods(&self, pods: BTreeSet<LocalPod>) {
        let known = self.scope.read();
        if known.pods.keys().eq(&pods) {
            return;
        }
        let with_shard = |pod| (known.pods.get(&pod).cloned().unwrap_or_default(), pod);
        let mut pods: BTreeMap<_, _> = pods.into_iter().map(with_shard).map(|(shard, pod)| (pod, shard)).collect();
        drop(known);
        let by_address = pods.iter().flat_map(|(pod, shard)| pod.addresses.iter().map(|it| (*it, Arc::clone(shard))));
        let by_address = by_address.collect();
        let mut siblings = BTreeMap::new();
        for pod in pods.keys() {
            let all: Arc<[IpAddr]> = pod.addresses[..].into();
            siblings.extend(pod.addresses.iter().map(|address| (*address, Arc::clone(&all))));
        }

        let mut scope = self.scope.write();
        (scope.by_address, scope.siblings) = (by_address, siblings);
        std::mem::swap(&mut scope.pods, &mut pods);
    }

    /// Whether [`Self::handle_delivery`] may have a use for a packet. It takes no lock.
    #[inline]
    #[must_use]
    pub fn may_be_answer(&self, headers: &Headers) -> bool {
        let Some((src_port, _)) = headers.ports() else { return headers.is_later_fragment() };
        self.may_be_server_port(src_port)
    }

    /// Whether the cluster's DNS may answer from this port.
    #[inline]
    #[must_use]
    pub fn may_be_server_port(&self, port: u16) -> bool {
        let ports = self.ports.load(Relaxed);
        (ports >> 16..=ports & 0xffff).contains(&u32::from(port))
    }

    /// Learns from a packet if it completes an answer of the cluster's DNS to a pod.
    pub fn handle_delivery(&self, delivery: &DeliveredPacket<'_>, conntrack: &Conntrack, now: Instant) {
        let headers = delivery.headers;
        if !headers.is_later_fragment() && !self.is_trusted_reply(headers, conntrack, now) {
            return;
        }
        let Some(segment) = delivery.packet.get(headers.l4_offset.into()..headers.total_len.into()) else { return };
        let payload = segment.get(headers.l4_header_len()..).unwrap_or_default();
        let (now, scope) = (self.advance(now), self.scope.read());
        let Some(mut shard) = scope.by_address.get(&headers.dst).map(|shard| shard.lock()) else { return };
        let PodShard { names, reassembly } = &mut *shard;
        let mut learn = |message: &[u8]| {
            let Some(mut answer) = ParsedAnswer::parse(message) else { return };
            answer.addresses.retain(|(address, _)| !scope.dns.service_ranges.iter().any(|it| it.contains(*address)));
            self.learned.fetch_add(names.insert(&answer, AnswerSource::Trusted, scope.bounds(), now), Relaxed);
            self.evicted.fetch_add(names.take_evicted(), Relaxed);
        };
        match headers.transport {
            // In IPv6, options may lie between the fragment header and UDP, and shift the offsets.
            _ if headers.is_partial() && (headers.protocol != protocol::UDP || headers.has_options) => {}
            _ if headers.is_partial() => reassembly.handle_fragment(headers, segment, now, |datagram| {
                learn(datagram.get(UDP_HEADER_BYTES..).unwrap_or_default());
            }),
            Transport::Tcp(_) => reassembly.handle_segment(headers, payload, now, learn),
            _ => payload.chunks(delivery.segment_bytes.unwrap_or(usize::MAX).max(1)).for_each(learn),
        }
    }

    /// Advances the time by which answers expire. Call it every second.
    pub fn handle_timeout(&self, now: Instant) {
        self.advance(now);
    }

    /// Notes which addresses have flows, and removes the entries that are needed no more. It reads the whole flow table, and must be
    /// called at least every half minute.
    pub fn sweep(&self, conntrack: &Conntrack, now: Instant) {
        let time = self.advance(now);
        if self.stats().entries > 0 {
            conntrack.visit_flows(now, |flow| {
                if let Some(shard) = self.scope.read().by_address.get(&flow.tuple.src) {
                    shard.lock().names.note_flow(flow.tuple.dst, time);
                }
            });
        }
        for (_, shard) in self.shards() {
            let scope = self.scope.read();
            let mut shard = shard.lock();
            shard.reassembly.expire(time);
            shard.names.expire(scope.bounds(), time);
            self.evicted.fetch_add(shard.names.take_evicted(), Relaxed);
        }
    }

    /// The table's size and counters.
    #[must_use]
    pub fn stats(&self) -> LearnedStats {
        let entries = self.scope.read().pods.values().map(|shard| shard.lock().names.len()).sum();
        LearnedStats { entries, learned: self.learned.load(Relaxed), evicted: self.evicted.load(Relaxed) }
    }

    /// Copies the entries of each pod that has any.
    #[must_use]
    pub fn save(&self) -> BTreeMap<LocalPod, Vec<LearnedAddress>> {
        let copies = self.shards().into_iter().map(|(pod, shard)| (pod, shard.lock().names.save()));
        copies.filter(|(_, entries)| !entries.is_empty()).collect()
    }

    /// Restores the pods and entries of an earlier table. Call it before [`Self::set_pods`], which removes the pods that are gone.
    pub fn restore(&self, saved: BTreeMap<LocalPod, Vec<LearnedAddress>>) {
        self.set_pods(saved.keys().cloned().collect());
        self.merge(saved);
    }

    /// Adds the entries of a predecessor's table to the pods that this one has.
    pub fn merge(&self, saved: BTreeMap<LocalPod, Vec<LearnedAddress>>) {
        let scope = self.scope.read();
        for (pod, entries) in saved {
            if let Some(shard) = scope.pods.get(&pod) {
                shard.lock().names.restore(entries, scope.bounds().entries);
            }
        }
    }

    fn is_trusted_reply(&self, headers: &Headers, conntrack: &Conntrack, now: Instant) -> bool {
        let Some((src_port, dst_port)) = headers.ports() else { return false };
        let (server, client) = (SocketAddr::new(headers.src, src_port), SocketAddr::new(headers.dst, dst_port));
        let is_server = self.scope.read().dns.servers.contains(&(headers.protocol, server));
        is_server && conntrack.was_opened_by(headers.protocol, client, server, now)
    }

    /// A copy of the shard list, so that long work does not block the director and the workers on the scope's lock.
    fn shards(&self) -> Vec<(LocalPod, Arc<Mutex<PodShard>>)> {
        self.scope.read().pods.iter().map(|(pod, shard)| (pod.clone(), Arc::clone(shard))).collect()
    }

    fn advance(&self, now: Instant) -> Seconds {
        let (start, clock) = self.origin;
        let now = seconds(clock + now.saturating_duration_since(start));
        self.now.fetch_max(now, Relaxed).max(now)
    }
}

impl LearnedNames for LearnedTable {
    fn visit(&self, pod: IpAddr, address: IpAddr, age: FlowAge, visit: &mut dyn FnMut(&str)) {
        if let Some(shard) = self.scope.read().by_address.get(&pod) {
            shard.lock().names.visit(address, age, self.now.load(Relaxed), visit);
        }
    }

    fn asked(&self, pod: IpAddr, address: IpAddr) -> Vec<String> {
        let asked = |shard: &Arc<Mutex<PodShard>>| shard.lock().names.asked(address, self.now.load(Relaxed));
        self.scope.read().by_address.get(&pod).map_or_else(Vec::new, asked)
    }

    fn answers(&self, pod: IpAddr, address: IpAddr) -> LearnedAnswers {
        let answers = |shard: &Arc<Mutex<PodShard>>| shard.lock().names.answers(address, self.now.load(Relaxed));
        self.scope.read().by_address.get(&pod).map(answers).unwrap_or_default()
    }
}

impl LearningScope {
    fn bounds(&self) -> EvictionLimits<'_> {
        let entries = MAX_POD_ENTRIES.min(MAX_ENTRIES / self.pods.len().max(1));
        EvictionLimits { entries, policies: &self.policies, rules: self.rules.as_deref() }
    }
}

/// The value of [`LearnedTable::ports`]. Without servers the range is empty.
fn port_range(dns: &TrustedDns) -> u32 {
    let ports = || dns.servers.iter().map(|(_, server)| u32::from(server.port()));
    ports().min().unwrap_or(0xffff) << 16 | ports().max().unwrap_or(0)
}

fn seconds(time: Duration) -> Seconds {
    Seconds::try_from(time.as_secs()).unwrap_or(Seconds::MAX)
}

/// The addresses in a DNS response, for the name in its question.
#[must_use]
pub fn addresses_in(message: &[u8]) -> Vec<IpAddr> {
    ParsedAnswer::parse(message).into_iter().flat_map(|answer| answer.addresses).map(|(address, _)| address).collect()
}
