//! Kubernetes in the director: puts a node's tables in force, and chooses the gateway of a member outside the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_dataplane::service::NodeAddresses;
use overlay_routing::gossip::{Authority, DownReason, MemberView};
use overlay_routing::peering::Gateway;
use overlay_services::Catalogue;
use overlay_wire::{HostId, Prefix};

use super::Director;
use crate::discovery::names::ClusterDns;
use crate::kubernetes::{Frontends, ThisNode};
use crate::state::gossip_view::{Gateways, HostKind};

/// How long a gateway that was stopped cleanly is waited for. It takes its connections up again when it is back.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// What the director keeps about Kubernetes.
#[derive(Debug, Default)]
pub(crate) struct KubernetesDriver {
    pub(super) frontends: Frontends,
    pub(super) gateways: Gateways,
    /// Until when the chosen gateway is kept although it has stopped. Gossip has it back before its data path is up again.
    awaited_until: Option<Instant>,
    /// What the tables said about a move from flannel when the snapshot was last built.
    pub(super) unmoved: Option<Vec<Prefix>>,
}

impl KubernetesDriver {
    /// The Service ranges that this host reaches, by its own tables or through a gateway.
    fn ranges(&self) -> impl Iterator<Item = &Prefix> {
        self.frontends.ranges().iter().chain(self.gateways.chosen.iter().flat_map(|gateway| &gateway.ranges))
    }

    /// The ranges of `services.cidr` that Kubernetes does not use. The defaults of both overlap, and Kubernetes has no way to yield.
    pub(super) fn free_ranges(&self, config: &Config) -> Vec<Prefix> {
        config.services.cidr.iter().filter(|own| !self.ranges().any(|range| range.overlaps(own))).copied().collect()
    }

    /// Reports the ranges of `services.cidr` that are set aside, if a service would have had an address there.
    pub(super) fn range_problems(&self, config: &Config, catalogue: &Catalogue) -> Vec<Problem> {
        let problem = |own: &Prefix| {
            let range = self.ranges().find(|range| range.overlaps(own))?;
            Some(Problem {
                code: ProblemCode::KubernetesRange.into(),
                what: format!("the overlay's own services get no address from {own}"),
                why: format!("it overlaps {range}, which Kubernetes uses for its Services"),
                next: "set services.cidr to a range outside it, the same on all hosts, and reload".to_owned(),
            })
        };
        config.services.cidr.iter().filter(|_| !catalogue.services.is_empty()).filter_map(problem).collect()
    }
}

impl Director {
    /// Gives the packet path what has changed in the tables.
    pub(super) fn apply_kubernetes(&mut self) {
        if self.parts.kubernetes.receiver.lock().tables().unmoved() != self.kubernetes.unmoved.as_deref() {
            self.rebuild();
        }
        let had = Arc::clone(self.kubernetes.frontends.external_ports());
        if !self.update_frontends() {
            return;
        }
        self.publish_service_table();
        if had.service_ranges != self.kubernetes.frontends.ranges() {
            // Routes change too, and the overlay's own services may have to make room.
            self.rebuild_services();
        }
        if !Arc::ptr_eq(&had, self.kubernetes.frontends.external_ports()) {
            self.rebuild();
        }
    }

    /// Builds the frontends of the Services that have changed, and returns whether any is different.
    pub(super) fn update_frontends(&mut self) -> bool {
        let mut receiver = self.parts.kubernetes.receiver.lock();
        let changed = receiver.poll_changed();
        // A new endpoint of the DNS Service is trusted before it gets its first query.
        self.parts.packet_path.shared.learned.set_dns(crate::kubernetes::trusted_dns(receiver.tables()));
        let config = self.parts.settings.config.load();
        let (pods, pool) = (&config.node.prefixes, &config.overlay.pool);
        let node = ThisNode { pods, pool, underlay_port: config.overlay.listen_port };
        self.kubernetes.frontends.update(receiver.tables(), changed, node)
    }

    /// What tells clients apart; nothing on a host that has neither Services nor public addresses to translate.
    pub(super) fn node_addresses(&self) -> NodeAddresses {
        if self.kubernetes.frontends.ranges().is_empty() && self.edge.public.entrances.is_none() {
            return NodeAddresses::default();
        }
        let config = self.parts.settings.config.load();
        let own = &config.node.prefixes;
        let gateway = |ipv4: bool| own.iter().find(|prefix| prefix.is_ipv4() == ipv4)?.nth(3);
        NodeAddresses {
            inside: config.overlay.pool.iter().chain(own).chain(&config.node.announce).copied().collect(),
            gateway: [true, false].into_iter().filter_map(gateway).collect(),
        }
    }

    /// Follows the certificates and the health of the gateways, and returns whether routes have to change.
    pub(super) fn follow_gateways(&mut self, members: &[MemberView], config: &Config) -> bool {
        let (own, pool) = (self.parts.host_facts.id, &config.overlay.pool);
        let of_member = |member: &MemberView| match &member.authority {
            Authority::Certificate(signed) => Gateway::of(member.host, &signed.certificate, pool),
            Authority::Static => None,
        };
        let this = self.gossip.certificate().and_then(|signed| Gateway::of(own, &signed.certificate, pool));
        let all: Vec<Gateway> = members.iter().filter_map(of_member).chain(this.clone()).collect();
        let reachable: BTreeSet<HostId> =
            members.iter().filter(|it| it.state.is_reachable()).map(|it| it.host).collect();
        let current = self.kubernetes.gateways.chosen.as_ref().map(|gateway| gateway.host);
        let stopped = members.iter().find(|it| Some(it.host) == current && it.down_reason == Some(DownReason::Left));
        let awaited = stopped.map(|it| it.since + RESTART_TIMEOUT).filter(|deadline| *deadline > Instant::now());
        self.kubernetes.awaited_until =
            awaited.or(self.kubernetes.awaited_until).filter(|deadline| *deadline > Instant::now());
        if let Some(deadline) = self.kubernetes.awaited_until {
            self.services.wake_at(deadline);
        }
        let is_awaited = |host| Some(host) == current && self.kubernetes.awaited_until.is_some();
        let answers = |host| is_awaited(host) || reachable.contains(&host) && !self.services.lost.contains(&host);
        let chosen = match HostKind::in_gossip(&self.gossip) {
            HostKind::Node => None,
            HostKind::Plain => Gateway::choose(&all, own, current, answers).cloned(),
        };
        // A gateway translates by its tables, so it takes only the ranges that it has them for.
        let translated = this.iter().flat_map(|it| it.granted_parts(self.kubernetes.frontends.ranges())).collect();
        let next = Gateways { names: all.iter().map(|it| it.name.clone()).collect(), chosen, translated };
        if next == self.kubernetes.gateways {
            return false;
        }
        if let Some(gateway) = next.chosen.as_ref().filter(|gateway| Some(gateway.host) != current) {
            self.parts.events.info(
                "gateway-chosen",
                Some(&gateway.name),
                "it translates the addresses of Kubernetes Services",
            );
        }
        let named = next.chosen.as_ref().or(all.first());
        let dns = named.and_then(|gateway| Some(ClusterDns { domain: gateway.domain.clone(), server: gateway.dns? }));
        self.parts.name_state.upstreams.cluster.store(dns.map(Arc::new));
        self.kubernetes.gateways = next;
        true
    }
}
