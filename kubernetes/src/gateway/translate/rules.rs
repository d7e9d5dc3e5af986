//! Turns the rules of a route into those of a site. A rule that cannot be honoured responds with 500, and is never served without its filters.

mod filters;
mod matches;
mod timeouts;

use std::sync::{Arc, OnceLock};

use overlay_routes::gateway::{ListenerMode, RouteBackend, RouteRule, TlsCredential, covering_rule};
use overlay_routes::kubernetes::PlannedPools;
use overlay_routes::kubernetes::fields::parse;
use overlay_routes::rule::UpstreamProtocol;
use overlay_routes::{Rule, ValidationError, mesh};
use overlay_wire::service::TimeSpan;

use super::backends::{BackendResolver, MeshRole, ResolvedBackend};
use super::policy::{CheckedRoutePolicy, PolicyError, RoutePolicyIndex, each_once};
use crate::gateway::kind::Kind;
use crate::gateway::object::{KubeMetadata, Route};
use crate::gateway::outcome::ConditionFault;
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::resources::reference::ObjectRef;
use crate::gateway::resources::route::{BackendRef, FilterType, RouteFilter, RouteMatch, RuleSpec, SessionType};
use crate::problems::printable;

/// The wait for the first response of gRPC, where clients bring their own deadlines and streams may begin silent.
const GRPC_TIMEOUT: TimeSpan = TimeSpan::from_secs(3600);
/// The highest weight that the Gateway API allows.
const MAX_WEIGHT: u64 = 1_000_000;
const DEFAULT_SESSION_COOKIE: &str = "overlay-session";
/// The longest cause that a closed rule carries. Each of its matches repeats it.
const MAX_CAUSE_BYTES: usize = 256;

/// The settings that a listener or a Service adds to its routes.
#[derive(Debug, Default)]
pub(super) struct InheritedSettings {
    policies: Vec<Arc<CheckedRoutePolicy>>,
    /// The certificate that backends are shown.
    client: Option<TlsCredential>,
    /// Whether the proxy has plain bytes, which a BackendTLSPolicy can ask it to encrypt.
    may_encrypt: bool,
    /// The route's role, if its parent is a Service.
    mesh_role: Option<MeshRole>,
    id: String,
}

impl InheritedSettings {
    pub(super) fn from_listener(
        mode: ListenerMode,
        policies: Vec<Arc<CheckedRoutePolicy>>,
        client: Option<&TlsCredential>,
    ) -> Self {
        let may_encrypt = matches!(mode, ListenerMode::Http | ListenerMode::Https | ListenerMode::Terminate);
        let policy_names: Vec<_> = policies.iter().map(|policy| policy.key.to_string()).collect();
        let id = format!("{may_encrypt} {:?} {policy_names:?}", client.map(|client| &client.origin));
        Self { policies, client: client.cloned(), may_encrypt, mesh_role: None, id }
    }

    pub(super) fn from_service(role: MeshRole) -> Self {
        Self { mesh_role: Some(role), id: format!("{role:?}"), ..Self::default() }
    }

    /// A key for the cache. Parents with the same id give a route the same rules.
    pub(super) fn id(&self) -> &str {
        &self.id
    }
}

/// The rules of one route.
#[derive(Debug, Default)]
pub(super) struct TranslatedRoute {
    pub(super) rules: Arc<[RouteRule]>,
    pub(super) pools: PlannedPools,
    /// The first reference that leads nowhere.
    pub(super) unresolved: Option<ConditionFault>,
    /// The first rule that is not valid.
    pub(super) invalid_rule: Option<ConditionFault>,
    encoded_len: OnceLock<usize>,
}

impl TranslatedRoute {
    /// The rule for those clients of a Service in the mesh that no route applies to.
    pub(super) fn straight_to(service: ResolvedBackend) -> Self {
        let ResolvedBackend { backend, pool, .. } = service.for_mesh();
        let rule = Rule { name: Some("no route".to_owned()), timeout: Some(mesh_timeout()), ..Rule::default() };
        let rule = RouteRule { backends: vec![RouteBackend { weight: 1, ..backend }], ..RouteRule::new(rule) };
        Self { rules: [rule].into(), pools: [Arc::new(pool)].into(), ..Self::default() }
    }

    /// The bytes that its rules take in a message.
    pub(super) fn encoded_len(&self) -> usize {
        *self.encoded_len.get_or_init(|| self.rules.iter().map(RouteRule::encoded_len).sum())
    }
}

