//! The listeners of a Gateway and of its ListenerSets: their protocols, certificates and conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routes::gateway::{ANY_HOST, ClientCheck, ListenerMode, PlannedListener, READY_PORT, TlsCredential};
use overlay_routes::kubernetes::ObjectKey;

use super::pass::TranslationPass;
use super::references::resolve_authorities;
use super::rules::{InheritedSettings, TranslatedRoute};
use crate::gateway::kind::Kind;
use crate::gateway::object::{Gateway, KubeMetadata, Route};
use crate::gateway::objects::Objects;
use crate::gateway::outcome::{ConditionFault, ExposedPort, ListenerVerdict};
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::resources::gateway::{
    AllowedNamespaces, FromNamespaces, ListenerProtocol, ListenerSpec, TlsMode, ValidationMode,
};

/// One listener of a Gateway or of a ListenerSet, while it is translated.
pub(super) struct ListenerState<'a> {
    pub(super) owner: &'a KubeMetadata,
    pub(super) spec: &'a ListenerSpec,
    /// The listener as the proxies get it; `None` if its protocol is unknown.
    pub(super) config: Option<PlannedListener>,
    pub(super) verdict: ListenerVerdict,
    pub(super) inheritance: InheritedSettings,
    /// Its routes by host name, the oldest first.
    pub(super) sites: BTreeMap<&'a str, Vec<AttachedRoute<'a>>>,
    route_uids: BTreeSet<&'a str>,
}

pub(super) struct AttachedRoute<'a> {
    pub(super) route: &'a Route,
    pub(super) translated: Arc<TranslatedRoute>,
}

impl<'a> ListenerState<'a> {
    /// `client` is the certificate that the Gateway shows to backends.
    pub(super) fn read(
        pass: &mut TranslationPass<'_>,
        gateway: &Gateway,
        client: Option<&TlsCredential>,
        owner: &'a KubeMetadata,
        spec: &'a ListenerSpec,
    ) -> Self {
        let mut listener = Self {
            owner,
            spec,
            config: None,
            verdict: ListenerVerdict { name: spec.name.clone(), ..ListenerVerdict::default() },
            inheritance: InheritedSettings::default(),
            sites: BTreeMap::new(),
            route_uids: BTreeSet::new(),
        };
        let mode = match mode(spec) {
            Ok(mode) => mode,
            Err(fault) => {
                listener.verdict.refusal = Some(fault);
                return listener;
            }
        };

        listener.choose_route_kinds(pass.objects, mode);
        if spec.port == READY_PORT && mode != ListenerMode::Udp {
            let why = format!("the proxies need the port {READY_PORT} themselves");
            listener.verdict.refusal = Some(ConditionFault::new(ConditionReason::PortUnavailable, why));
        }

        if !spec.filters.requests.is_empty() {
            let why = "a listener's filters are not supported, and may protect its routes; use a RoutePolicy instead";
            listener.verdict.refusal = Some(ConditionFault::new(ConditionReason::UnsupportedValue, why));
        }

        let is_of_gateway = owner.kind == Kind::Gateway;
        let name = if is_of_gateway { spec.name.clone() } else { format!("{}/{}", owner.key, spec.name) };
        let hostname = match &spec.hostname {
            Some(hostname) if sees_host_names(mode) => hostname,
            _ => ANY_HOST,
        };
        let mut config = PlannedListener::new(&name, spec.port, mode, hostname);
        if terminates_tls(mode) {
            config.certificates = listener.resolve_certificates(pass);
            config.clients = listener.resolve_client_check(pass.objects, gateway);
        }
        listener.config = Some(config);

        let mut policies = pass.policies.of(&gateway.meta, is_of_gateway.then_some(&spec.name));
        if !is_of_gateway {
            policies.extend(pass.policies.of(owner, None));
        }
        listener.inheritance = InheritedSettings::from_listener(mode, policies, client);
        listener
    }

