//! One rule of a site: which requests it takes, where they go, and what happens to them on the way.

mod check;
mod emit;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use http::HeaderName;
use overlay_wire::service::TimeSpan;
use overlay_wire::service::visitor::VisitorEntry;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::check::{LintPolicy, RuleLimits, RuleViolation};
use crate::cors::CorsPolicy;
use crate::jwt::JwtPolicy;
use crate::keys::keyed;
use crate::limit::RateLimit;
pub use crate::password::HtpasswdUser;
use crate::respond::FixedResponse;
use crate::rewrite::{HeaderChanges, HostName, MatchedPath, Path, Redirect, UrlRewrite};
use crate::values::{
    AnchoredRegex, CertificateList, Field, Method, Range, RuleTarget, Size, ValidationError, WeightedTargets, is_in,
    parsed,
};

/// The wait for a response's head, as in nginx.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest silence of a response or a tunnel. Event streams and WebSockets can be silent for long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

keyed! {
    /// A rule, with the settings that it inherits from its site. `docs/reference/sites.md` describes each key.
    #[derive(Debug, Clone, Default, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Rule {
        /// Its name in traces and logs.
        pub name: Option<String> => Match Single,
        /// A prefix of whole segments.
        pub path: Option<Path> => Match Single,
        /// The whole path.
        pub exact: Option<Path> => Match Single,
        /// An expression for the whole path.
        pub regex: Option<AnchoredRegex> => Match Single,
        /// The methods; all if empty.
        pub method: Vec<Method> => Match List,
        /// Headers that must all match.
        pub header: BTreeMap<Field, ValueMatch> => Match Single,
        /// Query parameters that must all match.
        pub query: BTreeMap<String, ValueMatch> => Match Single,
        /// The services that get the requests; empty if the proxy responds itself.
        pub to: WeightedTargets => Connection Single,
        /// The place to which clients are sent.
        pub redirect: Option<Box<Redirect>> => Request Single,
        /// The response, in place of a service's.
        pub respond: Option<Box<FixedResponse>> => Request Single,
        /// The change to the host and path.
        pub rewrite: Option<Box<UrlRewrite>> => Request Single,
        /// The changes to the request's headers.
        pub request_headers: Option<Box<HeaderChanges>> => Request Single,
        /// The changes to the response's headers.
        pub response_headers: Option<Box<HeaderChanges>> => Request Single,
        /// The service that gets copies.
        pub mirror: Option<Box<RequestMirror>> => Request Single,
        /// The other origins that may use it.
        pub cors: Option<Box<CorsPolicy>> => Request Single,
        /// The cookie that keeps a client with one instance.
        pub affinity: Option<CookieName> => Request Single,
        /// The protocol that the instances speak.
        pub protocol: UpstreamProtocol => Request Single,
        /// TLS to the instances.
        pub tls: Option<Box<BackendTls>> => Request Single,
        /// Whether the instances expect a PROXY header.
        pub proxy_protocol: bool => Connection Single,
        /// The wait for a response's head, from the last byte of the request.
        pub timeout: Option<TimeSpan> => Request Single,
        /// The longest silence after that.
        pub idle_timeout: Option<TimeSpan> => Connection Single,
        /// The time for which requests and streams may go on after their instance has ended.
        pub drain_timeout: Option<TimeSpan> => Connection Single,
        /// The retries beyond those that are always safe.
        pub retry: Option<Box<RetryPolicy>> => Request Single,
        /// The delays and errors that it injects.
        pub fault: Option<Box<FaultInjection>> => Request Single,
        /// The most requests in flight to one of its services.
        pub max_requests: Option<NonZeroU32> => Request Single,
        /// The largest body of a request.
        pub max_body: Option<Size> => Request Single,
        /// Its own rate limits. Those of the site apply too.
        pub rate_limit: Vec<RateLimit> => Request List,
        /// The clients that may use it, among the visitors of its site; all of those if empty.
        pub visitors: Vec<VisitorEntry> => Connection List,
        /// The addresses that may use it; all if empty.
        pub sources: Vec<Range> => Connection List,
        /// The addresses that may not.
        pub deny_sources: Vec<Range> => Connection List,
        /// The users who may use it, with the hashes of their passwords.
        pub basic_auth: Vec<HtpasswdUser> => Request List,
        /// The tokens that it accepts.
        pub jwt: Option<Box<JwtPolicy>> => Request Single,
        /// The service that decides about each request.
        pub forward_auth: Option<Box<ForwardAuth>> => Request Single,
        /// Whether a `forward_auth.sign_in` that is a path gets the client's whole URL.
        pub return_url: bool => Request Single,
        /// The clients that need no password, token or permission.
        pub skip_login: Vec<Range> => Request List,
        /// Whether responses are compressed.
        pub compress: bool => Request Single,
        /// Whether responses are cached.
        pub cache: bool => Request Single,
    }
}

