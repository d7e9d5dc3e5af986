//! The director: the one task that owns gossip and may change what is in force. It drives the gossip state machine,
//! applies configuration changes whole, rebuilds the packet path's snapshot, and sends data-path probes.

mod configured;
mod echoes;
mod edge;
mod endpoints;
mod flannel;
mod gates;
mod journal;
mod kubernetes;
mod labels;
mod membership;
mod names;
mod networks;
mod path_mtus;
mod path_probes;
mod policy;
pub mod rebuild;
mod services;
pub(crate) mod shortfalls;
mod sources;
mod stale;
mod traces;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::{Applies, Config};
use overlay_control::{ApiError, Code};
use overlay_dataplane::{HostPolicy, RuleEvent};
use overlay_forwarder::netlink::has_ipsec_policies;
use overlay_forwarder::shared::{Datagram, WorkerEvent};
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::resident::linked;
use overlay_plumbing::{Desired, LearnedRoutes, PlumbingHandle};
use overlay_routing::gossip::{Authority, Gossip, GossipEvent};
use overlay_routing::identity::IdentityPublic;
use overlay_wire::HostId;
use tokio::sync::mpsc;

use crate::changes::asking::{Listeners, MemberAnswer, Question};
use crate::changes::director_handle::{Change, DirectorHandle};
use crate::director::rebuild::{Known, MemberInput, rebuild};
use crate::discovery::names::NameState;
use crate::discovery::services::ServiceState;
use crate::edge::EdgeState;
use crate::health::events::EventLog;
use crate::health::problem_board::{ProblemBoard, Reporter};
use crate::kubernetes::KubernetesState;
use crate::membership::{MembershipState, SavedMembership, Work};
use crate::net::gossip_sockets::GossipSockets;
use crate::process::clock::unix_ms;
use crate::state::cluster_policy::ClusterPolicy;
use crate::state::gossip_view::{GossipView, HostKind, View, announced_in_use};
use crate::state::host_facts::HostFacts;
use crate::state::limits::Limits;
use crate::state::packet_path::PacketPath;
use crate::state::peer_table::PeerTable;
use crate::state::settings::{Settings, check_identities};
use path_mtus::PathMtus;
use path_probes::PathProbes;

pub(crate) use edge::EdgeDriver;
pub(crate) use gates::{GateDriver, WaysIn, behind_gates, first_gates};
pub(crate) use journal::Journal;
pub(crate) use kubernetes::KubernetesDriver;
pub(crate) use services::ServiceDriver;
pub(crate) use stale::Stale;
pub(crate) use traces::{AnswerTrace, Traces};

/// How often a peer is probed whose data path is up.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// How often one is probed that has not answered yet in its first seconds.
const PROBE_FIRST: Duration = Duration::from_millis(100);
/// How often one is probed whose data path was lost.
const PROBE_LOST: Duration = Duration::from_millis(250);
/// How long the quick probes last.
const PROBE_FIRST_FOR: Duration = Duration::from_secs(5);
/// How often the underlay's addresses, routes and MTUs are scanned.
const UNDERLAY_EVERY: Duration = Duration::from_secs(10);
/// How often the kernel is asked whether a router has told it of a smaller MTU towards a peer. A stream stalls until then,
/// so it is well below the time after which TCP backs off for long.
const PATHS_EVERY: Duration = Duration::from_millis(250);

/// How often what gossip has learned is saved.
const SAVE_EVERY: Duration = Duration::from_secs(2);

pub use configured::{announcements, foreign_prefixes, own_host, static_members};
pub use endpoints::{Underlay, own_endpoints};
pub(crate) use membership::{enter, publish};
pub(crate) use policy::{PolicyDriver, made as policy_made};

/// Documentation addresses (RFC 5737, RFC 3849), used to look up the default route.
pub(crate) const ANYWHERE: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9),
];

