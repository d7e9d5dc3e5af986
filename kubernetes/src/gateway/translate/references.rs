//! References to Secrets and ConfigMaps, and the grants that let them cross namespaces. No message quotes a Secret.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_routes::gateway::{Credential, authorities};
use overlay_routes::rule::User;
use serde_json::Value;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::admission::tls::provider;
use crate::gateway::objects::{Key, Kind, Objects, list, text};
use crate::gateway::outcome::Fault;

/// The kind and the namespace of an object that refers to another.
pub(super) type Referrer<'a> = (Kind, &'a str);

/// Checks that an object may refer to another. Whether that exists is not revealed.
pub(super) fn check_grant(objects: &Objects, (kind, namespace): Referrer<'_>, to: (Kind, &Key)) -> Result<(), Fault> {
    let is_from = |it: &Value| kind.is_named_by(it, kind) && it["namespace"] == namespace;
    let is_to = |it: &Value| to.0.is_named_by(it, to.0) && it["name"].as_str().is_none_or(|name| name == to.1.name);
    let mut grants = objects.in_namespace(Kind::ReferenceGrant, &to.1.namespace);
    if namespace == to.1.namespace
        || grants.any(|it| list(&it.spec["from"]).iter().any(is_from) && list(&it.spec["to"]).iter().any(is_to))
    {
        return Ok(());
    }
    let (from, target) = (kind.name(), format!("{} {}", to.0.name(), to.1));
    Err(Fault::new(
        "RefNotPermitted",
        format!("no ReferenceGrant lets a {from} of the namespace {namespace} use the {target}"),
    ))
}

/// One key of a Secret or a ConfigMap.
pub(super) fn data(objects: &Objects, (kind, key): (Kind, &Key), name: &str) -> Result<String, String> {
    let missing = || format!("the {} {key} does not exist, or has no {name}", kind.name());
    let value = objects.get(kind, key).and_then(|object| object.spec[name].as_str()).ok_or_else(missing)?;
    if kind != Kind::Secret {
        return Ok(value.to_owned());
    }
    let decoded = STANDARD.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.ok_or_else(|| format!("{name} of the Secret {key} is not text"))
}

/// The certificate and the key of a Secret, checked against each other.
pub(super) fn credential(objects: &Objects, secret: &Key) -> Result<Credential, String> {
    let [chain, key] = ["tls.crt", "tls.key"].map(|name| data(objects, (Kind::Secret, secret), name));
    let (chain, key) = (chain?, key?);
    let certificates = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>().ok();
    let pair = certificates.filter(|all| !all.is_empty()).zip(PrivateKeyDer::from_pem_slice(key.as_bytes()).ok());
    let (certificates, parsed) =
        pair.ok_or_else(|| format!("the Secret {secret} has no certificate and key in PEM"))?;
    CertifiedKey::from_der(certificates, parsed, &provider()).map_err(|error| {
        format!("the key of the Secret {secret} does not fit its certificate, or is of a kind that is not supported: {error}")
    })?;
    Ok(Credential { origin: secret.to_string(), chain, key, hosts: None })
}

/// The Secret that a reference to a certificate names, if it may be used. `reason` is that of a reference to another kind.
pub(super) fn secret_of(
    objects: &Objects,
    from: Referrer<'_>,
    reference: &Value,
    reason: &'static str,
) -> Result<Key, Fault> {
    let key = Key::named_by(reference, from.1);
    if !Kind::Secret.is_named_by(reference, Kind::Secret) {
        return Err(Fault::new(reason, format!("{key} is not a Secret, and only those can have certificates")));
    }
    check_grant(objects, from, (Kind::Secret, &key)).map(|()| key)
}

/// The PEM of the authorities that some references name. `reason` is that of a reference to another kind.
pub(super) fn trusted(
    objects: &Objects,
    from: Referrer<'_>,
    references: &Value,
    reason: &'static str,
) -> Result<String, Fault> {
    let one = |reference: &Value| {
        let key = Key::named_by(reference, from.1);
        let kind =
            [Kind::ConfigMap, Kind::Secret].into_iter().find(|kind| kind.is_named_by(reference, Kind::ConfigMap));
        let other =
            || format!("{key} is a {}, and authorities come from a ConfigMap or a Secret", text(&reference["kind"]));
        let kind = kind.ok_or_else(|| Fault::new(reason, other()))?;
        check_grant(objects, from, (kind, &key))?;
        authority(objects, (kind, &key)).map_err(|why| Fault::new("InvalidCACertificateRef", why))
    };
    let all: Vec<String> = list(references).iter().map(one).collect::<Result<_, _>>()?;
    if all.is_empty() {
        Err(Fault::new("InvalidCACertificateRef", "no authority is named"))
    } else {
        Ok(all.join("\n"))
    }
}

/// The checked `ca.crt` of a Secret or a ConfigMap.
pub(super) fn authority(objects: &Objects, (kind, key): (Kind, &Key)) -> Result<String, String> {
    let pem = data(objects, (kind, key), "ca.crt")?;
    authorities(&pem).map_err(|why| format!("ca.crt of the {} {key}: {why}", kind.name()))?;
    Ok(pem)
}

/// The lines of a Secret's password file.
pub(super) fn users(objects: &Objects, secret: &Key) -> Result<Vec<String>, String> {
    let file = data(objects, (Kind::Secret, secret), "auth")?;
    let lines = file.trim_start_matches('\u{feff}').lines().map(str::trim);
    let lines: Vec<String> =
        lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect();
    let fault = lines.iter().find_map(|line| User::try_from(line.clone()).err());
    let fault = fault.or(lines.is_empty().then_some("it has no users"));
    fault.map_or(Ok(lines), |why| Err(format!("auth of the Secret {secret}: {why}")))
}
