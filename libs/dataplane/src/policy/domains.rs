//! Rules about domains, and the flows that they match.
//!
//! Only a container's own host knows which addresses DNS has given it. The host through which it leaves the cluster trusts its decision.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_routing::gossip::is_private;
use overlay_wire::policy::{FilterAction, FilterRule, Selector};

use super::bits::RuleBits;
use super::learned_names::{FlowAge, LearnedAnswers, LearnedNames};
use super::{CompiledPolicy, DecidedBy, FilterDecision, FlowTuple, LabelUse};
use crate::end::{EndClass, OwnerLocation};

/// The rules that have a domain.
#[derive(Debug, Default)]
pub(crate) struct DomainIndex {
    /// By pattern, without its `*`.
    by_pattern: HashMap<String, Vec<u32>>,
    pub(super) allowing: RuleBits,
    renewing: RuleBits,
}

/// The inputs of domain rules: the containers' DNS answers, and the owners of addresses.
#[derive(Clone, Debug, Default)]
pub(super) struct DomainContext {
    learned: Option<Arc<dyn LearnedNames>>,
    /// Empty unless a rule has a domain.
    owners: Fib<OwnerLocation>,
}

/// For how long a rule keeps the addresses of a name open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum DomainLifetime {
    ForTtl,
    WhileInUse,
}

/// Whether an answer may open an address: it is outside the cluster, and neither private nor link-local.
pub(crate) fn is_public(owners: &Fib<OwnerLocation>, address: IpAddr) -> bool {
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
    pub(super) fn new<'a>(rules: impl Iterator<Item = (u32, &'a FilterRule)>) -> Option<Self> {
        let (mut by_pattern, mut allowing, mut renewing) = (HashMap::<_, Vec<_>>::new(), Vec::new(), Vec::new());
        for (position, rule) in rules {
            if let Selector::Domain(pattern) = &rule.to {
                by_pattern.entry(pattern.trim_start_matches('*').to_owned()).or_default().push(position);
                allowing.extend((rule.action == FilterAction::Allow).then_some(position));
                renewing.extend(rule.options.renew.then_some(position));
            }
        }

        let (allowing, renewing) = (RuleBits::from_sorted(&allowing), RuleBits::from_sorted(&renewing));
        (!by_pattern.is_empty()).then_some(Self { by_pattern, allowing, renewing })
    }

    /// The rules whose pattern covers a name.
    pub(super) fn covering<'a>(&'a self, name: &'a str) -> impl Iterator<Item = u32> {
        let suffixes = name.match_indices('.').map(|(at, _)| &name[at..]).chain([name, ""]);
        suffixes.filter_map(|suffix| self.by_pattern.get(suffix)).flatten().copied()
    }

    /// The rules that match a destination with this name. Only a public address can be opened by one.
    pub(super) fn matching<'a>(&'a self, name: &'a str, is_public: bool) -> impl Iterator<Item = u32> {
        self.covering(name).filter(move |position| is_public || !self.allowing.contains(*position))
    }

    /// Whether a rule asks for the addresses of this name to be renewed.
    pub(crate) fn renews(&self, name: &str) -> bool {
        self.covering(name).any(|position| self.renewing.contains(position))
    }

    /// Whether a rule allows something by this name.
    pub(crate) fn allows(&self, name: &str) -> bool {
        self.covering(name).any(|position| self.allowing.contains(position))
    }
}

impl CompiledPolicy {
    /// The policy with the names that this host's containers have looked up, and the owners of addresses.
    #[must_use]
    pub fn with_learned(self, learned: Option<Arc<dyn LearnedNames>>, owners: &Fib<OwnerLocation>) -> Self {
        let owners = if self.has_domain_rules() { owners.clone() } else { Fib::default() };
        Self { domain_context: DomainContext { learned, owners }, ..self }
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
        self.pod_policy.is_some() || self.has_domain_rules()
    }

    pub(crate) fn domain_index(&self) -> Option<&Arc<DomainIndex>> {
        self.matcher.domains.as_ref()
    }

