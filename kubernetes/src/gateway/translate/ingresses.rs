//! Selects the Ingresses of our classes, and gives their translation in `overlay_routes` the objects that they refer to.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_routes::gateway::TlsCredential;
use overlay_routes::kubernetes::ingress::{self, ClassSettings, ClusterLookup, IngressTranslation, SecretError};
use overlay_routes::kubernetes::service::{PortRef, ServiceError, ServiceSpec, TransportProtocol};
use overlay_routes::kubernetes::{ObjectKey, PlannedPool, maps};
use overlay_routes::rule::HtpasswdUser;

use super::backends::BackendResolver;
use super::pass::TranslationPass;
use super::references::{self, CertificateCache};
use crate::gateway::classes::IngressClasses;
use crate::gateway::kind::{Kind, ObjectId};
use crate::gateway::object::KubeObject;
use crate::gateway::outcome::{ExposedPort, ObjectVerdict, ProxyGroup};
use crate::gateway::resources::builtin::DataKey;

pub(super) fn translate(pass: &mut TranslationPass<'_>) {
    if pass.settings.is_mesh_only {
        return;
    }

    let classes = IngressClasses { objects: pass.objects, settings: pass.settings };
    pass.cache.default_class = classes.default_class(pass.cache.default_class.take());
    pass.outcome.notices = classes.notices();
    for class in classes.with_proxies() {
        translate_class(pass, class, classes.served_with(class));
    }
}

/// Builds the plan of the proxies of `class`, which serve the Ingresses of `class_names`.
fn translate_class(pass: &mut TranslationPass<'_>, class: &str, class_names: BTreeSet<&str>) {
    let name = pass.settings.proxies_of(class);
    let values = pass.settings.classes.get(class);
    let without_values = ClassSettings::default();
    let settings = values.map_or(&without_values, |values| &values.ingresses);

    let default_class = pass.cache.default_class.as_deref();
    let mut ingresses: Vec<_> = pass.objects.ingresses.iter().map(KubeObject::view).collect();
    ingresses.retain(|ingress| ingress.class().or(default_class).is_some_and(|class| class_names.contains(class)));

    let mut cluster = WatchedCluster {
        backends: &pass.backends,
        certificates: &mut pass.cache.certificates,
        fallback: &pass.cache.fallback_certificate,
        class_names,
    };
    let cache = pass.cache.ingresses.entry(name.clone()).or_default();
    let IngressTranslation { plan, verdicts } = ingress::translate(&ingresses, settings, &mut cluster, cache);

    for (key, verdict) in verdicts {
        let verdict = ObjectVerdict::Ingress { proxies: name.clone(), verdict: verdict.into() };
        pass.outcome.verdicts.insert(ObjectId { kind: Kind::Ingress, key }, verdict);
    }

    // A cluster that uses only Gateways pays for no further balancer.
    let is_needed = values.is_some() || !ingresses.is_empty() || pass.objects.deployments.get(&name).is_some();
    let proxies = ProxyGroup {
        owner: ObjectId { kind: Kind::IngressClass, key: ObjectKey::new("", class) },
        ports: if is_needed { plan.listeners.iter().map(ExposedPort::of).collect() } else { BTreeSet::new() },
        addresses: Vec::new(),
        shape: Ok(pass.settings.shape_of(class)),
        plan: Arc::new(plan),
    };
    pass.outcome.proxies.insert(name, proxies);
}

struct WatchedCluster<'a> {
    backends: &'a BackendResolver<'a>,
    certificates: &'a mut CertificateCache,
    fallback: &'a TlsCredential,
    class_names: BTreeSet<&'a str>,
}

impl ClusterLookup for WatchedCluster<'_> {
    fn classes(&self) -> BTreeSet<&str> {
        self.class_names.clone()
    }

    fn pool(&self, service: &ObjectKey, port: &PortRef) -> Result<PlannedPool, ServiceError> {
        Ok(self.backends.service(service, port, TransportProtocol::Tcp)?.pool)
    }

    fn service(&self, service: &ObjectKey) -> Option<&ServiceSpec> {
        self.backends.objects.services.get(service).map(|service| &service.spec)
    }

    fn users(&self, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError> {
        references::users(self.backends.objects, secret)
    }

    fn authorities(&self, secret: &ObjectKey) -> Result<String, SecretError> {
        references::authorities(self.backends.objects, Kind::Secret, secret)
    }

    fn revocations(&self, secret: &ObjectKey) -> Result<Option<String>, SecretError> {
        references::revocations(self.backends.objects, secret)
    }

    fn user_map(&self, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError> {
        let users = self.backends.objects.secrets.get(secret).and_then(|object| maps::users(&object.spec.map));
        users.ok_or_else(|| SecretError::NoUserMap(secret.clone()))
    }

    fn header_map(&self, config_map: &ObjectKey) -> Result<Vec<(String, String)>, SecretError> {
        let object = self.backends.objects.config_maps.get(config_map);
        let headers = object.and_then(|object| maps::headers(&object.spec.map));
        headers.ok_or_else(|| SecretError::NoHeaderMap(config_map.clone()))
    }

    fn certificate(&mut self, secret: &ObjectKey) -> Result<TlsCredential, SecretError> {
        self.certificates.get(self.backends.objects, secret)
    }

    fn lacks_key(&self, secret: &ObjectKey) -> bool {
        self.backends.objects.secrets.get(secret).is_some_and(|secret| secret.spec.get(DataKey::PrivateKey).is_none())
    }

    fn fallback_certificate(&self) -> TlsCredential {
        self.fallback.clone()
    }
}
