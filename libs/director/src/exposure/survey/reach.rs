//! Lists what a source can reach directly: containers, hosts, devices, networks, the outside, and domains there.
//!
//! A source is a given address, or an [`ExternalSource`]. Addresses and ports are split wherever a rule begins or ends, and one
//! sample flow is judged for each range. Each result is a row of the report, an [`EntryPoint`], even if it is outbound or a refusal.
//! With a baseline (the cluster on the other side of a change), [`ExposureSurvey::verdict`] leaves out what is open in both.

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
use crate::exposure::cluster::{ClusterModel, ExternalSource, FlowParty, FlowPartyKind};
use crate::exposure::ranges::{
    TrafficRange, TrafficSplitPoints, all_addresses, pod_policy_blocks, prefix_name, prefix_names, prefix_of,
    split_prefix,
};
use crate::host_addresses;

const DNS_PORT: u16 = 53;
/// The most destinations that one row of an external source names.
const MAX_DESTINATIONS: usize = 200;
/// The reasons for allowing ping and DNS at a host, which the list of all entry points leaves out.
const TRIVIAL_REASONS: [DefaultReason; 2] = [DefaultReason::HostEcho, DefaultReason::DeviceHost];

/// The traffic that one decision lets through to a destination.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct AllowedTraffic {
    /// Empty if that is all.
    traffic: Vec<TrafficRange>,
    by: Option<DecidedBy>,
    has_request_rules: bool,
}

/// Allowed traffic, with its first sample flow and the verdict on that.
type SampledTraffic = (AllowedTraffic, SampleFlow, SampleVerdict);

