//! The rules on calls from the networks that this host announces to its own overlay addresses. The kernel enforces them.

use std::net::SocketAddr;

use overlay_wire::Prefix;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{DefaultPolicy, FilterAction, PortRange, RuleOptions, RuleProtocol};

use super::selector::AddressSet;
use super::{HostRule, default};
use crate::end::EndClass;

/// The policy from announced networks to this host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NetworkCallers {
    /// The networks.
    pub prefixes: Vec<Prefix>,
    /// The rules, first match first. The openings of the default follow the written ones.
    pub rules: Vec<HostRule>,
    /// The action for a ping that no rule matches.
    pub to_echo: FilterAction,
    /// The same for all other flows.
    pub to_others: FilterAction,
}

impl Default for NetworkCallers {
    fn default() -> Self {
        Self::new(Vec::new(), DefaultPolicy::Deny)
    }
}

impl NetworkCallers {
    pub(super) fn new(prefixes: Vec<Prefix>, policy: DefaultPolicy) -> Self {
        let action = |number| default::decide(policy, number, EndClass::Behind, EndClass::Host).0;
        Self { prefixes, rules: Vec::new(), to_echo: action(protocol::ICMP), to_others: action(protocol::TCP) }
    }

    /// Appends a rule, if it can match such a caller.
    pub(super) fn add(&mut self, rule: HostRule) {
        let may_match = match &rule.from {
            AddressSet::Any => !self.prefixes.is_empty(),
            AddressSet::Prefixes(sources) => sources.iter().any(|it| self.prefixes.iter().any(|own| own.overlaps(it))),
        };
        if may_match {
            self.rules.push(rule);
        }
    }

    /// Opens a TCP port to some callers.
    pub(super) fn open(&mut self, number: u32, name: &str, from: &AddressSet, to: SocketAddr) {
        self.add(HostRule {
            number,
            action: FilterAction::Allow,
            protocol: RuleProtocol::TCP,
            ports: PortRange::new(to.port(), to.port()).into_iter().collect(),
            from: from.clone(),
            to: AddressSet::Prefixes(vec![Prefix::host(to.ip())]),
            options: RuleOptions { name: Some(name.to_owned()), ..RuleOptions::default() },
        });
    }
}
