//! Services: publishing what is registered here, putting it together with what members say, and giving the outcome to the
//! packet path, to the server of names and to those who watch.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::Services;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_dataplane::service::{MAX_BACKENDS, ServiceTable};
use overlay_forwarder::peers::PeerKind;
use overlay_forwarder::probe::DataState;
use overlay_routing::gossip::{DEFINING_RIGHT, DownReason, GossipEvent, MemberView, ungranted_name};
use overlay_services::Catalogue;
use overlay_services::assembly::{Assembler, HostServices, Input, MemberServices};
use overlay_services::catalogue::Service;
use overlay_wire::HostId;
use overlay_wire::gossip::services::HostZone;
use overlay_wire::gossip::{NetworkMode, RecordKind};
use overlay_wire::policy::{PolicySet, Selector};
use overlay_wire::service::{Definition, Instance, MAX_PORTS};

use super::Director;
use crate::discovery::services::{Homeless, TableBuilder, TableInput, Unreachable};
use crate::health::problem_board::{Reporter, first_names};
use crate::process::clock::unix_ms;
use crate::state::host_facts::host_addresses;

/// Changes within this time are taken together.
const GATHER: Duration = Duration::from_millis(20);
/// After its start a host takes what it does not know for something that it has not heard yet.
const SETTLES_AFTER: Duration = Duration::from_secs(5);

/// How long a member that has announced its stop is expected back. Its containers go on running during a restart.
pub(super) const RESTART_TIME: Duration = Duration::from_secs(15);
/// Members that are probed more often because they are late or lost, of each at most so many.
pub(super) const MAX_LOST: usize = 64;

/// What the director keeps about services.
#[derive(Debug, Default)]
pub(crate) struct ServiceDriver {
    tables: TableBuilder,
    /// The table of the overlay's own services, without those of Kubernetes.
    pub(super) table: ServiceTable,
    assembler: Assembler,
    /// When the catalogue is to be put together anew.
    pub(super) due: Option<Instant>,
    /// The members that have just announced their stop.
    pub(super) restarting: BTreeSet<String>,
    /// Members whose data path was lost.
    pub(super) lost: BTreeSet<HostId>,
}

