//! Rules about domains: the flows that they match, and the queries that a container gets an answer to.
//!
//! Only a container's own host knows which addresses DNS has given it. The host through which it leaves the cluster takes its word.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_routing::gossip::is_private;
use overlay_wire::policy::{Action, DefaultPolicy, Protocol, Rule, Selector, domain};

use super::bits::RuleBits;
use super::learned_names::{FlowAge, LearnedNames};
use super::{CompiledPolicy, Tuple};
use crate::end::{End, Route};

/// The rules that have a domain, and those others that bear on a query.
#[derive(Debug, Default)]
pub(crate) struct DomainIndex {
    /// By pattern, without its `*`.
    by_pattern: HashMap<String, Vec<u32>>,
    allowing: RuleBits,
    /// The rules whose destination is the whole outside.
    wide: RuleBits,
}

/// What the filter needs to know beside the rules.
#[derive(Clone, Debug, Default)]
pub(super) struct DomainFacts {
    learned: Option<Arc<dyn LearnedNames>>,
    /// Empty unless a rule has a domain.
    owners: Fib<Route>,
}

/// The policy's say on a query. Of a container's addresses, the one with the greatest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lookup {
    /// No rule about a domain concerns the container.
    Unconcerned,
    /// It gets no answer, because of the rule at this place, or else because of the default.
    Refused(Option<u32>),
    /// It may reach the outside, and no rule has this name.
    Open,
    /// A rule has this name, so the answer must be one that this host has got itself.
    Watched,
    /// Its labels are not known yet.
    Undecided,
}

impl Lookup {
    /// Judges a name by the rules that match the container, in their order. It may leave out those that cannot bear on the name.
    pub(crate) fn judge<'a>(
        name: &str,
        rules: impl Iterator<Item = (u32, &'a Rule)>,
        default: DefaultPolicy,
        has_allowed_domains: bool,
    ) -> Self {
        let closed = |by| if has_allowed_domains { Self::Refused(by) } else { Self::Unconcerned };
        let (mut is_open, mut is_named) = (false, false);
        for (place, rule) in rules {
            let closes = !is_open && rule.action != Action::Allow && rule.protocol == Protocol::Any;
            match &rule.to {
                Selector::Domain(pattern) if !domain::covers(pattern, name) => {}
                Selector::Domain(_) if closes => return Self::Refused(Some(place)),
                Selector::Domain(_) if rule.action == Action::Allow => return Self::Watched,
                Selector::Domain(pattern) => is_named |= pattern != "*",
                Selector::Any if closes => return closed(Some(place)),
                to => is_open |= is_wide(to) && rule.action == Action::Allow && rule.options.http.is_none(),
            }
        }

        match is_open || default != DefaultPolicy::Deny {
            true if is_named => Self::Watched,
            true => Self::Open,
            false => closed(None),
        }
    }
}

fn is_wide(end: &Selector) -> bool {
    matches!(end, Selector::Any) || matches!(end, Selector::Prefix(prefix) if prefix.is_default_route())
}

/// Whether an answer may open an address: it is outside the cluster, and neither private nor link-local.
pub(crate) fn is_public(owners: &Fib<Route>, address: IpAddr) -> bool {
    let address = match address {
        // The well-known prefix of NAT64 (RFC 6052).
        IpAddr::V6(v6) if v6.segments()[..2] == [0x64, 0xff9b] => Ipv4Addr::from_bits(v6.to_bits() as u32).into(),
        address => address,
    };
    let is_local = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_loopback(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !is_local
        && !is_private(address)
        && owners.lookup_entry(address).is_none_or(|(prefix, _)| prefix.is_default_route())
}

impl DomainIndex {
    /// Indexes these rules, which come in their order; `None` if none has a domain.
    pub(super) fn new<'a>(rules: impl Iterator<Item = (u32, &'a Rule)>) -> Option<Self> {
        let (mut by_pattern, mut allowing, mut wide) = (HashMap::<_, Vec<_>>::new(), Vec::new(), Vec::new());
        for (place, rule) in rules {
            if let Selector::Domain(pattern) = &rule.to {
                by_pattern.entry(pattern.trim_start_matches('*').to_owned()).or_default().push(place);
                allowing.extend((rule.action == Action::Allow).then_some(place));
            } else if is_wide(&rule.to) {
                wide.push(place);
            }
        }

        let (allowing, wide) = (RuleBits::from_sorted(&allowing), RuleBits::from_sorted(&wide));
        (!by_pattern.is_empty()).then_some(Self { by_pattern, allowing, wide })
    }

    /// The rules whose pattern covers a name.
    fn covering<'a>(&'a self, name: &'a str) -> impl Iterator<Item = u32> {
        let suffixes = name.match_indices('.').map(|(at, _)| &name[at..]).chain([name, ""]);
        suffixes.filter_map(|suffix| self.by_pattern.get(suffix)).flatten().copied()
    }

    /// Whether a rule allows something by this name.
    pub(crate) fn allows(&self, name: &str) -> bool {
        self.covering(name).any(|place| self.allowing.contains(place))
    }
}

