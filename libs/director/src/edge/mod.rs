//! Edge addresses in the director: public and egress addresses, each of which one elected host announces on its LAN.
//!
//! One step gathers definitions, records and the outcomes of the elections, and tells the threads of
//! the elections, the packet path, the kernel and the members what follows from them.

mod desired;
mod egress;
mod public;
mod report;
mod review;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::EdgeReport;
use overlay_dataplane::egress::{EgressGateway, EgressTable};
use overlay_plumbing::tables::edge::EdgeRules;
use overlay_routing::gossip::{Gossip, GossipEvent, MemberView};
use overlay_routing::ownership::PrefixOwner;
use overlay_services::edge::{AnnouncerStatus, EdgeCandidate, EdgePlacement, plan};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose, EdgeRole, EgressSpec};
use overlay_wire::gossip::body::FEATURE_NAT;
use overlay_wire::gossip::edge::{EdgeRoles, EgressSources, PublishedTable as _};
use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Serialize};

use self::desired::{DesiredAddresses, EdgeContext};
use self::egress::{ActiveEgressRule, EgressByContainer, EgressSelection};
use self::public::PublicPorts;
use self::report::EdgeReporter;
pub use self::review::EdgeReviewer;
use crate::elections::{ElectionOrder, ElectionOrders, ElectionOutcome, ElectionOutcomes};
use crate::pod_policy::OwnPodAddresses;
use crate::services::CatalogueManager;
use crate::step_context::StepContext;
use crate::view::announced_in_use;
use crate::{ClusterView, DirectorStep};
use overlay_definitions::stored::ParsedDefinitions;

/// Records that arrive within this time are taken together.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// How often members' lists of containers are read at most, because each change costs a gateway a run of `nft`.
const SOURCES_INTERVAL: Duration = Duration::from_millis(250);
/// How often everything is looked at while there are edge addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often clients are prompted after a change of gateway.
const PROMPT_ROUNDS: u8 = 2;

/// A host's records about edge addresses.
#[derive(Debug, Default, PartialEq)]
struct EdgeRecords {
    stances: BTreeMap<IpAddr, EdgeRole>,
    sources: EgressByContainer,
}

/// The decisions of one refresh.
struct EdgePlan {
    desired: DesiredAddresses,
    rules: Vec<ActiveEgressRule>,
    roles: BTreeMap<IpAddr, EdgeRole>,
    placements: BTreeMap<IpAddr, EdgePlacement>,
    selection: EgressSelection,
    direct: BTreeSet<IpAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedEdge {
    stances: BTreeMap<IpAddr, EdgeRole>,
    rivals: BTreeMap<IpAddr, u32>,
    owners: BTreeMap<IpAddr, [u8; 16]>,
    blocked: BTreeSet<IpAddr>,
}

#[derive(Debug, Default)]
pub(crate) struct EdgeManager {
    pub(crate) public: PublicPorts,
    pub(crate) table: EgressTable,
    /// `None` while the cluster has no edge addresses.
    pub(crate) kernel: Option<Arc<EdgeRules>>,
    /// Whether the next refresh follows a predecessor, and so has to read and publish every record.
    is_loaded: bool,
    /// How often this host had seen a conflicting announcer of each address at the last refresh.
    rivals: BTreeMap<IpAddr, u32>,
    definitions: ParsedDefinitions<EdgeDefinition>,
    own: EdgeRecords,
    members: BTreeMap<HostId, EdgeRecords>,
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
    reporting: EdgeReporter,
}

impl EdgeManager {
    pub(crate) fn handle_event(&mut self, event: &GossipEvent, context: &mut StepContext<'_>) {
        if matches!(event, GossipEvent::DefinitionsChanged) {
            let has_changed = self.definitions.is_outdated(context.gossip.definitions());
            context.scheduler.mark_if(has_changed, DirectorStep::Edge);
        }
        if let GossipEvent::RecordChanged { key } = event
            && [EdgeRoles::KIND, EgressSources::KIND].contains(&key.kind)
            && key.owner != context.gossip.host_id()
        {
            if key.kind == EgressSources::KIND { &mut self.changed_sources } else { &mut self.changed }
                .insert(key.owner);
            context.scheduler.mark_at(DirectorStep::Edge, context.now + DEBOUNCE);
        }
    }