impl ServiceDriver {
    /// Has the catalogue put together at a time, if not before.
    pub(super) fn wake_at(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Takes how packets to a member fare: a host whose own probes fail hides the member's instances at once.
    pub(super) fn note_data_path(&mut self, member: &MemberView, state: DataState, now: Instant) {
        let has_moved = match state {
            DataState::Down => self.lost.insert(member.host),
            DataState::Up | DataState::Unknown => self.lost.remove(&member.host),
        };
        if has_moved {
            self.due = Some(now);
        }
    }
}

/// Whether a member has just announced its stop.
pub(super) fn is_restarting(member: &MemberView, now: Instant) -> bool {
    !member.state.is_reachable() && member.down_reason == Some(DownReason::Left) && now < member.since + RESTART_TIME
}

/// Whether an event may change the catalogue.
pub(super) fn concerns(event: &GossipEvent) -> bool {
    match event {
        GossipEvent::RecordChanged { key } => {
            matches!(
                key.kind,
                RecordKind::SERVICES
                    | RecordKind::DEFINITIONS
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

impl Director {
    /// Has the catalogue put together soon.
    pub(super) fn services_moved(&mut self) {
        self.services.wake_at(Instant::now() + GATHER);
    }

    /// Ends instances whose container has gone, and takes those out that wait for theirs.
    pub(super) fn end_services(&self) {
        let residents = self.parts.plumbing.residents().borrow().clone();
        self.parts.service_state.registry.keep_attached(&residents);
    }

    /// Publishes what is registered here.
    pub(super) fn publish_services(&mut self) {
        // One that is new may be at the address of a container.
        self.end_services();
        self.parts
            .service_state
            .registry
            .follow_host(&self.parts.host_facts.addresses, &self.parts.settings.config.load().node.prefixes);
        let now = Instant::now();
        let place = self.own_place();
        let instances = self.own_instances();
        let all = instances.iter().map(|instance| (instance.id.clone(), instance.clone())).collect();
        self.gossip.publish_services(&all, now);
        let (definitions, copies) = self.parts.service_state.registry.definitions();
        self.gossip.publish_definitions(&place, &definitions, &copies, now);
    }

    fn own_place(&self) -> HostZone {
        let services = &self.parts.settings.config.load().services;
        HostZone { zone: services.zone.clone(), region: services.region.clone() }
    }

    fn own_instances(&self) -> Vec<Instance> {
        let granted = self.gossip.service_patterns(self.parts.host_facts.id);
        let all = self.parts.service_state.registry.published().into_values();
        all.filter(|instance| ungranted_name(granted, &instance.service, &instance.meta).is_none()).collect()
    }

    /// What this host publishes about services.
    fn own_services(&self, name: &str) -> HostServices {
        let (definitions, copies) = self.parts.service_state.registry.definitions();
        HostServices {
            name: name.into(),
            id: self.parts.host_facts.id.to_string().into(),
            addresses: self.parts.host_facts.addresses.clone(),
            place: self.own_place(),
            instances: self.own_instances(),
            definitions,
            copies,
            may_define: self.gossip.may_define_services(self.parts.host_facts.id),
        }
    }

    /// What each member publishes about services, and whether this host reaches it.
    fn member_services(&mut self, members: &[MemberView]) -> Vec<MemberServices> {
        let heard = self.gossip.services();
        let one = |member: &MemberView| {
            let heard = heard.get(&member.host).cloned().unwrap_or_default();
            let record = member.host_record.as_ref();
            let host = HostServices {
                name: member.name.as_str().into(),
                id: member.host.to_string().into(),
                addresses: record.map(|record| host_addresses(&record.prefixes)).unwrap_or_default(),
                place: heard.place.clone(),
                instances: heard.instances.clone(),
                definitions: heard.definitions.clone(),
                copies: heard.copies.clone(),
                may_define: self.gossip.may_define_services(member.host),
            };
            let peer = self.parts.peer_table.find_peer(&PeerKind::Member(member.host));
            let is_cut = peer.is_some_and(|peer| peer.probes.lock().state() == DataState::Down);
            let has_left = member.down_reason == Some(DownReason::Left);
            MemberServices { host, is_reachable: member.state.is_reachable() && !is_cut, has_left }
        };
        members.iter().map(one).collect()
    }

    /// Puts the catalogue together and puts it in force.
    pub(super) fn rebuild_services(&mut self) {
        self.services.due = None;
        let parts = Arc::clone(&self.parts);
        let (config, now) = (parts.settings.config.load_full(), Instant::now());
        parts.service_state.may_define.store(self.gossip.may_define_services(parts.host_facts.id), Relaxed);
        parts
            .service_state
            .grant
            .store(self.gossip.service_patterns(parts.host_facts.id).map(|text| Arc::new(text.to_owned())));
        let members = self.gossip.members();
        let known: BTreeSet<HostId> = members.iter().map(|member| member.host).collect();
        self.services.lost.retain(|host| known.contains(host));
        let restarting: Vec<&MemberView> = members.iter().filter(|member| is_restarting(member, now)).collect();
        restarting.iter().for_each(|member| self.services.wake_at(member.since + RESTART_TIME));
        let restarting = restarting.iter().map(|member| member.name.clone()).collect();
        self.stale.outdated.zone |=
            std::mem::replace(&mut self.services.restarting, restarting) != self.services.restarting;
        let mut must_rebuild = self.follow_gateways(&members, &config);
        let ranges = self.kubernetes.free_ranges(&config);
        let before = parts.service_state.catalogue.load();
        let input = Input {
            own: self.own_services(&config.node.name),
            members: self.member_services(&members),
            ranges: &ranges,
            previous: &before.catalogue,
            is_settled: self.is_settled(now),
            unix_ms: unix_ms(),
        };
        let assembled = self.services.assembler.handle_input(input, now);
        if !assembled.copy_changes.is_empty() {
            parts.service_state.registry.keep_copies(assembled.copy_changes);
        }
        if let Some(deadline) = self.services.assembler.poll_timeout() {
            self.services.wake_at(deadline);
        }
        let catalogue = Arc::new(assembled.catalogue);
        // One rebuild, at the end: before that the catalogue and its ports are those of the last time, or none at the start.
        must_rebuild |= self.balance(&catalogue, &config, now);
        must_rebuild |= parts
            .service_state
            .catalogue
            .store_served(parts.service_state.registry.served(&catalogue, &config.node.name));
        if let Some(next) = before.next(Arc::clone(&catalogue)) {
            parts.service_state.registry.note_index(next.index(&overlay_services::Part::All));
            parts.service_state.catalogue.store(next);
            self.rebuild_zone();
            must_rebuild |= has_moved(&parts.policy_state.in_force(&parts.settings), &before.catalogue, &catalogue);
        }
        if must_rebuild {
            self.rebuild();
        } else {
            self.refresh_edge();
        }
        if self.is_settled(now) {
            self.tell_refused(&config, &catalogue);
        }
    }

    /// Tells of what the file says about services and nobody goes by.
    fn tell_refused(&self, config: &overlay_config::Config, catalogue: &Catalogue) {
        let parts = &self.parts;
        let granted = parts.service_state.grant.load();
        let granted = granted.as_deref().map(String::as_str);
        // An expired certificate and a revoked host are problems of their own.
        let has_right = self.gossip.certificate().is_none_or(|own| own.certificate.rights.contains(DEFINING_RIGHT));
        let mut found = refused(&config.services, catalogue, has_right, granted);
        found.extend(self.kubernetes.range_problems(config, catalogue));
        found.extend(too_large(catalogue));
        found.extend(ports_left_out(catalogue));
        found.extend(parts.service_state.registry.homeless().into_iter().map(|homeless| without_container(&homeless)));
        found.extend(parts.service_state.registry.unreachable().into_iter().map(|(id, why)| unreachable(&id, why)));
        let known = parts.problem_board.set(Reporter::Services, found.clone());
        for problem in found.iter().filter(|problem| !known.contains(problem)) {
            let kind = if [WITHOUT_CONTAINER, UNREACHABLE].contains(&problem.code.as_str()) {
                "instance-away"
            } else {
                "service-refused"
            };
            parts.events.warn(kind, None, format!("{}: {}", problem.what, problem.why));
        }
    }

    /// Whether what is not known now is not there.
    pub(super) fn is_settled(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.parts.packet_path.shared.start) > SETTLES_AFTER
    }

    /// Gives the packet path its next table; whether the kernel's routes must follow. They lead to virtual addresses only while there
    /// are some.
    fn balance(&mut self, catalogue: &Catalogue, config: &overlay_config::Config, now: Instant) -> bool {
        let shared = &self.parts.packet_path.shared;
        let networks = self.gossip.networks();
        let own = config.node.prefixes.as_slice();
        let is_own = |block: &overlay_wire::Prefix| own.iter().any(|prefix| prefix.covers(block));
        let bridged = networks.iter().filter(|(_, network)| network.options.mode == NetworkMode::Bridge);
        let bridged: Vec<_> = bridged.flat_map(|(_, network)| network.blocks()).filter(is_own).collect();
        let mask = |ipv4: bool| own.iter().find(|prefix| prefix.is_ipv4() == ipv4).and_then(|prefix| prefix.nth(2));
        let masks: Vec<_> = [mask(true), mask(false)].into_iter().flatten().collect();
        let is_settled = self.is_settled(now);
        if !is_settled {
            self.services.wake_at(shared.start + SETTLES_AFTER + GATHER);
        }
        let table = self.services.tables.build(&TableInput {
            catalogue,
            own: &config.node.name,
            ranges: &self.kubernetes.free_ranges(config),
            masks: &masks,
            bridged: &bridged,
            now_ms: shared.translator.now_ms(now),
            restarting: &self.services.restarting,
            is_settled,
            has_flows: !shared.translator.is_empty(),
        });
        let before = std::mem::replace(&mut self.services.table, table);
        let table = &self.services.table;
        let have_ranges_moved =
            shared.services.load().ranges() != [table.ranges(), self.kubernetes.frontends.ranges()].concat();
        if before.revision != table.revision || before.is_settled != table.is_settled || have_ranges_moved {
            self.publish_service_table();
        }
        have_ranges_moved
    }

    /// Gives the packet path the overlay's own services together with their public addresses and the Services of Kubernetes.
    pub(super) fn publish_service_table(&self) {
        let (path, kubernetes) = (&self.parts.packet_path, &self.kubernetes.frontends);
        let revision = path.shared.services.load().revision + 1;
        let further = kubernetes.all().chain(self.edge.public.frontends());
        let table = self.services.table.joined(kubernetes.ranges(), further, revision);
        path.apply_services(table.on_node(self.node_addresses()));
    }
}

/// What the file says about services and this host's certificate does not allow. A service that is in force as the file has it is no
/// problem: a host that may define it says the same, as where all have one file.
fn refused(services: &Services, catalogue: &Catalogue, has_right: bool, granted: Option<&str>) -> Vec<Problem> {
    let is_in_force = |name: &str, definition: &Definition| {
        let known = catalogue.services.get(name).filter(|service| service.author.is_some());
        known.is_some_and(|known| known.definition == *definition)
    };
    let defined = services.definitions.iter().filter(|(name, said)| !has_right && !is_in_force(name, said));
    let defined: Vec<&str> = defined.map(|(name, _)| name.as_str()).collect();
    let instances = services.instances.iter().filter(|it| ungranted_name(granted, &it.service, &it.meta).is_some());
    let instances: Vec<&str> = instances.map(|instance| instance.id.as_str()).collect();
    let mut problems = Vec::new();
    if !defined.is_empty() {
        problems.push(Problem {
            code: ProblemCode::ServiceRefused.into(),
            what: format!("what the file says of these services does not count: {}", defined.join(", ")),
            why: "this host's certificate does not give it the right to write for the whole cluster".to_owned(),
            next: "define them on a host with the right `policy` (`overlayctl cert list` shows them), and take [service.NAME] \
                   out of the file here"
                .to_owned(),
        });
    }
    if !instances.is_empty() {
        problems.push(Problem {
            code: ProblemCode::InstanceRefused.into(),
            what: format!("nobody is told of these instances of the file: {}", instances.join(", ")),
            why: format!("this host's certificate grants it only services like {}", granted.unwrap_or_default()),
            next: "run them on a host that may, or invite this one anew with another label `services`".to_owned(),
        });
    }
    problems
}

/// Services with more instances than the packet path balances.
fn too_large(catalogue: &Catalogue) -> Option<Problem> {
    let is_over = |service: &Service, ipv4| {
        service.members.iter().filter(|it| it.instance.address.is_ipv4() == ipv4).nth(MAX_BACKENDS).is_some()
    };
    let large =
        catalogue.services.values().filter(|it| !it.vips.is_empty() && (is_over(it, true) || is_over(it, false)));
    let names = first_names(large.map(|service| service.name.to_string()));
    (!names.is_empty()).then(|| Problem {
        code: ProblemCode::ServiceTooLarge.into(),
        what: format!("some instances of {names} get no connections"),
        why: format!("a virtual address leads to at most {MAX_BACKENDS} instances"),
        next: "split the service, or remove instances that have ended".to_owned(),
    })
}

/// Services without a definition whose instances have more ports than a service may.
fn ports_left_out(catalogue: &Catalogue) -> Option<Problem> {
    let lacking = catalogue.services.values().filter(|it| !it.vips.is_empty() && it.lacks_ports());
    let names = first_names(lacking.map(|service| service.name.to_string()));
    (!names.is_empty()).then(|| Problem {
        code: ProblemCode::PortsLeftOut.into(),
        what: format!("some ports of the instances of {names} are closed at the virtual address"),
        why: format!("a service that defines no ports takes the lowest {MAX_PORTS} of its instances"),
        next: "define one port for all instances with `overlayctl service add NAME -p PORT`".to_owned(),
    })
}

const WITHOUT_CONTAINER: &str = ProblemCode::InstanceWithoutContainer.name();

/// An instance gets no clients because its container has gone.
fn without_container(homeless: &Homeless) -> Problem {
    let Homeless { id, address, container } = homeless;
    Problem {
        code: WITHOUT_CONTAINER.to_owned(),
        what: format!("the instance {id} gets no connections"),
        why: format!("it was registered for the container {container}, which is no longer at {address}"),
        next: format!(
            "`overlayctl instance rm {id}` if it has ended; start it with that address to have it back; register the instance again \
             if another container is meant"
        ),
    }
}

const UNREACHABLE: &str = ProblemCode::InstanceUnreachable.name();

/// An instance gets no clients because none could connect to it.
fn unreachable(id: &str, cause: Unreachable) -> Problem {
    let (why, next) = match cause {
        Unreachable::Stranded(address) => (
            format!("its address {address} is no longer in this host's prefixes"),
            format!("register it again at its new address, or remove it with `overlayctl instance rm {id}`"),
        ),
        Unreachable::Loopback(port) => (
            format!(
                "its program listens at port {port} on loopback only, which containers and other hosts cannot reach"
            ),
            "have the program listen on all addresses (0.0.0.0), or on this host's overlay address".to_owned(),
        ),
    };
    Problem { code: UNREACHABLE.to_owned(), what: format!("the instance {id} gets no connections"), why, next }
}

/// Whether a service that a rule names has other instances.
fn has_moved(policy: &PolicySet, before: &Catalogue, now: &Catalogue) -> bool {
    let selectors = policy.rules.iter().flat_map(|rule| [&rule.from, &rule.to]);
    let named = selectors.filter_map(|selector| if let Selector::Service(name) = selector { Some(name) } else { None });
    let addresses = |catalogue: &Catalogue, name: &str| {
        let service = catalogue.services.get(name)?;
        Some(service.members.iter().map(|member| member.instance.address).collect::<BTreeSet<_>>())
    };
    named.into_iter().any(|name| addresses(before, name) != addresses(now, name))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use overlay_services::catalogue::{HostReport, Presence};
    use overlay_wire::gossip::services::TimedDefinition;
    use overlay_wire::service::Registration;

    use super::*;

    #[test]
    fn service_of_the_file_that_does_not_count_is_a_problem() {
        let address = "10.42.1.7".parse().expect("an address");
        let services = Services {
            definitions: BTreeMap::from([("web".to_owned(), Definition::default())]),
            instances: vec![Registration { id: "db1".to_owned(), ..Registration::new("db", address, 5432) }],
            ..Services::default()
        };
        let codes = |catalogue: &Catalogue, has_right: bool, granted: Option<&str>| {
            let problems = refused(&services, catalogue, has_right, granted);
            problems.into_iter().map(|problem| problem.code).collect::<Vec<_>>()
        };
        let nothing = Catalogue::default();
        assert_eq!(codes(&nothing, false, Some("web*")), ["SERVICE_REFUSED", "INSTANCE_REFUSED"]);
        assert!(codes(&nothing, true, None).is_empty());
        // A host that may define it says the same.
        let definition = Some(Definition::default());
        let voice = HostReport {
            name: "h1".into(),
            id: "1".into(),
            addresses: Vec::new(),
            presence: Presence::Here,
            place: HostZone::default(),
            instances: Vec::new(),
            definitions: BTreeMap::from([("web".to_owned(), TimedDefinition { at_ms: 1, definition })]),
            copies: BTreeSet::new(),
        };
        assert!(codes(&Catalogue::new(&[voice], &[], &nothing), false, Some("db")).is_empty());
    }

    #[test]
    fn virtual_host_name_of_eureka_is_held_against_the_grant() {
        let instance = |field: &str| {
            let body = serde_json::json!({ "instance": { "instanceId": "a", "ipAddr": "10.42.1.7", "port": 80, field: "billing" } });
            let by = overlay_services::registrant::Registrant::Container([10, 42, 1, 7].into());
            overlay_services::eureka::registration("WEB", body.to_string().as_bytes(), by).expect("a registration")
        };
        for field in ["vipAddress", "secureVipAddress"] {
            let services = Services { instances: vec![instance(field)], ..Services::default() };
            let count = |granted| refused(&services, &Catalogue::default(), true, Some(granted)).len();
            assert_eq!([count("web*"), count("web,billing")], [1, 0], "{field}");
        }
    }
}
