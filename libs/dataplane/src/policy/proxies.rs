//! The ports of HTTP proxies at their hosts' overlay addresses.
//!
//! A container that calls a site at any address is led there, and so keeps its own. The port is therefore open to whoever may call
//! one of the addresses that lead to it.

use std::net::{IpAddr, SocketAddr};

use overlay_wire::Prefix;
use overlay_wire::packet::protocol;
use overlay_wire::policy::FilterAction;

use super::pod_policy::FlowAge;
use super::{CompiledPolicy, DecidedBy, DefaultReason, FilterDecision, FlowTuple, LabelUse, default};
use crate::end::EndClass;

/// One port of a running proxy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProxyPort {
    /// The port at its host's overlay address.
    pub at: SocketAddr,
    /// The same port at that host's other addresses.
    pub on_host: Vec<SocketAddr>,
    /// The port of the public address that leads to it.
    pub public: Option<SocketAddr>,
}

/// The ports of all proxies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProxyPorts {
    /// The ports.
    pub ports: Vec<ProxyPort>,
    /// This host's prefixes.
    pub own_prefixes: Vec<Prefix>,
    /// The last known blocks of internal networks on other hosts. After a start, their packets can arrive before their records.
    pub internal: Vec<Prefix>,
}

impl ProxyPorts {
    fn is_local(&self, address: IpAddr) -> bool {
        self.own_prefixes.iter().any(|prefix| prefix.contains(address))
    }

    /// The ports of this host's proxy.
    pub(super) fn own(&self) -> impl Iterator<Item = &ProxyPort> {
        self.ports.iter().filter(|port| self.is_local(port.at.ip()))
    }

    /// Whether a flow goes to a proxy's port at its host's overlay address.
    pub(super) fn has(&self, tuple: &FlowTuple) -> bool {
        tuple.protocol == protocol::TCP && self.ports.iter().any(|port| port.at == (tuple.dst, tuple.dst_port).into())
    }

    /// The decision that takes the place of a refusal, if the flow is one to a proxy and may pass.
    #[cold]
    pub(super) fn override_refusal(
        &self,
        policy: &CompiledPolicy,
        tuple: &FlowTuple,
        ends: (EndClass, EndClass),
        labels: LabelUse,
        refusal: DecidedBy,
    ) -> Option<FilterDecision> {
        let (from, to) = ends;
        let is_by_default = matches!(refusal, DecidedBy::Default(_));
        let open = FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(DefaultReason::Proxy) };
        let at_overlay = if to == EndClass::Host { policy.at_overlay_address(tuple) } else { *tuple };

        // Such a network may call the same port at any other address of the host.
        if ends == (EndClass::Behind, EndClass::Host) {
            return (is_by_default && self.has(&at_overlay)).then_some(open);
        }
        if tuple.protocol != protocol::TCP || from != EndClass::Member || policy.networks.is_from_internal(tuple, from)
        {
            return None;
        }
        let called = SocketAddr::new(tuple.dst, tuple.dst_port);
        let is_from_here = self.is_local(tuple.src);

        // Between this host and its own containers, the rules have seen the address that was called.
        if is_from_here && to == EndClass::Host {
            let is_called = |port: &ProxyPort| {
                port.public == Some(called) || port.at.port() == called.port() && port.at.is_ipv4() == called.is_ipv4()
            };
            return (is_by_default && self.own().any(is_called) && default::admits(policy.set.default, from))
                .then_some(open);
        }
        let port = self.ports.iter().find(|port| port.at == SocketAddr::new(at_overlay.dst, tuple.dst_port))?;
        if self.internal.iter().any(|block| block.contains(tuple.src)) {
            return None;
        }
        // The container's own host has applied its default, and the port is open to the world.
        if is_by_default && to == EndClass::Host {
            return Some(open);
        }
        // A rule has refused the very address that was called.
        if at_overlay != *tuple {
            return None;
        }

        let labels = if is_from_here { LabelUse::Count } else { labels };
        let mut decisions = port.on_host.iter().chain(&port.public).map(|other| {
            let tuple = FlowTuple { dst: other.ip(), dst_port: other.port(), ..*tuple };
            policy.decide_connection(&tuple, (from, EndClass::Outside), labels, FlowAge::New)
        });
        decisions.find(|decision| (decision.allows() || decision.missing().is_some()) && decision.by.precedes(refusal))
    }
}
