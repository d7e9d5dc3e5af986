//! Builds the packet path's frontends from the tables. Only Services that have changed are built again, and their backends keep
//! their counters.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_dataplane::service::{
    Backend, BalancingAlgorithm, Frontend, FrontendClients, FrontendOptions, FrontendState, MAX_BACKENDS,
    ServiceCounts, UnlistedAction,
};
use overlay_plumbing::tables::external_ports::{ExternalPort, ExternalPortTarget, ExternalPorts};
use overlay_services::kubernetes::{FlowEligibility, KubernetesTables, PortTarget};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::{KubernetesPort, Service, ServiceProtocol, TrafficPolicy};

use super::external::{self, ThisNode};

/// Entries for the kernel's maps.
type PortEntries = Vec<((ServiceProtocol, ExternalPort), ExternalPortTarget)>;

/// The frontends of all Services, the ranges of their addresses, and their external ports.
#[derive(Debug, Default)]
pub(crate) struct KubernetesFrontends {
    by_service: BTreeMap<String, Vec<Arc<Frontend>>>,
    port_entries: BTreeMap<String, PortEntries>,
    external_ports: Arc<ExternalPorts>,
}

impl KubernetesFrontends {
    /// The ranges that ClusterIPs come from.
    pub(crate) fn ranges(&self) -> &[Prefix] {
        &self.external_ports.service_ranges
    }

    /// The ports that the kernel has to lead to the frontends. It is another `Arc` only if it is different.
    pub(crate) fn external_ports(&self) -> &Arc<ExternalPorts> {
        &self.external_ports
    }

    /// All frontends.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Frontend>> {
        self.by_service.values().flatten()
    }

    /// Builds the Services with these keys again, and returns whether anything is different.
    pub(crate) fn update(
        &mut self,
        tables: &KubernetesTables,
        mut changed: BTreeSet<String>,
        node: ThisNode<'_>,
    ) -> bool {
        let have_ranges_moved = self.ranges() != tables.service_ranges();
        if have_ranges_moved {
            let is_external = |key: &&str| tables.service(key).is_some_and(|service| service.external.is_some());
            changed.extend(tables.keys().filter(is_external).map(str::to_owned));
        }
        let mut have_ports_moved =
            have_ranges_moved || self.external_ports.node_port_ranges != tables.node_port_ranges();
        let mut is_different = false;
        for key in changed {
            let before = self.by_service.remove(&key).unwrap_or_default();
            let (next, port_entries) = build(tables, &key, &before, node);
            is_different |= next.len() != before.len() || next.iter().zip(&before).any(|(a, b)| !Arc::ptr_eq(a, b));
            have_ports_moved |= self.port_entries.remove(&key).unwrap_or_default() != port_entries;
            if !port_entries.is_empty() {
                self.port_entries.insert(key.clone(), port_entries);
            }
            if !next.is_empty() {
                self.by_service.insert(key, next);
            }
        }
        if have_ports_moved {
            self.external_ports = Arc::new(ExternalPorts {
                is_plain_host: false,
                service_ranges: tables.service_ranges().to_vec(),
                node_port_ranges: tables.node_port_ranges().to_vec(),
                entrances: self.port_entries.values().flatten().cloned().collect(),
            });
        }
        is_different || have_ports_moved
    }
}

fn build(
    tables: &KubernetesTables,
    key: &str,
    before: &[Arc<Frontend>],
    node: ThisNode<'_>,
) -> (Vec<Arc<Frontend>>, PortEntries) {
    let Some(service) = tables.service(key) else { return Default::default() };
    let mut builder = FrontendBuilder {
        tables,
        node,
        service,
        key: key.into(),
        counts: before.first().map(|it| Arc::clone(&it.state.counts)).unwrap_or_default(),
        before: before.iter().map(|it| ((it.vip, it.protocol, it.clients), it)).collect(),
        frontends: Vec::new(),
        port_entries: Vec::new(),
    };
    for address in &service.addresses {
        for port in &service.ports {
            builder.add_port(SocketAddr::new(*address, port.port), port);
        }
    }
    builder.frontends.shrink_to_fit();
    (builder.frontends, builder.port_entries)
}

/// Builds one Service.
struct FrontendBuilder<'a> {
    tables: &'a KubernetesTables,
    node: ThisNode<'a>,
    service: &'a Service,
    key: Arc<str>,
    counts: Arc<ServiceCounts>,
    before: HashMap<(SocketAddr, u8, FrontendClients), &'a Arc<Frontend>>,
    frontends: Vec<Arc<Frontend>>,
    port_entries: PortEntries,
}

