//! NetworkPolicies, ClusterNetworkPolicies and Nodes as the API writes them, and their reduction to the types of [`overlay_wire::kubernetes::policy`].
//!
//! Only the fields that matter are read. A part that cannot be understood never fails the object. It becomes a [`Flaw`], and the
//! policy then allows less than it may have meant to, never more. The formats must describe themselves, as JSON does.

mod cluster_policy;
mod flaw;
mod network_policy;
mod node;
mod values;

use serde::Deserialize;

pub use cluster_policy::ClusterPolicyObject;
pub use flaw::{Fallback, Fault, Flaw, Part};
pub use network_policy::NetworkPolicyObject;
pub use node::NodeObject;

use overlay_wire::kubernetes::policy::Policy;
use values::Lenient;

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
    pub fn reduce(&self) -> Reduced {
        match self {
            Self::NetworkPolicy(object) => object.reduce(),
            Self::ClusterNetworkPolicy(object) => object.reduce(),
        }
    }
}

/// A policy, and where it differs from its object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reduced {
    /// `NAMESPACE/NAME` for a NetworkPolicy, and `NAME` for a ClusterNetworkPolicy.
    pub key: String,
    /// The policy to enforce. Each rule keeps its position in the object.
    pub policy: Policy,
    /// The parts that are not enforced as they were written.
    pub flaws: Vec<Flaw>,
}

/// The metadata of a policy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Metadata {
    /// Its name.
    pub name: String,
    /// Its namespace. A NetworkPolicy without one is in `default`.
    pub namespace: Option<String>,
    annotations: Option<Annotations>,
}

#[derive(Debug, Clone, Deserialize)]
struct Annotations {
    #[serde(rename = "overlay/audit")]
    audit: Option<Lenient<String>>,
}

impl Metadata {
    fn is_audited(&self, flaws: &mut Vec<Flaw>) -> bool {
        let fault = match self.annotations.as_ref().and_then(|all| all.audit.as_ref()).map(Lenient::get) {
            None => return false,
            Some(Ok(value)) if value == "true" || value == "false" => return value == "true",
            Some(Ok(value)) => Fault::invalid("value", value, "\"true\" or \"false\""),
            Some(Err(fault)) => fault,
        };
        flaws.push(Flaw { part: Part::AuditAnnotation, fault, fallback: Fallback::Enforced });
        false
    }
}
