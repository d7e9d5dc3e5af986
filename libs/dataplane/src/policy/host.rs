//! The part of a policy that can decide between this host and its own containers.
//!
//! Such packets cross the veth directly and never the TUN, so the kernel filters them by rules written from this value.
//! It says the same as [`CompiledPolicy::decide`](super::CompiledPolicy::decide) with this host at one end and one of
//! its containers at the other: same rules, same order, same pod policy, same default.

use std::net::{IpAddr, SocketAddr};

use overlay_routing::networks::ClusterNetworks;
use overlay_wire::Prefix;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{
    DefaultPolicy, FilterAction, FilterRule, PolicySet, PortRange, RuleOptions, RuleProtocol, Selector,
};

use super::host_rule::{HostRule, LocalEnds, is_host, is_label, within_containers};
use super::pod_policy::{CompiledPodPolicy, KernelPath, PodGroup, PodsOnNode};
use super::selector::{AddressSet, is_suspended};
use super::{
    FilterDecision, FlowTuple, HostResolver, NetworkCallers, ProxyPorts, PublishedPortTable, SenderRules, ServedPorts,
    default, merge_port_ranges,
};
use crate::end::EndClass;

/// Which end opened a flow between this host and one of its containers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum HostDirection {
    /// A container opened it.
    ToHost,
    /// The host opened it.
    ToContainer,
}

impl HostDirection {
    /// Both directions.
    pub const ALL: [Self; 2] = [Self::ToHost, Self::ToContainer];
}

/// Ports of this host's containers that a rule about requests covers. Connections to them must not get around the daemon.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GuardedPorts {
    /// The containers; no prefix lies inside another.
    pub to: Vec<Prefix>,
    /// The TCP ports, sorted and disjoint.
    pub ports: Vec<PortRange>,
    /// Whether the rule is on audit.
    pub is_audited: bool,
}

/// The policy between this host and its own containers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostPolicy {
    to_host: Vec<HostRule>,
    to_container: Vec<HostRule>,
    default: DefaultPolicy,
    /// The number after that of the policy's last rule.
    next_number: u32,
    /// Whether the host is a Kubernetes node.
    is_node: bool,
    /// Its overlay addresses.
    own_addresses: Vec<IpAddr>,
    /// For each [`KernelPath`].
    groups: [Vec<PodGroup>; 3],
    guarded: Vec<GuardedPorts>,
    /// For each of those, the sources of its rule among which the host may be.
    guarded_sources: Vec<AddressSet>,
    public_ports: Vec<SocketAddr>,
    /// The containers to which those are closed by default.
    confined: Vec<Prefix>,
    /// For the published ports that lead to this host's containers, and for those that lead elsewhere.
    senders: [SenderRules; 2],
    relayed_clients: SenderRules,
    networks: NetworkCallers,
}

impl HostPolicy {
    /// Extracts the rules that can apply between this host and the addresses in `containers`; `hosts` resolves
    /// `host:NAME`. Any address may be the host's own, except one that a rule names by a container's label.
    #[must_use]
    pub fn new(set: &PolicySet, hosts: &impl HostResolver, containers: &[Prefix]) -> Self {
        Self::default().with_rules(set, hosts, containers)
    }

    /// Like [`Self::new`] on a Kubernetes node, as [`KubernetesNode`](super::KubernetesNode) describes it. Its ports stay closed to internal networks.
    /// Rules between two pods are kept, because they exempt translated flows from the pod policy.
    #[must_use]
    pub fn of_node(
        set: &PolicySet,
        hosts: &impl HostResolver,
        containers: &[Prefix],
        networks: &ClusterNetworks,
    ) -> Self {
        let mut policy = Self { is_node: true, ..Self::default() }.with_rules(set, hosts, containers);
        let internal = own_internal_blocks(networks);
        if default::admits(policy.default, EndClass::Member)
            && (internal.has_family(true) || internal.has_family(false))
        {
            policy.to_host.push(HostRule {
                number: policy.next_number,
                action: FilterAction::Reject,
                protocol: RuleProtocol::Any,
                ports: Vec::new(),
                from: internal,
                to: AddressSet::Any,
                options: RuleOptions { name: Some("internal-networks".to_owned()), ..RuleOptions::default() },
            });
        }
        policy
    }

