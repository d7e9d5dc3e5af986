//! Services: publishes those of this host, merges them with the members' into the catalogue, and builds their frontends.

mod configured;
mod export;
mod problems;
mod review;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_control::ProblemCode;
use overlay_dataplane::service::ServiceTable;
use overlay_forwarder::probe::DataPathState;
use overlay_routing::definitions::DefinitionEntry;
use overlay_routing::gossip::{DownReason, GossipEvent, IndirectPath, MemberView, ungranted_name};
use overlay_services::assembly::{CatalogueAssembler, CatalogueInput, HostServices, MemberServices, SavedAssembler};
use overlay_services::catalogue::{HostDistance, ServiceAuthor, StoredService};
use overlay_services::{Catalogue, IndexedCatalogue};
use overlay_wire::gossip::HostZone;
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::gossip::{NetworkMode, RecordKind};
use overlay_wire::policy::{PolicySet, Selector};
use overlay_wire::service::{Instance, LocalityMode, ServiceDefinition};
use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Serialize};

pub use self::export::{configured_services, exported_services};
pub use self::review::review_services;
use self::table::{SavedBackend, TableBuilder, TableInput};
use crate::kubernetes::KubernetesManager;
use crate::step_context::StepContext;
use crate::{DirectorHost, DirectorStep, host_addresses};
use overlay_definitions::stored::ParsedDefinitions;