/// The reason why a rule cannot be honoured.
#[derive(Debug, thiserror::Error)]
enum RouteRuleError {
    #[error(transparent)]
    Invalid(#[from] ValidationError),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("the filter {0} is not supported; a RoutePolicy can authenticate")]
    UnsupportedFilter(String),
    #[error("the filter {0} is not supported on a backend")]
    UnsupportedBackendFilter(String),
    #[error("no filter is of the kind {kind} in the group {group:?}; use a RoutePolicy of the group overlay.internal")]
    UnknownExtension { group: String, kind: String },
    #[error("sessionPersistence is supported only with a cookie")]
    SessionHeader,
    #[error("a RoutePolicy has {0}, which works only at a Gateway")]
    NotInMesh(&'static str),
}

pub(super) fn translate(
    backends: &BackendResolver<'_>,
    policies: &RoutePolicyIndex,
    route: &Route,
    inherited: &InheritedSettings,
) -> TranslatedRoute {
    let mut translator =
        RouteTranslator { backends, policies, route: &route.meta, inherited, result: TranslatedRoute::default() };

    let mut rules = Vec::new();
    for (spec, number) in at_least(&route.spec.rules, &RuleSpec::default()).iter().zip(1..) {
        rules.extend(translator.rules(spec, number));
    }

    let unresolved = policies
        .unmet_demand(&route.meta, &route.spec.rules)
        .or(translator.result.unresolved)
        .or_else(|| policies.stray_section(backends.objects, &route.meta));
    TranslatedRoute { rules: rules.into(), unresolved, ..translator.result }
}

/// A rule that answers 500.
fn closed(rule: Rule, cause: &impl ToString) -> RouteRule {
    RouteRule { closed_because: printable(&cause.to_string(), MAX_CAUSE_BYTES), ..RouteRule::new(rule) }
}

/// An empty list of rules or matches stands for one with all the defaults.
fn at_least<'a, T>(list: &'a [T], default: &'a T) -> &'a [T] {
    if list.is_empty() { std::slice::from_ref(default) } else { list }
}

struct RouteTranslator<'a> {
    backends: &'a BackendResolver<'a>,
    policies: &'a RoutePolicyIndex,
    route: &'a KubeMetadata,
    inherited: &'a InheritedSettings,
    result: TranslatedRoute,
}

impl RouteTranslator<'_> {
    /// One rule for each match.
    fn rules(&mut self, spec: &RuleSpec, number: usize) -> Vec<RouteRule> {
        let label = spec.name.clone().unwrap_or_else(|| number.to_string());
        let own_policies = self.policies.of_rule(self.route, spec);
        let action = self.action(spec, &own_policies).unwrap_or_else(|error| {
            self.report_invalid(format!("Dropped Rule {label}, which answers 500: {error}"));
            closed(Rule::default(), &error)
        });

        let mut rules = Vec::new();
        for route_match in at_least(&spec.matches, &RouteMatch::default()) {
            match with_match(action.clone(), route_match) {
                Ok(rule) => rules.push(rule),
                Err(invalid) => {
                    self.report_invalid(format!("Dropped Rule {label}, or one of its matches: {invalid}"));
                    // Requests that a policy was meant to protect must not fall to a wider rule.
                    if !own_policies.is_empty() {
                        let path = route_match.path.value.as_deref().unwrap_or_default();
                        rules.push(closed(covering_rule(path), &invalid));
                    }
                }
            }
        }

        for RouteRule { rule, .. } in &mut rules {
            rule.name = Some(format!("{} {} rule {label}", self.route.kind, self.route.key));
        }
        rules
    }

    fn report_invalid(&mut self, message: String) {
        self.result.invalid_rule.get_or_insert(ConditionFault::new(ConditionReason::UnsupportedValue, message));
    }

    /// Everything of a rule but its matches.
    fn action(
        &mut self,
        spec: &RuleSpec,
        own_policies: &[Arc<CheckedRoutePolicy>],
    ) -> Result<RouteRule, RouteRuleError> {
        // References are resolved first, so that the status names a broken one even if the rule has another fault.
        let backends = spec.backend_refs.iter().map(|backend| self.backend(&backend.reference)).collect();
        let mut action = RouteRule { backends, mirrors: self.resolve_filters(&spec.filters)?, ..RouteRule::default() };

        for (backend, backend_ref) in action.backends.iter_mut().zip(&spec.backend_refs) {
            apply_backend_options(backend_ref, backend)?;
        }
        for filter in &spec.filters {
            filters::apply(filter, &mut action.rule)?;
        }

        timeouts::apply(spec, &mut action.rule)?;
        if self.route.kind == Kind::GrpcRoute {
            action.rule.timeout.get_or_insert(GRPC_TIMEOUT);
        }

        if let Some(session) = &spec.session_persistence {
            if session.r#type == SessionType::Header {
                return Err(RouteRuleError::SessionHeader);
            }
            let name = session.cookie.name.as_deref().or(session.session_name.as_deref());
            let cookie = name.unwrap_or(DEFAULT_SESSION_COOKIE);
            action.rule.affinity = Some(parse("affinity", cookie)?);
        }