    fn with_rules(self, set: &PolicySet, hosts: &impl HostResolver, containers: &[Prefix]) -> Self {
        let mut policy = Self { default: set.default, next_number: set.rules.len() as u32, ..self };
        policy.own_addresses = containers.iter().map(Prefix::host_address).collect();
        let ends = LocalEnds::new(set, hosts, containers);
        let awaited = &ends.awaited;
        policy.senders = SenderRules::for_local_and_remote_targets(set, &ends, self.is_node);
        policy.relayed_clients = SenderRules::for_relayed_clients(set, &ends);
        let own: Vec<_> = containers.iter().filter_map(|it| hosts.identities()?.labels(it.host_address())).collect();
        let may_be_host = |selector: &Selector| match selector {
            Selector::Label { key, value } if !self.is_node => own.iter().any(|labels| labels.get(key) == Some(value)),
            _ => true,
        };
        for (number, rule) in (0u32..).zip(&set.rules) {
            if is_suspended(rule, hosts) {
                continue;
            }
            let (from_host, to_host) = (may_be_host(&rule.from), may_be_host(&rule.to));
            if !from_host && !to_host && rule.options.http.is_none() {
                continue;
            }
            let (from, to) = ends.resolve_ends(rule);
            if rule.options.http.is_some() {
                let possible = if is_label(&rule.to) { &awaited[..] } else { &[] };
                let sources = match &from {
                    _ if !from_host => AddressSet::Prefixes(Vec::new()),
                    Some(addresses) if !is_label(&rule.from) => addresses.clone(),
                    _ => AddressSet::Any,
                };
                policy.add_guarded_ports(rule, sources, to.as_ref(), possible, containers);
            }
            let (Some(from), Some(to)) = (from, to) else { continue };
            let (from_is_host, to_is_host) =
                (is_host(&rule.from, &from, containers), is_host(&rule.to, &to, containers));
            let mut lines = vec![(from, to, rule.action, rule.options.clone())];
            // A container that may turn out to have the label is denied until its labels are known. If the rule would
            // allow it, the later rules decide in the meantime.
            if rule.action != FilterAction::Allow && !awaited.is_empty() && (is_label(&rule.from) || is_label(&rule.to))
            {
                let possible = ends.resolve_with_awaited(&rule.from).zip(ends.resolve_with_awaited(&rule.to));
                lines.extend(possible.map(|(from, to)| (from, to, FilterAction::Deny, RuleOptions::default())));
            }
            for (from, to, action, options) in lines {
                let mut keep = |from: AddressSet,
                                to: AddressSet,
                                action: FilterAction,
                                list: fn(&mut Self) -> &mut Vec<HostRule>| {
                    if ![true, false].into_iter().any(|ipv4| from.has_family(ipv4) && to.has_family(ipv4)) {
                        return;
                    }
                    list(&mut policy).push(HostRule {
                        number,
                        action,
                        protocol: rule.protocol,
                        ports: merge_port_ranges(&rule.ports),
                        from: from.minimal(),
                        to: to.minimal(),
                        options: options.clone(),
                    });
                };
                // The host is at that end of these flows, whichever of its addresses it uses.
                let called = if to_is_host { AddressSet::Any } else { to.clone() };
                let caller = if from_is_host { AddressSet::Any } else { from.clone() };

                // No proxy checks requests to the host itself. Those to containers go on to the daemon, which decides again.
                if to_host && rule.options.http.is_some() && !rule.options.audit {
                    keep(within_containers(&from, containers), called, FilterAction::Reject, |policy| {
                        &mut policy.to_host
                    });
                } else if to_host && !rule.leaves_connections() {
                    keep(within_containers(&from, containers), called, action, |policy| &mut policy.to_host);
                }
                if from_host && !rule.leaves_connections() {
                    keep(caller, within_containers(&to, containers), action, |policy| &mut policy.to_container);
                }
            }
        }
        policy
    }

