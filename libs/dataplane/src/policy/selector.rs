//! From a rule's selectors to the addresses they stand for.
//!
//! A [`HostResolver`] looks up the names: those of networks, services and devices as well as those of hosts.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::policy::{FilterAction, FilterRule, Selector};

use super::{HostResolver, PolicyWarning};

/// The addresses a selector stands for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AddressSet {
    /// Every address of both families.
    Any,
    /// The addresses of these prefixes.
    Prefixes(Vec<Prefix>),
}

impl AddressSet {
    /// Whether every address of `other` is among these.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any, _) => true,
            (Self::Prefixes(_), Self::Any) => false,
            (Self::Prefixes(own), Self::Prefixes(theirs)) => theirs.iter().all(|t| own.iter().any(|o| o.covers(t))),
        }
    }

    /// Whether an address is among these.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        match self {
            Self::Any => true,
            Self::Prefixes(prefixes) => prefixes.iter().any(|prefix| prefix.contains(address)),
        }
    }

    /// Whether any address of a family is among these.
    #[must_use]
    pub fn has_family(&self, ipv4: bool) -> bool {
        match self {
            Self::Any => true,
            Self::Prefixes(prefixes) => prefixes.iter().any(|prefix| prefix.is_ipv4() == ipv4),
        }
    }

    /// The same addresses without prefixes that lie inside another one, in ascending order.
    pub(super) fn minimal(self) -> Self {
        let Self::Prefixes(mut prefixes) = self else { return self };
        // A covering prefix comes before what it covers.
        prefixes.sort_unstable();
        let mut kept: Vec<Prefix> = Vec::with_capacity(prefixes.len());
        for prefix in prefixes {
            if !kept.last().is_some_and(|last| last.covers(&prefix)) {
                kept.push(prefix);
            }
        }
        Self::Prefixes(kept)
    }
}

/// The prefixes of the hosts, networks and services that some rules name; `None` for an unknown name.
#[derive(Debug)]
pub(super) struct ResolvedNames {
    prefixes: HashMap<Selector, Option<Vec<Prefix>>>,
    /// The selectors of hosts that have not been granted their names. Such a host gets no rights by its name.
    withheld: HashSet<Selector>,
}

impl ResolvedNames {
    pub(super) fn of(rules: &[FilterRule], hosts: &impl HostResolver) -> Self {
        let names = rules.iter().flat_map(|rule| [&rule.from, &rule.to]).filter(|end| is_name(end));
        let withheld = names.clone().filter(|name| is_withheld(name, hosts)).cloned().collect();
        Self { prefixes: names.map(|name| (name.clone(), look_up(name, hosts))).collect(), withheld }
    }

    /// Whether every name still stands for the same prefixes.
    pub(super) fn are_current(&self, hosts: &impl HostResolver) -> bool {
        self.prefixes.iter().all(|(name, prefixes)| {
            look_up(name, hosts) == *prefixes && is_withheld(name, hosts) == self.withheld.contains(name)
        })
    }
}

/// Whether a selector names a host, a network, a service or a device.
pub(super) fn is_name(selector: &Selector) -> bool {
    matches!(selector, Selector::Host(_) | Selector::Network(_) | Selector::Service(_) | Selector::Device(_))
}

/// Whether a rule would allow something to a host that has not been granted its name. It matches nothing then.
pub(super) fn is_suspended(rule: &FilterRule, hosts: &impl HostResolver) -> bool {
    rule.action == FilterAction::Allow && (is_withheld(&rule.from, hosts) || is_withheld(&rule.to, hosts))
}

fn is_withheld(selector: &Selector, hosts: &impl HostResolver) -> bool {
    matches!(selector, Selector::Host(name) if hosts.is_withheld(name))
}

fn look_up(selector: &Selector, hosts: &impl HostResolver) -> Option<Vec<Prefix>> {
    match selector {
        Selector::Host(name) => hosts.prefixes(name),
        Selector::Network(name) => hosts.network(name),
        Selector::Service(name) => hosts.service(name),
        Selector::Device(name) => hosts.device(name),
        Selector::Any | Selector::Prefix(_) | Selector::Label { .. } | Selector::Domain(_) | Selector::Published => {
            None
        }
    }
}

/// The addresses of a selector; `None`, and a warning, when it matches nothing.
pub(super) fn resolve(
    selector: &Selector,
    rule: usize,
    hosts: &impl HostResolver,
    warnings: &mut Vec<PolicyWarning>,
) -> Option<AddressSet> {
    match selector {
        Selector::Any => Some(AddressSet::Any),
        // Its addresses differ for each source, and none of them is this host's or a container's.
        Selector::Domain(_) => None,
        // `published closed` matches no addresses. It closes the published ports that no rule opens, which are
        // otherwise open by default.
        Selector::Published => None,
        Selector::Prefix(prefix) => Some(AddressSet::Prefixes(vec![*prefix])),
        Selector::Host(name) => match hosts.prefixes(name) {
            Some(prefixes) if !prefixes.is_empty() => Some(AddressSet::Prefixes(prefixes)),
            _ => {
                warnings.push(PolicyWarning::UnknownHost { rule, name: name.clone() });
                None
            }
        },
        Selector::Network(name) => match hosts.network(name) {
            // A network that has no containers yet does not deserve a warning.
            Some(prefixes) => (!prefixes.is_empty()).then_some(AddressSet::Prefixes(prefixes)),
            None => {
                warnings.push(PolicyWarning::UnknownNetwork { rule, name: name.clone() });
                None
            }
        },
        // These are the local addresses; others with the label are looked up for each packet.
        Selector::Label { key, value } => {
            let labelled_addresses =
                hosts.identities().into_iter().flat_map(|identities| identities.carrying(key, value));
            Some(AddressSet::Prefixes(labelled_addresses.map(Prefix::host).collect()))
        }
        Selector::Device(name) => match hosts.device(name) {
            Some(prefixes) => (!prefixes.is_empty()).then_some(AddressSet::Prefixes(prefixes)),
            None => {
                warnings.push(PolicyWarning::UnknownDevice { rule, name: name.clone() });
                None
            }
        },
        Selector::Service(name) => match hosts.service(name) {
            // A service without instances does not deserve a warning.
            Some(prefixes) => (!prefixes.is_empty()).then_some(AddressSet::Prefixes(prefixes)),
            None => {
                warnings.push(PolicyWarning::UnknownService { rule, name: name.clone() });
                None
            }
        },
    }
}