impl FrontendBuilder<'_> {
    /// Adds the frontends and external ports of a port at a ClusterIP. `internalTrafficPolicy` is for clients inside that call the ClusterIP,
    /// and `externalTrafficPolicy` for clients outside. All others get any endpoint.
    fn add_port(&mut self, vip: SocketAddr, port: &KubernetesPort) {
        let (tables, node, service, key) = (self.tables, self.node, self.service, Arc::clone(&self.key));
        let targets = |policy| {
            let mut targets = tables.targets(&key, (vip.ip(), port), policy, |address| node.is_down(address));
            // Containers may not send to that port, and the kernel's rule for it sees a packet only before it is translated.
            targets.retain(|target| !node.is_underlay(port.protocol, target.address.port()));
            targets
        };
        self.add(vip, port, FrontendClients::Inside, &targets(service.internal_traffic));
        if service.internal_traffic == TrafficPolicy::Local {
            self.add(vip, port, FrontendClients::Gateway, &targets(TrafficPolicy::Cluster));
        }
        let Some(external) = &service.external else { return };
        let port_entries = external::external_ports(external, vip.ip(), port, node, tables.service_ranges());
        if port_entries.is_empty() {
            return;
        }
        let (any, mut target) = (targets(TrafficPolicy::Cluster), vip);
        match external.traffic {
            TrafficPolicy::Cluster => self.add(vip, port, FrontendClients::OutsideMasked, &any),
            TrafficPolicy::Local => {
                let mut local = targets(TrafficPolicy::Local);
                target = external::direct_target(&local, node).unwrap_or(vip);
                local.retain(|it| node.is_pod(it.address.ip()));
                self.add(vip, port, FrontendClients::Outside, &local);
            }
        }
        for (external_port, sources) in port_entries {
            self.port_entries.push(((port.protocol, external_port), external::destination(target, sources)));
            // Pods outside the ranges need the frontend too, which drops them. Without it they would leave with their node's
            // address, and come back as outside clients that neither the ranges nor a NetworkPolicy can tell from the node.
            if let ExternalPort::Address(address) = external_port {
                self.insert(
                    self.frontend(address, port, FrontendClients::InsideAtExternalAddress, &any).only_for(sources),
                );
            }
        }
    }

    fn add(&mut self, vip: SocketAddr, port: &KubernetesPort, clients: FrontendClients, targets: &[PortTarget<'_>]) {
        self.insert(self.frontend(vip, port, clients, targets));
    }

    /// Keeps the earlier frontend if nothing has changed.
    fn insert(&mut self, next: Frontend) {
        let before = self.before.get(&(next.vip, next.protocol, next.clients)).copied();
        self.frontends.push(before.filter(|it| it.is_alike(&next)).map_or_else(|| Arc::new(next), Arc::clone));
    }

    fn frontend(
        &self,
        vip: SocketAddr,
        port: &KubernetesPort,
        clients: FrontendClients,
        targets: &[PortTarget<'_>],
    ) -> Frontend {
        let namespace = self.key.split_once('/').map_or(&*self.key, |(namespace, _)| namespace);
        let protocol = port.protocol.number();
        let before = self.before.get(&(vip, protocol, clients)).copied();
        let options = FrontendOptions { clients, ..options(self.service, targets.len()) };
        let backends = backends(namespace, targets, before.map(Arc::as_ref));
        let new_state = || Arc::new(FrontendState::new(Arc::clone(&self.counts)));
        let state = before.map_or_else(new_state, |it| Arc::clone(&it.state));
        Frontend::new(Arc::clone(&self.key), vip, protocol, &options, backends, state)
    }
}

fn options(service: &Service, backends: usize) -> FrontendOptions {
    // Random choice needs no table, which counts with thousands of Services. With affinity, a hash gives a client the same endpoint
    // after a restart of the daemon.
    let is_hashed = service.affinity_s.is_some() && backends <= MAX_BACKENDS;
    FrontendOptions {
        algorithm: if is_hashed { BalancingAlgorithm::SourceHash } else { BalancingAlgorithm::Random },
        affinity: service.affinity_s.map(|seconds| Duration::from_secs(seconds.into())),
        max_backends: usize::MAX,
        // An endpoint can leave a Service and go on running: its labels or the selector have changed, or it moves to another slice.
        unlisted: UnlistedAction::Keep,
        ..FrontendOptions::default()
    }
}

fn backends(namespace: &str, targets: &[PortTarget<'_>], before: Option<&Frontend>) -> Vec<Backend> {
    let backend = |target: &PortTarget<'_>| Backend {
        id: target.pod.map_or_else(|| target.address.ip().to_string(), |pod| format!("{namespace}/{pod}")).into(),
        address: target.address,
        weight: 1,
        draining: target.share == FlowEligibility::Existing,
        drained_at: 0,
        bridged: None,
        host: None,
        state: before.and_then(|it| it.backend(target.address)).map(|it| Arc::clone(&it.state)).unwrap_or_default(),
    };
    targets.iter().map(backend).collect()
}

#[cfg(test)]
mod tests {
    use overlay_wire::kubernetes::{ClusterInfo, Endpoint, EndpointSlice, EndpointState, ExternalAccess, TableChanges};
    use overlay_wire::packet::protocol;

    use super::*;

    #[derive(Default)]
    struct Node {
        tables: KubernetesTables,
        frontends: KubernetesFrontends,
        underlay_port: u16,
    }

    impl Node {
        /// Gives `shop/web` the pods `web-N` with these numbers; whether the frontends are different.
        fn serve(&mut self, pods: impl IntoIterator<Item = u16>) -> bool {
            let ports = [ServiceProtocol::Tcp, ServiceProtocol::Udp].map(|protocol| KubernetesPort {
                name: String::new(),
                protocol,
                port: 80,
            });
            let service =
                Service { addresses: vec![[10, 96, 0, 7].into()], ports: ports.to_vec(), ..Service::default() };
            let endpoint = |number: u16| Endpoint {
                address: [10, 42, number.to_be_bytes()[0], number.to_be_bytes()[1]].into(),
                state: EndpointState::Ready,
                is_local: false,
                pod: Some(format!("web-{number}")),
                hints: Default::default(),
            };
            let endpoints = pods.into_iter().map(endpoint).collect();
            let slice = EndpointSlice { service: "shop/web".to_owned(), ports: ports.to_vec(), endpoints };
            let changed = self.tables.apply(TableChanges {
                services: [("shop/web".to_owned(), Some(service))].into(),
                slices: [("shop/web-a".to_owned(), Some(slice))].into(),
                ..TableChanges::default()
            });
            self.frontends.update(
                &self.tables,
                changed,
                ThisNode { underlay_port: self.underlay_port, ..ThisNode::default() },
            )
        }

        fn backends(&self, protocol: u8) -> &[Backend] {
            self.frontends.all().find(|it| it.protocol == protocol).unwrap().backends()
        }

        fn shown(&self, protocol: u8) -> Vec<(&str, bool)> {
            self.backends(protocol).iter().map(|it| (&*it.id, it.draining)).collect()
        }
    }

    #[test]
    fn endpoint_that_stays_keeps_its_counters() {
        let mut node = Node::default();
        assert!(node.serve([1, 2]) && !node.serve([1, 2]));
        let state = Arc::clone(&node.backends(protocol::TCP)[1].state);
        assert!(node.serve([2, 3]));
        assert_eq!(node.shown(protocol::TCP), [("shop/web-2", false), ("shop/web-3", false)]);
        assert!(Arc::ptr_eq(&state, &node.backends(protocol::TCP)[0].state));
    }

    #[test]
    fn no_service_leads_to_the_udp_port_of_the_daemons() {
        let mut node = Node { underlay_port: 80, ..Node::default() };
        node.serve([1]);
        assert_eq!([protocol::TCP, protocol::UDP].map(|protocol| node.backends(protocol).len()), [1, 0]);
    }

    /// The frontends of a Service at 10.96.0.7:80 with these endpoints, of which those below .10 are on this node, 10.42.1.0/24.
    fn exposed(external: ExternalAccess, endpoints: &[&str]) -> KubernetesFrontends {
        let ports = vec![KubernetesPort { name: String::new(), protocol: ServiceProtocol::Tcp, port: 80 }];
        let endpoint = |address: &&str| Endpoint {
            address: address.parse().unwrap(),
            state: EndpointState::Ready,
            is_local: address.rsplit('.').next().unwrap().len() == 1,
            hints: Default::default(),
            pod: None,
        };
        let service = Service {
            addresses: vec![[10, 96, 0, 7].into()],
            ports: ports.clone(),
            external: Some(Box::new(external)),
            ..Service::default()
        };
        let slice = EndpointSlice {
            service: "shop/web".to_owned(),
            ports,
            endpoints: endpoints.iter().map(endpoint).collect(),
        };
        let (mut tables, mut frontends) = (KubernetesTables::default(), KubernetesFrontends::default());
        let changed = tables.apply(TableChanges {
            cluster: Some(ClusterInfo { service_ranges: vec![prefix("10.96.0.0/12")], ..ClusterInfo::default() }),
            services: [("shop/web".to_owned(), Some(service))].into(),
            slices: [("shop/web-a".to_owned(), Some(slice))].into(),
            ..TableChanges::default()
        });
        let (pods, pool) = (&[prefix("10.42.1.0/24")], &[prefix("10.42.0.0/16")]);
        let down = [prefix("10.42.3.0/24")].into_iter().collect();
        let node = ThisNode { pods, pool, underlay_port: 51821, down: Some(&down) };
        frontends.update(&tables, changed, node);
        frontends
    }

    fn prefix(text: &str) -> Prefix {
        text.parse().unwrap()
    }

    fn serving(frontends: &KubernetesFrontends, clients: FrontendClients) -> Option<Vec<&str>> {
        let frontend = frontends.all().find(|it| it.clients == clients)?;
        Some(frontend.backends().iter().filter(|it| !it.draining).map(|it| &*it.id).collect())
    }

    fn led_to(frontends: &KubernetesFrontends) -> Vec<String> {
        frontends.external_ports().entrances.values().map(|it| it.address.to_string()).collect()
    }

    fn balanced(traffic: TrafficPolicy) -> ExternalAccess {
        ExternalAccess { balancer_addresses: vec![[203, 0, 113, 1].into()], traffic, ..ExternalAccess::default() }
    }

    #[test]
    fn local_policy_holds_for_the_outside_and_not_for_pods() {
        let both = ["10.42.1.5", "10.42.2.15"];
        let local = exposed(balanced(TrafficPolicy::Local), &both);
        assert_eq!(serving(&local, FrontendClients::Outside).unwrap(), both[..1]);
        assert_eq!(serving(&local, FrontendClients::InsideAtExternalAddress).unwrap(), both);
        assert_eq!(led_to(&local), ["10.96.0.7:80"]);
        assert_eq!(
            serving(&exposed(balanced(TrafficPolicy::Cluster), &both), FrontendClients::OutsideMasked).unwrap(),
            both
        );
    }

    #[test]
    fn kernel_leads_straight_to_a_local_endpoint_with_host_network() {
        let target = |endpoints| led_to(&exposed(balanced(TrafficPolicy::Local), endpoints));
        assert_eq!(target(&["192.0.2.1", "10.42.2.15"]), ["192.0.2.1:80"]);
        assert_eq!(target(&["192.0.2.1", "10.42.1.5"]), ["10.96.0.7:80"]);
    }

    #[test]
    fn source_ranges_are_applied_to_each_pod_on_its_own_node() {
        let pods = ["10.42.1.9", "10.42.1.200"].map(|pod| pod.parse().unwrap());
        let cases =
            [("10.0.0.0/8", [true, true]), ("10.42.1.0/25", [true, false]), ("198.51.100.0/24", [false, false])];

        for traffic in [TrafficPolicy::Cluster, TrafficPolicy::Local] {
            for (range, admitted) in cases {
                let external = ExternalAccess { balancer_sources: Some(vec![prefix(range)]), ..balanced(traffic) };
                let frontends = exposed(external, &["10.42.2.15"]);
                let frontend =
                    frontends.all().find(|it| it.clients == FrontendClients::InsideAtExternalAddress).unwrap();
                assert_eq!(pods.map(|pod| frontend.admits(pod)), admitted, "{range}");
            }
        }
    }

    #[test]
    fn external_address_cannot_take_that_of_a_pod_or_another_service() {
        let addresses = ["10.42.2.9", "10.96.0.10", "127.0.0.1", "2001:db8::1"].map(|it| it.parse().unwrap()).into();
        let frontends = exposed(ExternalAccess { addresses, ..ExternalAccess::default() }, &["10.42.1.5"]);
        assert_eq!((frontends.all().count(), led_to(&frontends)), (1, Vec::new()));
    }

    #[test]
    fn service_with_thousands_of_endpoints_has_them_all() {
        let mut node = Node::default();
        node.serve(0..5000);
        assert_eq!(node.backends(protocol::TCP).len(), 5000);
    }

    #[test]
    fn endpoints_on_a_member_that_is_down_get_new_flows_only_if_there_are_no_others() {
        let chosen = |endpoints| exposed(ExternalAccess::default(), endpoints);
        assert_eq!(serving(&chosen(&["10.42.2.15", "10.42.3.15"]), FrontendClients::Inside).unwrap(), ["10.42.2.15"]);
        assert_eq!(serving(&chosen(&["10.42.3.15"]), FrontendClients::Inside).unwrap(), ["10.42.3.15"]);
    }
}
