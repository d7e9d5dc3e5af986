//! Reduces one object to what the tables need of it. Absent fields mean what the Kubernetes API reference says they mean.

mod external;
pub(crate) mod mesh;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core_v1;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::{
    Endpoint, EndpointSlice, KubernetesPort, Service, ServiceProtocol, TopologyHint, TopologyHints, TrafficPolicy,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::chunks;
use super::diagnostic::ObjectDiagnostic;
use crate::api::outermost;
use crate::endpoint_state::{PROXY_LABEL, endpoint_state};
use crate::problems::printable;
use crate::settings::parse_ranges;

/// The label of a Service, and of its slices, that another proxy is responsible for.
pub(crate) const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The label of the slices of a headless Service. On a Service it means, as for kube-proxy, that it is not served.
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The label of a slice that names its Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The label of a Node that names its zone.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The label of a Node that must not announce a load balancer's address. Its value does not matter.
const EXCLUSION_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The annotation of a Node that names its addresses for tunnels, separated by commas.
const UNDERLAY_ANNOTATION: &str = "overlay/underlay-address";
/// The taint with which the cluster autoscaler announces that it will delete a Node.
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";
/// The most addresses of a Node at which NodePorts are served.
const MAX_NODE_ADDRESSES: usize = 256;
/// The API's default for `sessionAffinityConfig.clientIP.timeoutSeconds`.
const DEFAULT_AFFINITY_S: u32 = 10_800;
/// How many diagnostics are kept for one object. The others show once these are corrected.
pub(crate) const MAX_DIAGNOSTICS: usize = 3;
/// How much of a malformed value is quoted, in bytes.
pub(crate) const MAX_QUOTED_BYTES: usize = 200;

/// An object as the API server sent it. Parsing never fails, so one bad object cannot end a list or a watch.
#[derive(Debug, Clone)]
pub(crate) struct ParsedResource<K> {
    /// Its name, namespace, UID and version.
    metadata: ObjectMeta,
    object: Result<K, String>,
}

/// The stored form of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObjectRecord<T> {
    pub(super) uid: Option<String>,
    /// When it was created, in seconds since 1970; the largest value if that is not known.
    pub(super) created_s: i64,
    /// Absent if the whole object is left out.
    pub(super) value: Option<T>,
    pub(super) diagnostics: Vec<ObjectDiagnostic>,
}

/// A Service that has a ClusterIP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReducedService {
    pub(super) entry: Service,
    /// Its `healthCheckNodePort`.
    pub(super) health_port: Option<u16>,
}

/// An EndpointSlice, in a form that does not depend on this node's zone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReducedSlice {
    /// Every zone hint in it says "elsewhere".
    pub(super) entry: EndpointSlice,
    /// The zones that hints name, each with the indexes of its endpoints.
    pub(super) zones: Vec<(String, Vec<usize>)>,
    /// Whether its endpoints are the gateway's proxies.
    pub(super) is_of_proxies: bool,
}

impl ReducedSlice {
    /// The entry for a node in this zone.
    pub(super) fn seen_from(&self, zone: Option<&str>) -> EndpointSlice {
        let mut slice = self.entry.clone();
        for index in self.zones.iter().filter(|(name, _)| Some(name.as_str()) == zone).flat_map(|(_, indexes)| indexes)
        {
            if let Some(endpoint) = slice.endpoints.get_mut(*index) {
                endpoint.hints.zone = Some(TopologyHint::Here);
            }
        }
        slice
    }
}

/// This node's Node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReducedNode {
    /// Its InternalIPs and ExternalIPs, sorted.
    pub(super) addresses: Vec<Prefix>,
    /// The addresses that tunnels should use, at most one of each family.
    pub(super) underlay: Vec<IpAddr>,
    /// The text of its annotation for them, if that cannot be used.
    pub(super) bad_underlay: Option<String>,
    pub(super) zone: Option<String>,
    /// Whether it is being deleted, or is about to be.
    pub(super) is_leaving: bool,
    /// Whether it is labelled to announce no load balancer's address.
    pub(super) is_excluded: bool,
}

