//! How large network policies and the objects about edge addresses may be. Beyond these limits they get a [`ObjectDiagnostic`](super::ObjectDiagnostic), and
//! policies fail closed.

use super::chunks::MAX_ENTRY_BYTES;

/// The most ports and port ranges of one rule.
pub(crate) const MAX_RULE_PORTS: usize = 1024;
/// The most entries that the NetworkPolicies of one namespace take. An ordinary policy has about ten.
pub(crate) const MAX_NAMESPACE_ENTRIES: usize = 200_000;
/// The most entries that all NetworkPolicies take. overlayd holds a million, with Services and their endpoints.
pub(crate) const MAX_CLUSTER_ENTRIES: usize = 400_000;
/// The most AddressPools. Their ranges take at most 84 KiB.
pub(crate) const MAX_POOLS: usize = 64;
/// The most bytes of JSON that all EgressAddresses take. They share one request to overlayd with the cluster's ranges.
pub(crate) const MAX_EGRESS_BYTES: usize = MAX_ENTRY_BYTES / 3 * 2;
