//! Edge addresses in the director. One step gathers definitions, records and the outcomes of the elections, and tells the threads of
//! the elections, the packet path, the kernel and the members what follows from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_control::ProblemCode;
use overlay_control::api::EdgeReport;
use overlay_dataplane::egress::{EgressTable, Gateway};
use overlay_forwarder::peers::PeerKind;
use overlay_forwarder::snapshot::Snapshot;
use overlay_plumbing::LearnedRoutes;
use overlay_plumbing::tables::edge::EdgeRules;
use overlay_plumbing::tables::external_ports::ExternalPorts;
use overlay_routing::gossip::{Gossip, GossipEvent, MemberView};
use overlay_routing::ownership::Owner;
use overlay_services::edge::{Candidate, DefinitionKey, Placement, Standing, plan};
use overlay_wire::edge::{Exit, Purpose, Stance};
use overlay_wire::gossip::body::{FEATURE_EDGE, FEATURE_NAT};
use overlay_wire::gossip::edge::{EdgeDefinitions, EgressSources, Stances, Table as _, TimedEdgeDefinition};
use overlay_wire::{HostId, Prefix};
use tokio::sync::watch;

use super::Director;
use crate::edge::{
    self, Choice, Neighbours, Order, Orders, Outcome, Outcomes, PublicPorts, Reporting, Rule, Sources, Surroundings,
    WantedAddresses,
};
use crate::health::problem_board::Reporter;
use crate::process::clock::unix_ms;
use crate::state::gossip_view::{HostKind, View};

/// Records that arrive within this time are taken together.
const GATHER: Duration = Duration::from_millis(20);
/// How often members' lists of containers are read at most, because each change costs a gateway a run of `nft`.
const SOURCES_EVERY: Duration = Duration::from_millis(250);
/// How often everything is looked at while there are edge addresses.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// How many hosts publish all definitions.
const KEEPERS: usize = 3;
/// After a change of gateway, clients are prompted so often, and so many at most.
const PROMPT_ROUNDS: u8 = 2;
const MAX_PROMPTS: usize = 65_536;

/// What a host publishes about edge addresses.
#[derive(Debug, Default, PartialEq)]
struct Records {
    stances: BTreeMap<IpAddr, Stance>,
    sources: Sources,
    definitions: BTreeMap<DefinitionKey, TimedEdgeDefinition>,
}

/// What the director keeps about edge addresses.
#[derive(Debug, Default)]
pub(crate) struct EdgeDriver {
    /// When [`Director::refresh_edge`] is due.
    pub(super) due: Option<Instant>,
    /// The threads of the elections write it.
    pub(super) outcomes: watch::Sender<Outcomes>,
    pub(super) public: PublicPorts,
    /// What the packet path and the kernel were given last.
    pub(super) table: EgressTable,
    kernel: Option<Arc<EdgeRules>>,
    neighbours: Option<Neighbours>,
    own: Records,
    members: BTreeMap<HostId, Records>,
    /// The members whose records have changed since they were read.
    changed: BTreeSet<HostId>,
    /// The same for their lists of containers, and when those may be read next.
    changed_sources: BTreeSet<HostId>,
    sources_due: Option<Instant>,
    /// The addresses that members have on an interface.
    owners: BTreeMap<IpAddr, HostId>,
    /// The addresses that machines outside the cluster use.
    blocked: BTreeSet<IpAddr>,
    /// The last announcer of each egress address with its term, and the prompts that are still to be sent.
    gateways: BTreeMap<IpAddr, (HostId, u32)>,
    prompts: BTreeMap<IpAddr, (u8, Instant)>,
    reporting: Reporting,
}

impl EdgeDriver {
    /// Notes a member's new record.
    pub(super) fn handle_event(&mut self, event: &GossipEvent, own: HostId, now: Instant) {
        if let GossipEvent::RecordChanged { key } = event
            && [Stances::KIND, EgressSources::KIND, EdgeDefinitions::KIND].contains(&key.kind)
            && key.owner != own
        {
            if key.kind == EgressSources::KIND { &mut self.changed_sources } else { &mut self.changed }
                .insert(key.owner);
            self.refresh_by(now + GATHER);
        }
    }

