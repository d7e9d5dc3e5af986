//! The planner of sites, and the contents of its state file.
//!
//! Every operation here takes longer with more sites, so the planner is not part of the coordinator. Its driver owns it.

use std::collections::BTreeMap;

use overlay_control::api::ProxyState;
use overlay_control::{ApiError, Code};
use overlay_routing::definitions::Definitions;
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::gossip::sites::{self, EntryParts, SitesEntries};
use serde::{Deserialize, Serialize};

use super::backend_access::{BackendAccess, SavedAccess};
use super::definitions::SiteDefinitions;
use super::effective::covers;
use super::inputs::{GossipInputs, SiteInputs};
use super::kept_guards::KeptGuards;
use super::lookups::NameLookups;
use super::name_owners::NameOwners;
use super::plan::SitesPlan;
use super::presence::{ProxyPresence, ProxyPresences};
use super::proxies::{self, PlannedProxy};
use super::recovery::{PlanDependencies, RecoveryPhase};
use super::urls::UrlPools;
use super::{SiteContext, claims, devices, exposure, listeners, old_authorities, privacy, visitors};
use crate::ProxyRequirements;
use crate::definitions::{Proposal, ProposalReview};
use crate::former_instances::FormerInstances;

/// How often a host looks whether the download that delays its first tables has ended.
const DOWNLOAD_POLL_MS: u64 = 1000;

/// The state that lasts from one plan to the next.
#[derive(Debug, Default)]
pub struct SitePlanner {
    /// The owners of claimed names.
    pub holders: NameOwners,
    guards: KeptGuards,
    definitions: SiteDefinitions,
    presences: ProxyPresences,
    former: FormerInstances,
    backend_access: BackendAccess,
    recovery: RecoveryPhase,
    checkpoint: SiteCheckpoint,
    is_unsaved: bool,
}

/// The state file of sites: the results that a restarted daemon relies on until it has heard from the members and from its proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteCheckpoint {
    holders: NameOwners,
    #[serde(skip_serializing_if = "KeptGuards::is_empty")]
    guards: KeptGuards,
    /// The proxies' requirements that were active.
    pub facts: ProxyRequirements,
    pub(crate) proxy: ProxyState,
    presences: BTreeMap<HostId, ProxyPresence>,
    ways: Vec<SavedAccess>,
    dependencies: Option<PlanDependencies>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) lookups: NameLookups,
}

/// A plan on its way to the coordinator.
#[derive(Debug)]
pub struct PlannedSites {
    pub(crate) plan: SitesPlan,
    /// Whether the host knew enough. Otherwise neither the packet path nor the proxy may act on the plan.
    pub(crate) is_complete: bool,
    /// Whether the state file is outdated.
    pub(crate) must_save: bool,
}

impl SitePlanner {
    /// Creates a planner that goes on from an earlier run.
    #[must_use]
    pub fn load(checkpoint: SiteCheckpoint) -> Self {
        let mut planner = Self {
            holders: checkpoint.holders.clone(),
            guards: checkpoint.guards.clone(),
            backend_access: BackendAccess::load(checkpoint.ways.clone()),
            ..Self::default()
        };
        planner.remember(checkpoint);
        planner
    }

    /// Takes the document of a member.
    pub(crate) fn handle_parts(&mut self, host: HostId, parts: &EntryParts) {
        let mut document = sites::parse(parts);
        self.presences.handle_document(host, &mut document);
    }

