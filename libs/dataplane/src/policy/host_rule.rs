//! A rule as the kernel gets it, with its selectors turned into addresses.

use std::cell::OnceCell;
use std::collections::HashMap;

use overlay_wire::Prefix;
use overlay_wire::policy::weak_labels::real_and_weak;
use overlay_wire::policy::{FilterAction, FilterRule, PolicySet, PortRange, RuleOptions, RuleProtocol, Selector};

use super::hosts::names_host;
use super::selector::{AddressSet, resolve};
use super::{DecidedBy, FilterDecision, FlowTuple, HostResolver};

/// A rule with its selectors resolved and narrowed to this host's containers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostRule {
    /// The rule's index in the policy, counted from 0.
    pub number: u32,
    /// The action for a matching flow.
    pub action: FilterAction,
    /// The protocol that matches.
    pub protocol: RuleProtocol,
    /// Matching destination ports, sorted and disjoint; empty matches every port.
    pub ports: Vec<PortRange>,
    /// The sources; no prefix lies inside another.
    pub from: AddressSet,
    /// The destinations; no prefix lies inside another.
    pub to: AddressSet,
    /// The rule's options.
    pub options: RuleOptions,
}

impl HostRule {
    /// Whether it matches a flow.
    pub(super) fn matches(&self, tuple: &FlowTuple) -> bool {
        self.protocol.matches(tuple.protocol)
            && (self.ports.is_empty() || self.ports.iter().any(|range| range.contains(tuple.dst_port)))
            && self.from.contains(tuple.src)
            && self.to.contains(tuple.dst)
    }

    pub(super) fn refusal(&self) -> Option<FilterDecision> {
        (self.action != FilterAction::Allow)
            .then_some(FilterDecision { action: self.action, by: DecidedBy::Rule(self.number) })
    }
}

/// Resolves selectors for the kernel, which knows only the labels of this host's containers.
pub(super) struct LocalEnds<'a, R> {
    set: &'a PolicySet,
    pub(super) hosts: &'a R,
    pub(super) containers: &'a [Prefix],
    /// The containers whose labels are not known yet.
    pub(super) awaited: Vec<Prefix>,
    by_label: OnceCell<HashMap<(&'a str, &'a str), LabelledContainers>>,
}

/// The local containers that carry one label.
#[derive(Default)]
struct LabelledContainers {
    real: Vec<Prefix>,
    real_or_weak: Vec<Prefix>,
}

impl<'a, R: HostResolver> LocalEnds<'a, R> {
    pub(super) fn new(set: &'a PolicySet, hosts: &'a R, containers: &'a [Prefix]) -> Self {
        let uncertain = hosts.identities().into_iter().flat_map(|identities| identities.uncertain());
        let awaited = uncertain.filter(|prefix| containers.iter().any(|own| own.covers(prefix))).copied().collect();
        Self { set, hosts, containers, awaited, by_label: OnceCell::new() }
    }

    /// The sources and the destinations of a rule. Weak labels count only if it refuses.
    pub(super) fn resolve_ends(&self, rule: &FilterRule) -> (Option<AddressSet>, Option<AddressSet>) {
        let resolve = if rule.action == FilterAction::Allow { Self::resolve } else { Self::resolve_with_weak };
        (resolve(self, &rule.from), resolve(self, &rule.to))
    }

    /// The addresses of a selector in a rule that allows.
    pub(super) fn resolve(&self, selector: &Selector) -> Option<AddressSet> {
        self.resolve_by(selector, |containers| containers.real.clone())
    }

    /// The same in a rule that refuses, where a label also stands for the containers that may turn out to have it.
    pub(super) fn resolve_with_awaited(&self, selector: &Selector) -> Option<AddressSet> {
        self.resolve_by(selector, |containers| [&containers.real_or_weak[..], &self.awaited].concat())
    }

    fn resolve_with_weak(&self, selector: &Selector) -> Option<AddressSet> {
        self.resolve_by(selector, |containers| containers.real_or_weak.clone())
    }

    fn resolve_by(
        &self,
        selector: &Selector,
        of_label: impl Fn(&LabelledContainers) -> Vec<Prefix>,
    ) -> Option<AddressSet> {
        let Selector::Label { key, value } = selector else {
            // The compiled policy has already reported the warnings.
            return resolve(selector, 0, self.hosts, &mut Vec::new());
        };
        let by_label = self.by_label.get_or_init(|| by_label(self.set, self.hosts, self.containers));
        by_label.get(&(key.as_str(), value.as_str())).map(of_label).map(AddressSet::Prefixes)
    }
}

/// The local containers that carry each label in the rules. Both ends are local, so remote labels do not matter.
fn by_label<'a>(
    set: &'a PolicySet,
    hosts: &'a impl HostResolver,
    containers: &[Prefix],
) -> HashMap<(&'a str, &'a str), LabelledContainers> {
    let mut found = HashMap::new();
    for selector in set.rules.iter().flat_map(|rule| [&rule.from, &rule.to]) {
        if let Selector::Label { key, value } = selector {
            found.insert((key.as_str(), value.as_str()), LabelledContainers::default());
        }
    }
    let known = hosts.identities().filter(|_| !found.is_empty()).into_iter().flat_map(|identities| identities.known());
    for (address, labels) in known.filter(|(address, _)| containers.iter().any(|own| own.contains(*address))) {
        let container = Prefix::host(address);
        for (key, value) in labels.iter() {
            if let Some(carriers) = found.get_mut(&(key.as_str(), value.as_str())) {
                carriers.real.push(container);
            }
        }

        let Some(possible) = real_and_weak(labels) else {
            found.values_mut().for_each(|carriers| carriers.real_or_weak.push(container));
            continue;
        };
        for label in possible {
            if let Some(carriers) = found.get_mut(&label) {
                carriers.real_or_weak.push(container);
            }
        }
    }
    found
}

pub(super) fn is_label(selector: &Selector) -> bool {
    matches!(selector, Selector::Label { .. })
}

/// The part of `addresses` that can belong to containers.
pub(super) fn within_containers(addresses: &AddressSet, containers: &[Prefix]) -> AddressSet {
    match addresses {
        AddressSet::Any => AddressSet::Any,
        AddressSet::Prefixes(prefixes) => {
            let own = |prefix: &Prefix| containers.iter().any(|container| container.overlaps(prefix));
            AddressSet::Prefixes(prefixes.iter().copied().filter(own).collect())
        }
    }
}

/// Whether a selector, which has resolved to `addresses`, names this host.
pub(super) fn is_host(selector: &Selector, addresses: &AddressSet, containers: &[Prefix]) -> bool {
    names_host(selector) && containers.iter().any(|own| addresses.contains(own.host_address()))
}
