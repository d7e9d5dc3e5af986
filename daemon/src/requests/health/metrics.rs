//! One reading of every metric, from counters that exist anyway.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Instant, UNIX_EPOCH};

use blake2::{Blake2s256, Digest};
use overlay_control::api::LocalEdgeRole;
use overlay_control::api::{ControlState, DataState};
use overlay_dataplane::service::{CONNECT_BOUNDS_US, Frontend, FrontendState, ServiceTable};
use overlay_director::PeerTable;
use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};
use overlay_forwarder::shared::WorkerReport;
use overlay_forwarder::snapshot::Snapshot;
use overlay_plumbing::PlumbingHandle;
use overlay_wire::edge::EdgePurpose;
use overlay_wire::policy::PolicySet;

use crate::discovery::names::NameState;
use crate::discovery::services::ServiceState;
use crate::edge::EdgeState;
use crate::health::metrics::{HttpMetrics, Metric, MetricsSnapshot, MetricsSource};
use crate::kubernetes::{FlowHistory, KubernetesState};
use crate::membership::MembershipState;
use crate::mesh::MeshState;
use crate::requests::health::status::StatusReport;
use crate::requests::lookup::pod_names::is_kubernetes;
use crate::requests::peers::{control_state, data_state, foreign_state};
use crate::sites::SiteState;
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::coordinator::SharedCoordinator;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;
use crate::storage::flows::SaveMetrics;

/// The most Services of Kubernetes that have series, and the most endpoints of each.
const MAX_KUBERNETES_SERVICES: usize = 250;
const MAX_KUBERNETES_ENDPOINTS: usize = 20;

/// Renders the metrics page.
#[derive(Debug)]
pub(crate) struct MetricsPage {
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) sites: Arc<SiteState>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) flow_history: Arc<FlowHistory>,
    pub(crate) flow_saves: Arc<SaveMetrics>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) http_metrics: Arc<HttpMetrics>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) policy_state: Arc<ClusterPolicyState>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) status_report: Arc<StatusReport>,
}

impl MetricsSource for MetricsPage {
    async fn page(&self) -> Option<String> {
        // Without the worker's answer half of the page would be zeros, which a collector takes for a restart.
        let mut report = self.packet_path.workers.report().await?;
        let in_kernel = self.packet_path.offloader.refresh();
        report.engine.merge(&in_kernel.counters);
        let mut page = MetricsSnapshot::default();
        let fast_path = crate::state::fast_path::status(&in_kernel, &self.packet_path.shared);
        page.count(Metric::FastPathEnabled, &[], fast_path.enabled.into());
        page.count(Metric::FastPathFlows, &[], fast_path.flows);
        page.count(Metric::FastPathLimit, &[], fast_path.limit);
        page.count(Metric::FastPathPackets, &[], fast_path.packets);
        self.status_report.firewalls.refresh().await;
        self.put_daemon(&mut page);
        self.put_kubernetes(&mut page);
        self.put_peers(&mut page);
        self.put_packets(&mut page, &report);
        self.put_conntrack(&mut page);
        self.put_names(&mut page).await;
        self.put_services(&mut page);
        self.put_edge(&mut page);
        crate::requests::health::proxy_metrics::put(&mut page, &self.sites, &self.coordinator);
        crate::requests::health::proxy_metrics::put_mesh(&mut page, &self.mesh, &self.coordinator);
        self.put_gossip(&mut page);
        page.text().ok()
    }
}