impl ExposureSurvey<'_> {
    /// The entry points of all devices, networks and foreign peers.
    pub(crate) fn external_entry_points(&self) -> Vec<EntryPoint> {
        self.external_entry_points_in(SurveyDetail::Inbound)
    }

    pub(crate) fn external_entry_points_in(&self, detail: SurveyDetail) -> Vec<EntryPoint> {
        let mut entry_points = Vec::new();
        for source in self.cluster.external_sources() {
            // All that a new source reaches is new, whatever the baseline would allow its address.
            match self.baseline.map(|baseline| baseline.external_sources().find(|other| other.is_same(source))) {
                Some(None) => entry_points.extend(ExposureSurvey::of(self.cluster).entry_points_of(
                    source,
                    &BTreeSet::new(),
                    detail,
                )),
                Some(Some(before)) => entry_points.extend(self.entry_points_of(source, &before.networks, detail)),
                None => entry_points.extend(self.entry_points_of(source, &BTreeSet::new(), detail)),
            }
        }

        // A device has a row that leads nowhere only if none of its addresses leads anywhere.
        let open = BTreeSet::from_iter(
            entry_points.iter().filter(|it| it.openness != Openness::Nobody).map(|it| it.who.clone()),
        );
        entry_points.retain(|entry_point| entry_point.openness != Openness::Nobody || !open.contains(&entry_point.who));
        entry_points
    }

    /// The rows of an external source. `known_networks` are those that a device has in the baseline too.
    fn entry_points_of(
        &self,
        source: &ExternalSource,
        known_networks: &BTreeSet<String>,
        detail: SurveyDetail,
    ) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let split_points = self.filters().flat_map(|filter| {
            filter.rules().iter().filter_map(|rule| prefix_of(&rule.from)).chain(pod_policy_blocks(filter))
        });
        let others =
            cluster.external_sources().map(|other| other.prefix).filter(|other| other.len() > source.prefix.len());
        let mut excluded = if source.role == FlowPartyKind::Device { Vec::new() } else { cluster.overlay_ranges() };
        excluded.extend(others);
        let ranges = split_prefix(source.prefix, split_points, &excluded);

        let reached: Vec<Vec<EntryPoint>> =
            ranges.iter().map(|range| self.direct_entry_points(source.party(range.sample), detail)).collect();
        let is_like_parent = |at: usize| ranges[at].parent.is_some_and(|parent| reached[parent] == reached[at]);

        let mut entry_points = Vec::new();
        for (at, range) in ranges.iter().enumerate().filter(|(at, _)| !is_like_parent(*at)) {
            let mut own = reached[at].clone();
            // The network of a device may have no container yet.
            let containers = &cluster.containers().by_network;
            let empty = source.networks.difference(known_networks).filter(|name| !containers.contains_key(*name));
            own.extend(empty.filter(|_| detail == SurveyDetail::Inbound).map(|name| EntryPoint {
                leads_to: vec![format!("net:{name}")],
                decided_by: vec![DefaultReason::DeviceNetwork.to_string()],
                ..EntryPoint::default()
            }));
            own.iter_mut().for_each(|entry_point| entry_point.openness = Openness::Restricted);
            if own.is_empty() && self.baseline.is_none() && range.parent.is_none() && detail == SurveyDetail::Inbound {
                let leads_to = vec!["nothing".to_owned()];
                own.push(EntryPoint { openness: Openness::Nobody, leads_to, ..EntryPoint::default() });
            }

            let inner =
                ranges.iter().enumerate().filter(|(inner, it)| it.parent == Some(at) && !is_like_parent(*inner));
            let exceptions: Vec<Prefix> = inner.map(|(_, it)| it.prefix).collect();
            let who = match source.kind {
                EntryPointKind::Device => format!("device:{}", source.name),
                _ if exceptions.is_empty() => prefix_name(&range.prefix),
                _ => format!("{} except {}", prefix_name(&range.prefix), prefix_names(&exceptions)),
            };
            let hosts = Vec::from_iter(cluster.hosts.get(&source.host).map(|host| host.name.to_owned()));
            entry_points.extend(own.into_iter().map(|entry_point| EntryPoint {
                kind: source.kind,
                name: source.name.clone(),
                hosts: hosts.clone(),
                who: who.clone(),
                ..entry_point
            }));
        }
        entry_points
    }

    /// All that some addresses can reach. Those with the same result share a row.
    pub(crate) fn entry_points_from(&self, sources: &[IpAddr]) -> Vec<EntryPoint> {
        let mut sources_by_row: BTreeMap<EntryPoint, BTreeSet<String>> = BTreeMap::new();
        for address in sources {
            let from = self.cluster.party(*address);
            let mut entry_points = self.direct_entry_points(from, SurveyDetail::Full);
            if from.role == FlowPartyKind::Container {
                entry_points.extend(self.daemon_servers_entry_point(from));
                entry_points.extend(self.instances_from(from));
                entry_points.extend(self.range_entry_points(
                    from,
                    all_addresses(*address),
                    FlowPartyKind::Outside,
                    None,
                ));
                entry_points.extend(self.domain_entry_points(from));
            }
            entry_points.extend(self.ports_from(from));

            for mut entry_point in entry_points {
                entry_point.openness = entry_point.openness.max(Openness::Restricted);
                sources_by_row.entry(entry_point).or_default().insert(self.cluster.name_at(*address));
            }
        }

        let entry_points = sources_by_row.into_iter().map(|(entry_point, sources_by_row)| {
            let who = first_names(sources_by_row);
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
        let pod_policy_splits = TrafficSplitPoints::of_pod_policy(&cluster.tables.policy);

        let hosts = cluster.hosts.values().flat_map(|host| host_addresses(host.prefixes));
        let hosts = hosts.chain(cluster.guarded_addresses(from));
        let devices =
            cluster.external_sources().filter(|it| it.role == FlowPartyKind::Device).map(|it| it.prefix.addr());
        let others =
            hosts.chain(devices).filter(|_| detail != SurveyDetail::LocalContainersByRule).map(|it| cluster.party(it));
        let parties: Vec<FlowParty> = containers.all.iter().map(|(party, _)| *party).chain(others).collect();

        let mut groups: HashMap<AllowedTraffic, (Vec<String>, Vec<usize>)> = HashMap::new();
        for (at, to) in parties.iter().enumerate().filter(|(_, to)| from.has_path_to(**to)) {
            if detail == SurveyDetail::LocalContainersByRule && to.host != Some(PrefixOwner::Local) {
                continue;
            }
            for (allowed_traffic, flow, verdict) in
                self.allowed_traffic(from, *to, pod_policy_splits.clone(), |model, flow| model.judge(flow))
            {
                let is_selected = match detail {
                    SurveyDetail::Inbound => !verdict.has_reason(&TRIVIAL_REASONS),
                    SurveyDetail::LocalContainersByRule => matches!(verdict.by, Some(DecidedBy::Rule(_))),
                    SurveyDetail::Full => true,
                };
                // Sites and published ports have rows of their own.
                let is_listed_apart = verdict.has_reason(&[DefaultReason::Proxy])
                    || to.role == FlowPartyKind::Host && verdict.has_reason(&[DefaultReason::Published]);
                if is_selected && !is_listed_apart {
                    groups
                        .entry(allowed_traffic)
                        .or_insert_with(|| (cluster.describe(flow, &verdict), Vec::new()))
                        .1
                        .push(at);
                }
            }
        }

        let mut entry_points = Vec::new();
        for (allowed_traffic, (description, destination_indexes)) in groups {
            let names = self.destination_names(from, &parties, destination_indexes, &allowed_traffic, detail);
            entry_points.push(entry_point(&allowed_traffic, names, description));
        }
        if detail != SurveyDetail::LocalContainersByRule {
            for source in cluster.external_sources().filter(|it| {
                matches!(
                    it.role,
                    FlowPartyKind::AnnouncedNetwork | FlowPartyKind::AnnouncedPeer | FlowPartyKind::ForeignPeer
                )
            }) {
                // A default route is the outside.
                if !source.prefix.is_default_route() && !source.prefix.contains(from.address) {
                    entry_points.extend(self.range_entry_points(from, source.prefix, source.role, Some(source.host)));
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
        destination_indexes: Vec<usize>,
        allowed_traffic: &AllowedTraffic,
        detail: SurveyDetail,
    ) -> Vec<String> {
        let mut destination_indexes = BTreeSet::from_iter(destination_indexes);
        let mut names = BTreeSet::new();

        for (network, all) in
            self.cluster.containers().by_network.iter().filter(|_| detail != SurveyDetail::LocalContainersByRule)
        {
            let is_other = |to: IpAddr| to != from.address && to.is_ipv4() == from.address.is_ipv4();
            let mut callable = all.iter().filter(|at| is_other(parties[**at].address)).peekable();
            // A rule may well be about a small network's only container, and not about the next one.
            let is_about_network = all.len() > 8 || !matches!(allowed_traffic.by, Some(DecidedBy::Rule(_)));
            if is_about_network && callable.peek().is_some() && callable.all(|at| destination_indexes.contains(at)) {
                names.insert(format!("net:{network}"));
                all.iter().for_each(|at| _ = destination_indexes.remove(at));
            }
        }
        names.extend(destination_indexes.into_iter().map(|at| self.cluster.name_at(parties[at].address)));

        let more =
            names.len().saturating_sub(if detail == SurveyDetail::Inbound { MAX_DESTINATIONS } else { usize::MAX });
        let mut names: Vec<String> = names.into_iter().collect();
        names.truncate(names.len() - more);
        names.extend((more > 0).then(|| format!("~{more} more; use --from")));
        names
    }

    /// Goes through all traffic from one party to another, and groups the open part by its decisions.
    fn allowed_traffic(
        &self,
        from: FlowParty,
        to: FlowParty,
        mut split_points: TrafficSplitPoints,
        judge: impl Fn(&ClusterModel<'_>, SampleFlow) -> SampleVerdict,
    ) -> Vec<SampledTraffic> {
        self.filters()
            .flat_map(|filter| filter.rules_between(from.address, to.address))
            .for_each(|it| split_points.add_rule(it));
        for (protocol, port) in self.special_ports(to) {
            split_points.add_ports(protocol, port, port);
        }

        let ranges = split_points.ranges();
        let mut found: Vec<SampledTraffic> = Vec::new();
        let mut open_ranges = 0;
        for range in &ranges {
            let (protocol, port) = range.sample(to.address);
            let flow = SampleFlow { from, to, protocol, port };
            let verdict = self.verdict(|model| judge(model, flow));
            if !verdict.is_open {
                continue;
            }

            open_ranges += 1;
            let (by, has_request_rules) = (verdict.by, !verdict.request_checks.is_empty());
            match found.iter_mut().find(|(it, ..)| (it.by, it.has_request_rules) == (by, has_request_rules)) {
                Some((allowed_traffic, ..)) => range.append_to(&mut allowed_traffic.traffic),
                None => found.push((AllowedTraffic { traffic: vec![*range], by, has_request_rules }, flow, verdict)),
            }
        }

        // If one decision opens everything apart from published ports, those need no row of their own.
        let is_not_by_published_port =
            |(.., verdict): &&SampledTraffic| !verdict.has_reason(&[DefaultReason::Published]);
        if open_ranges == ranges.len() && found.iter().filter(is_not_by_published_port).count() == 1 {
            found.retain(|sampled| is_not_by_published_port(&sampled));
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
            let listeners = cluster.variant.plan.facts.listeners.iter().filter(|it| it.host == host.name);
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

        let split_points = self.filters().flat_map(|filter| {
            filter.rules_from(from.address).filter_map(|rule| prefix_of(&rule.to)).chain(pod_policy_blocks(filter))
        });
        // A host has rows of its own.
        let of_hosts = BTreeSet::from_iter(cluster.guarded_addresses(from).map(Prefix::host));
        let split_points = split_points.filter(|prefix| !of_hosts.contains(prefix));
        let mut excluded = cluster.overlay_ranges();
        let tunnels = cluster.external_sources().filter(|source| source.role != FlowPartyKind::Outside);
        excluded.extend(tunnels.map(|source| source.prefix).filter(|other| other.len() > whole.len()));
        let ranges = split_prefix(whole, split_points, &excluded);

        let pod_policy_splits = TrafficSplitPoints::of_pod_policy(&cluster.tables.policy);
        let mut reached: Vec<Vec<AllowedTraffic>> = Vec::new();
        let mut entry_points = Vec::new();
        for range in &ranges {
            let to = FlowParty { address: range.sample, host, role };
            let found = self.allowed_traffic(from, to, pod_policy_splits.clone(), |model, flow| model.judge(flow));
            reached.push(found.iter().map(|(allowed_traffic, ..)| allowed_traffic.clone()).collect());

            let parent_traffic = range.parent.map_or(&[][..], |parent| &reached[parent]);
            if parent_traffic != reached[reached.len() - 1] {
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
            let refused = AllowedTraffic { traffic: Vec::new(), by: verdict.by, has_request_rules: false };
            let row = entry_point(&refused, vec![name.to_owned()], cluster.describe(flow, &verdict));
            return vec![EntryPoint { openness: Openness::Nobody, ..row }];
        }
        let row = |(allowed_traffic, flow, verdict): SampledTraffic| {
            entry_point(&allowed_traffic, vec![name.to_owned()], cluster.describe(flow, &verdict))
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

        let may_resolve = |name: &str| !matches!(policy.judge_lookup(&[from.address], name), LookupVerdict::Refused(_));
        let mut entry_points = Vec::new();

        if may_resolve(UNNAMED) && self.daemon_server_ports(from).iter().any(|(_, port)| *port == DNS_PORT) {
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
        let outside = split_prefix(all_addresses(from.address), prefixes, &cluster.overlay_ranges());
        let Some(outside_range) = outside.first().filter(|_| !rules.is_empty()) else { return entry_points };
        let to = FlowParty { address: outside_range.sample, host: None, role: FlowPartyKind::Outside };

        let mut split_points = TrafficSplitPoints::default();
        rules.iter().for_each(|rule| split_points.add_rule(rule));
        let answer = Arc::new(AssumedAnswer::default());
        let filter = policy.clone().with_learned(Some(answer.clone()), &Fib::default());
        for rule in rules {
            let Selector::Domain(pattern) = &rule.to else { continue };
            // No rule can have this label, so only wildcards cover the name.
            let name = pattern.replace('*', "-");
            answer.0.lock().clone_from(&name);

            let judge = |model: &ClusterModel<'_>, flow| model.judge_with(&filter, flow);
            let mut found = if may_resolve(&name) {
                self.allowed_traffic(from, to, split_points.clone(), judge)
            } else {
                Vec::new()
            };
            // Traffic that a default allows is in the row of the whole outside.
            found.retain(|(allowed_traffic, ..)| {
                rule.action != FilterAction::Allow || matches!(allowed_traffic.by, Some(DecidedBy::Rule(_)))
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
    fn daemon_servers_entry_point(&self, from: FlowParty) -> Option<EntryPoint> {
        let cluster = self.cluster;
        let to = cluster.party(cluster.hosts[&from.host?].reserved_address(1, from.address)?);
        let is_open = |(protocol, port): &&(u8, u16)| {
            let verdict = cluster.judge(SampleFlow { from, to, protocol: *protocol, port: *port });
            *port == DNS_PORT || verdict.is_open || !matches!(verdict.by, Some(DecidedBy::Rule(_)))
        };

        let ports = BTreeSet::from_iter(self.daemon_server_ports(from).iter().filter(is_open));
        let traffic =
            ports.into_iter().map(|&(protocol, port)| TrafficRange::Ports { protocol, first: port, last: port });
        let allowed_traffic = AllowedTraffic { traffic: traffic.collect(), by: None, has_request_rules: false };
        let description = vec!["a host serves DNS and its API to its containers".to_owned()];
        (!allowed_traffic.traffic.is_empty())
            .then(|| entry_point(&allowed_traffic, vec![cluster.name_at(to.address)], description))
    }

    fn daemon_server_ports(&self, party: FlowParty) -> &[(u8, u16)] {
        party.host.and_then(|owner| self.cluster.hosts[&owner].report).map_or(&[], |report| &report.servers)
    }
}

fn entry_point(allowed_traffic: &AllowedTraffic, leads_to: Vec<String>, mut decided_by: Vec<String>) -> EntryPoint {
    if decided_by.is_empty() {
        decided_by.push("containers on one bridge are not filtered".to_owned());
    }
    EntryPoint {
        kind: EntryPointKind::Direct,
        leads_to,
        traffic: allowed_traffic.traffic.iter().map(ToString::to_string).collect(),
        limits_requests: allowed_traffic.has_request_rules,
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