    fn refresh_by(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Reads the members' records that have changed, and forgets those of hosts that are gone.
    fn read_records(&mut self, gossip: &Gossip, members: &[MemberView], now: Instant) {
        if !self.members.is_empty() {
            let present: BTreeSet<HostId> = members.iter().map(|member| member.host).collect();
            for host in self.members.keys().filter(|host| !present.contains(host)) {
                self.changed.insert(*host);
                self.changed_sources.insert(*host);
            }
        }
        for host in std::mem::take(&mut self.changed) {
            let records = self.members.entry(host).or_default();
            records.stances = gossip.table_of::<Stances>(host);
            records.definitions = gossip.table_of::<EdgeDefinitions>(host);
        }
        if !self.changed_sources.is_empty() && self.sources_due.is_none_or(|due| due <= now) {
            self.sources_due = Some(now + SOURCES_EVERY);
            for host in std::mem::take(&mut self.changed_sources) {
                self.members.entry(host).or_default().sources = gossip.table_of::<EgressSources>(host);
            }
        }
        self.members.retain(|_, records| *records != Records::default());
    }
}

impl Director {
    /// Brings everything about edge addresses up to date. It costs next to nothing in a cluster without any.
    pub(super) fn refresh_edge(&mut self) {
        let (parts, now) = (Arc::clone(&self.parts), Instant::now());
        let (config, view) = (parts.settings.config.load_full(), parts.gossip_view.view.load_full());
        self.edge.read_records(&self.gossip, &view.members, now);
        self.exchange_definitions(&view.members, now);
        let definitions = parts.edge.book.lock().in_force();
        let (mut wanted, rules) = {
            let receiver = parts.kubernetes.receiver.lock();
            let tables = receiver.tables();
            let overlay = [&config.overlay.pool, &config.node.prefixes, &config.services.cidr, tables.service_ranges()];
            let here = Surroundings { name: &config.node.name, overlay: &overlay.concat() };
            let wanted = WantedAddresses::new(tables, &definitions, here);
            let rules = edge::rules(tables.cluster(), &definitions, &wanted);
            (wanted, rules)
        };
        let is_in_use = !wanted.usable.is_empty() || !wanted.problems.is_empty() || !rules.is_empty();
        let was_in_use = self.edge.kernel.is_some();
        self.edge.due = is_in_use.then_some(now + REFRESH_EVERY);
        if let Some(at) = self.edge.sources_due.filter(|_| !self.edge.changed_sources.is_empty()) {
            self.edge.refresh_by(at);
        }
        if !is_in_use && !was_in_use {
            return;
        }

        self.find_obstacles(&mut wanted, &view.members);
        let is_own_container = |address| {
            config.node.prefixes.iter().any(|own| own.contains(address))
                && !parts.host_facts.addresses.contains(&address)
        };
        let public = self.edge.public.next(
            (&definitions, &self.services.table),
            (&mut wanted, &self.edge.blocked),
            is_own_container,
        );
        let before = std::mem::replace(&mut self.edge.public, public);
        self.stale.outdated.snapshot |= before.exposed != self.edge.public.exposed;
        if !before.has_frontends_of(&self.edge.public) {
            self.publish_service_table();
        }

        let in_kernel = Arc::clone(&parts.plumbing.edge_rules().borrow());
        for (_, wanted) in wanted.usable.iter_mut().filter(|(address, _)| !in_kernel.addresses.contains(address)) {
            wanted.obstacle.get_or_insert("its nft rules are not in force on this host");
        }
        let outcomes = self.edge.outcomes.borrow().clone();
        let stances = self.own_stances(&wanted, &outcomes, &view.members);
        let placements = self.placements(&wanted, &stances, (&config.node.name, &view.members));
        let blocked = placements.iter().filter(|(_, it)| it.blocked_by.is_some() && it.announcer.is_none());
        let blocked: BTreeSet<IpAddr> = blocked.map(|(address, _)| *address).collect();
        if blocked != self.edge.blocked {
            self.edge.blocked = blocked;
            self.edge.refresh_by(now + GATHER);
        }
        self.order_elections(&wanted, &placements, &view.members);
        let choice = self.choose_containers(&rules, &config, &view);
        let direct = self.direct_destinations(&rules, &view.members);
        self.edge.kernel =
            is_in_use.then(|| Arc::new(self.edge_rules(&wanted, (&outcomes, &placements), (&rules, &choice), &direct)));
        self.apply_edge_to_host();
        self.apply_egress((&rules, &choice), (&stances, &placements), direct);
        self.prompt_clients(&wanted, &placements, now);
        // Last, so that this host is ready for what members send when they hear of it.
        self.publish_edge(stances, choice.sources(&rules), (&rules, &view.members), now);

        let own = parts.host_facts.id;
        let name_of = |host| {
            if host == own { config.node.name.clone() } else { parts.gossip_view.name_of(host, &parts.peer_table) }
        };
        let (addresses, mut problems) = self.edge.reporting.report((&wanted, &outcomes), &placements, name_of, now);
        problems.extend(edge::ignoring_members(&view.members).filter(|_| !rules.is_empty()));
        let known = parts.problem_board.set(Reporter::Edge, problems.clone());
        for problem in problems.iter().filter(|problem| !known.contains(problem)) {
            parts.events.warn("edge-problem", None, format!("{}: {}", problem.what, problem.why));
        }
        parts.edge.report.store(Arc::new(EdgeReport { addresses, egress: choice.infos(&rules) }));
        self.transmit();
    }

