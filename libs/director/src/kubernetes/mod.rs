//! Kubernetes in the director: applies a node's tables, and chooses the gateway of a member outside the cluster.

mod external;
mod frontends;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_plumbing::protected::ProtectedNetworks;
use overlay_routing::gossip::{DownReason, MemberAuthority, MemberState, MemberView};
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::peering::ServiceGateway;
use overlay_services::Catalogue;
use overlay_services::kubernetes::KubernetesTables;
use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Serialize};

use self::external::ThisNode;
use self::frontends::KubernetesFrontends;
use crate::step_context::StepContext;
use crate::{DirectorStep, GatewayNodes, HostKind};

/// How long a gateway that was stopped cleanly is waited for. It takes its connections up again when it is back.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member may take to answer for the first time before its endpoints are avoided.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SavedGateway {
    host: Option<[u8; 16]>,
    awaited_for: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct KubernetesManager {
    pub(crate) frontends: KubernetesFrontends,
    pub(crate) gateways: GatewayNodes,
    /// Whether the next update follows a predecessor, which has taken the list of changed Services.
    is_loaded: bool,
    /// The host of the chosen gateway.
    chosen_gateway: Option<HostId>,
    /// Until when the chosen gateway is kept although it has stopped. Gossip has it back before its data path is up again.
    awaited_until: Option<Instant>,
    /// The podCIDRs that the tables list as still on flannel.
    pub(crate) flannel_cidrs: Option<Vec<Prefix>>,
    /// The prefixes of members that are down or have no data path, and those that the frontends were built with.
    pub(crate) down: ProtectedNetworks,
    avoided: ProtectedNetworks,
}

impl KubernetesManager {
    /// The Service ranges that this host reaches, by its own tables or through a gateway.
    fn ranges(&self) -> impl Iterator<Item = &Prefix> {
        self.frontends.ranges().iter().chain(self.gateways.chosen.iter().flat_map(|gateway| &gateway.ranges))
    }

    /// The ranges of `services.cidr` that Kubernetes does not use. The defaults of both overlap, and Kubernetes has no way to yield.
    pub(crate) fn free_ranges(&self, config: &Config) -> Vec<Prefix> {
        config.services.cidr.iter().filter(|own| !self.ranges().any(|range| range.overlaps(own))).copied().collect()
    }

