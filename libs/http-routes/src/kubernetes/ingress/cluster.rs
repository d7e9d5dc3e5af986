//! The objects of a cluster that the translation of Ingresses looks up.

use std::collections::BTreeSet;

use crate::gateway::Credential;
use crate::kubernetes::service::{PortRef, ServiceError, ServiceSpec};
use crate::kubernetes::{Key, Pool};
use crate::rule::User;

/// The objects that Ingresses refer to. A look-up fails if its object is missing or cannot be used.
pub trait Cluster {
    /// The classes whose Ingresses are served together.
    fn classes(&self) -> BTreeSet<&str>;

    /// The instances behind a TCP port of a Service.
    fn pool(&self, service: &Key, port: &PortRef) -> Result<Pool, ServiceError>;

    /// A Service, if it is known.
    fn service(&self, _service: &Key) -> Option<&ServiceSpec> {
        None
    }

    /// The users in a Secret's password file.
    fn users(&self, secret: &Key) -> Result<Vec<User>, SecretError>;

    /// The authorities in a Secret, in PEM.
    fn authorities(&self, secret: &Key) -> Result<String, SecretError>;

    /// The revocation lists in a Secret, in PEM, if it has any.
    fn revocations(&self, _secret: &Key) -> Result<Option<String>, SecretError> {
        Ok(None)
    }

    /// The users that are the keys of a Secret.
    fn user_map(&self, secret: &Key) -> Result<Vec<User>, SecretError> {
        Err(SecretError::NoUserMap(secret.clone()))
    }

    /// The headers in a ConfigMap.
    fn header_map(&self, config_map: &Key) -> Result<Vec<(String, String)>, SecretError> {
        Err(SecretError::NoHeaderMap(config_map.clone()))
    }

    /// The certificate and the key in a Secret.
    fn certificate(&mut self, secret: &Key) -> Result<Credential, SecretError>;

    /// Whether a Secret exists, but has no private key.
    fn lacks_key(&self, secret: &Key) -> bool;

    /// The certificate for hosts that have none.
    fn fallback_certificate(&self) -> Credential;
}

/// The reason why a Secret, or a ConfigMap with authorities, cannot be used. No message quotes its data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SecretError {
    #[error("the {kind} {object} does not exist, or has no {field}")]
    Missing { kind: &'static str, object: Key, field: &'static str },
    #[error("{field} of the Secret {secret} is not text")]
    NotText { secret: Key, field: &'static str },
    #[error("{field} of the {kind} {object}: {why}")]
    Invalid { kind: &'static str, object: Key, field: &'static str, why: &'static str },
    #[error("the Secret {0} has no PEM certificate and key")]
    NotPem(Key),
    #[error("the Secret {0} does not exist, or has a value that is not a hash of bcrypt, apr1, SHA-1 or SHA-2")]
    NoUserMap(Key),
    #[error("the ConfigMap {0} does not exist, or is not a list of headers within 2 KiB")]
    NoHeaderMap(Key),
    #[error("the key of the Secret {secret} does not match its certificate, or is of an unsupported type: {why}")]
    UnusableKey { secret: Key, why: String },
}
