//! Routes. All five kinds share these types, because the simpler kinds only leave fields out.

use std::fmt;

use overlay_routes::kubernetes::fields::UncheckedField;
use overlay_routes::kubernetes::lenient;
use overlay_routes::values::FieldValue;
use serde::Deserialize;
use serde_json::Value;

use super::reference::{ObjectRef, VerbatimValue};

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteSpec {
    pub(crate) parent_refs: Vec<VerbatimValue<ObjectRef>>,
    pub(crate) hostnames: Vec<String>,
    pub(crate) rules: Vec<RuleSpec>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RuleSpec {
    pub(crate) name: Option<String>,
    pub(crate) matches: Vec<RouteMatch>,
    pub(crate) filters: Vec<RouteFilter>,
    pub(crate) backend_refs: Vec<BackendRef>,
    pub(crate) timeouts: RouteTimeouts,
    pub(crate) retry: Option<RetrySpec>,
    pub(crate) session_persistence: Option<SessionPersistence>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteMatch {
    pub(crate) path: PathMatch,
    pub(crate) method: Option<MethodMatch>,
    pub(crate) headers: Vec<NamedMatch>,
    pub(crate) query_params: Vec<NamedMatch>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct PathMatch {
    pub(crate) r#type: PathMatchType,
    pub(crate) value: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum PathMatchType {
    Exact,
    RegularExpression,
    #[default]
    #[serde(other)]
    PathPrefix,
}

/// The match of a header or a query parameter.
#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct NamedMatch {
    pub(crate) r#type: MatchType,
    pub(crate) name: String,
    pub(crate) value: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum MatchType {
    RegularExpression,
    #[default]
    #[serde(other)]
    Exact,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub(crate) enum MethodMatch {
    Http(String),
    Grpc(GrpcMethod),
}

impl From<Value> for MethodMatch {
    fn from(value: Value) -> Self {
        match value {
            Value::String(method) => Self::Http(method),
            value => Self::Grpc(lenient::read(&value)),
        }
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct GrpcMethod {
    pub(crate) r#type: MatchType,
    pub(crate) service: Option<String>,
    pub(crate) method: Option<String>,
}

/// A reference with further fields beside its own. `#[serde(flatten)]` would not read them leniently.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub(crate) struct BackendRef {
    pub(crate) reference: ObjectRef,
    pub(crate) options: BackendOptions,
}

impl From<Value> for BackendRef {
    fn from(value: Value) -> Self {
        Self { reference: lenient::read(&value), options: lenient::read(&value) }
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct BackendOptions {
    pub(crate) weight: Option<u64>,
    pub(crate) filters: Vec<RouteFilter>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteTimeouts {
    pub(crate) request: Option<String>,
    pub(crate) backend_request: Option<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct RetrySpec {
    /// The CRD allows a negative number, which counts as absent.
    pub(crate) attempts: Option<i64>,
    pub(crate) codes: Vec<u16>,
    pub(crate) backoff: Option<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SessionPersistence {
    pub(crate) r#type: SessionType,
    /// The cookie's name up to release 1.6 of the Gateway API.
    pub(crate) session_name: Option<String>,
    pub(crate) cookie: SessionCookie,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct SessionCookie {
    pub(crate) name: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum SessionType {
    Header,
    #[default]
    #[serde(other)]
    Cookie,
}

/// A filter. Its type says which of the other fields counts.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteFilter {
    pub(crate) r#type: FilterType,
    pub(crate) request_header_modifier: HeaderFilter,
    pub(crate) response_header_modifier: HeaderFilter,
    pub(crate) url_rewrite: RewriteFilter,
    pub(crate) request_redirect: RedirectFilter,
    pub(crate) cors: CorsFilter,
    pub(crate) request_mirror: MirrorFilter,
    pub(crate) extension_ref: ObjectRef,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(field_identifier)]
pub(crate) enum FilterType {
    RequestHeaderModifier,
    ResponseHeaderModifier,
    #[serde(rename = "URLRewrite")]
    UrlRewrite,
    RequestRedirect,
    #[serde(rename = "CORS")]
    Cors,
    RequestMirror,
    ExtensionRef,
    Other(String),
}

impl fmt::Display for FilterType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UrlRewrite => f.write_str("URLRewrite"),
            Self::Cors => f.write_str("CORS"),
            Self::Other(name) => f.write_str(name),
            named_alike => write!(f, "{named_alike:?}"),
        }
    }
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct HeaderFilter {
    pub(crate) set: Vec<HttpHeader>,
    pub(crate) add: Vec<HttpHeader>,
    pub(crate) remove: Vec<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct HttpHeader {
    pub(crate) name: String,
    pub(crate) value: UncheckedField<FieldValue>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct RewriteFilter {
    pub(crate) hostname: Option<String>,
    pub(crate) path: PathModifier,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RedirectFilter {
    pub(crate) scheme: Option<String>,
    pub(crate) hostname: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) status_code: Option<u16>,
    pub(crate) path: PathModifier,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PathModifier {
    pub(crate) replace_full_path: Option<String>,
    pub(crate) replace_prefix_match: Option<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CorsFilter {
    pub(crate) allow_origins: Vec<String>,
    pub(crate) allow_methods: Vec<String>,
    pub(crate) allow_headers: Vec<String>,
    pub(crate) expose_headers: Vec<String>,
    pub(crate) allow_credentials: bool,
    pub(crate) max_age: Option<u32>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MirrorFilter {
    pub(crate) backend_ref: ObjectRef,
    pub(crate) percent: Option<f64>,
    pub(crate) fraction: Fraction,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct Fraction {
    pub(crate) numerator: Option<f64>,
    pub(crate) denominator: Option<f64>,
}