        self.apply_policies(own_policies, &mut action)?;
        if self.inherited.mesh_role.is_some() {
            adapt_to_mesh(&mut action.rule)?;
        }

        action.check()?;
        Ok(action)
    }

    /// Applies the policies of the Gateway, and then the rule's own.
    fn apply_policies(
        &mut self,
        own_policies: &[Arc<CheckedRoutePolicy>],
        action: &mut RouteRule,
    ) -> Result<(), PolicyError> {
        let mut policies = each_once(self.inherited.policies.iter().chain(own_policies)).into_iter();
        if !self.route.kind.is_stream_route() {
            return policies.try_for_each(|policy| policy.apply(action, &mut self.result.pools));
        }

        // The other settings of a Gateway's policy are meant for its HTTP listeners.
        for policy in own_policies {
            policy.check_suits_streams()?;
        }
        policies.try_for_each(|policy| policy.apply_sources(action))
    }

    /// Checks that all filters are supported, and returns the mirrors among them.
    fn resolve_filters(&mut self, specs: &[RouteFilter]) -> Result<Vec<(RouteBackend, f64)>, RouteRuleError> {
        let mut mirrors = Vec::new();
        for filter in specs {
            match &filter.r#type {
                FilterType::RequestMirror => {
                    let backend = self.backend(&filter.request_mirror.backend_ref);
                    if backend.pool.is_some() {
                        mirrors.push((backend, filters::mirrored_percent(&filter.request_mirror)));
                    }
                }
                FilterType::ExtensionRef if !filter.extension_ref.is(Kind::RoutePolicy) => {
                    let error = RouteRuleError::UnknownExtension {
                        group: filter.extension_ref.group.clone().unwrap_or_default(),
                        kind: filter.extension_ref.kind_name().to_owned(),
                    };
                    self.result.unresolved.get_or_insert(ConditionFault::new(ConditionReason::InvalidKind, &error));
                    return Err(error);
                }
                FilterType::Other(name) => return Err(RouteRuleError::UnsupportedFilter(name.clone())),
                _ => {}
            }
        }
        Ok(mirrors)
    }

    /// The backend that a reference names. It has no pool if the reference leads nowhere.
    fn backend(&mut self, reference: &ObjectRef) -> RouteBackend {
        let resolved = match self.inherited.mesh_role {
            None => self.backends.resolve(self.route, reference),
            Some(role) => self.backends.resolve_in_mesh(self.route, reference, role),
        };
        let mut resolved = match resolved {
            Ok(resolved) => resolved,
            Err(fault) => {
                self.result.unresolved.get_or_insert(fault);
                return RouteBackend::default();
            }
        };

        if self.inherited.may_encrypt {
            self.backends.apply_tls_policy(&mut resolved, self.inherited.client.as_ref());
        }
        if self.route.kind == Kind::GrpcRoute {
            resolved.backend.protocol = UpstreamProtocol::Http2;
        }

        self.result.pools.insert(Arc::new(resolved.pool));
        resolved.backend
    }
}

fn with_match(mut action: RouteRule, route_match: &RouteMatch) -> Result<RouteRule, ValidationError> {
    action.rule = action.rule.with_match_of(matches::condition(route_match)?);
    action.check()?;
    Ok(action)
}

fn apply_backend_options(spec: &BackendRef, backend: &mut RouteBackend) -> Result<(), RouteRuleError> {
    backend.weight = spec.options.weight.unwrap_or(1).min(MAX_WEIGHT) as u32;

    for filter in &spec.options.filters {
        match &filter.r#type {
            FilterType::RequestHeaderModifier => {
                backend.set_request_headers(&filters::header_changes(&filter.request_header_modifier)?);
            }
            FilterType::ResponseHeaderModifier => {
                backend.set_response_headers(&filters::header_changes(&filter.response_header_modifier)?);
            }
            other => return Err(RouteRuleError::UnsupportedBackendFilter(other.to_string())),
        }
    }
    Ok(())
}

fn adapt_to_mesh(rule: &mut Rule) -> Result<(), RouteRuleError> {
    // Nothing from a Secret may reach the nodes.
    if !rule.basic_auth.is_empty() {
        return Err(RouteRuleError::NotInMesh("basicAuth"));
    }
    if rule.cache {
        return Err(RouteRuleError::NotInMesh("cache"));
    }
    // The proxy would fetch the keys with its own address, which no NetworkPolicy of the route's namespace covers.
    if rule.jwt.as_ref().is_some_and(|jwt| jwt.keys_url.is_some()) {
        return Err(RouteRuleError::NotInMesh("jwt.keysUrl"));
    }

    rule.timeout.get_or_insert_with(mesh_timeout);
    Ok(())
}

fn mesh_timeout() -> TimeSpan {
    mesh::TIMEOUT.parse().expect("the mesh's timeout is a valid length of time")
}
