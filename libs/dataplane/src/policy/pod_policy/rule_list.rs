//! The rules of one direction, numbered in the order of evaluation, with indexes from an address, a name or a port to sets of them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, PolicyDirection, PolicyPeer, PolicyPorts, PolicyProtocol, PolicyRule, PolicyTier,
    RuleAction, SelectableNode,
};

use crate::policy::RequestInspection;
use crate::policy::bits::RuleBits;

static NONE: RuleBits = RuleBits::EMPTY;

/// A rule of a policy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RuleRef {
    /// The policy's number, for [`NetworkPolicySet::policy`](super::NetworkPolicySet::policy).
    pub policy: u32,
    /// The rule's index among the policy's rules for one direction, counted from 0.
    pub place: u32,
}

/// The parts of a rule that the search needs after a match.
#[derive(Debug)]
pub(super) struct ListedRule {
    pub(super) origin: RuleRef,
    pub(super) action: RuleAction,
    pub(super) is_audited: bool,
    /// Whether it allows only some HTTP requests.
    pub(super) limit: RequestInspection,
    /// Whether it has an `ipBlock` with exceptions. The index of addresses leaves those out.
    pub(super) has_exceptions: bool,
    /// Its ranges of more than one port, sorted and disjoint.
    ranges: Vec<(PolicyProtocol, u16, u16)>,
}

impl ListedRule {
    fn new(direction: PolicyDirection, origin: RuleRef, policy: &KubernetesPolicy, rule: &PolicyRule) -> Self {
        let has_exceptions =
            rule.parties.iter().any(|party| matches!(party, PolicyPeer::Block { except, .. } if !except.is_empty()));
        let ranges = rule.ports.iter().filter_map(|ports| match *ports {
            PolicyPorts::Numbered { protocol, first, last } => (first < last).then_some((protocol, first, last)),
            PolicyPorts::All | PolicyPorts::Named { .. } => None,
        });
        let mut ranges: Vec<_> = ranges.collect();
        ranges.sort_unstable();
        ranges.dedup_by(|(protocol, first, last), (kept, _, end)| {
            let overlaps = protocol == kept && first <= end;
            *end = if overlaps { (*end).max(*last) } else { *end };
            overlaps
        });
        let limit = match policy.http.as_ref().filter(|_| direction == PolicyDirection::Ingress) {
            None => RequestInspection::None,
            Some(limit) if limit.audit || policy.audit => RequestInspection::Audited,
            Some(_) => RequestInspection::Enforced,
        };
        Self { origin, action: rule.action, is_audited: policy.audit, limit, has_exceptions, ranges }
    }

    pub(super) fn has_in_range(&self, protocol: PolicyProtocol, port: u16) -> bool {
        let at = self.ranges.partition_point(|(own, _, last)| (*own, *last) < (protocol, port));
        self.ranges.get(at).is_some_and(|(own, first, _)| *own == protocol && *first <= port)
    }
}

#[derive(Debug, Default)]
pub(super) struct RuleList {
    pub(super) rules: Vec<ListedRule>,
    /// The first rule of each policy, and the end of the last.
    starts: Vec<u32>,
    /// The rules of NetworkPolicies. Those of the admin tier come before, and those of the baseline tier after.
    pub(super) namespace_tier: Range<u32>,
    /// Whether any rule allows only some HTTP requests.
    pub(super) has_limits: bool,
    pub(super) for_anyone: RuleBits,
    /// All rules that have pods as a party.
    pub(super) for_pods: RuleBits,
    blocks: Vec<BlockRules>,
    block_of: Fib<u32>,
    /// By pattern; a wildcard is stored without its `*`.
    pub(super) domains: HashMap<String, RuleBits>,
    /// The length of the longest of them.
    longest_domain: usize,
    all_ports: RuleBits,
    /// For each [`PolicyProtocol`].
    ports: [PortTable; 3],
    /// The rules for each port name.
    pub(super) port_names: HashMap<String, Vec<(Option<PolicyProtocol>, u32)>>,
    /// All rules that name a port.
    pub(super) with_port_names: RuleBits,
}

/// The rules that name one range of addresses.
#[derive(Debug)]
struct BlockRules {
    rules: RuleBits,
    /// The next wider range.
    parent: Option<u32>,
}

#[derive(Debug, Default)]
struct PortTable {
    /// The rules for every port of the protocol, and for all protocols.
    whole: RuleBits,
    /// By the high byte of the port; empty if no rule has a number.
    pages: Vec<PortPage>,
}