/// The parts that the director reads and publishes to.
#[derive(Debug)]
pub(crate) struct DirectorParts {
    /// The way to the director.
    pub(crate) director: Arc<DirectorHandle>,
    /// Edge addresses.
    pub(crate) edge: Arc<EdgeState>,
    /// Events.
    pub(crate) events: EventLog,
    /// What gossip last reported.
    pub(crate) gossip_view: Arc<GossipView>,
    /// This host.
    pub(crate) host_facts: Arc<HostFacts>,
    /// The tables of Kubernetes.
    pub(crate) kubernetes: Arc<KubernetesState>,
    /// Limits on rates.
    pub(crate) limits: Arc<Limits>,
    /// The membership.
    pub(crate) member_state: Arc<MembershipState>,
    /// Names.
    pub(crate) name_state: Arc<NameState>,
    /// The packet path.
    pub(crate) packet_path: Arc<PacketPath>,
    /// The peers.
    pub(crate) peer_table: Arc<PeerTable>,
    /// The host plumbing.
    pub(crate) plumbing: PlumbingHandle,
    /// The policy of the whole cluster.
    pub(crate) policy_state: Arc<ClusterPolicy>,
    /// What is wrong.
    pub(crate) problem_board: Arc<ProblemBoard>,
    /// Services.
    pub(crate) service_state: Arc<ServiceState>,
    /// The configuration.
    pub(crate) settings: Arc<Settings>,
}

/// The director's state.
pub struct Director {
    /// Shared state.
    pub(crate) parts: Arc<DirectorParts>,
    /// Gossip.
    pub gossip: Gossip,
    /// The sockets that gossip is sent from.
    pub sockets: GossipSockets,
    /// Gossip datagrams from the worker.
    pub datagrams: mpsc::Receiver<Datagram>,
    /// What the worker reports.
    pub worker_events: mpsc::Receiver<WorkerEvent>,
    /// What the API asks for.
    pub changes: mpsc::Receiver<Change>,
    /// What is known of this host's underlay.
    pub underlay: Underlay,
    /// Own endpoints as last published.
    pub endpoints: Vec<SocketAddr>,
    /// What the plumbing was last given.
    pub desired: Option<Desired>,
    /// Labels of this host's containers as last published.
    pub labels_published: Arc<OwnLabels>,
    /// Whether the plumbing was given what the last rebuilding found.
    pub host_policy_taken: bool,
    /// How many policies it was given.
    pub host_policies_given: u64,
    /// When a loop was last reported.
    pub loop_reported_at: Option<Instant>,
    /// What members may still write to the journal.
    pub(crate) journal: Journal,
    /// What waits to be rebuilt.
    pub(crate) stale: Stale,
    /// The listeners that wait for members' answers.
    pub listeners: Listeners,
    /// Questions about packets, asked and to be answered.
    pub(crate) traces: Traces,
    /// To the issuer's task.
    pub(crate) work: mpsc::Sender<Work>,
    /// To the keeper; holds what it was last given.
    pub(crate) keeper: tokio::sync::watch::Sender<Option<SavedMembership>>,
    /// Whether gossip has learned something that should be saved.
    pub(crate) has_unsaved_changes: bool,
    /// Whether it must be saved at once.
    pub(crate) must_save: bool,
    /// The policy of the whole cluster.
    pub(crate) policy: PolicyDriver,
    /// Computes the answer to a member's trace request.
    pub(crate) answer_trace: AnswerTrace,
    /// Services.
    pub(crate) services: ServiceDriver,
    /// Kubernetes.
    pub(crate) kubernetes: KubernetesDriver,
    /// Kubernetes' network policies.
    pub(crate) gates: GateDriver,
    /// Edge addresses.
    pub(crate) edge: EdgeDriver,
}

impl Director {
    /// Gives the packet path what is known from the start; a worker that runs before drops everything.
    pub fn begin(&mut self) {
        self.gossip.handle_timeout(Instant::now());
        self.publish_names();
        self.end_services();
        self.publish_services();
        self.update_frontends();
        // First, because the routes of services go where there are none.
        self.rebuild_services();
        self.drain(true);
    }

