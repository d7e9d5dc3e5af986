//! Builds the packet path's frontends from the tables. Only Services that have changed are built again, and their backends keep
//! their counters.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_dataplane::service::{
    Algorithm, Backend, Frontend, FrontendOptions, FrontendState, MAX_BACKENDS, ServiceCounts, Unlisted,
};
use overlay_services::kubernetes::{Share, Tables, Target};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::Service;
use overlay_wire::service::PortProtocol;

/// The frontends of all Services, and the ranges of their addresses.
#[derive(Debug, Default)]
pub(crate) struct Frontends {
    ranges: Vec<Prefix>,
    by_service: BTreeMap<String, Vec<Arc<Frontend>>>,
}

impl Frontends {
    /// The ranges that ClusterIPs come from.
    pub(crate) fn ranges(&self) -> &[Prefix] {
        &self.ranges
    }

    /// All frontends.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Frontend>> {
        self.by_service.values().flatten()
    }

    /// Builds the Services with these keys again, and returns whether anything is different. `underlay_port` is the UDP port
    /// of the daemons.
    pub(crate) fn update(&mut self, tables: &Tables, changed: BTreeSet<String>, underlay_port: u16) -> bool {
        let mut is_different = self.ranges != tables.service_ranges();
        self.ranges = tables.service_ranges().to_vec();
        for key in changed {
            let before = self.by_service.remove(&key).unwrap_or_default();
            let next = build(tables, &key, &before, underlay_port);
            is_different |= next.len() != before.len() || next.iter().zip(&before).any(|(a, b)| !Arc::ptr_eq(a, b));
            if !next.is_empty() {
                self.by_service.insert(key, next);
            }
        }
        is_different
    }
}

fn build(tables: &Tables, key: &str, before: &[Arc<Frontend>], underlay_port: u16) -> Vec<Arc<Frontend>> {
    let Some(service) = tables.service(key) else { return Vec::new() };
    let name: Arc<str> = key.into();
    let namespace = key.split_once('/').map_or(key, |(namespace, _)| namespace);
    let counts: Arc<ServiceCounts> = before.first().map(|it| Arc::clone(&it.state.counts)).unwrap_or_default();
    let before: HashMap<_, _> = before.iter().map(|it| ((it.vip, it.protocol), it)).collect();
    let pairs = service.addresses.iter().flat_map(|address| service.ports.iter().map(move |port| (*address, port)));
    pairs
        .map(|(address, port)| {
            let (vip, protocol) = (SocketAddr::new(address, port.port), port.protocol.number());
            let before = before.get(&(vip, protocol)).copied();
            let mut targets = tables.targets(key, address, port, service.internal_traffic);
            // Containers may not send to that port, and the kernel's rule for it sees a packet only before it is translated.
            targets.retain(|target| port.protocol != PortProtocol::Udp || target.address.port() != underlay_port);
            let (options, backends) =
                (options(service, targets.len()), backends(namespace, &targets, before.map(Arc::as_ref)));
            let new_state = || Arc::new(FrontendState::new(Arc::clone(&counts)));
            let state = before.map_or_else(new_state, |it| Arc::clone(&it.state));
            let next = Frontend::new(Arc::clone(&name), vip, protocol, &options, backends, state);
            before.filter(|it| it.is_alike(&next)).map_or_else(|| Arc::new(next), Arc::clone)
        })
        .collect()
}

fn options(service: &Service, backends: usize) -> FrontendOptions {
    // Random choice needs no table, which counts with thousands of Services. With affinity, a hash gives a client the same endpoint
    // after a restart of the daemon.
    let is_hashed = service.affinity_s.is_some() && backends <= MAX_BACKENDS;
    FrontendOptions {
        algorithm: if is_hashed { Algorithm::SourceHash } else { Algorithm::Random },
        affinity: service.affinity_s.map(|seconds| Duration::from_secs(seconds.into())),
        max_backends: usize::MAX,
        // An endpoint can leave a Service and go on running: its labels or the selector have changed, or it moves to another slice.
        unlisted: Unlisted::Keep,
        ..FrontendOptions::default()
    }
}

fn backends(namespace: &str, targets: &[Target<'_>], before: Option<&Frontend>) -> Vec<Backend> {
    let backend = |target: &Target<'_>| Backend {
        id: target.pod.map_or_else(|| target.address.ip().to_string(), |pod| format!("{namespace}/{pod}")).into(),
        address: target.address,
        weight: 1,
        draining: target.share == Share::Existing,
        drained_at: 0,
        bridged: None,
        host: None,
        state: before.and_then(|it| it.backend(target.address)).map(|it| Arc::clone(&it.state)).unwrap_or_default(),
    };
    targets.iter().map(backend).collect()
}

#[cfg(test)]
mod tests {
    use overlay_wire::kubernetes::{Endpoint, EndpointSlice, EndpointState, Port, TableChanges};
    use overlay_wire::packet::protocol;

    use super::*;

    #[derive(Default)]
    struct Node {
        tables: Tables,
        frontends: Frontends,
        underlay_port: u16,
    }

    impl Node {
        /// Gives `shop/web` the pods `web-N` with these numbers; whether the frontends are different.
        fn serve(&mut self, pods: impl IntoIterator<Item = u16>) -> bool {
            let ports =
                [PortProtocol::Tcp, PortProtocol::Udp].map(|protocol| Port { name: String::new(), protocol, port: 80 });
            let service =
                Service { addresses: vec![[10, 96, 0, 7].into()], ports: ports.to_vec(), ..Service::default() };
            let endpoint = |number: u16| Endpoint {
                address: [10, 42, number.to_be_bytes()[0], number.to_be_bytes()[1]].into(),
                state: EndpointState::Ready,
                is_local: false,
                pod: Some(format!("web-{number}")),
            };
            let endpoints = pods.into_iter().map(endpoint).collect();
            let slice = EndpointSlice { service: "shop/web".to_owned(), ports: ports.to_vec(), endpoints };
            let changed = self.tables.apply(TableChanges {
                cluster: None,
                services: [("shop/web".to_owned(), Some(service))].into(),
                slices: [("shop/web-a".to_owned(), Some(slice))].into(),
            });
            self.frontends.update(&self.tables, changed, self.underlay_port)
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

    #[test]
    fn service_with_thousands_of_endpoints_has_them_all() {
        let mut node = Node::default();
        node.serve(0..5000);
        assert_eq!(node.backends(protocol::TCP).len(), 5000);
    }
}
