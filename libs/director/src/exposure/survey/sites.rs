//! Lists the routing rules of sites with the clients that may use each, and the ports of their proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use overlay_control::api::{EntryPoint, EntryPointKind, Openness, ProxyHost, ProxyInfo, ProxyRunState};
use overlay_dataplane::DecidedBy;
use overlay_definitions::exposure::trusts_addresses;
use overlay_routes::admission::{ClientNetwork, ClientOrigin, SiteClient};
use overlay_routes::proxy::ProxyDefinition;
use overlay_routes::values::is_in;
use overlay_routes::{Rule, guards};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::packet::protocol::TCP;
use overlay_wire::policy::DefaultPolicy;

use super::{ExposureSurvey, SampleFlow, SampleVerdict, SurveyDetail};
use crate::exposure::cluster::{ClusterModel, FlowParty, FlowPartyKind, ServedSite};
use crate::proxy_requirements::PUBLIC_PORTS;
use crate::sites::admits_client;

/// Addresses that no `deny_sources` is likely to have (RFC 5737 and RFC 3849).
const UNLISTED_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(198, 51, 100, 254)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))];

impl ClusterModel<'_> {
    fn proxies_of(&self, site: &ServedSite) -> impl Iterator<Item = &ProxyInfo> {
        self.variant.plan.list.proxies.iter().filter(|proxy| site.detail.info.proxies.contains(&proxy.name))
    }

    pub(crate) fn running_proxies(&self, site: &ServedSite) -> impl Iterator<Item = &ProxyHost> {
        self.proxies_of(site).flat_map(|proxy| &proxy.hosts).filter(|host| host.state == ProxyRunState::Running)
    }

    fn proxy_addresses(&self, site: &ServedSite) -> Vec<IpAddr> {
        self.running_proxies(site).flat_map(|host| &host.addresses).copied().collect()
    }

    /// The policy's refusal of all calls from a site's proxies to these instances. `None` if some pass, or nothing is there to judge.
    fn backend_refusal(&self, site: &ServedSite, instances: &[SocketAddr]) -> Option<(SampleFlow, SampleVerdict)> {
        let mut refusal = None;
        for from in self.proxy_addresses(site).into_iter().map(|address| self.party(address)) {
            for instance in instances.iter().filter(|instance| instance.is_ipv4() == from.address.is_ipv4()) {
                let flow = SampleFlow { from, to: self.party(instance.ip()), protocol: TCP, port: instance.port() };
                let verdict = self.judge(flow);
                // The hosts on its way add a rule for the proxy, unless the default is `deny`.
                let gets_rule = self.variant.policy.default != DefaultPolicy::Deny;
                if verdict.is_open || gets_rule && matches!(verdict.by, Some(DecidedBy::Default(_))) {
                    return None;
                }
                refusal = Some((flow, verdict));
            }
        }
        refusal
    }

    /// The rules about requests that stand between a site's proxies and its instances.
    fn backend_request_checks(&self, site: &ServedSite, instances: &[SocketAddr]) -> SampleVerdict {
        let proxies = self.proxy_addresses(site).into_iter().filter(|_| self.tables.policy.has_request_rules());
        let pairs = proxies.flat_map(|from| instances.iter().map(move |to| (from, *to)));
        let mut pairs = pairs.filter(|(from, to)| from.is_ipv4() == to.is_ipv4());

        let flow = |(from, to): (IpAddr, SocketAddr)| SampleFlow {
            from: self.party(from),
            to: self.party(to.ip()),
            protocol: TCP,
            port: to.port(),
        };
        let request_checks = pairs.next().map(|pair| self.judge(flow(pair)).request_checks).unwrap_or_default();
        SampleVerdict { is_open: true, by: None, request_checks }
    }

    /// Whether the policy lets a rule's requests on to its instances.
    fn judge_rule(&self, site: &ServedSite, instances: &[SocketAddr]) -> SampleVerdict {
        self.backend_refusal(site, instances)
            .map_or_else(|| self.backend_request_checks(site, instances), |(_, verdict)| verdict)
    }

    /// The listener addresses of a proxy's host that are open to a source.
    fn listener_addresses(&self, from: FlowParty, proxy: &ProxyInfo, host: &ProxyHost) -> Vec<ClientNetwork> {
        let is_open = |to: FlowParty, port| {
            from.has_path_to(to) && self.judge(SampleFlow { from, to, protocol: TCP, port }).is_open
        };
        let outside = |address| FlowParty { address, host: None, role: FlowPartyKind::Outside };
        let mut listener_addresses = Vec::new();

        let is_own_open = |address: &IpAddr| PUBLIC_PORTS.into_iter().any(|port| is_open(self.party(*address), port));
        if host.addresses.contains(&from.address) || host.addresses.iter().any(is_own_open) {
            listener_addresses.push(ClientNetwork::Overlay);
        }

        let listener =
            self.variant.plan.facts.listeners.iter().find(|it| it.proxy == proxy.name && it.host == host.name);
        let is_host_open = listener.is_some_and(|listener| {
            let places = listener
                .overlay
                .iter()
                .map(|it| self.party(*it))
                .chain(listener.addresses.iter().copied().map(outside));
            places.into_iter().any(|to| listener.ports.into_iter().any(|port| is_open(to, port)))
        });
        let is_public_open =
            || proxy.public.iter().any(|it| PUBLIC_PORTS.into_iter().any(|port| is_open(outside(*it), port)));
        if matches!(from.role, FlowPartyKind::Outside | FlowPartyKind::AnnouncedNetwork | FlowPartyKind::Host)
            || is_host_open
            || is_public_open()
        {
            listener_addresses.push(ClientNetwork::Host);
        }
        listener_addresses
    }

    /// Whether a site lets a client through one of its rules, apart from logins.
    fn admits(&self, site: &ServedSite, rule: &Rule, from: FlowParty, listener_address: ClientNetwork) -> bool {
        // A host can also call from its addresses outside the overlay.
        let host = from.host.filter(|_| from.role == FlowPartyKind::Host && listener_address == ClientNetwork::Host);
        let outer = host.and_then(|owner| self.hosts[&owner].report).into_iter().flat_map(|report| &report.addresses);

        let mut clients = Vec::new();
        for peer in outer.copied().chain([from.address]) {
            let client = SiteClient { network: listener_address, peer, origin: ClientOrigin::Peer };
            clients.push(client);

            // A proxy in front can name any address, so one of each range is tried.
            if from.role != FlowPartyKind::Device && is_in(&site.forwarders, peer) {
                let lists = site.site.settings.client_lists().chain(rule.client_lists());
                let claimed = lists.flat_map(|list| list.ranges()).map(|range| range.addr()).chain(UNLISTED_ADDRESSES);
                clients
                    .extend(claimed.map(|address| SiteClient { origin: ClientOrigin::Forwarded(address), ..client }));
            }
        }

        let (instances, proxies) = (site.instances(rule), self.proxy_addresses(site));
        let view = &self.context.host.view;
        let place = (&*site.site, site.scope(), rule);
        clients.iter().any(|client| admits_client(place, client, &instances, &proxies, &self.tables, view))
    }
}

