//! References to Secrets and ConfigMaps, and the grants that let references cross namespaces. No message quotes a Secret.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_routes::gateway::{self, TlsCredential};
use overlay_routes::kubernetes::ObjectKey;
use overlay_routes::kubernetes::ingress::SecretError;
use overlay_routes::password::{self, HtpasswdUser};
use overlay_routes::pem;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, InconsistentKeys, RootCertStore};

use crate::admission::tls::provider;
use crate::gateway::kind::Kind;
use crate::gateway::object::KubeMetadata;
use crate::gateway::objects::Objects;
use crate::gateway::outcome::ConditionFault;
use crate::gateway::resources::builtin::DataKey;
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::resources::reference::ObjectRef;

/// Checks that an object may refer to another. Whether that exists is not revealed.
pub(super) fn check_grant(
    objects: &Objects,
    referrer: &KubeMetadata,
    kind: Kind,
    target: &ObjectKey,
) -> Result<(), ConditionFault> {
    let namespace = &referrer.key.namespace;
    if *namespace == target.namespace {
        return Ok(());
    }

    let is_referrer = |from: &ObjectRef| from.is(referrer.kind) && from.namespace.as_ref() == Some(namespace);
    let is_target = |to: &ObjectRef| to.is(kind) && to.name.as_ref().is_none_or(|name| *name == target.name);
    let mut grants = objects.grants.in_namespace(&target.namespace);
    if grants.any(|grant| grant.spec.from.iter().any(is_referrer) && grant.spec.to.iter().any(is_target)) {
        return Ok(());
    }

    let why =
        format!("no ReferenceGrant lets a {} of the namespace {namespace} use the {kind} {target}", referrer.kind);
    Err(ConditionFault::new(ConditionReason::RefNotPermitted, why))
}

/// Checked certificates by their Secrets. Checking a key takes a millisecond, so it is done once.
#[derive(Debug, Default)]
pub(super) struct CertificateCache(BTreeMap<ObjectKey, Result<TlsCredential, SecretError>>);

impl CertificateCache {
    pub(super) fn get(&mut self, objects: &Objects, secret: &ObjectKey) -> Result<TlsCredential, SecretError> {
        self.0.entry(secret.clone()).or_insert_with(|| certificate(objects, secret)).clone()
    }

    /// The certificate that a reference names. `invalid` is the reason if it is permitted, but cannot be used.
    pub(super) fn resolve(
        &mut self,
        objects: &Objects,
        referrer: &KubeMetadata,
        reference: &ObjectRef,
        invalid: ConditionReason,
    ) -> Result<TlsCredential, ConditionFault> {
        let secret = reference.key(&referrer.key.namespace);
        if !reference.is(Kind::Secret) {
            return Err(ConditionFault::new(
                invalid,
                format!("{secret} is not a Secret, and only those can have certificates"),
            ));
        }

        check_grant(objects, referrer, Kind::Secret, &secret)?;
        self.get(objects, &secret).map_err(|error| ConditionFault::new(invalid, error))
    }
}

/// The PEM of the authorities that some references name. `wrong_kind` is the reason for a reference to another kind.
pub(super) fn resolve_authorities(
    objects: &Objects,
    referrer: &KubeMetadata,
    references: &[ObjectRef],
    wrong_kind: ConditionReason,
) -> Result<String, ConditionFault> {
    if references.is_empty() {
        return Err(ConditionFault::new(ConditionReason::InvalidCACertificateRef, "no CA certificate is specified"));
    }

    let mut pems = Vec::new();
    for reference in references {
        let key = reference.key(&referrer.key.namespace);
        let Some(kind @ (Kind::ConfigMap | Kind::Secret)) = reference.kind_or(Kind::ConfigMap) else {
            let why =
                format!("{key} is a {}, and authorities come from a ConfigMap or a Secret", reference.kind_name());
            return Err(ConditionFault::new(wrong_kind, why));
        };

        check_grant(objects, referrer, kind, &key)?;
        pems.push(
            authorities(objects, kind, &key)
                .map_err(|error| ConditionFault::new(ConditionReason::InvalidCACertificateRef, error))?,
        );
    }
    Ok(pems.join("\n"))
}

/// The checked `ca.crt` of a Secret or a ConfigMap.
pub(super) fn authorities(objects: &Objects, kind: Kind, key: &ObjectKey) -> Result<String, SecretError> {
    let pem = data(objects, kind, key, DataKey::Authorities)?;
    gateway::authorities(&pem).map_err(|why| invalid_data(kind, key, DataKey::Authorities, why))?;
    Ok(pem)
}