/// The value that a header or a query parameter must have.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "Value")]
pub enum ValueMatch {
    /// This text.
    Exactly(String),
    /// A text that matches.
    Like(AnchoredRegex),
}

impl ValueMatch {
    /// Whether a value fits.
    #[must_use]
    pub fn fits(&self, value: &[u8]) -> bool {
        match self {
            Self::Exactly(text) => text.as_bytes() == value,
            Self::Like(pattern) => pattern.0.is_match(&String::from_utf8_lossy(value)),
        }
    }
}

impl TryFrom<Value> for ValueMatch {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let regex = value.as_object().filter(|table| table.len() == 1).and_then(|table| table.get("regex")?.as_str());
        match (value.as_str(), regex) {
            (Some(text), _) => Ok(Self::Exactly(text.to_owned())),
            (_, Some(regex)) => regex.to_owned().try_into().map(Self::Like),
            _ => Err("give a quoted string, or { regex = \"…\" }".to_owned()),
        }
    }
}

/// A service that gets copies of requests. Its responses are dropped.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestMirror {
    /// The service.
    pub to: RuleTarget,
    /// The share of requests; all if absent.
    pub percent: Option<f64>,
}

parsed! {
    /// The name of a cookie.
    CookieName(String), "the name of a cookie",
    |text| text.parse::<HeaderName>().ok().map(|_| text.to_owned())
}

/// The protocol between the proxy and an instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpstreamProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2, which gRPC needs. WebSockets still use HTTP/1.1.
    #[serde(alias = "grpc")]
    Http2,
    /// The version that the client speaks.
    Same,
}

impl UpstreamProtocol {
    /// Whether a request of this version goes on over HTTP/2.
    #[must_use]
    pub fn is_http2_for(self, client: http::Version) -> bool {
        self == Self::Http2 || self == Self::Same && client == http::Version::HTTP_2
    }
}

/// A delay or an error, for testing how clients cope with it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FaultInjection {
    /// The pause before the request goes on. It counts towards the rule's timeout.
    pub delay: Option<TimeSpan>,
    /// The status of the response, in place of the service's.
    pub status: Option<u16>,
    /// The share of requests; all if absent.
    pub percent: Option<f64>,
}

/// TLS to the instances.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "RawBackendTls", into = "RawBackendTls")]
pub struct BackendTls {
    /// The name that their certificates must have. It can be empty for a URL, or if they are not verified.
    pub name: HostName,
    /// The trusted authorities, or the certificates themselves; those of the system if absent.
    pub ca: Option<CertificateList>,
    /// Whether their certificates are checked.
    pub verify: bool,
}

impl BackendTls {
    /// The server name that is sent, if there is one.
    #[must_use]
    pub fn server_name(&self) -> Option<&str> {
        if self.name.0.is_empty() { None } else { Some(&self.name.0) }
    }
}

/// The keys of `tls` as they are written.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `name`, `ca` or `verify`")]
struct RawBackendTls {
    name: Option<HostName>,
    ca: Option<CertificateList>,
    /// Left out unless it is false.
    #[serde(skip_serializing_if = "Option::is_none")]
    verify: Option<bool>,
}

impl TryFrom<RawBackendTls> for BackendTls {
    type Error = &'static str;

    fn try_from(raw: RawBackendTls) -> Result<Self, Self::Error> {
        let verify = raw.verify.unwrap_or(true);
        if raw.name.is_none() && raw.ca.is_none() && raw.verify.is_none() {
            return Err("give the `name` in the instances' certificates, or skip the check with `verify = false`");
        }
        Ok(Self { name: raw.name.unwrap_or(HostName(String::new())), ca: raw.ca, verify })
    }
}

impl From<BackendTls> for RawBackendTls {
    fn from(tls: BackendTls) -> Self {
        let name = tls.server_name().map(|name| HostName(name.to_owned()));
        let is_implied = tls.verify && (name.is_some() || tls.ca.is_some());
        let verify = if is_implied { None } else { Some(tls.verify) };
        Self { name, ca: tls.ca, verify }
    }
}

