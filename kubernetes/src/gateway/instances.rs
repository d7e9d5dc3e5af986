//! The instances of pools: the endpoints of Services, and the addresses of names.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::PoolInstance;

use super::objects::{Kind, Object, Objects, SERVICE_LABEL, list, text};
use super::outcome::{Plan, Source};

/// The instances of one set of proxies, by the keys of their pools.
pub(super) type Instances = BTreeMap<String, Vec<PoolInstance>>;
/// The addresses of the names that pools have.
pub(super) type Resolved = BTreeMap<String, Vec<IpAddr>>;

/// The EndpointSlices of each Service, by its namespace and name.
pub(super) struct Slices<'a>(HashMap<(&'a str, &'a str), Vec<&'a Object>>);

/// Whether a proxy may be sent to an address. The others are its own, or belong to its node, like a cloud's metadata service.
fn is_reachable(address: &IpAddr) -> bool {
    let is_local = match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local() || address.is_loopback(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.is_loopback(),
    };
    !is_local && !address.is_unspecified() && !address.is_multicast()
}

impl<'a> Slices<'a> {
    pub(super) fn of(objects: &'a Objects) -> Self {
        let mut all = HashMap::<_, Vec<_>>::new();
        for slice in objects.all(Kind::EndpointSlice) {
            let service = slice.labels.get(SERVICE_LABEL).map_or("", String::as_str);
            all.entry((slice.key.namespace.as_str(), service)).or_default().push(slice);
        }
        Self(all)
    }

    pub(super) fn instances(&self, plan: &Plan, resolved: &Resolved) -> Instances {
        let of = |source: &Source| {
            let mut all = match source {
                Source::Service(key, port) => self.endpoints((&key.namespace, &key.name), port),
                Source::Name(name, port) => {
                    let instance = |address: &IpAddr| {
                        let (address, host) = (SocketAddr::new(*address, *port), address.to_string());
                        PoolInstance { address, host, id: name.clone(), weight: 1 }
                    };
                    resolved.get(name).into_iter().flatten().map(instance).collect()
                }
            };
            // A pod with both families is one instance.
            let has_ipv4 = all.iter().any(|it| it.address.is_ipv4());
            all.retain(|it| it.address.is_ipv4() == has_ipv4 && is_reachable(&it.address.ip()));
            all.sort_by_key(|it| (it.address, std::cmp::Reverse(it.weight)));
            all.dedup_by_key(|it| it.address);
            all
        };
        plan.pools.iter().map(|pool| (pool.key.clone(), of(&pool.source))).collect()
    }

    /// Endpoints that are not ready stay without weight, so that their requests under way are finished.
    fn endpoints(&self, service: (&str, &str), port_name: &str) -> Vec<PoolInstance> {
        let mut all = Vec::new();
        for slice in self.0.get(&service).into_iter().flatten() {
            let port = list(&slice.spec["ports"]).iter().find(|port| text(&port["name"]) == port_name);
            let Some(port) = port.and_then(|port| u16::try_from(port["port"].as_u64()?).ok()) else { continue };
            for endpoint in list(&slice.spec["endpoints"]) {
                let [address, is_ready, is_last_resort, pod, node] = list(endpoint) else { continue };
                let Ok(ip) = text(address).parse() else { continue };
                let id = pod.as_str().unwrap_or(text(address)).to_owned();
                let host = node.as_str().unwrap_or("another machine").to_owned();
                let instance =
                    PoolInstance { address: SocketAddr::new(ip, port), host, id, weight: (*is_ready == true).into() };
                all.push((instance, *is_last_resort == true));
            }
        }
        let has_ready = all.iter().any(|(instance, _)| instance.weight > 0);
        let weighted = |(instance, is_last_resort): (PoolInstance, bool)| PoolInstance {
            weight: if has_ready { instance.weight } else { is_last_resort.into() },
            ..instance
        };
        all.into_iter().map(weighted).collect()
    }
}
