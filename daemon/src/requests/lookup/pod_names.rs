//! The names of Kubernetes pods and Services in `trace`, `capture` and `flow list`.
//!
//! Pods are known by the labels that gossip spreads, or that `label_lookup` fetches in a large cluster. Services are known from the packet path's
//! table, so only nodes know them. That table also has the hostNetwork pods that are behind a Service.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::KubernetesNames;
use overlay_control::{ApiError, Code};
use overlay_dataplane::FlowTuple;
use overlay_dataplane::service::{Backend, Frontend, ServiceTable};
use overlay_forwarder::shared::ForwarderState;
use overlay_routing::address_labels::AddressLabels;
use overlay_wire::gossip::LabelSet;
use overlay_wire::gossip::identities::{check_labels, fits_record};
use overlay_wire::kubernetes::{POD_NAME_LABEL, POD_NAMESPACE_LABEL, pod_name_label, pod_of};

use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// An index is kept at least this many times as long as it took to build. In a large cluster something changes all the time.
const INDEX_PAUSE_FACTOR: u32 = 20;

/// Whether a name in the packet path's table is one of Kubernetes. The overlay's own services have no `/` in theirs.
pub(crate) fn is_kubernetes(name: &str) -> bool {
    name.contains('/')
}

/// The object that a name refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NamedObject {
    /// A pod, with its addresses.
    Pod(Vec<IpAddr>),
    /// A Service.
    Service {
        /// Its ClusterIPs.
        addresses: Vec<IpAddr>,
        /// The addresses of its endpoints, those that take new connections first.
        endpoints: Vec<IpAddr>,
    },
}

/// The pods and Services that this host knows at one moment.
#[derive(Debug, Clone)]
pub(crate) struct PodDirectory {
    identities: Arc<AddressLabels>,
    services: Arc<ServiceTable>,
    /// The packet path, whose translator knows the connections of this host's clients.
    shared: Option<Arc<ForwarderState>>,
}

impl PodDirectory {
    /// Takes a snapshot of the known pods and Services.
    pub(crate) fn current(gossip_view: &GossipView, packet_path: &PacketPath) -> Self {
        Self {
            identities: Arc::clone(&gossip_view.view.load().identities),
            services: packet_path.shared.services.load_full(),
            shared: Some(Arc::clone(&packet_path.shared)),
        }
    }

    /// Looks up `NAMESPACE/NAME`, `pod/NAMESPACE/NAME` or `svc/NAMESPACE/NAME`. A word without `/` gives `None`.
    ///
    /// # Errors
    /// When nothing has that name, or both a pod and a Service have.
    pub(crate) fn find(&self, word: &str) -> Result<Option<NamedObject>, ApiError> {
        let (kind, pod, service) = match word.split('/').collect::<Vec<_>>()[..] {
            [_] => return Ok(None),
            [namespace, name] => ("pod or Service", self.pod(namespace, name), self.service(word)),
            ["pod" | "pods" | "po", namespace, name] => ("pod", self.pod(namespace, name), None),
            ["svc" | "service" | "services", namespace, name] => {
                ("Service", None, self.service(&format!("{namespace}/{name}")))
            }
            _ => {
                let next = "write NAMESPACE/NAME, pod/NAMESPACE/NAME or svc/NAMESPACE/NAME";
                let why = "a word with `/` names a pod or a Service of Kubernetes";
                return Err(ApiError::new(Code::Invalid, format!("`{word}` is not a name"), why, next));
            }
        };
        match (pod, service) {
            (Some(_), Some(_)) => Err(ApiError::new(
                Code::Invalid,
                format!("`{word}` is ambiguous"),
                "a pod and a Service both have this name",
                format!("write pod/{word} or svc/{word}"),
            )),
            (None, None) => Err(self.not_found(kind, word)),
            (pod, service) => Ok(pod.or(service)),
        }
    }

    /// The labels of the pod that a word would name, if nothing of that name is known here.
    pub(crate) fn labels_of_unknown_pod(&self, word: &str) -> Option<LabelSet> {
        let (["pod" | "pods" | "po", namespace, name] | [namespace, name]) = word.split('/').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let pairs = [(POD_NAMESPACE_LABEL, namespace.to_owned()), (POD_NAME_LABEL, pod_name_label(name))];
        let labels: LabelSet = pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        let is_unknown = self.find(word).is_err_and(|error| error.code == Code::NotFound.name());
        (is_unknown && check_labels(&labels).is_ok() && fits_record(&labels)).then_some(labels)
    }

