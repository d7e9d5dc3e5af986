//! The AddressPools and EgressAddresses of the cluster, within the limits of overlayd's tables.
//!
//! They are kept with the policies, because a new pod waits for the EgressAddresses as it does for its policies.

use std::collections::BTreeSet;

use overlay_wire::edge::MAX_ADDRESSES;
use serde_json::Value;

use super::list::WatchedList;
use super::object::ReduceForPolicies;
use crate::edge::{API_VERSION, AddressPool, EgressRule, split_active_pools};
use crate::tables::chunks::json_bytes;
use crate::tables::limits::MAX_EGRESS_BYTES;
use crate::tables::{EdgeTables, ObjectDiagnostic, ObjectFindings, VersionKind};

const POOL: VersionKind = (API_VERSION, "AddressPool");
const EGRESS: VersionKind = (API_VERSION, "EgressAddress");

impl ReduceForPolicies for AddressPool {
    fn reduce(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Option<Self>> {
        Ok(Some(Self::of(object, diagnostics)))
    }
}

impl ReduceForPolicies for EgressRule {
    fn reduce(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Option<Self>> {
        Self::of(object, diagnostics).map(Some)
    }
}

/// The objects of both kinds.
#[derive(Debug, Default)]
pub(super) struct EdgeLists {
    pub(super) pools: WatchedList<AddressPool>,
    pub(super) egress: WatchedList<EgressRule>,
}

impl EdgeLists {
    pub(super) fn is_complete(&self) -> bool {
        self.pools.is_complete && self.egress.is_complete
    }

    /// The combined edge configuration, if any object has changed since the last call.
    pub(super) fn take(&mut self) -> Option<EdgeTables> {
        let changed = self.pools.take_changed().len() + self.egress.take_changed().len();
        (changed > 0).then(|| self.combine(|_, _, _| {}))
    }

    pub(super) fn add_findings(&self, findings: &mut ObjectFindings) {
        self.egress.add_diagnostics(findings, EGRESS);
        self.pools.add_diagnostics(findings, POOL);
        self.combine(|kind, name, diagnostic| {
            let uid = if kind == POOL { self.pools.uid(name) } else { self.egress.uid(name) };
            findings.add(kind, name, uid, &diagnostic);
        });
    }

    /// Fills the tables, the oldest object first, and tells `report` about each one that does not fit.
    fn combine(&self, mut report: impl FnMut(VersionKind, &str, ObjectDiagnostic)) -> EdgeTables {
        let [pools, beyond] = split_active_pools(self.pools.values().map(|(name, pool)| (name.as_str(), &**pool)));
        beyond.iter().for_each(|(name, _)| report(POOL, name, ObjectDiagnostic::TooManyPools));
        let balancer_ranges = pools.iter().flat_map(|(_, pool)| &pool.ranges).copied().collect();
        let mut edge = EdgeTables { balancer_ranges, ..EdgeTables::default() };
        let mut rules: Vec<_> = self.egress.values().collect();
        rules.sort_by_key(|(_, rule)| &rule.created);
        let (mut bytes, mut addresses) = (0, BTreeSet::new());
        for (name, rule) in rules {
            let mut entry = rule.entry.clone();
            let needed = json_bytes(&(name, &entry));
            if bytes + needed > MAX_EGRESS_BYTES {
                report(EGRESS, name, ObjectDiagnostic::EgressTooLarge);
                continue;
            }
            bytes += needed;
            if let Some(address) = entry.exit.addresses.iter().find(|address| addresses.contains(*address)) {
                report(EGRESS, name, ObjectDiagnostic::NoGateway(format!("an older EgressAddress has {address}")));
                entry.exit.addresses.clear();
            } else if addresses.len() + entry.exit.addresses.len() > MAX_ADDRESSES {
                let why = format!("older EgressAddresses use up the cluster's {MAX_ADDRESSES} edge addresses");
                report(EGRESS, name, ObjectDiagnostic::NoGateway(why));
                entry.exit.addresses.clear();
            }
            addresses.extend(entry.exit.addresses.iter().copied());
            edge.egress.insert(name.clone(), entry);
        }
        edge
    }
}
