//! References to Services, with the protocol that each port declares and the BackendTLSPolicy that it has.

use std::collections::BTreeMap;

use overlay_routes::gateway::{BackendTrust, RouteBackend, ServiceTls, TlsCredential};
use overlay_routes::kubernetes::service::{AllowedDomains, PortRef, ResolvedPort, ServiceError, TransportProtocol};
use overlay_routes::kubernetes::{InstanceSource, ObjectKey, PlannedPool};
use overlay_routes::names::is_host_name;
use overlay_routes::rule::UpstreamProtocol;

use super::references::{check_grant, resolve_authorities};
use crate::gateway::kind::Kind;
use crate::gateway::object::{BackendTlsPolicy, KubeMetadata};
use crate::gateway::objects::Objects;
use crate::gateway::outcome::{AncestorVerdict, ConditionFault, MAX_ANCESTORS, ProxyGroup};
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::resources::policy::WellKnownAuthorities;
use crate::gateway::resources::reference::{ObjectRef, VerbatimValue};

/// Resolves references to Services.
pub(super) struct BackendResolver<'a> {
    pub(super) objects: &'a Objects,
    domains: &'a AllowedDomains,
    /// The oldest BackendTLSPolicy of each target.
    tls_policies: BTreeMap<TlsTarget, &'a BackendTlsPolicy>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TlsTarget {
    service: ObjectKey,
    /// `None` for all ports.
    port_name: Option<String>,
}

/// A port of a Service as a backend, which has no weight yet.
pub(super) struct ResolvedBackend {
    service: ObjectKey,
    pub(super) backend: RouteBackend,
    pub(super) pool: PlannedPool,
}

impl ResolvedBackend {
    /// Unless the port declares HTTP/2, the mesh speaks to it in the version of each client.
    pub(super) fn for_mesh(mut self) -> Self {
        if self.backend.protocol != UpstreamProtocol::Http2 {
            self.backend.protocol = UpstreamProtocol::Same;
        }
        self
    }
}

/// The relation of a route to the Service that is its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MeshRole {
    /// It is in the Service's namespace, and applies to all clients.
    Producer,
    /// It applies only to the clients in its own namespace.
    Consumer,
}

impl<'a> BackendResolver<'a> {
    pub(super) fn new(objects: &'a Objects, domains: &'a AllowedDomains) -> Self {
        let mut tls_policies = BTreeMap::new();
        for policy in objects.backend_tls_policies.oldest_first() {
            for target in tls_targets(policy) {
                tls_policies.entry(target).or_insert(policy);
            }
        }
        Self { objects, domains, tls_policies }
    }

    /// The backend that a route or a policy refers to.
    pub(super) fn resolve(
        &self,
        referrer: &KubeMetadata,
        reference: &ObjectRef,
    ) -> Result<ResolvedBackend, ConditionFault> {
        let service = service_key(referrer, reference)?;
        check_grant(self.objects, referrer, Kind::Service, &service)?;
        Ok(self.service(&service, &reference.port_ref(), transport(referrer.kind))?)
    }

    /// The same for a route whose parent is a Service.
    pub(super) fn resolve_in_mesh(
        &self,
        route: &KubeMetadata,
        reference: &ObjectRef,
        role: MeshRole,
    ) -> Result<ResolvedBackend, ConditionFault> {
        let key = service_key(route, reference)?;
        // Requests keep their client's identity. A producer would lend that of others, so only a consumer needs no grant.
        if role == MeshRole::Producer {
            check_grant(self.objects, route, Kind::Service, &key)?;
        }

        let resolved = self.service(&key, &reference.port_ref(), transport(route.kind))?;
        if !self.objects.services.get(&key).is_some_and(|service| service.spec.has_cluster_ip()) {
            let why = format!("the Service {key} has no ClusterIP, which the mesh needs");
            return Err(ConditionFault::new(ConditionReason::BackendNotFound, why));
        }
        Ok(resolved.for_mesh())
    }

    /// One port of a Service.
    pub(super) fn service(
        &self,
        key: &ObjectKey,
        port: &PortRef,
        transport: TransportProtocol,
    ) -> Result<ResolvedBackend, ServiceError> {
        let service = self.objects.services.get(key).ok_or_else(|| ServiceError::NotFound(key.clone()))?;
        let ResolvedPort { pool, protocol } = service.spec.resolve(key, port, transport, self.domains)?;

        let backend = RouteBackend { pool: Some(pool.key.clone()), protocol, ..RouteBackend::default() };
        Ok(ResolvedBackend { service: key.clone(), backend, pool })
    }