    /// Works out everything that follows from the definitions.
    pub fn plan(&mut self, inputs: &SiteInputs, gossip_inputs: &GossipInputs, now_ms: u64) -> PlannedSites {
        let mut here = inputs.site_context(gossip_inputs, now_ms);
        self.recovery.advance(self.checkpoint.dependencies.as_ref(), gossip_inputs, &here);
        let is_complete = self.recovery == RecoveryPhase::Complete;
        here.has_heard_members &= is_complete;

        self.read(gossip_inputs, &here);

        let proxies = proxies::assemble(&self.definitions, &self.presences, &inputs.own_addresses, &here);
        self.adopt_guards(&proxies, gossip_inputs, &here);
        let claims = claims::assign(&mut self.holders, &self.definitions, &proxies, &here, |labelled, claims| {
            self.guards.apply(labelled, claims, &self.definitions, &gossip_inputs.definitions, &here);
        });
        let mut urls = UrlPools::new(inputs, &gossip_inputs.definitions, &proxies, &here);
        let mut plan =
            SitesPlan::new((&mut self.definitions, &mut self.backend_access), &mut urls, &proxies, claims, &here);
        plan.warnings.extend(urls.warnings());
        plan.urls = urls.needs;
        plan.facts.listeners =
            listeners::assemble(&proxies, &self.checkpoint.facts.listeners, &inputs.own_addresses, &here);
        plan.facts.direct_ports = listeners::direct_ports(&proxies, &here);
        plan.facts.confirmed_devices = devices::confirmed_devices(&proxies, &here);
        plan.add_hidden_names(&here.config.overlay.pool);
        if let Some(filter) = &inputs.device_filter {
            plan.tables.listed = visitors::table(&plan, &filter.tables, &here);
            plan.tables.devices = devices::device_groups(&filter.tables, &plan.tables.pools, here.endpoint);
        }
        plan.problems.extend(exposure::problems(&self.definitions, &proxies, &here));
        plan.problems.extend(old_authorities::problems(&proxies, &here));
        plan.warnings.extend(privacy::warnings(&self.definitions, &here));
        plan.tables.former = self.former.update(&plan.tables.pools, here.catalogue, now_ms);
        plan.mesh = self.definitions.mesh.clone();
        plan.published = self.document(&proxies, &plan.urls.lookups, &here);
        plan.due_ms = self.due_ms(inputs, now_ms);

        if is_complete {
            let checkpoint = self.checkpoint_of(&plan, &proxies, &here);
            if checkpoint != self.checkpoint {
                self.remember(checkpoint);
                self.is_unsaved = true;
            }
        }
        PlannedSites { plan, is_complete, must_save: self.is_unsaved }
    }

    /// Returns a planner that makes the same plans, for trying changes out.
    #[must_use]
    pub fn scratch_copy(&self) -> Self {
        Self {
            definitions: self.definitions.clone(),
            presences: self.presences.clone(),
            recovery: self.recovery,
            holders: self.holders.clone(),
            guards: self.guards.clone(),
            checkpoint: self.checkpoint.clone(),
            ..Self::default()
        }
    }

    /// Adds a fault to a review for each new URL that leads to the cluster's own ports or names.
    pub fn review_urls(
        &self,
        proposal: &Proposal,
        inputs: &SiteInputs,
        gossip_inputs: &GossipInputs,
        review: &mut ProposalReview,
    ) {
        let here = inputs.site_context(gossip_inputs, proposal.now_ms);
        let proxies = proxies::assemble(&self.definitions, &self.presences, &inputs.own_addresses, &here);
        UrlPools::new(inputs, &gossip_inputs.definitions, &proxies, &here).review(proposal, review);
    }

    /// Returns the edit that ends the guards which labels have left on a name, or on the names below a wildcard.
    ///
    /// # Errors
    /// When nothing has that name, which is likely a typing error.
    pub fn forget_guards(&self, name: &str, store: &Definitions) -> Result<ProposalReview, ApiError> {
        let SiteDefinitions { sites, composed, delegations, .. } = &self.definitions;
        let mut names = sites.keys().chain(composed.keys()).chain(delegations.keys());
        let is_repeated = store.current(&DefinitionId::new(DefinitionKind::KEPT_GUARDS, name)).is_some();
        if !self.guards.has_name(name) && !is_repeated && !names.any(|known| covers(name, known)) {
            let (why, next) =
                ("no site has this name, and no guard is kept on it", "`overlayctl site list` shows both");
            return Err(ApiError::new(Code::NotFound, format!("there is nothing to forget about `{name}`"), why, next));
        }
        Ok(self.guards.forget(name, store))
    }