#[derive(Debug, Default)]
struct PortPage {
    /// By the low byte, ascending.
    single: Vec<(u8, RuleBits)>,
    /// The rules with a range that reaches into this page.
    ranges: RuleBits,
}

/// The rules that match a protocol and port.
#[derive(Clone, Copy)]
pub(super) struct PortMatches<'a> {
    pub(super) whole: &'a RuleBits,
    pub(super) single: &'a RuleBits,
    /// These may match; the caller compares their ranges.
    pub(super) near: &'a RuleBits,
}

/// The same indexes as lists of rule numbers, while they are being filled.
#[derive(Default)]
struct DraftIndexes<'a> {
    for_anyone: Vec<u32>,
    for_pods: Vec<u32>,
    blocks: BTreeMap<Prefix, Vec<u32>>,
    nodes: BTreeMap<&'a LabelSelector, Vec<u32>>,
    domains: HashMap<String, Vec<u32>>,
    all_ports: Vec<u32>,
    whole: [Vec<u32>; 3],
    single: [BTreeMap<u16, Vec<u32>>; 3],
    ranges: [BTreeMap<u8, Vec<u32>>; 3],
    port_names: HashMap<String, Vec<(Option<PolicyProtocol>, u32)>>,
}

impl RuleList {
    /// Lists the rules of `policies`, which are in the order of evaluation.
    pub(super) fn new(
        direction: PolicyDirection,
        policies: &[(String, Arc<KubernetesPolicy>)],
        nodes: &BTreeMap<String, Arc<SelectableNode>>,
    ) -> Self {
        let (mut rules, mut starts, mut draft) = (Vec::new(), vec![0], DraftIndexes::default());
        let (mut next, mut namespace_tier) = (0, 0..0);
        for (number, (_, policy)) in (0u32..).zip(policies) {
            for (place, rule) in (0u32..).zip(policy.rules(direction).unwrap_or_default()) {
                rules.push(ListedRule::new(direction, RuleRef { policy: number, place }, policy, rule));
                draft.insert(next, rule);
                next += 1;
            }
            starts.push(next);
            match policy.tier {
                PolicyTier::Admin(_) => namespace_tier = next..next,
                PolicyTier::Namespace => namespace_tier.end = next,
                PolicyTier::Baseline(_) => {}
            }
        }
        draft.resolve_nodes(nodes);
        let ports = [0, 1, 2].map(|protocol| draft.port_table(protocol));
        let (blocks, block_of) = nest(draft.blocks);
        Self {
            has_limits: rules.iter().any(|rule| rule.limit != RequestInspection::None),
            rules,
            starts,
            namespace_tier,
            for_anyone: RuleBits::from_sorted(&draft.for_anyone),
            for_pods: RuleBits::from_sorted(&draft.for_pods),
            blocks,
            block_of,
            longest_domain: draft.domains.keys().map(String::len).max().unwrap_or(0),
            domains: draft.domains.into_iter().map(|(name, rules)| (name, RuleBits::from_sorted(&rules))).collect(),
            all_ports: RuleBits::from_sorted(&draft.all_ports),
            ports,
            with_port_names: RuleBits::from_unsorted(draft.port_names.values().flatten().map(|it| it.1).collect()),
            port_names: draft.port_names,
        }
    }

    /// The numbers of a policy's rules.
    pub(super) fn rules_of(&self, policy: u32) -> Range<u32> {
        match self.starts.get(policy as usize..) {
            Some([first, end, ..]) => *first..*end,
            _ => 0..0,
        }
    }

    pub(super) fn needs_counterparts(&self) -> bool {
        self.for_pods.groups() > 0 || self.with_port_names.groups() > 0
    }

    /// The rules of each range that holds an address.
    pub(super) fn blocks_of(&self, address: IpAddr) -> impl Iterator<Item = &RuleBits> {
        let block = |number: Option<u32>| self.blocks.get(number? as usize);
        let narrowest = block(self.block_of.lookup(address).copied());
        std::iter::successors(narrowest, move |inner| block(inner.parent)).map(|block| &block.rules)
    }

    /// The rules of each pattern that matches a name. A pod chooses its names, so the work depends on the patterns alone.
    pub(super) fn domains_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a RuleBits> {
        let wildcards = name.rmatch_indices('.').filter_map(|(at, _)| name.get(at..));
        let patterns = wildcards.chain([name]).take_while(|pattern| pattern.len() <= self.longest_domain);
        patterns.filter_map(|pattern| self.domains.get(pattern))
    }

