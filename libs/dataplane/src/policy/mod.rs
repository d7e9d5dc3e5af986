//! The packet filter, compiled: the first rule that matches decides, then the default.
//!
//! Asked once per new flow (and per live flow when the tables' revision moves). The cost does not grow with the number
//! of rules as a walk would: three lookups (source prefix, destination prefix, protocol and port) each give a sparse set
//! of rules, and the lowest rule in all three decides.

mod bits;
mod compile;
mod default;
mod devices;
pub(crate) mod domains;
mod flow_events;
mod host;
mod host_rule;
mod hosts;
mod labels;
mod learned_names;
mod matcher;
mod network_callers;
mod networks;
mod node;
pub mod pod_policy;
mod proxies;
mod published;
mod queries;
mod record;
mod recorded;
mod requests;
mod selector;
mod senders;
mod served;
mod shadow;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_routing::address_labels::AddressLabels;
use overlay_routing::networks::ClusterNetworks;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::PolicyDirection;
use overlay_wire::mesh::{PROXY_PORT, is_ticket};
use overlay_wire::packet::protocol;
use overlay_wire::policy::{DefaultPolicy, FilterAction, FilterRule, PolicySet, PortRange, Selector};

pub use default::DefaultReason;
pub use devices::{DeviceAccess, DeviceAccessTable, SITE_PORTS};
pub use flow_events::{DecidingPolicy, FLOW_EVENT_DELAY, FlowDecision, FlowEventBatch, PacketEvent};
pub use host::{GuardedPorts, HostDirection, HostPolicy};
pub use host_rule::HostRule;
pub use labels::LabelUse;
pub use learned_names::LearnedAnswers;
pub use network_callers::NetworkCallers;
pub use node::KubernetesNode;
pub use proxies::{ProxyPort, ProxyPorts};
pub use published::{OpenPort, PublishedPortTable, UnderlayPort};
pub use queries::{LookupVerdict, NameQuery, QueryVerdict, UNNAMED};
pub use recorded::{FilteredEnd, RecordedFilter};
pub use requests::RequestInspection;
pub use selector::AddressSet;
pub use senders::{CallDestination, SenderRule, SenderRules};
pub use served::ServedPorts;
pub use shadow::CompiledShadow;

use crate::end::EndClass;
use crate::reason::DropReason;
use crate::underlay::UnderlayTable;
use matcher::{RuleMatcher, RuleMatches};
use networks::NetworkIndex;
use pod_policy::{CompiledPodPolicy, FlowAge, PodVerdict};
pub use record::RuleEvent;
pub(crate) use record::RuleLog;
use selector::{ResolvedNames, is_name};

/// The most possible matches that are examined for one flow.
const MAX_UNCERTAIN_RULES: usize = 64;

/// The filter's view of a flow: the translated tuple of its first packet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FlowTuple {
    /// Source address.
    pub src: IpAddr,
    /// Destination address.
    pub dst: IpAddr,
    /// Upper-layer protocol.
    pub protocol: u8,
    /// Source port of TCP, UDP and SCTP, else 0.
    pub src_port: u16,
    /// Destination port of TCP, UDP and SCTP, else 0.
    pub dst_port: u16,
}

impl FlowTuple {
    pub(crate) fn between(protocol: u8, src: SocketAddr, dst: SocketAddr) -> Self {
        Self { src: src.ip(), dst: dst.ip(), protocol, src_port: src.port(), dst_port: dst.port() }
    }

    /// The tuple of the opposite direction.
    #[must_use]
    pub fn reversed(&self) -> Self {
        Self { src: self.dst, dst: self.src, protocol: self.protocol, src_port: self.dst_port, dst_port: self.src_port }
    }
}

impl fmt::Display for FlowTuple {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(protocol) = overlay_wire::packet::protocol::name(self.protocol) {
            let end = |ip: IpAddr, port| SocketAddr::new(ip, port);
            write!(f, "{protocol} {} -> {}", end(self.src, self.src_port), end(self.dst, self.dst_port))
        } else {
            write!(f, "{} {} -> {}", overlay_wire::policy::RuleProtocol::Number(self.protocol), self.src, self.dst)
        }
    }
}

