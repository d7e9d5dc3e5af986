//! Services, and the resolution of a reference to one of their ports.

use std::fmt;

use serde::Deserialize;

use super::key::ObjectKey;
use super::plan::{InstanceSource, PlannedPool};
use crate::names::is_below;
use crate::rule::UpstreamProtocol;

/// The `spec` of a Service.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceSpec {
    /// Its ports.
    pub ports: Vec<ServicePort>,
    /// Its virtual address; empty or `None` if it has none.
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    /// The addresses outside the cluster that are routed to the nodes for it.
    #[serde(rename = "externalIPs")]
    pub external_ips: Vec<String>,
    /// How it is reached.
    pub r#type: ServiceType,
    external_name: String,
}

/// The `type` of a Service.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub enum ServiceType {
    /// It is reached only at its virtual address.
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    /// It is also reached at ports of the nodes.
    NodePort,
    /// It stands for a name in DNS.
    ExternalName,
    /// A load balancer, or an unknown type.
    #[default]
    #[serde(other)]
    Other,
}

/// One port of a Service.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServicePort {
    /// Its name, which may be empty.
    pub name: String,
    /// Its number.
    pub port: Option<u16>,
    /// The application protocol that it declares.
    pub app_protocol: Option<AppProtocol>,
    protocol: Option<TransportProtocol>,
    /// A number or a name.
    #[serde(default)]
    target_port: serde_json::Value,
}

impl ServicePort {
    /// Its transport protocol.
    #[must_use]
    pub fn transport(&self) -> TransportProtocol {
        self.protocol.unwrap_or(TransportProtocol::Tcp)
    }

    /// Its `targetPort`; `None` if that is a name.
    #[must_use]
    pub fn target_number(&self) -> Option<u16> {
        match &self.target_port {
            serde_json::Value::String(_) => None,
            given => {
                given.as_u64().and_then(|number| number.try_into().ok()).filter(|number| *number > 0).or(self.port)
            }
        }
    }

    fn is_named_by(&self, reference: &PortRef) -> bool {
        match reference {
            PortRef::Number(number) => self.port == Some(*number),
            PortRef::Name(name) => self.name == *name,
            PortRef::Target(target) => match &**target {
                PortRef::Number(number) => self.target_port == *number,
                PortRef::Name(name) => self.target_port == *name,
                _ => false,
            },
            PortRef::Missing => false,
        }
    }
}

/// The `appProtocol` of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum AppProtocol {
    /// HTTP/1.1 without TLS.
    #[serde(rename = "http", alias = "kubernetes.io/ws")]
    Http1,
    /// HTTP/2 without TLS.
    #[serde(rename = "http2", alias = "grpc", alias = "kubernetes.io/h2c")]
    Http2,
    /// Anything else.
    #[serde(other)]
    Other,
}

/// The `protocol` of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TransportProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// One that the proxy does not carry.
    #[serde(other)]
    Other,
}

impl fmt::Display for TransportProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Other => "other",
        })
    }
}

/// A reference to a port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortRef {
    /// By its number.
    Number(u16),
    /// By its name.
    Name(String),
    /// By the number or the name in its `targetPort`, which ingress-nginx accepts.
    Target(Box<PortRef>),
    /// Not at all.
    Missing,
}

impl fmt::Display for PortRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Name(name) => write!(f, "{name:?}"),
            Self::Target(port) => write!(f, "{port}"),
            Self::Missing => f.write_str("null"),
        }
    }
}

/// The controller's settings that say where a Service of the type ExternalName may lead.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AllowedDomains {
    /// The domains that the administrator has allowed, or `*`.
    pub external_names: Vec<String>,
    /// The overlay's own domain, which is always allowed.
    pub overlay_domain: String,
}

impl AllowedDomains {
    fn allow(&self, name: &str) -> bool {
        let mut domains = self.external_names.iter().chain([&self.overlay_domain]);
        domains.any(|domain| domain == "*" || domain == name || is_below(name, domain))
    }
}

/// A port that a reference leads to.
#[derive(Debug)]
pub struct ResolvedPort {
    /// Its instances.
    pub pool: PlannedPool,
    /// The version of HTTP that it declares.
    pub protocol: UpstreamProtocol,
}

