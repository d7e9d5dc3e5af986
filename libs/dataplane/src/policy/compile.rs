//! From rules to the indexes of [`RuleMatcher`].

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_wire::Prefix;
use overlay_wire::policy::{FilterAction, FilterRule, RuleProtocol, Selector};

use super::bits::RuleBits;
use super::domains::DomainIndex;
use super::labels::LabelIndex;
use super::matcher::{AddressIndex, PortIndex, RuleMatcher, TrafficIndex};
use super::queries::{query_rules, refuses_all};
use super::selector::{AddressSet, is_suspended, resolve};
use super::{HostResolver, PolicyWarning};

/// The most rules that are checked for shadowing; a longer list skips the check.
const SHADOW_SEARCH_RULES: usize = 512;

struct ResolvedRule<'a> {
    number: u32,
    rule: &'a FilterRule,
    /// The source addresses; `None` for a label or a domain.
    from: Option<AddressSet>,
    to: Option<AddressSet>,
}

impl ResolvedRule<'_> {
    fn shadows(&self, later: &Self) -> bool {
        let (own, theirs) = (self.rule, later.rule);
        let misses_device = |earlier: &Selector, later: &Selector| {
            let is_broad_refusal =
                matches!(earlier, Selector::Any | Selector::Prefix(_)) && own.action != FilterAction::Allow;
            matches!(later, Selector::Device(_)) && earlier != later && !is_broad_refusal
        };
        if misses_device(&own.from, &theirs.from) || misses_device(&own.to, &theirs.to) {
            return false;
        }

        // A single address may be a device's, which no network has.
        if matches!((&own.from, &theirs.from), (Selector::Network(_), Selector::Prefix(one)) if one.is_host()) {
            return false;
        }

        // Neither needs to decide a flow: the one has addresses renewed, and the other refuses queries.
        let refuses_queries = |rule: &FilterRule| matches!(rule.to, Selector::Domain(_)) && refuses_all(rule);
        if theirs.options.renew && !own.options.renew && own.action == FilterAction::Allow
            || refuses_queries(theirs) && refuses_all(own) && !refuses_queries(own)
        {
            return false;
        }

        let protocol = own.protocol == RuleProtocol::Any || own.protocol == theirs.protocol;
        let ports = own.ports.is_empty()
            || (!theirs.ports.is_empty()
                && theirs
                    .ports
                    .iter()
                    .all(|t| own.ports.iter().any(|o| o.first() <= t.first() && t.last() <= o.last())));
        let from = covers((&self.from, &own.from), (&later.from, &theirs.from));
        own.options.http.is_none() && protocol && ports && from && covers((&self.to, &own.to), (&later.to, &theirs.to))
    }

    fn has_family(&self, ipv4: bool) -> bool {
        let has = |end: &Option<AddressSet>| end.as_ref().is_none_or(|addresses| addresses.has_family(ipv4));
        has(&self.from) && has(&self.to)
    }
}

/// Whether an earlier selector matches every address that a later one does.
fn covers(earlier: (&Option<AddressSet>, &Selector), later: (&Option<AddressSet>, &Selector)) -> bool {
    match (earlier.0, later.0) {
        (Some(AddressSet::Any), _) => true,
        (Some(own), Some(theirs)) => own.covers(theirs),
        (None, None) => earlier.1 == later.1,
        (Some(_), None) | (None, Some(_)) => false,
    }
}

/// Compiles rules; those that can match nothing are left out of the indexes and give a warning.
pub(super) fn compile(rules: &[FilterRule], hosts: &impl HostResolver) -> (RuleMatcher, Vec<PolicyWarning>) {
    let mut warnings = Vec::new();
    let mut live: Vec<ResolvedRule<'_>> = Vec::with_capacity(rules.len());
    for (number, (index, rule)) in (0u32..).zip(rules.iter().enumerate()) {
        if is_suspended(rule, hosts) {
            continue;
        }
        let mut end = |selector: &Selector| match selector {
            Selector::Label { .. } | Selector::Domain(_) => Some(None),
            other => resolve(other, index, hosts, &mut warnings).map(Some),
        };
        let (Some(from), Some(to)) = (end(&rule.from), end(&rule.to)) else { continue };
        let resolved = ResolvedRule { number, rule, from, to };
        if !resolved.has_family(true) && !resolved.has_family(false) {
            warnings.push(PolicyWarning::Families { rule: index });
            continue;
        }
        live.push(resolved);
    }
    if live.len() <= SHADOW_SEARCH_RULES {
        for (index, later) in live.iter().enumerate() {
            if let Some(earlier) = live[..index].iter().find(|earlier| earlier.shadows(later)) {
                warnings.push(PolicyWarning::Shadowed { rule: later.number as usize, by: earlier.number as usize });
            }
        }
    }
    let matcher = RuleMatcher {
        sources: addresses(live.iter().filter_map(|r| Some((r.number, r.from.as_ref()?)))).into(),
        destinations: addresses(live.iter().filter_map(|r| Some((r.number, r.to.as_ref()?)))).into(),
        traffic: traffic(&live).into(),
        labels: LabelIndex::new(rules, hosts.identities()),
        domains: DomainIndex::new(live.iter().map(|it| (it.number, it.rule))).map(Arc::new),
        queries: query_rules(live.iter().map(|it| it.number), rules),
    };
    (matcher, warnings)
}

