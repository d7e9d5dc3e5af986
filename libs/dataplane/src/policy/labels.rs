//! Finds the label rules that an address matches, alongside the lookup of its prefix.
//!
//! An address whose labels are unknown is a *possible* match for every label rule. If no rule uses labels, the index is
//! empty and costs nothing.
//!
//! A rule that refuses matches every label that an address may have. A rule that allows needs a real label, on a link that
//! authenticates the address.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::address_labels::AddressLabels;
use overlay_routing::fib::Fib;
use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use overlay_wire::policy::weak_labels::real_and_weak;
use overlay_wire::policy::{FilterAction, FilterRule, Selector};

use super::bits::RuleBits;
use super::{CompiledPolicy, DecidedBy, FlowTuple};
use crate::end::EndClass;

/// Whether labels can allow a packet. They can always refuse it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LabelUse {
    /// The sender was authenticated, or is on this host.
    Count,
    /// It comes from or goes to a peer without authentication: label rules that allow do not match it.
    Ignore,
}

/// An index from addresses to the label rules that they match.
#[derive(Clone, Debug, Default)]
pub(super) struct LabelIndex {
    /// `None` if no rule uses labels.
    rules: Option<Arc<LabelRules>>,
    /// The class of an address, and its labels if they are known. An address without a class has no labels.
    class_of: Fib<(Arc<LabelClasses>, Option<Arc<LabelSet>>)>,
}

/// The part of the index that follows from the rules alone.
#[derive(Debug)]
struct LabelRules {
    from: EndLabelRules,
    to: EndLabelRules,
    unknown: Arc<LabelClasses>,
}

/// The class of an address for each [`LabelUse`].
#[derive(Debug, PartialEq, Eq, Hash)]
struct LabelClasses {
    authenticated: LabelClass,
    unauthenticated: LabelClass,
}

/// Addresses whose labels match the same rules.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LabelClass {
    /// Rules matched as the source.
    pub(super) from: RuleBits,
    /// Rules matched as the destination.
    pub(super) to: RuleBits,
    /// Whether the labels are known. If not, the rules are only possible matches.
    pub(super) is_known: bool,
}

/// The class of an address without labels.
pub(super) static UNLABELLED: LabelClass = LabelClass { from: RuleBits::EMPTY, to: RuleBits::EMPTY, is_known: true };

/// The rules that name a label at one end.
#[derive(Debug, Default)]
struct EndLabelRules {
    allowing: RulesByLabel,
    refusing: RulesByLabel,
}

/// Rules by the key and the value of their label, ascending.
#[derive(Debug, Default)]
struct RulesByLabel(HashMap<String, HashMap<String, Vec<u32>>>);

impl RulesByLabel {
    /// The rules that name any of these labels; all rules for `None`.
    fn matching<'a>(&self, labels: Option<impl Iterator<Item = (&'a str, &'a str)>>) -> Vec<u32> {
        match labels {
            Some(labels) => labels.filter_map(|(key, value)| self.0.get(key)?.get(value)).flatten().copied().collect(),
            None => self.0.values().flat_map(HashMap::values).flatten().copied().collect(),
        }
    }
}

impl EndLabelRules {
    fn insert(&mut self, number: u32, action: FilterAction, selector: &Selector) {
        let Selector::Label { key, value } = selector else { return };
        let list = if action == FilterAction::Allow { &mut self.allowing } else { &mut self.refusing };
        list.0.entry(key.clone()).or_default().entry(value.clone()).or_default().push(number);
    }

    fn is_empty(&self) -> bool {
        self.allowing.0.is_empty() && self.refusing.0.is_empty()
    }

    /// The rules that match these labels, or that might if the labels are unknown.
    fn matching(&self, labels: Option<&LabelSet>, label_use: LabelUse) -> RuleBits {
        let mut rules = self.refusing.matching(labels.and_then(real_and_weak));
        if label_use == LabelUse::Count {
            let by_key = labels.map(|labels| labels.iter().map(|(key, value)| (key.as_str(), value.as_str())));
            rules.extend(self.allowing.matching(by_key));
        }
        RuleBits::from_unsorted(rules)
    }
}

impl LabelClasses {
    /// The classes of an address with these labels; `None` if they are unknown.
    fn new(from: &EndLabelRules, to: &EndLabelRules, labels: Option<&LabelSet>) -> Self {
        let class = |label_use| LabelClass {
            from: from.matching(labels, label_use),
            to: to.matching(labels, label_use),
            is_known: labels.is_some(),
        };
        Self { authenticated: class(LabelUse::Count), unauthenticated: class(LabelUse::Ignore) }
    }
}

