//! The fields of an Ingress that the translation reads.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Deserialize;

use super::path::{IngressPath, PathKind};
use crate::claims::SHARE_ANNOTATION;
use crate::gateway::ANY_HOST;
use crate::kubernetes::ObjectKey;
use crate::kubernetes::service::PortRef;

/// The annotation that names the class if the `spec` does not.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The annotations of an object.
pub type Annotations = BTreeMap<String, String>;

/// An Ingress of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct IngressObject<'a> {
    /// Its namespace and name.
    pub key: &'a ObjectKey,
    /// Its `creationTimestamp`.
    pub created: &'a str,
    /// Its annotations.
    pub annotations: &'a Annotations,
    /// Its `spec`.
    pub spec: &'a IngressSpec,
    /// Whether it was served before the controller started, in which case it keeps its hosts.
    pub was_served: bool,
}

impl<'a> IngressObject<'a> {
    /// The class that it names.
    #[must_use]
    pub fn class(&self) -> Option<&'a str> {
        self.spec.ingress_class_name.as_ref().or(self.annotations.get(CLASS_ANNOTATION)).map(String::as_str)
    }

    /// Its place in the order in which ingress-nginx reads Ingresses: by age, and then by name from Z to A.
    pub(super) fn order_in_nginx(&self) -> (&'a str, Reverse<String>) {
        (self.created, Reverse(self.key.to_string()))
    }

    /// The namespaces with which it shares its hosts.
    pub(super) fn shared_with(&self) -> Option<&'a str> {
        self.annotations.get(SHARE_ANNOTATION).map(String::as_str)
    }
}

/// The `spec` of an Ingress.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IngressSpec {
    ingress_class_name: Option<String>,
    default_backend: Option<IngressBackend>,
    rules: Vec<HostRule>,
    pub(crate) tls: Vec<IngressTls>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct IngressTls {
    pub(crate) secret_name: String,
    pub(crate) hosts: Vec<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct HostRule {
    host: String,
    http: HttpPaths,
}

#[derive(Debug, PartialEq, Deserialize)]
struct HttpPaths {
    paths: Vec<HttpPath>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct HttpPath {
    path: String,
    path_type: PathType,
    backend: IngressBackend,
}

#[derive(Debug, PartialEq, Deserialize)]
enum PathType {
    Exact,
    Prefix,
    #[serde(other)]
    ImplementationSpecific,
}

#[derive(Debug, PartialEq, Deserialize)]
struct IngressBackend {
    service: ServiceBackend,
}

#[derive(Debug, PartialEq, Deserialize)]
struct ServiceBackend {
    name: String,
    port: BackendPort,
}

#[derive(Debug, PartialEq, Deserialize)]
struct BackendPort {
    number: Option<u16>,
    name: Option<String>,
}

impl IngressSpec {
    pub(super) fn has_default_backend(&self) -> bool {
        self.default_backend.is_some()
    }

    /// Whether it has a default backend beside a rule without a host.
    pub(super) fn has_default_beside_catch_all(&self) -> bool {
        self.default_backend.is_some() && self.rules.iter().any(|rule| rule.host.is_empty())
    }

    /// The paths of all hosts. The default backend is the last path of each.
    pub(super) fn paths(&self) -> Vec<IngressPath> {
        let default_path = |host| Some(self.default_backend.as_ref()?.at(host, "/", PathKind::Default));
        if self.rules.is_empty() {
            return Vec::from_iter(default_path(ANY_HOST));
        }

        let mut paths = Vec::new();
        for rule in &self.rules {
            let host = if rule.host.is_empty() { ANY_HOST } else { &rule.host };
            for path in &rule.http.paths {
                let kind = match path.path_type {
                    PathType::Exact => PathKind::Exact,
                    PathType::Prefix => PathKind::Prefix,
                    PathType::ImplementationSpecific => PathKind::Text,
                };
                paths.push(path.backend.at(host, &path.path, kind));
            }
            paths.extend(default_path(host));
            if rule.http.paths.is_empty() && self.default_backend.is_none() && host != ANY_HOST {
                paths.push(IngressPath {
                    host: host.to_owned(),
                    path: "/".to_owned(),
                    kind: PathKind::Host,
                    service: String::new(),
                    port: PortRef::Missing,
                });
            }
        }
        paths
    }
}

impl IngressBackend {
    fn at(&self, host: &str, path: &str, kind: PathKind) -> IngressPath {
        let path = if path.is_empty() { "/" } else { path };
        let port = match &self.service.port {
            BackendPort { number: Some(number), .. } => PortRef::Number(*number),
            BackendPort { name: Some(name), .. } => PortRef::Name(name.clone()),
            _ => PortRef::Missing,
        };
        IngressPath { host: host.to_owned(), path: path.to_owned(), kind, service: self.service.name.clone(), port }
    }
}
