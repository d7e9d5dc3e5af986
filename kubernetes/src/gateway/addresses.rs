//! The addresses at which clients reach a set of proxies.

use std::collections::BTreeSet;

use overlay_routes::kubernetes::ObjectKey;
use overlay_routes::kubernetes::service::ServiceType;
use overlay_wire::kubernetes::EndpointState;

use super::object::SERVICE_LABEL;
use super::objects::Objects;
use super::resources::builtin::Endpoint;
use super::resources::status::LoadBalancerAddress;
use crate::endpoint_state::endpoint_state;

/// The annotation of a Service whose proxies also listen at ports of their nodes.
pub(super) const HOST_PORTS: &str = "overlay/host-ports";

/// The outermost addresses. A Service that waits for its balancer has none, because DNS records would follow a temporary address.
pub(super) fn of(objects: &Objects, proxies: &ObjectKey) -> Vec<LoadBalancerAddress> {
    // Somebody else's Service of the same name does not count.
    let Some(service) = objects.services.get(proxies).filter(|service| service.meta.is_of_proxies()) else {
        return Vec::new();
    };
    if !service.status.load_balancer.ingress.is_empty() {
        return service.status.load_balancer.ingress.clone();
    }

    let spec = &service.spec;
    let ips = if !spec.external_ips.is_empty() {
        spec.external_ips.iter().collect()
    } else if spec.r#type == ServiceType::NodePort || service.meta.annotation(HOST_PORTS).is_some() {
        of_nodes(objects, proxies)
    } else if spec.r#type == ServiceType::ClusterIp && spec.has_cluster_ip() {
        BTreeSet::from([&spec.cluster_ip])
    } else {
        BTreeSet::new()
    };
    ips.into_iter().map(|ip| LoadBalancerAddress { ip: Some(ip.clone()), ..LoadBalancerAddress::default() }).collect()
}

/// The addresses of the nodes with a ready proxy. If none is ready, the others keep the DNS records alive.
fn of_nodes<'a>(objects: &'a Objects, proxies: &ObjectKey) -> BTreeSet<&'a String> {
    let slices = objects.endpoint_slices.in_namespace(&proxies.namespace);
    let slices = slices.filter(|slice| slice.meta.labels.get(SERVICE_LABEL) == Some(&proxies.name));
    let mut endpoints: Vec<_> = slices.flat_map(|slice| &slice.spec.endpoints).collect();

    let is_ready = |endpoint: &&Endpoint| endpoint_state(&endpoint.conditions) == EndpointState::Ready;
    if endpoints.iter().any(is_ready) {
        endpoints.retain(is_ready);
    }

    let names = endpoints.into_iter().filter_map(|endpoint| endpoint.node_name.as_ref());
    let nodes = names.filter_map(|name| objects.nodes.get(&ObjectKey::new("", name)));
    nodes.flat_map(|node| node.spec.outermost()).collect()
}
