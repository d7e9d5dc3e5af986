//! The fields of Kubernetes objects that the checks read. One that is missing or of another type reads as empty.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_routes::kubernetes::ObjectKey;
use overlay_wire::Prefix;
use serde::Deserialize;
use serde_json::Value;

/// Labels, annotations, or the data of a ConfigMap.
pub(super) type KeyValues = BTreeMap<String, String>;

pub(super) type Node = Object<NodeSpec, NodeStatus>;
/// A Deployment or a DaemonSet.
pub(super) type Workload = Object<WorkloadSpec>;
pub(super) type Service = Object<ServiceSpec, BalancerStatus>;
pub(super) type Ingress = Object<IngressSpec, BalancerStatus>;
pub(super) type IngressClass = Object<IngressClassSpec>;
pub(super) type NetworkPolicy = Object<NetworkPolicySpec>;
pub(super) type ServiceCidr = Object<ServiceCidrSpec>;

#[derive(Debug, Default, Deserialize)]
pub(super) struct Object<Spec = (), Status = ()> {
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
    pub(super) status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) creation_timestamp: String,
    pub(super) labels: KeyValues,
    pub(super) annotations: KeyValues,
}

impl<Spec, Status> Object<Spec, Status> {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn key(&self) -> ObjectKey {
        ObjectKey::new(&self.metadata.namespace, &self.metadata.name)
    }

