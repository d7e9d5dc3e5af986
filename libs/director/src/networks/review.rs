//! Checks changes of networks.

use std::collections::BTreeSet;

use overlay_control::api::NetworkDefinition;
use overlay_control::{ApiError, Code, first_names};
use overlay_routing::definitions::DefinitionEdit;
use overlay_routing::networks::{ClusterNetworks, NetworkClaim};
use overlay_wire::Prefix;
use overlay_wire::ShellWord;
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind};
use overlay_wire::gossip::NetworkOptions;
use overlay_wire::gossip::networks::{DEFAULT_NETWORK, MAX_POOL_PREFIXES, is_network_name};

use super::stored::{MAX_DEFINED_NETWORKS, defined_networks, options_of, stored_text};
use crate::definitions::{Proposal, ProposalReview};

/// The state outside the store that a review depends on.
#[derive(Debug)]
pub struct NetworkReviewContext<'a> {
    /// The networks in effect.
    pub networks: &'a ClusterNetworks,
    /// The networks that have endpoints on this host.
    pub used_here: BTreeSet<String>,
    /// The overlay's ranges.
    pub overlay: Vec<Prefix>,
}

impl NetworkReviewContext<'_> {
    /// Names the hosts that may run containers in a network. Of other hosts, only the blocks are known.
    fn users(&self, name: &str) -> Option<String> {
        let is_user = |claim: &&NetworkClaim| match claim.host {
            Some(_) => !claim.blocks.is_empty(),
            None => self.used_here.contains(name),
        };
        let users = first_names(self.networks.get(name)?.said.iter().filter(is_user).map(|claim| &claim.name));
        (!users.is_empty()).then_some(users)
    }
}

/// Reviews a proposal's changes of networks.
#[must_use]
pub fn review(proposal: &Proposal, context: &NetworkReviewContext<'_>) -> ProposalReview {
    let mut reviewer = NetworkReviewer { proposal, context, review: ProposalReview::default() };
    for (key, text) in proposal.of_kind(DefinitionKind::NETWORK) {
        match text.map(serde_json::from_str) {
            Some(Ok(definition)) => reviewer.define(key, definition),
            Some(Err(error)) => {
                let next = "give only `mode`, `internal` and `pool`";
                let error = ApiError::new(Code::Invalid, format!("{key} cannot be read"), error.to_string(), next);
                reviewer.review.refuse(key, None, error);
            }
            None => reviewer.remove(key),
        }
    }

    reviewer.check_count();
    reviewer.review
}

/// Checks the name of a new network.
///
/// # Errors
/// When no network can be made under it.
pub fn check_name(name: &str) -> Result<(), ApiError> {
    if name == DEFAULT_NETWORK {
        let why = "it is there from the start: every endpoint without another network is in it";
        return Err(ApiError::new(
            Code::Conflict,
            "the network `default` cannot be created",
            why,
            "choose another name",
        ));
    }
    if !is_network_name(name) {
        let what = format!("`{name}` is not a valid network name");
        let next =
            "use letters, digits, dot, dash and underscore, starting with a letter or digit, up to 63 characters";
        return Err(ApiError::new(Code::Invalid, what, "rules and records name it", next));
    }
    Ok(())
}

/// Checks a sorted pool against the overlay's ranges.
///
/// # Errors
/// When blocks cannot be allocated from it.
pub fn check_pool(pool: &[Prefix], overlay: &[Prefix]) -> Result<(), ApiError> {
    let invalid = |what: String, why: &str, next: &str| Err(ApiError::new(Code::Invalid, what, why, next));
    if pool.len() > MAX_POOL_PREFIXES {
        let next = "name fewer, wider prefixes";
        return invalid(format!("{} prefixes are too many for a pool", pool.len()), "at most 4 are allowed", next);
    }
    if let Some(pair) = pool.windows(2).find(|pair| pair[0].overlaps(&pair[1])) {
        let what = format!("{} and {} overlap", pair[0], pair[1]);
        return invalid(what, "a pool names each part once", "leave one of them out");
    }
    if let Some(part) = pool.iter().find(|part| !overlay.iter().any(|prefix| prefix.overlaps(part))) {
        let what = format!("{part} is outside the overlay");
        let why = "each host carves its block of a network from its own prefix";
        return invalid(what, why, "choose a part of the overlay's pool: `overlayctl status`");
    }
    Ok(())
}