impl CompiledPolicy {
    /// The policy with the names that this host's containers have looked up, and the owners of addresses.
    #[must_use]
    pub fn with_learned(self, learned: Option<Arc<dyn LearnedNames>>, owners: &Fib<Route>) -> Self {
        let owners = if self.has_domain_rules() { owners.clone() } else { Fib::default() };
        Self { domain_facts: DomainFacts { learned, owners }, ..self }
    }

    /// Whether any rule has a domain.
    #[inline]
    #[must_use]
    pub fn has_domain_rules(&self) -> bool {
        self.matcher.domains.is_some()
    }

    /// Whether a rule or a network policy may depend on the answers that containers get.
    #[inline]
    #[must_use]
    pub fn depends_on_answers(&self) -> bool {
        self.gates.is_some() || self.has_domain_rules()
    }

    pub(crate) fn domain_index(&self) -> Option<&Arc<DomainIndex>> {
        self.matcher.domains.as_ref()
    }

    /// The names that a container of this host has asked for and got an address for, the latest first.
    #[must_use]
    pub fn asked_names(&self, container: IpAddr, address: IpAddr) -> Vec<String> {
        self.domain_facts.learned.as_ref().map_or_else(Vec::new, |learned| learned.asked(container, address))
    }

    /// The rules whose domain a flow's destination has; `None` if no rule has one.
    #[inline]
    pub(super) fn domain_rules(&self, tuple: &Tuple, ends: (End, End), age: FlowAge) -> Option<RuleBits> {
        self.matcher.domains.as_ref().and_then(|index| self.matching_domains(index, tuple, ends, age))
    }

    #[cold]
    fn matching_domains(&self, index: &DomainIndex, tuple: &Tuple, ends: (End, End), age: FlowAge) -> Option<RuleBits> {
        let DomainFacts { learned, owners } = &self.domain_facts;
        if ends.0 != End::Member || matches!(ends.1, End::Member | End::Host) {
            return None;
        }

        let may_open = is_public(owners, tuple.dst);
        if matches!(owners.lookup(tuple.src), Some(Route::Peer(_))) {
            return may_open.then(|| index.allowing.clone());
        }
        let mut places = Vec::new();
        learned.as_ref()?.visit(tuple.src, tuple.dst, age, &mut |name| {
            places.extend(index.covering(name).filter(|place| may_open || !index.allowing.contains(*place)));
        });
        Some(RuleBits::from_unsorted(places))
    }

    /// Judges the query of a container with these addresses. The name is in lower case, without a final dot.
    #[must_use]
    pub fn judge_lookup(&self, addresses: &[IpAddr], name: &str) -> Lookup {
        let Some(index) = &self.matcher.domains else { return Lookup::Unconcerned };
        let covering = RuleBits::from_unsorted(index.covering(name).collect());

        let judge = |address: &IpAddr| {
            let Some(source) = self.matcher.source(*address) else { return Lookup::Undecided };
            let rules = source.among([&covering, &index.wide]);
            let rules = rules.filter_map(|place| Some((place, self.set.rules.get(place as usize)?)));
            let has_allowed_domains = source.among([&index.allowing; 2]).next().is_some();
            Lookup::judge(name, rules, self.set.default, has_allowed_domains)
        };
        addresses.iter().map(judge).max().unwrap_or(Lookup::Unconcerned)
    }
}

#[cfg(test)]
mod tests;