    /// Adds what edge addresses need of the kernel.
    pub(super) fn with_edge(&self, routes: LearnedRoutes) -> LearnedRoutes {
        let is_node = HostKind::in_gossip(&self.gossip) == HostKind::Node;
        let of_node = self.kubernetes.frontends.external_ports();
        let external_ports = match &self.edge.public.entrances {
            None => is_node.then(|| Arc::clone(of_node)),
            Some(entrances) => {
                let mut ports = ExternalPorts { is_plain_host: !is_node, ..ExternalPorts::clone(of_node) };
                ports.service_ranges.extend(self.services.table.ranges());
                ports.entrances.extend(entrances.clone());
                Some(Arc::new(ports))
            }
        };
        LearnedRoutes { external_ports, edge: self.edge.kernel.clone(), ..routes }
    }

    /// Takes in newer definitions and publishes this host's share of them.
    fn exchange_definitions(&mut self, members: &[MemberView], now: Instant) {
        let (state, own, now_ms) = (Arc::clone(&self.parts.edge), self.parts.host_facts.id, unix_ms());
        let mut book = state.book.lock();
        let mut has_changed = false;
        for (host, records) in self.edge.members.iter().filter(|(_, records)| !records.definitions.is_empty()) {
            has_changed |= self.gossip.may_define_services(*host) && book.merge(&records.definitions, now_ms);
        }
        book.expire(now_ms);
        let could_keep = |member: &&MemberView| {
            member.host < own
                && member.state.is_reachable()
                && member.host_record.as_ref().is_some_and(|record| record.features & FEATURE_EDGE != 0)
                && self.gossip.may_define_services(member.host)
        };
        let published = if book.is_empty() || !self.gossip.may_define_services(own) {
            BTreeMap::new()
        } else if self.is_settled(now) && members.iter().filter(could_keep).nth(KEEPERS - 1).is_none() {
            book.all()
        } else {
            book.own()
        };
        drop(book);
        if state.is_unsaved.swap(false, Relaxed) || has_changed {
            tokio::task::spawn_blocking(move || state.save());
        }
        if published != self.edge.own.definitions {
            self.gossip.publish_table::<EdgeDefinitions>(&published, &[], now);
            self.edge.own.definitions = published;
            self.transmit();
        }
    }

    /// Notes where this host must not announce: nowhere while it cannot forward, and not for an address that another member has.
    fn find_obstacles(&mut self, wanted: &mut WantedAddresses, members: &[MemberView]) {
        if self.parts.plumbing.problems().iter().any(|problem| problem.code == ProblemCode::ForwardDropped.name()) {
            let why = "another firewall drops what this host forwards: see `overlayctl status`";
            wanted.usable.values_mut().for_each(|wanted| wanted.obstacle = wanted.obstacle.or(Some(why)));
        }
        let EdgeDriver { owners, members: records, .. } = &mut self.edge;
        // A member whose link is down publishes neither the address nor a stance. One that stands by has given the address up.
        let stands_by =
            |address, host| records.get(host).and_then(|it| it.stances.get(address)) == Some(&Stance::Standby);
        let before = std::mem::take(owners);
        let kept =
            before.iter().filter(|(address, host)| wanted.usable.contains_key(address) && !stands_by(*address, *host));
        owners.extend(kept);
        for member in members {
            // The word of a host that may not announce an address counts only if it has answered there.
            let may_announce = |address: &IpAddr| {
                wanted.usable.get(address).is_some_and(|it| it.hosts.is_empty() || it.hosts.contains(&member.name))
            };
            let told =
                member.host_record.iter().flat_map(|record| &record.endpoints).map(SocketAddr::ip).filter(may_announce);
            let is_behind_nat = !member.lacks(FEATURE_NAT);
            let proven =
                member.validated_source.map(|at| at.ip()).filter(|it| !is_behind_nat && wanted.usable.contains_key(it));
            owners.extend(told.chain(proven).map(|address| (address, member.host)));
        }
        owners.retain(|address, host| {
            self.endpoints.iter().all(|own| own.ip() != *address) && members.iter().any(|member| member.host == *host)
        });
        // Another announcer would take the address away while its owner's link is down.
        for (_, wanted) in wanted.usable.iter_mut().filter(|(address, _)| owners.contains_key(address)) {
            wanted.obstacle.get_or_insert("another member has this address on an interface");
        }
    }