/// Retries of requests that an instance has received.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RetryPolicy {
    /// The most retries of one request; 2 if absent.
    pub attempts: Option<u8>,
    /// The statuses that are retried.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub statuses: Vec<u16>,
    /// The wait for each attempt.
    pub timeout: Option<TimeSpan>,
    /// The pause before each retry.
    pub backoff: Option<TimeSpan>,
    /// Whether requests such as POST are retried too, although they may have had an effect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unsafe_methods: bool,
}

parsed! {
    /// A path with an optional query.
    PathAndQuery(http::Uri), "a path that begins with /",
    |text| text.parse().ok().filter(|_| text.starts_with('/'))
}

parsed! {
    /// A URL to which the client's URL is appended, or a path to which its path and query are appended.
    SignIn(String), "a URL or a path, such as /oauth2/start?rd=",
    |text| text.parse::<http::Uri>().ok().filter(|it| it.scheme().is_some() || text.starts_with('/')).map(|_| text.to_owned())
}

/// A service that is asked about each request. A status of 2xx lets the request pass, and the client gets any other response.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardAuth {
    /// The service.
    pub to: RuleTarget,
    /// The path that is asked for.
    pub path: PathAndQuery,
    /// The headers of its response that the backend gets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copy: Vec<Field>,
    /// The place to which a client is sent if the response is 401.
    pub sign_in: Option<SignIn>,
}

impl Rule {
    /// The prefix that it matches, without a final slash.
    #[must_use]
    pub fn prefix(&self) -> &str {
        self.path.as_ref().map_or("", |path| path.0.trim_end_matches('/'))
    }

    /// Its match of the path, for rewrites and redirects.
    #[must_use]
    pub fn matched(&self) -> MatchedPath<'_> {
        MatchedPath { prefix: self.prefix(), regex: self.regex.as_ref() }
    }

    /// The wait for a response's head.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(TIMEOUT, TimeSpan::duration)
    }

    /// The longest silence of a response or a tunnel.
    #[must_use]
    pub fn idle_timeout(&self) -> Duration {
        self.idle_timeout.map_or(IDLE_TIMEOUT, TimeSpan::duration)
    }

    /// The number of `to`, `redirect` and `respond` that it has.
    pub(crate) fn destinations(&self) -> usize {
        usize::from(!self.to.0.is_empty()) + usize::from(self.redirect.is_some()) + usize::from(self.respond.is_some())
    }

    /// Whether it responds to every request with a fixed error.
    pub(crate) fn responds_with_error(&self) -> bool {
        self.respond.as_ref().is_some_and(|response| response.is_refusal())
    }

    /// Whether clients have to prove who they are.
    #[must_use]
    pub fn authenticates(&self) -> bool {
        !self.basic_auth.is_empty() || self.jwt.is_some() || self.forward_auth.is_some()
    }

    /// Whether this client has to.
    #[must_use]
    pub fn authenticates_client(&self, client: IpAddr) -> bool {
        self.authenticates() && !is_in(&self.skip_login, client)
    }

    /// Every service that it sends anything to.
    pub fn targets(&self) -> impl Iterator<Item = &RuleTarget> {
        let others = self.mirror.iter().map(|it| &it.to).chain(self.forward_auth.iter().map(|it| &it.to));
        self.to.0.iter().map(|(target, _)| target).chain(others)
    }

    /// The headers by which it tells backends who the user is.
    pub fn identity_fields(&self) -> impl Iterator<Item = &HeaderName> {
        let claims = self.jwt.iter().flat_map(|jwt| jwt.claims.values());
        claims.chain(self.forward_auth.iter().flat_map(|it| &it.copy)).map(|name| &name.0)
    }

    /// The headers of requests that it sets or removes.
    pub fn changed_fields(&self) -> impl Iterator<Item = &HeaderName> {
        self.request_headers.iter().flat_map(|it| it.set.keys().chain(&it.remove)).map(|name| &name.0)
    }

    /// The same rule with the name and the match conditions of another.
    #[must_use]
    pub fn with_match_of(self, other: Self) -> Self {
        let Self { name, path, exact, regex, method, header, query, .. } = other;
        Self { name, path, exact, regex, method, header, query, ..self }
    }

    /// Checks a rule of a site.
    pub(crate) fn check(&self) -> Result<(), ValidationError> {
        Ok(self.check_within(&RuleLimits::SITE)?)
    }
}
