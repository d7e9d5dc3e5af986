//! The checked settings of one RoutePolicy, and how each combines with what a rule already has.

use std::num::NonZeroU32;
use std::sync::Arc;

use overlay_routes::gateway::{RouteBackend, RouteRule, auth_target};
use overlay_routes::jwt::JwtPolicy;
use overlay_routes::kubernetes::ingress::SecretError;
use overlay_routes::kubernetes::{ObjectKey, PlannedPool};
use overlay_routes::limit::RateLimit;
use overlay_routes::rule::{self, ForwardAuth, HtpasswdUser, RetryPolicy, RuleLimits, RuleViolation};
use overlay_routes::values::{Range, Size};
use overlay_routes::{Rule, ValidationError};

use crate::gateway::object::RoutePolicy;
use crate::gateway::outcome::ConditionFault;
use crate::gateway::resources::policy::{PolicyJwt, PolicyRetry};
use crate::gateway::translate::backends::BackendResolver;
use crate::gateway::translate::references::users;

/// The reason why a policy is not valid.
#[derive(Debug, Clone, thiserror::Error)]
pub(in crate::gateway::translate) enum InvalidPolicy {
    #[error(transparent)]
    Value(#[from] ValidationError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("{}", .0.message)]
    Backend(ConditionFault),
    #[error("jwt: give either keys or keysUrl")]
    UnclearJwtKeys,
    #[error("jwt and basicAuth need the same header")]
    JwtWithBasicAuth,
}

impl From<RuleViolation> for InvalidPolicy {
    fn from(violation: RuleViolation) -> Self {
        match violation {
            // The usual messages would name keys that a policy spells differently.
            RuleViolation::UnclearJwtKeys => Self::UnclearJwtKeys,
            RuleViolation::JwtWithBasicAuth => Self::JwtWithBasicAuth,
            violation => Self::Value(violation.into()),
        }
    }
}

/// The settings of a policy. Those that it does not mention are `None`.
#[derive(Debug)]
pub(super) struct RoutePolicySettings {
    basic_auth: Option<Vec<HtpasswdUser>>,
    cache: Option<bool>,
    compress: Option<bool>,
    deny_sources: Option<Vec<Range>>,
    fault: Option<rule::FaultInjection>,
    forward_auth: Option<ForwardAuthService>,
    jwt: Option<JwtPolicy>,
    max_body: Option<Size>,
    max_requests: Option<NonZeroU32>,
    rate_limit: Option<Vec<RateLimit>>,
    retry: Option<RetryPolicy>,
    sources: Option<Vec<Range>>,
}

#[derive(Debug)]
struct ForwardAuthService {
    settings: ForwardAuth,
    backend: RouteBackend,
    pool: Arc<PlannedPool>,
}

/// The failure to combine source ranges that do not overlap.
pub(super) struct DisjointSources;

impl RoutePolicySettings {
    pub(super) fn read(backends: &BackendResolver<'_>, policy: &RoutePolicy) -> Result<Self, InvalidPolicy> {
        let spec = &policy.spec;
        let password_secret = spec.basic_auth.secret_name.as_ref().map(|name| ObjectKey::new(policy.namespace(), name));
        let settings = Self {
            forward_auth: auth_service(backends, policy)?,
            basic_auth: password_secret.map(|secret| users(backends.objects, &secret)).transpose()?,
            cache: spec.cache.check("cache")?,
            compress: spec.compress.check("compress")?,
            deny_sources: spec.deny_sources.check("deny_sources")?,
            fault: spec.fault.check("fault")?,
            jwt: spec.jwt.check("jwt")?.map(jwt).transpose()?,
            max_body: spec.max_body.check("max_body")?,
            max_requests: spec.max_requests.check("max_requests")?,
            rate_limit: spec.rate_limit.check("rate_limit")?,
            retry: spec.retry.check("retry")?.map(retry),
            sources: spec.sources.check("sources")?,
        };

        let mut alone = RouteRule::default();
        settings.apply_to_requests(&mut alone, "");
        alone.rule.check_within(&RuleLimits::KUBERNETES)?;
        alone.check()?;
        Ok(settings)
    }

    /// Whether it can be honoured without reading requests.
    pub(super) fn suits_streams(&self) -> bool {
        matches!(
            self,
            Self {
                sources: _,
                deny_sources: _,
                basic_auth: None,
                cache: None,
                compress: None,
                fault: None,
                forward_auth: None,
                jwt: None,
                max_body: None,
                max_requests: None,
                rate_limit: None,
                retry: None
            }
        )
    }