    fn own_stances(
        &self,
        wanted: &WantedAddresses,
        outcomes: &Outcomes,
        members: &[MemberView],
    ) -> BTreeMap<IpAddr, Stance> {
        let term_of = |records: &Records, address| match records.stances.get(&address) {
            Some(Stance::Announcing { term }) => Some(*term),
            _ => None,
        };
        // Only the hosts that may announce it count, or any member could use up the terms.
        let next_term = |address, hosts: &[String]| {
            let allowed = members.iter().filter(|member| hosts.is_empty() || hosts.contains(&member.name));
            let known = allowed.filter_map(|member| term_of(self.edge.members.get(&member.host)?, address)).max();
            known.unwrap_or(0).saturating_add(1)
        };
        let rivals = rivals(outcomes);
        let has_met_rival =
            |address| rivals.get(&address) > self.edge.kernel.as_ref().and_then(|rules| rules.rivals.get(&address));
        let stance = |(&address, outcome): (&IpAddr, &Outcome)| {
            let hosts = &wanted.usable.get(&address).filter(|wanted| wanted.obstacle.is_none())?.hosts;
            let stance = match outcome {
                Outcome::Own | Outcome::OnLink(_, Standing::Announcing { .. }) => Stance::Announcing {
                    term: match term_of(&self.edge.own, address) {
                        // A new term makes the containers' hosts show their connections again.
                        Some(term) if has_met_rival(address) => next_term(address, hosts).max(term.saturating_add(1)),
                        Some(term) => term,
                        None => next_term(address, hosts),
                    },
                },
                Outcome::OnLink(_, Standing::Standby) => Stance::Standby,
                Outcome::OnLink(_, Standing::Blocked(mac)) => Stance::Blocked { by: mac.0 },
                Outcome::Unfit(_) => return None,
            };
            Some((address, stance))
        };
        outcomes.iter().filter_map(stance).collect()
    }

    fn placements(
        &self,
        wanted: &WantedAddresses,
        stances: &BTreeMap<IpAddr, Stance>,
        (name, members): (&str, &[MemberView]),
    ) -> BTreeMap<IpAddr, Placement> {
        let mut candidates = vec![Candidate { host: self.parts.host_facts.id, name, is_reachable: true, stances }];
        for member in members {
            let (host, name, is_reachable) = (member.host, member.name.as_str(), member.state.is_reachable());
            let records = self.edge.members.get(&host);
            candidates.extend(records.map(|it| Candidate { host, name, is_reachable, stances: &it.stances }));
        }
        let addresses: Vec<_> = wanted.usable.iter().map(|(address, it)| (*address, it.hosts.as_slice())).collect();
        plan(&addresses, &candidates)
    }

    fn order_elections(
        &mut self,
        wanted: &WantedAddresses,
        placements: &BTreeMap<IpAddr, Placement>,
        members: &[MemberView],
    ) {
        let (own, byte) = (self.parts.host_facts.id, |count: usize| u8::try_from(count).unwrap_or(u8::MAX));
        let order = |(address, placement): (&IpAddr, &Placement)| {
            let wanted = wanted.usable.get(address).filter(|wanted| wanted.obstacle.is_none())?;
            let is_announcer = placement.announcer == Some(own);
            let ahead = placement.standbys.iter().take_while(|host| **host != own && !is_announcer).count();
            let is_surplus = is_announcer && placement.is_surplus && !wanted.has(Purpose::Egress);
            Some((*address, Order { turn: byte(ahead), is_surplus }))
        };
        let answers = |member: &&MemberView| member.state.is_reachable() && !self.services.lost.contains(&member.host);
        let reach = byte(members.iter().filter(answers).count());
        let orders = Orders { addresses: placements.iter().filter_map(order).collect(), reach };
        if self.edge.neighbours.take_if(|it| orders.addresses.is_empty() || !it.is_running()).is_some() {
            self.edge.outcomes.send_replace(Outcomes::new());
        }
        if self.edge.neighbours.is_none() && !orders.addresses.is_empty() {
            let mark = self.parts.settings.config.load().plumbing.mark_socket;
            let started = Neighbours::start(own, mark, self.edge.outcomes.clone());
            let failed = |error: &_| tracing::warn!(cause = %error, "this host cannot announce edge addresses yet");
            self.edge.neighbours = started.inspect_err(failed).ok();
        }
        if let Some(neighbours) = &self.edge.neighbours {
            neighbours.order(orders);
        }
    }