    pub(crate) fn save(&self) -> SavedEdge {
        let owners = self.owners.iter().map(|(address, host)| (*address, host.0)).collect();
        SavedEdge {
            stances: self.own.stances.clone(),
            rivals: self.rivals.clone(),
            owners,
            blocked: self.blocked.clone(),
        }
    }

    pub(crate) fn load(saved: SavedEdge) -> Self {
        let SavedEdge { stances, rivals, owners, blocked } = saved;
        let owners = owners.into_iter().map(|(address, host)| (address, HostId(host))).collect();
        Self {
            is_loaded: true,
            own: EdgeRecords { stances, ..EdgeRecords::default() },
            rivals,
            owners,
            blocked,
            ..Self::default()
        }
    }

    /// Reads the members' records that have changed, and forgets those of hosts that are gone.
    fn read_records(&mut self, gossip: &Gossip, members: &[MemberView], now: Instant) {
        if self.is_loaded {
            self.changed.extend(members.iter().map(|member| member.host));
            self.changed_sources.clone_from(&self.changed);
        }
        if !self.members.is_empty() {
            let present: BTreeSet<HostId> = members.iter().map(|member| member.host).collect();
            for host in self.members.keys().filter(|host| !present.contains(host)) {
                self.changed.insert(*host);
                self.changed_sources.insert(*host);
            }
        }
        for host in std::mem::take(&mut self.changed) {
            let records = self.members.entry(host).or_default();
            records.stances = gossip.table_of::<EdgeRoles>(host);
        }
        if !self.changed_sources.is_empty() && self.sources_due.is_none_or(|due| due <= now) {
            self.sources_due = Some(now + SOURCES_INTERVAL);
            for host in std::mem::take(&mut self.changed_sources) {
                self.members.entry(host).or_default().sources = gossip.table_of::<EgressSources>(host);
            }
        }
        self.members.retain(|_, records| *records != EdgeRecords::default());
    }