    /// Adds the TLS settings that a Service's policy demands. If that is not valid, nothing is sent to the backend.
    pub(super) fn apply_tls_policy(&self, resolved: &mut ResolvedBackend, client: Option<&TlsCredential>) {
        let policy_for = |port_name| self.tls_policies.get(&TlsTarget { service: resolved.service.clone(), port_name });
        let Some(policy) = policy_for(self.port_name(resolved)).or_else(|| policy_for(None)) else { return };

        match self.tls(policy) {
            Ok(tls) => resolved.backend.tls = Some(ServiceTls { client: client.cloned(), ..tls }),
            Err(_) => resolved.backend.pool = None,
        }
    }

    fn port_name(&self, resolved: &ResolvedBackend) -> Option<String> {
        match &resolved.pool.source {
            InstanceSource::Service(_, port_name) => Some(port_name.clone()),
            InstanceSource::Name(_, number) => {
                let ports = &self.objects.services.get(&resolved.service)?.spec.ports;
                ports.iter().find(|port| port.port == Some(*number)).map(|port| port.name.clone())
            }
        }
    }

    fn tls(&self, policy: &BackendTlsPolicy) -> Result<ServiceTls, ConditionFault> {
        let validation = &policy.spec.validation;
        let trust = match validation.well_known_authorities {
            WellKnownAuthorities::System => BackendTrust::System,
            WellKnownAuthorities::None => {
                let references = &validation.ca_certificate_refs;
                BackendTrust::Given(resolve_authorities(
                    self.objects,
                    &policy.meta,
                    references,
                    ConditionReason::InvalidKind,
                )?)
            }
        };

        let host = &validation.hostname;
        if !is_host_name(host) {
            return Err(ConditionFault::new(ConditionReason::Invalid, format!("{host} is not a host name")));
        }

        let alt_names = validation.subject_alt_names.iter();
        let mut names: Vec<_> =
            alt_names.filter_map(|name| name.hostname.as_ref().or(name.uri.as_ref())).cloned().collect();
        if names.is_empty() {
            names.push(host.clone());
        }
        Ok(ServiceTls { server_name: Some(host.clone()), trust, names, client: None })
    }

    /// The verdict on a BackendTLSPolicy, for each Gateway that leads to one of its Services.
    pub(super) fn judge(
        &self,
        policy: &BackendTlsPolicy,
        gateways: &BTreeMap<ObjectKey, ProxyGroup>,
    ) -> Vec<AncestorVerdict> {
        let unresolved = self.tls(policy).err();
        let mut winners = tls_targets(policy).filter_map(|target| self.tls_policies.get(&target));
        let refusal = match winners.find(|winner| winner.key() != policy.key()) {
            Some(older) => Some(ConditionFault::new(
                ConditionReason::Conflicted,
                format!("the older policy {} has the same target", older.key()),
            )),
            None => unresolved.as_ref().map(|fault| fault.with_reason(ConditionReason::NoValidCACertificate)),
        };

        let pool_prefixes: Vec<String> = tls_targets(policy).map(|target| format!("{}:", target.service)).collect();
        let is_target = |pool: &PlannedPool| pool_prefixes.iter().any(|prefix| pool.key.starts_with(prefix));
        let ancestors = gateways.values().filter(|proxies| proxies.plan.pools.iter().any(|pool| is_target(pool)));

        let verdict = |proxies: &ProxyGroup| AncestorVerdict {
            ancestor: VerbatimValue::new(ObjectRef::to(Kind::Gateway, &proxies.owner.key)),
            refusal: refusal.clone(),
            unresolved: unresolved.clone(),
        };
        ancestors.take(MAX_ANCESTORS).map(verdict).collect()
    }
}

impl From<ServiceError> for ConditionFault {
    fn from(error: ServiceError) -> Self {
        Self::new(ConditionReason::BackendNotFound, error)
    }
}

fn transport(referrer: Kind) -> TransportProtocol {
    if referrer == Kind::UdpRoute { TransportProtocol::Udp } else { TransportProtocol::Tcp }
}

fn service_key(referrer: &KubeMetadata, reference: &ObjectRef) -> Result<ObjectKey, ConditionFault> {
    let key = reference.key(&referrer.key.namespace);
    if !reference.is(Kind::Service) {
        let why = format!("{key} is a {}, and only a Service can be a backend", reference.kind_name());
        return Err(ConditionFault::new(ConditionReason::InvalidKind, why));
    }
    Ok(key)
}

fn tls_targets(policy: &BackendTlsPolicy) -> impl Iterator<Item = TlsTarget> {
    let services = policy.spec.target_refs.iter().filter(|target| target.is(Kind::Service));
    services.map(|target| TlsTarget {
        service: target.local_key(policy.namespace()),
        port_name: target.section_name.clone(),
    })
}
