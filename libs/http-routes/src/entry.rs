//! One rule of a Gateway with its backends, as the controller sends it to a proxy.

mod login;

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use self::login::{AuthSubrequest, AuthTextPart, IngressLogin};
use crate::nginx::NginxExtras;
use crate::reason::Reason;
use crate::rewrite::HeaderChanges;
use crate::rule::{Rule, UpstreamProtocol};
use crate::values::{RuleTarget, ValidationError, WeightedTargets, read};

/// A [`RouteRule`](crate::gateway::RouteRule) as it is sent to a proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleEntry {
    /// The keys of a [`Rule`], without `to`.
    pub rule: Map<String, Value>,
    /// The Services that get the requests. Without any, and without a redirect, the response is 500.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backends: Vec<RouteBackend>,
    /// The Services that get copies, each with its share in percent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<(RouteBackend, f64)>,
    /// The Service behind the rule's `forward_auth`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth: Option<RouteBackend>,
    /// The details of an Ingress's authentication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub login: Option<Box<IngressLogin>>,
    /// For each rate limit, the object that has set it. Rules with the same share its buckets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub limit_owners: Vec<String>,
    /// The further settings of an Ingress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nginx: Option<Box<NginxExtras>>,
    /// The fault for which it answers 500. Only `trace` shows it; clients never see it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub closed_because: String,
    /// Whether it only keeps other rules from taking the requests of a refused Ingress.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_refused: bool,
    /// The query and fragment of `redirect.path`, which 0.6.0's controller sends apart from it.
    #[serde(skip_serializing)]
    pub redirect_suffix: String,
    /// The real entry, if this one is a stand-in that 0.6.0's controller has put around it. `SitePlan::parse` unwraps it.
    #[serde(rename = "since_0_4", skip_serializing)]
    pub wrapped: Option<Box<RuleEntry>>,
}

impl RuleEntry {
    /// Checks it, and returns its rule.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn to_rule(&self) -> Result<Rule, ValidationError> {
        let mut rule: Rule = read(Value::Object(self.rule.clone()))?;
        self.backends.iter().try_for_each(|backend| backend.header_changes().map(drop))?;
        check_auth(&rule, self.auth.as_ref())?;
        // With `satisfy_any`, a client outside the ranges may still log in.
        if rule.authenticates() && self.login.as_ref().is_some_and(|login| login.satisfy_any.is_some()) {
            rule.sources.clear();
        }
        if let Some(path) = rule.redirect.as_mut().and_then(|redirect| redirect.path.as_mut()) {
            path.0.push_str(&self.redirect_suffix);
        }

        let target =
            |backend: &RouteBackend| RuleTarget { service: backend.pool.clone().unwrap_or_default(), port: None };
        rule.to = WeightedTargets(self.backends.iter().map(|backend| (target(backend), backend.weight)).collect());
        Ok(rule)
    }

    /// The response that all its requests get in place of a backend's.
    #[must_use]
    pub fn refusal(&self) -> Option<Reason> {
        let responds_itself = self.rule.contains_key("redirect") || self.rule.contains_key("respond");
        let leads_nowhere = !responds_itself && self.backends.iter().all(|it| it.weight == 0);
        if self.is_refused { Some(Reason::IngressRefused) } else { leads_nowhere.then_some(Reason::NoBackend) }
    }
}

pub(crate) fn check_auth(rule: &Rule, auth: Option<&RouteBackend>) -> Result<(), ValidationError> {
    let has_service = auth.is_some_and(|backend| backend.pool.is_some());
    if rule.forward_auth.is_some() != has_service {
        return Err(ValidationError::new("forward_auth", "it has no service"));
    }
    Ok(())
}

/// One port of a Service, and the way to speak to it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteBackend {
    /// The key of its instances; `None` for a reference that is not valid, whose share of the requests gets 500.
    pub pool: Option<String>,
    /// Its share of the requests.
    pub weight: u32,
    /// Its protocol.
    pub protocol: UpstreamProtocol,
    /// TLS to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<ServiceTls>,
    /// The host in subrequests to it, if it decides about requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The changes to the headers of requests that only it gets.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub request_headers: Value,
    /// The same for its responses.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub response_headers: Value,
}

impl RouteBackend {
    /// Sets its changes to the headers of requests.
    pub fn set_request_headers(&mut self, changes: &HeaderChanges) {
        self.request_headers = serde_json::to_value(changes).expect("header names are strings");
    }

    /// Sets its changes to the headers of responses.
    pub fn set_response_headers(&mut self, changes: &HeaderChanges) {
        self.response_headers = serde_json::to_value(changes).expect("header names are strings");
    }

    /// Its changes to the headers of requests and of responses.
    ///
    /// # Errors
    /// When they are not valid.
    pub fn header_changes(&self) -> Result<[Option<Box<HeaderChanges>>; 2], ValidationError> {
        Ok([read(self.request_headers.clone())?, read(self.response_headers.clone())?])
    }
}

/// TLS to a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTls {
    /// The server name that is sent.
    pub server_name: Option<String>,
    /// The authorities of its certificates.
    pub trust: BackendTrust,
    /// The DNS names and URIs of which its certificates must have one.
    pub names: Vec<String>,
    /// The certificate that the proxy shows.
    pub client: Option<TlsCredential>,
}

/// The authorities that a backend's certificate may come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendTrust {
    /// The public ones.
    System,
    /// These, in PEM.
    Given(String),
    /// The certificate is not checked, which is the default of ingress-nginx.
    Anybody,
}

/// A certificate chain and its key, in PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsCredential {
    /// The Secret that has them.
    pub origin: String,
    /// The chain.
    pub chain: String,
    /// The key.
    pub key: String,
    /// The server names for which it is shown; those in the certificate if absent.
    pub hosts: Option<Vec<String>>,
}

impl fmt::Debug for TlsCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsCredential").field("origin", &self.origin).finish_non_exhaustive()
    }
}
