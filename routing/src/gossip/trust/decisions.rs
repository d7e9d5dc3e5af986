//! The decisions about trust that are final: retired keys, revocations, removals and the recovery key. Only a recovery undoes them.
//!
//! They are never worked out again from the stored records, because whoever holds a key can rewrite its records. They are saved in
//! DECISIONS records beside the others, so one write keeps both in step.

use std::collections::BTreeSet;

use overlay_wire::HostId;
use overlay_wire::codec::{BODY_VERSION, DecodeError, Reader};
use overlay_wire::gossip::record::MAX_BODY_BYTES;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::{AuthorityBody, SerialRanges};

use super::history::MembershipHistory;
use super::lineage::KeyLineage;
use super::recovery_pin::RecoveryPin;
use crate::lists::{list, put_list};

/// The most revoked ids, and the most records' worth of removed serials. Issuers stay far below, but a thief need not.
const MAX_REVOKED: usize = 100_000;
const MAX_REMOVAL_RECORDS: usize = 1024;

#[derive(Default)]
pub(super) struct TrustDecisions {
    pub(super) lineage: KeyLineage,
    pub(super) revoked: BTreeSet<HostId>,
    /// The short-lived hosts that were removed.
    pub(super) removed: SerialRanges,
    pub(super) recovery: RecoveryPin,
    /// Kept once a recovery key is pinned.
    pub(super) history: Option<MembershipHistory>,
}

impl TrustDecisions {
    /// Whether a statement revokes or removes hosts, and there is space to remember that.
    pub(super) fn has_space_for(&self, body: &AuthorityBody) -> bool {
        match body {
            AuthorityBody::Revoked(_) => self.revoked.len() < MAX_REVOKED,
            AuthorityBody::Removed(_) => self.removed.records().count() < MAX_REMOVAL_RECORDS,
            AuthorityBody::Keys { .. } | AuthorityBody::Recovery { .. } => false,
        }
    }

    /// Adds a trusted key's revocations or removals. Returns whether any was new.
    pub(super) fn add(&mut self, body: AuthorityBody) -> bool {
        match body {
            AuthorityBody::Revoked(hosts) => {
                let before = self.revoked.len();
                self.revoked.extend(hosts);
                self.revoked.len() > before
            }
            AuthorityBody::Removed(ranges) if !self.removed.covers(&ranges) => {
                self.removed.merge(&ranges);
                true
            }
            _ => false,
        }
    }

    pub(super) fn to_records(&self, owner: HostId) -> Vec<Record> {
        let mut out = vec![BODY_VERSION];
        self.lineage.encode(&mut out);
        put_list(&mut out, self.revoked.iter(), |out, host| out.extend_from_slice(&host.0));
        put_list(&mut out, self.removed.records().collect::<Vec<_>>().iter(), |out, ranges| ranges.encode(out));
        self.recovery.encode(&mut out);
        put_list(&mut out, self.history.iter(), |out, history| history.encode(out));

        let record = |(chunk, shard): (&[u8], u16)| Record {
            key: RecordKey { owner, kind: RecordKind::DECISIONS, shard },
            version: 0,
            body: chunk.to_vec(),
            signature: [0; 64],
        };
        out.chunks(MAX_BODY_BYTES).zip(0..=u16::MAX).map(record).collect()
    }

    /// Reads a host's own decisions out of its saved records. `None` if they have none.
    pub(super) fn from_records(records: &[Record], owner: HostId) -> Result<Option<Self>, DecodeError> {
        let chunks =
            records.iter().filter(|record| record.key.kind == RecordKind::DECISIONS && record.key.owner == owner);
        let bytes: Vec<u8> = chunks.flat_map(|record| record.body.iter().copied()).collect();
        match bytes.split_first() {
            None => Ok(None),
            Some((&BODY_VERSION, rest)) => Self::decode(&mut Reader::new(rest)).map(Some),
            Some((&version, _)) => Err(DecodeError::Version { what: "decisions", version }),
        }
    }

    /// Later releases may append more.
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let lineage = KeyLineage::decode(reader)?;
        let revoked = list(reader, |reader| reader.host_id("revoked host"))?.into_iter().collect();
        let mut removed = SerialRanges::default();
        for ranges in list(reader, SerialRanges::decode)? {
            removed.merge(&ranges);
        }
        let recovery = RecoveryPin::decode(reader)?;
        // Members shape the history, so a fault in it must not stop this host. It then begins again.
        let history = list(reader, MembershipHistory::decode).ok().and_then(|mut histories| histories.pop());
        Ok(Self { lineage, revoked, removed, recovery, history })
    }
}
