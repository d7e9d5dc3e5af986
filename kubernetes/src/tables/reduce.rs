//! Reduces one object to what the tables need of it. Absent fields mean what the Kubernetes API reference says they mean.

use std::borrow::Cow;
use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core_v1;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::api::networking::v1::{NetworkPolicy, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::{Endpoint, EndpointSlice, EndpointState, Port, Service, TrafficPolicy};
use overlay_wire::service::PortProtocol;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::flaw::Flaw;
use super::pieces;
use crate::problems::printable;
use crate::settings::parse_ranges;

/// The label of a Service, and of its slices, that another proxy is responsible for.
pub(crate) const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The label of the slices of a headless Service.
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The label of a slice that names its Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The API's default for `sessionAffinityConfig.clientIP.timeoutSeconds`.
const DEFAULT_AFFINITY_S: u32 = 10_800;
/// How many flaws are kept of one object. The others show once these are corrected.
pub(super) const MAX_FLAWS: usize = 3;
/// How much of a malformed value is quoted, in bytes.
const QUOTED_BYTES: usize = 200;

/// An object as the API server sent it. Parsing never fails, so one bad object cannot end a list or a watch.
#[derive(Debug, Clone)]
pub(crate) struct Parsed<K> {
    /// Its name, namespace, UID and version.
    metadata: ObjectMeta,
    object: Result<K, String>,
}

/// What is kept of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record<T> {
    pub(super) uid: Option<String>,
    /// When it was created, in seconds since 1970; the largest value if that is not known.
    pub(super) created_s: i64,
    /// Absent if the whole object is left out.
    pub(super) value: Option<T>,
    pub(super) flaws: Vec<Flaw>,
}

/// A Service that has a ClusterIP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReducedService {
    pub(super) entry: Service,
    /// Whether it also has node ports, a load balancer or external addresses.
    pub(super) is_exposed: bool,
}

/// A kind of object that is watched.
pub(crate) trait Reduce:
    Resource<DynamicType = ()> + DeserializeOwned + Clone + std::fmt::Debug + Send + 'static
{
    /// What the tables need of it.
    type Reduced: PartialEq;

    /// Reduces it for the node of this name, and adds what is wrong with it to `flaws`. `None` leaves it out.
    fn reduce(self, node_name: &str, flaws: &mut Vec<Flaw>) -> Option<Self::Reduced>;
}

impl<K: Reduce> Parsed<K> {
    /// `NAMESPACE/NAME`, or the name of an object without a namespace.
    pub(crate) fn key(&self) -> String {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        self.metadata.namespace.as_ref().map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}"))
    }

    /// What is to be kept of it; `None` if it is of no concern to the tables.
    pub(crate) fn record(self, node_name: &str) -> Option<Record<K::Reduced>> {
        let created = self.object.as_ref().ok().and_then(|object| object.meta().creation_timestamp.as_ref());
        let created_s = created.map_or(i64::MAX, |time| time.0.as_second());
        let mut flaws = Vec::new();
        let value = match self.object {
            Ok(object) => object.reduce(node_name, &mut flaws),
            Err(why) => {
                flaws.push(Flaw::Unparsable(why));
                None
            }
        };
        flaws.dedup();
        flaws.truncate(MAX_FLAWS);
        flaws.shrink_to_fit();
        (value.is_some() || !flaws.is_empty()).then_some(Record { uid: self.metadata.uid, created_s, value, flaws })
    }
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Parsed<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut value = Value::deserialize(deserializer)?;
        if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
            // They are most of an object, and a whole page of objects is in memory at a time.
            metadata.remove("managedFields");
            metadata.remove("annotations");
        }
        let text = |field| Some(value.get("metadata")?.get(field)?.as_str()?.to_owned());
        let metadata = ObjectMeta {
            name: text("name"),
            namespace: text("namespace"),
            uid: text("uid"),
            resource_version: text("resourceVersion"),
            ..ObjectMeta::default()
        };
        let object = K::deserialize(value).map_err(|error| printable(&error.to_string(), QUOTED_BYTES));
        Ok(Self { metadata, object })
    }
}

impl<K: Reduce> Resource for Parsed<K> {
    type DynamicType = ();
    type Scope = K::Scope;

    fn kind(dynamic: &()) -> Cow<'_, str> {
        K::kind(dynamic)
    }

    fn group(dynamic: &()) -> Cow<'_, str> {
        K::group(dynamic)
    }

    fn version(dynamic: &()) -> Cow<'_, str> {
        K::version(dynamic)
    }

    fn plural(dynamic: &()) -> Cow<'_, str> {
        K::plural(dynamic)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Reduce for core_v1::Service {
    type Reduced = ReducedService;

    fn reduce(self, _: &str, flaws: &mut Vec<Flaw>) -> Option<ReducedService> {
        let spec = self.spec?;
        if label(&self.metadata, PROXY_NAME_LABEL).is_some() || spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }
        let texts = spec.cluster_ips.filter(|all| !all.is_empty()).unwrap_or_else(|| Vec::from_iter(spec.cluster_ip));
        let mut addresses: Vec<IpAddr> = Vec::new();
        for text in texts.iter().filter(|text| !matches!(text.as_str(), "" | "None")) {
            let is_new_family = |address: IpAddr| addresses.iter().all(|other| other.is_ipv4() != address.is_ipv4());
            let address = address(text, is_new_family, flaws);
            addresses.extend(address);
        }
        if addresses.is_empty() {
            return None;
        }
        let ports = spec.ports.into_iter().flatten();
        let ports = ports.filter_map(|given| port(given.name, given.protocol, given.port, flaws)).collect();
        let timeout_s = spec.session_affinity_config.and_then(|config| config.client_ip?.timeout_seconds);
        let timeout_s = timeout_s.and_then(|seconds| u32::try_from(seconds).ok()).filter(|seconds| *seconds > 0);
        let has_affinity = spec.session_affinity.as_deref() == Some("ClientIP");
        let affinity_s = has_affinity.then(|| timeout_s.unwrap_or(DEFAULT_AFFINITY_S));
        let internal_traffic = match spec.internal_traffic_policy.as_deref() {
            Some("Local") => TrafficPolicy::Local,
            _ => TrafficPolicy::Cluster,
        };
        let is_exposed = matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer"))
            || spec.external_ips.is_some_and(|all| !all.is_empty());
        let entry = if_small(Service { addresses, ports, affinity_s, internal_traffic, external: None }, flaws)?;
        Some(ReducedService { entry, is_exposed })
    }
}