impl LabelIndex {
    /// Indexes the rules that use labels; the index is empty if there are none.
    pub(super) fn new(rules: &[FilterRule], identities: Option<&AddressLabels>) -> Self {
        let (mut from, mut to) = (EndLabelRules::default(), EndLabelRules::default());
        for (number, rule) in (0u32..).zip(rules) {
            from.insert(number, rule.action, &rule.from);
            to.insert(number, rule.action, &rule.to);
        }
        let Some(identities) = identities.filter(|_| !from.is_empty() || !to.is_empty()) else {
            return Self::default();
        };
        let unknown = Arc::new(LabelClasses::new(&from, &to, None));
        Self { rules: Some(Arc::new(LabelRules { from, to, unknown })), ..Self::default() }
            .with_address_labels(identities)
    }

    /// The index of the same rules for other addresses. Those with unchanged labels keep their classes.
    pub(super) fn with_address_labels(&self, identities: &AddressLabels) -> Self {
        let Some(rules) = &self.rules else { return Self::default() };
        let unknown = |prefix: &Prefix| (*prefix, (Arc::clone(&rules.unknown), None));
        let mut entries: Vec<_> = identities.uncertain().iter().map(unknown).collect();
        let mut by_labels: BTreeMap<&LabelSet, Arc<LabelClasses>> = BTreeMap::new();
        let mut classes: HashSet<Arc<LabelClasses>> = HashSet::new();
        for (address, labels) in identities.known() {
            let class = match self.class_of.lookup(address) {
                Some((class, Some(before))) if before == labels => class,
                _ => by_labels.entry(labels).or_insert_with(|| {
                    let class = LabelClasses::new(&rules.from, &rules.to, Some(labels));
                    let class = classes.get(&class).cloned().unwrap_or_else(|| Arc::new(class));
                    classes.insert(Arc::clone(&class));
                    class
                }),
            };
            entries.push((Prefix::host(address), (Arc::clone(class), Some(Arc::clone(labels)))));
        }
        Self { rules: self.rules.clone(), class_of: Fib::build(entries) }
    }

    /// The class that an address with these labels would have.
    pub(super) fn class_with(&self, labels: &LabelSet) -> LabelClass {
        let class = |rules: &Arc<LabelRules>| LabelClasses::new(&rules.from, &rules.to, Some(labels)).authenticated;
        self.rules.as_ref().map_or_else(|| UNLABELLED.clone(), class)
    }

    /// Says why a label that an address has cannot allow. Returns `None` if it can, or if the address lacks it.
    fn weakness(&self, selector: &Selector, address: IpAddr, label_use: LabelUse) -> Option<String> {
        let Selector::Label { key, value } = selector else { return None };
        let labels = self.class_of.lookup(address)?.1.as_ref()?;
        if labels.get(key) == Some(value) {
            return (label_use == LabelUse::Ignore).then(|| format!("`{selector}` can only refuse over GRE or IPIP"));
        }

        let is_weak = real_and_weak(labels)?.any(|label| label == (key.as_str(), value.as_str()));
        is_weak.then(|| format!("`{selector}` is only a weak label of {address}, as when its image has it too"))
    }

    /// Whether no rule uses labels.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_none()
    }

    #[inline]
    pub(super) fn class(&self, address: IpAddr, label_use: LabelUse) -> &LabelClass {
        self.class_of.lookup(address).map_or(&UNLABELLED, |(classes, _)| match label_use {
            LabelUse::Count => &classes.authenticated,
            LabelUse::Ignore => &classes.unauthenticated,
        })
    }
}

impl CompiledPolicy {
    /// Explains the refusal of a flow that an earlier rule would allow if a label were not too weak.
    pub(crate) fn describe_weak_label(
        &self,
        tuple: &FlowTuple,
        ends: (EndClass, EndClass),
        label_use: LabelUse,
    ) -> Option<String> {
        self.matcher.labels.rules.as_ref()?;
        let decision = self.decide_with(tuple, ends.0, ends.1, label_use);
        let earlier = match decision.by {
            _ if decision.allows() => return None,
            DecidedBy::Rule(rule) if Some(rule) != self.published_closed_rule => rule as usize,
            _ => self.rules().len(),
        };

        let sources = RuleBits::from_unsorted(self.matcher.source(tuple.src).all().collect());
        let destinations = RuleBits::from_unsorted(self.matcher.destination(tuple.dst).all().collect());
        let weakness = |selector: &Selector, address| self.matcher.labels.weakness(selector, address, label_use);
        for (number, rule) in (0u32..).zip(self.rules()).take(earlier) {
            let has_port = rule.ports.is_empty() || rule.ports.iter().any(|range| range.contains(tuple.dst_port));
            if rule.action != FilterAction::Allow || !rule.protocol.matches(tuple.protocol) || !has_port {
                continue;
            }

            let (of_source, of_destination) = (weakness(&rule.from, tuple.src), weakness(&rule.to, tuple.dst));
            let may_be_domain = matches!(rule.to, Selector::Domain(_)) && ends.1 == EndClass::Outside;
            if (of_source.is_some() || sources.contains(number))
                && (of_destination.is_some() || may_be_domain || destinations.contains(number))
                && let Some(why) = of_source.or(of_destination)
            {
                return Some(format!("; rule {} does not allow it, because {why}", number + 1));
            }
        }
        None
    }
}