/// The source of a decision.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum DecidedBy {
    /// The rule at this index, counted from 0.
    Rule(u32),
    /// The default policy, for this reason.
    Default(DefaultReason),
    /// Nothing yet: whether this rule matches depends on labels that are not known here.
    Labels {
        /// The rule's index, counted from 0.
        rule: u32,
        /// The end whose labels are missing.
        of: FlowEnd,
    },
    /// The pod policy (Kubernetes' network policies) denies the flow in this direction.
    Gate(PolicyDirection),
    /// Nothing yet: Kubernetes' network policies need the labels of the pod at this end.
    PodLabels(FlowEnd),
}

impl DecidedBy {
    /// Whether this is a rule, and comes before the other rule, the pod policy or the default.
    fn precedes(self, other: Self) -> bool {
        let (Self::Rule(rule) | Self::Labels { rule, .. }) = self else { return false };
        match other {
            Self::Rule(later) | Self::Labels { rule: later, .. } => rule < later,
            Self::Default(_) | Self::Gate(_) | Self::PodLabels(_) => true,
        }
    }
}

/// One end of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum FlowEnd {
    /// The end that opened it.
    Source,
    /// The end that it was opened to.
    Destination,
}

impl FlowEnd {
    /// The address of this end.
    #[must_use]
    pub fn address_in(self, tuple: &FlowTuple) -> IpAddr {
        match self {
            Self::Source => tuple.src,
            Self::Destination => tuple.dst,
        }
    }
}

/// The filter's decision on a new flow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FilterDecision {
    /// Allow, deny or reject.
    pub action: FilterAction,
    /// The source of the decision.
    pub by: DecidedBy,
}

impl FilterDecision {
    /// Whether the flow may pass.
    #[must_use]
    pub fn allows(self) -> bool {
        self.action == FilterAction::Allow
    }

    /// The end whose labels must be known before there is an answer; until then the flow is denied.
    #[must_use]
    pub fn missing(self) -> Option<FlowEnd> {
        match self.by {
            DecidedBy::Labels { of, .. } | DecidedBy::PodLabels(of) => Some(of),
            DecidedBy::Rule(_) | DecidedBy::Default(_) | DecidedBy::Gate(_) => None,
        }
    }

    /// Why a new flow is dropped if it is not allowed.
    #[must_use]
    pub fn drop_reason(self) -> DropReason {
        match self.by {
            DecidedBy::Rule(_) if self.action == FilterAction::Reject => DropReason::PolicyReject,
            DecidedBy::Rule(_) => DropReason::PolicyDeny,
            DecidedBy::Default(_) => DropReason::PolicyDefault,
            DecidedBy::Gate(_) => DropReason::NetworkPolicy,
            DecidedBy::Labels { .. } | DecidedBy::PodLabels(_) => DropReason::IdentityUnknown,
        }
    }
}

/// A warning about a policy that is valid but does not do what it seems to.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PolicyWarning {
    /// No member has this name.
    #[error("rule {}: no member is named `{name}`, so the rule matches nothing", rule + 1)]
    UnknownHost {
        /// The rule's index, counted from 0.
        rule: usize,
        /// The name.
        name: String,
    },
    /// No host knows a network of this name.
    #[error("rule {}: there is no network `{name}`, so the rule matches nothing", rule + 1)]
    UnknownNetwork {
        /// The rule's index, counted from 0.
        rule: usize,
        /// The name.
        name: String,
    },
    /// No host knows a service of this name.
    #[error("rule {}: there is no service `{name}`, so the rule matches nothing", rule + 1)]
    UnknownService {
        /// The rule's index, counted from 0.
        rule: usize,
        /// The name.
        name: String,
    },
    /// There is no device of this name.
    #[error("rule {}: there is no device `{name}`, so the rule matches nothing", rule + 1)]
    UnknownDevice {
        /// The rule's index, counted from 0.
        rule: usize,
        /// The name.
        name: String,
    },
    /// Source and destination have no address family in common.
    #[error("rule {}: source and destination have no address family in common, so the rule matches nothing", rule + 1)]
    Families {
        /// The rule's index, counted from 0.
        rule: usize,
    },
    /// An earlier rule matches everything this one does.
    #[error("rule {}: never applies, because rule {} already matches all it matches", rule + 1, by + 1)]
    Shadowed {
        /// The rule's index, counted from 0.
        rule: usize,
        /// The earlier rule's index, counted from 0.
        by: usize,
    },
}

