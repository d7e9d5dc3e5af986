//! The gossip state that the director publishes for the other tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_config::HostName;
use overlay_director::{ClusterView, PeerTable};
use overlay_routing::gossip::{IndirectPath, MemberView, is_private};
use overlay_wire::HostId;
use overlay_wire::gossip::body::{FEATURE_NAT, FEATURE_RELAYS};

use super::streams::StreamTable;

/// The latest [`ClusterView`], and how this host is seen.
#[derive(Debug, Default)]
pub(crate) struct GossipView {
    /// The state of gossip at the last rebuild.
    pub(crate) view: ArcSwap<ClusterView>,
    /// Where members reach this host.
    pub(crate) own_endpoints: ArcSwap<Vec<SocketAddr>>,
    /// The DNS names in the members' `node.endpoints`.
    pub(crate) endpoint_names: ArcSwap<BTreeMap<HostId, Vec<HostName>>>,
    /// The members whose documents of names or instances have not arrived in full.
    pub(crate) lacks_containers_of: ArcSwap<BTreeSet<HostId>>,
    pub(crate) streams: Arc<StreamTable>,
}

impl GossipView {
    /// Where a new host may reach this one: at its NAT first, then at its own addresses.
    pub(crate) fn reached_at(&self) -> Vec<SocketAddr> {
        let (own, view) = (self.own_endpoints.load(), self.view.load());
        let own = own.iter().filter(|endpoint| !view.outside.contains(endpoint));
        view.outside.iter().chain(own).copied().collect()
    }

    /// Where a new host may reach members that would pass its request on: those that accept streams, and public ones if this host is not.
    pub(crate) fn join_helpers(&self) -> Vec<SocketAddr> {
        let view = self.view.load();
        let is_hidden = view.is_behind_nat || self.own_endpoints.load().iter().all(|own| is_private(own.ip()));
        let helper = |member: &MemberView| {
            let passes_on =
                member.state.is_reachable() && member.host_record.is_some() && !member.lacks(FEATURE_RELAYS);
            let known = member.validated_source.iter().chain(&member.candidates);
            let public = known.clone().find(|at| !is_private(at.ip())).filter(|_| is_hidden || member.stream_port != 0);
            let at = public.or(known.clone().next().filter(|_| member.stream_port != 0)).filter(|_| passes_on)?;
            // A member that needs a relay, or has a router in front, is less likely to be open to a stranger.
            let is_relayed = matches!(member.bypass, Some(IndirectPath::Relay(_)));
            Some((member.stream_port == 0, is_relayed, !member.lacks(FEATURE_NAT), member.rtt, *at))
        };
        let mut helpers: Vec<_> = view.members.iter().filter_map(helper).collect();
        helpers.sort_unstable();
        helpers.into_iter().map(|(.., at)| at).take(2).collect()
    }

    /// The preferred DNS name of each member that is reached at one of these addresses.
    pub(crate) fn names_at(&self, addresses: &[SocketAddr]) -> Vec<HostName> {
        let view = self.view.load();
        let names = self.endpoint_names.load();
        let members = view.members.iter().filter(|member| member.candidates.iter().any(|at| addresses.contains(at)));
        members.filter_map(|member| names.get(&member.host)?.first().cloned()).collect()
    }

    /// The name of a host, as it was known last.
    #[must_use]
    pub(crate) fn name_of(&self, host: HostId, peer_table: &PeerTable) -> String {
        self.view.load().name_of(host, peer_table)
    }
}
