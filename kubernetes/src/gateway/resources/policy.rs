//! BackendTLSPolicies and RoutePolicies.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use overlay_routes::jwt::JwtKeySet;
use overlay_routes::kubernetes::fields::UncheckedField;
use overlay_routes::limit::RateLimit;
use overlay_routes::rule::{FaultInjection, PathAndQuery, SignIn};
use overlay_routes::values::{CertificateList, Field, Range, Size, Url};
use overlay_wire::service::TimeSpan;
use serde::Deserialize;

use super::reference::{ObjectRef, VerbatimValue};

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BackendTlsPolicySpec {
    pub(crate) target_refs: Vec<ObjectRef>,
    pub(crate) validation: BackendValidation,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BackendValidation {
    pub(crate) hostname: String,
    pub(crate) ca_certificate_refs: Vec<ObjectRef>,
    #[serde(rename = "wellKnownCACertificates")]
    pub(crate) well_known_authorities: WellKnownAuthorities,
    pub(crate) subject_alt_names: Vec<SubjectAltName>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum WellKnownAuthorities {
    System,
    #[default]
    #[serde(other)]
    None,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct SubjectAltName {
    pub(crate) hostname: Option<String>,
    pub(crate) uri: Option<String>,
}

/// A RoutePolicy. Its settings protect routes, so they are checked strictly: one that is not understood closes its targets.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RoutePolicySpec {
    pub(crate) target_refs: Vec<VerbatimValue<ObjectRef>>,
    pub(crate) basic_auth: BasicAuth,
    pub(crate) cache: UncheckedField<Option<bool>>,
    pub(crate) compress: UncheckedField<Option<bool>>,
    pub(crate) deny_sources: UncheckedField<Option<Vec<Range>>>,
    pub(crate) fault: UncheckedField<Option<FaultInjection>>,
    pub(crate) forward_auth: UncheckedField<Option<PolicyForwardAuth>>,
    pub(crate) jwt: UncheckedField<Option<PolicyJwt>>,
    pub(crate) max_body: UncheckedField<Option<Size>>,
    pub(crate) max_requests: UncheckedField<Option<NonZeroU32>>,
    pub(crate) rate_limit: UncheckedField<Option<Vec<RateLimit>>>,
    pub(crate) retry: UncheckedField<Option<PolicyRetry>>,
    pub(crate) sources: UncheckedField<Option<Vec<Range>>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BasicAuth {
    pub(crate) secret_name: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct PolicyForwardAuth {
    #[serde(default)]
    pub(crate) backend_ref: ObjectRef,
    pub(crate) path: PathAndQuery,
    #[serde(default)]
    pub(crate) copy: Vec<Field>,
    #[serde(default)]
    pub(crate) sign_in: UncheckedField<Option<SignIn>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct PolicyJwt {
    pub(crate) issuer: String,
    pub(crate) audience: String,
    pub(crate) keys: Option<JwtKeySet>,
    #[serde(default)]
    pub(crate) keys_url: UncheckedField<Option<Url>>,
    pub(crate) ca: Option<CertificateList>,
    #[serde(default)]
    pub(crate) claims: BTreeMap<String, Field>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct PolicyRetry {
    pub(crate) attempts: Option<u8>,
    pub(crate) statuses: Vec<u16>,
    pub(crate) timeout: Option<TimeSpan>,
    pub(crate) backoff: Option<TimeSpan>,
    pub(crate) unsafe_methods: bool,
}