    /// Adds the rules for the networks that this host announces. It must come before the methods that open ports.
    #[must_use]
    pub fn with_networks(
        mut self,
        set: &PolicySet,
        hosts: &impl HostResolver,
        containers: &[Prefix],
        announced: &[Prefix],
    ) -> Self {
        self.networks = NetworkCallers::new(announced.to_vec(), set.default);
        let ends = LocalEnds::new(set, hosts, containers);
        let rules = (0u32..).zip(&set.rules).filter(|(_, rule)| !announced.is_empty() && !is_suspended(rule, hosts));
        for (number, rule) in rules {
            let is_about_requests = rule.options.http.is_some() && !rule.options.audit;
            let (Some(from), Some(to)) = ends.resolve_ends(rule) else { continue };
            if containers.iter().any(|own| to.contains(own.host_address()))
                && (is_about_requests || !rule.leaves_connections())
            {
                self.networks.add(HostRule {
                    number,
                    action: if is_about_requests { FilterAction::Reject } else { rule.action },
                    protocol: rule.protocol,
                    ports: merge_port_ranges(&rule.ports),
                    from: from.minimal(),
                    to: to.minimal(),
                    options: rule.options.clone(),
                });
            }
        }
        self
    }

    /// Opens the host to `trusted` ranges in those networks as to members, and the ports that the default opens to all of them.
    #[must_use]
    pub fn with_network_openings(mut self, trusted: &[Prefix], served: &ServedPorts, proxies: &ProxyPorts) -> Self {
        let number = self.next_number;
        for port in proxies.own() {
            self.networks.open(number, "proxy", &AddressSet::Any, port.at);
        }
        if !default::admits(self.default, EndClass::Member) {
            return self;
        }

        let trusted = AddressSet::Prefixes(trusted.to_vec()).minimal();
        let admitted = if default::admits(self.default, EndClass::Behind) { &AddressSet::Any } else { &trusted };
        for port in served.open() {
            self.networks.open(number, "registered-instances", admitted, port);
        }
        for echo in [protocol::ICMP, protocol::ICMPV6] {
            self.networks.add(HostRule {
                number,
                action: FilterAction::Allow,
                protocol: RuleProtocol::Number(echo),
                ports: Vec::new(),
                from: trusted.clone(),
                to: AddressSet::Any,
                options: RuleOptions { name: Some("trusted-sources".to_owned()), ..RuleOptions::default() },
            });
        }
        self
    }

    /// The policy from the networks that this host announces to its overlay addresses.
    #[must_use]
    pub fn networks(&self) -> &NetworkCallers {
        &self.networks
    }

    /// Notes the ports that a rule about requests covers, at `to` and at the containers whose labels are awaited.
    fn add_guarded_ports(
        &mut self,
        rule: &FilterRule,
        sources: AddressSet,
        to: Option<&AddressSet>,
        awaited: &[Prefix],
        containers: &[Prefix],
    ) {
        let narrower = |prefix: &Prefix, own: &Prefix| if own.covers(prefix) { *prefix } else { *own };
        let mut covered = awaited.to_vec();
        match to {
            Some(AddressSet::Any) => covered.extend(containers),
            Some(AddressSet::Prefixes(prefixes)) => covered.extend(prefixes.iter().flat_map(|prefix| {
                containers.iter().filter(|own| own.overlaps(prefix)).map(move |own| narrower(prefix, own))
            })),
            None => {}
        }
        if let AddressSet::Prefixes(to) = AddressSet::Prefixes(covered).minimal()
            && !to.is_empty()
        {
            self.guarded.push(GuardedPorts {
                to,
                ports: merge_port_ranges(&rule.ports),
                is_audited: rule.options.audit,
            });
            self.guarded_sources.push(sources);
        }
    }

    /// The ports of this host's containers that rules about requests cover.
    #[must_use]
    pub fn guarded(&self) -> &[GuardedPorts] {
        &self.guarded
    }

    /// Those of them whose rules may cover the host's own calls. `may_be_host` says whether the host may have one of some addresses.
    #[must_use]
    pub fn guarded_for_host(&self, may_be_host: impl Fn(&AddressSet) -> bool) -> Vec<GuardedPorts> {
        let rules = self.guarded.iter().zip(&self.guarded_sources);
        rules.filter(|(_, sources)| may_be_host(sources)).map(|(guarded, _)| guarded.clone()).collect()
    }

