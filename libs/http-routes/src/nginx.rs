//! The behaviour of ingress-nginx that no key of a [`Rule`](crate::Rule) describes. Every rule of an Ingress has [`NginxExtras`].

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use regex_lite::Captures;
use serde::{Deserialize, Serialize};

use crate::headers::remove_where;
use crate::reason::Reason;
use crate::values::{AnchoredRegex, Field, FieldValue};
use crate::variables::NginxText;
use crate::{forwarded, normalise};

pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
/// The statuses to which nginx's `add_header` applies without `always`.
pub(crate) const SUCCESSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];

/// The further settings of an Ingress's rule.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NginxExtras {
    /// The names that variables refer to.
    pub origin: SourceObjects,
    /// Whether the rule takes only requests that would otherwise go to a rule of its own namespace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_nested: bool,
    /// The value of `Strict-Transport-Security`, for clients that use HTTPS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hsts: Option<FieldValue>,
    /// The changes to a request before it is authenticated.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub input_headers: Vec<HeaderEdit>,
    /// The changes to a request after those of its rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub request_headers: Vec<HeaderEdit>,
    /// The last changes to a response, also to the proxy's own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub response_headers: Vec<HeaderEdit>,
    /// The `Host` that the backend gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<NginxText>,
    /// The query that the backend gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<NewQuery>,
    /// The value of `X-Forwarded-Prefix`, if it has groups of the rule's `regex`, such as `${1}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_prefix: Option<String>,
    /// The key that chooses the instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_by: Option<NginxText>,
    /// The attributes of the affinity cookie.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cookie: Option<CookieAttributes>,
    /// The status for requests beyond a rate limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limited_status: Option<u16>,
    /// Whether an upload of unknown length is received whole before the backend gets it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub buffers_uploads: bool,
    /// The client's headers that are passed on.
    #[serde(skip_serializing_if = "HeaderNames::is_any")]
    pub header_names: HeaderNames,
}

/// The names that a client's headers may have. To CGI, `X_User` and `X.User` are both `X-User`, which a proxy in front may vouch for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeaderNames {
    /// All that HTTP allows.
    #[default]
    Any,
    /// Letters, digits, hyphens and underscores.
    WithUnderscores,
    /// Letters, digits and hyphens.
    Plain,
}

impl HeaderNames {
    fn is_any(&self) -> bool {
        *self == Self::Any
    }

    /// Removes the headers with other names.
    pub fn remove_others(self, headers: &mut HeaderMap) {
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_' && self == Self::WithUnderscores;
        if !self.is_any() {
            remove_where(headers, |name| !name.as_str().bytes().all(is_allowed));
        }
    }
}

impl NginxExtras {
    /// Fills in [`Self::forwarded_prefix`] for the target that was sent. As in nginx, a group that the rule lacks is empty.
    #[must_use]
    pub fn forwarded_prefix_edit(&self, regex: Option<&AnchoredRegex>, sent: &Uri) -> Option<HeaderEdit<HeaderValue>> {
        let template = self.forwarded_prefix.as_ref()?;
        let path = normalise::path(sent.path()).unwrap_or_default();
        let groups = regex.and_then(|regex| regex.0.captures(&path));
        let value = fill(template, groups.as_ref(), str::to_owned);
        let value = HeaderValue::try_from(value).unwrap_or(HeaderValue::from_static(""));
        Some(HeaderEdit { name: Field(FORWARDED_PREFIX), value, operation: HeaderOperation::Set })
    }
}

/// Replaces each `${N}` of a template by that group.
fn fill(template: &str, groups: Option<&Captures<'_>>, escape: impl Fn(&str) -> String) -> String {
    let mut parts = template.split("${");
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for (number, rest) in parts.filter_map(|part| part.split_once('}')) {
        let group = groups.and_then(|groups| groups.get(number.parse().ok()?));
        filled += &escape(group.map_or("", |group| group.as_str()));
        filled += rest;
    }
    filled
}

/// The objects that a rule comes from.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceObjects {
    /// Their namespace.
    pub namespace: String,
    /// The Ingress.
    pub ingress: String,
    /// The Service.
    pub service: String,
    /// The number or the name of its port.
    pub port: String,
}

/// The part of `Set-Cookie` after the value.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CookieAttributes {
    /// All attributes but `Secure`.
    pub text: String,
    /// Whether `Secure` is added for plain HTTP too.
    pub is_always_secure: bool,
}

/// A change to one header. An empty value is never sent, so setting it removes the header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderEdit<Value = NginxText> {
    /// The header.
    pub name: Field,
    /// Its value.
    pub value: Value,
    /// The kind of change.
    pub operation: HeaderOperation,
}

/// The kinds of [`HeaderEdit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeaderOperation {
    /// Replaces the header and its look-alikes.
    Set,
    /// Adds a line.
    Add,
    /// Adds a line to a success or a redirect.
    AddOnSuccess,
}

impl HeaderEdit<HeaderValue> {
    /// Changes the headers of a request, or of a response with a status. A full map gets no further header.
    pub fn apply(self, headers: &mut HeaderMap, status: Option<StatusCode>) {
        match self.operation {
            HeaderOperation::Set => forwarded::remove_alike(headers, &[&self.name.0]),
            HeaderOperation::AddOnSuccess if !status.is_some_and(|status| SUCCESSES.contains(&status.as_u16())) => {
                return;
            }
            HeaderOperation::Add | HeaderOperation::AddOnSuccess => {}
        }
        if !self.value.is_empty() {
            let _ = headers.try_append(self.name.0, self.value);
        }
    }
}

/// The query of a `rewrite-target`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewQuery {
    /// The parameters, in which `${1}` stands for a group of the rule's `regex`.
    pub template: String,
    /// Whether the client's parameters follow.
    pub keeps_sent: bool,
}

impl NewQuery {
    /// Joins a rewritten path with the query for the target that was sent.
    ///
    /// # Errors
    /// When the result is not a valid target.
    pub fn apply(&self, regex: Option<&AnchoredRegex>, sent: &Uri, new_path: &str) -> Result<Uri, Reason> {
        let path = normalise::path(sent.path())?;
        let groups = regex.and_then(|regex| regex.0.captures(&path));

        // A part of the path must not become a parameter of its own.
        let escape = |value: &str| value.replace('&', "%26").replace(';', "%3B").replace('+', "%2B");
        let mut query = fill(&self.template, groups.as_ref(), escape);

        if self.keeps_sent
            && let Some(sent) = sent.query()
        {
            query = format!("{query}&{sent}");
        }
        let mark = if query.is_empty() { "" } else { "?" };
        format!("{new_path}{mark}{query}").parse().map_err(|_| Reason::BadPath)
    }
}