impl MetricsPage {
    fn put_daemon(&self, page: &mut MetricsSnapshot) {
        page.put(Metric::BuildInfo, &[env!("CARGO_PKG_VERSION")], 1.0);
        let started = self.host_info.started.duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64());
        page.put(Metric::DaemonStart, &[], started);
        page.put(Metric::DaemonReady, &[], if self.status_report.missing().is_empty() { 1.0 } else { 0.0 });
        for (kind, name, ..) in crate::driver::shortfalls::SUBJECTS {
            page.count(Metric::DaemonUnpublished, &[name], self.status_report.problem_table.unpublished(kind) as u64);
        }
        let (problems, fallbacks) = self.status_report.problems_and_fallbacks();
        page.count(Metric::DaemonProblems, &[], problems.len() as u64);
        page.count(Metric::DaemonFallbacks, &[], fallbacks.len() as u64);
        page.count(Metric::DaemonReloads, &["applied"], self.settings.reloads.applied.load(Relaxed));
        page.count(Metric::DaemonReloads, &["refused"], self.settings.reloads.refused.load(Relaxed));
        if let Some(certificate) = self.member_state.own_certificate.load().as_deref() {
            page.put(Metric::CertificateExpiry, &[], certificate.certificate.not_after as f64);
        }
        if let Some(issuer) = self.member_state.issuer.load().as_deref() {
            page.count(Metric::IssuerRoom, &[], issuer.capacity);

            let now = crate::process::clock::unix_now();
            let relevant = issuer.tokens_in_use.iter().filter(|token| now < token.expires || token.end(now).is_some());
            if let Some(expires) = relevant.map(|token| token.expires).min() {
                page.count(Metric::IssuerTokenExpiry, &[], expires);
            }
            page.count(Metric::IssuerTokensEnding, &[], issuer.token_warnings(now).len() as u64);
        }
        let policy = self.policy_state.active(&self.settings);
        page.put(Metric::PolicyInfo, &[&policy_hash(&policy)], 1.0);
        page.count(Metric::PolicyRules, &[], policy.rules.len() as u64);
        let cluster = self.policy_state.state.load();
        let revision = cluster.tracker.active_rules().map_or(0, |rules| rules.revision);
        page.count(Metric::PolicyClusterRevision, &[], revision);
        let counters = cluster.tracker.counters();
        page.count(Metric::PolicyChanges, &["applied"], counters.applied);
        page.count(Metric::PolicyChanges, &["refused"], counters.refused);
        page.count(Metric::PolicyChanges, &["lapsed"], counters.lapsed);
        let [egress, ingress] = self.flow_history.audited();
        page.count(Metric::PolicyAudited, &["egress"], egress);
        page.count(Metric::PolicyAudited, &["ingress"], ingress);
        let warnings =
            overlay_director::policy_warnings(&self.packet_path.shared.snapshot.load().tables.policy).count();
        page.count(Metric::PolicyWarnings, &[], warnings as u64);
    }

    fn put_kubernetes(&self, page: &mut MetricsSnapshot) {
        {
            let (mut metrics, now) = (self.kubernetes.metrics.lock(), Instant::now());
            metrics.collect_drops(&self.packet_path.shared.pod_drops, &self.gossip_view.view.load().identities, now);
            metrics.put(page, now);
        }
        let status = self.kubernetes.policy_status();
        page.count(Metric::KubernetesPolicies, &["NetworkPolicy"], status.network_policies);
        page.count(Metric::KubernetesPolicies, &["ClusterNetworkPolicy"], status.cluster_network_policies);
        page.count(Metric::KubernetesAudited, &[], status.audited);
        page.count(Metric::KubernetesPods, &["own"], status.own_pods);
        page.count(Metric::KubernetesPods, &["remote"], status.remote_pods);
        page.count(Metric::KubernetesPods, &["awaited"], status.awaited_pods);
    }

    async fn put_names(&self, page: &mut MetricsSnapshot) {
        let counters = &self.name_state.counters;
        for (outcome, count) in [
            ("answered", &counters.answered),
            ("forwarded", &counters.forwarded),
            ("failed", &counters.failed),
            ("refused", &counters.refused),
            ("malformed", &counters.malformed),
        ] {
            page.count(Metric::DnsQueries, &[outcome], count.load(Relaxed));
        }
        let (hosts, containers) = self.name_state.zone.load().count();
        page.count(Metric::DnsNames, &["host"], hosts as u64);
        page.count(Metric::DnsNames, &["container"], containers as u64);
        let learned = self.packet_path.shared.learned.stats();
        page.count(Metric::DnsLearned, &[], learned.entries as u64);
        page.count(Metric::DnsLearnedEvictions, &[], learned.evicted);
        let ports = self.plumbing.read(|plumber| plumber.published()).await.map_or(0, |ports| ports.len());
        page.count(Metric::PortsPublished, &[], ports as u64);
        for (code, count) in self.http_metrics.answered() {
            page.count(Metric::HttpRequests, &[code], count);
        }
        page.count(Metric::HttpWaiting, &[], self.http_metrics.waiting());
    }

    fn put_edge(&self, page: &mut MetricsSnapshot) {
        let report = self.edge.report.load();
        for purpose in [EdgePurpose::Public, EdgePurpose::Egress] {
            let (name, all) = (purpose.to_string(), report.addresses.iter().filter(|it| it.purpose == purpose));
            for part in LocalEdgeRole::ALL {
                let count = all.clone().filter(|it| it.here == part).count();
                page.count(Metric::EdgeAddresses, &[&name, part.name()], count as u64);
            }
            page.count(Metric::EdgeUnannounced, &[&name], all.filter(|it| it.announcer.is_none()).count() as u64);
        }
        page.count(Metric::EdgeTakeovers, &[], self.edge.takeovers.load(Relaxed));
    }

    fn put_services(&self, page: &mut MetricsSnapshot) {
        let now = Instant::now();
        let (table, now_ms) = (self.packet_path.shared.services.load(), self.packet_path.shared.translator.now_ms(now));
        for (service, frontends) in measured_services(&table) {
            // All ports of a service share its cumulative counters.
            let Some(counts) = frontends.first().map(|it| &it.state.counts) else { continue };
            for (result, count) in [
                ("opened", &counts.opened),
                ("retried", &counts.retried),
                ("failed", &counts.failed),
                ("limited", &counts.limited),
                ("no_backend", &counts.empty),
            ] {
                page.count(Metric::ServiceConnections, &[service, result], count.load(Relaxed));
            }
            let sum = |count: fn(&FrontendState) -> u64| frontends.iter().map(|it| count(&it.state)).sum();
            page.count(Metric::ServiceActive, &[service], sum(|state| state.active.load(Relaxed).into()));
            page.count(Metric::ServicePending, &[service], sum(|state| state.pending.load(Relaxed).into()));
            page.count(Metric::ServiceBytes, &[service, "sent"], counts.bytes[0].load(Relaxed));
            page.count(Metric::ServiceBytes, &[service, "received"], counts.bytes[1].load(Relaxed));
            let bounds = CONNECT_BOUNDS_US.iter().map(|us| f64::from(*us) / 1e6).chain([f64::INFINITY]);
            let buckets = bounds.zip(&counts.connects).map(|(bound, count)| (bound, count.load(Relaxed))).collect();
            let total = counts.connect_us.load(Relaxed) as f64 / 1e6;
            page.histogram(Metric::ServiceConnect, &[service], total, buckets);
            // Every port and family has the same instances.
            let mut picks: BTreeMap<&str, (u64, bool)> = BTreeMap::new();
            for backend in frontends.iter().flat_map(|frontend| frontend.backends()) {
                let (count, is_ejected) = (backend.state.picked.load(Relaxed), backend.state.is_ejected(now_ms));
                let sum = picks.entry(&backend.id).or_default();
                // Kubernetes has a state for each frontend, and the overlay's own services share one.
                *sum = (if is_kubernetes(service) { sum.0 + count } else { count }, sum.1 || is_ejected);
            }
            page.count(Metric::ServiceEjected, &[service], picks.values().filter(|(_, out)| *out).count() as u64);
            // Every host knows all instances of the cluster, and uses few.
            let mut picked: Vec<_> = picks.into_iter().filter(|(_, (count, _))| *count > 0).collect();
            if is_kubernetes(service) {
                picked.sort_by_key(|(_, (count, _))| Reverse(*count));
                picked.truncate(MAX_KUBERNETES_ENDPOINTS);
            }
            for (instance, (count, _)) in picked {
                page.count(Metric::ServicePicks, &[service, instance], count);
            }
        }
        for service in self.service_state.catalogue.load().catalogue.services.values() {
            let mut states = BTreeMap::from([("passing", 0), ("warning", 0), ("critical", 0), ("draining", 0)]);
            for member in &service.members {
                let state = if member.instance.draining { "draining" } else { member.health().name() };
                *states.entry(state).or_default() += 1;
            }
            for (state, count) in states {
                page.count(Metric::ServiceBackends, &[&service.name, state], count);
            }
        }
        for check in self.service_state.registry.checks() {
            let labels = [check.service.as_str(), &check.instance, &check.id];
            page.count(Metric::CheckStatus, &labels, check.health as u64);
        }
    }

    fn put_peers(&self, page: &mut MetricsSnapshot) {
        let (view, snapshot, config) =
            (self.gossip_view.view.load(), self.packet_path.shared.snapshot.load(), self.settings.config.load());
        let now = Instant::now();
        for member in &view.members {
            let Some(peer) = self.peer_table.find_peer(&TunnelPeerKind::Member(member.host)) else { continue };
            if !self.put_peer(page, &snapshot, &peer, &member.name, "member", now) {
                continue;
            }
            let control = match control_state(member.state) {
                ControlState::Down | ControlState::None => 0.0,
                ControlState::Unknown => 1.0,
                ControlState::Suspect => 2.0,
                ControlState::Up => 3.0,
            };
            page.put(Metric::PeerControl, &[&member.name], control);
            if member.bypass.is_some() {
                let relay =
                    crate::requests::peers::indirect_paths::relay_of(&view, member).map_or("", |relay| &relay.name);
                page.put(Metric::PeerBypass, &[&member.name, relay], 1.0);
            }
            let probes = peer.probes.lock();
            put_data(page, &member.name, data_state(probes.state()));
            if let Some(round_trip) = probes.round_trip() {
                page.put(Metric::PeerRoundTrip, &[&member.name], round_trip.as_secs_f64());
                page.put(Metric::PeerLoss, &[&member.name], probes.loss(now));
            }
        }
        let relayed = &self.packet_path.shared.relayed;
        page.count(Metric::RelayedDatagrams, &[], relayed.datagrams.load(Relaxed));
        page.count(Metric::RelayedBytes, &[], relayed.bytes.load(Relaxed));
        page.count(Metric::RelayStreams, &[], self.gossip_view.streams.count() as u64);
        for foreign in &config.peers {
            let Some(peer) = self.peer_table.find_peer(&TunnelPeerKind::foreign(&foreign.kind)) else { continue };
            if self.put_peer(page, &snapshot, &peer, &foreign.name, "foreign", now) {
                put_data(page, &foreign.name, foreign_state(&self.packet_path, &peer, now));
            }
        }
    }

    /// Writes the metrics that members and foreign peers share. Returns false if the peer is being removed.
    fn put_peer(
        &self,
        page: &mut MetricsSnapshot,
        snapshot: &Snapshot,
        peer: &TunnelPeer,
        name: &str,
        kind: &str,
        now: Instant,
    ) -> bool {
        let Some(path) = snapshot.peer(peer.index) else { return false };
        page.put(Metric::PeerInfo, &[name, kind, &path.encapsulation.to_string()], 1.0);
        let handshake = peer.state.lock().tunnel.as_ref().and_then(|tunnel| tunnel.last_handshake());
        if let Some(at) = handshake {
            page.put(Metric::PeerHandshakeAge, &[name], now.saturating_duration_since(at).as_secs_f64());
        }
        if let Some(info) = snapshot.tables.peer(peer.index) {
            page.count(Metric::PeerMtu, &[name], info.inner_mtu.get().into());
        }
        let counters = &peer.counters;
        for (metric, counter) in [
            (Metric::PeerSentBytes, &counters.tx_bytes),
            (Metric::PeerReceivedBytes, &counters.rx_bytes),
            (Metric::PeerSentPackets, &counters.tx_packets),
            (Metric::PeerReceivedPackets, &counters.rx_packets),
        ] {
            page.count(metric, &[name], counter.load(Relaxed));
        }
        true
    }

    fn put_packets(&self, page: &mut MetricsSnapshot, report: &WorkerReport) {
        let WorkerReport { engine, turns } = report;
        for (direction, traffic) in [("outbound", engine.outbound), ("inbound", engine.inbound)] {
            page.count(Metric::FilterAcceptedPackets, &[direction], traffic.packets);
            page.count(Metric::FilterAcceptedBytes, &[direction], traffic.bytes);
        }
        for (reason, count) in engine.drops() {
            page.count(Metric::FilterDropped, &[reason.name()], count);
        }
        page.count(Metric::FilterAnswers, &[], engine.replies);
        for (reason, count) in self.packet_path.shared.counters.all() {
            page.count(Metric::PathDropped, &[reason.name()], count);
        }
        page.count(Metric::WorkerTurns, &[], turns.turns);
        page.count(Metric::WorkerSleeps, &[], turns.sleeps);
        let lock_wait = self.packet_path.shared.lock_waits.nanoseconds.load(Relaxed);
        page.put(Metric::WorkerLockWait, &[], lock_wait as f64 / 1e9);
        page.count(Metric::WorkerMessages, &["underlay"], turns.received);
        page.count(Metric::WorkerMessages, &["device"], turns.read);
    }

    fn put_conntrack(&self, page: &mut MetricsSnapshot) {
        page.count(Metric::ConntrackFlows, &[], self.packet_path.conntrack.len() as u64);
        page.count(Metric::ConntrackLimit, &[], self.settings.config.load().limits.conntrack_entries.into());
        let saves = &self.flow_saves;
        page.count(Metric::ConntrackSaves, &["done"], saves.saved.load(Relaxed));
        page.count(Metric::ConntrackSaves, &["failed"], saves.failed.load(Relaxed));
        page.count(Metric::ConntrackSaved, &[], saves.flows.load(Relaxed));
        page.put(Metric::ConntrackSaveTime, &[], saves.took_us.load(Relaxed) as f64 / 1e6);
    }

    fn put_gossip(&self, page: &mut MetricsSnapshot) {
        let counters = self.gossip_view.view.load().counters;
        page.count(Metric::GossipReceived, &[], counters.received);
        page.count(Metric::GossipSent, &[], counters.sent);
        page.count(Metric::GossipRecordsRefused, &[], counters.records_refused);
        page.count(Metric::GossipLabelsRefused, &[], counters.identities_refused);
        for (reason, count) in [
            ("malformed", counters.malformed),
            ("unknown_sender", counters.unknown_sender),
            ("unauthenticated", counters.unauthenticated),
            ("replayed", counters.replayed),
            ("rate_limited", counters.rate_limited),
            ("unknown_message", counters.unknown_message),
            ("queue_full", counters.queue_full),
        ] {
            page.count(Metric::GossipDropped, &[reason], count);
        }
    }
}