    fn choose_route_kinds(&mut self, objects: &Objects, mode: ListenerMode) {
        let supported: &[Kind] = match mode {
            ListenerMode::Http | ListenerMode::Https => &[Kind::HttpRoute, Kind::GrpcRoute],
            ListenerMode::Passthrough | ListenerMode::Terminate => &[Kind::TlsRoute],
            ListenerMode::Tcp => &[Kind::TcpRoute],
            ListenerMode::Udp => &[Kind::UdpRoute],
        };
        let requested = &self.spec.allowed_routes.kinds;
        let is_requested = |kind: &Kind| requested.is_empty() || requested.iter().any(|request| request.is(*kind));
        self.verdict.kinds = supported.iter().copied().filter(is_requested).collect();

        let unsupported = requested.iter().find(|request| !supported.iter().any(|kind| request.is(*kind)));
        let has_any_crd = self.verdict.kinds.iter().any(|kind| objects.version(*kind).is_some());
        let why = match (unsupported, self.verdict.kinds.first()) {
            (Some(request), _) => format!("a {} cannot attach to this protocol", request.kind_name()),
            (None, Some(kind)) if !has_any_crd => format!("the CRD {kind} is not installed"),
            _ => return,
        };
        self.verdict.unresolved = Some(ConditionFault::new(ConditionReason::InvalidRouteKinds, why));
    }

    fn resolve_certificates(&mut self, pass: &mut TranslationPass<'_>) -> Vec<TlsCredential> {
        let mut certificates = Vec::new();
        let mut faults = Vec::new();
        for reference in &self.spec.tls.certificate_refs {
            match pass.cache.certificates.resolve(
                pass.objects,
                self.owner,
                reference,
                ConditionReason::InvalidCertificateRef,
            ) {
                Ok(certificate) => certificates.push(certificate),
                Err(fault) => faults.push(fault),
            }
        }

        if let Some(first) = faults.into_iter().next() {
            self.verdict.unresolved = Some(first);
        } else if certificates.is_empty() {
            self.verdict.unresolved =
                Some(ConditionFault::new(ConditionReason::InvalidCertificateRef, "no certificate is named"));
        }
        certificates
    }

    fn resolve_client_check(&mut self, objects: &Objects, gateway: &Gateway) -> Option<ClientCheck> {
        let validation = gateway.spec.tls.frontend.validation(self.spec.port)?;
        let references = &validation.ca_certificate_refs;

        match resolve_authorities(objects, &gateway.meta, references, ConditionReason::InvalidCACertificateKind) {
            Ok(ca) => Some(ClientCheck { ca, is_optional: validation.mode == ValidationMode::AllowInsecureFallback }),
            Err(fault) => {
                self.verdict.refusal = Some(fault.with_reason(ConditionReason::NoValidCACertificate));
                self.verdict.unresolved = Some(fault);
                None
            }
        }
    }

    pub(super) fn belongs_to(&self, owner: &KubeMetadata) -> bool {
        self.owner.kind == owner.kind && self.owner.key == owner.key
    }

    pub(super) fn hostname(&self) -> &str {
        self.config.as_ref().map_or(ANY_HOST, |config| &config.hostname)
    }

    /// Its port, if it speaks plain HTTP.
    pub(super) fn plain_port(&self) -> Option<u16> {
        matches!(self.spec.protocol, ListenerProtocol::Http).then_some(self.spec.port)
    }

    pub(super) fn can_be_served(&self) -> bool {
        let Some(config) = &self.config else { return false };
        let lacks_certificate = terminates_tls(config.mode) && config.certificates.is_empty();
        self.verdict.refusal.is_none() && !self.verdict.kinds.is_empty() && !lacks_certificate
    }

    /// Whether `allowedRoutes` admits a route.
    pub(super) fn allows(&self, objects: &Objects, route: &Route) -> bool {
        let namespaces = &self.spec.allowed_routes.namespaces;
        self.verdict.kinds.contains(&route.meta.kind)
            && admits(objects, namespaces, FromNamespaces::Same, self.owner, route.namespace())
    }

    /// Adds a route to the site of a host name. Routes must come in the order of their age.
    pub(super) fn attach(&mut self, hostname: &'a str, route: &'a Route, translated: Arc<TranslatedRoute>) {
        self.route_uids.insert(&route.meta.uid);
        self.verdict.routes = self.route_uids.len();

        let site = self.sites.entry(hostname).or_default();
        if site.last().is_none_or(|last| last.route.meta.uid != route.meta.uid) {
            site.push(AttachedRoute { route, translated });
        }
    }

