//! What a source can reach directly: containers, hosts, devices, networks, the outside and its names.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::api::{EntryPoint, EntryPointKind, Openness};
use overlay_control::first_names;
use overlay_dataplane::policy::pod_policy::{FlowAge, LearnedNames};
use overlay_dataplane::policy::{LookupVerdict, SITE_PORTS, UNNAMED};
use overlay_dataplane::{DecidedBy, DefaultReason};
use overlay_routing::fib::Fib;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::Prefix;
use overlay_wire::packet::protocol::{TCP, UDP};
use overlay_wire::policy::{FilterAction, Selector};
use parking_lot::Mutex;

use super::{ExposureSurvey, SampleFlow, SampleVerdict, SurveyDetail};
use crate::exposure::cluster::{ClusterModel, FlowParty, FlowPartyKind, TunnelSource};
use crate::exposure::ranges::{
    TrafficCuts, TrafficRange, divide, everywhere, pod_policy_blocks, prefix_name, prefix_names, prefix_of,
};
use crate::host_addresses;

const DNS_PORT: u16 = 53;
/// The most destinations that one row of a tunnel names.
const MAX_DESTINATIONS: usize = 200;
/// The reasons for allowing ping and DNS at a host, which the list of all entry points leaves out.
const TRIVIAL: [DefaultReason; 2] = [DefaultReason::HostEcho, DefaultReason::DeviceHost];

/// The traffic that one decision lets through to a destination.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct AllowedTraffic {
    /// Empty if that is all.
    traffic: Vec<TrafficRange>,
    by: Option<DecidedBy>,
    limits_requests: bool,
}

/// An access, with the first flow that had it.
type SampledTraffic = (AllowedTraffic, SampleFlow, SampleVerdict);

