//! The reasons why an Ingress is refused, or served differently than it asks.

use std::collections::BTreeSet;

use super::cluster::SecretError;
use crate::claims;
use crate::kubernetes::ObjectKey;
use crate::kubernetes::service::ServiceError;
use crate::values::{ValidationError, quoted};

/// The differences from ingress-nginx that hold for every Ingress, and so are in no verdict.
pub const GENERAL_DIFFERENCES: &[&str] = &[
    "the proxy's own error pages differ from nginx's",
    "a path that a backend could read as a better protected one, such as /ADMIN for /admin, gets 400",
    "with auth-url, or beside a better protected path of the same Service, only WebSockets can upgrade a connection",
    "with auth-url, the backend gets the path with its double slashes merged",
    "no auth-url response is cached, and if its service fails, clients get 503 and not 500",
    "redirects keep the request's query and its trailing slash",
    "a client's own X-Forwarded- headers, Forwarded and X-Original-URL do not reach the backend",
    "a wildcard host covers any number of labels, not only one",
    "/healthz gets 404 under a host name that no Ingress has, so let balancers probe by address",
    "a rewrite neither decodes the path nor merges its slashes",
    "source ranges and logins come before a redirect",
    "a trusted balancer's X-Forwarded-Host does not replace the Host",
    "headers beyond 8 KiB and TRACE requests reach the backend",
    "a request that matches no path gets 404, without the redirect or the login of its host's oldest Ingress",
    "the backend's Server and X-Accel- headers reach the client, and X-Accel-Redirect is not followed",
    "a request that times out is not sent to another pod",
    "while a Service has no ready pod, its terminating pods get the requests",
    "an affinity cookie has SameSite=Lax and Path=/ by default, and a canary's header wins over it",
    "with enable-cors, only requests with an Origin get the headers, and the backend cannot allow further origins",
    "with enable-cors, the proxy answers all preflights and no other OPTIONS",
    "the burst of a rate limit is one request less",
];

/// The verdict on one Ingress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IngressVerdict {
    /// Every reason why it is not served.
    pub refusals: Vec<IngressRefusal>,
    /// The differences from ingress-nginx, and harmless notes.
    pub warnings: Vec<IngressWarning>,
    /// The Secret with the passwords that protect it.
    pub password_secret: Option<String>,
}

/// A verdict in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum IngressFidelity {
    /// It is served as by ingress-nginx, apart from the [`GENERAL_DIFFERENCES`].
    Same,
    /// It is served, and no difference is known, but no test has compared some part of it.
    #[serde(rename = "not_compared")]
    NotCompared,
    /// It is served, but clients, backends or operators can notice a difference.
    Different,
    /// It is not served.
    Refused,
}

impl IngressVerdict {
    /// Sums it up.
    #[must_use]
    pub fn fidelity(&self) -> IngressFidelity {
        if self.is_refused() {
            IngressFidelity::Refused
        } else if self.differences().next().is_some() {
            IngressFidelity::Different
        } else if self.uncompared().next().is_some() {
            IngressFidelity::NotCompared
        } else {
            IngressFidelity::Same
        }
    }

    /// Whether it has any refusal.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        !self.refusals.is_empty()
    }

    /// The warnings that somebody can notice.
    pub fn differences(&self) -> impl Iterator<Item = &IngressWarning> {
        self.warnings.iter().filter(|warning| warning.is_difference())
    }

    /// The warnings about what no test has compared.
    pub fn uncompared(&self) -> impl Iterator<Item = &IngressWarning> {
        self.warnings.iter().filter(|warning| warning.is_uncompared())
    }

    /// The harmless warnings.
    pub fn notes(&self) -> impl Iterator<Item = &IngressWarning> {
        self.warnings.iter().filter(|warning| !warning.is_difference() && !warning.is_uncompared())
    }

    pub(super) fn refuse(&mut self, refusal: IngressRefusal) {
        if !self.refusals.contains(&refusal) {
            self.refusals.push(refusal);
        }
    }

    pub(super) fn warn(&mut self, warning: IngressWarning) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}

