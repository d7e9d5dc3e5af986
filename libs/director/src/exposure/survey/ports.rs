//! Lists the ports that hosts forward, such as published ports and NodePorts, with the clients that may use each.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{EntryPoint, EntryPointKind, Openness};
use overlay_dataplane::{DecidedBy, DefaultReason};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::Prefix;

use super::{ExposureSurvey, SampleFlow, SampleVerdict};
use crate::exposure::cluster::{ClusterModel, FlowParty, FlowPartyKind, HostedPort};
use crate::exposure::ranges::{
    self, AddressClass, all_addresses, pod_policy_blocks, prefix_of, protocol_name, split_prefix,
};
use crate::exposure::report::ForwardedPort;

impl HostedPort {
    /// Its row, without anything about clients.
    fn entry_point(&self, cluster: &ClusterModel<'_>) -> EntryPoint {
        let ForwardedPort { kind, at, protocol, label, targets, key, .. } = &self.port;
        let name = match at.port() {
            0 => at.ip().to_string(),
            _ => format!("{at}/{}", protocol_name(*protocol)),
        };
        let leads_to = match label.as_str() {
            "" => targets.iter().map(|to| format!("{}:{}", cluster.name_at(to.ip()), to.port())).collect(),
            service => vec![service.to_owned()],
        };
        let hosts = self.shown_hosts.clone();
        EntryPoint { kind: *kind, name, hosts, leads_to, decided_by: vec![key.clone()], ..EntryPoint::default() }
    }

    /// The flow that the filter sees for an outside client.
    fn flow(&self, cluster: &ClusterModel<'_>, client: IpAddr, target: SocketAddr) -> SampleFlow {
        let to = cluster.party(target.ip());
        let from = match self.port.mask.map(|mask| cluster.party(mask)) {
            Some(mask) => mask,
            None if cluster.tables.is_outside(client) => {
                FlowParty { address: client, host: to.host, role: FlowPartyKind::Outside }
            }
            None => FlowParty { address: client, host: to.host, role: FlowPartyKind::AnnouncedNetwork },
        };
        SampleFlow { from, to, protocol: self.port.protocol, port: target.port() }
    }
}

