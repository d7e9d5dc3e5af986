//! Reduces a Service's entry points from outside the cluster: NodePorts, `externalIPs` and load balancers.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec, ServiceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::{ExternalAccess, TrafficPolicy};

use super::{MAX_QUOTED_BYTES, address, port, protocol};
use crate::api::{outermost, parse_cidr};
use crate::problems::printable;
use crate::tables::diagnostic::ObjectDiagnostic;

/// The older form of `loadBalancerSourceRanges`. It counts only while that field is empty.
pub(super) const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The most pairs of an external address and a port that one Service has, counted once more for each source range. Each takes memory on
/// every node.
const MAX_PAIRS: usize = 16_384;

/// A Service as the API server sent it.
pub(super) struct ServiceView<'a> {
    pub(super) metadata: &'a ObjectMeta,
    pub(super) spec: &'a ServiceSpec,
    pub(super) status: Option<&'a ServiceStatus>,
}

impl ServiceView<'_> {
    /// Its external access, given its usable ClusterIPs and the number of its usable ports; `None` if it has none.
    pub(super) fn external(
        &self,
        cluster_ips: &[IpAddr],
        port_count: usize,
        diagnostics: &mut Vec<ObjectDiagnostic>,
    ) -> Option<ExternalAccess> {
        let has_node_ports = self.is_balanced() || self.spec.type_.as_deref() == Some("NodePort");
        // A port that is left out has been reported already.
        let is_carried = |given: &&ServicePort| {
            has_node_ports && protocol(given.protocol.as_deref()).is_some() && (1..=65_535).contains(&given.port)
        };
        let node_port = |given: &ServicePort| {
            port(
                given.name.clone(),
                given.protocol.clone(),
                given.node_port.filter(|number| *number != 0)?,
                diagnostics,
            )
        };
        let node_ports = self.spec.ports.iter().flatten().filter(is_carried).filter_map(node_port).collect();

        let mut balancer_addresses = addresses(self.ingress(), cluster_ips, diagnostics);
        let mut addresses = addresses(self.spec.external_ips.iter().flatten(), cluster_ips, diagnostics);
        // Otherwise an address that is in both lists would get around the source ranges.
        addresses.retain(|address| balancer_addresses.binary_search(address).is_err());
        let balancer_sources = self.sources(diagnostics);
        let capacity = MAX_PAIRS / port_count.max(1) / (1 + balancer_sources.as_ref().map_or(0, Vec::len));
        if balancer_addresses.len() + addresses.len() > capacity {
            diagnostics.push(ObjectDiagnostic::TooManyAddresses(capacity));
            balancer_addresses.truncate(capacity);
            addresses.truncate(capacity - balancer_addresses.len());
        }
        let external =
            ExternalAccess { node_ports, addresses, balancer_addresses, balancer_sources, traffic: self.traffic() };
        Some(external)
            .filter(|it| !(it.node_ports.is_empty() && it.addresses.is_empty() && it.balancer_addresses.is_empty()))
    }

    /// The port at which load balancers ask whether this node has endpoints.
    pub(super) fn health_port(&self, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<u16> {
        let is_needed = self.is_balanced() && self.traffic() == TrafficPolicy::Local;
        let number = self.spec.health_check_node_port.filter(|number| is_needed && *number != 0)?;
        port(None, None, number, diagnostics).map(|it| it.port)
    }

    fn is_balanced(&self) -> bool {
        self.spec.type_.as_deref() == Some("LoadBalancer")
    }

    fn traffic(&self) -> TrafficPolicy {
        match self.spec.external_traffic_policy.as_deref() {
            Some("Local") => TrafficPolicy::Local,
            _ => TrafficPolicy::Cluster,
        }
    }

    /// The addresses of its load balancers. One in the mode `Proxy` must see every connection, so it gets no shortcut.
    fn ingress(&self) -> impl Iterator<Item = &String> {
        let all = self.status.filter(|_| self.is_balanced()).and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref());
        let direct = all.into_iter().flatten().filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
        direct.filter_map(|ingress| ingress.ip.as_ref()).filter(|text| !text.is_empty())
    }

    /// The clients that may use its load balancers, sorted and disjoint. A malformed range admits nobody.
    fn sources(&self, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<Vec<Prefix>> {
        if !self.is_balanced() {
            return None;
        }
        let texts: Vec<&str> = match self.spec.load_balancer_source_ranges.as_ref().filter(|all| !all.is_empty()) {
            Some(all) => all.iter().map(String::as_str).collect(),
            None => {
                let annotation = self.metadata.annotations.as_ref()?.get(SOURCE_RANGES_ANNOTATION)?;
                Some(annotation).filter(|text| !text.trim().is_empty())?.split(',').collect()
            }
        };
        let parse = |text: &str| {
            let range = parse_cidr(text.trim());
            diagnostics
                .extend(range.is_none().then(|| ObjectDiagnostic::SourceRange(printable(text, MAX_QUOTED_BYTES))));
            range
        };
        Some(outermost(texts.into_iter().filter_map(parse)))
    }
}

/// The usable ones of these addresses, sorted.
fn addresses<'a>(
    texts: impl Iterator<Item = &'a String>,
    cluster_ips: &[IpAddr],
    diagnostics: &mut Vec<ObjectDiagnostic>,
) -> Vec<IpAddr> {
    let mut usable = Vec::new();
    for text in texts {
        match address(text, |_| true, diagnostics) {
            Some(address) if cluster_ips.iter().any(|own| own.is_ipv4() == address.is_ipv4()) => usable.push(address),
            Some(address) => diagnostics.push(ObjectDiagnostic::OtherFamily(address)),
            None => {}
        }
    }
    usable.sort_unstable();
    usable.dedup();
    usable
}
