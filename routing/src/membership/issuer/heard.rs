//! Updates the ledger from the allocations and revocations that the cluster knows about.
//!
//! The *ledger* is an issuer's stored list of tokens, subnets and certificates.
//! A ledger may know less than the members do, because it was rolled back or because two hosts imported the same
//! export. The members' state then takes precedence, and this issuer continues from there.

use std::collections::BTreeSet;

use overlay_wire::gossip::{Grant, GrantKind, Record, RecordKind};
use overlay_wire::membership::issuer::MAX_FREE_BLOCKS;
use overlay_wire::membership::{AuthorityBody, CaId, IssuerBody, MemberRights, SignedCertificate};
use overlay_wire::{HostId, Prefix};

use super::{Issuer, MAX_ISSUED, MAX_REVOKED, PendingChange};
use crate::membership::ca::is_older;
use crate::membership::ca_id;
use crate::membership::state::{BackupReserve, LedgerState};

/// The cluster state that an issuer must take into account. Gossip has verified all of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// This host, once it is known to be an issuer among others.
    pub host: Option<HostId>,
    /// The current certificates of the members and of this host.
    pub certificates: Vec<(HostId, SignedCertificate)>,
    /// The certificates that members still show although a reissued one is active.
    pub outdated: Vec<(HostId, SignedCertificate)>,
    /// The records of authorities.
    pub authority: Vec<Record>,
    /// This host's last ISSUER record, with the ledger version at that time.
    pub own: Option<(u64, IssuerBody)>,
    /// The ISSUER records of other issuers.
    pub issuers: Vec<(HostId, IssuerBody)>,
}

/// The findings from comparing the ledger with the members' state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LedgerFindings {
    /// The ledger was rolled back, so its token entries can no longer be trusted.
    pub is_behind: bool,
    /// The number of tokens withdrawn as a result.
    pub withdrawn: usize,
}

impl ClusterState {
    /// An authority's records.
    pub(super) fn records_of(&self, authority: CaId) -> impl Iterator<Item = &Record> {
        let key = (authority.as_owner(), RecordKind::AUTHORITY);
        self.authority.iter().filter(move |record| (record.key.owner, record.key.kind) == key)
    }

    /// The hosts that members know to be revoked by this authority: all of them, and those that issuers of other slots revoked.
    pub(super) fn revoked_by(&self, authority: CaId, slot: u8) -> (BTreeSet<HostId>, BTreeSet<HostId>) {
        let by_others = self.records_of(authority).filter(|record| !is_of_slot(record, slot));
        (self.records_of(authority).flat_map(revoked_in).collect(), by_others.flat_map(revoked_in).collect())
    }
}

/// The hosts that a record of an authority revokes.
pub(super) fn revoked_in(record: &Record) -> Vec<HostId> {
    match AuthorityBody::decode(&record.body) {
        Ok(AuthorityBody::Revoked(hosts)) => hosts,
        _ => Vec::new(),
    }
}

fn is_of_slot(record: &Record, slot: u8) -> bool {
    record.key.shard >> 8 == u16::from(slot)
}

impl Issuer {
    /// Tells the issuer what the members currently hold. All later changes take it into account.
    pub fn hear(&mut self, heard: ClusterState) {
        if let Some((version, body)) = &heard.own
            && *version > self.state.generation
        {
            // An earlier issuer on this host had a different part of the pool, in which case nothing is missing here.
            self.is_behind |= body.slot == self.state.slots.0;
            self.state.generation = *version;
        }
        self.heard = heard;
        self.heard_at = self.state.generation;
    }

    /// The change that brings the ledger up to date with the members; `None` if it already is.
    #[must_use]
    pub fn catch_up(&self) -> Option<PendingChange<LedgerFindings>> {
        let (mut next, value) = self.reconciled_ledger(0);
        next.generation = self.state.generation;
        if next == self.state && !value.is_behind {
            return None;
        }
        next.generation += 1;
        Some(PendingChange { next, value })
    }

    /// The ISSUER record to publish, and its version.
    #[must_use]
    pub fn said(&self) -> (u64, IssuerBody) {
        let mut free: Vec<Prefix> = self.slice().free().collect();
        free.sort_by_key(|block| (if block.is_ipv4() { block.len() + 96 } else { block.len() }, *block));
        free.truncate(MAX_FREE_BLOCKS);
        free.sort_unstable();
        (self.generation(), IssuerBody { ca: self.ca(), slot: self.state.slots.0, free })
    }

    /// Another host that allocates from the same part of the pool, because both imported the same export or one is a
    /// clone.
    #[must_use]
    pub fn twin(&self) -> Option<HostId> {
        let is_twin = |body: &IssuerBody| (body.ca, body.slot) == (self.ca(), self.state.slots.0);
        self.heard.issuers.iter().find(|(_, body)| is_twin(body)).map(|(host, _)| *host)
    }

    /// The other issuers that have imported this export. Issuers on a release without ISSUER records are recognised by
    /// their certificate, which they signed themselves.
    #[must_use]
    pub fn importers(&self) -> Vec<HostId> {
        let own = (self.ca(), self.slot());
        let has_imported = |(host, SignedCertificate { certificate, .. }): &&(HostId, SignedCertificate)| {
            let reported = self.heard.issuers.iter().find(|(issuer, _)| issuer == host);
            let theirs =
                reported.map_or((certificate.ca, certificate.serial.slot()), |(_, body)| (body.ca, body.slot.into()));
            Some(*host) != self.heard.host && certificate.rights.contains(MemberRights::ISSUER) && theirs == own
        };
        self.heard.certificates.iter().filter(has_imported).map(|(host, _)| *host).collect()
    }

