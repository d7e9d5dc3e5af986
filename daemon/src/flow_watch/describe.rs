//! Describes flows for a recording: what selectors would see of their ends at this moment. For the findings of a shadow policy,
//! which is evaluated but not enforced, only the flows that its filter refuses are described.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::history::{BaselineFilters, DescribeOutcome, FlowDescription, MAX_IDLE, describe_caller};
use overlay_dataplane::policy::pod_policy::FlowAge;
use overlay_dataplane::policy::{LabelUse, LookupVerdict, NameQuery, QueryVerdict, UNNAMED};
use overlay_dataplane::{
    CompiledPolicy, DecidedBy, FilterDecision, FlowTuple, OwnerLocation, PacketTables, Party, PartyKind,
};
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::ports;
use overlay_plumbing::ports::table::{NAMES_PORT, SERVICES_PORT};
use overlay_wire::gossip::WeakLabels;
use overlay_wire::packet::protocol::{ICMP, TCP, UDP};
use overlay_wire::policy::recorded::{EndAttribute, RecordedEnd, RecordedEndKind};

use super::naming::FlowNamer;
use crate::discovery::names::{LookupEvent, RelayedQueries, container_addresses, relayed};

/// The time after a query in which Docker's resolver may forward it: it gives each of three servers four seconds.
const FORWARDING_TIME: Duration = Duration::from_secs(15);

/// The services that have an instance at each address.
pub(super) type ServicesByAddress = HashMap<IpAddr, Vec<String>>;

pub(super) struct FlowDescriber<'a> {
    pub(super) tables: &'a PacketTables,
    pub(super) baseline: &'a BaselineFilters,
    pub(super) shadow: Option<&'a CompiledPolicy>,
    pub(super) naming: FlowNamer<'a>,
    /// The host's DNS servers.
    pub(super) resolvers: &'a [SocketAddr],
    pub(super) relayed: &'a RelayedQueries,
    pub(super) docker_containers: LazyCell<HashSet<IpAddr>, &'a dyn Fn() -> HashSet<IpAddr>>,
    pub(super) own_name: &'a str,
    /// The host's addresses outside the overlay.
    pub(super) own_addresses: &'a [IpAddr],
    pub(super) own_labels: Arc<OwnLabels>,
    pub(super) instances: LazyCell<ServicesByAddress, &'a dyn Fn() -> ServicesByAddress>,
}