    /// Appends rules for the ports of this host that registrations have opened. The ports stay closed to
    /// internal networks.
    #[must_use]
    pub fn with_served(mut self, served: &ServedPorts, networks: &ClusterNetworks) -> Self {
        for ports in served.open().chunk_by(|a, b| a.ip() == b.ip()) {
            // A port that is registered at the overlay address is open at all.
            let at = ports[0].ip();
            let length = if self.own_addresses.contains(&at) { 0 } else { Prefix::host(at).len() };
            let to = Prefix::truncating(at, length).expect("both lengths fit the family");
            self.open_ports("registered-instances", to, ports, networks);
        }
        self
    }

    /// Opens the ports of this host's HTTP proxy in the same way, on all its addresses.
    #[must_use]
    pub fn with_proxy(mut self, proxies: &ProxyPorts, networks: &ClusterNetworks) -> Self {
        for port in proxies.own() {
            let family = Prefix::truncating(port.at.ip(), 0).expect("length 0 fits every family");
            self.open_ports("proxy", family, &[port.at], networks);
            self.public_ports.extend(port.public);
        }
        if let AddressSet::Prefixes(blocks) = own_internal_blocks(networks)
            && !self.public_ports.is_empty()
        {
            self.confined = blocks;
        }
        self
    }

    fn open_ports(&mut self, name: &str, to: Prefix, ports: &[SocketAddr], networks: &ClusterNetworks) {
        let ranges: Vec<PortRange> = ports.iter().filter_map(|at| PortRange::new(at.port(), at.port())).collect();
        // A rule without ports would match all of them.
        if ranges.is_empty() || !default::admits(self.default, EndClass::Member) {
            return;
        }
        let opening = HostRule {
            number: self.next_number,
            action: FilterAction::Allow,
            protocol: RuleProtocol::TCP,
            ports: merge_port_ranges(&ranges),
            from: AddressSet::Any,
            to: AddressSet::Prefixes(vec![to]),
            options: RuleOptions { name: Some(name.to_owned()), ..RuleOptions::default() },
        };

        let internal = own_internal_blocks(networks);
        if internal.has_family(to.is_ipv4()) {
            self.to_host.push(HostRule { action: FilterAction::Reject, from: internal, ..opening.clone() });
        }
        self.to_host.push(opening);
    }

    /// The ports of public addresses that lead to this host's proxy. Rules see them as they were called.
    #[must_use]
    pub fn public_ports(&self) -> &[SocketAddr] {
        &self.public_ports
    }

    /// The blocks of internal networks, to which those are closed unless a rule opens them.
    #[must_use]
    pub fn confined(&self) -> &[Prefix] {
        &self.confined
    }

    /// The action for another container's flow to one of those that no rule matches.
    #[must_use]
    pub fn public_action(&self) -> FilterAction {
        default::decide(self.default, 6, EndClass::Member, EndClass::Outside).0
    }

    /// Adds Kubernetes' pod policy. `own_addresses` are all addresses of this node: a pod with an egress policy reaches
    /// no other.
    #[must_use]
    pub fn with_pod_policy(self, pod_policy: &CompiledPodPolicy, own_addresses: &[IpAddr]) -> Self {
        let on_node = PodsOnNode::of(pod_policy);
        let groups = KernelPath::ALL.map(|kernel_path| match kernel_path {
            KernelPath::ToNode => on_node.towards_node(own_addresses),
            KernelPath::FromOverlay => on_node.entered_from_overlay(),
            KernelPath::FromNeighbour => on_node.entered_by_neighbours(&[]),
        });
        Self { groups, ..self }
    }

    /// Opens hostPorts to the containers of this node that the ingress policies admit. It must follow [`Self::with_pod_policy`], which leaves
    /// them closed.
    #[must_use]
    pub fn with_host_ports(mut self, pod_policy: &CompiledPodPolicy, published: &PublishedPortTable) -> Self {
        self.groups[KernelPath::FromNeighbour as usize] =
            PodsOnNode::of(pod_policy).entered_by_neighbours(published.targets());
        self
    }

