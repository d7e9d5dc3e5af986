//! Route grants as definitions, side by side with the certificates that enforce them.
//!
//! A definition is named `PREFIX to HOST`, and its text begins with the member's host id. So another machine with that name inherits
//! nothing. The certificate decides about a prefix for which the store has no version.

mod difference;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, EntryTrial};
use overlay_wire::gossip::{Grant, GrantKind};
use overlay_wire::membership::{Certificate, GrantAction, RegrantRequest};
use overlay_wire::{HostId, Prefix};

pub use self::difference::{CertificateSigner, GrantDifference, GrantRemedy};
pub use self::plan::{GrantObstacle, GrantPlan};
use super::DEFAULT_VALIDITY_SECS;
use crate::definitions::{DefinitionEdit, DefinitionEntry, Definitions};

/// The name of a grant's definition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantName {
    /// The network.
    pub prefix: Prefix,
    /// The member's name.
    pub member: String,
}

impl GrantName {
    /// Parses a key, which must be exactly what [`Self::key`] returns.
    #[must_use]
    pub fn parse(key: &DefinitionId) -> Option<Self> {
        let (prefix, member) = key.name.split_once(" to ")?;
        let name = Self { prefix: prefix.parse().ok()?, member: member.to_owned() };
        (overlay_wire::codec::is_name(member.as_bytes()) && name.key() == *key).then_some(name)
    }

    /// Returns the definition's key.
    #[must_use]
    pub fn key(&self) -> DefinitionId {
        DefinitionId::new(DefinitionKind::GRANT, format!("{} to {}", self.prefix, self.member))
    }
}

/// The grants of all members at one moment.
#[derive(Debug)]
pub struct GrantTable {
    members: BTreeMap<HostId, MemberGrants>,
    unreadable: Vec<DefinitionId>,
    now_ms: u64,
}

/// The grants of one member.
#[derive(Debug)]
struct MemberGrants {
    host: HostId,
    certificate: Certificate,
    /// The networks in its certificate, without its subnets and the Service ranges of Kubernetes.
    certified: BTreeSet<Prefix>,
    /// The active versions under its name.
    versions: BTreeMap<Prefix, Arc<DefinitionEntry>>,
    /// The networks that those versions give to its identity.
    given: BTreeSet<Prefix>,
    /// The networks that they remove.
    removed: BTreeSet<Prefix>,
}

impl GrantTable {
    /// Creates the table from the store and the certificates in effect.
    pub fn new(
        definitions: &Definitions,
        certificates: impl IntoIterator<Item = (HostId, Certificate)>,
        pool: &[Prefix],
        now_ms: u64,
    ) -> Self {
        let mut by_member: BTreeMap<String, BTreeMap<Prefix, Arc<DefinitionEntry>>> = BTreeMap::new();
        let mut unreadable = Vec::new();
        for entry in definitions.of_kind(DefinitionKind::GRANT) {
            let name = GrantName::parse(entry.key());
            if entry.text_at(now_ms).is_some_and(|text| name.is_none() || grantee(text).is_none()) {
                unreadable.push(entry.key().clone());
            }
            if let Some(name) = name {
                by_member.entry(name.member).or_default().insert(name.prefix, Arc::clone(entry));
            }
        }

        let mut members = BTreeMap::new();
        for (host, certificate) in certificates {
            let versions = by_member.get(&certificate.name).cloned().unwrap_or_default();
            members.insert(host, MemberGrants::new(host, certificate, versions, pool, now_ms));
        }
        Self { members, unreadable, now_ms }
    }

    /// Returns the keys of all grants that members have, or are about to get.
    pub fn keys(&self) -> impl Iterator<Item = DefinitionId> {
        self.members.values().flat_map(|member| member.granted().into_iter().map(|prefix| member.key(prefix)))
    }

    /// Returns the definitions that this release cannot read. They change no certificate.
    #[must_use]
    pub fn unreadable(&self) -> &[DefinitionId] {
        &self.unreadable
    }

    /// Returns the differences between certificates and the store. Grants that end come first, because they make room.
    #[must_use]
    pub fn differences(&self) -> Vec<GrantDifference> {
        let mut differences: Vec<_> =
            self.members.values().flat_map(|member| member.differences(self.now_ms)).collect();
        differences.sort_by_key(|difference| difference.request.action == GrantAction::Give);
        differences
    }

