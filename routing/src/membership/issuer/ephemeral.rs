//! Removes short-lived hosts. The authority's records say which; the ledger only follows them, and keeps nothing of such a host.

use std::collections::BTreeSet;

use overlay_wire::HostId;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::ephemeral::FIRST_RANGE_CHUNK;
use overlay_wire::membership::{AuthorityBody, Certificate, SerialNumber, SerialRanges, authority_shard};

use super::{Issuer, IssuerError};
use crate::membership::state::LedgerState;

impl Issuer {
    /// The records that remove these short-lived hosts, and that repeat earlier removals under a new key. Empty if members have it all.
    ///
    /// Publish them, and [hear](Self::hear) the members again. The next change then frees the hosts' names and subnets.
    ///
    /// # Errors
    /// When the ranges do not fit into this issuer's records.
    pub fn removal_records(&self, hosts: &[HostId]) -> Result<Vec<Record>, IssuerError> {
        let mut desired = removed_by(&self.heard.authority);
        for (_, held) in self.ephemeral_hosts().filter(|(host, _)| hosts.contains(host)) {
            desired.insert(held.admitted, held.admitted);
        }
        self.close_gaps(&mut desired);

        let owner = self.ca().as_owner();
        let own = || self.heard.authority.iter().filter(|record| record.key.owner == owner);
        if removed_by(own()).covers(&desired) {
            return Ok(Vec::new());
        }

        let mut records = Vec::new();
        let mut chunks = FIRST_RANGE_CHUNK..=u8::MAX;
        for ranges in desired.records() {
            let shard = authority_shard(self.state.slots.0, chunks.next().ok_or(IssuerError::Full("removed hosts"))?);
            let held = own().find(|record| record.key == RecordKey { owner, kind: RecordKind::AUTHORITY, shard });
            let version = held.map_or(1, |held| held.version.saturating_add(1));
            let record = self.ca.record(&self.cluster, shard, version, &AuthorityBody::Removed(ranges))?;
            if held.is_none_or(|held| held.body != record.body) {
                records.push(record);
            }
        }
        Ok(records)
    }

    /// The short-lived hosts among the members and in the ledger.
    fn ephemeral_hosts(&self) -> impl Iterator<Item = (HostId, &Certificate)> {
        let members = self.heard.certificates.iter().map(|(host, signed)| (host, signed));
        let all = members.chain(&self.state.issued).map(|(host, signed)| (*host, &signed.certificate));
        all.filter(|(_, held)| held.ephemeral_timeout().is_some())
    }

    /// Adds the serials between removals that belong to no short-lived host. Only this issuer knows that of its slot.
    fn close_gaps(&self, removed: &mut SerialRanges) {
        let Some(last) = removed.last_of_slot(self.slot()).filter(|_| self.twin().is_none()) else { return };
        let remaining = self.ephemeral_hosts().filter(|(host, _)| !self.state.revoked.contains(host));
        let admitted = remaining.map(|(_, held)| held.admitted);
        let kept: BTreeSet<SerialNumber> =
            admitted.filter(|serial| serial.slot() == self.slot() && *serial < last).collect();

        let mut first = SerialNumber(last.0 - last.counter() + 1);
        for serial in kept {
            removed.insert(first, SerialNumber(serial.0.saturating_sub(1)));
            first = SerialNumber(serial.0 + 1);
        }
        removed.insert(first, last);
    }

    /// Drops the removed hosts from the ledger. Returns whether that had not even given out their serials.
    pub(super) fn follow_removals(&self, next: &mut LedgerState) -> bool {
        let removed = removed_by(&self.heard.authority);
        let gone = next.issued.iter().filter(|(_, signed)| removed.removes(&signed.certificate));
        for host in gone.map(|(host, _)| *host).collect::<Vec<_>>() {
            next.issued.remove(&host);
            next.given.remove(&host).into_iter().flatten().for_each(|subnet| next.slice.release(subnet));
            next.tokens.values_mut().for_each(|entry| _ = entry.redeemed.remove(&host));
        }

        let first_free = removed.last_of_slot(self.slot()).map_or(0, |last| last.counter() + 1);
        let is_unknown = first_free > next.next_serial;
        next.next_serial = next.next_serial.max(first_free);
        is_unknown
    }
}

fn removed_by<'a>(records: impl IntoIterator<Item = &'a Record>) -> SerialRanges {
    let mut removed = SerialRanges::default();
    // Revocations are the many other records, and need not be read.
    for record in records.into_iter().filter(|record| record.key.shard & 0xff >= FIRST_RANGE_CHUNK.into()) {
        if let Ok(AuthorityBody::Removed(ranges)) = AuthorityBody::decode(&record.body) {
            removed.merge(&ranges);
        }
    }
    removed
}
