//! Joins the results of the other parts into the three things that are applied: service table, snapshot and plumbing.

use std::sync::Arc;

use overlay_config::Config;
use overlay_dataplane::service::NodeAddresses;
use overlay_plumbing::tables::external_ports::ExternalPorts;
use overlay_plumbing::{DesiredState, LearnedRoutes};
use overlay_wire::Prefix;
use serde::{Deserialize, Serialize};

use crate::edge::EdgeManager;
use crate::kubernetes::KubernetesManager;
use crate::pod_policy::PodPolicyManager;
use crate::proxy_frontends::ProxyFrontends;
use crate::routes::RouteManager;
use crate::services::CatalogueManager;
use crate::step_context::StepContext;
use crate::{DirectorStep, HostKind, underlay};

#[derive(Debug, Default)]
pub(crate) struct TableInstaller {
    pub(crate) revisions: TableRevisions,
    /// The ranges of the overlay's own services in the last table, and the entry points of Kubernetes' Services.
    own_ranges: Vec<Prefix>,
    node_ports: Arc<ExternalPorts>,
    desired: Option<DesiredState>,
    proxies: ProxyFrontends,
}

/// Live flows are checked again when the revision of a table moves.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct TableRevisions {
    services: u64,
    snapshot: u64,
}

impl TableInstaller {
    pub(crate) fn service_table(
        &mut self,
        context: &mut StepContext<'_>,
        services: &CatalogueManager,
        kubernetes: &KubernetesManager,
        edge: &EdgeManager,
    ) {
        let frontends = &kubernetes.frontends;
        self.revisions.services += 1;
        self.proxies.update(&context.inputs.proxies, &context.host_info.config.node.name, &edge.public.of_proxies);
        // A service at the same address and port comes later, and wins as it does in the kernel.
        let further = self.proxies.all().chain(frontends.all()).chain(edge.public.frontends());
        let table = services
            .table
            .joined(frontends.ranges(), further, self.revisions.services)
            .awaiting(edge.public.awaited.clone());
        let has_outside_clients = !frontends.ranges().is_empty() || edge.public.external_ports.is_some();
        let addresses = has_outside_clients.then(|| node_addresses(&context.host_info.config));
        let mesh = context.inputs.mesh.table(&services.bridged, &context.inputs.openings.addresses);
        context.out.services =
            Some(table.on_node(addresses.unwrap_or_default()).with_mesh(mesh).with_linked(&context.inputs.linked));
        if self.own_ranges != services.table.ranges() || !Arc::ptr_eq(&self.node_ports, frontends.external_ports()) {
            (self.own_ranges, self.node_ports) = (services.table.ranges().to_vec(), frontends.external_ports().clone());
            context.scheduler.mark(&[DirectorStep::Plumbing]);
        }
    }

    pub(crate) fn snapshot(
        &mut self,
        context: &mut StepContext<'_>,
        routes: &mut RouteManager,
        pod_policy: &mut PodPolicyManager,
        edge: &EdgeManager,
    ) {
        let is_rebuilt = std::mem::take(&mut routes.is_rebuilt);
        // Only a snapshot that is active already has to be copied.
        let tables = &mut Arc::make_mut(&mut routes.snapshot).tables;
        let has_new_decisions = std::mem::take(&mut pod_policy.has_new_decisions);
        self.revisions.snapshot +=
            u64::from(is_rebuilt || has_new_decisions || tables.egress.chosen != edge.table.chosen);
        let policy = std::mem::take(&mut tables.policy);
        let policy = if is_rebuilt { policy.with_exposed(&edge.public.exposed) } else { policy };
        tables.policy =
            policy.with_pod_policy(pod_policy.current()).with_learned(pod_policy.learned.clone(), &tables.owners);
        (tables.egress, tables.revision) = (edge.table.clone(), self.revisions.snapshot);
        context.out.snapshot = Some(Arc::clone(&routes.snapshot));
    }

    pub(crate) fn plumbing(
        &mut self,
        context: &mut StepContext<'_>,
        routes: &RouteManager,
        pod_policy: &mut PodPolicyManager,
        edge: &EdgeManager,
    ) {
        underlay::publish(context, &self.node_ports);

        let is_node = HostKind::in_gossip(context.gossip) == HostKind::Node;
        let external_ports = match &edge.public.external_ports {
            None => is_node.then(|| Arc::clone(&self.node_ports)),
            Some(port_entries) => {
                let mut ports = ExternalPorts { is_plain_host: !is_node, ..ExternalPorts::clone(&self.node_ports) };
                ports.service_ranges.extend(&self.own_ranges);
                ports.entrances.extend(port_entries.clone());
                Some(Arc::new(ports))
            }
        };
        let mut virtuals = [&self.own_ranges[..], &self.node_ports.service_ranges].concat();
        virtuals.extend(context.inputs.mesh.ranges());
        let policy = pod_policy.combined_host_policy(context, &routes.host_policy);
        let routes = LearnedRoutes { virtuals, external_ports, edge: edge.kernel.clone(), ..routes.learned.clone() };
        let host_policy = match self.desired.as_ref().filter(|desired| *desired.host_policy == *policy) {
            Some(desired) if desired.routes == routes => return,
            Some(desired) => Arc::clone(&desired.host_policy),
            None => Arc::new(policy.clone()),
        };
        self.desired = Some(DesiredState { routes, host_policy });
        context.out.plumbing.clone_from(&self.desired);
    }

    /// Has the next desired state handed over even if it is unchanged.
    pub(crate) fn forget_plumbing(&mut self) {
        self.desired = None;
    }
}

/// The addresses that tell inside clients from outside ones.
fn node_addresses(config: &Config) -> NodeAddresses {
    let own = &config.node.prefixes;
    let gateway = |ipv4: bool| own.iter().find(|prefix| prefix.is_ipv4() == ipv4)?.nth(3);
    let of_peers = config.peers.iter().flat_map(|peer| &peer.allowed_ips).filter(|prefix| !prefix.is_default_route());
    let spokes = of_peers.filter(|prefix| config.node.announce.iter().any(|announced| announced.covers(prefix)));
    NodeAddresses {
        inside: config.split_pool().0.iter().chain(own).chain(spokes).copied().collect(),
        gateway: [true, false].into_iter().filter_map(gateway).collect(),
    }
}
