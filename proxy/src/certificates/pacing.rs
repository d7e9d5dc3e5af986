//! Paces a host's orders, so that neither a large file of sites nor a flood of claims overruns the authority.

use std::collections::BTreeMap;

use overlay_wire::bucket::{Millis, Rate, TokenBucket};

use super::limits::OrderSubject;
use super::public_pki;
use crate::clock::now_ms;
use crate::tables::ActiveTables;

/// The orders that may start without a pause.
const BURST: u64 = 20;
const ALL_ORDERS: Rate = Rate { per_second: 1, burst: BURST };
/// The time between two first orders for claims. Let's Encrypt allows an account one order in 36 seconds.
const PUBLIC_CLAIM_INTERVAL_S: u64 = 60;
const PRIVATE_CLAIM_INTERVAL_S: u64 = 2;

pub(super) struct OrderPacing {
    all: TokenBucket<Millis>,
    /// By delegation. A token is a second.
    claims: BTreeMap<String, TokenBucket<Millis>>,
}

impl OrderPacing {
    pub(super) fn new() -> Self {
        Self { all: TokenBucket::full(ALL_ORDERS, Millis(now_ms())), claims: BTreeMap::new() }
    }

    /// Counts an order if it may start now.
    pub(super) fn admit(&mut self, subject: &OrderSubject, tables: &ActiveTables) -> bool {
        let now = Millis(now_ms());
        if !self.all.has(ALL_ORDERS, 1, now) {
            return false;
        }

        if let Some(share) = subject.charged_quota() {
            self.claims.retain(|delegation, _| tables.delegations.contains_key(delegation));

            let cost = claim_interval_s(subject, tables);
            let rate = Rate { per_second: 1, burst: BURST * cost };
            let bucket = self.claims.entry(share.delegation.clone()).or_insert_with(|| TokenBucket::full(rate, now));
            if !bucket.take(rate, cost, now) {
                return false;
            }
        }
        self.all.take(ALL_ORDERS, 1, now)
    }

    /// Takes back an order that has not reached the authority.
    pub(super) fn refund(&mut self, subject: &OrderSubject, tables: &ActiveTables) {
        self.all.refund(1);

        if let Some(bucket) = subject.charged_quota().and_then(|share| self.claims.get_mut(&share.delegation)) {
            bucket.refund(claim_interval_s(subject, tables));
        }
    }
}

/// The time between two orders of one delegation. The delegations share the rate equally.
fn claim_interval_s(subject: &OrderSubject, tables: &ActiveTables) -> u64 {
    let is_public = public_pki::is_public_authority(&subject.directory);
    let interval_s = if is_public { PUBLIC_CLAIM_INTERVAL_S } else { PRIVATE_CLAIM_INTERVAL_S };
    interval_s * tables.delegations.keys().filter(|pattern| pattern.starts_with('*')).count().max(1) as u64
}
