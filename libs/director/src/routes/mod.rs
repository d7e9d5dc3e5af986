//! Peers, routes and the filter: the part of the snapshot and of the plumbing that is rebuilt whole.

mod builder;
mod flannel;
mod shadow;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use overlay_config::MemberConfig;
use overlay_dataplane::policy::KubernetesNode;
use overlay_dataplane::{HostPolicy, ServedPorts};
use overlay_forwarder::peers::{SendPath, TunnelPeer};
use overlay_forwarder::snapshot::Snapshot;
use overlay_forwarder::underlay::OuterDestination;
use overlay_plumbing::{HostBoundary, LearnedRoutes};
use overlay_routing::fib::Fib;
use overlay_routing::gossip::{Gossip, GossipEvent, MemberAuthority, MemberView};
use overlay_routing::identity::IdentityPublic;
use overlay_routing::relay::RelayHop;
use overlay_wire::HostId;
use overlay_wire::gossip::RecordKind;
use overlay_wire::policy::{PolicySet, Selector};
use overlay_wire::relay::RelayHeader;

pub use self::builder::foreign_address;
use self::builder::{BuiltRoutes, MemberInput};
use self::shadow::ShadowFeed;
use crate::devices::{DeviceFeed, filter_table};
use crate::kubernetes::KubernetesManager;
use crate::memory::NameMemoryUpdater;
use crate::rules::{OverlayState, PolicyNames, host_policy};
use crate::services::CatalogueManager;
use crate::step_context::StepContext;
use crate::{ClusterView, DirectorStep, HostKind, PeerTable, underlay};

#[derive(Debug, Default)]
pub(crate) struct RouteManager {
    pub(crate) snapshot: Arc<Snapshot>,
    /// Whether the snapshot still lacks its pod policies and edge addresses.
    pub(crate) is_rebuilt: bool,
    pub(crate) learned: LearnedRoutes,
    /// The kernel's part of the policy, without the pod policies.
    pub(crate) host_policy: HostPolicy,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) memory: NameMemoryUpdater,
    devices: DeviceFeed,
    shadow: ShadowFeed,
    /// The new endpoints of members that have moved.
    moved: BTreeMap<HostId, SocketAddr>,
}

impl RouteManager {
    pub(crate) fn handle_event(&mut self, event: &GossipEvent, context: &mut StepContext<'_>) {
        if matters(event) {
            context.scheduler.defer(DirectorStep::Routes);
        }
        match event {
            GossipEvent::EndpointChanged { host, endpoint } => _ = self.moved.insert(*host, *endpoint),
            GossipEvent::MemberRevoked { .. } => context.scheduler.ignore_budget(),
            // The removal of a device must not wait for the budget.
            GossipEvent::DefinitionsChanged
                if self.devices.is_outdated(context) || self.shadow.is_outdated(context) =>
            {
                context.scheduler.mark(&[DirectorStep::Routes])
            }
            GossipEvent::RecordChanged { key }
                if key.kind == RecordKind::NAMES && self.memory.depends_on(key.owner) =>
            {
                context.scheduler.defer(DirectorStep::Routes)
            }
            _ => {}
        }
    }