    /// The pod that has an address of the overlay.
    pub(crate) fn pod_at(&self, address: IpAddr) -> Option<String> {
        pod_of(&*self.identities.labels(address)?)
    }

    /// Indexes the names by address. It takes a pass over all pods and endpoints.
    pub(crate) fn index(self) -> NameIndex {
        let began = Instant::now();
        let pods = self.identities.known().filter(|(_, labels)| labels.contains_key(POD_NAME_LABEL));
        let pods = pods.map(|(address, labels)| (address, Arc::clone(labels))).collect();
        let mut ports = HashMap::new();
        for frontend in self.frontends() {
            let served = |pod| ServedBy { service: Some(Arc::clone(&frontend.service)), pod };
            ports.insert((frontend.vip, frontend.protocol), served(None));
            for backend in frontend.backends() {
                let pod = is_kubernetes(&backend.id).then(|| Arc::clone(&backend.id));
                let known = ports.entry((backend.address, frontend.protocol)).or_insert_with(|| served(pod));
                known.service.take_if(|service| *service != frontend.service);
            }
        }
        NameIndex { directory: self, pods, ports, kept_until: began + began.elapsed() * INDEX_PAUSE_FACTOR }
    }

    fn frontends(&self) -> impl Iterator<Item = &Arc<Frontend>> {
        self.services.frontends().filter(|frontend| is_kubernetes(&frontend.service))
    }

    fn pod(&self, namespace: &str, name: &str) -> Option<NamedObject> {
        let label = pod_name_label(name);
        let has = |labels: &LabelSet, key, value: &str| labels.get(key).is_some_and(|own| own == value);
        let is_it =
            |labels: &LabelSet| has(labels, POD_NAME_LABEL, &label) && has(labels, POD_NAMESPACE_LABEL, namespace);
        let mut addresses: BTreeSet<_> =
            self.identities.known().filter(|(_, labels)| is_it(labels)).map(|(address, _)| address).collect();
        if addresses.is_empty() {
            let id = format!("{namespace}/{name}");
            let backends = self.frontends().flat_map(|frontend| frontend.backends());
            addresses.extend(backends.filter(|backend| *backend.id == id).map(|backend| backend.address.ip()));
        }
        (!addresses.is_empty()).then(|| NamedObject::Pod(addresses.into_iter().collect()))
    }

    fn service(&self, key: &str) -> Option<NamedObject> {
        let frontends = || self.frontends().filter(|frontend| *frontend.service == *key);
        let addresses: BTreeSet<_> = frontends().map(|frontend| frontend.vip.ip()).collect();
        let backends = || frontends().flat_map(|frontend| frontend.backends());
        let ready: BTreeSet<_> = backends().filter(|it| takes_connections(it)).map(|it| it.address.ip()).collect();
        let others: BTreeSet<_> = backends().map(|it| it.address.ip()).filter(|it| !ready.contains(it)).collect();
        let endpoints = ready.into_iter().chain(others).collect();
        (!addresses.is_empty()).then(|| NamedObject::Service { addresses: addresses.into_iter().collect(), endpoints })
    }

    fn not_found(&self, kind: &str, word: &str) -> ApiError {
        let (why, next) = if self.frontends().next().is_some() {
            (
                "only running pods on the overlay and Services with a ClusterIP are known by name",
                "see `kubectl get pods,services -A -o wide`; for a headless Service give one of its pods",
            )
        } else {
            (
                "no running pod has this name, and only the nodes of a Kubernetes cluster know its Services",
                "give the address that `kubectl get pods,services -A -o wide` shows",
            )
        };
        ApiError::new(Code::NotFound, format!("there is no {kind} `{word}`"), why, next)
    }
}

/// Whether a backend gets new connections.
pub(crate) fn takes_connections(backend: &Backend) -> bool {
    backend.weight > 0 && !backend.draining
}

/// Names by address, for many packets or flows.
#[derive(Debug)]
pub(crate) struct NameIndex {
    directory: PodDirectory,
    pods: HashMap<IpAddr, Arc<LabelSet>>,
    /// The ports of Services and of their endpoints, with the protocol.
    ports: HashMap<(SocketAddr, u8), ServedBy>,
    /// The earliest time of the next rebuild.
    kept_until: Instant,
}

