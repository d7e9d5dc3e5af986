//! The form of the cluster's policy in the store of definitions.
//!
//! A version's rank is the revision. Its text is the document's hash in hex, a line break, and the document. The store breaks ties by
//! the text, and so by the hash. A trial is part of the document.

use std::collections::BTreeSet;

use blake2::{Blake2s256, Digest as _};
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, DefinitionVersion, VersionBranch};
use overlay_wire::membership::{PolicyDocument, RevisionOrigin};

use super::{ClusterPolicy, PastPolicy};
use crate::definitions::{DefinitionEntry, Definitions, TrialStage, TrialVerdict};

/// The document that a removed policy stands for.
pub(crate) const NO_POLICY: &str = "overlay policy 1\nmade rollback 0\nrules none\n\n";

/// Returns the policy's key.
#[must_use]
pub fn key() -> DefinitionId {
    DefinitionId::new(DefinitionKind::POLICY, "")
}

/// Returns the shadow policy's key.
#[must_use]
pub fn shadow_key() -> DefinitionId {
    DefinitionId::new(DefinitionKind::SHADOW_POLICY, "")
}

/// Returns the key of the rules that were active when the shadow policy began.
#[must_use]
pub fn shadow_base_key() -> DefinitionId {
    DefinitionId::new(DefinitionKind::SHADOW_POLICY, "base")
}

/// Returns the shadow policy's revision, which is the time of its writing in Unix milliseconds, and its text.
#[must_use]
pub fn shadow(definitions: &Definitions) -> Option<(u64, &str)> {
    let version = definitions.current(&shadow_key())?.version();
    Some((version.rank, version.content.text.as_deref()?))
}

/// Returns the hash that distinguishes documents with the same revision.
#[must_use]
pub fn policy_hash(document: &str) -> [u8; 32] {
    Blake2s256::new().chain_update(b"overlay policy v1\0").chain_update(document.as_bytes()).finalize().into()
}

/// Returns the content that stores a document.
#[must_use]
pub fn content(document: &str) -> Content {
    Content { text: Some(format!("{}\n{document}", hex(&policy_hash(document)))), trial: None }
}

/// Returns the policy of a version. The stored hash is not trusted.
#[must_use]
pub fn read(entry: &DefinitionEntry) -> ClusterPolicy {
    let version = entry.version();
    let document = match version.content.text.as_deref() {
        Some(text) => text.split_once('\n').map_or(text, |(_, document)| document),
        None => NO_POLICY,
    };
    ClusterPolicy {
        revision: version.rank,
        hash: policy_hash(document),
        author: version.author.host,
        text: document.to_owned(),
    }
}

/// Returns the policy of the current version.
#[must_use]
pub fn current(definitions: &Definitions) -> Option<ClusterPolicy> {
    definitions.current(&key()).map(|entry| read(entry))
}

/// Returns the number of the next revision. Those that were taken back keep theirs.
#[must_use]
pub fn next_revision(definitions: &Definitions) -> u64 {
    definitions.register(&key()).map_or(0, |register| register.newest().version().rank).saturating_add(1)
}

/// Returns the rules that a content publishes.
#[must_use]
pub fn rules(content: &Content) -> Option<String> {
    let (_hash, document) = content.text.as_deref()?.split_once('\n')?;
    PolicyDocument::parse(document).ok()?.rules
}

/// Returns the content that ends a version's trial.
#[must_use]
pub fn verdict_content(entry: &DefinitionEntry, verdict: TrialVerdict) -> Option<Content> {
    let PolicyDocument { rules, trial, .. } = PolicyDocument::parse(&read(entry).text).ok()?;
    let (made, rules) = match (verdict, trial?.previous) {
        (TrialVerdict::Confirm, _) => (RevisionOrigin::Confirmed(entry.version().rank), rules),
        (TrialVerdict::Rollback, Some(previous)) => {
            (RevisionOrigin::RolledBack(previous.revision), Some(previous.rules))
        }
        (TrialVerdict::Rollback, None) => (RevisionOrigin::RolledBack(0), None),
    };
    Some(content(&PolicyDocument { made, rules, trial: None }.emit().ok()?))
}

/// Returns the revisions in a host's history that the current version has overwritten without knowing them.
#[must_use]
pub fn overwritten_revisions(definitions: &Definitions, history: &[PastPolicy]) -> BTreeSet<u64> {
    let mut revisions = BTreeSet::new();
    let Some(register) = definitions.register(&key()) else { return revisions };
    let winner = register.current();

    for loser in register.entries().iter().skip(1).filter(|entry| !winner.supersedes(entry) && !entry.has_rank_mark()) {
        let lost = read(loser);
        let Ok(document) = PolicyDocument::parse(&lost.text) else { continue };
        let last_common = lost.revision.saturating_sub(unknown_changes(loser.version(), winner.version()));

        // The winning side has used the same numbers.
        for past in history.iter().filter(|past| past.author == lost.author && past.revision < winner.version().rank) {
            let is_loser = past.revision == lost.revision && past.rules == document.rules;
            let is_its_ancestor = last_common < past.revision && past.revision < lost.revision;
            if is_loser || is_its_ancestor {
                revisions.insert(past.revision);
            }
        }
    }
    revisions
}

/// Counts the revisions that one version includes and another does not.
fn unknown_changes(loser: &DefinitionVersion, winner: &DefinitionVersion) -> u64 {
    let unknown = |branch: &VersionBranch| {
        let known = winner.history.iter().find(|known| known.id == branch.id).map_or(0, |known| known.length);
        let is_trial = TrialStage::of(*branch).is_some();
        if is_trial { u64::from(known == 0) } else { u64::from(branch.length.saturating_sub(known)) }
    };
    loser.history.iter().map(unknown).sum::<u64>().saturating_sub(loser.is_dismissed.into())
}

pub(crate) fn hex(hash: &[u8; 32]) -> String {
    hash.map(|byte| format!("{byte:02x}")).concat()
}