    pub(crate) fn build(
        &mut self,
        context: &mut StepContext<'_>,
        kubernetes: &KubernetesManager,
        services: &CatalogueManager,
        policy: &Arc<PolicySet>,
    ) {
        let (config, members) = (&context.host_info.config, context.gossip.members());
        let devices = Arc::new(self.devices.refresh(context, &members));
        context.scheduler.mark_if(devices.served_here().ne(self.view.devices.served_here()), DirectorStep::Zone);
        let BuiltRoutes { mut snapshot, plain, learned, hosts } =
            builder::build(context, &member_inputs(context, &members), &devices, kubernetes);
        let (underlay, carried) = underlay::build(context, &members, &learned.announced, &self.memory.current.underlay);
        self.memory.update(context, &members, policy, &services.watched.catalogue, carried);
        let withheld = self.memory.withheld_names(context, &members);
        let gossip = &*context.gossip;
        let (rib, networks, identities) = (gossip.rib(), gossip.networks(), gossip.address_labels());
        let (kind, catalogue) = (HostKind::in_gossip(gossip), &services.watched.catalogue);
        let known = OverlayState { rib: &rib, networks: &networks, identities: &identities, services: catalogue, kind };
        let HostBoundary { published, protected, addresses, .. } = context.inputs.openings.clone();
        let names = PolicyNames::new(config, known)
            .without_protected(&protected, config)
            .with_containers(policy, &context.inputs.containers)
            .with_name_memory(Arc::clone(&self.memory.current))
            .with_withheld_names(withheld.clone());
        let served = ServedPorts::new(services.served.clone(), policy, &names);
        self.host_policy = host_policy(config, policy, &names, &served, &context.inputs.proxies);
        let node = (kind == HostKind::Node).then(|| KubernetesNode { pods: config.node.prefixes.clone(), addresses });
        let names = names.with_devices(Arc::clone(&devices));
        let device_table = filter_table(&devices, context, &names);
        let before = &self.snapshot.tables.policy;
        let shadow = self.shadow.compile(gossip, &context.inputs.proxies.rules, before.shadow(), services, &names);
        let filter = before.recompile(policy, &names).with_published(published).with_served(served);
        snapshot.tables.policy = filter
            .with_shadow(shadow)
            .with_node(node)
            .with_networks(&networks)
            .with_hosts(hosts)
            .with_underlay(underlay)
            .with_trusted_sources(config.plumbing.trusted_sources.clone())
            .with_devices(device_table)
            .with_proxies(context.inputs.proxies.ports(config, &self.memory.current));
        snapshot.tables.proxies = [&context.inputs.proxies.addresses[..], &context.inputs.mesh.proxies].concat();
        // A peer's default route must not lead to that peer's metadata service.
        let link_local = config.plumbing.link_local.iter().copied().map(overlay_wire::Prefix::host);
        let kept = protected.all().iter().copied().chain(link_local);
        snapshot.tables.protected = Fib::build(kept.map(|network| (network, ())).collect());
        let gossip = &mut *context.gossip;
        for (host, status) in plain {
            gossip.set_plain_status(host, status, context.now);
        }
        if !before.shares_source_with(&snapshot.tables.policy) {
            let selectors = policy.rules.iter().flat_map(|rule| [&rule.from, &rule.to]);
            let keys = selectors.filter_map(|it| if let Selector::Label { key, .. } = it { Some(key) } else { None });
            gossip.prefer_labels(keys.collect::<BTreeSet<_>>().into_iter().cloned().collect(), context.now);
        }
        for (host, endpoint) in std::mem::take(&mut self.moved) {
            move_path(context.host.peers(), gossip, host, endpoint);
        }
        let options = networks.iter().map(|(name, network)| (name.to_owned(), network.options.clone())).collect();
        self.learned = LearnedRoutes { networks: options, ..learned };
        (self.snapshot, self.is_rebuilt) = (Arc::new(snapshot), true);
        self.view = Arc::new(ClusterView {
            verdicts: gossip.announced_verdicts(),
            observed: gossip.observed_addresses().into_iter().collect(),
            outside: gossip.outside_endpoints().to_vec(),
            is_behind_nat: gossip.is_behind_nat(),
            has_relay: gossip.has_relay(),
            counters: gossip.counters(),
            rib,
            members,
            networks,
            identities,
            unaware: gossip.unaware_members(),
            shadowed: gossip.shadowed_members(),
            withheld,
            memory: Arc::clone(&self.memory.current),
            kind,
            gateways: kubernetes.gateways.clone(),
            devices,
        });
        context.out.view = Some(Arc::clone(&self.view));
        context.scheduler.mark(&[DirectorStep::Edge, DirectorStep::Snapshot, DirectorStep::Plumbing]);
    }
}

fn member_inputs<'a>(context: &StepContext<'_>, members: &'a [MemberView]) -> Vec<MemberInput<'a>> {
    let config = &context.host_info.config;
    let id = |member: &MemberConfig| Some(IdentityPublic::from_bytes(&member.identity.0).ok()?.host_id());
    let in_file: BTreeMap<HostId, &MemberConfig> = config.members.iter().filter_map(|it| Some((id(it)?, it))).collect();
    let input = |view: &'a MemberView| {
        let encapsulation = match in_file.get(&view.host) {
            Some(member) => member.encapsulation,
            // Gossip may still hold a member that has left the file.
            None if view.authority == MemberAuthority::Static => return None,
            None => config.certified.get(&view.name).copied(),
        };
        let source = view.validated_source.and_then(|to| context.gossip.source_towards(view.host, to));
        let path = |(hop, header): (RelayHop, Option<RelayHeader>)| SendPath {
            destination: OuterDestination { to: hop.to, source: hop.source, tos: 0 },
            header: header.map(|header| header.emit()),
        };
        let (gre, indirect_path) =
            (context.gossip.gre_keys(view.host, context.now), context.gossip.indirect_route(view.host).map(path));
        let is_plain_paused = context.gossip.pauses_plain(view.host);
        Some(MemberInput { view, source, encapsulation, gre, is_plain_paused, indirect_path })
    };
    members.iter().filter_map(input).collect()
}

