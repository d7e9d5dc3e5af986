//! NetworkPolicies, ClusterNetworkPolicies and Nodes as the API writes them, and their reduction to the types of [`overlay_wire::kubernetes::policy`].
//!
//! Only the fields that matter are read. A part that cannot be understood never fails the object. It becomes a [`PolicyDiagnostic`], and the
//! policy then allows less than it may have meant to, never more. The formats must describe themselves, as JSON does.

mod cluster_policy;
mod diagnostic;
mod network_policy;
mod node;
mod requests;
mod values;

use serde::Deserialize;

pub use cluster_policy::ClusterPolicyObject;
pub use diagnostic::{PolicyDiagnostic, PolicyFallback, PolicyFault, PolicyPart};
pub use network_policy::NetworkPolicyObject;
pub use node::NodeObject;

use overlay_wire::kubernetes::policy::{AUDIT_ANNOTATION, HTTP_AUDIT_ANNOTATION, KubernetesPolicy, RequestLimit};
use values::LenientValue;

/// A policy of either kind, told apart by its field `kind`.
#[derive(Debug, Clone, Deserialize)]
#[serde(tag = "kind")]
pub enum PolicyObject {
    /// From `networking.k8s.io/v1`.
    NetworkPolicy(NetworkPolicyObject),
    /// From `policy.networking.k8s.io`, in version `v1beta1` or `v1alpha2`.
    ClusterNetworkPolicy(ClusterPolicyObject),
}

impl PolicyObject {
    /// The policy that is enforced for this object.
    #[must_use]
    pub fn reduce(&self) -> ReducedPolicy {
        match self {
            Self::NetworkPolicy(object) => object.reduce(),
            Self::ClusterNetworkPolicy(object) => object.reduce(),
        }
    }
}

/// A policy, and where it differs from its object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReducedPolicy {
    /// `NAMESPACE/NAME` for a NetworkPolicy, and `NAME` for a ClusterNetworkPolicy.
    pub key: String,
    /// The policy to enforce. Each rule keeps its position in the object.
    pub policy: KubernetesPolicy,
    /// The parts that are not enforced as they were written.
    pub flaws: Vec<PolicyDiagnostic>,
}

/// The metadata of a policy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct PolicyMetadata {
    /// Its name.
    pub name: String,
    /// Its namespace. A NetworkPolicy without one is in `default`.
    pub namespace: Option<String>,
    annotations: Option<PolicyAnnotations>,
}

#[derive(Debug, Clone, Deserialize)]
struct PolicyAnnotations {
    #[serde(rename = "overlay/audit")]
    audit: Option<LenientValue<String>>,
    #[serde(rename = "overlay/http")]
    http: Option<LenientValue<String>>,
    #[serde(rename = "overlay/http-audit")]
    http_audit: Option<LenientValue<String>>,
}

impl PolicyMetadata {
    fn is_audited(&self, diagnostics: &mut Vec<PolicyDiagnostic>) -> bool {
        is_true(self.annotations.as_ref().and_then(|all| all.audit.as_ref())).unwrap_or_else(|fault| {
            diagnostics.push(PolicyDiagnostic {
                part: PolicyPart::Annotation(AUDIT_ANNOTATION),
                fault,
                fallback: PolicyFallback::Enforced,
            });
            false
        })
    }

    /// Applies the annotations about HTTP requests to a policy that is otherwise complete.
    fn limit_requests(&self, policy: &mut KubernetesPolicy, diagnostics: &mut Vec<PolicyDiagnostic>) {
        let Some(PolicyAnnotations { http: Some(text), http_audit, .. }) = &self.annotations else { return };
        let audit = is_true(http_audit.as_ref()).unwrap_or_else(|fault| {
            let part = PolicyPart::Annotation(HTTP_AUDIT_ANNOTATION);
            diagnostics.push(PolicyDiagnostic { part, fault, fallback: PolicyFallback::LimitEnforced });
            false
        });
        let lines = text.get().and_then(|text| requests::lines(text));
        requests::limit(policy, lines.map(|requests| RequestLimit { requests, audit }), diagnostics);
    }
}

fn is_true(annotation: Option<&LenientValue<String>>) -> Result<bool, PolicyFault> {
    match annotation.map(LenientValue::get).transpose()?.map(String::as_str) {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(value) => Err(PolicyFault::invalid("value", value, "\"true\" or \"false\"")),
    }
}
