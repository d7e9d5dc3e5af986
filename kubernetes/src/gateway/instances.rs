//! The instances of pools: the endpoints of Services, and the addresses of names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::PoolInstance;
use overlay_routes::kubernetes::{InstanceSource, ObjectKey};
use overlay_wire::kubernetes::EndpointState;

use super::kind::Kind;
use super::object::SERVICE_LABEL;
use super::objects::Objects;
use super::outcome::ProxyGroup;
use super::resources::builtin::{Endpoint, EndpointSlice};
use crate::endpoint_state::endpoint_state;

/// The instances of one set of proxies, by the keys of their pools.
pub(super) type InstancesByPool = BTreeMap<String, Vec<PoolInstance>>;
/// The addresses of the names that pools have.
pub(super) type ResolvedBackendNames = BTreeMap<String, Vec<IpAddr>>;

/// The EndpointSlices of each Service, by its namespace and name.
pub(super) struct SliceIndex<'a> {
    objects: &'a Objects,
    by_service: HashMap<(&'a str, &'a str), Vec<&'a EndpointSlice>>,
}

/// Whether a proxy may be sent to an address. The others are its own, or belong to its node, like a cloud's metadata service.
fn is_reachable(address: &IpAddr) -> bool {
    let is_local = match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local() || address.is_loopback(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.is_loopback(),
    };
    !is_local && !address.is_unspecified() && !address.is_multicast()
}

impl<'a> SliceIndex<'a> {
    pub(super) fn of(objects: &'a Objects) -> Self {
        let mut by_service = HashMap::<_, Vec<_>>::new();
        for slice in objects.endpoint_slices.iter() {
            let service = slice.meta.labels.get(SERVICE_LABEL).map_or("", String::as_str);
            by_service.entry((slice.namespace(), service)).or_default().push(&slice.spec);
        }
        Self { objects, by_service }
    }

    pub(super) fn instances(&self, proxies: &ProxyGroup, resolved: &ResolvedBackendNames) -> InstancesByPool {
        let instances = |source| self.instances_of(source, proxies.owner.kind, resolved);
        proxies.plan.pools.iter().map(|pool| (pool.key.clone(), instances(&pool.source))).collect()
    }

    /// `owner` is the kind of object that the proxies belong to.
    fn instances_of(&self, source: &InstanceSource, owner: Kind, resolved: &ResolvedBackendNames) -> Vec<PoolInstance> {
        let mut instances = match source {
            InstanceSource::Service(service, port_name) => self.endpoints(service, port_name, owner),
            InstanceSource::Name(name, port) => {
                let instance = |ip: &IpAddr| PoolInstance {
                    address: SocketAddr::new(*ip, *port),
                    host: ip.to_string(),
                    id: name.clone(),
                    weight: 1,
                    relay: None,
                };
                resolved.get(name).into_iter().flatten().map(instance).collect()
            }
        };

        // A pod with both families is one instance.
        let has_ipv4 = instances.iter().any(|instance| instance.address.is_ipv4());
        instances.retain(|instance| instance.address.is_ipv4() == has_ipv4 && is_reachable(&instance.address.ip()));

        instances.sort_by_key(|instance| (instance.address, Reverse(instance.weight)));
        instances.dedup_by_key(|instance| instance.address);
        instances
    }

    /// Endpoints that are not ready stay without weight, so that their requests in flight are finished.
    fn endpoints(&self, service: &ObjectKey, port_name: &str, owner: Kind) -> Vec<PoolInstance> {
        let mut endpoints = Vec::new();
        for slice in self.by_service.get(&(service.namespace.as_str(), service.name.as_str())).into_iter().flatten() {
            let port = match slice.ports.iter().find(|port| port.name == port_name) {
                Some(port) => port.port,
                None if owner == Kind::IngressClass => self.port_in_nginx(service, port_name, slice),
                None => None,
            };
            let Some(port) = port else { continue };
            endpoints.extend(slice.endpoints.iter().filter_map(|endpoint| Some((instance(endpoint, port)?, endpoint))));
        }

        // Terminating endpoints are the last resort.
        if endpoints.iter().all(|(instance, _)| instance.weight == 0) {
            for (instance, endpoint) in &mut endpoints {
                instance.weight = (endpoint_state(&endpoint.conditions) == EndpointState::Terminating).into();
            }
        }
        endpoints.into_iter().map(|(instance, _)| instance).collect()
    }

    /// The port that ingress-nginx takes if a slice, which somebody has written by hand, lacks the one of the Service.
    fn port_in_nginx(&self, service: &ObjectKey, port_name: &str, slice: &EndpointSlice) -> Option<u16> {
        if let Some(first) = slice.ports.first().filter(|_| port_name.is_empty()) {
            return first.port;
        }
        self.objects.services.get(service)?.spec.ports.iter().find(|port| port.name == port_name)?.target_number()
    }
}

fn instance(endpoint: &Endpoint, port: u16) -> Option<PoolInstance> {
    let address = endpoint.addresses.first()?;
    Some(PoolInstance {
        address: SocketAddr::new(address.parse().ok()?, port),
        host: endpoint.node_name.as_deref().unwrap_or("another machine").to_owned(),
        id: endpoint.target_ref.name.as_ref().unwrap_or(address).clone(),
        weight: (endpoint_state(&endpoint.conditions) == EndpointState::Ready).into(),
        relay: None,
    })
}
