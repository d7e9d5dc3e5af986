//! The recovery key that this host has pinned, and that key's statements.
//!
//! The *recovery key* is kept offline, and can replace a stolen cluster authority. A host obeys only the one that it has *pinned*.
//! The pin changes in three ways only: from none to the first key that an issuer announces, to the replacement that the pinned key
//! names, and by an administrator of this host. A statement carries its own proof, so it counts whoever delivers it.

use overlay_wire::codec::{DecodeError, Reader};
use overlay_wire::gossip::Record;
use overlay_wire::membership::{AuthorityBody, CaId};

use super::lineage::KeyLineage;
use crate::identity::IdentityPublic;
use crate::lists::{list, put_list};
use crate::membership::{ca_id, is_signed_by};

/// The most replacements kept for hosts that were away. They fit into one announcement with the newest statement.
const MAX_REPLACEMENTS: usize = 4;

#[derive(Default)]
pub(in crate::gossip) struct RecoveryPin {
    key: Option<CaId>,
    /// The authority of the last recovery that this host has followed, so that a replacement key can repeat it without effect.
    last_recovered_authority: Option<CaId>,
    /// The statements by which earlier keys led to the pinned one, oldest first.
    replacements: Vec<Record>,
    /// The pinned key's newest statement about the authority.
    statement: Option<Record>,
}

/// The effect of a recovery key's statement.
pub(in crate::gossip) enum PinUpdate {
    /// The pin has moved to a replacement.
    Replaced,
    /// The statement is stored, and changes no trust.
    Stored,
    /// This key replaces all trusted ones.
    Recovered(IdentityPublic),
}

impl RecoveryPin {
    pub(in crate::gossip) fn key(&self) -> Option<CaId> {
        self.key
    }

    pub(super) fn pin(&mut self, key: CaId) {
        if self.key != Some(key) {
            *self = Self { key: Some(key), last_recovered_authority: self.last_recovered_authority, ..Self::default() };
        }
    }

    /// Pins the key of an announcement, unless that would change whom this host trusts.
    ///
    /// A thief could announce the owner's recovery. This host would then show the owner's key, and still trust the thief's.
    pub(super) fn pin_first(&mut self, announced: Vec<Record>, cluster: &[u8; 32], lineage: &KeyLineage) {
        let mut candidate = Self { key: announced.first().map(|first| CaId(first.key.owner.0)), ..Self::default() };
        for record in announced {
            if let Some(PinUpdate::Recovered(_)) = candidate.handle_statement(record, cluster, lineage) {
                return;
            }
        }
        if candidate.statement.is_some() {
            *self = candidate;
        }
    }

    /// Accepts a record if the pinned key signed it and it is new.
    ///
    /// Versions count anew for each key. Any key can name the owner's as its replacement, and must not outrank it.
    pub(super) fn handle_statement(
        &mut self,
        record: Record,
        cluster: &[u8; 32],
        lineage: &KeyLineage,
    ) -> Option<PinUpdate> {
        if self.key?.as_owner() != record.key.owner {
            return None;
        }
        let is_genuine = |key| IdentityPublic::from_bytes(key).is_ok_and(|key| is_signed_by(&record, &key, cluster));

        match AuthorityBody::decode(&record.body).ok()? {
            AuthorityBody::Keys { key, successor: Some(next), .. } => {
                let next = ca_id(&IdentityPublic::from_bytes(&next).ok()?);
                if self.has_pinned(next) || !is_genuine(&key) {
                    return None;
                }
                if self.replacements.len() == MAX_REPLACEMENTS {
                    self.replacements.remove(0);
                }
                self.replacements.push(record);
                self.key = Some(next);
                self.statement = None;
                Some(PinUpdate::Replaced)
            }
            AuthorityBody::Recovery { key, authority } => {
                let is_later = self.statement.as_ref().is_none_or(|last| last.version < record.version);
                if !is_later || !is_genuine(&key) {
                    return None;
                }
                let authority = authority.map(|key| IdentityPublic::from_bytes(&key)).transpose().ok()?;
                self.statement = Some(record);

                let Some(authority) = authority else { return Some(PinUpdate::Stored) };
                let is_repeated = self.last_recovered_authority.replace(ca_id(&authority)) == Some(ca_id(&authority));
                let is_active = is_repeated || lineage.descends_from(authority);
                Some(if is_active { PinUpdate::Stored } else { PinUpdate::Recovered(authority) })
            }
            _ => None,
        }
    }

    /// Whether a key is the pinned one, or one that it has replaced.
    pub(in crate::gossip) fn has_pinned(&self, key: CaId) -> bool {
        self.key == Some(key) || self.replacements.iter().any(|record| record.key.owner == key.as_owner())
    }

    pub(in crate::gossip) fn statement(&self) -> Option<&Record> {
        self.statement.as_ref()
    }

    /// The records that bring another host up to date, in order. Empty until the pinned key's own statement is known.
    pub(in crate::gossip) fn chain(&self) -> impl Iterator<Item = &Record> {
        self.statement.iter().flat_map(|newest| self.replacements.iter().chain([newest]))
    }

    /// Whether the authority has ever been recovered.
    pub(in crate::gossip) fn has_recovered(&self) -> bool {
        let body = self.statement.as_ref().and_then(|record| AuthorityBody::decode(&record.body).ok());
        matches!(body, Some(AuthorityBody::Recovery { authority: Some(_), .. }))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_list(out, self.key.iter(), |out, key| out.extend_from_slice(&key.0));
        put_list(out, self.last_recovered_authority.iter(), |out, key| out.extend_from_slice(&key.0));
        put_list(out, self.replacements.iter(), |out, record| record.encode(out));
        put_list(out, self.statement.iter(), |out, record| record.encode(out));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            key: list(reader, |reader| reader.array("recovery key").map(CaId))?.pop(),
            last_recovered_authority: list(reader, |reader| reader.array("recovered authority").map(CaId))?.pop(),
            replacements: list(reader, Record::decode)?,
            statement: list(reader, Record::decode)?.pop(),
        })
    }
}