/// The checked `ca.crl` of a Secret, if it has one.
pub(super) fn revocations(objects: &Objects, secret: &ObjectKey) -> Result<Option<String>, SecretError> {
    if objects.secrets.get(secret).and_then(|object| object.spec.get(DataKey::Revocations)).is_none_or(str::is_empty) {
        return Ok(None);
    }

    let pem = data(objects, Kind::Secret, secret, DataKey::Revocations)?;
    gateway::revocation_lists(&pem).map_err(|why| invalid_data(Kind::Secret, secret, DataKey::Revocations, why))?;
    Ok(Some(pem))
}

/// The users in a Secret's password file. There is at least one.
pub(super) fn users(objects: &Objects, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError> {
    let file = data(objects, Kind::Secret, secret, DataKey::Passwords)?;
    password::parse_file(&file).map_err(|fault| invalid_data(Kind::Secret, secret, DataKey::Passwords, fault.why))
}

/// The certificate and the key of a Secret, checked against each other.
fn certificate(objects: &Objects, secret: &ObjectKey) -> Result<TlsCredential, SecretError> {
    let chain = data(objects, Kind::Secret, secret, DataKey::Certificate)?;
    let key = data(objects, Kind::Secret, secret, DataKey::PrivateKey)?;

    let not_pem = || SecretError::NotPem(secret.clone());
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let leaf = certificates.unwrap_or_default().into_iter().next().ok_or_else(not_pem)?;
    let private_key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| not_pem())?;

    check_pair(leaf, private_key)
        .map_err(|error| SecretError::UnusableKey { secret: secret.clone(), why: error.to_string() })?;
    Ok(TlsCredential { origin: secret.to_string(), chain, key, hosts: None })
}

/// Checks that a key is usable, and belongs to a certificate.
fn check_pair(certificate: CertificateDer<'_>, key: PrivateKeyDer<'static>) -> Result<(), rustls::Error> {
    let load = |key| provider().key_provider.load_private_key(key);
    let completed = pem::with_public_part(&key, &certificate);
    let key = load(key).or_else(|error| load(completed.ok_or(error)?))?;
    let Some(public_key) = key.public_key() else { return Ok(()) };

    // rustls reads a version 1 certificate only as a trust anchor, whose key lacks the outer DER header.
    let mut store = RootCertStore::empty();
    store.add(certificate)?;
    let is_pair = store.roots.iter().any(|anchor| {
        let mut header_lengths = 2..=4;
        header_lengths.any(|length| public_key.get(length..) == Some(&anchor.subject_public_key_info))
    });
    if is_pair { Ok(()) } else { Err(InconsistentKeys::KeyMismatch.into()) }
}

/// One value of a Secret or a ConfigMap.
fn data(objects: &Objects, kind: Kind, key: &ObjectKey, field: DataKey) -> Result<String, SecretError> {
    let store = if kind == Kind::Secret { &objects.secrets } else { &objects.config_maps };
    let Some(value) = store.get(key).and_then(|object| object.spec.get(field)) else {
        return Err(SecretError::Missing { kind: kind.name(), object: key.clone(), field: field.name() });
    };
    if kind != Kind::Secret {
        return Ok(value.to_owned());
    }

    let decoded = STANDARD.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.ok_or_else(|| SecretError::NotText { secret: key.clone(), field: field.name() })
}

fn invalid_data(kind: Kind, key: &ObjectKey, field: DataKey, why: &'static str) -> SecretError {
    SecretError::Invalid { kind: kind.name(), object: key.clone(), field: field.name(), why }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_certificate_passes_only_with_its_own_key() {
        let all = include_str!("../../../../proxy/src/tls/fixtures/certificates.pem");
        let ec_key = include_bytes!("../../../../proxy/src/tls/fixtures/ec.key");
        let rsa_key = include_bytes!("../../../../proxy/src/tls/fixtures/rsa.key");
        let check = |name: &str, key: &[u8]| {
            let (_, pem) = all.split_once(&format!("# {name}\n")).unwrap();
            check_pair(
                CertificateDer::from_pem_slice(pem.as_bytes()).unwrap(),
                PrivateKeyDer::from_pem_slice(key).unwrap(),
            )
        };

        assert_eq!(check("v1-by-ca", ec_key), Ok(()));
        assert_eq!(check("rsa", rsa_key), Ok(()));
        assert_eq!(check("v1-user", ec_key), Err(InconsistentKeys::KeyMismatch.into()));
    }
}