impl ExposureSurvey<'_> {
    /// The entry points of all devices, networks and foreign peers.
    pub(crate) fn tunnel_entry_points(&self) -> Vec<EntryPoint> {
        self.tunnel_entry_points_in(SurveyDetail::EntryPoint)
    }

    pub(crate) fn tunnel_entry_points_in(&self, detail: SurveyDetail) -> Vec<EntryPoint> {
        let mut entry_points = Vec::new();
        for tunnel in self.cluster.tunnels() {
            // All that a new tunnel reaches is new, whatever the baseline would allow its address.
            match self.baseline.map(|baseline| baseline.tunnels().find(|other| other.is_same(tunnel))) {
                Some(None) => entry_points.extend(ExposureSurvey::of(self.cluster).entry_points_of(
                    tunnel,
                    &BTreeSet::new(),
                    detail,
                )),
                Some(Some(before)) => entry_points.extend(self.entry_points_of(tunnel, &before.networks, detail)),
                None => entry_points.extend(self.entry_points_of(tunnel, &BTreeSet::new(), detail)),
            }
        }

        // A device has a row that leads nowhere only if none of its addresses leads anywhere.
        let open = BTreeSet::from_iter(
            entry_points.iter().filter(|it| it.openness != Openness::Nobody).map(|it| it.who.clone()),
        );
        entry_points.retain(|entry_point| entry_point.openness != Openness::Nobody || !open.contains(&entry_point.who));
        entry_points
    }

    /// The rows of a tunnel. `known_networks` are those that a device has in the baseline too.
    fn entry_points_of(
        &self,
        tunnel: &TunnelSource,
        known_networks: &BTreeSet<String>,
        detail: SurveyDetail,
    ) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let cuts = self.filters().flat_map(|filter| {
            filter.rules().iter().filter_map(|rule| prefix_of(&rule.from)).chain(pod_policy_blocks(filter))
        });
        let others = cluster.tunnels().map(|other| other.prefix).filter(|other| other.len() > tunnel.prefix.len());
        let mut excluded = if tunnel.role == FlowPartyKind::Device { Vec::new() } else { cluster.inner_ranges() };
        excluded.extend(others);
        let ranges = divide(tunnel.prefix, cuts, &excluded);

        let reached: Vec<Vec<EntryPoint>> =
            ranges.iter().map(|range| self.direct_entry_points(tunnel.party(range.sample), detail)).collect();
        let is_like_parent = |at: usize| ranges[at].parent.is_some_and(|parent| reached[parent] == reached[at]);

        let mut entry_points = Vec::new();
        for (at, range) in ranges.iter().enumerate().filter(|(at, _)| !is_like_parent(*at)) {
            let mut own = reached[at].clone();
            // The network of a device may have no container yet.
            let containers = &cluster.containers().by_network;
            let empty = tunnel.networks.difference(known_networks).filter(|name| !containers.contains_key(*name));
            own.extend(empty.filter(|_| detail == SurveyDetail::EntryPoint).map(|name| EntryPoint {
                leads_to: vec![format!("net:{name}")],
                decided_by: vec![DefaultReason::DeviceNetwork.to_string()],
                ..EntryPoint::default()
            }));
            own.iter_mut().for_each(|entry_point| entry_point.openness = Openness::Restricted);
            if own.is_empty() && self.baseline.is_none() && range.parent.is_none() && detail == SurveyDetail::EntryPoint
            {
                let leads_to = vec!["nothing".to_owned()];
                own.push(EntryPoint { openness: Openness::Nobody, leads_to, ..EntryPoint::default() });
            }

            let inner =
                ranges.iter().enumerate().filter(|(inner, it)| it.parent == Some(at) && !is_like_parent(*inner));
            let exceptions: Vec<Prefix> = inner.map(|(_, it)| it.prefix).collect();
            let who = match tunnel.kind {
                EntryPointKind::Device => format!("device:{}", tunnel.name),
                _ if exceptions.is_empty() => prefix_name(&range.prefix),
                _ => format!("{} except {}", prefix_name(&range.prefix), prefix_names(&exceptions)),
            };
            let hosts = Vec::from_iter(cluster.hosts.get(&tunnel.host).map(|host| host.name.to_owned()));
            entry_points.extend(own.into_iter().map(|entry_point| EntryPoint {
                kind: tunnel.kind,
                name: tunnel.name.clone(),
                hosts: hosts.clone(),
                who: who.clone(),
                ..entry_point
            }));
        }
        entry_points
    }

    /// All that some addresses can reach. Those with the same result share a row.
    pub(crate) fn entry_points_from(&self, sources: &[IpAddr]) -> Vec<EntryPoint> {
        let mut users: BTreeMap<EntryPoint, BTreeSet<String>> = BTreeMap::new();
        for address in sources {
            let from = self.cluster.party(*address);
            let mut entry_points = self.direct_entry_points(from, SurveyDetail::Everything);
            if from.role == FlowPartyKind::Container {
                entry_points.extend(self.own_servers(from));
                entry_points.extend(self.instances_from(from));
                entry_points.extend(self.range_entry_points(from, everywhere(*address), FlowPartyKind::Outside, None));
                entry_points.extend(self.domain_entry_points(from));
            }
            entry_points.extend(self.ports_from(from));

            for mut entry_point in entry_points {
                entry_point.openness = entry_point.openness.max(Openness::Restricted);
                users.entry(entry_point).or_default().insert(self.cluster.name_at(*address));
            }
        }

        let entry_points = users.into_iter().map(|(entry_point, users)| {
            let who = first_names(users);
            let name = if entry_point.kind == EntryPointKind::Direct { who.clone() } else { entry_point.name.clone() };
            let who = if entry_point.openness == Openness::Nobody { format!("not {who}") } else { who };
            EntryPoint { name, who, ..entry_point }
        });
        EntryPoint::joined(entry_points)
    }

    /// The containers, hosts, devices, networks and sites that a source reaches through the overlay.
    fn direct_entry_points(&self, from: FlowParty, detail: SurveyDetail) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let containers = cluster.containers();
        let of_pod_policy = TrafficCuts::of_pod_policy(&cluster.tables.policy);

        let hosts = cluster.hosts.values().flat_map(|host| host_addresses(host.prefixes));
        let devices = cluster.tunnels().filter(|it| it.role == FlowPartyKind::Device).map(|it| it.prefix.addr());
        let others = hosts.chain(devices).filter(|_| detail != SurveyDetail::OwnContainers).map(|it| cluster.party(it));
        let parties: Vec<FlowParty> = containers.all.iter().map(|(party, _)| *party).chain(others).collect();

        let mut groups: HashMap<AllowedTraffic, (Vec<String>, Vec<usize>)> = HashMap::new();
        for (at, to) in parties.iter().enumerate().filter(|(_, to)| from.has_path_to(**to)) {
            if detail == SurveyDetail::OwnContainers && to.host != Some(PrefixOwner::Local) {
                continue;
            }
            for (access, flow, verdict) in
                self.access(from, *to, of_pod_policy.clone(), |state, flow| state.judge(flow))
            {
                let is_selected = match detail {
                    SurveyDetail::EntryPoint => !verdict.has_reason(&TRIVIAL),
                    SurveyDetail::OwnContainers => matches!(verdict.by, Some(DecidedBy::Rule(_))),
                    SurveyDetail::Everything => true,
                };
                // Sites and published ports have rows of their own.
                let is_listed_apart = verdict.has_reason(&[DefaultReason::Proxy])
                    || to.role == FlowPartyKind::Host && verdict.has_reason(&[DefaultReason::Published]);
                if is_selected && !is_listed_apart {
                    groups.entry(access).or_insert_with(|| (cluster.describe(flow, &verdict), Vec::new())).1.push(at);
                }
            }
        }

        let mut entry_points = Vec::new();
        for (access, (description, members)) in groups {
            let names = self.destination_names(from, &parties, members, &access, detail);
            entry_points.push(entry_point(&access, names, description));
        }
        if detail != SurveyDetail::OwnContainers {
            for tunnel in cluster
                .tunnels()
                .filter(|it| matches!(it.role, FlowPartyKind::Behind | FlowPartyKind::Spoke | FlowPartyKind::Foreign))
            {
                // A default route is the outside.
                if !tunnel.prefix.is_default_route() && !tunnel.prefix.contains(from.address) {
                    entry_points.extend(self.range_entry_points(from, tunnel.prefix, tunnel.role, Some(tunnel.host)));
                }
            }
            entry_points.extend(self.sites_from(from, detail));
        }
        entry_points.sort();
        entry_points
    }

    /// Names the destinations at some positions. A network stands for its containers if it has no others.
    fn destination_names(
        &self,
        from: FlowParty,
        parties: &[FlowParty],
        members: Vec<usize>,
        access: &AllowedTraffic,
        detail: SurveyDetail,
    ) -> Vec<String> {
        let mut members = BTreeSet::from_iter(members);
        let mut names = BTreeSet::new();

        for (network, all) in
            self.cluster.containers().by_network.iter().filter(|_| detail != SurveyDetail::OwnContainers)
        {
            let mut callable = all.iter().filter(|at| from.has_path_to(parties[**at])).peekable();
            // A rule may well be about a small network's only container, and not about the next one.
            let is_about_network = all.len() > 8 || !matches!(access.by, Some(DecidedBy::Rule(_)));
            if is_about_network && callable.peek().is_some() && callable.all(|at| members.contains(at)) {
                names.insert(format!("net:{network}"));
                all.iter().for_each(|at| _ = members.remove(at));
            }
        }
        names.extend(members.into_iter().map(|at| self.cluster.name_at(parties[at].address)));

        let more =
            names.len().saturating_sub(if detail == SurveyDetail::EntryPoint { MAX_DESTINATIONS } else { usize::MAX });
        let mut names: Vec<String> = names.into_iter().collect();
        names.truncate(names.len() - more);
        names.extend((more > 0).then(|| format!("~{more} more; use --from")));
        names
    }

    /// Goes through all traffic from one party to another, and groups the open part by its decisions.
    fn access(
        &self,
        from: FlowParty,
        to: FlowParty,
        mut cuts: TrafficCuts,
        judge: impl Fn(&ClusterModel<'_>, SampleFlow) -> SampleVerdict,
    ) -> Vec<SampledTraffic> {
        self.filters()
            .flat_map(|filter| filter.rules_between(from.address, to.address))
            .for_each(|it| cuts.add_rule(it));
        for (protocol, port) in self.special_ports(to) {
            cuts.add_ports(protocol, port, port);
        }

        let ranges = cuts.ranges();
        let mut found: Vec<SampledTraffic> = Vec::new();
        let mut open_ranges = 0;
        for range in &ranges {
            let (protocol, port) = range.sample(to.address);
            let flow = SampleFlow { from, to, protocol, port };
            let verdict = self.verdict(|state| judge(state, flow));
            if !verdict.is_open {
                continue;
            }

            open_ranges += 1;
            let (by, limits_requests) = (verdict.by, !verdict.checks.is_empty());
            match found.iter_mut().find(|(it, ..)| (it.by, it.limits_requests) == (by, limits_requests)) {
                Some((access, ..)) => range.append_to(&mut access.traffic),
                None => found.push((AllowedTraffic { traffic: vec![*range], by, limits_requests }, flow, verdict)),
            }
        }

        // Where all is open anyway, a published port is not an exception.
        let is_exception = |(.., verdict): &&SampledTraffic| !verdict.has_reason(&[DefaultReason::Published]);
        if open_ranges == ranges.len() && found.iter().filter(is_exception).count() == 1 {
            found.retain(|sampled| is_exception(&sampled));
            found[0].0.traffic.clear();
        }
        found
    }

    /// The ports of a destination that the filter treats differently without a rule.
    fn special_ports(&self, to: FlowParty) -> Vec<(u8, u16)> {
        let cluster = self.cluster;
        let mut ports = Vec::new();

        if self.is_proxy(to.address) {
            ports.extend(SITE_PORTS.map(|port| (TCP, port)));
        }
        // The filter lets an announced network call the target of a published port directly.
        ports.extend(cluster.tables.policy.published_ports(to.address));
        if let Some(pod) = cluster.tables.policy.pod_policy().and_then(|pod_policy| pod_policy.pod(to.address)) {
            ports.extend(pod.ports.iter().map(|named| (named.protocol.number(), named.port)));
        }
        if let (FlowPartyKind::Host, Some(host)) = (to.role, to.host.map(|owner| &cluster.hosts[&owner])) {
            ports.extend([(TCP, DNS_PORT), (UDP, DNS_PORT)]);
            let listeners = cluster.state.plan.facts.listeners.iter().filter(|it| it.host == host.name);
            ports.extend(listeners.flat_map(|listener| listener.ports).map(|port| (TCP, port)));
            if let Some(report) = host.report {
                ports.extend(report.published.iter().map(|port| (port.protocol.number(), port.host_port)));
                ports.extend(report.registered.iter().map(|at| (TCP, at.port())));
            }
        }
        ports
    }

    /// The parts of a network or of the outside that a source reaches. A part that differs from the one around it gets its own rows.
    fn range_entry_points(
        &self,
        from: FlowParty,
        whole: Prefix,
        role: FlowPartyKind,
        host: Option<PrefixOwner>,
    ) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        if !from.has_path_to(FlowParty { address: whole.addr(), host, role }) {
            return Vec::new();
        }

        let cuts = self.filters().flat_map(|filter| {
            filter.rules_from(from.address).filter_map(|rule| prefix_of(&rule.to)).chain(pod_policy_blocks(filter))
        });
        let mut excluded = cluster.inner_ranges();
        let tunnels = cluster.tunnels().filter(|tunnel| tunnel.role != FlowPartyKind::Outside);
        excluded.extend(tunnels.map(|tunnel| tunnel.prefix).filter(|other| other.len() > whole.len()));
        let ranges = divide(whole, cuts, &excluded);

        let of_pod_policy = TrafficCuts::of_pod_policy(&cluster.tables.policy);
        let mut reached: Vec<Vec<AllowedTraffic>> = Vec::new();
        let mut entry_points = Vec::new();
        for range in &ranges {
            let to = FlowParty { address: range.sample, host, role };
            let found = self.access(from, to, of_pod_policy.clone(), |state, flow| state.judge(flow));
            reached.push(found.iter().map(|(access, ..)| access.clone()).collect());

            let around = range.parent.map_or(&[][..], |parent| &reached[parent]);
            if around != reached[reached.len() - 1] {
                let name =
                    if range.prefix.is_default_route() { "the outside".to_owned() } else { prefix_name(&range.prefix) };
                entry_points.extend(self.entry_points_or_refusal(
                    &name,
                    found,
                    SampleFlow { from, to, protocol: TCP, port: 1 },
                    None,
                ));
            }
        }
        entry_points
    }

    /// The rows of a destination that is an exception from a wider one. If nothing reaches it, one row says why.
    fn entry_points_or_refusal(
        &self,
        name: &str,
        found: Vec<SampledTraffic>,
        flow: SampleFlow,
        refusal: Option<SampleVerdict>,
    ) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        if found.is_empty() && self.baseline.is_none() {
            let verdict = refusal.unwrap_or_else(|| cluster.judge(flow));
            let refused = AllowedTraffic { traffic: Vec::new(), by: verdict.by, limits_requests: false };
            let row = entry_point(&refused, vec![name.to_owned()], cluster.describe(flow, &verdict));
            return vec![EntryPoint { openness: Openness::Nobody, ..row }];
        }
        let row = |(access, flow, verdict): SampledTraffic| {
            entry_point(&access, vec![name.to_owned()], cluster.describe(flow, &verdict))
        };
        found.into_iter().map(row).collect()
    }

    /// The domains that rules name for a container, and its queries for other names.
    fn domain_entry_points(&self, from: FlowParty) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let policy = &cluster.tables.policy;
        let network = cluster.context.host.view.networks.get(cluster.context.zone.network_of(from.address));
        if network.is_some_and(|network| network.options.internal) {
            return Vec::new();
        }

        let may_ask = |name: &str| !matches!(policy.judge_lookup(&[from.address], name), LookupVerdict::Refused(_));
        let mut entry_points = Vec::new();

        if may_ask(UNNAMED) && self.servers_of(from).iter().any(|(_, port)| *port == DNS_PORT) {
            let (leads_to, decided_by) =
                (vec!["DNS for outside names".to_owned()], vec!["no rule refuses it".to_owned()]);
            entry_points.push(EntryPoint {
                kind: EntryPointKind::Direct,
                leads_to,
                decided_by,
                ..EntryPoint::default()
            });
        }

        let rules: Vec<_> = policy.rules_from(from.address).filter(|it| matches!(it.to, Selector::Domain(_))).collect();
        let prefixes = policy.rules_from(from.address).filter_map(|rule| prefix_of(&rule.to));
        let outside = divide(everywhere(from.address), prefixes, &cluster.inner_ranges());
        let Some(unnamed) = outside.first().filter(|_| !rules.is_empty()) else { return entry_points };
        let to = FlowParty { address: unnamed.sample, host: None, role: FlowPartyKind::Outside };

        let mut cuts = TrafficCuts::default();
        rules.iter().for_each(|rule| cuts.add_rule(rule));
        let answer = Arc::new(AssumedAnswer::default());
        let filter = policy.clone().with_learned(Some(answer.clone()), &Fib::default());
        for rule in rules {
            let Selector::Domain(pattern) = &rule.to else { continue };
            // No rule can have this label, so only wildcards cover the name.
            let name = pattern.replace('*', "-");
            answer.0.lock().clone_from(&name);

            let judge = |state: &ClusterModel<'_>, flow| state.judge_with(&filter, flow);
            let mut found = if may_ask(&name) { self.access(from, to, cuts.clone(), judge) } else { Vec::new() };
            // What a default allows is in the row of the whole outside.
            found.retain(|(access, ..)| {
                rule.action != FilterAction::Allow || matches!(access.by, Some(DecidedBy::Rule(_)))
            });
            if !found.is_empty() || rule.action != FilterAction::Allow {
                let flow = SampleFlow { from, to, protocol: TCP, port: 1 };
                entry_points.extend(self.entry_points_or_refusal(
                    &format!("domain:{pattern}"),
                    found,
                    flow,
                    Some(judge(cluster, flow)),
                ));
            }
        }
        entry_points
    }

    /// The daemon's servers on a container's host. No default closes them, and only the API can be closed by a rule.
    fn own_servers(&self, from: FlowParty) -> Option<EntryPoint> {
        let cluster = self.cluster;
        let to = cluster.party(cluster.hosts[&from.host?].numbered(1, from.address)?);
        let is_open = |(protocol, port): &&(u8, u16)| {
            let verdict = cluster.judge(SampleFlow { from, to, protocol: *protocol, port: *port });
            *port == DNS_PORT || verdict.is_open || !matches!(verdict.by, Some(DecidedBy::Rule(_)))
        };

        let ports = BTreeSet::from_iter(self.servers_of(from).iter().filter(is_open));
        let traffic =
            ports.into_iter().map(|&(protocol, port)| TrafficRange::Ports { protocol, first: port, last: port });
        let access = AllowedTraffic { traffic: traffic.collect(), by: None, limits_requests: false };
        let description = vec!["a host serves DNS and its API to its containers".to_owned()];
        (!access.traffic.is_empty()).then(|| entry_point(&access, vec![cluster.name_at(to.address)], description))
    }

    fn servers_of(&self, party: FlowParty) -> &[(u8, u16)] {
        party.host.and_then(|owner| self.cluster.hosts[&owner].report).map_or(&[], |report| &report.servers)
    }
}

fn entry_point(access: &AllowedTraffic, leads_to: Vec<String>, mut decided_by: Vec<String>) -> EntryPoint {
    if decided_by.is_empty() {
        decided_by.push("containers on one bridge are not filtered".to_owned());
    }
    EntryPoint {
        kind: EntryPointKind::Direct,
        leads_to,
        traffic: access.traffic.iter().map(ToString::to_string).collect(),
        limits_requests: access.limits_requests,
        decided_by,
        ..EntryPoint::default()
    }
}

/// Makes the filter believe that a container has got every address under this name.
#[derive(Debug, Default)]
struct AssumedAnswer(Mutex<String>);

impl LearnedNames for AssumedAnswer {
    fn visit(&self, _: IpAddr, _: IpAddr, _: FlowAge, visit: &mut dyn FnMut(&str)) {
        visit(&self.0.lock());
    }
}