/// A kind of object that is watched.
pub(crate) trait ReduceForTables:
    Resource<DynamicType = ()> + DeserializeOwned + Clone + std::fmt::Debug + Send + 'static
{
    /// The fields that the tables need.
    type Reduced: PartialEq;

    /// Reduces it for the node of this name, and adds its faults to `diagnostics`. `None` leaves it out.
    fn reduce(self, node_name: &str, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<Self::Reduced>;
}

impl<K: ReduceForTables> ParsedResource<K> {
    /// `NAMESPACE/NAME`, or the name of an object without a namespace.
    pub(crate) fn key(&self) -> String {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        self.metadata.namespace.as_ref().map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}"))
    }

    /// Its stored form; `None` if it is of no concern to the tables.
    pub(crate) fn record(self, node_name: &str) -> Option<ObjectRecord<K::Reduced>> {
        let created = self.object.as_ref().ok().and_then(|object| object.meta().creation_timestamp.as_ref());
        let created_s = created.map_or(i64::MAX, |time| time.0.as_second());
        let mut diagnostics = Vec::new();
        let value = match self.object {
            Ok(object) => object.reduce(node_name, &mut diagnostics),
            Err(why) => {
                diagnostics.push(ObjectDiagnostic::Unparsable(why));
                None
            }
        };
        diagnostics.dedup();
        diagnostics.truncate(MAX_DIAGNOSTICS);
        diagnostics.shrink_to_fit();
        (value.is_some() || !diagnostics.is_empty()).then_some(ObjectRecord {
            uid: self.metadata.uid,
            created_s,
            value,
            diagnostics,
        })
    }
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for ParsedResource<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut value = Value::deserialize(deserializer)?;
        if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
            // These fields make up most of an object, and a whole page of objects is in memory at a time.
            metadata.remove("managedFields");
            if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
                annotations.retain(|key, _| key == external::SOURCE_RANGES_ANNOTATION || key == UNDERLAY_ANNOTATION);
            }
        }
        // The API server accepts a condition without a time, which the client library refuses. The tables use no conditions.
        if let Some(status) = value.get_mut("status").and_then(Value::as_object_mut) {
            status.remove("conditions");
        }
        let text = |field| Some(value.get("metadata")?.get(field)?.as_str()?.to_owned());
        let metadata = ObjectMeta {
            name: text("name"),
            namespace: text("namespace"),
            uid: text("uid"),
            resource_version: text("resourceVersion"),
            ..ObjectMeta::default()
        };
        let object = K::deserialize(value).map_err(|error| printable(&error.to_string(), MAX_QUOTED_BYTES));
        Ok(Self { metadata, object })
    }
}

impl<K: ReduceForTables> Resource for ParsedResource<K> {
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

impl ReduceForTables for core_v1::Service {
    type Reduced = ReducedService;

    fn reduce(self, _: &str, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<ReducedService> {
        let spec = self.spec?;
        let is_excluded = [PROXY_NAME_LABEL, HEADLESS_LABEL].iter().any(|key| label(&self.metadata, key).is_some());
        if is_excluded || spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }
        let texts = spec.cluster_ips.as_deref().filter(|all| !all.is_empty()).unwrap_or(spec.cluster_ip.as_slice());
        let mut addresses: Vec<IpAddr> = Vec::new();
        for text in texts.iter().filter(|text| !matches!(text.as_str(), "" | "None")) {
            let is_new_family = |address: IpAddr| addresses.iter().all(|other| other.is_ipv4() != address.is_ipv4());
            let address = address(text, is_new_family, diagnostics);
            addresses.extend(address);
        }
        if addresses.is_empty() {
            return None;
        }
        let ports = spec.ports.iter().flatten();
        let ports: Vec<_> = ports
            .filter_map(|given| port(given.name.clone(), given.protocol.clone(), given.port, diagnostics))
            .collect();
        let object = external::ServiceView { metadata: &self.metadata, spec: &spec, status: self.status.as_ref() };
        let external = object.external(&addresses, ports.len(), diagnostics).map(Box::new);
        let health_port = object.health_port(diagnostics);
        let timeout_s = spec.session_affinity_config.and_then(|config| config.client_ip?.timeout_seconds);
        let timeout_s = timeout_s.and_then(|seconds| u32::try_from(seconds).ok()).filter(|seconds| *seconds > 0);
        let has_affinity = spec.session_affinity.as_deref() == Some("ClientIP");
        let affinity_s = has_affinity.then(|| timeout_s.unwrap_or(DEFAULT_AFFINITY_S));
        let internal_traffic = match spec.internal_traffic_policy.as_deref() {
            Some("Local") => TrafficPolicy::Local,
            _ => TrafficPolicy::Cluster,
        };
        let entry =
            within_size_limit(Service { addresses, ports, affinity_s, internal_traffic, external }, diagnostics)?;
        Some(ReducedService { entry, health_port })
    }
}

impl ReduceForTables for discovery::EndpointSlice {
    type Reduced = ReducedSlice;