    /// The names that a container of this host has asked for and got an address for, the latest first.
    #[must_use]
    pub fn asked_names(&self, container: IpAddr, address: IpAddr) -> Vec<String> {
        self.domain_context.learned.as_ref().map_or_else(Vec::new, |learned| learned.asked(container, address))
    }

    /// The rules whose domain a flow's destination has; `None` if no rule has one.
    #[inline]
    pub(super) fn domain_rules(&self, tuple: &FlowTuple, ends: (EndClass, EndClass), age: FlowAge) -> Option<RuleBits> {
        self.matcher.domains.as_ref().and_then(|index| self.matching_domains(index, tuple, ends, age))
    }

    #[cold]
    fn matching_domains(
        &self,
        index: &DomainIndex,
        tuple: &FlowTuple,
        ends: (EndClass, EndClass),
        age: FlowAge,
    ) -> Option<RuleBits> {
        let DomainContext { learned, owners } = &self.domain_context;
        if ends.0 != EndClass::Member || matches!(ends.1, EndClass::Member | EndClass::Host) {
            return None;
        }

        let may_open = is_public(owners, tuple.dst);
        if matches!(owners.lookup(tuple.src), Some(OwnerLocation::Peer(_))) {
            return may_open.then(|| index.allowing.clone());
        }
        let mut positions = Vec::new();
        learned.as_ref()?.visit(tuple.src, tuple.dst, age, &mut |name| {
            positions.extend(index.matching(name, may_open));
        });
        Some(RuleBits::from_unsorted(positions))
    }

    /// For how long the rules allow a container of this host the addresses of a name, if they do.
    pub(crate) fn domain_lifetime(&self, container: IpAddr, name: &str) -> Option<DomainLifetime> {
        let covering = RuleBits::from_unsorted(self.matcher.domains.as_ref()?.covering(name).collect());
        let rules =
            self.matcher.source(container).also_in([&covering; 2]).filter_map(|it| self.set.rules.get(it as usize));
        let allowing = rules.filter(|rule| rule.action == FilterAction::Allow);
        allowing.map(|rule| if rule.options.renew { DomainLifetime::WhileInUse } else { DomainLifetime::ForTtl }).max()
    }

    /// The rule that would allow a refused flow, had the answer for its destination not expired.
    pub(crate) fn expired_rule(&self, tuple: &FlowTuple, ends: (EndClass, EndClass), labels: LabelUse) -> Option<u32> {
        let index = self.matcher.domains.as_ref()?;
        let DecidedBy::Rule(position) = self.decide_aged(tuple, ends, labels, FlowAge::Established).by else {
            return None;
        };
        (index.allowing.contains(position) && !self.decide_with(tuple, ends.0, ends.1, labels).allows())
            .then_some(position)
    }

    /// The decision of a policy that is not active, and for which no answer has been renewed. `decide` judges the flow at an age.
    pub(super) fn as_if_renewed(&self, is_expired: bool, decide: impl Fn(FlowAge) -> FilterDecision) -> FilterDecision {
        let as_new = decide(FlowAge::New);
        let Some(index) = self.matcher.domains.as_ref().filter(|_| !as_new.allows()) else { return as_new };

        let with_old_answers = decide(FlowAge::Established);
        let lasting = if is_expired { &index.renewing } else { &index.allowing };
        if matches!(with_old_answers.by, DecidedBy::Rule(position) if lasting.contains(position)) {
            with_old_answers
        } else {
            as_new
        }
    }

    /// All that a container of this host has learned about an address.
    #[must_use]
    pub fn learned_about(&self, container: IpAddr, address: IpAddr) -> LearnedAnswers {
        self.domain_context.learned.as_ref().map(|learned| learned.answers(container, address)).unwrap_or_default()
    }

    pub(super) fn learned(&self) -> Option<Arc<dyn LearnedNames>> {
        self.domain_context.learned.clone()
    }
}

#[cfg(test)]
mod tests;
