//! Revocation and rotation: the records an authority signs, and their effect on the ledger.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::authority::{KEYS_SHARD, MAX_RETIRED};
use overlay_wire::membership::{AuthorityBody, CaId, Certificate, REVOKED_PER_RECORD, authority_shard};
use overlay_wire::{HostId, Prefix};

use super::heard::revoked_in;
use super::{Issuer, IssuerError, MAX_REVOKED, PendingChange};
use crate::identity::IdentityPublic;
use crate::membership::state::LedgerState;
use crate::membership::{COOLDOWN_SECS, CaKey, ca_id};

/// The result of [`Issuer::forget`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForgetOutcome {
    /// The authority records to publish.
    pub records: Vec<Record>,
    /// The subnets to be freed, and when (Unix seconds). Empty if another issuer allocated them.
    pub freed: Vec<(Prefix, u64)>,
}

impl Issuer {
    /// Revokes a host permanently and returns the authority records to publish.
    ///
    /// # Errors
    /// When the list is full.
    pub fn revoke(&self, host: HostId) -> Result<PendingChange<Vec<Record>>, IssuerError> {
        self.revoke_all(&[host])
    }

    /// Revokes several hosts in one change.
    ///
    /// # Errors
    /// When the list is full.
    pub fn revoke_all(&self, hosts: &[HostId]) -> Result<PendingChange<Vec<Record>>, IssuerError> {
        let mut next = self.next(0);
        add_revoked(&mut next, hosts)?;
        let records = self.records(&next)?;
        Ok(PendingChange { next, value: records })
    }

    /// Revokes a host. Its subnets are freed once its certificate has expired and a cooldown has passed.
    ///
    /// # Errors
    /// When the list is full.
    pub fn forget(&self, host: HostId, unix_now: u64) -> Result<PendingChange<ForgetOutcome>, IssuerError> {
        let mut next = self.next(0);
        add_revoked(&mut next, &[host])?;
        // Another issuer may have renewed its certificate, but not beyond one validity from now.
        let held = next.issued.get(&host).map_or(unix_now, |held| held.certificate.not_after);
        let until = held.max(unix_now.saturating_add(next.config.validity_secs));
        let free_from = until.saturating_add(COOLDOWN_SECS);
        let freed: Vec<(Prefix, u64)> =
            next.given.remove(&host).unwrap_or_default().into_iter().map(|prefix| (prefix, free_from)).collect();
        next.freeing.extend(freed.iter().map(|(prefix, at)| (*at, *prefix)));
        next.issued.remove(&host);
        let records = self.records(&next)?;
        Ok(PendingChange { next, value: ForgetOutcome { records, freed } })
    }

    /// The authority records this issuer has to publish: those that members do not hold.
    ///
    /// # Errors
    /// When a record would exceed a limit, which no operation allows.
    pub fn authority_records(&self) -> Result<Vec<Record>, IssuerError> {
        self.records(&self.reconciled_ledger(0).0)
    }

    /// Whether another issuer has replaced the authority's key, that is, whether `trusted` (all keys trusted in the
    /// cluster) contains one that this issuer never had. Its signatures are then valid only until that rotation
    /// finishes. A competing key in this issuer's own rotation does not count.
    #[must_use]
    pub fn is_followed(&self, trusted: &[IdentityPublic]) -> bool {
        let own = self.trusted();
        let is_competing = |key: &IdentityPublic| {
            let of_previous = self.previous.iter().flat_map(|previous| self.heard.records_of(previous.id()));
            of_previous.filter_map(successor_in).any(|successor| successor == *key.as_bytes())
        };
        trusted
            .iter()
            .any(|key| !own.contains(key) && !self.state().retired.contains(&ca_id(key)) && !is_competing(key))
    }

    /// Whether this issuer has another one's key, or has replaced it by a rotation.
    #[must_use]
    pub fn continues(&self, other: &Self) -> bool {
        let is_known =
            |key: &IdentityPublic| self.trusted().contains(key) || self.state().retired.contains(&ca_id(key));
        other.trusted().iter().any(is_known)
    }