impl Reduce for discovery::EndpointSlice {
    type Reduced = EndpointSlice;

    fn reduce(self, node_name: &str, flaws: &mut Vec<Flaw>) -> Option<EndpointSlice> {
        if [PROXY_NAME_LABEL, HEADLESS_LABEL].iter().any(|key| label(&self.metadata, key).is_some()) {
            return None;
        }
        let namespace = self.metadata.namespace.as_deref()?;
        let service = format!("{namespace}/{}", label(&self.metadata, SERVICE_NAME_LABEL)?);
        let is_ipv4 = match self.address_type.as_str() {
            "IPv4" => true,
            "IPv6" => false,
            other => {
                flaws.push(Flaw::AddressType(printable(other, QUOTED_BYTES)));
                return Some(EndpointSlice { service, ..EndpointSlice::default() });
            }
        };
        // A port without a number is no target for a Service. A protocol that is not carried is reported for the Service.
        let is_carried = |given: &discovery::EndpointPort| protocol(given.protocol.as_deref()).is_some();
        let ports = self.ports.into_iter().flatten().filter(is_carried);
        let ports = ports.filter_map(|given| port(given.name, given.protocol, given.port?, flaws)).collect();
        let endpoint = |given: discovery::Endpoint| {
            // The API defines no meaning for addresses after the first.
            let address = address(given.addresses.first()?, |address| address.is_ipv4() == is_ipv4, flaws)?;
            let pod = given.target_ref.filter(|target| {
                target.kind.as_deref() == Some("Pod") && target.namespace.as_deref().is_none_or(|own| own == namespace)
            });
            Some(Endpoint {
                address,
                state: state(&given.conditions.unwrap_or_default()),
                is_local: given.node_name.as_deref() == Some(node_name),
                pod: pod.and_then(|target| target.name),
            })
        };
        let mut endpoints: Vec<_> = self.endpoints.into_iter().filter_map(endpoint).collect();
        // Collecting reuses the allocation of the much larger originals.
        endpoints.shrink_to_fit();
        if_small(EndpointSlice { service, ports, endpoints }, flaws)
    }
}

impl Reduce for ServiceCIDR {
    type Reduced = Vec<Prefix>;

    fn reduce(self, _: &str, flaws: &mut Vec<Flaw>) -> Option<Vec<Prefix>> {
        let parse = |text: String| {
            parse_ranges(&text).map_err(|why| flaws.push(Flaw::Range(printable(&why, QUOTED_BYTES)))).ok()
        };
        Some(self.spec?.cidrs?.into_iter().filter_map(parse).flatten().collect())
    }
}

impl Reduce for NetworkPolicy {
    type Reduced = ();

    fn reduce(self, _: &str, _: &mut Vec<Flaw>) -> Option<()> {
        Some(())
    }
}

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a String> {
    metadata.labels.as_ref()?.get(key)
}

fn address(text: &str, has_right_family: impl Fn(IpAddr) -> bool, flaws: &mut Vec<Flaw>) -> Option<IpAddr> {
    // An IPv4-mapped address would get past the checks for IPv4.
    let parsed = text.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address);
    let flaw = match parsed.filter(|address| has_right_family(*address)) {
        Some(address) if Prefix::host(address).is_reserved() => Flaw::Reserved(address),
        Some(address) => return Some(address),
        None => Flaw::Malformed(printable(text, QUOTED_BYTES)),
    };
    flaws.push(flaw);
    None
}

fn protocol(name: Option<&str>) -> Option<PortProtocol> {
    match name {
        None | Some("" | "TCP") => Some(PortProtocol::Tcp),
        Some("UDP") => Some(PortProtocol::Udp),
        Some(_) => None,
    }
}

fn port(name: Option<String>, protocol_name: Option<String>, number: i32, flaws: &mut Vec<Flaw>) -> Option<Port> {
    let flaw = match (protocol(protocol_name.as_deref()), u16::try_from(number)) {
        (Some(protocol), Ok(port @ 1..)) => return Some(Port { name: name.unwrap_or_default(), protocol, port }),
        (Some(_), _) => Flaw::PortNumber(number),
        (None, _) => {
            Flaw::Protocol { protocol: printable(&protocol_name.unwrap_or_default(), QUOTED_BYTES), port: number }
        }
    };
    flaws.push(flaw);
    None
}

fn state(conditions: &discovery::EndpointConditions) -> EndpointState {
    if conditions.ready.unwrap_or(true) {
        EndpointState::Ready
    } else if conditions.serving.unwrap_or(true) && conditions.terminating.unwrap_or(false) {
        EndpointState::Terminating
    } else {
        EndpointState::NotReady
    }
}

fn if_small<T: Serialize>(entry: T, flaws: &mut Vec<Flaw>) -> Option<T> {
    if pieces::json_bytes(&entry) <= pieces::MAX_ENTRY_BYTES {
        return Some(entry);
    }
    flaws.insert(0, Flaw::TooLarge);
    None
}