/// The reason why an Ingress is not served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum IngressRefusal {
    #[error("the annotation {name} is {}, which is not {expected}", quoted(value))]
    MalformedAnnotation { name: String, value: String, expected: &'static str },
    #[error("an annotation is not valid: {0}")]
    InvalidAnnotation(#[from] ValidationError),
    #[error(
        "the annotation {0} is configuration for nginx, which may protect the backend; \
         replace it with an HTTPRoute or a RoutePolicy"
    )]
    Snippet(String),
    #[error("the annotation {annotation} cannot be translated: {why}")]
    UntranslatableSnippet { annotation: String, why: String },
    #[error(
        "the annotation {0} is another controller's protection, which would be missing; \
         replace it, or set overlay/ignore-foreign-protections to \"true\""
    )]
    ForeignProtection(String),
    #[error(
        "the annotation {0} protects the backend in a way that is not supported; \
         remove it, or use a Gateway with a RoutePolicy"
    )]
    UnsupportedProtection(String),
    #[error("{annotation} of the Ingress {ingress} protects its whole host, and is not supported")]
    GuardedHost { annotation: String, ingress: String },
    #[error("with ssl-passthrough the proxy sees no requests, so it cannot authenticate them")]
    PassthroughWithAuth,
    #[error("ssl-passthrough needs a host without a wildcard in each rule")]
    PassthroughWithWildcard,
    #[error("proxy-ssl-verify needs the annotations proxy-ssl-secret and proxy-ssl-name")]
    IncompleteVerification,
    #[error("proxy-ssl-name is {0}, which is not a host name")]
    InvalidServerName(String),
    #[error("auth-type needs the annotation auth-secret")]
    NoPasswordSecret,
    #[error("auth-tls-verify-client needs the annotation auth-tls-secret")]
    NoAuthoritySecret,
    #[error("the annotation {name} cannot be used: {why}")]
    InvalidLogin { name: &'static str, why: String },
    #[error("auth-tls-secret needs a host in each rule")]
    CertificatesWithoutHost,
    #[error("the Ingress {0} demands client certificates for the whole host, and is refused; correct that one first")]
    UnusableCertificates(ObjectKey),
    #[error(
        "the older Ingress {0} admits other client certificates to this host; give both the same auth-tls-* annotations"
    )]
    OtherCertificates(ObjectKey),
    #[error("{0} is in another namespace; copy it to that of the Ingress")]
    ForeignObject(String),
    #[error("auth-url needs an Ingress of its own for {0}, without authentication, ranges or rewrites")]
    NoAuthIngress(String),
    #[error("a snippet closes {0} or gives it a header with variables, so auth-url must name the Service itself")]
    SnippetOnAuthPath(String),
    #[error("the canary's header: {}", .0.why)]
    InvalidCanary(ValidationError),
    #[error("the backend of {0} is not a Service")]
    NotAService(String),
    #[error("the path {0} is an expression, so write its spaces and non-ASCII characters as %XX")]
    UnescapedExpression(String),
    #[error("the path {path}: {why}")]
    InvalidPath { path: String, why: String },
    #[error("{}", claims::refusal(host, holder))]
    HostTaken { host: String, holder: String },
    #[error("the Secret {0} is in another namespace")]
    ForeignSecret(String),
    #[error(transparent)]
    InvalidRule(ValidationError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl IngressRefusal {
    pub(super) fn login(name: &'static str, why: impl ToString) -> Self {
        Self::InvalidLogin { name, why: why.to_string() }
    }

    pub(super) fn malformed(name: &str, value: &str, expected: &'static str) -> Self {
        Self::MalformedAnnotation { name: name.to_owned(), value: value.to_owned(), expected }
    }
}

/// A difference from ingress-nginx with its consequence, or a harmless note.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum IngressWarning {
    #[error("the annotation {0} is another controller's, so any protection that it gives is missing")]
    ForeignProtection(String),
    #[error("the classes {} get the same address, so none of them keeps an Ingress private; \
         add a class to the chart's value gateway.classes to give it an address of its own", .0.join(", "))]
    MixedClasses(Vec<String>),
    #[error("the annotation {0} is not needed here")]
    IgnoredAnnotation(String),
    #[error("the annotation {0} has no effect")]
    UnknownAnnotation(String),
    #[error("the annotation {name} {consequence}")]
    Differs { name: String, consequence: &'static str },
    #[error("the annotation {name} has no effect, because {} is not {expected}", quoted(value))]
    IgnoredValue { name: String, value: String, expected: &'static str },
    #[error(
        "tls names no Secret and the class has no defaultCertificate, so clients see a certificate that they do not trust"
    )]
    NoCertificate,
    #[error("{0}, so clients see a certificate that they do not trust")]
    UnusableCertificate(SecretError),
    #[error("{0}, so clients see the default certificate")]
    DefaultCertificateInstead(SecretError),
    #[error("the default certificate does not cover {0}, so clients do not trust it")]
    UncoveredHost(String),
    #[error("tls does not list {0} and no certificate covers it, so plain HTTP is not redirected")]
    UnlistedHost(String),
    #[error("the alias {host} is not served: {}", claims::refusal(host, holder))]
    AliasTaken { host: String, holder: String },
    #[error("the rule without paths has no effect: {}", claims::refusal(host, holder))]
    RuleIgnored { host: String, holder: String },
    #[error("a snippet rewrites to {0}, which is closed, rewritten again or on no path, so those requests get 503")]
    UnservedRewrite(String),
    #[error("the directive {0} only tunes nginx, and is not needed here")]
    IgnoredDirective(String),
    #[error("the path {0} is served without its trailing slash too, where ingress-nginx redirects to it")]
    NoSlashRedirect(String),
    #[error("{path} is not redirected, because the Ingress {holder} of another namespace serves it")]
    RedirectTaken { path: String, holder: ObjectKey },
    #[error("a snippet of its host may close requests below {0} that nginx lets pass")]
    ClosesMore(String),
    #[error("the older Ingress {holder} has the path {path}")]
    PathTaken { path: String, holder: ObjectKey },
    #[error("no other Ingress has the path {0} of this canary")]
    LoneCanary(String),
    #[error(
        "its defaultBackend gets no requests for {host}, because only the oldest Ingress of a host, {holder}, sets that"
    )]
    DefaultTaken { host: String, holder: ObjectKey },
    #[error("the Ingress {rival} has the path {path} too and is of the same age, so ingress-nginx serves that one")]
    PathTied { path: String, rival: ObjectKey },
    #[error("for the port {port} of the Service {service}, ingress-nginx finds another targetPort or none")]
    OtherPort { service: ObjectKey, port: String },
    #[error("{name} of the Ingress {holder} {consequence}")]
    DiffersByOther { name: &'static str, holder: ObjectKey, consequence: &'static str },
    #[error("{what} {why}")]
    Uncompared { what: &'static str, why: &'static str },
    #[error("the annotation {name} {why}")]
    UncomparedAnnotation { name: String, why: &'static str },
    #[error(
        "it shares {scope} with the Ingress {other}, whose {name} differs, and ingress-nginx takes only one for both"
    )]
    UncomparedPair { scope: String, other: ObjectKey, name: String },
    #[error(transparent)]
    Backend(ServiceError),
}

impl IngressWarning {
    /// Whether clients, backends or operators can notice it.
    #[must_use]
    pub(crate) fn is_difference(&self) -> bool {
        let is_note = matches!(
            self,
            Self::IgnoredAnnotation(_)
                | Self::UnknownAnnotation(_)
                | Self::IgnoredDirective(_)
                | Self::DefaultCertificateInstead(_)
        );
        !is_note && !self.is_uncompared()
    }

    fn is_uncompared(&self) -> bool {
        matches!(self, Self::Uncompared { .. } | Self::UncomparedAnnotation { .. } | Self::UncomparedPair { .. })
    }

    /// The warning for serving several classes together, which people use to keep private hosts apart.
    #[must_use]
    pub(crate) fn for_classes(classes: &BTreeSet<&str>) -> Option<Self> {
        (classes.len() > 1).then(|| Self::MixedClasses(classes.iter().map(ToString::to_string).collect()))
    }
}
