//! The size and placement of one set of proxies, and the kind of their Service.
//!
//! The chart's values give one shape for all proxies. A class or a Gateway overrides parts of it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::Prefix;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Labels or annotations.
pub(super) type StringMap = BTreeMap<String, String>;

/// A field is `None` if nothing sets it. Parts of a pod's `spec` are passed on as they are, for the API server to check.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct WorkloadShape {
    pub(super) replicas: Option<u32>,
    pub(super) resources: Option<Value>,
    pub(super) node_selector: Option<StringMap>,
    pub(super) tolerations: Option<Vec<Value>>,
    pub(super) priority_class_name: Option<String>,
    pub(super) shutdown_delay_seconds: Option<u16>,
    pub(super) host_ports: WebPorts,
    pub(super) service: ServiceShape,
}

impl WorkloadShape {
    /// Fills in what this shape does not set. Ports and addresses cannot be shared, so they are not inherited.
    pub(super) fn or(self, general: &Self) -> Self {
        let general = general.clone();
        Self {
            replicas: self.replicas.or(general.replicas),
            resources: self.resources.or(general.resources),
            node_selector: self.node_selector.or(general.node_selector),
            tolerations: self.tolerations.or(general.tolerations),
            priority_class_name: self.priority_class_name.or(general.priority_class_name),
            shutdown_delay_seconds: self.shutdown_delay_seconds.or(general.shutdown_delay_seconds),
            host_ports: self.host_ports,
            service: self.service.or(general.service),
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceShape {
    pub(super) r#type: Option<ProxyServiceType>,
    pub(super) external_traffic_policy: Option<ExternalTrafficPolicy>,
    pub(super) load_balancer_class: Option<String>,
    pub(super) load_balancer_source_ranges: Option<Vec<String>>,
    #[serde(rename = "loadBalancerIP")]
    pub(super) load_balancer_ip: String,
    #[serde(rename = "externalIPs")]
    pub(super) external_ips: Vec<String>,
    pub(super) node_ports: WebPorts,
    pub(super) annotations: StringMap,
    pub(super) labels: StringMap,
}

impl ServiceShape {
    pub(super) fn service_type(&self) -> ProxyServiceType {
        self.r#type.unwrap_or(ProxyServiceType::LoadBalancer)
    }

    pub(super) fn class(&self) -> Option<&str> {
        self.load_balancer_class.as_deref().filter(|class| !class.is_empty())
    }

    pub(super) fn source_ranges(&self) -> &[String] {
        self.load_balancer_source_ranges.as_deref().unwrap_or_default()
    }

    pub(super) fn check(&self) -> Result<(), ServiceShapeError> {
        if let Some(range) = self.source_ranges().iter().find(|range| range.parse::<Prefix>().is_err()) {
            return Err(ServiceShapeError::Range(range.clone()));
        }

        let mut addresses = self.external_ips.iter().chain([&self.load_balancer_ip]);
        if let Some(address) = addresses.find(|address| !address.is_empty() && address.parse::<IpAddr>().is_err()) {
            return Err(ServiceShapeError::Address(address.clone()));
        }

        match self.service_type() {
            ProxyServiceType::NodePort if !self.source_ranges().is_empty() => {
                Err(ServiceShapeError::RangesWithoutBalancer)
            }
            ProxyServiceType::ClusterIp if !self.node_ports.is_empty() => Err(ServiceShapeError::NodePortsOfClusterIp),
            _ => Ok(()),
        }
    }

    fn or(self, general: Self) -> Self {
        Self {
            r#type: self.r#type.or(general.r#type),
            external_traffic_policy: self.external_traffic_policy.or(general.external_traffic_policy),
            load_balancer_class: self.load_balancer_class.or(general.load_balancer_class),
            load_balancer_source_ranges: self.load_balancer_source_ranges.or(general.load_balancer_source_ranges),
            annotations: general.annotations.into_iter().chain(self.annotations).collect(),
            labels: general.labels.into_iter().chain(self.labels).collect(),
            ..self
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ServiceShapeError {
    #[error("{0:?} in loadBalancerSourceRanges is not a prefix without host bits, such as 192.0.2.0/24")]
    Range(String),
    #[error("{0:?} is not an IP address")]
    Address(String),
    #[error("loadBalancerSourceRanges would not protect a Service of the type NodePort")]
    RangesWithoutBalancer,
    #[error("a Service of the type ClusterIP has no nodePorts")]
    NodePortsOfClusterIp,
}

/// The type of a Service. Each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum ProxyServiceType {
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    NodePort,
    LoadBalancer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ExternalTrafficPolicy {
    Local,
    Cluster,
}

/// The ports of a node that lead to the two listeners of a class.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
pub(super) struct WebPorts {
    http: Option<u16>,
    https: Option<u16>,
}

impl WebPorts {
    pub(super) fn leading_to(self, listener_port: u16) -> Option<u16> {
        match listener_port {
            80 => self.http,
            443 => self.https,
            _ => None,
        }
    }

    pub(super) fn is_empty(self) -> bool {
        self.http.is_none() && self.https.is_none()
    }
}