impl ExposureSurvey<'_> {
    /// The rules of all sites, and the ports of their proxies.
    pub(crate) fn site_entry_points(&self) -> Vec<EntryPoint> {
        let mut entry_points = self.proxy_entry_points();
        for (name, site) in self.cluster.sites() {
            match self.baseline {
                None => entry_points.extend(self.current_entry_points(site)),
                Some(baseline) => {
                    entry_points.extend(self.opened_entry_points(site, baseline, baseline.sites().get(name)))
                }
            }
        }
        entry_points
    }

    /// The rules of a site. One that cannot answer at the moment is open to nobody.
    pub(crate) fn current_entry_points(&self, site: &ServedSite) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let hosts: Vec<String> = cluster.running_proxies(site).map(|host| host.name.clone()).collect();

        let describe = |(rule, mut entry_point): (&Rule, EntryPoint)| {
            let instances = site.instances(rule);
            let outage = if hosts.is_empty() {
                "no proxy runs"
            } else if !rule.to.0.is_empty() && (instances.is_empty() || site.detail.info.is_waiting) {
                "it has no instance"
            } else if let Some((flow, verdict)) = cluster.backend_refusal(site, &instances) {
                entry_point.decided_by.extend(cluster.describe(flow, &verdict));
                "the policy refuses the proxy"
            } else {
                entry_point.limits_requests =
                    !cluster.backend_request_checks(site, &instances).request_checks.is_empty();
                return EntryPoint { hosts: hosts.clone(), ..entry_point };
            };
            EntryPoint {
                openness: Openness::Nobody,
                who: format!("nobody: {outage}"),
                hosts: hosts.clone(),
                ..entry_point
            }
        };
        site.entry_points().into_iter().map(describe).collect()
    }

    /// The rules of a site that admit more than the baseline does. They count before they have an instance, or their proxy runs.
    fn opened_entry_points(
        &self,
        site: &ServedSite,
        baseline: &ClusterModel<'_>,
        before: Option<&ServedSite>,
    ) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let hosts_in = |model: &ClusterModel<'_>, site| {
            BTreeSet::from_iter(model.proxies_of(site).flat_map(|proxy| &proxy.hosts).map(|host| host.name.clone()))
        };
        let hosts = hosts_in(cluster, site);
        // A further host of its proxy is a listener's row. Only the first one opens the site.
        let before = before.filter(|before| !hosts_in(baseline, before).is_empty());
        let has_same_policy = cluster.variant.policy == baseline.variant.policy;
        let has_new_forwarders = before.is_some_and(|before| site.has_new_forwarders(before));
        let is_unchanged = !has_new_forwarders && before.is_some_and(|before| before.detail.text == site.detail.text);
        if hosts.is_empty() || has_same_policy && is_unchanged {
            return Vec::new();
        }

        let loosened = before.map(|before| guards::opened_rules(&before.site, &site.site));
        let entry_points_before: Vec<EntryPoint> =
            before.iter().flat_map(|it| it.entry_points()).map(|(_, entry_point)| entry_point).collect();

        let mut opened = Vec::new();
        for (at, (rule, entry_point)) in
            site.entry_points().into_iter().enumerate().filter(|(_, (rule, _))| !rule.to.0.is_empty())
        {
            let instances = site.instances(rule);
            // `sources` and `visitors` open an inner name to the outside, where they would narrow any other.
            let has_same_clients =
                entry_points_before.iter().any(|old| (&old.name, &old.who) == (&entry_point.name, &entry_point.who));
            let has_other_clients =
                site.detail.is_inner && !has_same_clients || has_new_forwarders && trusts_addresses(&site.site, rule);
            let is_open = if has_other_clients || loosened.as_ref().is_none_or(|rules| rules.contains(&at)) {
                cluster.judge_rule(site, &instances).is_open
            } else {
                self.verdict(|model| model.judge_rule(site, &instances)).is_open
            };

            // If only the site has changed, and the same clients have this rule in both states, just some of their requests differ.
            let limits_requests = has_same_policy
                && has_same_clients
                && entry_points_before.iter().any(|old| old.leads_to == entry_point.leads_to);
            opened.extend(is_open.then(|| EntryPoint {
                hosts: hosts.iter().cloned().collect(),
                limits_requests,
                ..entry_point
            }));
        }
        opened
    }

    fn proxy_entry_points(&self) -> Vec<EntryPoint> {
        let known = self.baseline.map(listeners).unwrap_or_default();
        let all = listeners(self.cluster)
            .into_iter()
            .filter(|(entry_point, _)| !known.iter().any(|(other, _)| other == entry_point));
        let entry_points = all.map(|(entry_point, is_running)| match is_running || self.baseline.is_some() {
            true => entry_point,
            false => {
                EntryPoint { openness: Openness::Nobody, who: "nobody: it does not run".to_owned(), ..entry_point }
            }
        });
        entry_points.collect()
    }

    /// The instances that a proxy reaches only because it serves their sites.
    pub(crate) fn instances_from(&self, from: FlowParty) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let mut names_by_port: BTreeMap<u16, BTreeSet<String>> = BTreeMap::new();
        for site in cluster.sites().values().filter(|site| cluster.proxy_addresses(site).contains(&from.address)) {
            let instances = site.detail.pools.values().flatten().map(|instance| instance.address);
            for instance in instances.filter(|instance| instance.is_ipv4() == from.address.is_ipv4()) {
                let flow = SampleFlow { from, to: cluster.party(instance.ip()), protocol: TCP, port: instance.port() };
                if !cluster.judge(flow).is_open && cluster.backend_refusal(site, &[instance]).is_none() {
                    names_by_port.entry(instance.port()).or_default().insert(cluster.name_at(instance.ip()));
                }
            }
        }

        let entry_point = |(port, names): (u16, BTreeSet<String>)| EntryPoint {
            kind: EntryPointKind::Direct,
            leads_to: names.into_iter().collect(),
            traffic: vec![format!("tcp/{port}")],
            decided_by: vec!["a proxy may call the instances of its sites".to_owned()],
            ..EntryPoint::default()
        };
        names_by_port.into_iter().map(entry_point).collect()
    }

    /// The rules of sites that a source can use. As part of an entry point into the cluster, only those count that strangers cannot.
    pub(crate) fn sites_from(&self, from: FlowParty, detail: SurveyDetail) -> Vec<EntryPoint> {
        let cluster = self.cluster;
        let listener_addresses_in = |model: &ClusterModel<'_>| {
            let mut by_proxy: BTreeMap<String, Vec<ClientNetwork>> = BTreeMap::new();
            for proxy in &model.variant.plan.list.proxies {
                let running = proxy.hosts.iter().filter(|host| host.state == ProxyRunState::Running);
                by_proxy.insert(
                    proxy.name.clone(),
                    running.flat_map(|host| model.listener_addresses(from, proxy, host)).collect(),
                );
            }
            by_proxy
        };
        let listener_addresses = listener_addresses_in(cluster);
        let listener_addresses_before = self.baseline.map(listener_addresses_in).unwrap_or_default();
        let can_use = |model: &ClusterModel<'_>,
                       listener_addresses: &BTreeMap<String, Vec<ClientNetwork>>,
                       site: &ServedSite,
                       rule| {
            let mut open = site.detail.info.proxies.iter().filter_map(|proxy| listener_addresses.get(proxy)).flatten();
            open.any(|listener_address| model.admits(site, rule, from, *listener_address))
        };

        let mut entry_points = Vec::new();
        for (name, site) in cluster.sites() {
            let info = &site.detail.info;
            if detail == SurveyDetail::Full {
                let rows = site.entry_points().into_iter().zip(self.current_entry_points(site));
                let usable = rows.filter(|((rule, _), entry_point)| {
                    entry_point.openness != Openness::Nobody && can_use(cluster, &listener_addresses, site, rule)
                });
                entry_points.extend(usable.map(|(_, entry_point)| entry_point));
            } else if info.is_private || site.site.visitors().next().is_some() || site.detail.is_inner {
                // A change of the site itself has its own row.
                let before = self.baseline.map(|model| (model, model.sites().get(name)));
                let is_new = |rule| match before {
                    None => true,
                    Some((model, old)) => old.is_some_and(|old| {
                        old.detail.text == site.detail.text && !can_use(model, &listener_addresses_before, site, rule)
                    }),
                };
                let mut rules = site.site.rules.iter().filter(|rule| !rule.to.0.is_empty());
                if rules.any(|rule| can_use(cluster, &listener_addresses, site, rule) && is_new(rule)) {
                    let (leads_to, decided_by) = (vec![format!("site {name}")], vec!["the site's keys".to_owned()]);
                    entry_points.push(EntryPoint { leads_to, decided_by, ..EntryPoint::default() });
                }
            }
        }

        if detail == SurveyDetail::Full || entry_points.is_empty() {
            return entry_points;
        }
        let leads_to = entry_points.iter().flat_map(|entry_point| entry_point.leads_to.clone()).collect();
        vec![EntryPoint { leads_to, ..entry_points.swap_remove(0) }]
    }
}