/// The services that get series, with their frontends: all of the overlay's own, and those of Kubernetes that this node has called
/// most. Every node knows all Services of its cluster, and each would add twenty series.
fn measured_services(table: &ServiceTable) -> BTreeMap<&str, Vec<&Frontend>> {
    let mut by_service: BTreeMap<&str, Vec<&Frontend>> = BTreeMap::new();
    for frontend in table.all_frontends() {
        by_service.entry(&frontend.service).or_default().push(frontend);
    }
    let calls = |frontends: &[&Frontend]| -> u64 {
        let counts = frontends.first().map(|it| &it.state.counts);
        counts.iter().flat_map(|it| [&it.opened, &it.empty, &it.limited]).map(|count| count.load(Relaxed)).sum()
    };
    let of_kubernetes = by_service.iter().filter(|(service, _)| is_kubernetes(service));
    let mut ranked: Vec<_> = of_kubernetes.map(|(service, frontends)| (Reverse(calls(frontends)), *service)).collect();
    ranked.sort_unstable();
    for (rank, (Reverse(calls), service)) in ranked.into_iter().enumerate() {
        if calls == 0 || rank >= MAX_KUBERNETES_SERVICES {
            by_service.remove(service);
        }
    }
    by_service
}

fn put_data(page: &mut MetricsSnapshot, name: &str, state: DataState) {
    let state = match state {
        DataState::Down => 0.0,
        DataState::Idle => 1.0,
        DataState::Up => 2.0,
    };
    page.put(Metric::PeerData, &[name], state);
}