    /// Brings everything about edge addresses up to date. It costs next to nothing in a cluster without any.
    pub(crate) fn refresh(
        &mut self,
        context: &mut StepContext<'_>,
        view: &ClusterView,
        services: &CatalogueManager,
        pods: Option<&OwnPodAddresses>,
    ) {
        // A public address must not come into force before its service's definition, which may close ports.
        if services.definitions.is_outdated(context.gossip.definitions()) {
            return context.scheduler.mark(&[DirectorStep::Catalogue, DirectorStep::Edge]);
        }

        let config = &context.host_info.config;
        let inputs = context.inputs;
        let members = &*view.listed_members();
        let own_name = view.listed_name(&config.node.name);
        self.read_records(context.gossip, members, context.now);
        if let Some(at) = self.sources_due.filter(|_| !self.changed_sources.is_empty()) {
            context.scheduler.mark_at(DirectorStep::Edge, at);
        }
        self.definitions.refresh(context.gossip.definitions(), context.unix_ms);
        let definitions = self.active_definitions(services);
        let (mut desired, rules) = {
            let receiver = context.host.kubernetes().lock();
            let tables = receiver.tables();
            let overlay = [&config.overlay.pool, &config.node.prefixes, &config.services.cidr, tables.service_ranges()];
            let here = EdgeContext { name: &own_name, overlay: &overlay.concat() };
            let mut desired =
                DesiredAddresses { blocked: self.blocked.clone(), ..DesiredAddresses::new(tables, &definitions, here) };
            inputs.proxies.public.iter().for_each(|proxy| desired.insert_proxy(proxy, here));
            let rules = egress::rules(tables.cluster(), &definitions, &desired);
            (desired, rules)
        };
        desired.problems.extend(self.definitions.problem(ProblemCode::AddressInvalid));
        let is_in_use = !desired.usable.is_empty() || !desired.problems.is_empty() || !rules.is_empty();
        if is_in_use {
            context.scheduler.mark_at(DirectorStep::Edge, context.now + REFRESH_INTERVAL);
        } else if self.kernel.is_none() && !self.is_loaded {
            return;
        }

        self.find_blockers(context, &mut desired, members);
        let is_own_container = |address| {
            config.node.prefixes.iter().any(|own| own.contains(address))
                && !context.host_info.addresses.contains(&address)
        };
        let mut public = self.public.next(&definitions, &services.table, &mut desired, is_own_container);
        inputs
            .proxies
            .public
            .iter()
            .for_each(|proxy| public.add_proxy(proxy, &context.host_info.addresses, &mut desired));
        if public.exposed != self.public.exposed {
            context.scheduler.defer(DirectorStep::Routes);
        }
        context.scheduler.mark_if(!self.public.has_frontends_of(&public), DirectorStep::ServiceTable);
        context.scheduler.mark_if(public.external_ports != self.public.external_ports, DirectorStep::Plumbing);
        self.public = public;

        for (_, desired) in desired.usable.iter_mut().filter(|(it, _)| !inputs.edge_rules.addresses.contains(it)) {
            desired.blocker.get_or_insert("its nft rules are not active on this host");
        }
        let roles = self.own_roles(&desired, &inputs.elections, members);
        self.rivals = conflicts(&inputs.elections);
        let placements = self.placements(context.gossip.host_id(), &own_name, &desired, &roles, members);
        let blocked = placements.iter().filter(|(_, it)| it.blocked_by.is_some() && it.announcer.is_none());
        self.blocked = blocked.map(|(address, _)| *address).collect();
        if self.blocked != desired.blocked {
            context.scheduler.mark_at(DirectorStep::Edge, context.now + DEBOUNCE);
        }
        let selection = self.choose_containers(context, &rules, view, pods);
        let plan = EdgePlan {
            direct: direct_destinations(context, &rules, members),
            desired,
            rules,
            roles,
            placements,
            selection,
        };

        let reach = members.iter().filter(|it| it.state.is_reachable() && !services.lost.contains(&it.host)).count();
        context.out.elections = Some(plan.orders(context.gossip.host_id(), reach));
        let (kernel, table) =
            (is_in_use.then(|| Arc::new(plan.kernel_rules(context, view))), plan.egress_table(context));
        context.scheduler.mark_if(kernel != self.kernel, DirectorStep::Plumbing);
        context.scheduler.mark_if(table != self.table, DirectorStep::Snapshot);
        (self.kernel, self.table) = (kernel, table);
        self.prompt_clients(context, &plan);
        self.report(context, &plan, view);
        self.publish(context, plan, members);
        self.is_loaded = false;
    }

    fn report(&mut self, context: &mut StepContext<'_>, plan: &EdgePlan, view: &ClusterView) {
        let (own, name) = (context.gossip.host_id(), &context.host_info.config.node.name);
        let name_of = |host| if host == own { name.clone() } else { view.name_of(host, context.host.peers()) };
        let (addresses, problems) = self.reporting.report(plan, &context.inputs.elections, name_of, context.now);
        context.out.edge = Some((EdgeReport { addresses, egress: plan.selection.infos(&plan.rules) }, problems));
    }

    /// Returns the definitions with their names, the oldest first.
    ///
    /// A service whose definition is unreadable gets no public address here, because that would open its instances' own ports.
    fn active_definitions(&self, services: &CatalogueManager) -> Vec<(String, EdgeDefinition)> {
        let is_unreadable = |service: &str| {
            services.definitions.unreadable.contains_key(&DefinitionId::new(DefinitionKind::SERVICE, service))
        };

        let mut versions: Vec<_> = self.definitions.versions.iter().collect();
        versions.retain(|(key, version)| {
            version.timed.definition.is_some() && (key.kind == DefinitionKind::EGRESS || !is_unreadable(&key.name))
        });
        versions.sort_by_key(|(_, version)| version.timed.at_ms);
        versions
            .into_iter()
            .filter_map(|(key, version)| Some((key.name.clone(), version.timed.definition.clone()?)))
            .collect()
    }