    /// Whether a trusted authority has retired this issuer's key. `records` are those that gossip has verified.
    #[must_use]
    pub fn is_retired(&self, trusted: &[IdentityPublic], records: &[Record]) -> bool {
        // A retired key may be stolen, so what it says about others does not count.
        let is_trusted = |record: &&Record| {
            record.key.kind == RecordKind::AUTHORITY
                && trusted.iter().any(|key| ca_id(key).as_owner() == record.key.owner)
        };
        let retires = |record: &Record| matches!(AuthorityBody::decode(&record.body), Ok(AuthorityBody::Keys { retired, .. }) if retired.contains(&self.ca()));
        !trusted.contains(&self.ca.public()) && records.iter().filter(is_trusted).any(retires)
    }

    /// Makes `successor` the signing authority, trusted alongside the current one, and returns the records to publish.
    /// `revoked` lists all hosts known to be revoked by any issuer.
    ///
    /// # Errors
    /// When a rotation is under way.
    pub fn begin_rotation(
        &self,
        successor: &CaKey,
        revoked: &[HostId],
    ) -> Result<PendingChange<Vec<Record>>, IssuerError> {
        let (ca, previous) = self.keys();
        if previous.is_some() {
            return Err(IssuerError::Rotation("a rotation is under way already"));
        }
        if successor.id() == ca.id() || self.state().retired.contains(&successor.id()) {
            return Err(IssuerError::Rotation("the new authority must have a new key"));
        }
        if self.state().retired.len() >= MAX_RETIRED {
            return Err(IssuerError::Full("retired authorities"));
        }
        let mut next = self.next(0);
        add_revoked(&mut next, revoked)?;
        next.previous = Some(ca.to_bytes());
        next.ca = successor.to_bytes();
        let mut records = self.records(&next)?;

        // After an abandoned rotation, members' stores replace the statement that they hold only by a higher version.
        let of_keys = self.heard.records_of(ca.id()).filter(|record| record.key.shard == KEYS_SHARD);
        let above_held = of_keys.map(|record| record.version.saturating_add(1)).max().unwrap_or(0);
        if let Some(statement) = records.first_mut().filter(|statement| statement.version < above_held) {
            *statement = keys_record(ca, &self.cluster(), Some(successor), &next.retired, above_held)?;
        }
        Ok(PendingChange { next, value: records })
    }

