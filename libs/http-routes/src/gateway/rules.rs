//! Rules and sites as the controller builds them. They become text only when they are sent to a proxy.

use std::sync::{Arc, OnceLock};

use super::{ClientCertificates, IngressLogin, RouteBackend, RuleEntry, SitePlan};
use crate::entry::check_auth;
use crate::matching::RegexOrder;
use crate::nginx::NginxExtras;
use crate::rule::{Rule, RuleLimits};
use crate::values::{AnchoredRegex, RuleTarget, ValidationError};

/// The longest start of an invalid path that [`covering_rule`] matches on.
const MAX_COVERED_BYTES: usize = 64;

/// A rule with its backends.
#[derive(Debug, Clone, Default)]
pub struct RouteRule {
    /// The rule. Its `to` is empty.
    pub rule: Rule,
    /// The Services that get the requests. Without any, and without a redirect, the response is 500.
    pub backends: Vec<RouteBackend>,
    /// The Services that get copies, each with its share in percent.
    pub mirrors: Vec<(RouteBackend, f64)>,
    /// The Service behind the rule's `forward_auth`.
    pub auth: Option<Box<RouteBackend>>,
    /// The details of an Ingress's authentication.
    pub login: Option<Box<IngressLogin>>,
    /// For each rate limit, the object that has set it. Rules with the same owner share its buckets.
    pub limit_owners: Vec<String>,
    /// The further settings of an Ingress.
    pub nginx: Option<Box<NginxExtras>>,
    /// The fault for which it has no backends.
    pub closed_because: String,
    /// Whether it only keeps other rules from taking the requests of a refused Ingress.
    pub is_refused: bool,
}

impl RouteRule {
    /// A rule without backends.
    #[must_use]
    pub fn new(rule: Rule) -> Self {
        Self { rule, ..Self::default() }
    }

    /// Checks that a proxy can serve it.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn check(&self) -> Result<(), ValidationError> {
        check_auth(&self.rule, self.auth.as_deref())?;
        Ok(self.rule.check_within(&RuleLimits::KUBERNETES)?)
    }

    /// The bytes that it takes in a message.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        serde_json::to_string(&self.to_entry()).expect("all keys are strings").len()
    }

    fn to_entry(&self) -> RuleEntry {
        RuleEntry {
            rule: self.rule.to_table(),
            backends: self.backends.clone(),
            mirrors: self.mirrors.clone(),
            auth: self.auth.as_deref().cloned(),
            login: self.login.clone(),
            limit_owners: self.limit_owners.clone(),
            nginx: self.nginx.clone(),
            closed_because: self.closed_because.clone(),
            is_refused: self.is_refused,
            ..RuleEntry::default()
        }
    }
}

/// The value of `forward_auth.to` that stands for [`RouteRule::auth`].
#[must_use]
pub fn auth_target() -> RuleTarget {
    RuleTarget { service: "auth".to_owned(), port: None }
}

/// A rule that matches at least the requests that an invalid path or expression was meant to match.
#[must_use]
pub fn covering_rule(path: &str) -> Rule {
    let mut end = path.find(|c: char| !c.is_ascii_alphanumeric() && !"/-_".contains(c)).unwrap_or(path.len());
    // A quantifier may make the last character optional.
    if path[end..].starts_with(['?', '*', '{']) {
        end = end.saturating_sub(1);
    }

    let literal = &path[..end.min(MAX_COVERED_BYTES)];
    let regex = AnchoredRegex::try_from(format!("(?i){literal}.*")).expect("a short literal is a valid expression");
    Rule { regex: Some(regex), ..Rule::default() }
}

/// The rules of one host name at one listener. Two are equal if a proxy would get the same text.
#[derive(Debug)]
pub struct SiteRules {
    falls_through: bool,
    order: RegexOrder,
    /// The rules of each route. They are shared between translations, which makes an unchanged site cheap to recognise.
    routes: Vec<Arc<[RouteRule]>>,
    clients: Option<Box<ClientCertificates>>,
    text: OnceLock<String>,
}

impl SiteRules {
    /// A site with the rules of these routes.
    #[must_use]
    pub fn new(order: RegexOrder, routes: Vec<Arc<[RouteRule]>>) -> Self {
        Self { falls_through: false, order, routes, clients: None, text: OnceLock::new() }
    }

    /// The same site, but a request that no rule matches goes on to the next wider name.
    #[must_use]
    pub fn falling_through(self) -> Self {
        Self { falls_through: true, text: OnceLock::new(), ..self }
    }

    /// The same site with a requirement for client certificates, if there is one.
    #[must_use]
    pub(crate) fn with_clients(self, clients: Option<ClientCertificates>) -> Self {
        Self { clients: clients.map(Box::new), text: OnceLock::new(), ..self }
    }

    /// Whether any rule sends something to a pool.
    #[must_use]
    pub fn uses_pool(&self, pool: &str) -> bool {
        self.rules().any(|rule| {
            let mirrors = rule.mirrors.iter().map(|(backend, _)| backend);
            let mut backends = rule.backends.iter().chain(mirrors).chain(rule.auth.as_deref());
            backends.any(|backend| backend.pool.as_deref() == Some(pool))
        })
    }

    /// The text for a proxy, which [`SitePlan::parse`] reads.
    pub fn text(&self) -> &str {
        self.text.get_or_init(|| {
            let entries = self.rules().map(RouteRule::to_entry).collect();
            let clients = self.clients.clone();
            let plan = SitePlan { falls_through: self.falls_through, order: self.order, entries, clients };
            serde_json::to_string(&plan).expect("all keys are strings")
        })
    }

    fn rules(&self) -> impl Iterator<Item = &RouteRule> {
        self.routes.iter().flat_map(|rules| rules.iter())
    }
}

impl PartialEq for SiteRules {
    fn eq(&self, other: &Self) -> bool {
        if self.falls_through != other.falls_through || self.order != other.order {
            return false;
        }

        let shares_all_rules = self.routes.iter().map(Arc::as_ptr).eq(other.routes.iter().map(Arc::as_ptr));
        shares_all_rules && self.clients.is_none() && other.clients.is_none() || self.text() == other.text()
    }
}
