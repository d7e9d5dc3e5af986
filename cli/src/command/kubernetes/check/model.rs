//! The inputs and results of the checks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_routes::kubernetes::ingress::IngressSpec;
use overlay_routes::kubernetes::service::ServiceSpec;
use overlay_routes::kubernetes::{ObjectKey, lenient};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::api::{
    ConfigMap, EndpointSlice, Ingress, IngressClass, NetworkPolicy, Node, Object, PodSpec, Service, ServiceCidr,
    WebhookConfiguration, Workload,
};
use super::named::NamedObjects;
use crate::command::kubernetes::objects::{DAEMON_SET, NAMESPACE, items};

/// An object or a list, `null` if there is none, or why it could not be read.
pub(super) type KubectlAnswer = Result<Value, String>;

/// The answers of the cluster, as `kubectl` has printed them.
#[derive(Debug, Clone)]
pub(super) struct ClusterAnswers {
    pub(super) nodes: Vec<Value>,
    pub(super) daemon_sets: KubectlAnswer,
    /// The ConfigMap `kube-proxy`.
    pub(super) kube_proxy: KubectlAnswer,
    pub(super) network_policies: KubectlAnswer,
    pub(super) service_cidrs: KubectlAnswer,
    /// The ConfigMap `kubeadm-config`.
    pub(super) kubeadm: KubectlAnswer,
    /// Our namespace, and its ConfigMaps.
    pub(super) namespace: KubectlAnswer,
    pub(super) config_maps: KubectlAnswer,
    /// The configurations of validating and mutating webhooks.
    pub(super) webhooks: KubectlAnswer,
    /// The EndpointSlice `kubernetes`.
    pub(super) api_servers: KubectlAnswer,
    pub(super) ingresses: KubectlAnswer,
    pub(super) ingress_classes: KubectlAnswer,
    pub(super) deployments: KubectlAnswer,
    pub(super) services: KubectlAnswer,
    /// The Deployment of our controller for Gateways and Ingresses.
    pub(super) gateway_controller: KubectlAnswer,
    /// The addresses of the machine that runs the command, each with the MTU of its interface.
    pub(super) local_mtus: Vec<(IpAddr, u32)>,
}

/// Objects, or why they could not be read. A single object is a list of one, or of none.
pub(super) type ObjectList<T> = Result<Vec<T>, String>;

/// The objects in the [`ClusterAnswers`] of the same names.
#[derive(Debug)]
pub(super) struct ClusterObjects {
    pub(super) nodes: Vec<Node>,
    pub(super) daemon_sets: ObjectList<Workload>,
    pub(super) kube_proxy: ObjectList<ConfigMap>,
    pub(super) network_policies: ObjectList<NetworkPolicy>,
    pub(super) service_cidrs: ObjectList<ServiceCidr>,
    pub(super) kubeadm: ObjectList<ConfigMap>,
    pub(super) namespace: ObjectList<Object>,
    pub(super) config_maps: ObjectList<ConfigMap>,
    pub(super) webhooks: ObjectList<WebhookConfiguration>,
    pub(super) api_servers: ObjectList<EndpointSlice>,
    pub(super) ingresses: ObjectList<Ingress>,
    pub(super) ingress_classes: ObjectList<IngressClass>,
    pub(super) deployments: ObjectList<Workload>,
    pub(super) services: ObjectList<Service>,
    pub(super) gateway_controller: ObjectList<Workload>,
    pub(super) local_mtus: Vec<(IpAddr, u32)>,
    /// The Ingresses and Services as the controller's translation reads them.
    pub(super) ingress_specs: BTreeMap<ObjectKey, IngressSpec>,
    pub(super) service_specs: BTreeMap<ObjectKey, ServiceSpec>,
    pub(super) named: NamedObjects,
}

fn many<T: DeserializeOwned + Default>(answer: &KubectlAnswer) -> ObjectList<T> {
    Ok(items(answer.as_ref()?).iter().map(lenient::read).collect())
}

fn single<T: DeserializeOwned + Default>(answer: &KubectlAnswer) -> ObjectList<T> {
    let object = answer.as_ref()?;
    Ok(object.is_object().then(|| lenient::read(object)).into_iter().collect())
}

fn specs<T: DeserializeOwned + Default>(answer: &KubectlAnswer) -> BTreeMap<ObjectKey, T> {
    many::<Object<T>>(answer).into_iter().flatten().map(|object| (object.key(), object.spec)).collect()
}

