//! Routes a request as it was sent, and normalises or refuses only the parts that the site's rules depend on.

use http::request::Parts;
use http::{HeaderName, Method, header};

use super::Site;
use crate::access::METHOD_OVERRIDES;
use crate::forwarded::is_alike;
use crate::limit::{LimitBy, RateLimit};
use crate::normalise::{self, CheckedRequest, HostForm, PathForm};
use crate::readings;
use crate::reason::Reason;
use crate::rule::Rule;

/// The parts of a request that any rule of a site reads.
#[derive(Debug, Default)]
pub(super) struct RequestDependencies {
    on_path: bool,
    on_method: bool,
    on_headers: Vec<HeaderName>,
}

impl RequestDependencies {
    pub(super) fn of(rules: &[Rule]) -> Self {
        let mut dependencies = Self::default();
        for rule in rules {
            dependencies.on_path |= rule.exact.is_some() || rule.regex.is_some() || !rule.prefix().is_empty();
            dependencies.on_method |= !rule.method.is_empty();
            dependencies.add_limits(&rule.rate_limit);

            for name in rule.header.keys() {
                dependencies.add_header(&name.0);
            }
            if rule.authenticates() {
                dependencies.add_header(&header::AUTHORIZATION);
            }
            if rule.affinity.is_some() || rule.forward_auth.is_some() {
                dependencies.add_header(&header::COOKIE);
            }
        }
        dependencies
    }

    pub(super) fn add_limits(&mut self, limits: &[RateLimit]) {
        for limit in limits {
            if let LimitBy::Header(name) = &limit.by {
                self.add_header(name);
            }
        }
    }

    fn add_header(&mut self, name: &HeaderName) {
        if !self.on_headers.contains(name) {
            self.on_headers.push(name.clone());
        }
    }
}

impl Site {
    /// Returns the position of a request's rule, and leaves the request in the form in which it may be forwarded.
    /// `paths` is the setting of the proxy.
    ///
    /// # Errors
    /// When no rule matches, or servers could take the request for one of another rule.
    pub fn route(&self, head: &mut Parts, checked: &mut CheckedRequest, paths: PathForm) -> Result<usize, Reason> {
        if self.dependencies.on_method {
            normalise::check_method(&head.method)?;
        }
        if self.dependencies.on_path && checked.host_form == HostForm::Invalid {
            return Err(Reason::BadHost);
        }
        if self.dependencies.on_headers.contains(&header::COOKIE) {
            normalise::join_cookies(&mut head.headers)?;
        }

        let paths = self.settings.normalise_paths.unwrap_or(paths);
        let found = self.find_or_normalise(head, paths);

        let is_tunnel = checked.upgrade.is_some() || head.method == Method::CONNECT;
        if is_tunnel && self.tunnel_could_evade(found.ok()) {
            checked.allow_only_websocket(&head.method)?;
        }

        let rule = &self.rules[found?];
        if head.method == Method::CONNECT && self.acts_on_each_request(rule) {
            return Err(Reason::NoConnect);
        }
        if self.dependencies.on_path || rule.rewrite.is_some() {
            normalise::to_origin_form(&mut head.uri)?;
        }
        if rule.cache || paths == PathForm::Normalised {
            checked.normalise_host(&mut head.headers);
        }
        if rule.forward_auth.is_some() {
            normalise_for_authentication(head, checked)?;
        }
        found
    }

    /// Whether a rule reads this header, or one that servers confuse with it.
    #[must_use]
    pub fn reads_header(&self, name: &HeaderName) -> bool {
        let is_like = |other: &str| is_alike(name.as_str(), other);
        self.dependencies.on_headers.iter().map(HeaderName::as_str).any(is_like)
            || self.dependencies.on_method && METHOD_OVERRIDES.iter().copied().any(is_like)
    }

    /// Keeps the path if all the ways in which servers may read it lead to one rule, and otherwise tries its normal form.
    fn find_or_normalise(&self, head: &mut Parts, paths: PathForm) -> Result<usize, Reason> {
        // `OPTIONS *` and `CONNECT host:port` belong to the rule that takes any path.
        if !head.uri.path().starts_with('/') {
            return self.index.find_for_all(&self.rules, head, &["/*"]);
        }

        if paths == PathForm::AsSent {
            let found = self.find_as_sent(head);
            if found != Err(Reason::BadPath) {
                return found;
            }
        }
        head.uri = normalise::target(&head.uri)?;
        self.find(head)
    }

    fn find_as_sent(&self, head: &Parts) -> Result<usize, Reason> {
        if !self.dependencies.on_path {
            return self.index.find_for_all(&self.rules, head, &["/"]);
        }

        if normalise::is_normal(head.uri.path()) {
            let found = self.find(head);
            if found != Err(Reason::BadPath) {
                return found;
            }
        }
        let readings = readings::of(head.uri.path()).ok_or(Reason::BadPath)?;
        self.index.find_for_all(&self.rules, head, &readings)
    }

    /// Many servers answer any method with 200. After `CONNECT`, further requests would then pass such a rule unseen.
    fn acts_on_each_request(&self, rule: &Rule) -> bool {
        let is_limited = rule.max_body.is_some() || !rule.rate_limit.is_empty() || !self.settings.rate_limit.is_empty();
        is_limited || rule.authenticates() || rule.rewrite.is_some() || rule.request_headers.is_some()
    }

    /// Whether requests inside a tunnel of the rule `found` could get around another rule's guard.
    fn tunnel_could_evade(&self, found: Option<usize>) -> bool {
        let mut stricter = self.index.stricter_than(found).map(|at| &self.rules[at]);
        stricter.any(|guarded| found.is_none_or(|at| protects_service_of(guarded, &self.rules[at])))
    }
}

/// A rule that answers by itself may be there to hide a path of any service.
fn protects_service_of(guarded: &Rule, other: &Rule) -> bool {
    let is_shared = |service: &str| other.to.0.iter().any(|(target, _)| target.service == service);
    guarded.to.0.is_empty() || guarded.to.0.iter().any(|(target, _)| is_shared(&target.service))
}

/// An authentication service has rules of its own, which may depend on any part of a request.
fn normalise_for_authentication(head: &mut Parts, checked: &mut CheckedRequest) -> Result<(), Reason> {
    checked.allow_only_websocket(&head.method)?;
    normalise::check_method(&head.method)?;

    checked.require_host()?;
    checked.normalise_host(&mut head.headers);

    head.uri = normalise::target(&head.uri)?;
    normalise::other_readings(head.uri.path()).map(drop)
}

#[cfg(test)]
mod tests;
