//! Takes back the route grants whose trial has lapsed, until an issuer has changed the certificates.
//!
//! A *grant* permits a member to announce a prefix, and a trial *lapses* if nobody confirms it in time.
//! The trial may have cut the issuer off, so no host can wait for it.

use std::collections::BTreeMap;

use overlay_wire::definition::DefinitionKind;
use overlay_wire::gossip::Grant;
use overlay_wire::membership::GrantAction;
use overlay_wire::{HostId, Prefix};

use crate::definitions::{Definitions, LAPSED};

/// The changes that each member's certificate needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LapsedGrants(BTreeMap<HostId, Vec<(Prefix, GrantAction)>>);

impl LapsedGrants {
    pub(super) fn new(definitions: &Definitions) -> Self {
        let mut changes: BTreeMap<HostId, Vec<_>> = BTreeMap::new();
        for entry in definitions.of_kind(DefinitionKind::GRANT) {
            let versions = definitions.entries_of(entry.key());
            let Some(lapsed) = versions.iter().find(|version| version.has_lapsed(LAPSED)) else { continue };
            let (text, action) = match entry.text_at(LAPSED) {
                Some(active) => (Some(active), GrantAction::Give),
                None => (lapsed.version().content.text.as_deref(), GrantAction::End),
            };

            // The name begins with the prefix, and the text with the member.
            if let Some(prefix) = first_word(&entry.key().name)
                && let Some(member) = text.and_then(first_word)
            {
                changes.entry(member).or_default().push((prefix, action));
            }
        }
        Self(changes)
    }

    /// Reverts a member's lapsed grants. No issuer has checked these changes, so they never touch one of the members' `subnets`.
    pub(super) fn revert(&self, member: HostId, grants: &mut Vec<Grant>, subnets: &[Prefix]) {
        for (prefix, action) in self.0.get(&member).into_iter().flatten() {
            if prefix.is_default_route() || subnets.iter().any(|subnet| subnet.overlaps(prefix)) {
                continue;
            }

            let grant = Grant::explicit(*prefix);
            grants.retain(|held| *held != grant);
            if *action == GrantAction::Give {
                grants.push(grant);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn first_word<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.split_whitespace().next()?.parse().ok()
}
