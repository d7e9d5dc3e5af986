//! The gossip state that the director publishes for the other tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_forwarder::peers::PeerKind;
use overlay_routing::gossip::{Gossip, GossipCounters, MemberView};
use overlay_routing::identities::Identities;
use overlay_routing::networks::Networks;
use overlay_routing::peering::Gateway;
use overlay_routing::rib::{ClaimSource, Rib};
use overlay_wire::gossip::RouteVerdict;
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::Certificate;
use overlay_wire::{HostId, Prefix};

use crate::state::peer_table::PeerTable;

/// What gossip last reported.
#[derive(Debug, Default)]
pub struct View {
    /// Every member.
    pub members: Vec<MemberView>,
    /// Routes.
    pub rib: Arc<Rib>,
    /// What members made of our announcements.
    pub verdicts: BTreeMap<HostId, Vec<(Prefix, RouteVerdict)>>,
    /// Where members see us.
    pub observed: Vec<SocketAddr>,
    /// Addresses of a NAT in front of this host, as members see it there.
    pub outside: Vec<SocketAddr>,
    /// Whether members see this host at an address that is not its own.
    pub is_behind_nat: bool,
    /// What became of gossip datagrams.
    pub counters: GossipCounters,
    /// The networks of the cluster.
    pub networks: Arc<Networks>,
    /// Which labels addresses carry.
    pub identities: Arc<Identities>,
    /// Members that answer and have not said yet that they have all that this host published.
    pub unaware: Vec<HostId>,
    /// Members whose entry in the file hides their certificate.
    pub shadowed: Vec<HostId>,
    /// Whether this host is a Kubernetes node.
    pub kind: HostKind,
    /// The gateways of a Kubernetes cluster.
    pub gateways: Gateways,
}

/// What a host is to Kubernetes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HostKind {
    /// A node of the cluster.
    Node,
    /// Any other host.
    #[default]
    Plain,
}

impl HostKind {
    /// Says what the host with this certificate is.
    pub(crate) fn of(certificate: Option<&Certificate>) -> Self {
        if certificate.is_some_and(|own| own.labels.contains_key(NODE_LABEL)) { Self::Node } else { Self::Plain }
    }

    /// Says what this host is, by the certificate that gossip holds for it.
    pub(crate) fn in_gossip(gossip: &Gossip) -> Self {
        Self::of(gossip.certificate().map(|own| &own.certificate))
    }
}

/// The nodes that translate the addresses of Kubernetes Services for members outside the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gateways {
    /// The names of all of them.
    pub names: Vec<String>,
    /// The one that this host uses, unless it is a node itself.
    pub chosen: Option<Gateway>,
    /// The ranges that this host translates, if it is one of them.
    pub translated: Vec<Prefix>,
}

impl Gateways {
    /// The ranges that this host reaches through its gateway, with that gateway. A member's claim on the same prefix comes first.
    pub(crate) fn routes<'a>(&'a self, rib: &'a Rib) -> impl Iterator<Item = (Prefix, &'a Gateway)> {
        let all = self.chosen.iter().flat_map(|gateway| gateway.ranges.iter().map(move |range| (*range, gateway)));
        all.filter(|(range, _)| !rib.best().any(|claim| claim.prefix == *range))
    }
}

impl View {
    /// A member by host id.
    #[must_use]
    pub fn member(&self, host: HostId) -> Option<&MemberView> {
        self.members.iter().find(|member| member.host == host)
    }
}

/// The prefixes behind this host that no other owner's prefix overlaps.
pub(crate) fn announced_in_use(rib: &Rib) -> Vec<Prefix> {
    rib.best().filter(|claim| claim.source == ClaimSource::OwnAnnouncement).map(|claim| claim.prefix).collect()
}

/// The latest [`View`], and how this host is seen.
#[derive(Debug)]
pub struct GossipView {
    /// What gossip last reported.
    pub(crate) view: ArcSwap<View>,
    /// Where members reach this host.
    pub(crate) own_endpoints: ArcSwap<Vec<SocketAddr>>,
}

impl GossipView {
    /// Where a new host may reach this one: at its NAT first, then at its own addresses.
    pub(crate) fn reached_at(&self) -> Vec<SocketAddr> {
        let (own, view) = (self.own_endpoints.load(), self.view.load());
        let own = own.iter().filter(|endpoint| !view.outside.contains(endpoint));
        view.outside.iter().chain(own).copied().collect()
    }

    /// The name of a host, as it was known last.
    #[must_use]
    pub(crate) fn name_of(&self, host: HostId, peer_table: &PeerTable) -> String {
        let view = self.view.load();
        let peer = || peer_table.find_peer(&PeerKind::Member(host)).map(|peer| peer.name.clone());
        view.member(host).map(|member| member.name.clone()).or_else(peer).unwrap_or_else(|| host.to_string())
    }
}