    /// Notes where this host must not announce: nowhere while it cannot forward, and not for an address that another member has.
    fn find_blockers(&mut self, context: &StepContext<'_>, desired: &mut DesiredAddresses, members: &[MemberView]) {
        if context.host.drops_forwarded() {
            let why = "another firewall drops what this host forwards: see `overlayctl status`";
            desired.usable.values_mut().for_each(|desired| desired.blocker = desired.blocker.or(Some(why)));
        }
        let Self { owners, members: records, .. } = self;
        // A member whose link is down publishes neither the address nor an edge role. One that stands by has given the address up.
        let stands_by =
            |address, host| records.get(host).and_then(|it| it.stances.get(address)) == Some(&EdgeRole::Standby);
        let before = std::mem::take(owners);
        let kept =
            before.iter().filter(|(address, host)| desired.usable.contains_key(address) && !stands_by(*address, *host));
        owners.extend(kept);
        for member in members {
            // The word of a host that may not announce an address counts only if it has answered there.
            let may_announce = |address: &IpAddr| {
                desired.usable.get(address).is_some_and(|it| it.hosts.is_empty() || it.hosts.contains(&member.name))
            };
            let told =
                member.host_record.iter().flat_map(|record| &record.endpoints).map(SocketAddr::ip).filter(may_announce);
            let is_behind_nat = !member.lacks(FEATURE_NAT);
            let proven = member
                .validated_source
                .map(|at| at.ip())
                .filter(|it| !is_behind_nat && desired.usable.contains_key(it));
            owners.extend(told.chain(proven).map(|address| (address, member.host)));
        }
        owners.retain(|address, host| {
            context.inputs.endpoints.iter().all(|own| own.ip() != *address)
                && members.iter().any(|member| member.host == *host)
        });
        // Another announcer would take the address away while its owner's link is down.
        for (_, desired) in desired.usable.iter_mut().filter(|(address, _)| owners.contains_key(address)) {
            desired.blocker.get_or_insert("another member has this address on an interface");
        }
    }

    fn own_roles(
        &self,
        desired: &DesiredAddresses,
        outcomes: &ElectionOutcomes,
        members: &[MemberView],
    ) -> BTreeMap<IpAddr, EdgeRole> {
        let term_of = |records: &EdgeRecords, address| match records.stances.get(&address) {
            Some(EdgeRole::Announcing { term }) => Some(*term),
            _ => None,
        };
        // Only the hosts that may announce it count, or any member could use up the terms.
        let next_term = |address, hosts: &[String]| {
            let allowed = members.iter().filter(|member| hosts.is_empty() || hosts.contains(&member.name));
            let known = allowed.filter_map(|member| term_of(self.members.get(&member.host)?, address)).max();
            known.unwrap_or(0).saturating_add(1)
        };
        let conflicts = conflicts(outcomes);
        let has_new_conflict = |address| conflicts.get(&address) > self.rivals.get(&address);
        let role = |(&address, outcome): (&IpAddr, &ElectionOutcome)| {
            let hosts = &desired.usable.get(&address).filter(|desired| desired.blocker.is_none())?.hosts;
            let role = match outcome {
                ElectionOutcome::Own | ElectionOutcome::OnLink(_, AnnouncerStatus::Announcing { .. }) => {
                    EdgeRole::Announcing {
                        term: match term_of(&self.own, address) {
                            // A new term makes the containers' hosts show their connections again.
                            Some(term) if has_new_conflict(address) => {
                                next_term(address, hosts).max(term.saturating_add(1))
                            }
                            Some(term) => term,
                            None => next_term(address, hosts),
                        },
                    }
                }
                ElectionOutcome::OnLink(_, AnnouncerStatus::Standby) => EdgeRole::Standby,
                ElectionOutcome::OnLink(_, AnnouncerStatus::Blocked(mac)) => EdgeRole::Blocked { by: mac.0 },
                ElectionOutcome::Unfit(_) => return None,
            };
            Some((address, role))
        };
        outcomes.iter().filter_map(role).collect()
    }