#[derive(Debug)]
struct ServedBy {
    /// Absent for an endpoint of several Services.
    service: Option<Arc<str>>,
    pod: Option<Arc<str>>,
}

impl NameIndex {
    /// Indexes again if pods or Services have changed.
    pub(crate) fn refresh(&mut self, current: PodDirectory) {
        let PodDirectory { identities, services, .. } = &self.directory;
        let is_stale = !Arc::ptr_eq(identities, &current.identities) || !Arc::ptr_eq(services, &current.services);
        if is_stale && Instant::now() >= self.kept_until {
            *self = current.index();
        }
    }

    /// The names of a packet's or a flow's ends.
    pub(crate) fn names(&self, tuple: &FlowTuple) -> KubernetesNames {
        let served = |address, port| self.ports.get(&(SocketAddr::new(address, port), tuple.protocol));
        let (source, destination) = (served(tuple.src, tuple.src_port), served(tuple.dst, tuple.dst_port));
        // A hostNetwork pod shares its node's address, so only its port identifies it.
        let pod = |address, served: Option<&ServedBy>| {
            let labelled = self.pods.get(&address).and_then(|labels| pod_of(labels));
            labelled.or_else(|| Some(served?.pod.as_deref()?.to_owned()))
        };
        let service = self.called_service(tuple).or_else(|| self.called_service(&tuple.reversed()));
        let service = service.or_else(|| destination.or(source)?.service.as_deref());
        KubernetesNames {
            source_pod: pod(tuple.src, source),
            destination_pod: pod(tuple.dst, destination),
            service: service.map(str::to_owned),
        }
    }