/// Finds the addresses of members, networks and labels.
pub trait HostResolver {
    /// The prefixes of the member named `name`; `None` when there is no such member.
    fn prefixes(&self, name: &str) -> Option<Vec<Prefix>>;

    /// Whether the member named `name` gets no rights by that name. Rules that refuse still match it.
    fn is_withheld(&self, name: &str) -> bool {
        let _ = name;
        false
    }

    /// The prefixes of the network `name`; `None` when there is no such network.
    fn network(&self, name: &str) -> Option<Vec<Prefix>> {
        let _ = name;
        None
    }

    /// The instance addresses of the service `name`; `None` when there is no such service.
    fn service(&self, name: &str) -> Option<Vec<Prefix>> {
        let _ = name;
        None
    }

    /// The addresses of the device `name`; `None` when there is no such device.
    fn device(&self, name: &str) -> Option<Vec<Prefix>> {
        let _ = name;
        None
    }

    /// The labels by address, if they are known.
    fn identities(&self) -> Option<&AddressLabels> {
        None
    }
}

impl<F: Fn(&str) -> Option<Vec<Prefix>>> HostResolver for F {
    fn prefixes(&self, name: &str) -> Option<Vec<Prefix>> {
        self(name)
    }
}

/// A [`PolicySet`] made ready for the packet path.
#[derive(Clone, Debug, Default)]
pub struct CompiledPolicy {
    set: Arc<PolicySet>,
    /// The prefixes that each name in the rules stood for; `None` if the policy was compiled without labels.
    names: Option<Arc<ResolvedNames>>,
    matcher: RuleMatcher,
    networks: NetworkIndex,
    warnings: Vec<PolicyWarning>,
    hits: record::RuleHits,
    published: PublishedPortTable,
    /// The index of the line `published closed`.
    published_closed_rule: Option<u32>,
    served: ServedPorts,
    proxies: ProxyPorts,
    devices: DeviceAccessTable,
    domain_context: domains::DomainContext,
    hosts: HashSet<IpAddr>,
    underlay: Arc<UnderlayTable>,
    /// The ranges that this host lets route into the overlay.
    trusted_sources: Vec<Prefix>,
    node: Option<KubernetesNode>,
    pod_policy: Option<Arc<CompiledPodPolicy>>,
    /// The rules that allow something to or from a host, a network or a service by name.
    named_allows: Vec<u32>,
    /// The ports that rules about requests name, sorted and disjoint.
    request_rule_ports: Vec<PortRange>,
    /// Whether a NetworkPolicy limits requests.
    has_request_policies: bool,
    shadow: Option<Arc<CompiledShadow>>,
}

impl CompiledPolicy {
    /// Compiles a policy; `hosts` resolves `host:NAME` and `net:NAME`. Rules that can match nothing give a warning.
    #[must_use]
    pub fn compile(set: &PolicySet, hosts: &impl HostResolver) -> Self {
        Self::default().recompile(&Arc::new(set.clone()), hosts)
    }

