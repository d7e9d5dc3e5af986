//! Finds the label rules that an address matches, alongside the lookup of its prefix.
//!
//! An address whose labels are unknown is a *possible* match for every label rule. If no rule uses labels, the index is
//! empty and costs nothing.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::address_labels::AddressLabels;
use overlay_routing::fib::Fib;
use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use overlay_wire::policy::{FilterRule, Selector};

use super::bits::RuleBits;

/// Whether label rules apply to a packet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LabelUse {
    /// The sender was authenticated, or is on this host.
    Count,
    /// It comes from or goes to a peer without authentication: no rule about labels matches it.
    Ignore,
}

/// An index from addresses to the label rules that they match.
#[derive(Clone, Debug, Default)]
pub(super) struct LabelIndex {
    /// `None` if no rule uses labels.
    rules: Option<Arc<LabelRules>>,
    /// The class of an address, and its labels if they are known. An address without a class has no labels.
    class_of: Fib<(Arc<LabelClass>, Option<Arc<LabelSet>>)>,
}

/// The part of the index that follows from the rules alone.
#[derive(Debug)]
struct LabelRules {
    from: RulesByLabel,
    to: RulesByLabel,
    unknown: Arc<LabelClass>,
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

/// The rules that name a label at one end, ascending.
#[derive(Debug, Default)]
struct RulesByLabel(HashMap<String, HashMap<String, Vec<u32>>>);

impl RulesByLabel {
    /// The rules that name any of these labels.
    fn matching(&self, labels: &LabelSet) -> RuleBits {
        let named = labels.iter().filter_map(|(key, value)| self.0.get(key)?.get(value));
        RuleBits::from_unsorted(named.flatten().copied().collect())
    }

    fn all_rules(&self) -> RuleBits {
        RuleBits::from_unsorted(self.0.values().flat_map(HashMap::values).flatten().copied().collect())
    }
}

impl LabelIndex {
    /// Indexes the rules that use labels; the index is empty if there are none.
    pub(super) fn new(rules: &[FilterRule], identities: Option<&AddressLabels>) -> Self {
        let (mut from, mut to) = (RulesByLabel::default(), RulesByLabel::default());
        for (number, rule) in (0u32..).zip(rules) {
            for (selector, list) in [(&rule.from, &mut from), (&rule.to, &mut to)] {
                if let Selector::Label { key, value } = selector {
                    list.0.entry(key.clone()).or_default().entry(value.clone()).or_default().push(number);
                }
            }
        }
        let Some(identities) = identities.filter(|_| !from.0.is_empty() || !to.0.is_empty()) else {
            return Self::default();
        };
        let unknown = Arc::new(LabelClass { from: from.all_rules(), to: to.all_rules(), is_known: false });
        Self { rules: Some(Arc::new(LabelRules { from, to, unknown })), ..Self::default() }
            .with_address_labels(identities)
    }

    /// The index of the same rules for other addresses. Those with unchanged labels keep their classes.
    pub(super) fn with_address_labels(&self, identities: &AddressLabels) -> Self {
        let Some(rules) = &self.rules else { return Self::default() };
        let unknown = |prefix: &Prefix| (*prefix, (Arc::clone(&rules.unknown), None));
        let mut entries: Vec<_> = identities.uncertain().iter().map(unknown).collect();
        let mut by_labels: BTreeMap<&LabelSet, Arc<LabelClass>> = BTreeMap::new();
        let mut classes: HashSet<Arc<LabelClass>> = HashSet::new();
        for (address, labels) in identities.known() {
            let class = match self.class_of.lookup(address) {
                Some((class, Some(before))) if before == labels => class,
                _ => by_labels.entry(labels).or_insert_with(|| {
                    let class = self.class_with(labels);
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
        let class = |rules: &Arc<LabelRules>| LabelClass {
            from: rules.from.matching(labels),
            to: rules.to.matching(labels),
            is_known: true,
        };
        self.rules.as_ref().map_or_else(|| UNLABELLED.clone(), class)
    }

    /// Whether no rule uses labels.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_none()
    }

    #[inline]
    pub(super) fn class(&self, address: IpAddr) -> &LabelClass {
        self.class_of.lookup(address).map_or(&UNLABELLED, |(class, _)| class)
    }
}
