//! The details of an Ingress's authentication for which a rule has no keys.

use http::{HeaderName, StatusCode};
use serde::{Deserialize, Serialize};

use crate::nginx::SUCCESSES;
use crate::values::{Field, Method, Range};
use crate::variables::NginxText;

/// The additions to a rule's `basic_auth` and `forward_auth`. A proxy refuses fields that it does not know.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IngressLogin {
    /// The realm of the password; the host if absent.
    pub realm: Option<String>,
    /// The ranges that need no login, if one guard is enough. They replace the rule's `sources`.
    pub satisfy_any: Option<Vec<Range>>,
    /// The exchange with the authentication service.
    pub subrequest: Option<AuthSubrequest>,
    /// Whether the rule answers a certificate authority, which has no client certificate.
    pub is_challenge: bool,
}

/// The request to an authentication service, and the use of its response.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthSubrequest {
    /// The method; GET if absent.
    pub method: Option<Method>,
    /// The path and query, if they have variables.
    pub target: Option<NginxText>,
    /// The value of `Host`, if a snippet sets it.
    pub host: Option<NginxText>,
    /// The headers that are set, in this order. An empty value removes its header.
    pub headers: Vec<(Field, NginxText)>,
    /// The URL to which a client is sent after 401. It replaces the rule's `sign_in`.
    pub sign_in: Option<Vec<AuthTextPart>>,
    /// The headers that the backend gets beside the rule's `copy`.
    pub identity: Vec<(Field, Vec<AuthTextPart>)>,
    /// Whether the client gets the service's cookies even with a backend's error.
    pub always_sets_cookies: bool,
}

/// A part of a text that is put together once the service has responded.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthTextPart {
    /// A text with the variables of the client's request.
    Request(NginxText),
    /// A header of the service's response.
    Response(Field),
}

impl IngressLogin {
    /// The headers by which it tells backends who the user is.
    pub fn identity_fields(&self) -> impl Iterator<Item = &HeaderName> {
        self.subrequest.iter().flat_map(|subrequest| &subrequest.identity).map(|(name, _)| &name.0)
    }
}

impl AuthSubrequest {
    /// Whether the service's cookies go with a backend's response.
    #[must_use]
    pub fn sets_cookies_on(&self, status: StatusCode) -> bool {
        self.always_sets_cookies || SUCCESSES.contains(&status.as_u16())
    }
}