impl FlowDescriber<'_> {
    pub(super) fn describe(&self, tuple: &FlowTuple, age: FlowAge) -> DescribeOutcome {
        let (client, server) = (SocketAddr::new(tuple.src, tuple.src_port), SocketAddr::new(tuple.dst, tuple.dst_port));
        let called = self.naming.shared.translator.vip_of(tuple.protocol, client, server, Instant::now());
        self.describe_call(tuple, called.map_or(tuple.dst, |called| called.ip()), age)
    }

    /// The same for a flow whose source has called another address.
    pub(super) fn describe_call(&self, tuple: &FlowTuple, called: IpAddr, age: FlowAge) -> DescribeOutcome {
        let answers = self.tables.policy.learned_about(tuple.src, called);
        let is_expired = answers.are_expired && age == FlowAge::New && self.tables.is_public(called);
        let circumstance = self.resolver(tuple, age).or(is_expired.then_some(EndAttribute::Expired));

        let mut refused_by = None;
        if let Some(shadow) = self.shadow {
            let (ends, labels) = self.tables.classes_of(tuple, |it| self.is_own(it));
            let decision = shadow.foresee(tuple, ends, labels, is_expired);
            let leaves_names =
                || shadow.judge_lookup(&self.container_addresses(tuple.src), UNNAMED) == LookupVerdict::Open;
            let is_open_api = self.is_to_api(tuple) && matches!(decision.by, DecidedBy::Default(_));
            if decision.allows() || is_open_api || circumstance == Some(EndAttribute::HostResolver) && !leaves_names() {
                return DescribeOutcome::Exempt;
            } else if decision.missing().is_some() {
                return DescribeOutcome::Unknown;
            }
            refused_by = rule_of(decision);
        }
        self.description(tuple, |description| {
            let to = &mut description.ends[1];
            (to.domains, to.aliases, to.circumstance) = (answers.asked, answers.aliases, circumstance);
            description.refused_by = refused_by;
        })
    }

    /// Describes a call to a published port from this host's containers or another engine's, under its real sender. The packet path sees
    /// only the address that stands in for them.
    pub(super) fn describe_masked(&self, flow: &ports::KernelFlow) -> Option<(DescribeOutcome, FlowTuple)> {
        let is_masked = self.tables.policy.is_snat_address(flow.seen_as) && flow.from != flow.seen_as;
        let is_to_port = flow.to != flow.answers && self.tables.is_own_container(flow.answers.ip());
        if !is_masked || !is_to_port || !is_working(flow) {
            return None;
        }

        let masked = to_port(flow.seen_as, flow.answers.ip(), flow.protocol, flow.answers.port());
        let mut refused_by = None;
        if let Some(shadow) = self.shadow {
            refused_by = rule_of(shadow.predict_masked(&masked, flow.from)?);
        }
        let tuple = FlowTuple { src: flow.from, ..masked };
        let described = self.description(&tuple, |description| {
            description.ends[0].circumstance = Some(EndAttribute::Visitor);
            (description.defaults, description.refused_by) = ([true, true, false], refused_by);
        });
        Some((described, tuple))
    }

    /// The calls that the policy judges while they are led to a service or a proxy, and that no packet shows.
    pub(super) fn hidden_calls(&self) -> HashSet<FlowTuple> {
        self.naming.shared.translator.hidden_calls(self.tables, &self.naming.services, MAX_IDLE, Instant::now())
    }

    /// Describes a query as a flow to its name. The protocol is that of a rule which would only let the name resolve.
    pub(super) fn describe_lookup(&self, lookup: &LookupEvent) -> Option<(FlowDescription, FlowTuple)> {
        let LookupEvent { client, name, alias, is_for_addresses, .. } = lookup;
        let mut refused_by = None;
        if let Some(shadow) = self.shadow {
            let addresses = &self.container_addresses(*client);
            let query = NameQuery { addresses, name, alias: alias.as_deref(), is_of_cluster: false, has_engine: false };
            let QueryVerdict::Refuse(place) = shadow.judge_query(&query) else { return None };
            refused_by = place;
        }

        let domains = vec![alias.as_ref().unwrap_or(name).clone()];
        let ends = [
            self.source(*client)?,
            RecordedEnd { domains, ..RecordedEnd::at(RecordedEndKind::Name, Ipv4Addr::UNSPECIFIED.into()) },
        ];
        // `udp/53` would open the name's addresses as DNS servers.
        let (protocol, port) = if *is_for_addresses { (ICMP, 0) } else { (UDP, NAMES_PORT) };
        Some((
            FlowDescription { ends, defaults: [true; 3], is_counted: true, refused_by },
            to_port(*client, *client, protocol, port),
        ))
    }

    /// Says who has sent a Docker container's DNS query: Docker's resolver, or the container's own program.
    fn resolver(&self, tuple: &FlowTuple, age: FlowAge) -> Option<EndAttribute> {
        let is_query = tuple.dst_port == NAMES_PORT && [UDP, TCP].contains(&tuple.protocol);
        if !is_query || !self.docker_containers.contains(&tuple.src) {
            return None;
        }

        // A flow in a table may have begun minutes ago.
        let within = if age == FlowAge::New { FORWARDING_TIME } else { relayed::MEMORY };
        if !self.relayed.may_have_asked(&self.container_addresses(tuple.src), within, Instant::now()) {
            return Some(EndAttribute::DirectQuery);
        }
        let is_of_host = self.resolvers.iter().any(|server| server.ip() == tuple.dst);
        Some(if is_of_host { EndAttribute::HostResolver } else { EndAttribute::OwnResolver })
    }

    /// Whether a container calls its own host's HTTP API, which is open under every default.
    fn is_to_api(&self, tuple: &FlowTuple) -> bool {
        (tuple.protocol, tuple.dst_port) == (TCP, SERVICES_PORT)
            && self.tables.local.host.contains(&tuple.dst)
            && self.own_labels.known.contains_key(&tuple.src)
    }

    fn container_addresses(&self, address: IpAddr) -> Vec<IpAddr> {
        container_addresses(self.naming.shared, &self.naming.zone, address)
    }

    fn source(&self, address: IpAddr) -> Option<RecordedEnd> {
        let others = self.container_addresses(address).into_iter().filter(|other| *other != address);
        let mut siblings = Vec::from_iter(others.map(|other| (other, self.naming.zone.network_of(other).to_owned())));
        siblings.sort_by(|one, other| one.1.cmp(&other.1));
        Some(RecordedEnd { siblings, ..self.end(address)? })
    }

    /// Describes a flow's ends and defaults. `complete` adds the rest.
    fn description(&self, tuple: &FlowTuple, complete: impl FnOnce(&mut FlowDescription)) -> DescribeOutcome {
        let Some((mut defaults, labels)) = self.baseline.judge(self.tables, tuple, |it| self.is_own(it)) else {
            return DescribeOutcome::Exempt;
        };
        let (Some(mut from), Some(mut to)) = (self.source(tuple.src), self.end(tuple.dst)) else {
            return DescribeOutcome::Unknown;
        };

        if labels == LabelUse::Ignore {
            for end in [&mut from, &mut to] {
                end.weak_labels.extend(&std::mem::take(&mut end.labels));
            }
        }
        // No rule about a domain opens a host's underlay address, even a public one.
        if to.role != RecordedEndKind::Host && self.tables.party(tuple.dst).kind == PartyKind::Host {
            (to.role, to.name) = (RecordedEndKind::Host, to.host.clone());
        }
        if from.role != RecordedEndKind::Host && self.baseline.is_visit(self.tables, tuple, |it| self.is_own(it)) {
            from.circumstance = Some(EndAttribute::Visitor);
        }
        describe_caller(self.tables, tuple, |it| self.is_own(it), &mut from);

        if self.is_to_api(tuple) {
            defaults = [true; 3];
        }
        let [open, members, _] = &mut defaults;
        // Under these defaults, the daemon adds the rules that a proxy needs.
        if self.tables.proxies.contains(&tuple.src) && self.tables.decide_again(tuple).allows() {
            (*open, *members) = (true, true);
        }

        let is_counted = from.host.is_empty() || from.host == self.own_name;
        let mut description = FlowDescription { ends: [from, to], defaults, is_counted, refused_by: None };
        complete(&mut description);
        DescribeOutcome::Known(Box::new(description))
    }

    fn is_own(&self, address: IpAddr) -> bool {
        self.tables.local.host.contains(&address) || self.own_addresses.contains(&address)
    }

    /// Returns `None` for an address of the pool whose container is not known.
    pub(super) fn end(&self, address: IpAddr) -> Option<RecordedEnd> {
        let (tables, zone) = (self.tables, &self.naming.zone);
        if let Some(name) = tables.policy.device_name(address) {
            return Some(RecordedEnd { name: name.to_string(), ..RecordedEnd::at(RecordedEndKind::Device, address) });
        }

        let owner = tables.owner(address);
        let host = match tables.party(address).location {
            Some(OwnerLocation::Local) => self.own_name.to_owned(),
            Some(OwnerLocation::Peer(peer)) => {
                tables.peer(peer).filter(|it| it.member).map(|it| it.name.clone()).unwrap_or_default()
            }
            None => String::new(),
        };
        let services = self.instances.get(&address).cloned().unwrap_or_default();
        let mut end = RecordedEnd { host, services, ..RecordedEnd::at(RecordedEndKind::Machine, address) };

        if tables.is_reserved_by_host(address) {
            let labels = self.naming.identities.labels(address).unwrap_or_default();
            (end.role, end.name, end.labels) = (RecordedEndKind::Host, end.host.clone(), labels.as_ref().clone());
            end.network = zone.network_of(address).to_owned();
        } else if self.is_own(address) {
            (end.role, end.name) = (RecordedEndKind::Host, self.own_name.to_owned());
        } else if tables.in_pool(address) {
            let labels = match owner? {
                OwnerLocation::Local => self.own_labels.known.get(&address).cloned(),
                OwnerLocation::Peer(_) => self.naming.identities.labels(address),
            };
            end.role = RecordedEndKind::Container;
            (end.labels, end.weak_labels) = WeakLabels::split(&*labels?);
            (end.name, end.network) =
                (zone.container_at(address).unwrap_or_default().to_owned(), zone.network_of(address).to_owned());
        } else if tables.is_public(address) {
            end.role = RecordedEndKind::Server;
        }
        Some(end)
    }

    /// The tuple that rules see of a working flow in the kernel's table, if it runs between this host and one of its containers, or comes from
    /// an announced network to this host's overlay address.
    pub(super) fn host_container_tuple(&self, flow: &ports::KernelFlow) -> Option<FlowTuple> {
        let is_container = |address| self.own_labels.known.contains_key(&address);
        let is_for_daemon =
            self.tables.local.host.contains(&flow.to.ip()) && [NAMES_PORT, SERVICES_PORT].contains(&flow.to.port());
        let (src, to) = if !is_working(flow) {
            return None;
        } else if is_for_daemon && flow.to.port() == SERVICES_PORT && is_container(flow.from) {
            // The daemon listens at another port.
            (flow.from, flow.to)
        } else if is_container(flow.from) && self.is_own(flow.answers.ip()) && !is_for_daemon {
            (flow.from, flow.answers)
        } else if is_container(flow.from)
            && self.is_own(flow.to.ip())
            && !is_for_daemon
            && !self.tables.in_pool(flow.answers.ip())
        {
            // A port of the host leads to another engine's container.
            (flow.from, flow.to)
        } else if (self.is_own(flow.from) || flow.from.is_loopback()) && is_container(flow.answers.ip()) {
            (flow.seen_as, flow.answers)
        } else if self.tables.local.host.contains(&flow.answers.ip())
            && flow.to == flow.answers
            && self.tables.party(flow.from)
                == (Party { kind: PartyKind::Network, location: Some(OwnerLocation::Local) })
        {
            (flow.from, flow.to)
        } else {
            return None;
        };
        Some(to_port(src, to.ip(), flow.protocol, to.port()))
    }
}

/// Whether a flow of the kernel's table was answered, or may be one-way datagrams. The table has no flow that the policy has refused.
fn is_working(flow: &ports::KernelFlow) -> bool {
    flow.has_reply || flow.protocol == UDP && flow.to.port() != NAMES_PORT
}

pub(super) fn to_port(src: IpAddr, dst: IpAddr, protocol: u8, dst_port: u16) -> FlowTuple {
    FlowTuple { src, dst, protocol, src_port: 0, dst_port }
}

fn rule_of(decision: FilterDecision) -> Option<u32> {
    if let DecidedBy::Rule(place) = decision.by { Some(place) } else { None }
}
