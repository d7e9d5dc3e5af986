//! The check that every rule passes, whether it comes from a site, a Gateway API route, a RoutePolicy or an Ingress.
//!
//! Single values are checked as they are parsed. This check covers the ranges of numbers, and keys that depend on each other.

use overlay_wire::service::TimeSpan;

use super::{Rule, UpstreamProtocol};
use crate::normalise::other_readings;
use crate::rewrite::{Path, Redirect, Template};
use crate::values::ValidationError;

/// The limits that depend on where a rule comes from.
#[derive(Debug, Clone, Copy)]
pub struct RuleLimits {
    /// The most retries of one request.
    pub max_retries: u8,
    /// The statuses that a redirect may have.
    pub redirect_statuses: &'static [u16],
    /// The treatment of rules that the proxy can serve, but that are probably not what their author meant.
    pub likely_mistakes: LintPolicy,
}

impl RuleLimits {
    /// The limits of sites. Every host checks a site for itself, so all hosts must agree on these.
    pub const SITE: Self =
        Self { max_retries: 5, redirect_statuses: &[301, 302, 303, 307, 308], likely_mistakes: LintPolicy::Refuse };

    /// The limits in Kubernetes, where the CRDs and ingress-nginx define what is valid.
    pub const KUBERNETES: Self = Self {
        max_retries: 10,
        redirect_statuses: &[300, 301, 302, 303, 304, 305, 306, 307, 308],
        likely_mistakes: LintPolicy::Accept,
    };
}

/// The treatment of a rule that works, but probably not as intended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LintPolicy {
    /// The rule is refused.
    Refuse,
    /// The rule is served as it is written.
    Accept,
}

/// The reason why a rule fails the check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RuleViolation {
    #[error("give only one of `path`, `exact` and `regex`")]
    SeveralPaths,
    #[error(
        "servers read `;` and escaped characters such as %2F or %40 in several ways; \
         write them unescaped, or use `regex`"
    )]
    AmbiguousPath,
    #[error("a path already matches everything below it, so leave the * out")]
    WildcardInPath,
    #[error("give one of `to`, `redirect` and `respond`, and unset the others")]
    UnclearDestination,
    #[error("it replaces the rule's `path`, and does not go with a new `path`, `exact` or `regex`")]
    MisplacedPrefix { key: &'static str },
    #[error("it changes nothing, so clients would be redirected in a loop")]
    RedirectLoop,
    #[error("write 301, 302, 303, 307 or 308")]
    RedirectStatus,
    #[error("write 0 to 100")]
    Percentage { key: &'static str },
    #[error("every website could act for your users; name the origins")]
    CredentialsForAnyOrigin,
    #[error("clients share an HTTP/2 connection, so it cannot identify one client")]
    ProxyProtocolOverHttp2,
    #[error("give the `name` in the instances' certificates, or skip the check with `verify = false`")]
    NoTlsName,
    #[error("give `delay`, `status` or both")]
    EmptyFault,
    #[error("write 400 to 599")]
    NoErrorStatus { key: &'static str },
    #[error("it must be above zero")]
    ZeroTimeout { key: &'static str },
    #[error("write 0 to {max}")]
    TooManyRetries { max: u8 },
    #[error("give either `keys` or `keys_url`")]
    UnclearJwtKeys,
    #[error("it needs the same header as `basic_auth`, so switch one off with `= false`")]
    JwtWithBasicAuth,
}

impl RuleViolation {
    fn key(self) -> &'static str {
        match self {
            Self::SeveralPaths | Self::AmbiguousPath | Self::WildcardInPath => "path",
            Self::UnclearDestination => "to",
            Self::RedirectLoop => "redirect",
            Self::RedirectStatus => "redirect.status",
            Self::CredentialsForAnyOrigin => "cors.credentials",
            Self::ProxyProtocolOverHttp2 => "proxy_protocol",
            Self::NoTlsName => "tls",
            Self::EmptyFault => "fault",
            Self::TooManyRetries { .. } => "retry.attempts",
            Self::UnclearJwtKeys | Self::JwtWithBasicAuth => "jwt",
            Self::MisplacedPrefix { key }
            | Self::Percentage { key }
            | Self::NoErrorStatus { key }
            | Self::ZeroTimeout { key } => key,
        }
    }
}

impl From<RuleViolation> for ValidationError {
    fn from(violation: RuleViolation) -> Self {
        Self::new(violation.key(), violation.to_string())
    }
}

impl Rule {
    /// Checks the keys against each other, and against the limits.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_within(&self, limits: &RuleLimits) -> Result<(), RuleViolation> {
        let check = RuleChecker { rule: self, limits };
        check.path()?;
        check.destination()?;
        check.forwarding()?;
        check.fault()?;
        check.timeouts_and_retries()?;
        check.authentication()
    }
}

struct RuleChecker<'a> {
    rule: &'a Rule,
    limits: &'a RuleLimits,
}