fn addresses<'a>(rules: impl Iterator<Item = (u32, &'a AddressSet)>) -> AddressIndex {
    let mut any = Vec::new();
    let mut by_prefix: BTreeMap<Prefix, Vec<u32>> = BTreeMap::new();
    for (number, addresses) in rules {
        match addresses {
            AddressSet::Any => any.push(number),
            AddressSet::Prefixes(prefixes) => {
                for prefix in prefixes {
                    by_prefix.entry(*prefix).or_default().push(number);
                }
            }
        }
    }
    // Prefixes come with covering ones first, so the open ones form a stack.
    let mut stack: Vec<(Prefix, Vec<u32>)> = Vec::new();
    let mut routes = Vec::with_capacity(by_prefix.len());
    let mut classes = Vec::with_capacity(by_prefix.len());
    for (prefix, mut own) in by_prefix {
        while stack.last().is_some_and(|(open, _)| !open.covers(&prefix)) {
            stack.pop();
        }
        if let Some((_, around)) = stack.last() {
            own.extend_from_slice(around);
        }
        own.sort_unstable();
        own.dedup();
        routes.push((prefix, u32::try_from(classes.len()).expect("there are at most as many classes as prefixes")));
        classes.push(RuleBits::from_sorted(&own));
        stack.push((prefix, own));
    }
    AddressIndex { any: RuleBits::from_sorted(&any), class_of: Fib::build(routes), classes }
}

fn traffic(rules: &[ResolvedRule<'_>]) -> TrafficIndex {
    let mut any = Vec::new();
    let mut by_protocol: BTreeMap<u8, Vec<&ResolvedRule<'_>>> = BTreeMap::new();
    for resolved in rules {
        match resolved.rule.protocol {
            RuleProtocol::Any => any.push(resolved.number),
            RuleProtocol::Number(number) => by_protocol.entry(number).or_default().push(resolved),
        }
    }
    let mut index = TrafficIndex { any: RuleBits::from_sorted(&any), ..TrafficIndex::default() };
    for (number, rules) in by_protocol {
        if rules.iter().all(|resolved| resolved.rule.ports.is_empty()) {
            let numbers: Vec<u32> = rules.iter().map(|resolved| resolved.number).collect();
            index.protocols.push((number, RuleBits::from_sorted(&numbers)));
        } else {
            index.ports.push((number, ports(&rules)));
        }
    }
    index
}

/// Cuts the ports at every range's edges; within an interval the same rules match. A sweep keeps the set of open rules.
fn ports(rules: &[&ResolvedRule<'_>]) -> PortIndex {
    enum RangeEdge {
        Opens(u32),
        Closes(u32),
    }
    let mut edges: BTreeMap<u32, Vec<RangeEdge>> = BTreeMap::from([(0, Vec::new())]);
    let mut open: BTreeMap<u32, u32> = BTreeMap::new();
    for resolved in rules {
        if resolved.rule.ports.is_empty() {
            open.insert(resolved.number, 1);
        }
        for range in &resolved.rule.ports {
            edges.entry(u32::from(range.first())).or_default().push(RangeEdge::Opens(resolved.number));
            edges.entry(u32::from(range.last()) + 1).or_default().push(RangeEdge::Closes(resolved.number));
        }
    }
    let mut index = PortIndex::default();
    for (port, changes) in edges {
        for change in changes {
            match change {
                RangeEdge::Opens(rule) => *open.entry(rule).or_insert(0) += 1,
                RangeEdge::Closes(rule) => {
                    if let Some(count) = open.get_mut(&rule) {
                        *count -= 1;
                        if *count == 0 {
                            open.remove(&rule);
                        }
                    }
                }
            }
        }
        let Ok(start) = u16::try_from(port) else { break };
        index.starts.push(start);
        index.rules.push(RuleBits::from_sorted(&open.keys().copied().collect::<Vec<_>>()));
    }
    index
}