    /// The pods whose policy the kernel enforces on one path. Other pods are not restricted there.
    #[must_use]
    pub fn groups(&self, kernel_path: KernelPath) -> &[PodGroup] {
        &self.groups[kernel_path as usize]
    }

    /// The explicit rules, which come before the pod policy. On a node too, they include those for flows to its pods.
    #[must_use]
    pub fn written_rules(&self, direction: HostDirection) -> &[HostRule] {
        let rules = if direction == HostDirection::ToHost { &self.to_host } else { &self.to_container };
        &rules[..rules.partition_point(|rule| rule.number < self.next_number)]
    }

    /// The refusal of a container's call to this host's HTTP API, which is open unless a rule refuses.
    #[must_use]
    pub fn api_refusal(&self, called: &FlowTuple) -> Option<FilterDecision> {
        self.written_rules(HostDirection::ToHost).iter().find(|rule| rule.matches(called))?.refusal()
    }

    /// The rules on the containers, of any engine, that call a published port of this host's containers.
    #[must_use]
    pub fn local_target_rules(&self) -> &SenderRules {
        &self.senders[0]
    }

    /// The rules on all who call a published port that leads to another host.
    #[must_use]
    pub fn remote_target_rules(&self) -> &SenderRules {
        &self.senders[1]
    }

    /// The rules on the IPv6 clients of published ports that lead to IPv4 addresses.
    #[must_use]
    pub fn relayed_client_rules(&self) -> &SenderRules {
        &self.relayed_clients
    }

    /// Whether the host is a Kubernetes node.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.is_node
    }

    /// A policy that lets nothing pass.
    #[must_use]
    pub fn closed() -> Self {
        let without_rule = super::published::refusal_without_rule(None, DefaultPolicy::Deny);
        let relayed_clients = SenderRules { rules: Vec::new(), without_rule };
        Self { default: DefaultPolicy::Deny, relayed_clients, ..Self::default() }
    }

    /// The rules for flows in one direction, first match first.
    #[must_use]
    pub fn rules(&self, direction: HostDirection) -> &[HostRule] {
        match direction {
            HostDirection::ToHost => &self.to_host,
            HostDirection::ToContainer if self.is_node => &[],
            HostDirection::ToContainer => &self.to_container,
        }
    }

    /// The action for a flow that no rule matches. ICMP stands for echo, as everywhere in the filter.
    #[must_use]
    pub fn default_action(&self, direction: HostDirection, protocol: u8) -> FilterAction {
        if self.is_node && (direction == HostDirection::ToContainer || default::admits(self.default, EndClass::Member))
        {
            return FilterAction::Allow;
        }
        let (from, to) = match direction {
            HostDirection::ToHost => (EndClass::Member, EndClass::Host),
            HostDirection::ToContainer => (EndClass::Host, EndClass::Member),
        };
        default::decide(self.default, protocol, from, to).0
    }
}