    /// Reports the ranges of `services.cidr` that are set aside, if a service would have had an address there.
    pub(crate) fn range_problems(&self, config: &Config, catalogue: &Catalogue) -> Vec<Problem> {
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

    /// Builds the frontends of the Services that have changed.
    pub(crate) fn update_frontends(&mut self, context: &mut StepContext<'_>) {
        let (config, mut receiver) = (&context.host_info.config, context.host.kubernetes().lock());
        let (mut changed, ranges) = (receiver.poll_changed(), self.frontends.ranges().to_vec());
        if std::mem::take(&mut self.is_loaded) {
            changed.extend(receiver.tables().keys().map(str::to_owned));
        }
        let tables = receiver.tables();
        let before = std::mem::replace(&mut self.avoided, avoided_prefixes(self.down.all(), tables));
        if before != self.avoided {
            let has_moved = |host: Prefix| before.covers(&host) != self.avoided.covers(&host);
            let is_touched = |key: &&str| {
                tables.slices(key).flat_map(|slice| &slice.endpoints).any(|it| has_moved(Prefix::host(it.address)))
            };
            changed.extend(tables.keys().filter(is_touched).map(str::to_owned));
        }
        let (pods, pool) = (&config.node.prefixes, &config.overlay.pool);
        let node = ThisNode { pods, pool, underlay_port: config.overlay.listen_port, down: Some(&self.avoided) };
        context.scheduler.mark_if(self.frontends.update(receiver.tables(), changed, node), DirectorStep::ServiceTable);
        // The overlay's own services may have to make room.
        context.scheduler.mark_if(ranges != self.frontends.ranges(), DirectorStep::Catalogue);
        let before = std::mem::replace(&mut self.flannel_cidrs, receiver.tables().unmoved().map(<[Prefix]>::to_vec));
        context.scheduler.mark_if(before != self.flannel_cidrs, DirectorStep::Routes);
        context.scheduler.mark(&[DirectorStep::Edge]);
    }

    pub(crate) fn save(&self, now: Instant) -> SavedGateway {
        let awaited_for = self.awaited_until.map(|until| until.saturating_duration_since(now));
        SavedGateway { host: self.chosen_gateway.map(|host| host.0), awaited_for }
    }

    pub(crate) fn load(&mut self, saved: SavedGateway, now: Instant) {
        (self.is_loaded, self.chosen_gateway) = (true, saved.host.map(HostId));
        self.awaited_until = saved.awaited_for.map(|rest| now + rest.min(RESTART_TIMEOUT));
    }

    /// Notes the members whose endpoints a node avoids. The kubelet of such a member may still report them ready.
    pub(crate) fn update_down_members(
        &mut self,
        context: &mut StepContext<'_>,
        members: &[MemberView],
        lost: &BTreeSet<HostId>,
    ) {
        if !context.host_info.config.node.is_kubernetes_node {
            return;
        }
        // One that has never answered is not probed, and so never counts as down.
        let (unheard, awaited): (Vec<_>, Vec<_>) = members
            .iter()
            .filter(|it| it.state == MemberState::New)
            .partition(|it| it.since + FIRST_ANSWER_TIMEOUT <= context.now);
        awaited
            .iter()
            .for_each(|member| context.scheduler.mark_at(DirectorStep::Catalogue, member.since + FIRST_ANSWER_TIMEOUT));
        let silent = members.iter().filter(|it| it.state == MemberState::Down).chain(unheard).map(|it| it.host);
        let hosts: BTreeSet<HostId> = silent.chain(lost.iter().copied()).collect();
        let (rib, pool) = (context.gossip.rib(), &context.host_info.config.overlay.pool);
        let claims =
            rib.best().filter(|claim| matches!(claim.owner, PrefixOwner::Member(host) if hosts.contains(&host)));
        let down = claims.map(|claim| claim.prefix).filter(|it| pool.iter().any(|range| range.covers(it))).collect();
        context.scheduler.mark_if(std::mem::replace(&mut self.down, down) != self.down, DirectorStep::Frontends);
    }

    /// Follows the certificates and the health of the gateways. `lost` are the members without a data path.
    pub(crate) fn update_gateways(
        &mut self,
        context: &mut StepContext<'_>,
        members: &[MemberView],
        lost: &BTreeSet<HostId>,
    ) {
        let (own, pool) = (context.gossip.host_id(), &context.host_info.config.overlay.pool);
        let of_member = |member: &MemberView| match &member.authority {
            MemberAuthority::Certificate(signed) => ServiceGateway::of(member.host, &signed.certificate, pool),
            MemberAuthority::Static => None,
        };
        let this = context.gossip.certificate().and_then(|signed| ServiceGateway::of(own, &signed.certificate, pool));
        let all: Vec<ServiceGateway> = members.iter().filter_map(of_member).chain(this.clone()).collect();
        let reachable: BTreeSet<HostId> =
            members.iter().filter(|it| it.state.is_reachable()).map(|it| it.host).collect();
        let chosen_gateway = self.chosen_gateway;
        let stopped =
            members.iter().find(|it| Some(it.host) == chosen_gateway && it.down_reason == Some(DownReason::Left));
        let awaited = stopped.map(|it| it.since + RESTART_TIMEOUT).filter(|deadline| *deadline > context.now);
        self.awaited_until = awaited.or(self.awaited_until).filter(|deadline| *deadline > context.now);
        if let Some(deadline) = self.awaited_until {
            context.scheduler.mark_at(DirectorStep::Catalogue, deadline);
        }
        let is_awaited = |host| Some(host) == chosen_gateway && self.awaited_until.is_some();
        let answers = |host| is_awaited(host) || reachable.contains(&host) && !lost.contains(&host);
        let chosen = match HostKind::in_gossip(context.gossip) {
            HostKind::Node => None,
            HostKind::Plain => ServiceGateway::choose(&all, own, chosen_gateway, answers).cloned(),
        };
        self.chosen_gateway = chosen.as_ref().map(|gateway| gateway.host);
        // A gateway translates by its tables, so it takes only the ranges that it has them for.
        let translated = this.iter().flat_map(|it| it.granted_parts(self.frontends.ranges())).collect();
        let next = GatewayNodes { names: all.iter().map(|it| it.name.clone()).collect(), chosen, translated };
        if next == self.gateways {
            return;
        }
        if let Some(gateway) = next.chosen.as_ref().filter(|gateway| Some(gateway.host) != chosen_gateway) {
            context.out.info(
                "gateway-chosen",
                Some(&gateway.name),
                "it translates the addresses of Kubernetes Services",
            );
        }
        context.out.dns_gateway = Some(next.chosen.as_ref().or(all.first()).cloned());
        self.gateways = next;
        context.scheduler.mark(&[DirectorStep::Routes]);
    }
}

/// The prefixes whose endpoints get new connections only if there are no others.
pub(crate) fn avoided_prefixes(down: &[Prefix], tables: &KubernetesTables) -> ProtectedNetworks {
    // A node that has gone back to flannel is not a member any more, and its pods still answer.
    let on_flannel = tables.unmoved().unwrap_or_default();
    down.iter().filter(|prefix| !on_flannel.contains(prefix)).copied().collect()
}