    pub(super) fn auth_pool(&self) -> Option<Arc<PlannedPool>> {
        self.forward_auth.as_ref().map(|auth| Arc::clone(&auth.pool))
    }

    /// Whether it needs a means of authentication that a rule already uses.
    pub(super) fn authenticates_like(&self, rule: &Rule) -> bool {
        let needs_header = self.basic_auth.is_some() || self.jwt.is_some();
        let is_header_taken = !rule.basic_auth.is_empty() || rule.jwt.is_some();
        needs_header && is_header_taken || self.forward_auth.is_some() && rule.forward_auth.is_some()
    }

    /// Narrows the clients that a rule admits.
    pub(super) fn apply_to_sources(&self, rule: &mut Rule) -> Result<(), DisjointSources> {
        rule.deny_sources.extend(self.deny_sources.iter().flatten().cloned());

        if let Some(sources) = &self.sources {
            rule.sources =
                if rule.sources.is_empty() { sources.clone() } else { intersection(&rule.sources, sources)? };
        }
        Ok(())
    }

    /// Applies all other settings. Rules with the same `limit_owner` share the buckets of its rate limits.
    pub(super) fn apply_to_requests(&self, route: &mut RouteRule, limit_owner: &str) {
        let rule = &mut route.rule;

        if let Some(users) = &self.basic_auth {
            rule.basic_auth = users.clone();
        }
        if let Some(jwt) = &self.jwt {
            rule.jwt = Some(jwt.clone().into());
        }
        if let Some(auth) = &self.forward_auth {
            rule.forward_auth = Some(auth.settings.clone().into());
            route.auth = Some(auth.backend.clone().into());
        }

        // These limits apply beside those of earlier policies.
        for limit in self.rate_limit.iter().flatten() {
            rule.rate_limit.push(limit.clone());
            route.limit_owners.push(limit_owner.to_owned());
        }
        rule.max_requests = rule.max_requests.into_iter().chain(self.max_requests).min();

        // For the rest, the last policy wins.
        rule.cache = self.cache.unwrap_or(rule.cache);
        rule.compress = self.compress.unwrap_or(rule.compress);
        if let Some(size) = &self.max_body {
            rule.max_body = Some(size.clone());
        }
        if let Some(fault) = &self.fault {
            rule.fault = Some(fault.clone().into());
        }
        if let Some(retry) = &self.retry {
            rule.retry = Some(retry.clone().into());
        }
    }
}

fn auth_service(
    backends: &BackendResolver<'_>,
    policy: &RoutePolicy,
) -> Result<Option<ForwardAuthService>, InvalidPolicy> {
    let Some(spec) = policy.spec.forward_auth.check("forward_auth")? else { return Ok(None) };

    let mut resolved = backends.resolve(&policy.meta, &spec.backend_ref).map_err(InvalidPolicy::Backend)?;
    backends.apply_tls_policy(&mut resolved, None);

    let sign_in = spec.sign_in.check("forward_auth.sign_in")?;
    let settings = ForwardAuth { to: auth_target(), path: spec.path, copy: spec.copy, sign_in };
    Ok(Some(ForwardAuthService { settings, backend: resolved.backend, pool: Arc::new(resolved.pool) }))
}

fn jwt(spec: PolicyJwt) -> Result<JwtPolicy, ValidationError> {
    let PolicyJwt { issuer, audience, keys, keys_url, ca, claims } = spec;
    Ok(JwtPolicy { issuer, audience, keys, keys_url: keys_url.check("jwt.keys_url")?, ca, claims })
}

fn retry(spec: PolicyRetry) -> RetryPolicy {
    let PolicyRetry { attempts, statuses, timeout, backoff, unsafe_methods } = spec;
    RetryPolicy { attempts, statuses, timeout, backoff, unsafe_methods }
}

/// The ranges that lie in both lists. It is never empty, because an empty list would admit everybody.
fn intersection(first: &[Range], second: &[Range]) -> Result<Vec<Range>, DisjointSources> {
    let lies_in = |range: &Range, list: &[Range]| list.iter().any(|wider| wider.0.covers(&range.0));
    let of_first = first.iter().filter(|range| lies_in(range, second));
    let of_second = second.iter().filter(|range| lies_in(range, first));

    let common: Vec<_> = of_first.chain(of_second).cloned().collect();
    if common.is_empty() { Err(DisjointSources) } else { Ok(common) }
}