    /// Compiles the policy that replaces this one. The same rules keep their hit counts, and also their indexes if only labels have
    /// changed. Nothing that the `with_` methods have added is kept.
    #[must_use]
    pub fn recompile(&self, set: &Arc<PolicySet>, hosts: &impl HostResolver) -> Self {
        let is_same = Arc::ptr_eq(&self.set, set) || self.set.rules == set.rules;
        let hits = if is_same { self.hits.clone() } else { record::RuleHits::new(set.rules.len()) };
        let is_named_allow = |rule: &FilterRule| rule.action == FilterAction::Allow && has_named_selector(rule);
        let named_allows = (0u32..).zip(&set.rules).filter(|(_, rule)| is_named_allow(rule)).map(|it| it.0).collect();
        let (names, (matcher, warnings)) = match (&self.names, hosts.identities()) {
            (Some(names), Some(identities)) if is_same && names.are_current(hosts) => {
                let matcher = self.matcher.with_labels(self.matcher.labels.with_address_labels(identities));
                (Some(Arc::clone(names)), (matcher, self.warnings.clone()))
            }
            (_, identities) => {
                let names = identities.map(|_| Arc::new(ResolvedNames::of(&set.rules, hosts)));
                (names, compile::compile(&set.rules, hosts))
            }
        };
        let request_rule_ports = requests::request_rule_ports(&set.rules);
        let published_closed_rule = senders::published_closed_rule(set);
        Self {
            set: Arc::clone(set),
            names,
            matcher,
            warnings,
            hits,
            named_allows,
            request_rule_ports,
            published_closed_rule,
            ..Self::default()
        }
    }

    /// The same context with no rule, no network policy, and this default.
    pub(crate) fn without_rules(&self, default: DefaultPolicy) -> Self {
        let set = Arc::new(PolicySet { default, rules: Vec::new() });
        let (matcher, request_rule_ports, warnings, named_allows) = Default::default();
        Self { set, matcher, request_rule_ports, warnings, named_allows, published_closed_rule: None, ..self.clone() }
            .with_pod_policy(None)
    }