    fn choose_containers(&self, rules: &[Rule], config: &Config, view: &View) -> Choice {
        let tables = self.parts.kubernetes.policies.borrow().tables.clone();
        let mut choice = Choice::new(rules, &self.labels_published, self.gates.own_pods().zip(tables.as_deref()));
        for (host, records) in &self.edge.members {
            for (container, uses) in &records.sources {
                if view.rib.owner(*container) == Some(Owner::Member(*host)) {
                    choice.add_other(rules, &config.node.name, (*container, uses));
                }
            }
        }
        choice
    }

    /// The addresses of the cluster's hosts. Only a gateway's own word counts, or any member could exempt a destination from the rules.
    fn direct_destinations(&self, rules: &[Rule], members: &[MemberView]) -> BTreeSet<IpAddr> {
        if rules.is_empty() {
            return BTreeSet::new();
        }
        let gateways = members.iter().filter(|member| is_gateway(rules, member));
        let told = gateways.flat_map(|member| &member.host_record).flat_map(|record| record.endpoints.iter().copied());
        let of_members = members.iter().filter_map(|member| member.validated_source).chain(told).map(|at| at.ip());
        of_members.chain(self.parts.plumbing.openings().borrow().addresses.clone()).collect()
    }

    fn edge_rules(
        &self,
        wanted: &WantedAddresses,
        (outcomes, placements): (&Outcomes, &BTreeMap<IpAddr, Placement>),
        (rules, choice): (&[Rule], &Choice),
        direct: &BTreeSet<IpAddr>,
    ) -> EdgeRules {
        let translations = edge::kernel_rules(rules, choice, &self.parts.settings.config.load().node.name);
        let announcer = |address: &IpAddr| placements.get(address).and_then(|placement| placement.announcer);
        let is_elsewhere = |address: &IpAddr| announcer(address).is_some_and(|host| host != self.parts.host_facts.id);
        let local = &self.parts.packet_path.shared.snapshot.load().tables.local;
        let behind = local.announced.iter().copied().filter(|prefix| !prefix.is_default_route());
        let direct = direct.iter().copied().map(Prefix::host).chain(behind);
        EdgeRules {
            addresses: wanted.usable.keys().copied().collect(),
            elsewhere: translations.iter().map(|it| it.address).filter(is_elsewhere).collect(),
            direct: if translations.is_empty() { Vec::new() } else { direct.collect() },
            rivals: rivals(outcomes),
            translations,
        }
    }

    fn apply_edge_to_host(&mut self) {
        // Without a desired state, the plumbing was behind and a rebuild is on its way.
        let Some(desired) = &self.desired else { return };
        let routes = self.with_edge(desired.routes.clone());
        if routes != desired.routes && self.host_policy_taken {
            self.apply_to_host(routes, desired.host_policy.as_ref().clone());
        }
    }

    /// Gives the packet path its table. A container leaves here only once the kernel would give it the address.
    fn apply_egress(
        &mut self,
        (rules, choice): (&[Rule], &Choice),
        (stances, placements): (&BTreeMap<IpAddr, Stance>, &BTreeMap<IpAddr, Placement>),
        direct: BTreeSet<IpAddr>,
    ) {
        let (parts, in_kernel) = (&self.parts, Arc::clone(&self.parts.plumbing.edge_rules().borrow()));
        let gateway = |container, address, exit: &Exit| {
            if let Some(Stance::Announcing { .. }) = stances.get(&address) {
                return if in_kernel.translates(container, address, exit) { Gateway::Here } else { Gateway::Missing };
            }
            let announcer = placements.get(&address).and_then(|placement| placement.announcer);
            let peer = announcer.and_then(|host| parts.peer_table.find_peer(&PeerKind::Member(host)));
            peer.map_or(Gateway::Missing, |peer| Gateway::Peer(peer.index))
        };
        let mut table = EgressTable { direct, ..edge::table(rules, choice, gateway) };
        if let Some(unchosen) = &mut table.unchosen {
            // The addresses that stand for the clients of services.
            let own = &parts.settings.config.load().node.prefixes;
            unchosen.extend(own.iter().flat_map(|prefix| [prefix.nth(2), prefix.nth(3)]).flatten());
        }
        if table != self.edge.table {
            let mut snapshot = Snapshot::clone(&parts.packet_path.shared.snapshot.load());
            if table.chosen != self.edge.table.chosen {
                snapshot.tables.revision = parts.packet_path.next_revision();
            }
            snapshot.tables.egress = table.clone();
            parts.packet_path.apply(snapshot);
            self.edge.table = table;
        }
    }