/// The objects, or none if they could not be read.
pub(super) fn known<T>(listed: &ObjectList<T>) -> &[T] {
    listed.as_deref().unwrap_or_default()
}

impl ClusterObjects {
    pub(super) fn read(answers: &ClusterAnswers) -> Self {
        Self {
            nodes: answers.nodes.iter().map(lenient::read).collect(),
            daemon_sets: many(&answers.daemon_sets),
            kube_proxy: single(&answers.kube_proxy),
            network_policies: many(&answers.network_policies),
            service_cidrs: many(&answers.service_cidrs),
            kubeadm: single(&answers.kubeadm),
            namespace: single(&answers.namespace),
            config_maps: many(&answers.config_maps),
            webhooks: many(&answers.webhooks),
            api_servers: single(&answers.api_servers),
            ingresses: many(&answers.ingresses),
            ingress_classes: many(&answers.ingress_classes),
            deployments: many(&answers.deployments),
            services: many(&answers.services),
            gateway_controller: single(&answers.gateway_controller),
            local_mtus: answers.local_mtus.clone(),
            ingress_specs: specs(&answers.ingresses),
            service_specs: specs(&answers.services),
            named: NamedObjects::default(),
        }
    }

    /// The nodes that the DaemonSet can run on.
    pub(super) fn linux_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_linux())
    }

    /// The pod of our DaemonSet, if that is installed.
    pub(super) fn own_pod(&self) -> Option<&PodSpec> {
        let set = known(&self.daemon_sets).iter().find(|set| set.key() == ObjectKey::new(NAMESPACE, DAEMON_SET));
        set.map(|set| &set.spec.template.spec)
    }

    /// Whether the chart is installed without its network.
    pub(super) fn has_only_gateway(&self) -> bool {
        !known(&self.gateway_controller).is_empty() && self.daemon_sets.is_ok() && self.own_pod().is_none()
    }

    /// A variable of the agent that is not empty: from the chart's values, or else from `overlay-settings`.
    pub(super) fn setting(&self, key: &str) -> Option<&str> {
        let of_chart = self.own_pod().and_then(|pod| pod.variable(key));
        let settings = known(&self.config_maps).iter().find(|map| map.metadata.name == "overlay-settings");
        let of_map = settings.and_then(|map| map.data.get(key)).map(String::as_str);
        of_chart.into_iter().chain(of_map).map(str::trim).find(|value| !value.is_empty())
    }

    /// Whether one of overlayd's configuration files mentions a key.
    pub(super) fn configures(&self, key: &str) -> bool {
        known(&self.config_maps).iter().flat_map(|map| map.data.values()).any(|file| file.contains(key))
    }
}

/// The advice for a variable that holds ranges.
pub(super) fn how_to_set(key: &str, example: &str) -> String {
    let value = match key {
        "OVERLAY_POD_RANGES" => "pods",
        "OVERLAY_SERVICE_RANGES" => "services",
        "OVERLAY_NODE_PORT_RANGES" => "nodePorts",
        _ => "outsidePool",
    };
    format!(
        "add `--set 'ranges.{value}={{{example}}}'` to `helm install`, or set {key} in the ConfigMap overlay-settings"
    )
}

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CheckSeverity {
    Ok,
    /// The overlay works, but perhaps not as expected.
    Warning,
    /// The overlay would not work.
    Bad,
    /// It could not be checked.
    Skipped,
}

impl CheckSeverity {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Bad => "bad",
            Self::Skipped => "skipped",
        }
    }

    /// A finding that tells the user what to do.
    pub(super) fn because(self, check: &'static str, why: impl Into<String>, next: impl Into<String>) -> CheckFinding {
        CheckFinding { check, status: self, why: why.into(), next: Some(next.into()) }
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct CheckFinding {
    pub(super) check: &'static str,
    pub(super) status: CheckSeverity,
    pub(super) why: String,
    /// The next step; absent when all is well.
    pub(super) next: Option<String>,
}

impl CheckFinding {
    pub(super) fn ok(check: &'static str, why: impl Into<String>) -> Self {
        Self { check, status: CheckSeverity::Ok, why: why.into(), next: None }
    }

    /// For a check whose objects could not be read.
    pub(super) fn unreadable(check: &'static str, why: &str) -> Self {
        CheckSeverity::Skipped.because(check, why, "run the check with an administrator's kubeconfig")
    }
}