    /// `NAMESPACE/NAME`.
    pub(super) fn full_name(&self) -> String {
        self.key().to_string()
    }

    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.get(name).map(String::as_str)
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct NodeSpec {
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
    #[serde(rename = "providerID")]
    provider_id: String,
    pub(super) taints: Vec<Taint>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Taint {
    pub(super) key: String,
    pub(super) effect: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeStatus {
    addresses: Vec<NodeAddress>,
    conditions: Vec<NodeCondition>,
    pub(super) node_info: NodeInfo,
}

#[derive(Debug, Deserialize)]
struct NodeAddress {
    address: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct NodeCondition {
    r#type: String,
    status: String,
    pub(super) reason: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeInfo {
    pub(super) container_runtime_version: String,
    pub(super) kernel_version: String,
    pub(super) kubelet_version: String,
    operating_system: String,
    pub(super) os_image: String,
}

impl Node {
    /// Whether the DaemonSet can run on it.
    pub(super) fn is_linux(&self) -> bool {
        matches!(self.status.node_info.operating_system.as_str(), "linux" | "")
    }

    pub(super) fn pod_cidrs(&self) -> Vec<Prefix> {
        self.spec.pod_cidrs.iter().filter_map(|cidr| cidr.parse().ok()).collect()
    }

    pub(super) fn ip_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.status.addresses.iter().filter_map(|entry| entry.address.parse().ok())
    }

    /// Its cloud, or the distribution that stands in for one.
    pub(super) fn provider(&self) -> Option<&str> {
        self.spec.provider_id.split_once("://").map(|(provider, _)| provider)
    }

    /// A condition, if it is true.
    pub(super) fn true_condition(&self, kind: &str) -> Option<&NodeCondition> {
        self.status.conditions.iter().find(|condition| condition.r#type == kind && condition.status == "True")
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct WorkloadSpec {
    pub(super) replicas: Option<u64>,
    pub(super) template: Object<PodSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSpec {
    pub(super) containers: Vec<Container>,
    volumes: Vec<Volume>,
    pub(super) host_network: bool,
    pub(super) node_selector: KeyValues,
    /// They are copied whole.
    pub(super) tolerations: Vec<Value>,
    pub(super) affinity: Affinity,
}

impl PodSpec {
    /// The value of a variable, in the first container that has it.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        let mut variables = self.containers.iter().flat_map(|container| &container.env);
        variables.find(|variable| variable.name == name)?.value.as_deref()
    }

    pub(super) fn host_paths(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().map(|volume| volume.host_path.path.as_str())
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    host_path: HostPath,
}

#[derive(Debug, Deserialize)]
struct HostPath {
    path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Affinity {
    pub(super) node_affinity: Option<OpaqueObject>,
}

/// An object of which only the presence matters.
#[derive(Debug, Deserialize)]
pub(super) struct OpaqueObject {}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Container {
    pub(super) image: String,
    command: Vec<String>,
    args: Vec<String>,
    pub(super) env: Vec<EnvVar>,
    pub(super) ports: Vec<ContainerPort>,
    pub(super) volume_mounts: Vec<VolumeMount>,
    pub(super) security_context: SecurityContext,
}

impl Container {
    /// Its command with the arguments.
    pub(super) fn command_line(&self) -> impl Iterator<Item = &str> {
        self.command.iter().chain(&self.args).map(String::as_str)
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct EnvVar {
    pub(super) name: String,
    pub(super) value: Option<String>,
    pub(super) value_from: EnvVarSource,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct EnvVarSource {
    pub(super) field_ref: FieldRef,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FieldRef {
    pub(super) field_path: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ContainerPort {
    pub(super) name: String,
    pub(super) container_port: u16,
    pub(super) host_port: Option<u16>,
    #[serde(rename = "hostIP")]
    pub(super) host_ip: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VolumeMount {
    pub(super) mount_path: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct SecurityContext {
    pub(super) privileged: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    r#type: Option<String>,
    pub(super) selector: KeyValues,
    pub(super) ports: Vec<ServicePort>,
    #[serde(rename = "externalIPs")]
    pub(super) external_ips: Vec<String>,
    pub(super) external_traffic_policy: Option<String>,
    pub(super) load_balancer_class: Option<String>,
    #[serde(rename = "loadBalancerIP")]
    pub(super) load_balancer_ip: Option<String>,
    pub(super) load_balancer_source_ranges: Vec<String>,
}

impl ServiceSpec {
    pub(super) fn kind(&self) -> &str {
        self.r#type.as_deref().unwrap_or("ClusterIP")
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServicePort {
    pub(super) port: u16,
    /// A number or a name.
    pub(super) target_port: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BalancerStatus {
    load_balancer: LoadBalancerStatus,
}

#[derive(Debug, Default, Deserialize)]
struct LoadBalancerStatus {
    ingress: Vec<BalancerAddress>,
}

#[derive(Debug, Deserialize)]
struct BalancerAddress {
    ip: Option<String>,
    hostname: Option<String>,
}

impl BalancerStatus {
    /// The addresses and host names.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.load_balancer.ingress.iter().filter_map(|entry| entry.ip.as_deref().or(entry.hostname.as_deref()))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct IngressSpec {
    pub(super) ingress_class_name: Option<String>,
    pub(super) default_backend: Option<OpaqueObject>,
    pub(super) rules: Vec<IngressRule>,
    pub(super) tls: Vec<IngressTls>,
}

#[derive(Debug, Deserialize)]
pub(super) struct IngressRule {
    pub(super) host: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct IngressTls {
    pub(super) secret_name: String,
}

impl Ingress {
    /// The class that it names.
    pub(super) fn class(&self) -> Option<&str> {
        self.spec.ingress_class_name.as_deref().or(self.annotation("kubernetes.io/ingress.class"))
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct IngressClassSpec {
    pub(super) controller: String,
}

impl IngressClass {
    pub(super) fn is_default(&self) -> bool {
        self.annotation("ingressclass.kubernetes.io/is-default-class") == Some("true")
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct NetworkPolicySpec {
    /// The rules, which are only searched for names.
    pub(super) ingress: Value,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct ServiceCidrSpec {
    pub(super) cidrs: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct ConfigMap {
    pub(super) metadata: Metadata,
    pub(super) data: KeyValues,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct EndpointSlice {
    pub(super) endpoints: Vec<Endpoint>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Endpoint {
    pub(super) addresses: Vec<String>,
}

/// The configuration of validating or mutating webhooks.
#[derive(Debug, Default, Deserialize)]
pub(super) struct WebhookConfiguration {
    pub(super) metadata: Metadata,
    pub(super) webhooks: Vec<Webhook>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Webhook {
    pub(super) failure_policy: String,
    pub(super) client_config: WebhookClient,
    pub(super) rules: Vec<WebhookRule>,
    pub(super) namespace_selector: WebhookSelector,
    pub(super) object_selector: WebhookSelector,
}

#[derive(Debug, Deserialize)]
pub(super) struct WebhookClient {
    pub(super) service: Option<OpaqueObject>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WebhookRule {
    pub(super) api_groups: Vec<String>,
    pub(super) resources: Vec<String>,
    pub(super) operations: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WebhookSelector {
    match_labels: KeyValues,
    match_expressions: Vec<SelectorRequirement>,
}

#[derive(Debug, Deserialize)]
struct SelectorRequirement {
    key: String,
    operator: String,
    values: Vec<String>,
}

impl WebhookSelector {
    pub(super) fn selects(&self, labels: &KeyValues) -> bool {
        let meets = |requirement: &SelectorRequirement| {
            let value = labels.get(&requirement.key);
            let is_listed = value.is_some_and(|value| requirement.values.contains(value));
            match requirement.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => value.is_some(),
                _ => value.is_none(),
            }
        };
        has_all(labels, &self.match_labels) && self.match_expressions.iter().all(meets)
    }
}

pub(super) fn has_all(labels: &KeyValues, required: &KeyValues) -> bool {
    required.iter().all(|(key, value)| labels.get(key) == Some(value))
}
