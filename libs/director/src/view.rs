//! The state of gossip from which the routes in effect were built.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use overlay_routing::address_labels::AddressLabels;
use overlay_routing::gossip::{Gossip, GossipCounters, MemberView};
use overlay_routing::networks::ClusterNetworks;
use overlay_routing::peering::ServiceGateway;
use overlay_routing::rib::{ClaimSource, Rib};
use overlay_wire::gossip::RouteVerdict;
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::Certificate;
use overlay_wire::{HostId, Prefix};

use crate::known_devices::KnownDevices;
use crate::{NameMemory, PeerTable};

/// The state of gossip at the last rebuild.
#[derive(Debug, Default)]
pub struct ClusterView {
    /// Every member.
    pub members: Vec<MemberView>,
    /// Routes.
    pub rib: Arc<Rib>,
    /// The members' verdicts on our announcements.
    pub verdicts: BTreeMap<HostId, Vec<(Prefix, RouteVerdict)>>,
    /// Where members see us.
    pub observed: Vec<SocketAddr>,
    /// Addresses of a NAT in front of this host, as members see it there.
    pub outside: Vec<SocketAddr>,
    /// Whether members see this host at an address that is not its own.
    pub is_behind_nat: bool,
    /// Whether some member could relay for this host.
    pub has_relay: bool,
    /// The counters of gossip datagrams.
    pub counters: GossipCounters,
    /// The networks of the cluster.
    pub networks: Arc<ClusterNetworks>,
    /// The container labels of each address.
    pub identities: Arc<AddressLabels>,
    /// Members that answer and have not said yet that they have all that this host published.
    pub unaware: Vec<HostId>,
    /// Members whose entry in the file hides their certificate.
    pub shadowed: Vec<HostId>,
    /// The names of the hosts, this one perhaps among them, that get no rights by their name.
    pub withheld: BTreeSet<String>,
    /// The meaning of the names in rules. It has to be saved.
    pub memory: Arc<NameMemory>,
    /// Whether this host is a Kubernetes node.
    pub kind: HostKind,
    /// The gateways of a Kubernetes cluster.
    pub gateways: GatewayNodes,
    /// The devices of the cluster.
    pub devices: Arc<KnownDevices>,
}

/// A host's role in Kubernetes.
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
    #[must_use]
    pub fn of(certificate: Option<&Certificate>) -> Self {
        if certificate.is_some_and(|own| own.labels.contains_key(NODE_LABEL)) { Self::Node } else { Self::Plain }
    }

    /// Says what this host is, by the certificate that gossip holds for it.
    pub(crate) fn in_gossip(gossip: &Gossip) -> Self {
        Self::of(gossip.certificate().map(|own| &own.certificate))
    }
}

/// The nodes that translate the addresses of Kubernetes Services for members outside the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayNodes {
    /// The names of all of them.
    pub names: Vec<String>,
    /// The one that this host uses, unless it is a node itself.
    pub chosen: Option<ServiceGateway>,
    /// The ranges that this host translates, if it is one of them.
    pub translated: Vec<Prefix>,
}

impl GatewayNodes {
    /// The ranges that this host reaches through its gateway, with that gateway. A member's claim on the same prefix comes first.
    pub fn routes<'a>(&'a self, rib: &'a Rib) -> impl Iterator<Item = (Prefix, &'a ServiceGateway)> {
        let all = self.chosen.iter().flat_map(|gateway| gateway.ranges.iter().map(move |range| (*range, gateway)));
        all.filter(|(range, _)| !rib.best().any(|claim| claim.prefix == *range))
    }
}

impl ClusterView {
    /// The last known name of a host.
    #[must_use]
    pub fn name_of(&self, host: HostId, peers: &PeerTable) -> String {
        let peer = || peers.member(host).map(|peer| peer.name.clone());
        self.member(host).map(|member| member.name.clone()).or_else(peer).unwrap_or_else(|| host.to_string())
    }

    /// The name under which lists of hosts find a host. No list has that of a host which gets no rights by its own.
    pub(crate) fn listed_name(&self, name: &str) -> String {
        if self.withheld.contains(name) { format!("{name} (not granted)") } else { name.to_owned() }
    }

    /// The members under those names.
    pub(crate) fn listed_members(&self) -> Cow<'_, [MemberView]> {
        if self.withheld.is_empty() {
            return Cow::Borrowed(&self.members);
        }
        self.members
            .iter()
            .map(|member| MemberView { name: self.listed_name(&member.name), ..member.clone() })
            .collect()
    }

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