    /// After a change of gateway, makes this host's containers show their connections to the new one.
    fn prompt_clients(&mut self, wanted: &WantedAddresses, placements: &BTreeMap<IpAddr, Placement>, now: Instant) {
        let EdgeDriver { gateways, prompts, table, .. } = &mut self.edge;
        gateways.retain(|address, _| placements.contains_key(address));
        for (address, placement) in placements {
            let is_egress = wanted.usable.get(address).is_some_and(|it| it.has(Purpose::Egress));
            if let Some(host) = placement.announcer.filter(|_| is_egress)
                && gateways.insert(*address, (host, placement.term)) != Some((host, placement.term))
            {
                prompts.insert(*address, (PROMPT_ROUNDS, now));
            }
        }
        let due: BTreeSet<IpAddr> = prompts.iter().filter(|(_, (_, at))| *at <= now).map(|(it, _)| *it).collect();
        for address in &due {
            prompts.entry(*address).and_modify(|it| *it = (it.0 - 1, now + REFRESH_EVERY));
        }
        prompts.retain(|_, (rounds, _)| *rounds > 0);
        if due.is_empty() || table.chosen.is_empty() {
            return;
        }
        let path = &self.parts.packet_path;
        let tables = &path.shared.snapshot.load().tables;
        let is_meant = |client, server| {
            table.way_out(client, server).is_some_and(|way| due.contains(&way.address))
                && tables.is_own_container(client)
                && tables.is_outside(server)
        };
        path.workers.deliver(path.conntrack.prompts(is_meant, MAX_PROMPTS, now));
    }

    fn publish_edge(
        &mut self,
        stances: BTreeMap<IpAddr, Stance>,
        sources: Sources,
        (rules, members): (&[Rule], &[MemberView]),
        now: Instant,
    ) {
        if sources != self.edge.own.sources {
            let gateways: Vec<HostId> = members.iter().filter(|it| is_gateway(rules, it)).map(|it| it.host).collect();
            self.gossip.publish_table::<EgressSources>(&sources, &gateways, now);
            self.edge.own.sources = sources;
        }
        if stances == self.edge.own.stances {
            return;
        }
        let announced = |stances: &BTreeMap<IpAddr, Stance>| -> BTreeSet<IpAddr> {
            stances.iter().filter(|(_, it)| matches!(it, Stance::Announcing { .. })).map(|(it, _)| *it).collect()
        };
        let (before, after) = (announced(&self.edge.own.stances), announced(&stances));
        for address in after.difference(&before) {
            self.parts.edge.takeovers.fetch_add(1, Relaxed);
            self.parts.events.info("address-announced", Some(&address.to_string()), "this host answers for it");
        }
        for address in before.difference(&after) {
            self.parts.events.info(
                "address-released",
                Some(&address.to_string()),
                "this host no longer answers for it",
            );
        }
        let uses =
            |records: &Records| records.sources.values().flatten().any(|it| after.contains(it) && !before.contains(it));
        let waiting: Vec<HostId> = self.edge.members.iter().filter(|(_, it)| uses(it)).map(|(host, _)| *host).collect();
        self.gossip.publish_table::<Stances>(&stances, &waiting, now);
        self.edge.own.stances = stances;
    }
}

/// For each address that this host announces and has met a rival for, how often it has.
fn rivals(outcomes: &Outcomes) -> BTreeMap<IpAddr, u32> {
    let count = |(address, outcome): (&IpAddr, &Outcome)| match outcome {
        Outcome::OnLink(_, Standing::Announcing { rivals }) if *rivals > 0 => Some((*address, *rivals)),
        _ => None,
    };
    outcomes.iter().filter_map(count).collect()
}

fn is_gateway(rules: &[Rule], member: &MemberView) -> bool {
    rules.iter().any(|rule| rule.gateways().contains(&member.name))
}