/// This host's blocks of internal networks.
fn own_internal_blocks(networks: &ClusterNetworks) -> AddressSet {
    let internal = networks.iter().filter(|(_, network)| network.options.internal);
    let own = internal.flat_map(|(_, network)| &network.said).filter(|said| said.host.is_none());
    AddressSet::Prefixes(own.flat_map(|said| said.blocks.iter().copied()).collect()).minimal()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use overlay_routing::address_labels::{AddressLabels, HostLabels};

    use super::*;

    fn hosts(name: &str) -> Option<Vec<Prefix>> {
        let list: &[&str] = match name {
            "h1" => &["10.42.1.0/24", "fd42:0:0:1::/64", "192.168.7.0/24", "10.42.1.128/25"],
            "h2" => &["10.42.2.0/24"],
            _ => return None,
        };
        Some(list.iter().map(|text| text.parse().expect("a valid prefix in a test")).collect())
    }

    fn policy(text: &str) -> HostPolicy {
        let containers: Vec<Prefix> =
            ["10.42.1.0/24", "fd42:0:0:1::/64"].map(|text| text.parse().expect("a valid prefix in a test")).to_vec();
        HostPolicy::new(&text.parse().expect("a valid policy in a test"), &hosts, &containers)
    }

    fn numbers(policy: &HostPolicy, direction: HostDirection) -> Vec<u32> {
        policy.rules(direction).iter().map(|rule| rule.number).collect()
    }

    #[test]
    fn rules_about_containers_of_others_are_left_out() {
        let policy = policy(
            "allow tcp/22 from 10.42.1.0/24 to 10.42.1.1\ndeny any from host:h2 to any\nallow any from any to host:h2\n\
             deny any from app=web to any\nallow tcp/80 from 10.42.0.0/16 to any\ndeny any from any to fd42:0:0:1::7\n\
             allow any from host:nobody to any\nallow udp from host:h1 to 10.42.2.0/24",
        );
        assert_eq!(numbers(&policy, HostDirection::ToHost), [0, 2, 4, 5, 7]);
        // The address at the host's end is not known here, so only the container's end leaves rules out.
        assert_eq!(numbers(&policy, HostDirection::ToContainer), [0, 1, 4, 5]);
    }

    #[test]
    fn label_names_the_hosts_end_only_if_the_host_carries_it_or_is_a_node() {
        struct Labelled(AddressLabels);
        impl HostResolver for Labelled {
            fn prefixes(&self, _: &str) -> Option<Vec<Prefix>> {
                None
            }
            fn identities(&self) -> Option<&AddressLabels> {
                Some(&self.0)
            }
        }
        let labelled = [(1, "host"), (4, "web"), (5, "db")].map(|(last, role)| {
            (IpAddr::from([10, 42, 1, last]), Arc::new([("role".to_owned(), role.to_owned())].into()))
        });
        let own = Arc::new(HostLabels { addresses: labelled.into_iter().collect() });
        let hosts = Labelled(AddressLabels::new([(None, own)].into(), Vec::new()));
        let set = "deny any from role=web to role=db\ndeny any from role=web to role=host\n\
                   deny any from role=host to role=db\ndeny any from role=web to any\ndeny any from any to role=db";
        let (set, containers) = (set.parse().unwrap(), ["10.42.1.0/24".parse().unwrap()]);
        let plain = HostPolicy::new(&set, &hosts, &containers);
        assert_eq!(numbers(&plain, HostDirection::ToHost), [1, 3]);
        assert_eq!(numbers(&plain, HostDirection::ToContainer), [2, 4]);
        let node = HostPolicy::of_node(&set, &hosts, &containers, &ClusterNetworks::default());
        assert_eq!(node.written_rules(HostDirection::ToContainer).len(), 5);
    }

    #[test]
    fn prefixes_and_ports_are_kept_without_overlap() {
        let policy = policy("allow tcp/90-95,80,81-85,83,100,96 from host:h1 to any");
        let rule = &policy.rules(HostDirection::ToHost)[0];
        let ports: Vec<String> = rule.ports.iter().map(ToString::to_string).collect();
        assert_eq!(ports, ["80-85", "90-96", "100"]);
        let expected = ["10.42.1.0/24", "fd42:0:0:1::/64"].map(|text| text.parse().expect("a prefix")).to_vec();
        assert_eq!(rule.from, AddressSet::Prefixes(expected));
        let all = policy.rules(HostDirection::ToContainer);
        assert_eq!(all.len(), 1, "the host's own end may be in any prefix");
    }

    #[test]
    fn default_is_that_of_the_filter() {
        let members = policy("default members");
        assert_eq!(members.default_action(HostDirection::ToHost, 6), FilterAction::Reject);
        assert_eq!(members.default_action(HostDirection::ToHost, 1), FilterAction::Allow);
        assert_eq!(members.default_action(HostDirection::ToContainer, 6), FilterAction::Allow);
        for direction in HostDirection::ALL {
            assert_eq!(policy("default deny").default_action(direction, 1), FilterAction::Deny);
            assert_eq!(HostPolicy::closed().default_action(direction, 58), FilterAction::Deny);
        }
    }
}
