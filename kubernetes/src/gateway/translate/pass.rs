//! One translation of all objects, and the results that it keeps for the next.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use overlay_routes::claims::HostClaims;
use overlay_routes::gateway::TlsCredential;
use overlay_routes::kubernetes::ObjectKey;
use overlay_routes::kubernetes::ingress::IngressCache;

use super::backends::BackendResolver;
use super::policy::{POLICIES_ANNOTATION, RoutePolicyIndex};
use super::references::CertificateCache;
use super::rules::{self, InheritedSettings, TranslatedRoute};
use crate::gateway::object::Route;
use crate::gateway::objects::Objects;
use crate::gateway::outcome::TranslationOutcome;
use crate::gateway::settings::GatewaySettings;

/// The results that one pass keeps for the next.
#[derive(Debug, Default)]
pub(in crate::gateway) struct TranslationCache {
    routes: HashMap<RouteVersion, Arc<TranslatedRoute>>,
    policies: Option<Arc<RoutePolicyIndex>>,
    pub(super) certificates: CertificateCache,
    /// By the proxies of their class.
    pub(super) ingresses: BTreeMap<ObjectKey, IngressCache>,
    pub(super) default_class: Option<String>,
    /// The owners of host names, by the proxies of their Gateway.
    pub(super) claims: BTreeMap<ObjectKey, HostClaims>,
    /// The certificate for the hosts of Ingresses that have none.
    pub(in crate::gateway) fallback_certificate: TlsCredential,
}

/// Everything that a route's translation depends on, apart from its references.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RouteVersion {
    uid: String,
    generation: i64,
    /// A change of an annotation starts no new generation.
    demanded_policies: Option<String>,
    inherited_settings_id: String,
}

impl TranslationCache {
    /// Forgets everything that depends on Services, Secrets, grants or policies.
    pub(in crate::gateway) fn forget_references(&mut self) {
        self.routes.clear();
        self.policies = None;
        self.certificates = CertificateCache::default();
        self.ingresses.values_mut().for_each(IngressCache::forget_references);
    }
}

pub(super) struct TranslationPass<'a> {
    pub(super) objects: &'a Objects,
    pub(super) settings: &'a GatewaySettings,
    pub(super) backends: BackendResolver<'a>,
    pub(super) policies: Arc<RoutePolicyIndex>,
    pub(super) cache: &'a mut TranslationCache,
    /// The routes of the last pass. Those that are still in use move back into the cache.
    earlier_routes: HashMap<RouteVersion, Arc<TranslatedRoute>>,
    pub(super) earlier_claims: BTreeMap<ObjectKey, HostClaims>,
    pub(super) outcome: TranslationOutcome,
}

impl<'a> TranslationPass<'a> {
    pub(super) fn new(objects: &'a Objects, settings: &'a GatewaySettings, cache: &'a mut TranslationCache) -> Self {
        let backends = BackendResolver::new(objects, &settings.domains);
        let policies = Arc::clone(cache.policies.get_or_insert_with(|| Arc::new(RoutePolicyIndex::new(&backends))));
        Self {
            earlier_routes: std::mem::take(&mut cache.routes),
            earlier_claims: std::mem::take(&mut cache.claims),
            outcome: TranslationOutcome::default(),
            objects,
            settings,
            backends,
            policies,
            cache,
        }
    }

    /// Translates a route, unless that has been done with the same inputs.
    pub(super) fn route(&mut self, route: &Route, inherited: &InheritedSettings) -> Arc<TranslatedRoute> {
        let version = RouteVersion {
            uid: route.meta.uid.clone(),
            generation: route.meta.generation,
            demanded_policies: route.meta.annotation(POLICIES_ANNOTATION).map(str::to_owned),
            inherited_settings_id: inherited.id().to_owned(),
        };

        let translated = self.cache.routes.entry(version).or_insert_with_key(|version| {
            let earlier = self.earlier_routes.remove(version);
            earlier.unwrap_or_else(|| Arc::new(rules::translate(&self.backends, &self.policies, route, inherited)))
        });
        Arc::clone(translated)
    }
}
