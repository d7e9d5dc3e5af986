//! Runs the controller's own translation on the objects that this command has read.
//!
//! A Service or a Secret that cannot be read is assumed to be usable. No message quotes a Secret's data.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_routes::gateway::{self, TlsCredential};
use overlay_routes::kubernetes::ingress::{
    self, ClassSettings, ClusterLookup, IngressCache, IngressObject, IngressVerdict, SecretError,
};
use overlay_routes::kubernetes::service::{AllowedDomains, PortRef, ServiceError, ServiceSpec, TransportProtocol};
use overlay_routes::kubernetes::{InstanceSource, ObjectKey, PlannedPool, lenient, maps};
use overlay_routes::password::{self, HtpasswdUser};
use overlay_routes::pem::key_pair::{self, PairError};
use serde::Deserialize as _;
use serde_json::Value;

use super::installed::{InstalledGateway, MAIN_CLASS};
use super::origins::IngressPlacement;
use crate::command::kubernetes::check::model::ClusterObjects;
use crate::command::kubernetes::check::named::{NamedKind, NamedObjects, NamedReference};
use crate::command::kubernetes::objects::text;

/// The chart's default for the overlay's domain.
const DEFAULT_DOMAIN: &str = "overlay.internal";

/// The result of translating the Ingresses of one class.
#[derive(Default)]
pub(super) struct IngressDryRun {
    pub(super) verdicts: BTreeMap<ObjectKey, IngressVerdict>,
    /// The names that backends lead to, and that `gateway.externalNames` does not allow.
    pub(super) forbidden_names: BTreeSet<String>,
    /// The Secrets and ConfigMaps that could not be read, each with the cause.
    pub(super) unread: BTreeMap<NamedReference, String>,
    /// The reason why the controller would not start with the class's values.
    pub(super) settings_error: Option<String>,
}

/// Translates Ingresses as members of one class. `settings` is the chart's value `gateway`.
pub(super) fn translate(
    inputs: &ClusterObjects,
    installed: &InstalledGateway<'_>,
    settings: &Value,
    class: &str,
    members: &[&IngressPlacement<'_>],
) -> IngressDryRun {
    let mut domains = AllowedDomains::deserialize(settings).unwrap_or_default();
    if domains.overlay_domain.is_empty() {
        domains.overlay_domain = DEFAULT_DOMAIN.to_owned();
    }
    let mut cluster = ListedCluster {
        services: inputs.services.is_ok().then_some(&inputs.service_specs),
        named: &inputs.named,
        domains,
        classes: if class == MAIN_CLASS { installed.shared_classes.clone() } else { BTreeSet::new() },
        dry_run: RefCell::default(),
    };

    let class_settings = class_settings(&settings["classes"][class]);
    let settings_error = class_settings.as_ref().err().cloned();
    let objects: Vec<_> = members.iter().filter_map(|member| object_of(member, inputs)).collect();
    let translation =
        ingress::translate(&objects, &class_settings.unwrap_or_default(), &mut cluster, &mut IngressCache::default());
    IngressDryRun { verdicts: translation.verdicts, settings_error, ..cluster.dry_run.into_inner() }
}

fn class_settings(values: &Value) -> Result<ClassSettings, String> {
    if values.is_null() {
        return Ok(ClassSettings::default());
    }

    let settings = ClassSettings::deserialize(values).map_err(|error| error.to_string())?;
    settings.validate().map_err(|error| error.to_string())?;
    Ok(settings)
}

fn object_of<'a>(placement: &IngressPlacement<'a>, inputs: &'a ClusterObjects) -> Option<IngressObject<'a>> {
    let ingress = placement.ingress;
    let (key, spec) = inputs.ingress_specs.get_key_value(&ingress.key())?;
    Some(IngressObject {
        key,
        created: &ingress.metadata.creation_timestamp,
        annotations: &ingress.metadata.annotations,
        spec,
        was_served: placement.has_moved && ingress.status.addresses().next().is_some(),
    })
}

struct ListedCluster<'a> {
    /// `None` if they could not be read.
    services: Option<&'a BTreeMap<ObjectKey, ServiceSpec>>,
    named: &'a NamedObjects,
    domains: AllowedDomains,
    classes: BTreeSet<&'a str>,
    dry_run: RefCell<IngressDryRun>,
}