impl ClusterModel<'_> {
    /// Judges an outside client's call to a port, which leads it to one of its targets.
    fn judge_port(&self, hosted: &HostedPort, client: IpAddr, target: SocketAddr) -> SampleVerdict {
        let found = self.ports.binary_search_by_key(&hosted.sort_key(), HostedPort::sort_key);
        let Some(hosted) = found.ok().map(|at| &self.ports[at]).filter(|it| it.port.targets.contains(&target)) else {
            return SampleVerdict::unfiltered(false);
        };
        let ForwardedPort { kind, mask, .. } = &hosted.port;
        if !hosted.port.admits(client) {
            return SampleVerdict::unfiltered(false);
        }

        let flow = hosted.flow(self, client, target);
        if mask.is_none() && flow.to.role != FlowPartyKind::Container {
            return SampleVerdict::unfiltered(true);
        }
        if client.is_ipv4() != target.is_ipv4() {
            // The relay is no proxy, so a rule about requests refuses its clients.
            let verdict = self.judge(flow);
            let is_open = verdict.is_open && verdict.request_checks.is_empty();
            return SampleVerdict { is_open, by: verdict.by, request_checks: Vec::new() };
        }
        let is_masked_port = *kind == EntryPointKind::Port && mask.is_some();
        self.refusal_of_sender(flow, client).filter(|_| is_masked_port).unwrap_or_else(|| self.judge(flow))
    }

    /// The refusal of the real sender behind a placeholder address at a published port.
    fn refusal_of_sender(&self, masked: SampleFlow, sender: IpAddr) -> Option<SampleVerdict> {
        let refusal = self.tables.policy.predict_masked(&masked.tuple(), sender)?;
        Some(SampleVerdict { is_open: false, by: Some(refusal.by), request_checks: Vec::new() })
    }

    /// The verdict on a container's call to a port of its own host, if the first rule that matches is about the address and port that
    /// it has `called`. `direct` is the flow to the port's target, and `masked` the same as the target sees it.
    fn judge_as_called(
        &self,
        called: SampleFlow,
        direct: SampleFlow,
        masked: SampleFlow,
    ) -> Option<(SampleFlow, SampleVerdict)> {
        let rule_of = |verdict: &SampleVerdict| match verdict.by {
            Some(DecidedBy::Rule(number)) => Some(number),
            _ => None,
        };
        let verdict = self.judge(called);
        let number = rule_of(&verdict)?;
        // A rule about requests refuses only calls from a tunnel, which no proxy could check.
        let is_about_requests = self.tables.policy.rules().get(number as usize)?.leaves_connections();
        if is_about_requests || rule_of(&self.judge(direct)).is_some_and(|other| other <= number) {
            return None;
        }

        // The packet path then judges the translated address. An earlier rule about that decides for everybody behind it.
        let of_masked = self.judge(masked);
        let decides_masked = rule_of(&of_masked).is_some_and(|other| other < number);
        Some(if verdict.is_open && !of_masked.is_open || decides_masked {
            (masked, of_masked)
        } else {
            (called, verdict)
        })
    }

    /// The verdicts on the paths by which a source inside the overlay can call a port.
    fn judge_port_inside(
        &self,
        hosted: &HostedPort,
        from: FlowParty,
        target: SocketAddr,
    ) -> Vec<(SampleFlow, SampleVerdict)> {
        let ForwardedPort { kind, at, protocol, mask, .. } = hosted.port;
        let host = &self.hosts[&hosted.host];
        let direct = SampleFlow { from, to: self.party(target.ip()), protocol, port: target.port() };
        let is_container = from.role == FlowPartyKind::Container;
        let judged = |flow: SampleFlow| (flow, self.judge(flow));

        // A container's own host translates the address of a service. Networks are not kept apart there.
        if kind != EntryPointKind::Port {
            let (flow, mut verdict) = judged(direct);
            let is_confined = self.judge(SampleFlow {
                to: FlowParty { address: at.ip(), host: None, role: FlowPartyKind::Outside },
                ..direct
            });
            verdict.is_open |= verdict.has_reason(&[DefaultReason::Apart]);
            verdict.is_open &= !is_confined.has_reason(&[DefaultReason::Internal]);
            verdict.is_open &= !is_container || hosted.port.admits(from.address);
            return if is_container || from.role == FlowPartyKind::Host { vec![(flow, verdict)] } else { Vec::new() };
        }

        if from.host == Some(hosted.host) && from.role == FlowPartyKind::Host {
            return vec![judged(direct)];
        }
        // To containers, a relay's port is one of the host's own.
        if at.ip().is_loopback() || is_container && at.is_ipv4() != target.is_ipv4() {
            return Vec::new();
        }

        let is_bound =
            |address: &IpAddr| address.is_ipv4() == at.is_ipv4() && (at.ip().is_unspecified() || *address == at.ip());
        if from.host == Some(hosted.host) && is_container {
            let Some(placeholder) = mask.or(host.reserved_address(2, at.ip())) else { return Vec::new() };
            let masked = SampleFlow { from: self.party(placeholder), ..direct };
            let by_target =
                self.refusal_of_sender(masked, from.address).map_or_else(|| judged(masked), |it| (direct, it));

            // A rule may name one address of the host, so each is a path of its own.
            let reported = host.report.into_iter().flat_map(|report| report.addresses.iter().copied());
            let addresses = host.reserved_address(1, at.ip()).into_iter().chain(reported).filter(is_bound);
            let calls = addresses.map(|own| SampleFlow { to: self.party(own), port: at.port(), ..direct });
            let verdicts = calls.map(|called| self.judge_as_called(called, direct, masked));
            let verdicts = Vec::from_iter(verdicts.map(|verdict| verdict.unwrap_or_else(|| by_target.clone())));
            return if verdicts.is_empty() { vec![by_target] } else { verdicts };
        }

        let mut verdicts = Vec::new();
        if let Some(own) = host.reserved_address(1, at.ip()).filter(|own| is_bound(own) && mask.is_none()) {
            let flow = SampleFlow { to: self.party(own), port: at.port(), ..direct };
            verdicts.extend(from.has_path_to(flow.to).then(|| judged(flow)));
        }
        let is_of_host = |address: &IpAddr| self.party(*address).host == Some(hosted.host);
        let carried: Vec<IpAddr> = self.guarded_addresses(from).filter(is_of_host).collect();
        let at_underlay = carried.iter().filter(|address| is_bound(address));
        verdicts.extend(at_underlay.map(|own| judged(SampleFlow { to: self.party(*own), port: at.port(), ..direct })));
        if is_container && !carried.is_empty() {
            return verdicts;
        }

        // Outside the overlay, the port sees an address of the caller's host.
        let addresses_of = |owner: Option<PrefixOwner>| {
            let report = owner.and_then(|owner| self.hosts[&owner].report);
            report.into_iter().flat_map(|report| report.addresses.iter().copied())
        };
        let can_reach_outside = |address: IpAddr| {
            let flow = SampleFlow {
                to: FlowParty { address, host: None, role: FlowPartyKind::Outside },
                port: at.port(),
                ..direct
            };
            from.role == FlowPartyKind::Host || is_container && self.judge(flow).is_open
        };
        if addresses_of(Some(hosted.host)).filter(is_bound).any(can_reach_outside) {
            let clients = addresses_of(from.host).filter(|address| address.is_ipv4() == at.is_ipv4());
            verdicts.extend(clients.map(|it| (hosted.flow(self, it, target), self.judge_port(hosted, it, target))));
        }
        verdicts
    }
}