    /// Runs until `stop` is set. Call [`Self::begin`] first.
    pub async fn run(mut self, mut stop: tokio::sync::watch::Receiver<bool>) {
        let changed = self.underlay.open(&self.parts);
        let mut scan_at: Option<Instant> = None;
        let mut probe = tokio::time::interval(PROBE_FIRST);
        probe.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut lost = tokio::time::interval(PROBE_LOST);
        lost.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let quick_until = Instant::now() + PROBE_FIRST_FOR;
        let mut slow = false;
        let mut underlay = tokio::time::interval(UNDERLAY_EVERY);
        underlay.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut paths = tokio::time::interval(PATHS_EVERY);
        paths.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut mtus, mut had_ipsec) = (PathMtus::default(), false);
        let mut path_probes = PathProbes::default();
        let mut openings = self.parts.plumbing.openings();
        let mut names = self.parts.plumbing.names();
        let mut labels = self.parts.plumbing.labels();
        let mut residents = self.parts.plumbing.residents();
        let (mut elections, mut edge_rules) = (self.edge.outcomes.subscribe(), self.parts.plumbing.edge_rules());
        let mut registered = self.parts.service_state.registry.subscribe();
        // Somebody may have registered since the beginning.
        registered.mark_changed();
        let mut keep = tokio::time::interval(SAVE_EVERY);
        keep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let stale = self.stale.due(Instant::now());
            let timers = [self.gossip.poll_timeout(), self.policy.poll_timeout(), self.gates.poll_timeout(), stale];
            let due = timers.into_iter().flatten().min();
            let (services_due, edge_due) = (self.services.due, self.edge.due);
            let due = due.unwrap_or_else(|| Instant::now() + Duration::from_secs(1));
            tokio::select! {
                _ = stop.changed() => {
                    self.gossip.leave(Instant::now());
                    self.transmit();
                    return;
                }
                Some(datagram) = self.datagrams.recv() => {
                    self.take_datagram(&datagram);
                    // What else waits already is taken in the same turn.
                    for _ in 0..64 {
                        let Ok(datagram) = self.datagrams.try_recv() else { break };
                        self.take_datagram(&datagram);
                    }
                    self.drain_in_time();
                }
                () = tokio::time::sleep_until(due.into()) => {
                    self.gossip.handle_timeout(Instant::now());
                    self.stale.outdated.gates |= self.gates.handle_timeout(Instant::now());
                    self.drain_in_time();
                }
                Some(change) = self.changes.recv() => self.change(change),
                Some(event) = self.worker_events.recv() => self.worker_event(event).await,
                _ = probe.tick() => {
                    self.probe();
                    self.report_shortfalls();
                    if !slow && Instant::now() > quick_until {
                        slow = true;
                        probe = tokio::time::interval(PROBE_EVERY);
                        probe.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
                    }
                }
                _ = lost.tick() => self.probe_lost(),
                _ = underlay.tick() => {
                    self.update_wall_clock();
                    self.refresh_edge();
                    self.refresh_underlay().await;
                }
                () = changed.notified() => scan_at = scan_at.or_else(|| Some(self.underlay.next_scan(Instant::now()))),
                () = tokio::time::sleep_until(scan_at.unwrap_or(due).into()), if scan_at.is_some() => {
                    scan_at = None;
                    self.refresh_underlay().await;
                }
                Ok(()) = openings.changed() => self.drain(true),
                Ok(()) = names.changed() => {
                    self.publish_names();
                    self.drain(false);
                }
                Ok(()) = labels.changed() => self.settle_labels(),
                Ok(()) = residents.changed() => {
                    self.end_services();
                    if linked(&residents.borrow()).next().is_some() {
                        self.rebuild_zone();
                    }
                }
                Ok(()) = registered.changed() => {
                    // One that could not be kept may have brought instances back that had ended meanwhile.
                    self.end_services();
                    self.publish_services();
                    self.drain(false);
                    self.services_moved();
                }
                () = tokio::time::sleep_until(services_due.unwrap_or(due).into()), if services_due.is_some() => {
                    self.rebuild_services();
                    self.drain(false);
                }
                () = tokio::time::sleep_until(edge_due.unwrap_or(due).into()), if edge_due.is_some() => self.refresh_edge(),
                Ok(()) = elections.changed() => self.refresh_edge(),
                Ok(()) = edge_rules.changed() => self.refresh_edge(),
                _ = keep.tick(), if self.has_unsaved_changes => self.keep(),
                _ = paths.tick() => {
                    let is_asked = self.parts.settings.config.load().may_send_plain();
                    let has_ipsec = is_asked && has_ipsec_policies();
                    if has_ipsec != had_ipsec {
                        had_ipsec = has_ipsec;
                        self.drain(true);
                    }
                    // Peers can cause both, so the rebuild goes by its budget.
                    if mtus.have_moved(&self.parts) | path_probes.advance(&self.parts, Instant::now()) {
                        self.stale.outdated.snapshot = true;
                        self.drain_in_time();
                    }
                }
            }
        }
    }

    fn report_shortfalls(&self) {
        let DirectorParts { events, gossip_view, peer_table, problem_board, .. } = &*self.parts;
        let found = self.gossip.shortfalls();
        let problems = shortfalls::problems(&found, |host| gossip_view.name_of(host, peer_table), Instant::now());
        let known = problem_board.set(Reporter::Gossip, problems.clone());
        for problem in problems.iter().filter(|problem| known.iter().all(|it| it.code != problem.code)) {
            events.warn("records-short", None, format!("{}: {}", problem.what, problem.why));
        }
        problem_board.set_unpublished(found.left_out);
    }

    fn transmit(&mut self) {
        while let Some(transmit) = self.gossip.poll_transmit() {
            self.underlay.sources.send(&self.sockets, &transmit);
        }
    }

    /// Sends what gossip wants sent, records what it reports, and rebuilds when that matters.
    fn drain(&mut self, force: bool) {
        let cut = self.take_events();
        if force {
            (self.stale.outdated.snapshot, self.stale.outdated.zone) = (true, true);
            self.services_moved();
        }
        self.rebuild_outdated();
        self.end_turn(cut);
    }

    /// As [`Self::drain`], for what members cause: the rebuild waits where they ask for too many. A revocation never waits.
    fn drain_in_time(&mut self) {
        let cut = self.take_events();
        let now = Instant::now();
        if !cut.is_empty() {
            self.rebuild_outdated();
        } else if self.stale.due(now).is_some_and(|due| due <= now) {
            self.rebuild_outdated();
            self.stale.charge(now, now.elapsed());
        }
        self.end_turn(cut);
    }

    /// Acts on the events of gossip, and returns the hosts that are to be cut off.
    fn take_events(&mut self) -> Vec<HostId> {
        let (mut served, mut cut, now) = (false, Vec::new(), Instant::now());
        while let Some(event) = self.gossip.poll_event() {
            self.stale.note(&event);
            served |= services::concerns(&event);
            match &event {
                GossipEvent::ClockAsked { host, nonce } => {
                    self.gossip.answer_clock(*host, *nonce, unix_ms());
                    self.transmit();
                }
                GossipEvent::OwnIdentityElsewhere { .. } => {
                    self.parts.problem_board.set_duplicate_identity("another machine of this cluster");
                }
                _ => {}
            }
            self.trace_event(&event);
            self.listeners.notify(&event);
            let name = |host| self.gossip.member(host).map_or_else(|| host.to_string(), |member| member.name);
            self.journal.record(&self.parts.events, &event, name, now);
            self.policy_event(&event);
            self.gate_event(&event, now);
            self.edge.handle_event(&event, self.parts.host_facts.id, now);
            cut.extend(self.membership_event(&event));
        }
        if served {
            self.services_moved();
        }
        cut
    }

    fn rebuild_outdated(&mut self) {
        let outdated = std::mem::take(&mut self.stale.outdated);
        if outdated.zone {
            self.rebuild_zone();
        }
        if outdated.snapshot {
            self.rebuild();
        } else if outdated.gates {
            self.swap_gates();
            self.refresh_edge();
        }
        for (host, endpoint) in outdated.moved {
            self.move_path(host, endpoint);
        }
    }

    fn end_turn(&mut self, cut: Vec<HostId>) {
        for host in cut {
            self.cut(host);
        }
        if self.gossip.has_caught_up() {
            self.parts
                .member_state
                .issuer_news
                .send_if_modified(|has_caught_up| !std::mem::replace(has_caught_up, true));
        }
        self.policy_turn();
        self.answer_gate_requests();
        if self.must_save {
            self.keep();
        }
        // Last, so that what an answer says of this host is in force before the answer leaves.
        self.transmit();
    }

    fn ask(&mut self, members: &[HostId], question: Question, listener: mpsc::Sender<MemberAnswer>) {
        let now = Instant::now();
        for host in members {
            match question {
                Question::Reach => self.gossip.check(*host, now),
                Question::Clock => {
                    if !self.gossip.ask_clock(*host, now) {
                        let _ = listener.try_send(MemberAnswer::NoClock { host: *host });
                    }
                }
            }
        }
        self.listeners.add(listener);
        // First contact with a member that is not reachable is due at once.
        self.gossip.handle_timeout(now);
        self.drain(false);
    }

    fn rebuild(&mut self) {
        let now = Instant::now();
        let parts = Arc::clone(&self.parts);
        let config = parts.settings.config.load_full();
        self.refresh_gates();
        let members = self.gossip.members();
        let rib = self.gossip.rib();
        let by_identity: BTreeMap<HostId, &overlay_config::Member> = config
            .members
            .iter()
            .filter_map(|member| Some((IdentityPublic::from_bytes(&member.identity.0).ok()?.host_id(), member)))
            .collect();
        let inputs: Vec<MemberInput<'_>> = members
            .iter()
            .filter_map(|view| {
                let in_file = by_identity.get(&view.host);
                // Its peer may be in the file no more while gossip still holds it.
                if in_file.is_none() && view.authority == Authority::Static {
                    return None;
                }
                let encapsulation = match in_file {
                    Some(member) => member.encapsulation,
                    None => config.certified.get(&view.name).copied(),
                };
                let source = view.validated_source.and_then(|to| self.gossip.source_towards(view.host, to));
                Some(MemberInput { view, source, encapsulation, gre: self.gossip.gre_keys(view.host, now) })
            })
            .collect();
        let (networks, identities) = (self.gossip.networks(), self.gossip.identities());
        let services = &parts.service_state.catalogue.load().catalogue;
        let (kind, gateways) = (HostKind::in_gossip(&self.gossip), self.kubernetes.gateways.clone());
        let known =
            Known { rib: &rib, networks: &networks, identities: &identities, services, kind, gateways: &gateways };
        let mut rebuilt = rebuild(&parts, &config, &inputs, known);
        let policy = rebuilt.snapshot.tables.policy.with_exposed(&self.edge.public.exposed);
        rebuilt.snapshot.tables.policy = policy.with_gates(self.gates.current());
        rebuilt.snapshot.tables.egress = self.edge.table.clone();
        self.kubernetes.unmoved = rebuilt.listed_unmoved;
        for (host, status) in &rebuilt.plain {
            self.gossip.set_plain_status(*host, *status, now);
        }
        let has_same_rules =
            parts.packet_path.shared.snapshot.load().tables.policy.shares_source_with(&rebuilt.snapshot.tables.policy);
        parts.packet_path.apply(rebuilt.snapshot);
        if !has_same_rules {
            self.publish_rules();
        }
        let announced = announced_in_use(&rib);
        parts.gossip_view.view.store(Arc::new(View {
            verdicts: self.gossip.announced_verdicts(),
            observed: self.gossip.observed_addresses().into_iter().collect(),
            outside: self.gossip.outside_endpoints().to_vec(),
            is_behind_nat: self.gossip.is_behind_nat(),
            counters: self.gossip.counters(),
            rib,
            members,
            networks: Arc::clone(&networks),
            identities,
            unaware: self.gossip.unaware_members(),
            shadowed: self.gossip.shadowed_members(),
            kind,
            gateways,
        }));
        let options = networks.iter().map(|(name, network)| (name.to_owned(), network.options.clone())).collect();
        // The kernel leads to virtual addresses only while there are some.
        let virtuals = parts.packet_path.shared.services.load().ranges().to_vec();
        let routes = self.with_edge(LearnedRoutes { announced, networks: options, virtuals, ..rebuilt.learned });
        let host_policy = self.gated_host_policy(rebuilt.host_policy);
        self.apply_to_host(routes, host_policy);
        self.refresh_edge();
    }

    /// Tells the fast path and gossip which configuration file and policy are in force.
    fn publish_rules(&mut self) {
        let DirectorParts { packet_path, policy_state, settings, .. } = &*self.parts;
        let policy = policy_state.in_force(settings);
        packet_path.offloader.set_rules(&settings.file_text.lock(), &policy);
        self.prefer_labels(&policy);
    }

    /// Passes the desired state to the plumbing, if it has changed.
    fn apply_to_host(&mut self, routes: LearnedRoutes, policy: HostPolicy) {
        let unchanged = self.desired.as_ref().map(|desired| &desired.host_policy).filter(|given| ***given == policy);
        let is_new_policy = unchanged.is_none();
        let host_policy = unchanged.cloned().unwrap_or_else(|| Arc::new(policy));
        self.host_policy_taken = !is_new_policy;
        if !is_new_policy && self.desired.as_ref().is_some_and(|desired| desired.routes == routes) {
            return;
        }
        let desired = Desired { routes, host_policy };
        if self.parts.plumbing.try_apply(desired.clone()) {
            self.desired = Some(desired);
            self.host_policy_taken = true;
            self.host_policies_given += u64::from(is_new_policy);
        } else {
            // The plumbing is behind, so the next rebuild tries again.
            self.stale.outdated.snapshot = true;
        }
    }

    fn change(&mut self, change: Change) {
        match change {
            Change::Apply(config, done) => {
                let _ = done.send(self.apply(*config));
            }
            Change::Ask(members, question, listener) => self.ask(&members, question, listener),
            Change::Member(host, answer) => {
                let _ = answer.send(self.gossip.member(host));
            }
            Change::AskTrace(host, packet, answer) => self.ask_trace(host, *packet, answer),
            Change::AnswerTrace(host, nonce, answer) => self.gossip.tell_trace(host, nonce, answer),
            Change::Rebuild(done) => {
                self.drain(true);
                let _ = done.send(());
            }
            Change::Membership(change) => self.membership_change(change),
            Change::Policy(change) => self.policy_change(change),
            Change::Services(done) => {
                self.publish_services();
                self.rebuild_services();
                self.drain(false);
                let _ = done.send(());
            }
            Change::Edge(done) => {
                self.refresh_edge();
                let _ = done.send(());
            }
            Change::Kubernetes(done) => {
                self.apply_kubernetes();
                self.refresh_edge();
                let _ = done.send(());
            }
            Change::Gates(done) => self.request_gates(done),
            Change::AskPods(addresses) => self.want_pods(&addresses),
            Change::Networks(done) => {
                let _ = done.send(self.publish_networks());
            }
            Change::Labels(done) => {
                let _ = done.send(self.publish_labels());
            }
            Change::AskLabels(addresses, done) => {
                let missing = self.gossip.labels_to_ask_for(&addresses);
                self.want_labels(&missing);
                let _ = done.send(missing);
            }
            Change::SearchLabels(labels, done) => {
                let _ = done.send(self.gossip.search_labels(&labels));
                self.transmit();
            }
            Change::Reload(done) => {
                let (path, layer) = (&self.parts.settings.path, self.parts.settings.layer.as_ref());
                let text = if layer.is_some() { Config::text_or_empty(path) } else { Config::text(path) };
                let loaded = text.and_then(|text| Ok((Config::load_text(&text, path, layer)?, text)));
                let outcome = match loaded {
                    Ok((config, text)) => self.apply(config).inspect(|_| {
                        *self.parts.settings.file_text.lock() = text;
                        self.parts.packet_path.offloader.take_over();
                        self.publish_rules();
                    }),
                    Err(problems) => Err(ApiError::new(
                        Code::Config,
                        "the configuration was not reloaded",
                        problems.to_string(),
                        "correct the file and reload; the old configuration stays in force",
                    )),
                };
                match &outcome {
                    Ok(changes) => {
                        self.parts.settings.reloads.applied.fetch_add(1, Relaxed);
                        self.parts.events.info("config-reloaded", None, format!("{} values changed", changes.len()));
                    }
                    Err(error) => {
                        self.parts.settings.reloads.refused.fetch_add(1, Relaxed);
                        self.parts.events.warn("config-refused", None, error.why.clone());
                    }
                }
                let _ = done.send(outcome);
            }
        }
    }

    /// Puts a configuration in force whole, or refuses it whole.
    fn apply(&mut self, next: Config) -> Result<Vec<overlay_config::Change>, ApiError> {
        let now = Instant::now();
        check_identities(&next)?;
        let changes = overlay_config::diff(&self.parts.settings.config.load(), &next);
        let restart: Vec<&str> = changes
            .iter()
            .filter(|change| change.applies == Applies::Restart)
            .map(|change| change.key.as_str())
            .collect();
        if !restart.is_empty() {
            return Err(ApiError::new(
                Code::RestartNeeded,
                "nothing was changed",
                format!("{} takes effect at a restart only", restart.join(", ")),
                "restart overlayd, or take these values back and reload",
            ));
        }
        let refused = |error: overlay_routing::gossip::GossipError| {
            ApiError::new(Code::Config, "nothing was changed", error.to_string(), "shorten the list and try again")
        };
        let endpoints = own_endpoints(&next, &self.parts.gossip_view.view.load().members, self.underlay.found());
        let old = self.parts.settings.config.load_full();
        // Each step refuses or takes effect; earlier ones are taken back when a later one refuses.
        let steps = self
            .gossip
            .set_members(static_members(&next), now)
            .and_then(|()| self.gossip.announce(announcements(&next), now))
            .and_then(|()| {
                endpoints::set_own(&mut self.gossip, &next, own_host(&self.parts.host_facts, &next, &endpoints), now)
            });
        if let Err(error) = steps {
            let _ = self.gossip.set_members(static_members(&old), now);
            let _ = self.gossip.announce(announcements(&old), now);
            return Err(refused(error));
        }
        self.gossip.set_foreign(foreign_prefixes(&next), now);
        self.endpoints = endpoints;
        self.parts.gossip_view.own_endpoints.store(Arc::new(self.endpoints.clone()));
        if next.log.level != old.log.level {
            crate::process::logging::set_level(next.log.level);
        }
        if let Err(error) = self.parts.service_state.registry.apply(
            &next.services,
            &self.parts.service_state.catalogue.load().catalogue,
            unix_ms(),
        ) {
            self.parts.events.warn("services", None, format!("those of the file are not on disk yet: {error}"));
        }
        self.parts.settings.config.store(Arc::new(next));
        self.drain(true);
        Ok(changes)
    }

    async fn worker_event(&mut self, event: WorkerEvent) {
        let events = &self.parts.events;
        match event {
            WorkerEvent::DeviceLost => events.warn("device-lost", None, "the TUN device vanished; it is made again"),
            WorkerEvent::DeviceBack => match self.parts.plumbing.reconcile().await {
                Ok(_) => events.info("device-back", None, "addresses and routes are back"),
                Err(error) => events.warn("device-back", None, error.to_string()),
            },
            WorkerEvent::Loop => {
                let now = Instant::now();
                if self.loop_reported_at.is_none_or(|at| now.saturating_duration_since(at) > Duration::from_secs(10)) {
                    self.loop_reported_at = Some(now);
                    events.warn(
                        "underlay-loop",
                        None,
                        "our own datagrams came back through the TUN and were dropped; rules are looked at again",
                    );
                    // The outcome is reported by the plumbing itself.
                    let _ = self.parts.plumbing.reconcile().await;
                }
            }
            WorkerEvent::Rules(decided, suppressed) => self.record_rules(&decided, suppressed),
            WorkerEvent::LabelsWanted(addresses) => self.want_for_packets(&addresses),
            WorkerEvent::FlowsBegan(pairs) => self.introduce(&pairs),
            WorkerEvent::SegmentationLost => {
                events.warn(
                    "segmentation-off",
                    None,
                    "the kernel refused UDP_SEGMENT towards a peer; its datagrams go one by one",
                );
            }
        }
    }

    fn record_rules(&self, decided: &[RuleEvent], suppressed: u64) {
        let snapshot = self.parts.packet_path.shared.snapshot.load();
        let policy = &snapshot.tables.policy;
        for event in decided {
            // Rules that were replaced meanwhile no longer say which one it was.
            let rule = (event.list == policy.list())
                .then(|| policy.rules().get(event.rule as usize))
                .flatten()
                .map_or_else(|| format!("rule {}", event.rule + 1), ToString::to_string);
            let kind = if event.audit { "policy-audit" } else { "policy-log" };
            self.parts.events.info(kind, Some(&event.tuple.to_string()), format!("{}: {rule}", event.action));
        }
        if suppressed > 0 {
            self.parts.events.warn("policy-log", None, format!("{suppressed} more decisions were not logged"));
        }
    }
}
