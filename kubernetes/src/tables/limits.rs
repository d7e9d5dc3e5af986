//! How large network policies may be. Beyond these limits they fail closed, and get a [`Flaw`](super::Flaw).

/// The most ports and port ranges of one rule.
pub(crate) const MAX_RULE_PORTS: usize = 1024;
/// The most entries that the NetworkPolicies of one namespace take. An ordinary policy has about ten.
pub(crate) const MAX_NAMESPACE_ENTRIES: usize = 200_000;
/// The most entries that all NetworkPolicies take. overlayd holds a million, with Services and their endpoints.
pub(crate) const MAX_CLUSTER_ENTRIES: usize = 400_000;