/// Points a member's tunnel at the endpoint where it answers, until packets prove a newer one.
pub fn move_path(peers: &PeerTable, gossip: &Gossip, host: HostId, endpoint: SocketAddr) {
    if let Some(peer) = peers.member(host) {
        TunnelPeer::choose_path(&mut peer.state.lock(), endpoint, gossip.source_towards(host, endpoint));
    }
}

/// Whether an event can change peers or routes.
fn matters(event: &GossipEvent) -> bool {
    match event {
        // Records of other kinds cause events of their own if they change anything.
        GossipEvent::RecordChanged { key } => {
            matches!(key.kind, RecordKind::HOST | RecordKind::CERTIFICATE | RecordKind::REISSUED | RecordKind::UNDERLAY)
        }
        GossipEvent::MemberUp { .. }
        | GossipEvent::MemberDegraded { .. }
        | GossipEvent::MemberDown { .. }
        | GossipEvent::KeysChanged { .. }
        | GossipEvent::ChannelsChanged
        | GossipEvent::AddressProven { .. }
        | GossipEvent::WireguardKeyProven { .. }
        | GossipEvent::EndpointChanged { .. }
        | GossipEvent::OwnAddressChanged { .. }
        | GossipEvent::SourceValidated { .. }
        | GossipEvent::PathChanged { .. }
        | GossipEvent::BypassLost { .. }
        | GossipEvent::DirectPathAnswers { .. }
        | GossipEvent::PlainStatusChanged { .. }
        | GossipEvent::PlainStatusHeard { .. }
        | GossipEvent::RoutesChanged
        | GossipEvent::NetworksChanged
        | GossipEvent::LabelsChanged
        | GossipEvent::RouteRefused(_)
        | GossipEvent::VerdictsReceived { .. }
        | GossipEvent::MemberAdded { .. }
        | GossipEvent::MemberRevoked { .. }
        | GossipEvent::EphemeralRemoved { .. }
        | GossipEvent::StandingChanged { .. }
        | GossipEvent::CertificateRenewed { .. }
        | GossipEvent::ExpiredMemberCutOff { .. }
        | GossipEvent::TrustChanged => true,
        GossipEvent::Equivocation { .. }
        | GossipEvent::RecoveryKeyPinned { .. }
        | GossipEvent::AuthorityRecovered { .. }
        | GossipEvent::LabelsRefused { .. }
        | GossipEvent::SharingChanged(_)
        | GossipEvent::PodsChanged
        | GossipEvent::OwnIdentityElsewhere { .. }
        | GossipEvent::IdentityInUseTwice { .. }
        | GossipEvent::CheckAnswered { .. }
        | GossipEvent::ClockAsked { .. }
        | GossipEvent::ClockAnswered { .. }
        | GossipEvent::Query { .. }
        | GossipEvent::TraceAsked { .. }
        | GossipEvent::TraceAnswered { .. }
        | GossipEvent::ReflexiveAddress { .. }
        | GossipEvent::OwnIdentityRevoked
        | GossipEvent::JoinReceived { .. }
        | GossipEvent::CertificateRequested { .. }
        | GossipEvent::RegrantRequested { .. }
        | GossipEvent::PolicyChanged(_)
        | GossipEvent::DefinitionsChanged
        | GossipEvent::ClockSuspected { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::gossip::RecordKey;

    use super::*;

    #[test]
    fn record_has_everything_built_anew_only_where_no_other_event_tells_of_it() {
        let key = |kind| RecordKey { owner: HostId([1; 16]), kind, shard: 0 };
        let is_built = |kind| matters(&GossipEvent::RecordChanged { key: key(kind) });
        assert!(is_built(RecordKind::HOST) && is_built(RecordKind::CERTIFICATE));
        assert!(!is_built(RecordKind::IDENTITIES) && !is_built(RecordKind::POLICY_STATUS));
        assert!(matters(&GossipEvent::LabelsChanged));
    }
}
