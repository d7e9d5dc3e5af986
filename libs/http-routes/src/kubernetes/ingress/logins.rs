//! The logins that the annotations of an Ingress stand for, before any Secret or Service is looked up.

use super::verdict::IngressRefusal;
use crate::gateway::{AuthSubrequest, ClientCertificates};
use crate::kubernetes::ObjectKey;
use crate::rule::ForwardAuth;
use crate::values::Field;

#[derive(Debug, Clone, Default)]
pub(crate) struct LoginSettings {
    pub(crate) passwords: Option<BasicAuthSettings>,
    pub(crate) service: Option<AuthUrlService>,
    /// The requirement for all paths of its hosts, also those of other Ingresses.
    pub(crate) clients: Option<ClientCertRequirement>,
    /// Whether an allowed address, a password or the service's permission is enough alone.
    pub(crate) satisfies_any: bool,
    /// The beginnings of the paths that need neither a password nor a permission.
    pub(crate) open_paths: Vec<String>,
}

impl LoginSettings {
    pub(super) fn authenticates(&self) -> bool {
        self.passwords.is_some() || self.service.is_some()
    }

    /// Whether one path of the Ingress needs a password or a permission.
    pub(super) fn protects(&self, path: &str) -> bool {
        self.authenticates() && !self.open_paths.iter().any(|open| path.starts_with(open))
    }

    /// Whether the service has taken its directives from this text of `configuration-snippet`.
    pub(super) fn reads_snippet(&self, text: &str) -> bool {
        self.service.as_ref().is_some_and(|service| service.snippet == text)
    }
}

/// The name of a Secret or a ConfigMap, with or without its namespace.
#[derive(Debug, Clone)]
pub(crate) struct AnnotationRef {
    pub(crate) text: String,
    /// Whether the class gives it. Only then may it lead to another namespace.
    pub(crate) is_of_class: bool,
}

impl AnnotationRef {
    pub(super) fn key(&self, ingress: &ObjectKey) -> Result<ObjectKey, IngressRefusal> {
        let (namespace, name) = self.text.split_once('/').unwrap_or((&ingress.namespace, &self.text));
        if namespace != ingress.namespace && !self.is_of_class {
            return Err(IngressRefusal::ForeignObject(self.text.clone()));
        }
        Ok(ObjectKey::new(namespace, name))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct BasicAuthSettings {
    pub(crate) secret: AnnotationRef,
    pub(crate) format: UserFormat,
    pub(crate) realm: Option<String>,
}

/// The format in which a Secret holds users.
#[derive(Debug, Clone, Copy)]
pub(crate) enum UserFormat {
    /// As the lines of its key `auth`.
    File,
    /// As its keys, each with a hash.
    Map,
}

#[derive(Debug, Clone)]
pub(crate) struct ClientCertRequirement {
    pub(crate) secret: AnnotationRef,
    /// The requirement without the Secret's contents; `None` if one of its annotations is not valid.
    pub(crate) settings: Option<ClientCertificates>,
}

/// The service of `auth-url`.
#[derive(Debug, Clone)]
pub(crate) struct AuthUrlService {
    /// Its host, perhaps with a final dot; `None` for the request's own.
    pub(crate) host: Option<String>,
    pub(crate) port: u16,
    /// Whether it speaks TLS.
    pub(crate) is_secure: bool,
    /// The value of `auth-url-verify`. Its certificate is verified unless that is false.
    pub(crate) verify: Option<bool>,
    /// The path that is asked for.
    pub(crate) path: String,
    /// The value of a rule's `forward_auth`.
    pub(crate) rule: ForwardAuth,
    pub(crate) subrequest: AuthSubrequest,
    /// The `configuration-snippet` whose `auth_request_set` is part of `subrequest`.
    pub(crate) snippet: String,
    /// The ConfigMap with further headers for the service.
    pub(crate) header_map: Option<AnnotationRef>,
}

impl AuthUrlService {
    /// Its host, unless that is the protected one.
    pub(super) fn other_host(&self, protected: &str) -> Option<&str> {
        self.host.as_deref().filter(|host| host.trim_end_matches('.') != protected)
    }

    /// Whether its response fills a header for the backend.
    pub(super) fn sets(&self, header: &Field) -> bool {
        self.rule.copy.contains(header) || self.subrequest.identity.iter().any(|(name, _)| name == header)
    }
}
