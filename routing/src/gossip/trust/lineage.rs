//! The certificate authority's keys: which are trusted, which are retired, and the signed statements that lead from one to the next.
//!
//! Trust only moves forward:
//!
//! - A trusted key may name successors. Each is trusted from then on, and no later statement takes that back.
//! - A successor may retire a key that it descends from. That ends all keys but its own and its successors', competing keys included.
//! - A retired key is never trusted again. Its statement is kept only to lead other hosts to the trusted keys.
//!
//! The store holds only the newest statement of each key, which the key's owner can rewrite. So all statements are kept here, and
//! a record's version decides nothing.

use std::collections::BTreeSet;

use overlay_wire::codec::{DecodeError, Reader};
use overlay_wire::gossip::Record;
use overlay_wire::membership::{AuthorityBody, CaId};

use crate::identity::IdentityPublic;
use crate::lists::{list, put_list};
use crate::membership::{ca_id, is_signed_by};

/// The most keys trusted at once. A rotation needs two.
const MAX_TRUSTED: usize = 16;
/// The most retired keys. An issuer rotates at most eight times, so only a thief gets here, and then blocks rotations until a recovery.
const MAX_RETIRED: usize = 256;
/// The most statements of one key. A rightful key makes three, and one more for each abandoned rotation.
const MAX_STATEMENTS_PER_KEY: usize = 8;

#[derive(Default)]
pub(super) struct KeyLineage {
    /// Sorted by id.
    trusted: Vec<IdentityPublic>,
    /// The keys that this host has trusted before.
    retired: BTreeSet<CaId>,
    /// In the order in which they were accepted, so a key is named before it speaks.
    statements: Vec<KeyStatement>,
}

/// A key's statement about its successor and predecessors.
struct KeyStatement {
    record: Record,
    key: IdentityPublic,
    successor: Option<IdentityPublic>,
    retires: Vec<CaId>,
}

impl KeyStatement {
    /// Does not verify the signature.
    fn parse(record: Record) -> Option<Self> {
        let Ok(AuthorityBody::Keys { key, successor, retired }) = AuthorityBody::decode(&record.body) else {
            return None;
        };
        let key = IdentityPublic::from_bytes(&key).ok()?;
        let successor = successor.map(|next| IdentityPublic::from_bytes(&next)).transpose().ok()?;
        Some(Self { record, key, successor, retires: retired })
    }

    fn signer(&self) -> CaId {
        CaId(self.record.key.owner.0)
    }
}

impl KeyLineage {
    pub(super) fn trusted(&self) -> &[IdentityPublic] {
        &self.trusted
    }

    /// The trusted key with this id.
    pub(super) fn key_of(&self, id: CaId) -> Option<IdentityPublic> {
        self.trusted.iter().find(|key| ca_id(key) == id).copied()
    }

    /// The trusted keys and the predecessors that they list. A host that joined later has never trusted those.
    pub(super) fn trusted_and_predecessors(&self) -> BTreeSet<CaId> {
        let of_trusted = self.statements.iter().filter(|statement| self.trusted.contains(&statement.key));
        let predecessors = of_trusted.flat_map(|statement| statement.retires.iter().copied());
        self.trusted.iter().map(ca_id).chain(predecessors).collect()
    }

    pub(super) fn statements(&self) -> impl Iterator<Item = &Record> {
        self.statements.iter().map(|statement| &statement.record)
    }

    /// Whether signed statements lead from a key to all trusted ones.
    pub(super) fn descends_from(&self, root: IdentityPublic) -> bool {
        let descendants = self.descendants(root);
        self.trusted.iter().all(|key| descendants.contains(key))
    }

    /// The successors that compete to replace a key. Empty unless more keys are trusted than one rotation explains.
    pub(super) fn competing_keys(&self) -> Vec<CaId> {
        if self.trusted.len() <= 2 {
            return Vec::new();
        }
        let is_named = |key: &IdentityPublic| {
            self.trusted.iter().any(|other| self.successors_of(other).any(|successor| successor == *key))
        };
        let is_replaced = |key: &IdentityPublic| !is_named(key) && self.successors_of(key).next().is_some();
        self.trusted.iter().filter(|key| !is_replaced(key)).map(ca_id).collect()
    }

    /// The trusted keys whose next successor this host would refuse, because one of its limits is reached.
    pub(super) fn exhausted_keys(&self) -> Vec<CaId> {
        let is_exhausted = |key: &CaId| {
            let statements = self.statements.iter().filter(|held| held.signer() == *key);
            !self.has_space() || statements.count() >= MAX_STATEMENTS_PER_KEY
        };
        self.trusted.iter().map(ca_id).filter(is_exhausted).collect()
    }

    /// Replaces the trusted keys by those of a token or a saved state, except for retired ones.
    pub(super) fn pin(&mut self, keys: Vec<IdentityPublic>) {
        self.trusted.clear();
        for key in keys {
            self.trust(key);
        }
    }