    /// The names of the hosts that finishing the rotation would cut off, because the previous authority or a competing key signed their
    /// newest known certificate. `members` holds the members' current certificates; for other hosts, the last one that
    /// this issuer signed is used. Empty if no rotation is in progress.
    #[must_use]
    pub fn not_renewed<'a>(
        &'a self,
        members: impl IntoIterator<Item = (HostId, &'a Certificate)>,
        revoked: &BTreeSet<HostId>,
    ) -> Vec<&'a str> {
        let Some(previous) = self.keys().1.map(CaKey::id) else { return Vec::new() };
        let issued = self.state().issued.iter().map(|(host, signed)| (*host, &signed.certificate));
        // A member that never received its new certificate still has the old one.
        let outdated = self.heard.outdated.iter().map(|(host, signed)| (*host, &signed.certificate));
        let newest: BTreeMap<HostId, &Certificate> = issued.chain(members).chain(outdated).collect();
        let competing_keys = self.heard.records_of(previous).filter_map(successor_in);
        let competing_keys =
            competing_keys.filter_map(|key| IdentityPublic::from_bytes(&key).ok()).map(|key| ca_id(&key));
        let ending: BTreeSet<CaId> = competing_keys.chain([previous]).filter(|id| *id != self.ca()).collect();
        let is_left = |(host, held): &(HostId, &Certificate)| ending.contains(&held.ca) && !revoked.contains(host);
        let mut names: Vec<&str> = newest.into_iter().filter(is_left).map(|(_, held)| held.name.as_str()).collect();
        names.sort_unstable();
        names
    }

    /// Retires the previous authority, which invalidates its certificates and revocations, and returns the records to
    /// publish. `revoked` lists all hosts known to be revoked, since other issuers may have signed with the old key
    /// during the rotation.
    ///
    /// # Errors
    /// When no rotation is under way, or the list of revoked hosts is full.
    pub fn finish_rotation(&self, revoked: &[HostId]) -> Result<PendingChange<Vec<Record>>, IssuerError> {
        let Some(previous) = self.keys().1 else {
            return Err(IssuerError::Rotation("no rotation is under way"));
        };
        let mut next = self.next(0);
        add_revoked(&mut next, revoked)?;
        next.previous = None;
        next.retired.insert(previous.id());
        let records = self.records(&next)?;
        Ok(PendingChange { next, value: records })
    }

    /// The authority records for a state that the members do not have yet.
    ///
    /// Versions are derived from the content, so issuers with the same knowledge produce identical bytes: a chunk of
    /// revoked hosts only grows, and its version is its length. If the members hold a different chunk, the version is
    /// set above theirs. Revocations by other issuers are not repeated, because members keep only 512 records per
    /// authority.
    fn records(&self, state: &LedgerState) -> Result<Vec<Record>, IssuerError> {
        let cluster = &self.cluster();
        let ca = CaKey::from_bytes(&state.ca);
        let previous = state.previous.as_ref().map(|seed| CaKey::from_bytes(seed));
        let mut records = Vec::new();
        if let Some(previous) = &previous {
            records.push(keys_record(previous, cluster, Some(&ca), &state.retired, 0)?);
            records.push(keys_record(&ca, cluster, None, &BTreeSet::new(), 0)?);
        } else {
            records.push(keys_record(&ca, cluster, None, &state.retired, 0)?);
        }
        let held = &self.heard.authority;
        records.retain(|record| !held.iter().any(|other| other.key == record.key && other.body == record.body));
        let (known, by_others) = self.heard.revoked_by(ca.id(), state.slots.0);
        if state.revoked.iter().all(|host| known.contains(host)) {
            return Ok(records);
        }
        for (chunk, hosts) in (1u8..=u8::MAX).zip(state.revoked.chunks(REVOKED_PER_RECORD)) {
            let shard = authority_shard(state.slots.0, chunk);
            let key = RecordKey { owner: ca.id().as_owner(), kind: RecordKind::AUTHORITY, shard };
            let other = held.iter().find(|record| record.key == key);
            let theirs = other.map(revoked_in).unwrap_or_default();
            if hosts.iter().all(|host| by_others.contains(host) || theirs.contains(host)) {
                continue;
            }
            let mut hosts = hosts.to_vec();
            hosts.sort_unstable();
            let length = hosts.len() as u64;
            let version = match other {
                // Several changes may be made before members are heard again.
                Some(other) if other.version >= length => {
                    other.version.saturating_add(1 + state.generation.saturating_sub(self.heard_at))
                }
                _ => length,
            };
            records.push(ca.record(cluster, shard, version, &AuthorityBody::Revoked(hosts))?);
        }
        Ok(records)
    }
}

fn keys_record(
    ca: &CaKey,
    cluster: &[u8; 32],
    successor: Option<&CaKey>,
    retired: &BTreeSet<CaId>,
    least_version: u64,
) -> Result<Record, IssuerError> {
    let body = AuthorityBody::Keys {
        key: *ca.public().as_bytes(),
        successor: successor.map(|key| *key.public().as_bytes()),
        retired: retired.iter().copied().collect(),
    };
    let version = 1 + 2 * retired.len() as u64 + u64::from(successor.is_some());
    Ok(ca.record(cluster, KEYS_SHARD, version.max(least_version), &body)?)
}

fn successor_in(record: &Record) -> Option<[u8; 32]> {
    match AuthorityBody::decode(&record.body) {
        Ok(AuthorityBody::Keys { successor, .. }) => successor,
        _ => None,
    }
}

pub(super) fn add_revoked(next: &mut LedgerState, hosts: &[HostId]) -> Result<(), IssuerError> {
    for host in hosts {
        if !next.revoked.contains(host) {
            next.revoked.push(*host);
        }
    }
    if next.revoked.len() > MAX_REVOKED {
        return Err(IssuerError::Full("revoked hosts"));
    }
    Ok(())
}