impl RuleChecker<'_> {
    fn lint(&self, violation: RuleViolation) -> Result<(), RuleViolation> {
        match self.limits.likely_mistakes {
            LintPolicy::Refuse => Err(violation),
            LintPolicy::Accept => Ok(()),
        }
    }

    fn path(&self) -> Result<(), RuleViolation> {
        let Rule { path, exact, regex, .. } = self.rule;
        if path.iter().len() + exact.iter().len() + regex.iter().len() > 1 {
            return Err(RuleViolation::SeveralPaths);
        }

        let has_one_reading = |path: &Path| other_readings(&path.0).is_ok_and(|readings| readings.is_empty());
        if !path.iter().chain(exact).all(has_one_reading) {
            self.lint(RuleViolation::AmbiguousPath)?;
        }
        if self.rule.prefix().ends_with('*') {
            self.lint(RuleViolation::WildcardInPath)?;
        }
        Ok(())
    }

    fn destination(&self) -> Result<(), RuleViolation> {
        if self.rule.destinations() != 1 {
            self.lint(RuleViolation::UnclearDestination)?;
        }
        if let Some(rewrite) = &self.rule.rewrite {
            self.new_prefix("rewrite.prefix", rewrite.prefix.as_ref(), rewrite.path.as_ref())?;
        }
        if let Some(redirect) = &self.rule.redirect {
            self.redirect(redirect)?;
        }
        Ok(())
    }

    fn new_prefix(
        &self,
        key: &'static str,
        prefix: Option<&Path>,
        path: Option<&Template>,
    ) -> Result<(), RuleViolation> {
        if prefix.is_some() && (path.is_some() || self.rule.exact.is_some() || self.rule.regex.is_some()) {
            self.lint(RuleViolation::MisplacedPrefix { key })?;
        }
        Ok(())
    }

    fn redirect(&self, redirect: &Redirect) -> Result<(), RuleViolation> {
        self.new_prefix("redirect.prefix", redirect.prefix.as_ref(), redirect.path.as_ref())?;

        if matches!(redirect, Redirect { scheme: None, host: None, port: None, path: None, prefix: None, .. }) {
            self.lint(RuleViolation::RedirectLoop)?;
        }
        if redirect.status.is_some_and(|status| !self.limits.redirect_statuses.contains(&status)) {
            return Err(RuleViolation::RedirectStatus);
        }
        Ok(())
    }

    fn forwarding(&self) -> Result<(), RuleViolation> {
        if let Some(mirror) = &self.rule.mirror {
            percentage("mirror.percent", mirror.percent)?;
        }
        if let Some(cors) = &self.rule.cors
            && cors.credentials
            && cors.origins.iter().any(crate::cors::Origin::is_open_to_all)
        {
            self.lint(RuleViolation::CredentialsForAnyOrigin)?;
        }
        if self.rule.proxy_protocol && self.rule.protocol != UpstreamProtocol::Http1 {
            return Err(RuleViolation::ProxyProtocolOverHttp2);
        }

        // A URL brings its own name.
        let mirror = self.rule.mirror.iter().map(|mirror| &mirror.to);
        let mut called = self.rule.to.0.iter().map(|(target, _)| target).chain(mirror);
        let lacks_name = self.rule.tls.as_ref().is_some_and(|tls| tls.verify && tls.server_name().is_none());
        if lacks_name && called.any(|target| !target.is_url()) {
            return Err(RuleViolation::NoTlsName);
        }
        Ok(())
    }

    fn fault(&self) -> Result<(), RuleViolation> {
        let Some(fault) = &self.rule.fault else { return Ok(()) };

        if fault.delay.is_none() && fault.status.is_none() {
            self.lint(RuleViolation::EmptyFault)?;
        }
        self.error_statuses("fault.status", fault.status.as_slice())?;
        percentage("fault.percent", fault.percent)
    }

    fn timeouts_and_retries(&self) -> Result<(), RuleViolation> {
        self.timeout("timeout", self.rule.timeout)?;
        self.timeout("idle_timeout", self.rule.idle_timeout)?;

        let Some(retry) = &self.rule.retry else { return Ok(()) };
        self.timeout("retry.timeout", retry.timeout)?;
        if retry.attempts.is_some_and(|attempts| attempts > self.limits.max_retries) {
            return Err(RuleViolation::TooManyRetries { max: self.limits.max_retries });
        }
        self.error_statuses("retry.statuses", &retry.statuses)
    }

    fn timeout(&self, key: &'static str, timeout: Option<TimeSpan>) -> Result<(), RuleViolation> {
        if timeout.is_some_and(TimeSpan::is_zero) {
            self.lint(RuleViolation::ZeroTimeout { key })?;
        }
        Ok(())
    }

    fn error_statuses(&self, key: &'static str, statuses: &[u16]) -> Result<(), RuleViolation> {
        if statuses.iter().any(|status| !(400..600).contains(status)) {
            self.lint(RuleViolation::NoErrorStatus { key })?;
        }
        Ok(())
    }

    fn authentication(&self) -> Result<(), RuleViolation> {
        let Some(jwt) = &self.rule.jwt else { return Ok(()) };

        if jwt.keys.is_some() == jwt.keys_url.is_some() {
            return Err(RuleViolation::UnclearJwtKeys);
        }
        if !self.rule.basic_auth.is_empty() {
            return Err(RuleViolation::JwtWithBasicAuth);
        }
        Ok(())
    }
}

