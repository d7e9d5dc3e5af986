//! Writes the definitions of networks, and keeps this host's part in them in line with the store.

use std::sync::Arc;

use overlay_control::api::Done;
use overlay_control::{ApiError, Code, first_names};
use overlay_director::definitions::{Proposal, ProposalReview};
use overlay_director::networks::{
    self, MAX_DEFINED_NETWORKS, NetworkCorrection, NetworkReviewContext, StoredNetwork, defined_networks,
};
use overlay_plumbing::PlumbingHandle;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions};
use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::gossip::NetworkOptions;
use tokio::sync::Mutex;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::health::events::EventLog;
use crate::process::clock::unix_ms;
use crate::requests::traffic::assessment::shortfall;
use crate::requests::writing::{AreaFuture, DefinitionArea, DefinitionWriter};
use crate::state::gossip_view::GossipView;
use crate::state::settings::DaemonSettings;

#[derive(Debug)]
pub(crate) struct DefinedNetworks {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) writer: Arc<DefinitionWriter>,
    /// Held while this host's networks are corrected and announced.
    pub(crate) correcting: Mutex<()>,
}

impl DefinedNetworks {
    pub(super) fn stored(&self, name: &str) -> StoredNetwork {
        StoredNetwork::read(&self.writer.current(), name, unix_ms())
    }

    pub(super) fn overlay_ranges(&self) -> Vec<Prefix> {
        let config = self.settings.config.load();
        config.overlay.pool.iter().chain(&config.node.prefixes).copied().collect()
    }

    /// Defines a network with the options that are active.
    pub(super) async fn define(&self, name: &str) -> Result<Done, ApiError> {
        self.write(|current| self.defining_edit(current, name), format!("network {name} is defined for the cluster"))
            .await
    }

    /// Ends the definition of a network that this host takes no part in, unless one of its hosts can do that later.
    pub(super) async fn end(&self, name: &str) -> Result<Done, ApiError> {
        let note = format!("network {name} is no longer defined for the cluster");
        self.write(|current| Ok(self.ending_edit(current, name)), note).await
    }

    /// Makes an edit if one is needed. Otherwise this takes neither the right nor the cluster's lock.
    async fn write(
        &self,
        needed: impl Fn(&Definitions) -> Result<Option<DefinitionEdit>, ApiError>,
        note: String,
    ) -> Result<Done, ApiError> {
        let unchanged = Done { changed: false, notes: Vec::new() };
        if needed(&self.writer.current())?.is_none() {
            return Ok(unchanged);
        }

        let transaction = self.writer.begin().await?;
        // The view has to include the definitions that came with the lock.
        self.director.call(DirectorRequest::Turn).await?;
        let Some(edit) = needed(&transaction.current)? else { return Ok(unchanged) };

        let review = ProposalReview { edits: vec![edit], notes: vec![note], ..ProposalReview::default() };
        self.writer.commit(transaction, &[self], review).await?.into_done()
    }

    fn defining_edit(&self, current: &Definitions, name: &str) -> Result<Option<DefinitionEdit>, ApiError> {
        let view = self.gossip_view.view.load();
        let Some(network) = view.networks.get(name) else { return Ok(None) };

        let is_needed = match StoredNetwork::read(current, name, unix_ms()) {
            StoredNetwork::Defined(defined) => {
                self.writer.has_right() && !defined.options.agrees_with(&network.options)
            }
            StoredNetwork::Unreadable => false,
            _ if defined_networks(current, unix_ms()).len() >= MAX_DEFINED_NETWORKS => {
                let why = format!("a cluster can define {MAX_DEFINED_NETWORKS} networks");
                return Err(ApiError::new(Code::Invalid, "there are too many networks", why, "remove some"));
            }
            StoredNetwork::Undefined | StoredNetwork::Removed { .. } => true,
        };
        Ok(is_needed.then(|| StoredNetwork::define(current, name, &network.options)))
    }

    fn ending_edit(&self, current: &Definitions, name: &str) -> Option<DefinitionEdit> {
        let view = self.gossip_view.view.load();
        view.networks.definition(name)?;
        let claims = &view.networks.get(name)?.said;

        if claims.is_empty() {
            Some(StoredNetwork::remove(current, name))
        } else if claims.iter().any(|claim| claim.decides) {
            None
        } else {
            Some(StoredNetwork::release(current, name))
        }
    }

    /// Corrects this host's networks, and describes the failures.
    pub(crate) async fn reconcile(&self) -> Vec<String> {
        let _correcting = self.correcting.lock().await;
        let mut failures = Vec::new();
        for (name, own) in self.plumbing.own_networks().iter() {
            if let Err(error) = self.reconcile_network(name, own.options.clone()).await {
                failures.push(format!("network {name} does not follow its definition here yet: {}", error.why));
            }
        }
        failures
    }

    async fn reconcile_network(&self, name: &str, own: NetworkOptions) -> Result<(), ApiError> {
        let Some(correction) = self.stored(name).correction(&own) else { return Ok(()) };
        let network = name.to_owned();
        if correction == NetworkCorrection::Leave
            && self.plumbing.read(move |plumber| plumber.uses_network(&network)).await?
        {
            return Ok(());
        }

        let network = name.to_owned();
        let correcting = self.plumbing.change(async move |plumber| {
            // A request may have left the network or made it anew meanwhile.
            if plumber.own_networks().load().get(&network).is_none_or(|entry| entry.options != own) {
                return Ok(false);
            }
            match correction {
                NetworkCorrection::Follow(options) => plumber.set_network_options(&network, options).map(|()| false),
                NetworkCorrection::Leave => plumber.leave_network(&network),
            }
        });

        let has_left = correcting.await?;
        if has_left {
            self.events.info("network-removed", Some(name), "its definition is gone");
        }
        self.director.call(DirectorRequest::Networks).await?
    }
}

impl DefinitionArea for DefinedNetworks {
    fn kinds(&self) -> &'static [DefinitionKind] {
        &[DefinitionKind::NETWORK]
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        Box::pin(async move {
            let leases = self.plumbing.read(|plumber| plumber.endpoints()).await?;
            let used_here = leases.iter().map(|lease| lease.network_name().to_owned()).collect();

            let view = self.gossip_view.view.load();
            let context = NetworkReviewContext { networks: &view.networks, used_here, overlay: self.overlay_ranges() };
            Ok(networks::review(proposal, &context))
        })
    }

    fn settle<'a>(&'a self, _changed: &'a [DefinitionId]) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async { Ok(self.reconcile().await.into_iter().map(shortfall).collect()) })
    }

    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        networks::plain_text(entry, now_ms)
    }

    fn export_notes(&self, current: &Definitions, now_ms: u64) -> Vec<String> {
        let mut notes = Vec::new();

        let view = self.gossip_view.view.load();
        let active = view.networks.iter().map(|(name, _)| name);
        let undefined = first_names(active.filter(|name| view.networks.definition(name).is_none()));
        if !undefined.is_empty() {
            let why = "an engine or a host without the `policy` permission made them";
            let next = "`overlayctl network add NAME` on a host with that permission adopts one";
            notes.push(format!("these networks are left out, because {why}: {undefined}; {next}"));
        }

        let stored = current.of_kind(DefinitionKind::NETWORK).map(|entry| &entry.key().name);
        let unreadable =
            first_names(stored.filter(|name| StoredNetwork::read(current, name, now_ms) == StoredNetwork::Unreadable));
        if !unreadable.is_empty() {
            notes.push(format!("these networks are left out, because this release cannot read them: {unreadable}"));
        }
        notes
    }
}