    /// Whether both were compiled from the very same value, not just from equal ones.
    #[must_use]
    pub fn shares_source_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.set, &other.set)
    }

    /// Isolates these networks from each other.
    #[must_use]
    pub fn with_networks(self, networks: &ClusterNetworks) -> Self {
        Self { networks: NetworkIndex::new(networks), ..self }
    }

    /// Whether any rule uses labels.
    #[inline]
    #[must_use]
    pub fn speaks_of_labels(&self) -> bool {
        !self.matcher.labels.is_empty()
    }

    /// The parts of the policy that are valid but do not do what they seem to.
    #[must_use]
    pub fn warnings(&self) -> &[PolicyWarning] {
        &self.warnings
    }

    /// The rules, in order.
    #[must_use]
    pub fn rules(&self) -> &[FilterRule] {
        &self.set.rules
    }

    /// The default policy.
    #[must_use]
    pub(crate) fn default_policy(&self) -> DefaultPolicy {
        self.set.default
    }

    /// How often each rule decided since this policy was compiled: once per flow it let pass, once per packet it refused.
    #[must_use]
    pub fn hits(&self) -> Vec<u64> {
        self.hits.read()
    }

    /// The id of the rule list. Recompiling the same rules keeps it.
    #[must_use]
    pub fn list(&self) -> u64 {
        self.hits.list
    }

    /// The policy with the ports that this host publishes.
    #[must_use]
    pub fn with_published(mut self, published: PublishedPortTable) -> Self {
        self.published = published;
        self
    }

    /// The policy with the instances that clients of a public address reach under their own address. They count as published.
    #[must_use]
    pub fn with_exposed(mut self, instances: &[OpenPort]) -> Self {
        self.published = self.published.with_targets(instances);
        self
    }

    /// The policy with the ports of this host that registrations have opened.
    #[must_use]
    pub fn with_served(self, served: ServedPorts) -> Self {
        Self { served, ..self }
    }

    /// The policy with the ports of the cluster's HTTP proxies.
    #[must_use]
    pub fn with_proxies(self, proxies: ProxyPorts) -> Self {
        Self { proxies, ..self }
    }

    /// Lets these ranges call in as members do, where they are in an announced network.
    #[must_use]
    pub fn with_trusted_sources(self, trusted_sources: Vec<Prefix>) -> Self {
        Self { trusted_sources, ..self }
    }

    /// Adds Kubernetes' connectivity guarantees, if this host is a node.
    #[must_use]
    pub fn with_node(self, node: Option<KubernetesNode>) -> Self {
        Self { node, ..self }
    }

    /// Adds the pod policy (Kubernetes' network policies). It is asked when no rule matches; what it allows goes on to the default.
    #[must_use]
    pub fn with_pod_policy(self, pod_policy: Option<Arc<CompiledPodPolicy>>) -> Self {
        Self { has_request_policies: pod_policy.as_ref().is_some_and(|it| it.has_request_rules()), pod_policy, ..self }
    }

    /// The pod policy: Kubernetes' network policies, on a node that enforces them.
    #[must_use]
    pub fn pod_policy(&self) -> Option<&Arc<CompiledPodPolicy>> {
        self.pod_policy.as_ref()
    }

    /// Whether the other end of a flow may need the labels of the container that opens it.
    #[inline]
    pub(crate) fn peer_may_need_labels(&self) -> bool {
        self.speaks_of_labels()
            || self.pod_policy.as_ref().is_some_and(|it| it.policies().needs_counterparts(PolicyDirection::Ingress))
    }

    /// Whether a backend is a program of this host: a registered instance, or on a node anything at its addresses. The address may be
    /// that of a network card.
    pub(crate) fn is_served_here(&self, at: SocketAddr) -> bool {
        self.served.is_registered(at) || self.node.as_ref().is_some_and(|node| node.addresses.contains(&at.ip()))
    }

    /// The policy with the overlay addresses of the cluster's hosts. Hosts may always ping each other, because that is
    /// how they detect a lost path. A rule that blocked it would make every service of the other hosts unavailable.
    #[must_use]
    pub fn with_hosts(mut self, hosts: impl IntoIterator<Item = IpAddr>) -> Self {
        self.hosts = hosts.into_iter().collect();
        self
    }

    /// Whether a flow between containers is refused only because their networks differ, and its source may reach the outside.
    #[must_use]
    pub(crate) fn only_separates(&self, tuple: &FlowTuple) -> bool {
        self.decide(tuple, EndClass::Member, EndClass::Member).by == DecidedBy::Default(DefaultReason::Apart)
            && !self.networks.is_from_internal(tuple, EndClass::Member)
    }

    /// Whether two addresses inside the overlay belong to containers of different networks.
    pub(crate) fn are_in_different_networks(&self, tuple: &FlowTuple) -> bool {
        self.networks.are_apart(tuple, EndClass::Member, EndClass::Member)
    }

    /// Whether any rule allows some traffic from one address to another. An earlier rule may still refuse it.
    #[must_use]
    pub fn has_rule_allowing(&self, src: IpAddr, dst: IpAddr) -> bool {
        let tuple = FlowTuple { src, dst, protocol: 0, src_port: 0, dst_port: 0 };
        let device_flow = self.device_flow(&tuple, EndClass::Member);
        let matches = self.matcher.lookup(&tuple, LabelUse::Count);
        let mut rules =
            std::iter::successors(matches.first_between_ends(0), |rule| matches.first_between_ends(rule + 1));
        rules.any(|rule| self.action(rule) == FilterAction::Allow && device_flow.is_none_or(|flow| flow.obeys(rule)))
    }

    /// Whether the refusal of a flow depends on what other hosts announce: which networks, services and prefixes exist.
    pub(crate) fn depends_on_peers(&self, tuple: &FlowTuple, refusal: FilterDecision) -> bool {
        let decides = match refusal.by {
            DecidedBy::Default(DefaultReason::Apart | DefaultReason::DeviceConfined) => return true,
            // An internal network must stay isolated, even while records are missing.
            DecidedBy::Default(DefaultReason::Internal) => return false,
            DecidedBy::Default(_) | DecidedBy::Gate(_) | DecidedBy::PodLabels(_) => None,
            DecidedBy::Rule(rule) | DecidedBy::Labels { rule, .. } => Some(rule),
        };
        let rule = |number: u32| self.set.rules.get(number as usize);
        let mut before = self.named_allows.iter().copied().take_while(|number| decides.is_none_or(|end| *number < end));
        // The deciding rule may turn out not to match these two ends, or an earlier rule may turn out to match them.
        decides.and_then(rule).is_some_and(has_named_selector)
            || before.any(|number| rule(number).is_some_and(|rule| may_match(rule, tuple)))
    }

    /// Records that the packet path acted on a decision.
    pub(crate) fn record(&self, tuple: &FlowTuple, decision: FilterDecision, log: &mut RuleLog) {
        let DecidedBy::Rule(rule) = decision.by else { return };
        self.hits.add(rule);
        let Some(options) = self.set.rules.get(rule as usize).map(|rule| &rule.options) else { return };
        // The proxy reports for a rule about requests that is on audit.
        let audit = options.audit && options.http.is_none();
        if options.log || audit {
            let (action, tuple, list) = (decision.action, *tuple, self.hits.list);
            log.push(RuleEvent { rule, list, tuple, action, log: options.log, audit });
        }
    }

    /// Decides a flow by its tuple and the classes of its ends. Label rules apply.
    #[must_use]
    pub fn decide(&self, tuple: &FlowTuple, from: EndClass, to: EndClass) -> FilterDecision {
        self.decide_with(tuple, from, to, LabelUse::Count)
    }

    /// Decides a flow by its tuple and the classes of its ends. `labels` says whether label rules apply.
    #[must_use]
    pub fn decide_with(&self, tuple: &FlowTuple, from: EndClass, to: EndClass, labels: LabelUse) -> FilterDecision {
        self.decide_aged(tuple, (from, to), labels, FlowAge::New)
    }

    /// The same for a flow that may have been allowed before.
    #[must_use]
    pub(crate) fn decide_aged(
        &self,
        tuple: &FlowTuple,
        ends: (EndClass, EndClass),
        labels: LabelUse,
        age: FlowAge,
    ) -> FilterDecision {
        let is_direct = ends.1 == EndClass::Host && self.is_to_direct_port(tuple);
        let ends = if is_direct { (ends.0, EndClass::Behind) } else { ends };

        let mut decision = self.decide_connection(tuple, ends, labels, age);
        if ends.1 == EndClass::Host && Some(decision) == self.published_closed_refusal() {
            decision = self.decision_by_target(tuple, ends.0, labels).unwrap_or(decision);
        }
        if !decision.allows() && !self.proxies.ports.is_empty() && self.device_name(tuple.src).is_none() {
            decision = self.proxies.override_refusal(self, tuple, ends, labels, decision.by).unwrap_or(decision);
        }
        if !decision.allows() && ends == (EndClass::Member, EndClass::Host) {
            decision = self.decision_by_domain(tuple, labels, decision.by).unwrap_or(decision);
        }
        if ends.1 == EndClass::Host && decision.allows() && decision.by != DecidedBy::Default(DefaultReason::DeviceHost)
        {
            decision = self.refusal_by_target(tuple, ends.0, labels, decision.by).unwrap_or(decision);
        }
        if self.has_request_rules() && decision.allows() {
            return self.refusal_if_uninspectable(tuple, ends, labels).unwrap_or(decision);
        }
        decision
    }

    /// The refusal of a flow to a published port by a rule about its target. From the TUN the kernel leads it straight there, past the
    /// filter and the mesh's proxy.
    #[cold]
    fn refusal_by_target(
        &self,
        tuple: &FlowTuple,
        from: EndClass,
        labels: LabelUse,
        allowed_by: DecidedBy,
    ) -> Option<FilterDecision> {
        let target = self.published_target(tuple)?;
        let to_target = FlowTuple { dst: target.ip(), dst_port: target.port(), ..*tuple };
        let decision = self.decide_connection(&to_target, (from, EndClass::Member), labels, FlowAge::New);
        let refusal =
            Some(decision).filter(|decision| !decision.allows()).filter(|decision| decision.by.precedes(allowed_by));
        refusal.or_else(|| self.refusal_if_uninspectable(&to_target, (from, EndClass::Host), labels))
    }

    #[inline]
    fn decide_connection(
        &self,
        tuple: &FlowTuple,
        (from, to): (EndClass, EndClass),
        labels: LabelUse,
        age: FlowAge,
    ) -> FilterDecision {
        // Tickets are this host's, and outside the pool.
        if from == EndClass::Behind && tuple.dst_port == PROXY_PORT && is_ticket(tuple.src)
            || to == EndClass::Behind && is_ticket(tuple.dst)
        {
            return FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(DefaultReason::Mesh) };
        }
        let device_flow = self.device_flow(tuple, to);
        if let Some(decision) = device_flow.and_then(|flow| flow.fixed) {
            return decision;
        }
        let default_decision =
            || device_flow.map_or_else(|| self.default_decision(tuple, from, to), |flow| flow.by_default);
        let is_echo = matches!(tuple.protocol, protocol::ICMP | protocol::ICMPV6);
        if is_echo && self.hosts.contains(&tuple.src) && self.hosts.contains(&tuple.dst) {
            return FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(DefaultReason::Hosts) };
        }
        if self.node.as_ref().is_some_and(|node| node.always_allows(tuple, from, to)) {
            return FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(DefaultReason::Node) };
        }
        if let Some(reason) = self.networks.forbids(tuple, from, to) {
            return FilterDecision { action: FilterAction::Reject, by: DecidedBy::Default(reason) };
        }
        let by_domain = self.domain_rules(tuple, (from, to), age);
        let matches =
            self.matcher.lookup(tuple, labels).for_devices(device_flow.as_ref()).with_domains(by_domain.as_ref());
        let decision =
            self.first_decision(&matches, || self.stopped_by_pod_policy(tuple, age).unwrap_or_else(default_decision));

        let by_host_name = self.decision_by_host_name(tuple, (from, to), labels);
        by_host_name.filter(|named| named.by.precedes(decision.by)).unwrap_or(decision)
    }

    /// The decision of the first rule that matches, unless one before it might match and would decide otherwise.
    #[inline]
    fn first_decision(&self, matches: &RuleMatches<'_>, without_rule: impl Fn() -> FilterDecision) -> FilterDecision {
        let decision_of = |rule: Option<u32>| match rule {
            Some(rule) => FilterDecision { action: self.action(rule), by: DecidedBy::Rule(rule) },
            None => without_rule(),
        };
        let mut next = 0;
        let mut open: Option<(FilterDecision, FilterAction)> = None;
        for _ in 0..MAX_UNCERTAIN_RULES {
            let found = self.first_deciding(matches, next);
            let Some((rule, of)) = found.and_then(|rule| Some((rule, matches.unlabelled_end(rule)?))) else {
                let decision = decision_of(found);
                // The unknown labels do not matter if the possible matches have the same action as what follows them.
                // But a default's refusal can be lifted, as at a public address or a proxy's port, and a rule's cannot.
                let can_be_lifted = !decision.allows() && matches!(decision.by, DecidedBy::Default(_));
                return match open {
                    Some((unknown, action)) if action != decision.action || can_be_lifted => unknown,
                    _ => decision,
                };
            };
            let action = self.action(rule);
            match &open {
                None => {
                    open = Some((
                        FilterDecision { action: FilterAction::Deny, by: DecidedBy::Labels { rule, of } },
                        action,
                    ))
                }
                Some((unknown, before)) if *before != action => return *unknown,
                Some(_) => {}
            }
            next = rule + 1;
        }
        open.map_or_else(|| decision_of(None), |(unknown, _)| unknown)
    }

    /// The refusal of a call to a published port that no rule matches, if such a call needs a rule.
    fn published_closed_refusal(&self) -> Option<FilterDecision> {
        published::refusal_without_rule(self.published_closed_rule, self.set.default)
    }

    fn action(&self, rule: u32) -> FilterAction {
        self.set.rules.get(rule as usize).map_or(FilterAction::Deny, |rule| rule.action)
    }

    /// The decision of Kubernetes' network policies, unless they let the flow pass.
    fn stopped_by_pod_policy(&self, tuple: &FlowTuple, age: FlowAge) -> Option<FilterDecision> {
        let by = match self.pod_policy.as_ref()?.judge(tuple, age).obstacle()? {
            (PolicyDirection::Egress, PodVerdict::AwaitsSubject)
            | (PolicyDirection::Ingress, PodVerdict::AwaitsCounterpart(_)) => DecidedBy::PodLabels(FlowEnd::Source),
            (_, PodVerdict::AwaitsSubject | PodVerdict::AwaitsCounterpart(_)) => {
                DecidedBy::PodLabels(FlowEnd::Destination)
            }
            (direction, _) => DecidedBy::Gate(direction),
        };
        Some(FilterDecision { action: FilterAction::Deny, by })
    }

    /// The decision where no rule matches.
    fn default_decision(&self, tuple: &FlowTuple, from: EndClass, to: EndClass) -> FilterDecision {
        let allow = |reason| FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(reason) };
        let is_pod = |address| self.node.as_ref().is_some_and(|node| node.is_pod(address));
        let is_trusted = from == EndClass::Behind && self.trusted_sources.iter().any(|it| it.contains(tuple.src));
        let rights = if is_trusted { EndClass::Member } else { from };
        let may_reach_host = || {
            to == EndClass::Host
                && default::admits(self.set.default, rights)
                && !self.networks.is_from_internal(tuple, from)
        };
        if let Some(decision) = self.decide_published(tuple, from, to) {
            return decision;
        }
        if may_reach_host() && self.is_served(tuple) {
            return allow(DefaultReason::Served);
        }
        if may_reach_host() && is_pod(tuple.src) {
            return allow(DefaultReason::OwnNode);
        }
        // The kernel drops what the outside sends to a pod's own address, so such a packet has been translated.
        if (from, to) == (EndClass::Outside, EndClass::Member)
            && is_pod(tuple.dst)
            && default::admits(self.set.default, EndClass::Member)
        {
            return allow(DefaultReason::Exposed);
        }
        let (action, reason) = default::decide(self.set.default, tuple.protocol, rights, to);
        // Traffic that comes through this host belongs to no network, like the host itself.
        let are_in_different_networks =
            || self.networks.are_apart(tuple, from, to) && !self.published.is_snat_address(tuple.src);
        if action == FilterAction::Allow && are_in_different_networks() {
            return FilterDecision { action: FilterAction::Reject, by: DecidedBy::Default(DefaultReason::Apart) };
        }
        FilterDecision { action, by: DecidedBy::Default(reason) }
    }
}