    /// Hands the contents of the file to `persist`.
    ///
    /// # Errors
    /// When `persist` fails. The next plan then asks for another attempt.
    pub fn save(&mut self, persist: impl FnOnce(&SiteCheckpoint) -> Result<(), ApiError>) -> Result<(), ApiError> {
        persist(&self.checkpoint)?;

        self.is_unsaved = false;
        Ok(())
    }

    fn read(&mut self, gossip_inputs: &GossipInputs, here: &SiteContext<'_>) {
        for (member, document) in &gossip_inputs.documents {
            self.handle_parts(*member, document);
        }
        self.presences.forget_revoked(here);

        self.definitions.read(&gossip_inputs.definitions, here.now_ms);
    }

    /// The record of a host that is away may be out of date, so it does not count.
    fn adopt_guards(&mut self, proxies: &[PlannedProxy], gossip_inputs: &GossipInputs, here: &SiteContext<'_>) {
        let of_proxies = proxies.iter().flat_map(|proxy| &proxy.hosts).filter_map(|host| host.id);
        for host in of_proxies.chain(here.definers.iter().copied()) {
            if here.view.member(host).is_some_and(|member| member.state.is_reachable())
                && let Some(theirs) = self.presences.guards_of(host)
            {
                self.guards.merge(theirs, &gossip_inputs.definitions);
            }
        }
    }

    fn document(&self, proxies: &[PlannedProxy], lookups: &NameLookups, here: &SiteContext<'_>) -> EntryParts {
        let mut document = SitesEntries::new();

        let mut hosts = proxies.iter().flat_map(|proxy| &proxy.hosts);
        let guards = self.guards.to_publish();
        if let Some(own) = hosts.find(|host| host.id == Some(here.own)) {
            let presence = ProxyPresence { holders: self.holders.contested(), guards, ..own.presence.clone() };
            presence.with_lookups(lookups).add_to(&mut document);
        } else if here.definers.contains(&here.own) && !guards.is_empty() {
            ProxyPresence { guards, ..ProxyPresence::default() }.add_to(&mut document);
        }
        sites::emit(&document)
    }

    fn due_ms(&self, inputs: &SiteInputs, now_ms: u64) -> Option<u64> {
        let mut due = vec![self.backend_access.due_ms()];

        // Names expire only once the members have been heard.
        if inputs.has_heard_members {
            due.push(match self.recovery {
                RecoveryPhase::Complete => self.holders.due_ms(),
                RecoveryPhase::Starting | RecoveryPhase::Waiting { .. } => Some(now_ms + DOWNLOAD_POLL_MS),
            });
        }
        due.into_iter().flatten().min()
    }

    fn checkpoint_of(&self, plan: &SitesPlan, proxies: &[PlannedProxy], here: &SiteContext<'_>) -> SiteCheckpoint {
        // Failures come and go too often to be saved.
        let mut proxy = here.proxy.clone();
        proxy.failures.clear();

        let mut presences = BTreeMap::new();
        for host in proxies.iter().flat_map(|proxy| &proxy.hosts) {
            let Some(member) = host.id.filter(|id| *id != here.own) else { continue };
            let mut presence = host.presence.clone();
            presence.state.failures.clear();
            presence.lookups.clear();
            presence.guards = KeptGuards::default();
            presences.insert(member, presence);
        }

        let own_proxy = plan.tables.proxy.as_ref().map(|(name, _)| name);
        SiteCheckpoint {
            holders: self.holders.clone(),
            guards: self.guards.clone(),
            facts: plan.facts.clone(),
            proxy,
            presences,
            ways: self.backend_access.save(&here.config.node.name, own_proxy),
            dependencies: (!proxies.is_empty()).then(|| PlanDependencies::of(proxies, &plan.tables, here.own)),
            lookups: plan.urls.lookups.clone(),
        }
    }

    fn remember(&mut self, checkpoint: SiteCheckpoint) {
        self.presences.remembered.clone_from(&checkpoint.presences);
        self.checkpoint = checkpoint;
    }
}