    /// The Service that the client of a flow called, if the client is on this node.
    fn called_service(&self, tuple: &FlowTuple) -> Option<&str> {
        let (client, backend) =
            (SocketAddr::new(tuple.src, tuple.src_port), SocketAddr::new(tuple.dst, tuple.dst_port));
        self.ports.get(&(backend, tuple.protocol))?;
        let vip = self.directory.shared.as_ref()?.translator.vip_of(tuple.protocol, client, backend, Instant::now())?;
        self.ports.get(&(vip, tuple.protocol))?.service.as_deref()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use overlay_dataplane::service::FrontendOptions;
    use overlay_routing::address_labels::HostLabels;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// A TCP port of a Service. An id that ends in `!` stands for a backend that is draining.
    pub(in crate::requests) fn frontend(service: &str, vip: &str, backends: &[(&str, &str)]) -> Arc<Frontend> {
        let backend = |(id, address): &(&str, &str)| Backend {
            id: id.trim_end_matches('!').into(),
            address: address.parse().unwrap(),
            weight: 1,
            draining: id.ends_with('!'),
            drained_at: 0,
            bridged: None,
            host: None,
            state: Arc::default(),
        };
        let (options, backends) = (FrontendOptions::default(), backends.iter().map(backend).collect());
        Arc::new(Frontend::new(service.into(), vip.parse().unwrap(), 6, &options, backends, Arc::default()))
    }

    fn directory() -> PodDirectory {
        let pod = |address, namespace: &str, name: &str| {
            let pairs =
                [(POD_NAMESPACE_LABEL, namespace.to_owned()), (POD_NAME_LABEL, pod_name_label(name).to_string())];
            (ip(address), Arc::new(pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()))
        };
        let addresses = vec![
            pod("10.42.0.5", "shop", "web"),
            pod("10.42.0.6", "bank", "web"),
            pod("10.42.0.7", "shop", &"long".repeat(20)),
            pod("10.42.1.5", "shop", "db-0"),
            pod("fd42::5", "shop", "db-0"),
        ];
        let frontends = vec![
            frontend("shop/db", "10.96.0.9:5432", &[("shop/db-1!", "10.42.0.9:5000"), ("shop/db-0", "10.42.1.5:5000")]),
            frontend("shop/web", "10.96.0.8:80", &[]),
            frontend("shop/old-db", "10.96.0.6:5432", &[("shop/db-1", "10.42.0.9:5000")]),
            frontend(
                "ops/metrics",
                "10.96.0.7:80",
                &[("ops/agent", "192.0.2.1:9100"), ("192.0.2.9", "192.0.2.9:9100")],
            ),
            frontend("own", "10.97.0.1:80", &[("one", "10.42.0.20:80")]),
        ];
        PodDirectory {
            identities: Arc::new(AddressLabels::new(
                BTreeMap::from([(None, Arc::new(HostLabels { addresses }))]),
                vec![],
            )),
            services: Arc::new(ServiceTable::new(Vec::new(), Vec::new(), frontends, 1)),
            shared: None,
        }
    }

    #[test]
    fn names_give_pods_and_services() {
        let find = |word: &str| directory().find(word).unwrap();
        assert_eq!(find("web"), None);
        assert_eq!(find("bank/web"), Some(NamedObject::Pod(vec![ip("10.42.0.6")])));
        assert_eq!(find("shop/db-0"), Some(NamedObject::Pod(vec![ip("10.42.1.5"), ip("fd42::5")])));
        assert_eq!(find(&format!("shop/{}", "long".repeat(20))), Some(NamedObject::Pod(vec![ip("10.42.0.7")])));
        assert_eq!(find("ops/agent"), Some(NamedObject::Pod(vec![ip("192.0.2.1")])), "a hostNetwork pod");
        let endpoints = vec![ip("10.42.1.5"), ip("10.42.0.9")];
        assert_eq!(find("shop/db"), Some(NamedObject::Service { addresses: vec![ip("10.96.0.9")], endpoints }));
    }

    #[test]
    fn name_of_both_a_pod_and_a_service_needs_its_kind() {
        assert_eq!(directory().find("shop/web").unwrap_err().next, "write pod/shop/web or svc/shop/web");
        assert!(matches!(directory().find("pod/shop/web"), Ok(Some(NamedObject::Pod(_)))));
        assert!(matches!(directory().find("svc/shop/web"), Ok(Some(NamedObject::Service { .. }))));
    }

    #[test]
    fn unknown_or_malformed_name_is_refused() {
        let code = |word| directory().find(word).unwrap_err().code;
        assert_eq!(["shop/none", "pod/shop/db", "svc/shop/db-0", "/"].map(code), ["NOT_FOUND"; 4]);
        assert_eq!(["job/shop/web", "a/b/c/d"].map(code), ["INVALID"; 2]);
    }

    #[test]
    fn only_a_pod_that_is_not_known_is_sought() {
        let sought = |word| pod_of(&directory().labels_of_unknown_pod(word)?);
        assert_eq!(["shop/none", "pod/shop/db"].map(sought), ["shop/none", "shop/db"].map(|it| Some(it.to_owned())));
        assert!(
            ["web", "bank/web", "shop/web", "shop/db", "svc/shop/none", "a b/c"]
                .map(sought)
                .iter()
                .all(Option::is_none)
        );
    }

    #[test]
    fn both_directions_of_a_flow_are_named() {
        let index = directory().index();
        let names = |from: &str, to: &str| {
            let (from, to): (SocketAddr, SocketAddr) = (from.parse().unwrap(), to.parse().unwrap());
            let tuple =
                FlowTuple { src: from.ip(), dst: to.ip(), protocol: 6, src_port: from.port(), dst_port: to.port() };
            let KubernetesNames { source_pod, destination_pod, service } = index.names(&tuple);
            [source_pod, destination_pod, service].map(Option::unwrap_or_default)
        };
        assert_eq!(names("10.42.0.5:40000", "10.42.1.5:5000"), ["shop/web", "shop/db-0", "shop/db"]);
        assert_eq!(names("10.42.1.5:5000", "10.42.0.5:40000"), ["shop/db-0", "shop/web", "shop/db"]);
        assert_eq!(names("10.42.0.5:40000", "10.42.0.9:5000"), ["shop/web", "shop/db-1", ""], "two Services have it");
        assert_eq!(names("10.42.0.5:40000", "10.42.1.5:22"), ["shop/web", "shop/db-0", ""]);
        assert_eq!(names("10.42.0.5:40000", "10.96.0.8:80"), ["shop/web", "", "shop/web"]);
        assert_eq!(names("192.0.2.1:40000", "192.0.2.1:9100"), ["", "ops/agent", "ops/metrics"]);
        assert_eq!(names("192.0.2.1:40000", "192.0.2.9:9100"), ["", "", "ops/metrics"]);
        assert_eq!(names("192.0.2.1:40000", "10.42.0.20:80"), ["", "", ""], "a service of the overlay itself");
    }
}
