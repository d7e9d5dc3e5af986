//! The objects of a cluster that the translation of Ingresses looks up.

use std::collections::BTreeSet;

use crate::gateway::TlsCredential;
use crate::kubernetes::service::{PortRef, ServiceError, ServiceSpec};
use crate::kubernetes::{ObjectKey, PlannedPool};
use crate::rule::HtpasswdUser;

/// The objects that Ingresses refer to. A look-up fails if its object is missing or cannot be used.
pub trait ClusterLookup {
    /// The classes whose Ingresses are served together.
    fn classes(&self) -> BTreeSet<&str>;

    /// The instances behind a TCP port of a Service.
    fn pool(&self, service: &ObjectKey, port: &PortRef) -> Result<PlannedPool, ServiceError>;

    /// A Service, if it is known.
    fn service(&self, _service: &ObjectKey) -> Option<&ServiceSpec> {
        None
    }

    /// The users in a Secret's password file.
    fn users(&self, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError>;

    /// The authorities in a Secret, in PEM.
    fn authorities(&self, secret: &ObjectKey) -> Result<String, SecretError>;

    /// The revocation lists in a Secret, in PEM, if it has any.
    fn revocations(&self, _secret: &ObjectKey) -> Result<Option<String>, SecretError> {
        Ok(None)
    }

    /// The users that are the keys of a Secret.
    fn user_map(&self, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError> {
        Err(SecretError::NoUserMap(secret.clone()))
    }

    /// The headers in a ConfigMap.
    fn header_map(&self, config_map: &ObjectKey) -> Result<Vec<(String, String)>, SecretError> {
        Err(SecretError::NoHeaderMap(config_map.clone()))
    }

    /// The certificate and the key in a Secret.
    fn certificate(&mut self, secret: &ObjectKey) -> Result<TlsCredential, SecretError>;

    /// Whether a Secret exists, but has no private key.
    fn lacks_key(&self, secret: &ObjectKey) -> bool;

    /// The certificate for hosts that have none.
    fn fallback_certificate(&self) -> TlsCredential;
}

/// The reason why a Secret, or a ConfigMap with authorities, cannot be used. No message quotes its data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SecretError {
    #[error("the {kind} {object} does not exist, or has no {field}")]
    Missing { kind: &'static str, object: ObjectKey, field: &'static str },
    #[error("{field} of the Secret {secret} is not text")]
    NotText { secret: ObjectKey, field: &'static str },
    #[error("{field} of the {kind} {object}: {why}")]
    Invalid { kind: &'static str, object: ObjectKey, field: &'static str, why: &'static str },
    #[error("the Secret {0} has no PEM certificate and key")]
    NotPem(ObjectKey),
    #[error("the Secret {0} does not exist, or has a value that is not a hash of bcrypt, apr1, SHA-1 or SHA-2")]
    NoUserMap(ObjectKey),
    #[error("the ConfigMap {0} does not exist, or is not a list of headers within 2 KiB")]
    NoHeaderMap(ObjectKey),
    #[error("the key of the Secret {secret} does not match its certificate, or is of an unsupported type: {why}")]
    UnusableKey { secret: ObjectKey, why: String },
}
