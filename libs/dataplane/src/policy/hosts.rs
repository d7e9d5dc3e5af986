//! The filter's rules and openings for a host at its underlay addresses.
//!
//! `host:NAME` and a host's labels resolve to overlay addresses. A flow with an underlay address is therefore looked up a second time,
//! with the host's overlay address in its place.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_wire::policy::{FilterAction, Selector};

use super::pod_policy::FlowAge;
use super::{CompiledPolicy, DecidedBy, FilterDecision, FlowEnd, FlowTuple, LabelUse};
use crate::end::EndClass;
use crate::underlay::UnderlayTable;

/// Whether a selector that matches a host's overlay address means the host, and not just that address.
pub(super) fn names_host(selector: &Selector) -> bool {
    matches!(selector, Selector::Host(_) | Selector::Label { .. })
}

impl CompiledPolicy {
    /// The policy with the hosts' underlay addresses.
    #[must_use]
    pub fn with_underlay(self, underlay: UnderlayTable) -> Self {
        Self { underlay: Arc::new(underlay), ..self }
    }

    /// The hosts' underlay addresses.
    #[inline]
    #[must_use]
    pub fn underlay(&self) -> &UnderlayTable {
        &self.underlay
    }

    /// Whether an address is that of a host in the overlay.
    pub(crate) fn is_host_address(&self, address: IpAddr) -> bool {
        self.hosts.contains(&address)
    }

    /// The overlay address of the host that has another address.
    #[inline]
    pub(super) fn overlay_address_of(&self, address: IpAddr, class: EndClass) -> Option<IpAddr> {
        match self.underlay.host(address) {
            Some(host) => host.overlay,
            // Such as the public address of this host's proxy.
            None if class == EndClass::Host && !self.is_host_address(address) => self.underlay.own_overlay(address),
            None => None,
        }
    }

    /// The same call to a host, at its overlay address.
    pub(super) fn at_overlay_address(&self, tuple: &FlowTuple) -> FlowTuple {
        FlowTuple { dst: self.overlay_address_of(tuple.dst, EndClass::Host).unwrap_or(tuple.dst), ..*tuple }
    }

    /// The decision of the first rule that names the host at an underlay end of a flow.
    #[inline]
    pub(super) fn decision_by_host_name(
        &self,
        tuple: &FlowTuple,
        (from, to): (EndClass, EndClass),
        labels: LabelUse,
    ) -> Option<FilterDecision> {
        if self.set.rules.is_empty() || (from, to) == (EndClass::Member, EndClass::Member) {
            return None;
        }
        let (end, renamed) = match self.overlay_address_of(tuple.dst, to) {
            Some(dst) => (FlowEnd::Destination, FlowTuple { dst, ..*tuple }),
            None => (FlowEnd::Source, FlowTuple { src: self.overlay_address_of(tuple.src, from)?, ..*tuple }),
        };

        let device_flow = self.device_flow(tuple, to);
        let matches = self.matcher.lookup(&renamed, labels).for_devices(device_flow.as_ref());
        let is_meant = |number: &u32| {
            let Some(rule) = self.set.rules.get(*number as usize) else { return false };
            // Anybody on the underlay can forge another host's address, so that never earns an `allow`.
            let is_forgeable = end == FlowEnd::Source && from != EndClass::Host;
            names_host(if end == FlowEnd::Source { &rule.from } else { &rule.to })
                && !(is_forgeable && rule.action == FilterAction::Allow)
                && matches.unlabelled_end(*number) != Some(end)
        };
        let deciding = |from| self.first_deciding(&matches, from);
        let rule = std::iter::successors(deciding(0), |rule| deciding(rule + 1)).find(is_meant)?;

        Some(match matches.unlabelled_end(rule) {
            Some(of) => FilterDecision { action: FilterAction::Deny, by: DecidedBy::Labels { rule, of } },
            None => FilterDecision { action: self.action(rule), by: DecidedBy::Rule(rule) },
        })
    }

    /// Whether a flow goes to another engine's port, on a host in a network that this one announces. It is then a flow into that network.
    pub(super) fn is_to_direct_port(&self, tuple: &FlowTuple) -> bool {
        let called = SocketAddr::new(tuple.dst, tuple.dst_port);
        self.underlay.host(tuple.dst).is_some_and(|host| host.is_announced && host.is_direct(tuple.protocol, called))
    }

    /// The decision of a rule that allows a carried call to an open port by the name that the container has looked up. Only the
    /// container's host knows that name, and has judged it.
    #[cold]
    pub(super) fn decision_by_domain(
        &self,
        tuple: &FlowTuple,
        labels: LabelUse,
        refusal: DecidedBy,
    ) -> Option<FilterDecision> {
        self.underlay.host(tuple.dst).filter(|_| self.has_domain_rules())?;
        let at_overlay = self.at_overlay_address(tuple);
        let is_open = self.published_target(tuple).is_some() || self.is_served(tuple) || self.proxies.has(&at_overlay);

        let decision = self.decide_connection(tuple, (EndClass::Member, EndClass::Outside), labels, FlowAge::New);
        (is_open && (decision.allows() || decision.missing().is_some()) && decision.by.precedes(refusal))
            .then_some(decision)
    }

    /// Whether a flow goes to a registered port that is open. One that is registered at the overlay address is open at all.
    pub(super) fn is_served(&self, tuple: &FlowTuple) -> bool {
        self.served.admits(tuple) || self.served.admits(&self.at_overlay_address(tuple))
    }
}