struct NetworkReviewer<'a> {
    proposal: &'a Proposal,
    context: &'a NetworkReviewContext<'a>,
    review: ProposalReview,
}

impl NetworkReviewer<'_> {
    fn define(&mut self, key: &DefinitionId, definition: NetworkDefinition) {
        let Proposal { current, now_ms, .. } = self.proposal;
        let stored = current.current(key).and_then(|entry| options_of(entry, *now_ms));
        let active = self.context.networks.get(&key.name).map(|network| &network.options);

        let NetworkDefinition { mode, internal, mut pool } = definition;
        pool.sort_unstable();
        pool.dedup();
        let mut created_unix = stored.as_ref().or(active).map_or(now_ms / 1000, |known| known.created_unix);
        // Under its own date, a later version of the definition would open a network that its hosts have closed.
        if current.current(key).is_none() && active.is_some_and(|options| options.internal && !internal) {
            created_unix = created_unix.saturating_add(1).max(now_ms / 1000);
        }

        let requested = NetworkOptions { created_unix, mode, internal, pool };

        if stored.as_ref() == Some(&requested) {
            // The stored text may have settings of a later release.
            self.review.edits.extend(self.proposal.edit(key, current.text(key, *now_ms).map(str::to_owned)));
            return;
        }

        if let Err(error) = check_name(&key.name) {
            self.review.refuse(key, None, error);
        }
        if let Err(error) = check_pool(&requested.pool, &self.context.overlay) {
            self.review.refuse(key, Some("pool"), error);
        }
        if let Some(active) = active {
            self.check_change(key, active, &requested);
        }

        let mut edit = self.proposal.edit(key, Some(stored_text(&requested)));
        // A network that its hosts had made outlasts the trial, with its former options.
        if stored.is_none()
            && let Some(DefinitionEdit::Write { content: Content { trial: Some(trial), .. }, .. }) = &mut edit
            && trial.before.is_none()
        {
            trial.before = active.map(stored_text);
        }
        self.review.edits.extend(edit);
    }

    fn check_change(&mut self, key: &DefinitionId, active: &NetworkOptions, requested: &NetworkOptions) {
        if active.internal && !requested.internal {
            self.review.notes.push(match self.proposal.current.current(key) {
                Some(_) => format!("this removes protection: {key} is no longer internal"),
                None => format!("{key} stays internal until the hosts that made it so have left it"),
            });
        }

        let Some(users) = self.context.users(&key.name) else { return };
        let mut refuse = |field: &str| {
            let what = format!("the {field} of {key} cannot change");
            let why = format!("running containers keep their links and addresses, and it has addresses on {users}");
            let next = format!("remove its containers there, and run `overlayctl network rm {}`", ShellWord(&key.name));
            self.review.refuse(key, Some(field), ApiError::new(Code::Conflict, what, why, next));
        };
        if requested.mode != active.mode {
            refuse("mode");
        }
        if requested.pool != active.pool {
            refuse("pool");
        }
    }

    fn remove(&mut self, key: &DefinitionId) {
        let Some(edit) = self.proposal.edit(key, None) else { return };
        self.review.edits.push(edit);

        if let Some(users) = self.context.users(&key.name) {
            self.review.notes.push(format!("{key} stays on {users} as long as containers or an engine use it there"));
        }
    }

    fn check_count(&mut self) {
        let before = defined_networks(&self.proposal.current, self.proposal.now_ms);
        let mut count = before.len();
        let mut last_added = None;
        for (key, text) in self.proposal.of_kind(DefinitionKind::NETWORK) {
            let exists = before.contains_key(&key.name);
            if exists && text.is_none() {
                count -= 1;
            } else if !exists && text.is_some() {
                count += 1;
                last_added = Some(key);
            }
        }

        if count > MAX_DEFINED_NETWORKS
            && let Some(key) = last_added
        {
            let what = format!("{count} networks are too many");
            let why = format!("a cluster can define {MAX_DEFINED_NETWORKS}");
            self.review.refuse(key, None, ApiError::new(Code::Invalid, what, why, "leave some out"));
        }
    }
}
