//! A host's definitions with their planner, and the contents of their state file.
//!
//! Every operation here takes longer with more sites, so the store is no part of the coordinator. Its driver owns it.

use overlay_control::api::{ProxyState, SiteDefinition};
use overlay_control::{ApiError, Code};
use overlay_services::book::Saved;
use overlay_wire::gossip::sites::{EntryKey, Version};
use serde::{Deserialize, Serialize};

use super::{Decision, Holders, Plan, Planner, SiteBook, SiteInputs, SiteNews, Surroundings, Writing};
use crate::ProxyFacts;

/// The definitions that this host knows.
#[derive(Debug)]
pub struct SiteStore {
    book: SiteBook,
    planner: Planner,
    checkpoint: Checkpoint,
    is_unsaved: bool,
}

/// The state file of sites.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedSites {
    definitions: Vec<Saved<EntryKey, Version>>,
    /// The results of the last plan.
    #[serde(default, rename = "beside")]
    pub checkpoint: Checkpoint,
}

/// The results that a restarted daemon relies on until it has heard from the members and from its proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checkpoint {
    holders: Holders,
    /// The facts that were in force.
    pub facts: ProxyFacts,
    pub(crate) proxy: ProxyState,
}

/// A plan on its way to the coordinator.
#[derive(Debug)]
pub struct PlannedSites {
    pub(crate) plan: Plan,
    /// Whether the store differs from its file.
    pub(crate) must_save: bool,
}

impl SiteStore {
    /// Creates the store from its file.
    #[must_use]
    pub fn load(saved: SavedSites) -> Self {
        let SavedSites { definitions, checkpoint } = saved;
        let planner = Planner {
            holders: checkpoint.holders.clone(),
            listeners: checkpoint.facts.listeners.clone(),
            ..Planner::default()
        };

        Self { book: SiteBook::load(definitions), planner, checkpoint, is_unsaved: false }
    }

    /// Merges the members' definitions, and makes a plan.
    pub fn plan(&mut self, inputs: &SiteInputs, news: &SiteNews, now_ms: u64) -> PlannedSites {
        let here = inputs.surroundings(news, now_ms);
        for (member, document) in &news.documents {
            self.planner.handle_parts(*member, document);
        }
        self.is_unsaved |= self.planner.merge(&mut self.book, &here);

        self.planner.own_addresses.clone_from(&inputs.own_addresses);
        let plan = self.planner.plan(&self.book, &here);

        if inputs.has_heard_members {
            let checkpoint = Checkpoint {
                holders: self.planner.holders.clone(),
                facts: plan.facts.clone(),
                // Failures come and go too often to be saved.
                proxy: ProxyState { failures: Vec::new(), ..ProxyState::clone(&inputs.proxy) },
            };
            self.is_unsaved |= checkpoint != self.checkpoint;
            self.checkpoint = checkpoint;
        }

        PlannedSites { plan, must_save: self.is_unsaved }
    }

    /// Returns the definitions in force, or only one of them.
    #[must_use]
    pub fn definitions(&self, only: Option<&EntryKey>, now_ms: u64) -> Vec<SiteDefinition> {
        let wanted = self.book.definitions().filter(|(key, ..)| only.is_none_or(|only| only == *key));
        let in_force = wanted.filter_map(|((subject, name), version, _)| {
            let text = version.text_at(now_ms)?.to_owned();
            Some(SiteDefinition { subject: *subject, name: name.clone(), text: Some(text) })
        });
        in_force.collect()
    }

    /// Returns the view through which a request checks its changes.
    #[must_use]
    pub fn writing<'a>(&'a self, here: &'a Surroundings<'a>) -> Writing<'a> {
        Writing { book: &self.book, here }
    }

    /// Writes a request's versions. They count only once `persist` has stored them.
    ///
    /// # Errors
    /// When the cluster has too many definitions, or `persist` fails. Nothing has changed then.
    pub fn write(
        &mut self,
        decision: Decision,
        now_ms: u64,
        persist: impl FnOnce(&SavedSites) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let mut book = self.book.clone();
        for (key, version) in decision.versions {
            if !book.write(key, version, now_ms) {
                let why = "a cluster has at most 16,384 sites, proxies and delegations";
                let next = "remove some sites, or use wildcards";
                return Err(ApiError::new(Code::Busy, "nothing was changed", why, next));
            }
        }

        persist(&self.file_with(&book))?;
        self.book = book;
        self.is_unsaved = false;
        Ok(())
    }

    /// Hands the contents of the file to `persist`.
    ///
    /// # Errors
    /// When `persist` fails. The next plan then asks for another attempt.
    pub fn save(&mut self, persist: impl FnOnce(&SavedSites) -> Result<(), ApiError>) -> Result<(), ApiError> {
        persist(&self.file_with(&self.book))?;
        self.is_unsaved = false;
        Ok(())
    }

    fn file_with(&self, book: &SiteBook) -> SavedSites {
        SavedSites { definitions: book.saved(), checkpoint: self.checkpoint.clone() }
    }
}