fn percentage(key: &'static str, percent: Option<f64>) -> Result<(), RuleViolation> {
    if percent.is_some_and(|percent| !(0.0..=100.0).contains(&percent)) {
        return Err(RuleViolation::Percentage { key });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::values::read;

    fn refused_key(mut keys: Value, limits: &RuleLimits) -> Option<&'static str> {
        if keys["redirect"].is_null() {
            keys["to"] = json!("web");
        }
        read::<Rule>(keys).unwrap().check_within(limits).err().map(RuleViolation::key)
    }

    #[test]
    fn rule_that_kubernetes_defines_as_valid_is_refused_only_in_a_site() {
        for (keys, key) in [
            (json!({ "path": "/a;b" }), "path"),
            (json!({ "path": "/a/*" }), "path"),
            (json!({ "exact": "/a", "rewrite": { "prefix": "/b" } }), "rewrite.prefix"),
            (json!({ "redirect": { "status": 301 } }), "redirect"),
            (json!({ "redirect": { "port": 1, "status": 300 } }), "redirect.status"),
            (json!({ "cors": { "origins": ["*"], "credentials": true } }), "cors.credentials"),
            (json!({ "fault": {} }), "fault"),
            (json!({ "retry": { "timeout": "0s" } }), "retry.timeout"),
            (json!({ "retry": { "attempts": 6 } }), "retry.attempts"),
            (json!({ "retry": { "attempts": 10 } }), "retry.attempts"),
        ] {
            assert_eq!(refused_key(keys.clone(), &RuleLimits::SITE), Some(key));
            assert_eq!(refused_key(keys, &RuleLimits::KUBERNETES), None);
        }
    }

    #[test]
    fn rule_that_cannot_be_served_is_refused_everywhere() {
        for (keys, key) in [
            (json!({ "path": "/a", "exact": "/a" }), "path"),
            (json!({ "redirect": { "port": 1, "status": 200 } }), "redirect.status"),
            (json!({ "fault": { "status": 500, "percent": 101 } }), "fault.percent"),
            (json!({ "retry": { "attempts": 11 } }), "retry.attempts"),
            (json!({ "jwt": { "issuer": "i", "audience": "a" } }), "jwt"),
        ] {
            assert_eq!(refused_key(keys.clone(), &RuleLimits::SITE), Some(key));
            assert_eq!(refused_key(keys, &RuleLimits::KUBERNETES), Some(key));
        }
    }
}