    pub(super) fn ports_of(&self, protocol: Option<PolicyProtocol>, port: u16) -> PortMatches<'_> {
        let Some(table) = protocol.map(|protocol| &self.ports[protocol as usize]) else {
            return PortMatches { whole: &self.all_ports, single: &NONE, near: &NONE };
        };
        let [high, low] = port.to_be_bytes();
        let Some(page) = table.pages.get(usize::from(high)) else {
            return PortMatches { whole: &table.whole, single: &NONE, near: &NONE };
        };
        let single = page.single.binary_search_by_key(&low, |(port, _)| *port).ok().and_then(|at| page.single.get(at));
        PortMatches { whole: &table.whole, single: single.map_or(&NONE, |(_, rules)| rules), near: &page.ranges }
    }
}

impl<'a> DraftIndexes<'a> {
    fn insert(&mut self, number: u32, rule: &'a PolicyRule) {
        // A rule may name the same thing many times.
        let add = |list: &mut Vec<u32>| list.extend((list.last() != Some(&number)).then_some(number));
        for party in &rule.parties {
            add(match party {
                PolicyPeer::Anyone => &mut self.for_anyone,
                PolicyPeer::Pods(_) => &mut self.for_pods,
                PolicyPeer::Block { range, .. } => self.blocks.entry(*range).or_default(),
                PolicyPeer::Nodes(selector) => self.nodes.entry(selector).or_default(),
                PolicyPeer::Domain(pattern) => {
                    self.domains.entry(pattern.trim_start_matches('*').to_owned()).or_default()
                }
            });
        }
        for ports in &rule.ports {
            match *ports {
                PolicyPorts::All => std::iter::once(&mut self.all_ports).chain(&mut self.whole).for_each(add),
                PolicyPorts::Numbered { protocol, first: 0, last: u16::MAX } => add(&mut self.whole[protocol as usize]),
                PolicyPorts::Numbered { protocol, first, last } if first == last => {
                    add(self.single[protocol as usize].entry(first).or_default());
                }
                PolicyPorts::Numbered { protocol, first, last } => {
                    for page in first.to_be_bytes()[0]..=last.to_be_bytes()[0] {
                        add(self.ranges[protocol as usize].entry(page).or_default());
                    }
                }
                PolicyPorts::Named { protocol, ref name } => {
                    self.port_names.entry(name.clone()).or_default().push((protocol, number));
                }
            }
        }
    }

    fn resolve_nodes(&mut self, nodes: &BTreeMap<String, Arc<SelectableNode>>) {
        for (selector, rules) in &self.nodes {
            let selected = nodes.values().filter(|node| selector.matches(&node.labels));
            for address in selected.flat_map(|node| &node.addresses) {
                self.blocks.entry(Prefix::host(*address)).or_default().extend(rules);
            }
        }
    }

    fn port_table(&self, protocol: usize) -> PortTable {
        let (single, ranges) = (&self.single[protocol], &self.ranges[protocol]);
        let mut pages = Vec::new();
        pages.resize_with(if single.is_empty() && ranges.is_empty() { 0 } else { 256 }, PortPage::default);
        for (port, rules) in single {
            let [high, low] = port.to_be_bytes();
            pages[usize::from(high)].single.push((low, RuleBits::from_sorted(rules)));
        }
        for (high, rules) in ranges {
            pages[usize::from(*high)].ranges = RuleBits::from_sorted(rules);
        }
        PortTable { whole: RuleBits::from_sorted(&self.whole[protocol]), pages }
    }
}

/// Links each range to the next wider one. Prefixes sort with the wider ones first, so the open ones form a stack.
fn nest(ranges: BTreeMap<Prefix, Vec<u32>>) -> (Vec<BlockRules>, Fib<u32>) {
    let (mut blocks, mut routes, mut open) = (Vec::new(), Vec::new(), Vec::<(Prefix, u32)>::new());
    for (number, (prefix, rules)) in (0u32..).zip(ranges) {
        while open.pop_if(|(wider, _)| !wider.covers(&prefix)).is_some() {}
        blocks.push(BlockRules { rules: RuleBits::from_unsorted(rules), parent: open.last().map(|(_, wider)| *wider) });
        routes.push((prefix, number));
        open.push((prefix, number));
    }
    (blocks, Fib::build(routes))
}