    fn reduce(self, node_name: &str, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<ReducedSlice> {
        if [PROXY_NAME_LABEL, HEADLESS_LABEL].iter().any(|key| label(&self.metadata, key).is_some()) {
            return None;
        }
        let namespace = self.metadata.namespace.as_deref()?;
        let service = format!("{namespace}/{}", label(&self.metadata, SERVICE_NAME_LABEL)?);
        let is_ipv4 = match self.address_type.as_str() {
            "IPv4" => true,
            "IPv6" => false,
            other => {
                diagnostics.push(ObjectDiagnostic::AddressType(printable(other, MAX_QUOTED_BYTES)));
                return Some(ReducedSlice {
                    entry: EndpointSlice { service, ..EndpointSlice::default() },
                    ..ReducedSlice::default()
                });
            }
        };
        // A port without a number is not a target for a Service. A protocol that is not carried is reported for the Service.
        let is_carried = |given: &discovery::EndpointPort| protocol(given.protocol.as_deref()).is_some();
        let ports = self.ports.into_iter().flatten().filter(is_carried);
        let ports = ports.filter_map(|given| port(given.name, given.protocol, given.port?, diagnostics)).collect();
        let mut endpoints = Vec::with_capacity(self.endpoints.len());
        let mut zones: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for given in self.endpoints {
            // The API defines no meaning for addresses after the first.
            let first = given.addresses.first();
            let Some(address) = first.and_then(|text| address(text, |it| it.is_ipv4() == is_ipv4, diagnostics)) else {
                continue;
            };
            let pod = given.target_ref.filter(|target| {
                target.kind.as_deref() == Some("Pod") && target.namespace.as_deref().is_none_or(|own| own == namespace)
            });
            let given_hints = given.hints.unwrap_or_default();
            let hints = hints(&given_hints, node_name);
            for zone in given_hints.for_zones.into_iter().flatten() {
                zones.entry(zone.name).or_default().push(endpoints.len());
            }
            endpoints.push(Endpoint {
                address,
                state: endpoint_state(&given.conditions.unwrap_or_default()),
                is_local: given.node_name.as_deref() == Some(node_name),
                pod: pod.and_then(|target| target.name),
                hints,
            });
        }
        let entry = within_size_limit(EndpointSlice { service, ports, endpoints }, diagnostics)?;
        let is_of_proxies = label(&self.metadata, PROXY_LABEL).is_some();
        Some(ReducedSlice { entry, zones: zones.into_iter().collect(), is_of_proxies })
    }
}

impl ReduceForTables for core_v1::Node {
    type Reduced = ReducedNode;