    fn placements(
        &self,
        host: HostId,
        name: &str,
        desired: &DesiredAddresses,
        stances: &BTreeMap<IpAddr, EdgeRole>,
        members: &[MemberView],
    ) -> BTreeMap<IpAddr, EdgePlacement> {
        let mut candidates = vec![EdgeCandidate { host, name, is_reachable: true, stances }];
        for member in members {
            let (host, name, is_reachable) = (member.host, member.name.as_str(), member.state.is_reachable());
            let records = self.members.get(&host);
            candidates.extend(records.map(|it| EdgeCandidate { host, name, is_reachable, stances: &it.stances }));
        }
        let addresses: Vec<_> = desired.usable.iter().map(|(address, it)| (*address, it.hosts.as_slice())).collect();
        plan(&addresses, &candidates)
    }

    fn choose_containers(
        &self,
        context: &StepContext<'_>,
        rules: &[ActiveEgressRule],
        view: &ClusterView,
        pods: Option<&OwnPodAddresses>,
    ) -> EgressSelection {
        let mut selection =
            EgressSelection::new(rules, &context.inputs.labels, pods.zip(context.inputs.policies.tables.as_deref()));
        let own_name = view.listed_name(&context.host_info.config.node.name);
        for (host, records) in &self.members {
            for (container, uses) in &records.sources {
                if view.rib.owner(*container) == Some(PrefixOwner::Member(*host)) {
                    selection.add_other(rules, &own_name, *container, uses);
                }
            }
        }
        selection
    }

    /// After a change of gateway, makes this host's containers show their connections to the new one.
    fn prompt_clients(&mut self, context: &mut StepContext<'_>, plan: &EdgePlan) {
        let (EdgePlan { desired, placements, .. }, now) = (plan, context.now);
        let Self { gateways, prompts, table, .. } = self;
        gateways.retain(|address, _| placements.contains_key(address));
        for (address, placement) in placements {
            let is_egress = desired.usable.get(address).is_some_and(|it| it.has_purpose(EdgePurpose::Egress));
            if let Some(host) = placement.announcer.filter(|_| is_egress)
                && gateways.insert(*address, (host, placement.term)) != Some((host, placement.term))
            {
                prompts.insert(*address, (PROMPT_ROUNDS, now));
            }
        }
        let due: BTreeSet<IpAddr> = prompts.iter().filter(|(_, (_, at))| *at <= now).map(|(it, _)| *it).collect();
        for address in &due {
            prompts.entry(*address).and_modify(|it| *it = (it.0 - 1, now + REFRESH_INTERVAL));
        }
        prompts.retain(|_, (rounds, _)| *rounds > 0);
        context.out.prompts.extend(due.into_iter().filter(|_| !table.chosen.is_empty()));
    }

    fn publish(&mut self, context: &mut StepContext<'_>, plan: EdgePlan, members: &[MemberView]) {
        let (sources, roles, rules, now) = (plan.selection.sources(&plan.rules), plan.roles, &plan.rules, context.now);
        if self.is_loaded || sources != self.own.sources {
            let gateways: Vec<HostId> = members.iter().filter(|it| is_gateway(rules, it)).map(|it| it.host).collect();
            context.gossip.publish_table::<EgressSources>(&sources, &gateways, now);
            self.own.sources = sources;
        }
        if !self.is_loaded && roles == self.own.stances {
            return;
        }
        let announced = |roles: &BTreeMap<IpAddr, EdgeRole>| -> BTreeSet<IpAddr> {
            roles.iter().filter(|(_, it)| matches!(it, EdgeRole::Announcing { .. })).map(|(it, _)| *it).collect()
        };
        let (before, after) = (announced(&self.own.stances), announced(&roles));
        for address in after.difference(&before) {
            context.out.takeovers += 1;
            context.out.info("address-announced", Some(&address.to_string()), "this host answers for it");
        }
        for address in before.difference(&after) {
            context.out.info("address-released", Some(&address.to_string()), "this host no longer answers for it");
        }
        let uses = |records: &EdgeRecords| {
            records.sources.values().flatten().any(|it| after.contains(it) && !before.contains(it))
        };
        let waiting: Vec<HostId> = self.members.iter().filter(|(_, it)| uses(it)).map(|(host, _)| *host).collect();
        context.gossip.publish_table::<EdgeRoles>(&roles, &waiting, now);
        self.own.stances = roles;
    }
}

impl EdgePlan {
    fn orders(&self, own: HostId, reach: usize) -> ElectionOrders {
        let byte = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
        let order = |(address, placement): (&IpAddr, &EdgePlacement)| {
            let desired = self.desired.usable.get(address).filter(|desired| desired.blocker.is_none())?;
            let is_announcer = placement.announcer == Some(own);
            let ahead = placement.standbys.iter().take_while(|host| **host != own && !is_announcer).count();
            let is_surplus = is_announcer && placement.is_surplus && !desired.has_purpose(EdgePurpose::Egress);
            Some((*address, ElectionOrder { turn: byte(ahead), is_surplus }))
        };
        ElectionOrders { addresses: self.placements.iter().filter_map(order).collect(), reach: byte(reach) }
    }

