//! The Deployment, Service, ServiceAccount and PodDisruptionBudget of one set of proxies.
//!
//! Each carries a hash of what was applied, and is applied again only when that changes. Those of a Gateway are deleted with it. Those of
//! a class have no owner, so that they and their address outlast the chart.

mod deployment;
mod manifest;
mod service;

use overlay_routes::kubernetes::ObjectKey;
use serde_json::{Value, json};

pub(super) use self::deployment::ControllerEndpoint;
use self::deployment::ProxyDeployment;
pub(super) use self::manifest::{APPLIED, WorkloadManifest};
use super::addresses::HOST_PORTS;
use super::classes::CLASS_ANNOTATION;
use super::kind::{Kind, PROXY_LABEL};
use super::object::{Gateway, KubeMetadata};
use super::objects::Objects;
use super::outcome::ProxyGroup;
use super::proxy_names::label_value;
pub(super) use super::proxy_names::{hash, name_for};
use super::settings::GatewaySettings;
use super::shape::{StringMap, WorkloadShape};

/// The kinds of the objects, in the order in which they are made.
pub(super) const KINDS: [Kind; 4] = [Kind::ServiceAccount, Kind::Service, Kind::Deployment, Kind::DisruptionBudget];
/// The labels that the Gateway API asks for on generated objects (GEP-1762).
const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
const CLASS_LABEL: &str = "gateway.networking.k8s.io/gateway-class-name";

/// The inputs for the objects of one set of proxies.
pub(super) struct ProxyWorkload<'a> {
    objects: &'a Objects,
    key: &'a ObjectKey,
    proxies: &'a ProxyGroup,
    shape: &'a WorkloadShape,
    /// `None` for the proxies of a class.
    gateway: Option<&'a Gateway>,
    settings: &'a GatewaySettings,
    controller: ControllerEndpoint<'a>,
}

impl<'a> ProxyWorkload<'a> {
    /// Returns `None` if the Gateway is gone or its parameters are invalid. The objects then stay as they are.
    pub(super) fn new(
        objects: &'a Objects,
        key: &'a ObjectKey,
        proxies: &'a ProxyGroup,
        settings: &'a GatewaySettings,
        controller: ControllerEndpoint<'a>,
    ) -> Option<Self> {
        let gateway = match proxies.owner.kind {
            Kind::Gateway => Some(objects.gateways.get(&proxies.owner.key)?),
            _ => None,
        };
        Some(Self { objects, key, proxies, shape: proxies.shape.as_ref().ok()?, gateway, settings, controller })
    }

    /// The object of one of the [`KINDS`]; `None` if there should be none.
    pub(super) fn manifest(&self, kind: Kind) -> Option<WorkloadManifest> {
        let Self { proxies, shape, settings, controller, .. } = *self;
        let selector = &json!({ PROXY_LABEL: self.key.name });
        let mut object =
            json!({ "apiVersion": kind.api_version("v1"), "kind": kind.name(), "metadata": self.metadata(kind) });

        let defaults = match kind {
            Kind::Service => {
                object["spec"] = service::spec(&shape.service, selector, &proxies.ports);
                service::defaults(&shape.service)
            }
            Kind::Deployment => {
                let deployment =
                    ProxyDeployment { name: &self.key.name, selector, proxies, shape, settings, controller };
                let pod_metadata = json!({ "labels": self.labels(kind), "annotations": self.annotations(kind) });
                object["spec"] = deployment.spec(self.objects, pod_metadata);
                deployment.defaults()
            }
            Kind::DisruptionBudget if self.has_foreign_budget() => return None,
            // The pods have nowhere else to go, so a budget would only block the drain.
            Kind::DisruptionBudget if self.objects.nodes.iter().count() == 1 => return None,
            Kind::DisruptionBudget => {
                // Unlike `minAvailable`, this suits any number of replicas, and lets a single one be evicted.
                object["spec"] = json!({
                    "selector": { "matchLabels": selector },
                    "maxUnavailable": 1,
                    "unhealthyPodEvictionPolicy": "AlwaysAllow",
                });
                vec!["spec"]
            }
            _ => {
                object["automountServiceAccountToken"] = false.into();
                Vec::new()
            }
        };
        Some(WorkloadManifest::new(object, defaults))
    }

    fn metadata(&self, kind: Kind) -> Value {
        let mut metadata = json!({
            "name": self.key.name,
            "namespace": self.key.namespace,
            "labels": self.labels(kind),
            "annotations": self.annotations(kind),
        });
        if let Some(gateway) = self.gateway {
            metadata["ownerReferences"] = json!([owner_reference(&gateway.meta)]);
        }
        metadata
    }

    fn labels(&self, kind: Kind) -> StringMap {
        let mut labels = self.gateway.map(|gateway| gateway.spec.infrastructure.labels.clone()).unwrap_or_default();
        if kind == Kind::Service {
            labels.extend(self.shape.service.labels.clone());
        }

        if let Some(gateway) = self.gateway {
            labels.insert(GATEWAY_LABEL.to_owned(), label_value(&gateway.key().name));
            labels.insert(CLASS_LABEL.to_owned(), label_value(&gateway.spec.gateway_class_name));
        }
        labels.insert(PROXY_LABEL.to_owned(), self.key.name.clone());
        labels.insert("app.kubernetes.io/name".to_owned(), "overlay-proxy".to_owned());
        labels
    }

    fn annotations(&self, kind: Kind) -> StringMap {
        let mut annotations = match self.gateway {
            Some(gateway) => gateway.spec.infrastructure.annotations.clone(),
            None => StringMap::from([(CLASS_ANNOTATION.to_owned(), self.proxies.owner.key.name.clone())]),
        };
        if kind != Kind::Service {
            return annotations;
        }

        // The chart's win over a Gateway's, because they may keep the balancer private.
        annotations.extend(self.shape.service.annotations.clone());
        if !self.proxies.addresses.is_empty() {
            annotations.insert("overlay/addresses".to_owned(), self.proxies.addresses.join(","));
        }
        if !self.shape.host_ports.is_empty() {
            annotations.insert(HOST_PORTS.to_owned(), "true".to_owned());
        }
        annotations
    }

    /// Whether somebody else's budget covers the pods or has their name. Kubernetes evicts no pod that has two.
    fn has_foreign_budget(&self) -> bool {
        let pod_labels = self.labels(Kind::Deployment);
        let mut budgets = self.objects.disruption_budgets.in_namespace(&self.key.namespace);
        budgets.any(|budget| {
            if budget.key() == self.key {
                return !budget.meta.is_of_proxies();
            }
            matches!(crate::edge::selector(&budget.spec.selector), Ok(Some(selector)) if selector.matches(&pod_labels))
        })
    }
}

fn owner_reference(owner: &KubeMetadata) -> Value {
    json!({
        "apiVersion": owner.kind.api_version("v1"),
        "kind": owner.kind.name(),
        "name": owner.key.name,
        "uid": owner.uid,
        "controller": true,
    })
}
