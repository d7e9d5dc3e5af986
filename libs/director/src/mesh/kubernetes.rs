//! The ports of Kubernetes Services that routes have put into the mesh.

use overlay_control::api::{MeshRules, MeshService, MeshServiceInfo, PoolInstance};
use overlay_plumbing::protected::ProtectedNetworks;
use overlay_services::kubernetes::{FlowEligibility, KubernetesTables, PortTarget};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::ServiceProtocol;

use super::meshed_ports::MeshedPorts;
use crate::kubernetes::avoided_prefixes;

impl MeshedPorts {
    /// Adds the Services that are the parents of routes. It looks at no others but their backends.
    /// The members with the prefixes `down` are avoided.
    pub(super) fn add_kubernetes_avoiding(&mut self, tables: &KubernetesTables, down: &[Prefix]) {
        let avoided = avoided_prefixes(down, tables);

        for (key, routes) in tables.all_mesh_routes() {
            // Routes and Services come by different watches, so either may be ahead.
            let Some(service) = tables.service(key) else { continue };
            let exists =
                |number| service.ports.iter().any(|it| it.port == number && it.protocol == ServiceProtocol::Tcp);
            for routed in routes.ports.iter().filter(|it| exists(it.port)) {
                for (pool, (backend, port_name)) in &routed.pools {
                    self.pools.entry(pool.clone()).or_insert_with(|| instances(tables, backend, port_name, &avoided));
                }
                let (name, port, pools) = (key.to_owned(), routed.port, Vec::from_iter(routed.pools.keys().cloned()));
                let (source, to) = ("kubernetes".to_owned(), pools.clone());
                let info = MeshServiceInfo { name: name.clone(), port, source, to, ..Default::default() };
                let (addresses, rules) = (service.addresses.clone(), MeshRules::Plans(routed.plans.clone()));
                self.ports.push((MeshService { name, addresses, port, rules, pools, is_ending: false }, info));
            }
        }
    }
}

/// The endpoints that a connection from this node to a Service's port could get. Those that get no new ones stay without weight, so that
/// their requests under way are finished.
fn instances(tables: &KubernetesTables, key: &str, port_name: &str, avoided: &ProtectedNetworks) -> Vec<PoolInstance> {
    let Some(service) = tables.service(key) else { return Vec::new() };
    let port = service.ports.iter().find(|it| it.name == port_name && it.protocol == ServiceProtocol::Tcp);
    let Some(port) = port else { return Vec::new() };
    let is_down = |address| avoided.covers(&Prefix::host(address));
    let targets =
        service.addresses.iter().flat_map(|at| tables.targets(key, (*at, port), service.internal_traffic, is_down));
    let instance = |PortTarget { address, pod, share }: PortTarget<'_>| {
        let host = address.ip().to_string();
        let id = pod.map_or_else(|| host.clone(), str::to_owned);
        PoolInstance { address, host, id, weight: (share == FlowEligibility::New).into(), relay: None }
    };
    targets.map(instance).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn port_gets_the_endpoints_of_its_backend_in_both_families_while_its_service_has_it() {
        let port = |name: &str, number: u16| json!([{ "name": name, "protocol": "tcp", "port": number }]);
        let endpoints = json!([
            { "address": "10.42.1.5", "state": "ready", "pod": "next-0" },
            { "address": "10.42.1.6", "state": "terminating" },
            { "address": "fd42::5", "state": "ready" },
        ]);
        let routed =
            |number: u16| json!({ "port": number, "plans": { "": "{}" }, "pools": { "a/next:81": ["a/next", "web"] } });
        let changes = json!({
            "services": {
                "a/api": { "addresses": ["10.96.0.5"], "ports": port("", 80) },
                "a/next": { "addresses": ["10.96.0.6", "fd96::6"], "ports": port("web", 81) },
            },
            "slices": { "a/next-1": { "service": "a/next", "ports": port("web", 8080), "endpoints": endpoints } },
            "mesh": { "a/api": { "ports": [routed(80), routed(90)] }, "a/gone": { "ports": [routed(80)] } },
        });
        let (mut tables, mut switched) = (KubernetesTables::default(), MeshedPorts::default());
        tables.apply(serde_json::from_value(changes).unwrap());
        switched.add_kubernetes_avoiding(&tables, &[]);
        let ports: Vec<_> = switched.ports.iter().map(|(it, _)| (it.name.as_str(), it.port)).collect();
        assert_eq!(ports, [("a/api", 80)]);
        let pool: Vec<_> =
            switched.pools["a/next:81"].iter().map(|it| format!("{} {}", it.address, it.weight)).collect();
        assert_eq!(pool, ["10.42.1.5:8080 1", "10.42.1.6:8080 0", "[fd42::5]:8080 1"]);

        let mut switched = MeshedPorts::default();
        switched.add_kubernetes_avoiding(&tables, &["10.42.1.5/32".parse().unwrap()]);
        let weights: Vec<_> = switched.pools["a/next:81"].iter().map(|instance| instance.weight).collect();
        assert_eq!(weights, [0, 1, 1], "an endpoint on a member that is down is avoided");
    }
}