/// A short hash of a policy. Equal rules have the same hash on every host.
fn policy_hash(policy: &PolicySet) -> String {
    let mut hash = Blake2s256::new();
    hash.update(policy.default.name());
    for rule in &policy.rules {
        hash.update("\n");
        hash.update(rule.to_string());
    }
    let digest = hash.finalize();
    digest.iter().take(6).fold(String::new(), |mut text, byte| {
        // Writing to a string does not fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::lookup::pod_names::tests::frontend;

    #[test]
    fn only_the_most_called_services_of_kubernetes_have_series() {
        let measured = |called: u16| {
            let service = |number: u16| {
                let frontend = frontend(&format!("shop/{number}"), &format!("10.96.0.1:{number}"), &[]);
                frontend.state.counts.opened.store(called.saturating_sub(number).into(), Relaxed);
                frontend
            };
            let frontends = (0..5000).map(service).chain([frontend("own", "10.97.0.1:80", &[])]).collect();
            let table = ServiceTable::new(Vec::new(), Vec::new(), frontends, 1);
            measured_services(&table).into_keys().map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(measured(2), ["own", "shop/0", "shop/1"]);
        let many = measured(5000);
        assert_eq!(many.len(), 1 + MAX_KUBERNETES_SERVICES);
        assert!(many.contains(&"shop/249".to_owned()));
    }
}