    fn announcer(&self, address: IpAddr) -> Option<HostId> {
        self.placements.get(&address)?.announcer
    }

    fn kernel_rules(&self, context: &StepContext<'_>, view: &ClusterView) -> EdgeRules {
        let translations =
            egress::kernel_rules(&self.rules, &self.selection, &view.listed_name(&context.host_info.config.node.name));
        let is_elsewhere = |address: &IpAddr| self.announcer(*address).is_some_and(|it| it != context.gossip.host_id());
        let behind = announced_in_use(&view.rib).into_iter().chain(view.gateways.translated.iter().copied());
        let direct = self.direct.iter().copied().map(Prefix::host).chain(behind.filter(|it| !it.is_default_route()));
        EdgeRules {
            addresses: self.desired.usable.keys().copied().collect(),
            elsewhere: translations.iter().map(|it| it.address).filter(is_elsewhere).collect(),
            direct: if translations.is_empty() { Vec::new() } else { direct.collect() },
            rivals: conflicts(&context.inputs.elections),
            translations,
        }
    }

    /// The packet path's table. A container leaves here only once the kernel would give it the address.
    fn egress_table(&self, context: &StepContext<'_>) -> EgressTable {
        let in_kernel = &context.inputs.edge_rules;
        let gateway = |container, address, exit: &EgressSpec| {
            if let Some(EdgeRole::Announcing { .. }) = self.roles.get(&address) {
                return if in_kernel.translates(container, address, exit) {
                    EgressGateway::Here
                } else {
                    EgressGateway::Missing
                };
            }
            let peer = self.announcer(address).and_then(|host| context.host.peers().member(host));
            peer.map_or(EgressGateway::Missing, |peer| EgressGateway::Peer(peer.index))
        };
        let mut table =
            EgressTable { direct: self.direct.clone(), ..egress::table(&self.rules, &self.selection, gateway) };
        if let Some(unchosen) = &mut table.unchosen {
            // The addresses that stand for the clients of services.
            unchosen
                .extend(context.host_info.config.node.prefixes.iter().flat_map(|it| [it.nth(2), it.nth(3)]).flatten());
        }
        table
    }
}

/// The addresses of the cluster's hosts. Only a gateway's own word counts, or any member could exempt a destination from the rules.
fn direct_destinations(
    context: &StepContext<'_>,
    rules: &[ActiveEgressRule],
    members: &[MemberView],
) -> BTreeSet<IpAddr> {
    if rules.is_empty() {
        return BTreeSet::new();
    }
    let gateways = members.iter().filter(|member| is_gateway(rules, member));
    let told = gateways.flat_map(|member| &member.host_record).flat_map(|record| record.endpoints.iter().copied());
    let of_members = members.iter().filter_map(|member| member.validated_source).chain(told).map(|at| at.ip());
    of_members.chain(context.inputs.openings.addresses.clone()).collect()
}

/// For each address that this host announces and has seen a conflict over, how often it has.
fn conflicts(outcomes: &ElectionOutcomes) -> BTreeMap<IpAddr, u32> {
    let count = |(address, outcome): (&IpAddr, &ElectionOutcome)| match outcome {
        ElectionOutcome::OnLink(_, AnnouncerStatus::Announcing { rivals }) if *rivals > 0 => Some((*address, *rivals)),
        _ => None,
    };
    outcomes.iter().filter_map(count).collect()
}

fn is_gateway(rules: &[ActiveEgressRule], member: &MemberView) -> bool {
    rules.iter().any(|rule| rule.gateways().contains(&member.name))
}