    /// Returns the edits that store what a member's certificate says about a prefix and the networks inside it.
    ///
    /// `earlier` has the certificate's grants before the change that is being stored.
    #[must_use]
    pub fn record(&self, host: HostId, prefix: Prefix, earlier: &[Grant]) -> Vec<DefinitionEdit> {
        let Some(member) = self.members.get(&host) else { return Vec::new() };
        let earlier: BTreeSet<Prefix> = explicit_prefixes(earlier).collect();
        let networks: BTreeSet<&Prefix> =
            earlier.iter().chain(&member.certified).chain(member.versions.keys()).collect();

        let mut edits = Vec::new();
        for network in networks.into_iter().filter(|network| prefix.covers(network)) {
            let is_certified = member.certified.contains(network);
            let has_changed = is_certified != earlier.contains(network);
            let contradicting = if is_certified { &member.removed } else { &member.given };
            let is_on_trial = member.trial(*network, self.now_ms).is_some();

            if has_changed || contradicting.contains(network) || is_on_trial {
                let text = is_certified.then(|| host.to_string());
                edits.push(member.write(*network, Content { text, trial: None }));
            }
        }
        edits
    }
}

impl MemberGrants {
    fn new(
        host: HostId,
        certificate: Certificate,
        versions: BTreeMap<Prefix, Arc<DefinitionEntry>>,
        pool: &[Prefix],
        now_ms: u64,
    ) -> Self {
        let is_network = |prefix: &Prefix| !pool.iter().any(|range| range.overlaps(prefix));
        let certified = explicit_prefixes(&certificate.grants).filter(is_network).collect();

        let mut given = BTreeSet::new();
        let mut removed = BTreeSet::new();
        for (prefix, entry) in versions.iter().filter(|(prefix, _)| is_network(prefix)) {
            match entry.text_at(now_ms) {
                Some(text) if grantee(text) == Some(host) => _ = given.insert(*prefix),
                Some(_) => {}
                None => _ = removed.insert(*prefix),
            }
        }
        Self { host, certificate, certified, versions, given, removed }
    }

    /// Returns the networks that it should have. A wider one replaces those inside it.
    fn granted(&self) -> BTreeSet<Prefix> {
        widest(self.certified.difference(&self.removed).chain(&self.given).copied())
    }

    fn differences(&self, now_ms: u64) -> Vec<GrantDifference> {
        let granted = self.granted();
        let signed_at = self.certificate.not_after.saturating_sub(DEFAULT_VALIDITY_SECS);

        let mut differences = Vec::new();
        for (&prefix, version) in &self.versions {
            let is_certified = self.certified.contains(&prefix);
            let action = if is_certified && self.removed.contains(&prefix) {
                GrantAction::End
            } else if !is_certified && granted.contains(&prefix) {
                GrantAction::Give
            } else {
                continue;
            };

            let in_force_since_ms = match &version.version().content.trial {
                Some(trial) if version.has_lapsed(now_ms) => trial.until_ms,
                _ => version.version().at_ms,
            };
            differences.push(GrantDifference {
                request: RegrantRequest { member: self.host, serial: self.certificate.serial, prefix, action },
                version: Arc::clone(version),
                in_force_since_ms,
                signed_at,
            });
        }
        differences
    }

    fn trial(&self, prefix: Prefix, now_ms: u64) -> Option<&EntryTrial> {
        self.versions.get(&prefix)?.trial_at(now_ms)
    }

    fn key(&self, prefix: Prefix) -> DefinitionId {
        GrantName { prefix, member: self.certificate.name.clone() }.key()
    }

    fn write(&self, prefix: Prefix, content: Content) -> DefinitionEdit {
        DefinitionEdit::Write {
            key: self.key(prefix),
            base: self.versions.get(&prefix).map(|entry| entry.id()),
            content,
        }
    }
}

/// Returns the member that a stored text names. Later releases may add fields.
fn grantee(text: &str) -> Option<HostId> {
    text.split_whitespace().next()?.parse().ok()
}

fn explicit_prefixes(grants: &[Grant]) -> impl Iterator<Item = Prefix> {
    grants.iter().filter(|grant| grant.kind() == GrantKind::Explicit).map(Grant::prefix)
}

/// Returns the prefixes that lie inside no other.
fn widest(prefixes: impl IntoIterator<Item = Prefix>) -> BTreeSet<Prefix> {
    let mut prefixes = Vec::from_iter(prefixes);
    prefixes.sort_by_key(|prefix| (prefix.addr(), prefix.len()));
    prefixes.dedup_by(|next, kept| kept.covers(next));
    prefixes.into_iter().collect()
}