/// The reason why a reference to a Service leads nowhere.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ServiceError {
    #[error("the Service {0} does not exist")]
    NotFound(ObjectKey),
    #[error("the Service {service} has no {transport} port {port}")]
    NoSuchPort { service: ObjectKey, transport: TransportProtocol, port: PortRef },
    #[error("the Service {service} leads to {name}, which the chart's gateway.externalNames does not allow")]
    ForbiddenName { service: ObjectKey, name: String },
}

impl ServiceSpec {
    /// Whether it has a ClusterIP. The nodes know nothing of other Services.
    #[must_use]
    pub fn has_cluster_ip(&self) -> bool {
        !matches!(self.cluster_ip.as_str(), "" | "None")
    }

    /// Resolves a port of this Service, whose name is `key`.
    ///
    /// # Errors
    /// When it has no such port, or leads to a name that is not allowed.
    pub fn resolve(
        &self,
        key: &ObjectKey,
        port: &PortRef,
        transport: TransportProtocol,
        domains: &AllowedDomains,
    ) -> Result<ResolvedPort, ServiceError> {
        let no_such_port = || ServiceError::NoSuchPort { service: key.clone(), transport, port: port.clone() };
        let declared = self.find_port(port, transport);
        let number = match port {
            PortRef::Number(number) => *number,
            _ => declared.and_then(|declared| declared.port).ok_or_else(no_such_port)?,
        };

        // A Service of the type ExternalName need not declare its ports.
        let source = if self.r#type == ServiceType::ExternalName {
            let name = self.external_name.trim_end_matches('.').to_owned();
            if !domains.allow(&name) {
                return Err(ServiceError::ForbiddenName { service: key.clone(), name });
            }
            InstanceSource::Name(name, number)
        } else {
            InstanceSource::Service(key.clone(), declared.ok_or_else(no_such_port)?.name.clone())
        };

        let suffix = if transport == TransportProtocol::Udp { "/udp" } else { "" };
        let protocol = match declared.and_then(|declared| declared.app_protocol) {
            Some(AppProtocol::Http2) => UpstreamProtocol::Http2,
            _ => UpstreamProtocol::Http1,
        };
        Ok(ResolvedPort { pool: PlannedPool { key: format!("{key}:{number}{suffix}"), source }, protocol })
    }

    /// Leads the pool of an ExternalName to the `targetPort`. Kubernetes ignores that for such a Service, but ingress-nginx does not.
    pub(super) fn follow_target_port(&self, key: &ObjectKey, port: &PortRef, pool: PlannedPool) -> PlannedPool {
        let target = self.find_port(port, TransportProtocol::Tcp).and_then(ServicePort::target_number);
        match (&pool.source, target) {
            (InstanceSource::Name(name, _), Some(target)) => {
                PlannedPool { key: format!("{key}:{target}"), source: InstanceSource::Name(name.clone(), target) }
            }
            _ => pool,
        }
    }

    /// Whether ingress-nginx finds another port for the backend of an Ingress, or none.
    pub(super) fn has_other_port_in_nginx(&self, port: &PortRef) -> bool {
        let as_target = PortRef::Target(port.clone().into());
        let Some(ours) =
            self.find_port(port, TransportProtocol::Tcp).or_else(|| self.find_port(&as_target, TransportProtocol::Tcp))
        else {
            return false;
        };

        // It takes the first port that fits in any way, whatever its protocol.
        if self.r#type != ServiceType::ExternalName {
            let theirs = self.ports.iter().find(|it| it.is_named_by(port) || it.is_named_by(&as_target));
            return theirs.is_some_and(|theirs| theirs.target_port != ours.target_port);
        }
        // No pod gives a named `targetPort` its number. ingress-nginx then falls back on `port` only if that is named too.
        ours.target_number().is_none() && !matches!(port, PortRef::Name(name) if *name == ours.name)
    }

    fn find_port(&self, reference: &PortRef, transport: TransportProtocol) -> Option<&ServicePort> {
        self.ports.iter().find(|port| port.transport() == transport && port.is_named_by(reference))
    }
}