    fn conflict_with(&self, other: &Self) -> Option<ConditionFault> {
        let own = self.config.as_ref()?;
        let other = other.config.as_ref()?;
        if ExposedPort::of(own) != ExposedPort::of(other) {
            return None;
        }

        let can_share_port = own.mode == other.mode || own.mode.is_tls() && other.mode.is_tls();
        if !can_share_port {
            let why = format!("the listener {} uses the same port with another protocol", other.name);
            return Some(ConditionFault::new(ConditionReason::ProtocolConflict, why));
        }
        if own.hostname == other.hostname {
            let why = format!("the listener {} has the same port and host name", other.name);
            return Some(ConditionFault::new(ConditionReason::HostnameConflict, why));
        }
        None
    }
}

/// Refuses the listeners that conflict. One of an earlier owner wins, and two of the same owner both lose.
pub(super) fn refuse_conflicts(listeners: &mut [ListenerState<'_>]) {
    let mut winners: Vec<&ListenerState<'_>> = Vec::new();
    let mut conflicts = Vec::new();
    for siblings in listeners.chunk_by(|first, second| first.belongs_to(second.owner)) {
        let with_earlier: Vec<_> =
            siblings.iter().map(|listener| winners.iter().find_map(|winner| listener.conflict_with(winner))).collect();

        for (index, listener) in siblings.iter().enumerate() {
            let conflict = with_earlier[index].clone().or_else(|| {
                let mut conflicting = (0..siblings.len())
                    .filter(|other_index| *other_index != index && with_earlier[*other_index].is_none());
                conflicting.find_map(|other_index| listener.conflict_with(&siblings[other_index]))
            });
            if conflict.is_none() {
                winners.push(listener);
            }
            conflicts.push(conflict);
        }
    }

    for (listener, conflict) in listeners.iter_mut().zip(conflicts) {
        if listener.verdict.refusal.is_none() {
            listener.verdict.refusal = conflict;
        }
    }
}

/// Whether `allowedRoutes.namespaces` or `allowedListeners.namespaces` of an owner admits a namespace.
pub(super) fn admits(
    objects: &Objects,
    allowed: &AllowedNamespaces,
    default: FromNamespaces,
    owner: &KubeMetadata,
    namespace: &str,
) -> bool {
    match allowed.from.unwrap_or(default) {
        FromNamespaces::All => true,
        FromNamespaces::Same => owner.key.namespace == namespace,
        FromNamespaces::Selector => {
            let Ok(Some(selector)) = crate::edge::selector(&allowed.selector) else { return false };
            let namespace = objects.namespaces.get(&ObjectKey::new("", namespace));
            namespace.is_some_and(|namespace| selector.matches(&namespace.meta.labels))
        }
        FromNamespaces::None => false,
    }
}

pub(super) fn sees_host_names(mode: ListenerMode) -> bool {
    !matches!(mode, ListenerMode::Tcp | ListenerMode::Udp)
}

fn terminates_tls(mode: ListenerMode) -> bool {
    matches!(mode, ListenerMode::Https | ListenerMode::Terminate)
}

fn mode(spec: &ListenerSpec) -> Result<ListenerMode, ConditionFault> {
    match &spec.protocol {
        ListenerProtocol::Http => Ok(ListenerMode::Http),
        ListenerProtocol::Https => Ok(ListenerMode::Https),
        ListenerProtocol::Tls if spec.tls.mode == TlsMode::Passthrough => Ok(ListenerMode::Passthrough),
        ListenerProtocol::Tls => Ok(ListenerMode::Terminate),
        ListenerProtocol::Tcp => Ok(ListenerMode::Tcp),
        ListenerProtocol::Udp => Ok(ListenerMode::Udp),
        ListenerProtocol::Other(name) => {
            let why = format!("the protocol {name} is none of HTTP, HTTPS, TLS, TCP and UDP");
            Err(ConditionFault::new(ConditionReason::UnsupportedProtocol, why))
        }
    }
}