impl ListedCluster<'_> {
    /// The data of an object; `None` if it cannot be read.
    fn data(&self, kind: NamedKind, key: &ObjectKey) -> Option<&Value> {
        let data = self.named.data(kind, key);
        if let Err(why) = data {
            self.dry_run.borrow_mut().unread.insert(NamedReference { kind, key: key.clone() }, why.to_owned());
        }
        data.ok()
    }

    fn secret(&self, secret: &ObjectKey) -> Option<&Value> {
        self.data(NamedKind::Secret, secret)
    }
}

impl ClusterLookup for ListedCluster<'_> {
    fn classes(&self) -> BTreeSet<&str> {
        self.classes.clone()
    }

    fn pool(&self, key: &ObjectKey, port: &PortRef) -> Result<PlannedPool, ServiceError> {
        let Some(services) = &self.services else {
            return Ok(PlannedPool {
                key: key.to_string(),
                source: InstanceSource::Service(key.clone(), String::new()),
            });
        };

        let service = services.get(key).ok_or_else(|| ServiceError::NotFound(key.clone()))?;
        let resolved = service.resolve(key, port, TransportProtocol::Tcp, &self.domains);
        if let Err(ServiceError::ForbiddenName { name, .. }) = &resolved {
            self.dry_run.borrow_mut().forbidden_names.insert(name.clone());
        }
        Ok(resolved?.pool)
    }

    fn service(&self, key: &ObjectKey) -> Option<&ServiceSpec> {
        self.services?.get(key)
    }

    fn users(&self, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError> {
        let Some(data) = self.secret(secret) else { return Ok(Vec::new()) };

        password::parse_file(&decode(secret, data, "auth")?).map_err(|fault| invalid(secret, "auth", fault.why))
    }

    fn authorities(&self, secret: &ObjectKey) -> Result<String, SecretError> {
        let Some(data) = self.secret(secret) else { return Ok(String::new()) };

        let pem = decode(secret, data, "ca.crt")?;
        gateway::authorities(&pem).map_err(|why| invalid(secret, "ca.crt", why))?;
        Ok(pem)
    }

    fn revocations(&self, secret: &ObjectKey) -> Result<Option<String>, SecretError> {
        let Some(data) = self.secret(secret).filter(|data| !text(&data["ca.crl"]).is_empty()) else { return Ok(None) };

        let pem = decode(secret, data, "ca.crl")?;
        gateway::revocation_lists(&pem).map_err(|why| invalid(secret, "ca.crl", why))?;
        Ok(Some(pem))
    }

    fn user_map(&self, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError> {
        let Some(data) = self.secret(secret) else { return Ok(Vec::new()) };

        maps::users(&lenient::read(data)).ok_or_else(|| SecretError::NoUserMap(secret.clone()))
    }

    fn header_map(&self, config_map: &ObjectKey) -> Result<Vec<(String, String)>, SecretError> {
        let Some(data) = self.data(NamedKind::ConfigMap, config_map) else { return Ok(Vec::new()) };

        maps::headers(&lenient::read(data)).ok_or_else(|| SecretError::NoHeaderMap(config_map.clone()))
    }

    fn certificate(&mut self, secret: &ObjectKey) -> Result<TlsCredential, SecretError> {
        let Some(data) = self.secret(secret) else { return Ok(TlsCredential::default()) };

        let chain = decode(secret, data, "tls.crt")?;
        match key_pair::compare(&chain, &decode(secret, data, "tls.key")?) {
            Ok(()) => Ok(TlsCredential { origin: secret.to_string(), chain, ..TlsCredential::default() }),
            Err(PairError::NotPem) => Err(SecretError::NotPem(secret.clone())),
            Err(error) => Err(SecretError::UnusableKey { secret: secret.clone(), why: error.to_string() }),
        }
    }

    fn lacks_key(&self, secret: &ObjectKey) -> bool {
        self.secret(secret).is_some_and(|data| data.is_object() && data["tls.key"].is_null())
    }

    fn fallback_certificate(&self) -> TlsCredential {
        TlsCredential::default()
    }
}

fn decode(secret: &ObjectKey, data: &Value, field: &'static str) -> Result<String, SecretError> {
    let missing = || SecretError::Missing { kind: NamedKind::Secret.name(), object: secret.clone(), field };
    let bytes = STANDARD.decode(data[field].as_str().ok_or_else(missing)?).ok();
    bytes
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .ok_or_else(|| SecretError::NotText { secret: secret.clone(), field })
}

fn invalid(secret: &ObjectKey, field: &'static str, why: &'static str) -> SecretError {
    SecretError::Invalid { kind: NamedKind::Secret.name(), object: secret.clone(), field, why }
}