    /// Accepts a statement if it is new and its key may make it. Returns whether it was accepted.
    pub(super) fn handle_statement(&mut self, record: Record, cluster: &[u8; 32]) -> bool {
        let Some(statement) = KeyStatement::parse(record) else { return false };
        let of_key = || self.statements.iter().filter(|held| held.signer() == statement.signer());
        let is_repeated = |held: &KeyStatement| held.record.body == statement.record.body;
        let is_new = match of_key().find(|held| is_repeated(held)) {
            Some(held) => held.record.version < statement.record.version,
            None => of_key().count() < MAX_STATEMENTS_PER_KEY,
        };

        let is_allowed = if self.trusted.contains(&statement.key) {
            statement.successor.is_none_or(|next| self.may_trust(&next))
        } else {
            // A retired key cannot change the successor that it has named.
            self.leads_to_trusted(&statement, &self.trusted_and_predecessors())
                && of_key().all(|held| held.successor == statement.successor)
        };
        if !is_new || !is_allowed || !is_signed_by(&statement.record, &statement.key, cluster) {
            return false;
        }

        if let Some(next) = statement.successor.filter(|_| self.trusted.contains(&statement.key)) {
            self.trust(next);
        }
        match self.statements.iter().position(is_repeated) {
            Some(at) => self.statements[at] = statement,
            None => self.statements.push(statement),
        }
        self.finish_rotations();
        true
    }

    /// Starts again from a recovered key. If this host already knows successors of that key, it follows them as before.
    pub(super) fn recover(&mut self, root: IdentityPublic, cluster: &[u8; 32]) {
        let before = std::mem::replace(self, Self { trusted: vec![root], ..Self::default() });
        let mut has_advanced = true;
        while has_advanced {
            let kept = self.statements().cloned().collect::<Vec<_>>();
            for record in before.statements() {
                self.handle_statement(record.clone(), cluster);
            }
            has_advanced = !self.statements().eq(&kept);
        }

        let ended = before.trusted.iter().filter(|key| !self.trusted.contains(key));
        self.retired.extend(ended.map(ca_id));
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_list(out, self.trusted.iter(), |out, key| out.extend_from_slice(key.as_bytes()));
        put_list(out, self.retired.iter(), |out, id| out.extend_from_slice(&id.0));
        put_list(out, self.statements.iter(), |out, statement| statement.record.encode(out));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let field = "authority key";
        let trusted = list(reader, |reader| {
            IdentityPublic::from_bytes(&reader.array(field)?).map_err(|_| DecodeError::Value { field })
        })?;
        let retired = list(reader, |reader| reader.array(field).map(CaId))?;
        let statements = list(reader, Record::decode)?.into_iter().filter_map(KeyStatement::parse).collect();
        Ok(Self { trusted, retired: retired.into_iter().collect(), statements })
    }

    fn may_trust(&self, key: &IdentityPublic) -> bool {
        self.trusted.contains(key) || self.has_space() && !self.retired.contains(&ca_id(key))
    }

    fn has_space(&self) -> bool {
        self.trusted.len() < MAX_TRUSTED && self.retired.len() < MAX_RETIRED
    }

    fn trust(&mut self, key: IdentityPublic) {
        if !self.trusted.contains(&key) && !self.retired.contains(&ca_id(&key)) {
            self.trusted.push(key);
            self.trusted.sort_by_key(ca_id);
        }
    }

    /// Finishes each rotation whose successor has retired a trusted key.
    fn finish_rotations(&mut self) {
        while let Some(successor) = self.statements.iter().find(|statement| self.finishes_rotation(statement)) {
            let survivors = self.descendants(successor.key);
            let ended = self.trusted.extract_if(.., |key| !survivors.contains(key));
            self.retired.extend(ended.map(|key| ca_id(&key)));
        }

        let trusted_and_predecessors = self.trusted_and_predecessors();
        let mut statements = std::mem::take(&mut self.statements);
        statements.retain(|statement| {
            self.trusted.contains(&statement.key) || self.leads_to_trusted(statement, &trusted_and_predecessors)
        });
        self.statements = statements;
    }

    /// Whether a statement's key is trusted and retires a trusted ancestor. In a circle of keys, none is another's ancestor.
    fn finishes_rotation(&self, statement: &KeyStatement) -> bool {
        let is_ancestor = |key: IdentityPublic| {
            self.descendants(key).contains(&statement.key) && !self.descendants(statement.key).contains(&key)
        };
        self.trusted.contains(&statement.key)
            && statement.retires.iter().filter_map(|id| self.key_of(*id)).any(is_ancestor)
    }

    fn leads_to_trusted(&self, statement: &KeyStatement, trusted_and_predecessors: &BTreeSet<CaId>) -> bool {
        let is_on_line =
            |next: IdentityPublic| next != statement.key && trusted_and_predecessors.contains(&ca_id(&next));
        trusted_and_predecessors.contains(&statement.signer()) && statement.successor.is_some_and(is_on_line)
    }

    fn successors_of(&self, key: &IdentityPublic) -> impl Iterator<Item = IdentityPublic> {
        self.statements
            .iter()
            .filter(move |statement| statement.key == *key)
            .filter_map(|statement| statement.successor)
    }

    /// A key with its direct and indirect successors.
    fn descendants(&self, key: IdentityPublic) -> Vec<IdentityPublic> {
        let mut found = Vec::new();
        let mut open = vec![key];
        while let Some(key) = open.pop() {
            if !found.contains(&key) {
                found.push(key);
                open.extend(self.successors_of(&key));
            }
        }
        found
    }
}