/// Changes within this time are taken together.
pub(crate) const DEBOUNCE: Duration = Duration::from_millis(20);
/// How long a member that has announced its stop is expected back. Its containers go on running during a restart.
const RESTART_TIME: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(crate) struct CatalogueManager {
    assembler: CatalogueAssembler,
    pub(crate) definitions: ParsedDefinitions<ServiceDefinition>,
    pub(crate) watched: IndexedCatalogue,
    /// The ports at which programs of the host itself serve instances.
    pub(crate) served: BTreeSet<SocketAddr>,
    /// The blocks of this host whose containers are neighbours on a bridge.
    pub(crate) bridged: Vec<Prefix>,
    tables: TableBuilder,
    /// The table of the overlay's own services, without those of Kubernetes.
    pub(crate) table: ServiceTable,
    /// The members that have just announced their stop.
    restarting: BTreeSet<String>,
    /// The members whose data path is lost.
    pub(crate) lost: BTreeSet<HostId>,
    distances: BTreeMap<HostId, HostDistance>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedServices {
    assembler: SavedAssembler,
    backends: Vec<SavedBackend>,
    lost: Vec<[u8; 16]>,
}

impl CatalogueManager {
    pub(crate) fn new(watched: IndexedCatalogue) -> Self {
        Self { watched, ..Self::default() }
    }

    pub(crate) fn handle_event(&self, event: &GossipEvent, context: &mut StepContext<'_>) {
        if matches!(event, GossipEvent::DefinitionsChanged) {
            let has_changed = self.definitions.is_outdated(context.gossip.definitions());
            context.scheduler.mark_if(has_changed, DirectorStep::Catalogue);
        }
        if affects_catalogue(event) || matches!(event, GossipEvent::PathChanged { .. }) {
            context.scheduler.mark_at(DirectorStep::Catalogue, context.now + DEBOUNCE);
        }
    }

    /// Notes a member's round trip. Returns whether the catalogue depends on the change.
    pub(crate) fn record_round_trip(&mut self, host: HostId, round_trip: Duration) -> bool {
        let distance = HostDistance::measured(round_trip, self.distances.get(&host).copied());
        self.distances.insert(host, distance) != Some(distance) && prefers_near(&self.watched.catalogue)
    }

    pub(crate) fn assemble(
        &mut self,
        context: &mut StepContext<'_>,
        kubernetes: &mut KubernetesManager,
        policy: &PolicySet,
    ) {
        let (config, now, members) = (&context.host_info.config, context.now, context.gossip.members());
        let known: BTreeSet<HostId> = members.iter().map(|member| member.host).collect();
        self.lost.retain(|host| known.contains(host));
        self.distances.retain(|host, _| known.contains(host));
        let restarting = || members.iter().filter(|member| is_restarting(member, now));
        let before = replace(&mut self.restarting, restarting().map(|member| member.name.clone()).collect());
        context.scheduler.mark_if(before != self.restarting, DirectorStep::Zone);
        kubernetes.update_gateways(context, &members, &self.lost);
        kubernetes.update_down_members(context, &members, &self.lost);
        let (ranges, has_heard_members) = (kubernetes.free_ranges(config), context.has_heard_members());

        let configured = configured::import(context);
        self.definitions.refresh(context.gossip.definitions(), context.unix_ms);
        context.gossip.publish_zone(&own_zone(config), now);

        let input = CatalogueInput {
            own: own_services(context, configured),
            members: member_services(context, &members),
            ranges: &ranges,
            previous: &self.watched.catalogue,
            stored: self.stored_services(context),
        };
        let mut catalogue = self.assembler.handle_input(input, now);
        if prefers_near(&catalogue) {
            let distance = |member: &MemberView| match member.bypass {
                Some(IndirectPath::Relay(_)) => Some(HostDistance::Relayed),
                _ => self.distances.get(&member.host).copied(),
            };
            catalogue.distances =
                members.iter().filter_map(|it| Some((it.name.as_str().into(), distance(it)?))).collect();
        }
        self.build_table(context, &catalogue, &ranges);

        // The proxies learn from the catalogue which instances the packet path has given up or avoids.
        let balancer_ms = context.host.balancer_ms(now);
        catalogue.expired = self.tables.expired(balancer_ms);
        catalogue.down_prefixes = kubernetes.down.all().to_vec();
        if let Some(remaining) = self.tables.next_expiry(balancer_ms) {
            context.scheduler.mark_at(DirectorStep::Catalogue, now + remaining);
        }

        let catalogue = Arc::new(catalogue);
        context
            .scheduler
            .mark_if(replace(&mut self.served, context.host.served(&catalogue)) != self.served, DirectorStep::Routes);
        if has_heard_members {
            let mut problems = problems::find(context, kubernetes, &catalogue);
            problems.extend(self.definitions.problem(ProblemCode::ServiceRefused));
            context.out.service_problems = Some(problems);
        }
        if let Some(next) = self.watched.next(catalogue) {
            context.scheduler.mark_if(
                named_instances_changed(policy, &self.watched.catalogue, &next.catalogue),
                DirectorStep::Routes,
            );
            context.scheduler.mark(&[DirectorStep::Zone]);
            context.out.catalogue = Some(next.clone());
            self.watched = next;
        }
        context.scheduler.mark(&[DirectorStep::Edge]);
        // New backends need the routes to their hosts.
        context.scheduler.ignore_budget();
        let deadlines = restarting().map(|member| member.since + RESTART_TIME).chain(self.assembler.poll_timeout());
        for deadline in deadlines.chain((!has_heard_members).then_some(context.host_info.listening_until + DEBOUNCE)) {
            context.scheduler.mark_at(DirectorStep::Catalogue, deadline);
        }
    }

    fn stored_services(&self, context: &StepContext<'_>) -> BTreeMap<String, StoredService> {
        let author = |entry: &Arc<DefinitionEntry>| ServiceAuthor {
            node: entry.version().author.name.as_str().into(),
            at_ms: entry.plain_timestamp(context.unix_ms),
        };

        let mut services = BTreeMap::new();
        for (key, version) in &self.definitions.versions {
            let register = context.gossip.definitions().register(key);
            let rivals = register.into_iter().flat_map(|register| register.lost(context.unix_ms)).map(author).collect();
            let definition = version.timed.definition.clone();
            services.insert(key.name.clone(), StoredService { definition, author: author(&version.entry), rivals });
        }
        services
    }

    fn build_table(&mut self, context: &mut StepContext<'_>, catalogue: &Catalogue, ranges: &[Prefix]) {
        let (networks, node) = (context.gossip.networks(), &context.host_info.config.node);
        let is_own = |block: &Prefix| node.prefixes.iter().any(|prefix| prefix.covers(block));
        let bridged = networks.iter().filter(|(_, network)| network.options.mode == NetworkMode::Bridge);
        let bridged: Vec<_> = bridged.flat_map(|(_, network)| network.blocks()).filter(is_own).collect();
        let mask = |ipv4: bool| node.prefixes.iter().find(|prefix| prefix.is_ipv4() == ipv4)?.nth(2);
        let masks: Vec<_> = [true, false].into_iter().filter_map(mask).collect();
        let table = self.tables.build(&TableInput {
            catalogue,
            own: &node.name,
            ranges,
            masks: &masks,
            bridged: &bridged,
            now_ms: context.host.balancer_ms(context.now),
            restarting: &self.restarting,
            has_heard_members: context.has_heard_members(),
            has_flows: context.host.has_service_flows(),
        });
        let [before, after] =
            [&self.table, &table].map(|table| (table.revision, table.has_heard_members, table.ranges()));
        context.scheduler.mark_if(before != after || bridged != self.bridged, DirectorStep::ServiceTable);
        (self.table, self.bridged) = (table, bridged);
    }

    pub(crate) fn save(&self, host: &dyn DirectorHost, now: Instant) -> SavedServices {
        let lost = self.lost.iter().map(|host| host.0).collect();
        SavedServices { assembler: self.assembler.save(now), backends: self.tables.save(host.balancer_ms(now)), lost }
    }

    pub(crate) fn load(&mut self, saved: SavedServices, host: &dyn DirectorHost, now: Instant) {
        self.assembler = CatalogueAssembler::load(saved.assembler, now);
        self.tables = TableBuilder::load(saved.backends, host.balancer_ms(now));
        self.lost = saved.lost.into_iter().map(HostId).collect();
    }
}

/// Publishes this host's instances.
pub(crate) fn publish(context: &mut StepContext<'_>) {
    let instances = own_instances(context).into_iter().map(|instance| (instance.id.clone(), instance)).collect();
    context.gossip.publish_services(&instances, context.now);
}

fn prefers_near(catalogue: &Catalogue) -> bool {
    catalogue.services.values().any(|service| service.definition.locality.mode != LocalityMode::Off)
}

fn own_zone(config: &Config) -> HostZone {
    HostZone { zone: config.services.zone.clone(), region: config.services.region.clone() }
}

fn own_instances(context: &StepContext<'_>) -> Vec<Instance> {
    let granted = context.gossip.service_patterns(context.gossip.host_id());
    context
        .host
        .instances()
        .into_values()
        .filter(|it| ungranted_name(granted, &it.service, &it.meta).is_none())
        .collect()
}

fn own_services(context: &StepContext<'_>, definitions: BTreeMap<String, TimedDefinition>) -> HostServices {
    let id = context.gossip.host_id();
    HostServices {
        name: context.host_info.config.node.name.as_str().into(),
        id: id.to_string().into(),
        addresses: context.host_info.addresses.clone(),
        place: own_zone(&context.host_info.config),
        instances: own_instances(context),
        definitions,
    }
}

fn member_services(context: &mut StepContext<'_>, members: &[MemberView]) -> Vec<MemberServices> {
    let heard = context.gossip.services();
    let one = |member: &MemberView| {
        let heard = heard.get(&member.host).cloned().unwrap_or_default();
        let record = member.host_record.as_ref();
        let host = HostServices {
            name: member.name.as_str().into(),
            id: member.host.to_string().into(),
            addresses: record.map(|record| host_addresses(&record.prefixes)).unwrap_or_default(),
            place: heard.place.clone(),
            instances: heard.instances.clone(),
            definitions: BTreeMap::new(),
        };
        let peer = context.host.peers().member(member.host);
        let is_cut = peer.is_some_and(|peer| peer.probes.lock().state() == DataPathState::Down);
        let has_left = member.down_reason == Some(DownReason::Left);
        MemberServices { host, is_reachable: member.state.is_reachable() && !is_cut, has_left }
    };
    members.iter().map(one).collect()
}

/// Whether a member has just announced its stop.
pub(crate) fn is_restarting(member: &MemberView, now: Instant) -> bool {
    !member.state.is_reachable() && member.down_reason == Some(DownReason::Left) && now < member.since + RESTART_TIME
}

/// Whether an event may change the catalogue.
fn affects_catalogue(event: &GossipEvent) -> bool {
    match event {
        GossipEvent::RecordChanged { key } => {
            matches!(
                key.kind,
                RecordKind::SERVICES
                    | RecordKind::ZONE
                    | RecordKind::MORE_TAGS
                    | RecordKind::HOST
                    | RecordKind::CERTIFICATE
                    | RecordKind::REISSUED
            )
        }
        GossipEvent::MemberUp { .. }
        | GossipEvent::MemberDown { .. }
        | GossipEvent::MemberAdded { .. }
        | GossipEvent::MemberRevoked { .. }
        | GossipEvent::StandingChanged { .. }
        | GossipEvent::CertificateRenewed { .. }
        | GossipEvent::TrustChanged
        | GossipEvent::NetworksChanged
        | GossipEvent::RoutesChanged => true,
        _ => false,
    }
}

/// Whether a service that a rule names has other instances.
fn named_instances_changed(policy: &PolicySet, before: &Catalogue, now: &Catalogue) -> bool {
    let selectors = policy.rules.iter().flat_map(|rule| [&rule.from, &rule.to]);
    let named = selectors.filter_map(|selector| if let Selector::Service(name) = selector { Some(name) } else { None });
    let addresses = |catalogue: &Catalogue, name: &str| {
        let service = catalogue.services.get(name)?;
        Some(service.members.iter().map(|member| member.instance.address).collect::<BTreeSet<_>>())
    };
    named.into_iter().any(|name| addresses(before, name) != addresses(now, name))
}