/// Whether a rule names a host, a network or a service.
fn has_named_selector(rule: &FilterRule) -> bool {
    is_name(&rule.from) || is_name(&rule.to)
}

/// Whether a rule matches a flow, assuming that its names and labels match.
fn may_match(rule: &FilterRule, tuple: &FlowTuple) -> bool {
    let may_be = |end: &Selector, ip: IpAddr| match end {
        Selector::Prefix(prefix) => prefix.contains(ip),
        _ => true,
    };
    rule.protocol.matches(tuple.protocol)
        && (rule.ports.is_empty() || rule.ports.iter().any(|range| range.contains(tuple.dst_port)))
        && may_be(&rule.from, tuple.src)
        && may_be(&rule.to, tuple.dst)
}

/// The same ports, ascending, with ranges that touch joined.
fn merge_port_ranges(ports: &[PortRange]) -> Vec<PortRange> {
    let mut sorted = ports.to_vec();
    sorted.sort_unstable();
    let mut merge_port_ranges: Vec<PortRange> = Vec::with_capacity(sorted.len());
    for range in sorted {
        match merge_port_ranges.last_mut() {
            Some(last) if range.first() <= last.last().saturating_add(1) => {
                let wider = PortRange::new(last.first(), last.last().max(range.last()));
                *last = wider.expect("a range made wider is a range");
            }
            _ => merge_port_ranges.push(range),
        }
    }
    merge_port_ranges
}
