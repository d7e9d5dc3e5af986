//! Which endpoints a port of a Service leads to from this node, by the rules of the Kubernetes API reference for the conditions of
//! endpoints, for traffic policies and for topology hints.

use std::net::{IpAddr, SocketAddr};

use overlay_wire::kubernetes::{
    Endpoint, EndpointState, KubernetesPort, ServiceProtocol, TopologyHint, TopologyHints, TrafficPolicy,
};

use super::tables::KubernetesTables;

/// Which flows an endpoint gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowEligibility {
    /// New and existing flows.
    New,
    /// Existing flows only.
    Existing,
}

/// An endpoint behind one port of a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortTarget<'a> {
    /// Where it listens.
    pub address: SocketAddr,
    /// The name of its pod.
    pub pod: Option<&'a str>,
    /// Which flows it gets.
    pub share: FlowEligibility,
}

impl KubernetesTables {
    /// The endpoints behind a port at one of a Service's addresses, sorted by address.
    ///
    /// Ready endpoints get new flows, and terminating ones only while none is ready. Every endpoint keeps its connections. UDP
    /// has nothing that would end a flow, so an endpoint that no longer serves is left out, and its flows move on.
    /// Topology hints narrow down who gets new flows, unless the policy is `Local`. Endpoints on a host that `is_down` count as not ready,
    /// unless none would be left.
    #[must_use]
    pub fn targets(
        &self,
        key: &str,
        (address, port): (IpAddr, &KubernetesPort),
        policy: TrafficPolicy,
        is_down: impl Fn(IpAddr) -> bool,
    ) -> Vec<PortTarget<'_>> {
        let mut endpoints: Vec<(SocketAddr, &Endpoint)> = Vec::new();
        for slice in self.slices(key) {
            let is_meant = |it: &&KubernetesPort| it.name == port.name && it.protocol == port.protocol;
            let Some(target) = slice.ports.iter().find(is_meant) else { continue };
            let usable = slice.endpoints.iter().filter(|it| self.can_serve(it.address, address));
            endpoints.extend(usable.map(|it| (SocketAddr::new(it.address, target.port), it)));
        }
        // An endpoint is in two slices while it moves, and an ended pod's address may already be a new one's. The better state counts.
        endpoints.sort_by_key(|(address, endpoint)| (*address, endpoint.state));
        endpoints.dedup_by_key(|(address, _)| *address);
        let is_eligible = |it: &Endpoint| policy == TrafficPolicy::Cluster || it.is_local;
        let could_serve = |it: &Endpoint| is_eligible(it) && it.state != EndpointState::NotReady;
        let has_choice = endpoints.iter().any(|(_, it)| could_serve(it) && !is_down(it.address));
        let serves = |it: &Endpoint| could_serve(it) && !(has_choice && is_down(it.address));
        let best = endpoints.iter().filter(|(_, it)| serves(it)).map(|(_, it)| it.state).min();
        let ready = endpoints.iter().map(|(_, it)| *it).filter(|it| it.state == EndpointState::Ready && serves(it));
        let hint = (policy == TrafficPolicy::Cluster).then(|| active_hint(ready.map(|it| it.hints))).flatten();
        let is_preferred = |it: &Endpoint| hint.is_none_or(|hint| hint(it.hints) == Some(TopologyHint::Here));
        let listed = endpoints.into_iter().filter(|(_, it)| port.protocol != ServiceProtocol::Udp || serves(it));
        listed
            .map(|(address, it)| {
                let is_chosen = serves(it) && Some(it.state) == best && is_preferred(it);
                let share = if is_chosen { FlowEligibility::New } else { FlowEligibility::Existing };
                PortTarget { address, pod: it.pod.as_deref(), share }
            })
            .collect()
    }

    /// Whether an address can be an endpoint behind a ClusterIP. Another ClusterIP cannot, because packets are translated once.
    fn can_serve(&self, endpoint: IpAddr, cluster_ip: IpAddr) -> bool {
        endpoint.is_ipv4() == cluster_ip.is_ipv4() && !self.service_ranges().iter().any(|it| it.contains(endpoint))
    }
}

/// Reads one kind of hint.
type HintKind = fn(TopologyHints) -> Option<TopologyHint>;

/// The kind of hint that decides: the one for nodes, or else the one for zones. A kind counts only if every ready endpoint has
/// it and one is meant for this node, so hints that are half written never leave a client without an endpoint.
fn active_hint(ready: impl Iterator<Item = TopologyHints> + Clone) -> Option<HintKind> {
    let ready = || ready.clone();
    let kinds: [HintKind; 2] = [|hints| hints.node, |hints| hints.zone];
    kinds
        .into_iter()
        .find(|kind| ready().all(|it| kind(it).is_some()) && ready().any(|it| kind(it) == Some(TopologyHint::Here)))
}