impl ExposureSurvey<'_> {
    /// The ports of the hosts that have reported.
    pub(crate) fn host_port_entry_points(&self) -> Vec<EntryPoint> {
        self.port_entry_points(|port| port.kind != EntryPointKind::Public)
    }

    pub(crate) fn public_entry_points(&self) -> Vec<EntryPoint> {
        self.port_entry_points(|port| port.kind == EntryPointKind::Public)
    }

    pub(crate) fn port_entry_points(&self, is_selected: impl Fn(&ForwardedPort) -> bool) -> Vec<EntryPoint> {
        let mut range_cache = HashMap::new();
        let selected = self.cluster.ports.iter().filter(|hosted| is_selected(&hosted.port));
        let entry_points = selected.map(|hosted| self.port_entry_point(hosted, &mut range_cache));
        entry_points.filter(|entry_point| self.baseline.is_none() || entry_point.openness != Openness::Nobody).collect()
    }

    /// `range_cache` keeps the ranges of clients for each list of prefixes, which most ports share.
    fn port_entry_point(
        &self,
        hosted: &HostedPort,
        range_cache: &mut HashMap<Vec<Prefix>, Vec<AddressClass>>,
    ) -> EntryPoint {
        let (cluster, port) = (self.cluster, &hosted.port);
        let mut entry_point = hosted.entry_point(cluster);
        let closed =
            |entry_point, who: &str| EntryPoint { openness: Openness::Nobody, who: who.to_owned(), ..entry_point };

        if port.at.ip().is_loopback() {
            return closed(entry_point, "only its host");
        }
        if cluster.tables.in_pool(port.at.ip()) {
            return closed(entry_point, "only the overlay");
        }
        match (self.baseline, &hosted.outage) {
            (None, Some(outage)) => return closed(entry_point, &format!("nobody: {outage}")),
            (None, None) if port.targets.is_empty() => return closed(entry_point, "nobody: it has no instance"),
            // It opens with its first instance, and no further change.
            (Some(baseline), _) if port.targets.is_empty() => {
                let is_known =
                    |other: &HostedPort| other.sort_key() == hosted.sort_key() && other.port.label == port.label;
                entry_point.who = "anybody".to_owned();
                return if baseline.ports.iter().any(is_known) { closed(entry_point, "nobody") } else { entry_point };
            }
            _ => {}
        }

        let whole = all_addresses(port.at.ip());
        let mut split_points = BTreeSet::from([whole]);
        split_points.extend(port.sources.iter().flatten());
        for filter in self.filters() {
            let rules = port.targets.iter().flat_map(|target| filter.rules_to(target.ip()));
            split_points.extend(rules.filter_map(|rule| prefix_of(&rule.from)).chain(pod_policy_blocks(filter)));
        }
        let clients = range_cache.entry(split_points.into_iter().collect()).or_insert_with_key(|split_points| {
            split_prefix(whole, split_points.iter().copied(), &cluster.overlay_ranges())
        });

        let mut deciders = Vec::new();
        let mut is_open = Vec::new();
        for client in clients.iter() {
            let judged = port
                .targets
                .iter()
                .map(|target| (*target, self.verdict(|model| model.judge_port(hosted, client.sample, *target))));
            let (target, verdict) =
                find_or_first(judged, |(_, verdict)| verdict.is_open).expect("the port has a target");

            entry_point.limits_requests |= verdict.is_open && !verdict.request_checks.is_empty();
            is_open.push(verdict.is_open);
            let differs_from_parent = client.parent.is_none_or(|wider| is_open[wider] != verdict.is_open);
            let is_open_by_default = verdict.is_open
                && verdict.request_checks.is_empty()
                && matches!(verdict.by, Some(DecidedBy::Default(_)));
            if differs_from_parent && !is_open_by_default && !deciders.contains(&verdict.by) {
                deciders.push(verdict.by);
                entry_point.decided_by.extend(cluster.describe(hosted.flow(cluster, client.sample, target), &verdict));
            }
        }
        (entry_point.openness, entry_point.who) = ranges::describe_sources(clients, &is_open);
        entry_point
    }

    /// The ports that a source can use.
    pub(crate) fn ports_from(&self, from: FlowParty) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let mut entry_points = Vec::new();

        for hosted in &cluster.ports {
            let at = hosted.port.at.ip();
            if at.is_ipv4() != from.address.is_ipv4() || hosted.outage.is_some() {
                continue;
            }

            // A machine in an announced network can also call the hosts as any outside client does.
            let is_outside_client = matches!(from.role, FlowPartyKind::Outside | FlowPartyKind::AnnouncedNetwork)
                && !at.is_loopback()
                && !cluster.tables.in_pool(at);
            let judged = hosted.port.targets.iter().flat_map(|target| {
                let mut verdicts = match from.role {
                    FlowPartyKind::Outside => Vec::new(),
                    _ => cluster.judge_port_inside(hosted, from, *target),
                };
                verdicts.extend(is_outside_client.then(|| {
                    (hosted.flow(cluster, from.address, *target), cluster.judge_port(hosted, from.address, *target))
                }));
                verdicts
            });

            let Some((flow, verdict)) = judged.into_iter().find(|(_, verdict)| verdict.is_open) else { continue };
            let mut entry_point = hosted.entry_point(cluster);
            entry_point.limits_requests = !verdict.request_checks.is_empty();
            if !matches!(verdict.by, Some(DecidedBy::Default(_))) {
                entry_point.decided_by.extend(cluster.describe(flow, &verdict));
            }
            entry_points.push(entry_point);
        }
        entry_points
    }
}

/// The first item that passes a test, or else the first of all.
fn find_or_first<T>(mut items: impl Iterator<Item = T>, passes: impl Fn(&T) -> bool) -> Option<T> {
    let first = items.next()?;
    if passes(&first) { Some(first) } else { items.find(passes).or(Some(first)) }
}