    /// Hosts revoked by this issuer but not by any trusted authority. The members no longer trust its key, so they
    /// readmit them.
    #[must_use]
    pub fn lost_revocations(&self, trusted: &[CaId]) -> Vec<HostId> {
        let known: BTreeSet<HostId> =
            trusted.iter().flat_map(|ca| self.heard.records_of(*ca)).flat_map(revoked_in).collect();
        self.state.revoked.iter().copied().filter(|host| !known.contains(host)).collect()
    }

    /// Copies the state, merges in what the members hold, and frees the subnets that are due.
    pub(super) fn reconciled_ledger(&self, unix_now: u64) -> (Box<LedgerState>, LedgerFindings) {
        let mut next = self.state.clone();
        let slice = &mut next.slice;
        next.freeing.retain(|(at, prefix)| {
            let keep = *at > unix_now;
            if !keep {
                slice.release(*prefix);
            }
            keep
        });
        if next.reserve.as_ref().is_some_and(|reserve| self.has_been_imported(reserve)) {
            next.reserve = None;
        }
        let is_unknown =
            self.follow_removals(&mut next) | self.merge_certificates(&mut next) | self.merge_revocations(&mut next);
        // Something was signed in this slot that the ledger lacks. That is proof too, unless another host signs in the same slot.
        let is_behind = self.is_behind || (is_unknown && self.twin().is_none() && self.importers().is_empty());
        let mut withdrawn = 0;
        for entry in next.tokens.values_mut().filter(|entry| is_behind && !entry.is_revoked) {
            entry.is_revoked = true;
            withdrawn += 1;
        }
        (next, LedgerFindings { is_behind, withdrawn })
    }

    /// Whether a member signs, or was signed, in a reserve's slot. A backup of it is then in use, and the next needs another.
    fn has_been_imported(&self, reserve: &BackupReserve) -> bool {
        let slot = reserve.slots.0;
        let is_signed_there =
            |(_, signed): &(HostId, SignedCertificate)| signed.certificate.serial.slot() == slot.into();
        // A recovery has begun the slots anew, so the records of its former issuers do not count.
        let is_ours = |ca: CaId| self.trusted().iter().any(|key| ca_id(key) == ca);
        let has_issuer = self.heard.issuers.iter().any(|(_, body)| body.slot == slot && is_ours(body.ca));
        slot != self.state.slots.0 && (has_issuer || self.heard.certificates.iter().any(is_signed_there))
    }

    /// Marks the subnets and serials of valid certificates as used. Returns whether this issuer signed any that its
    /// ledger lacks.
    fn merge_certificates(&self, next: &mut LedgerState) -> bool {
        let mut is_unknown = false;
        let slot = u16::from(next.slots.0);
        for (host, signed) in &self.heard.certificates {
            if next.revoked.contains(host) {
                continue;
            }
            let reported = &signed.certificate;
            for prefix in reported.grants.iter().filter(|grant| grant.kind() == GrantKind::Explicit).map(Grant::prefix)
            {
                if next.slice.exclude(&prefix) {
                    next.given.entry(*host).or_default().push(prefix);
                }
            }
            for serial in [reported.serial, reported.admitted] {
                if serial.slot() == slot && serial.counter() >= next.next_serial {
                    next.next_serial = serial.counter() + 1;
                    is_unknown = true;
                }
                // That slot was handed out by an export that this ledger no longer knows about.
                if (slot + 1..next.slots.1).contains(&serial.slot()) {
                    next.slots.1 = serial.slot();
                }
            }
            let is_newer = next.issued.get(host).is_none_or(|known| is_older(&known.certificate, reported));
            if reported.serial.slot() == slot && is_newer && next.issued.len() < MAX_ISSUED {
                next.issued.insert(*host, signed.clone());
            }
        }
        is_unknown
    }

    /// Keeps hosts revoked that were revoked in this issuer's name. Returns whether its ledger lacked any.
    fn merge_revocations(&self, next: &mut LedgerState) -> bool {
        let mut is_unknown = false;
        let own = self.heard.records_of(self.ca()).filter(|record| is_of_slot(record, next.slots.0));
        for host in own.flat_map(revoked_in).collect::<Vec<_>>() {
            if !next.revoked.contains(&host) && next.revoked.len() < MAX_REVOKED {
                next.revoked.push(host);
                is_unknown = true;
            }
        }
        is_unknown
    }

    /// Runs an operation on a state whose slice excludes other issuers' free blocks. If two issuers have overlapping
    /// blocks, both pick the same winner: the one with the smaller block, or else the one with the lower id.
    pub(super) fn excluding_other_issuers<T>(
        &self,
        next: &mut LedgerState,
        act: impl FnOnce(&mut LedgerState) -> T,
    ) -> T {
        let of_others = self.heard.issuers.iter().filter(|(_, body)| body.ca == self.ca());
        let blocks = of_others.flat_map(|(host, body)| body.free.iter().map(|block| (*host, *block)));
        let is_theirs = |(host, block): &(HostId, Prefix)| {
            let yields = |own: Prefix| own.covers(block) && (own != *block || Some(*host) < self.heard.host);
            next.slice.free().any(yields)
        };
        let theirs: Vec<Prefix> = blocks.filter(is_theirs).map(|(_, block)| block).collect();
        for block in &theirs {
            next.slice.exclude(block);
        }
        let done = act(next);
        // The exclusion is temporary: when an issuer is forgotten, its part becomes available again.
        theirs.iter().for_each(|block| next.slice.release(*block));
        done
    }
}