    fn reduce(self, _: &str, _: &mut Vec<ObjectDiagnostic>) -> Option<ReducedNode> {
        let listed = self.status.and_then(|status| status.addresses).unwrap_or_default();
        let internal = listed.iter().filter(|entry| entry.type_ == "InternalIP").map(|entry| entry.address.as_str());
        let named = self.metadata.annotations.as_ref().and_then(|all| all.get(UNDERLAY_ANNOTATION));
        let chosen = named.and_then(|text| underlay(text.split(',')));
        let invalid_text = named.filter(|_| chosen.is_none()).map(|text| printable(text, MAX_QUOTED_BYTES));
        let underlay = chosen.or_else(|| underlay(internal)).unwrap_or_default();
        let listed = listed.iter().filter(|entry| matches!(entry.type_.as_str(), "InternalIP" | "ExternalIP"));
        let parsed = listed.filter_map(|entry| entry.address.parse::<IpAddr>().ok());
        let usable = parsed.map(|address| Prefix::host(address.to_canonical())).filter(|host| !host.is_reserved());
        let mut taints = self.spec.into_iter().filter_map(|spec| spec.taints).flatten();
        Some(ReducedNode {
            addresses: outermost(usable.take(MAX_NODE_ADDRESSES)),
            underlay,
            bad_underlay: invalid_text,
            zone: label(&self.metadata, ZONE_LABEL).cloned(),
            is_leaving: self.metadata.deletion_timestamp.is_some() || taints.any(|taint| taint.key == DELETION_TAINT),
            is_excluded: label(&self.metadata, EXCLUSION_LABEL).is_some(),
        })
    }
}

/// The first address of each family; `None` if any text is not an address that other hosts could send to.
fn underlay<'a>(texts: impl Iterator<Item = &'a str>) -> Option<Vec<IpAddr>> {
    let parse = |text: &str| text.trim().parse().ok().filter(|address| !Prefix::host(*address).is_reserved());
    let all: Vec<IpAddr> = texts.map(parse).collect::<Option<_>>()?;
    Some([true, false].into_iter().filter_map(|ipv4| all.iter().copied().find(|it| it.is_ipv4() == ipv4)).collect())
}

impl ReduceForTables for ServiceCIDR {
    type Reduced = Vec<Prefix>;

    fn reduce(self, _: &str, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<Vec<Prefix>> {
        let parse = |text: String| {
            parse_ranges(&text)
                .map_err(|why| diagnostics.push(ObjectDiagnostic::Range(printable(&why, MAX_QUOTED_BYTES))))
                .ok()
        };
        Some(self.spec?.cidrs?.into_iter().filter_map(parse).flatten().collect())
    }
}

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a String> {
    metadata.labels.as_ref()?.get(key)
}

fn address(
    text: &str,
    has_right_family: impl Fn(IpAddr) -> bool,
    diagnostics: &mut Vec<ObjectDiagnostic>,
) -> Option<IpAddr> {
    // An IPv4-mapped address would get past the checks for IPv4.
    let parsed = text.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address);
    let diagnostic = match parsed.filter(|address| has_right_family(*address)) {
        Some(address) if Prefix::host(address).is_reserved() => ObjectDiagnostic::Reserved(address),
        Some(address) => return Some(address),
        None => ObjectDiagnostic::Malformed(printable(text, MAX_QUOTED_BYTES)),
    };
    diagnostics.push(diagnostic);
    None
}

fn protocol(name: Option<&str>) -> Option<ServiceProtocol> {
    match name {
        None | Some("" | "TCP") => Some(ServiceProtocol::Tcp),
        Some("UDP") => Some(ServiceProtocol::Udp),
        Some("SCTP") => Some(ServiceProtocol::Sctp),
        Some(_) => None,
    }
}

fn port(
    name: Option<String>,
    protocol_name: Option<String>,
    number: i32,
    diagnostics: &mut Vec<ObjectDiagnostic>,
) -> Option<KubernetesPort> {
    let diagnostic = match (protocol(protocol_name.as_deref()), u16::try_from(number)) {
        (Some(protocol), Ok(port @ 1..)) => {
            return Some(KubernetesPort { name: name.unwrap_or_default(), protocol, port });
        }
        (Some(_), _) => ObjectDiagnostic::PortNumber(number),
        (None, _) => ObjectDiagnostic::Protocol {
            protocol: printable(&protocol_name.unwrap_or_default(), MAX_QUOTED_BYTES),
            port: number,
        },
    };
    diagnostics.push(diagnostic);
    None
}

fn hints(given: &discovery::EndpointHints, node_name: &str) -> TopologyHints {
    let nodes = given.for_nodes.as_ref().filter(|nodes| !nodes.is_empty());
    let zones = given.for_zones.as_ref().filter(|zones| !zones.is_empty());
    let is_named = nodes.map(|nodes| nodes.iter().any(|node| node.name == node_name));
    TopologyHints {
        node: is_named.map(|is_named| if is_named { TopologyHint::Here } else { TopologyHint::Elsewhere }),
        zone: zones.map(|_| TopologyHint::Elsewhere),
    }
}

fn within_size_limit<T: Serialize>(entry: T, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<T> {
    if chunks::json_bytes(&entry) <= chunks::MAX_ENTRY_BYTES {
        return Some(entry);
    }
    diagnostics.insert(0, ObjectDiagnostic::TooLarge);
    None
}