/// The ports of all proxies, by host and by public address, each with whether it answers.
fn listeners(cluster: &ClusterModel<'_>) -> Vec<(EntryPoint, bool)> {
    let mut entry_points = Vec::new();
    for proxy in &cluster.variant.plan.list.proxies {
        let text = cluster
            .variant
            .definitions
            .text(&DefinitionId::new(DefinitionKind::PROXY, &proxy.name), cluster.context.now_ms);
        let ports = text.and_then(|text| ProxyDefinition::parse(text).ok()).map_or(PUBLIC_PORTS, |it| it.ports);
        let entry_point = |name, hosts, key: &str| EntryPoint {
            kind: EntryPointKind::Listener,
            name,
            hosts,
            who: "anybody".to_owned(),
            leads_to: vec![format!("proxy {}", proxy.name)],
            decided_by: vec![format!("the proxy's `{key}`")],
            ..EntryPoint::default()
        };

        for host in &proxy.hosts {
            let name = format!("*:{},{}/tcp", ports[0], ports[1]);
            entry_points
                .push((entry_point(name, vec![host.name.clone()], "hosts"), host.state == ProxyRunState::Running));
        }
        let is_running = proxy.hosts.iter().any(|host| host.state == ProxyRunState::Running);
        for address in &proxy.public {
            let name = format!("{},{}/tcp", SocketAddr::new(*address, PUBLIC_PORTS[0]), PUBLIC_PORTS[1]);
            entry_points.push((entry_point(name, Vec::new(), "public"), is_running));
        }
    }
    entry_points
}
