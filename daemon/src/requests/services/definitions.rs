//! Changes and exports the definitions of services.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::{BaseVersion, ChangeSet, DefinitionChange, Done, Response};
use overlay_control::{ApiError, first_names};
use overlay_definitions::trial::possible_texts;
use overlay_director::definitions::{Proposal, ProposalReview, no_right};
use overlay_director::{StoredText as _, configured_services, exported_services, is_configured, review_services};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::service::ServiceDefinition;

use super::edge::EdgeRequests;
use crate::discovery::services::ServiceState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::requests::writing::{AreaFuture, DefinitionArea, DefinitionWriter};
use crate::requests::{done, not_found};
use crate::state::settings::DaemonSettings;

#[derive(Debug)]
pub(crate) struct ServiceDefinitions {
    pub(crate) edge_requests: Arc<EdgeRequests>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) writer: Arc<DefinitionWriter>,
}

impl ServiceDefinitions {
    /// Defines a service. The response reports a change even if the definition was the same.
    pub(super) async fn define(&self, name: &str, definition: &ServiceDefinition) -> Result<Response, ApiError> {
        let change = DefinitionChange {
            key: DefinitionId::new(DefinitionKind::SERVICE, name),
            base: BaseVersion::Any,
            text: Some(definition.to_text()),
        };
        Ok(done(true, self.write(vec![change]).await?.notes))
    }

    /// Removes a service's definition together with its public addresses.
    pub(super) async fn remove(&self, name: &str) -> Result<Response, ApiError> {
        let keys = [DefinitionKind::SERVICE, DefinitionKind::PUBLIC_ADDRESS].map(|kind| DefinitionId::new(kind, name));
        let current = self.writer.current();
        let is_known = keys.iter().any(|key| possible_texts(&current, key, unix_ms()).next().is_some());

        // The writer first fetches any versions that this host lacks.
        if is_known || self.writer.has_right() {
            let removals = keys.map(|key| DefinitionChange { key, base: BaseVersion::Any, text: None });
            let answer = self.write(removals.into()).await?;
            if answer.changed {
                return Ok(done(true, answer.notes));
            }
        }
        Err(not_found("defined service", name, "overlayctl service list"))
    }

    async fn write(&self, changes: Vec<DefinitionChange>) -> Result<Done, ApiError> {
        if !self.writer.has_right() {
            return Err(ApiError { what: "the service was not changed".to_owned(), ..no_right() });
        }
        let request = ChangeSet { changes, ..ChangeSet::default() };
        self.writer.write(&[self, &*self.edge_requests], request).await?.into_done()
    }
}

impl DefinitionArea for ServiceDefinitions {
    fn kinds(&self) -> &'static [DefinitionKind] {
        ServiceDefinition::KINDS
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        let proposal = proposal.clone();
        let config = self.settings.config.load_full();
        let watched = self.service_state.catalogue.load();
        let review = move || review_services(&proposal, &config.services, &watched.catalogue);
        Box::pin(async { tokio::task::spawn_blocking(review).await.map_err(|_| ended("review of services")) })
    }

    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        let text = entry.text_at(now_ms)?;
        Some(
            ServiceDefinition::parse(entry.key(), text)
                .map_or_else(|_| text.to_owned(), |definition| definition.to_text()),
        )
    }

    fn export(&self, current: &Definitions, now_ms: u64) -> BTreeMap<DefinitionId, String> {
        let services = exported_services(current, &self.settings.config.load().services.cidr, now_ms);
        services.into_iter().map(|(key, definition)| (key, definition.to_text())).collect()
    }

    fn is_exported(&self, entry: &DefinitionEntry, now_ms: u64) -> bool {
        entry
            .text_at(now_ms)
            .is_some_and(|text| !is_configured(text) && ServiceDefinition::parse(entry.key(), text).is_ok())
    }

    fn export_notes(&self, current: &Definitions, now_ms: u64) -> Vec<String> {
        let mut notes = Vec::from_iter(ServiceDefinition::unreadable_note(current, now_ms));
        let names = first_names(configured_services(current, now_ms).map(|key| key.name.clone()));
        if !names.is_empty() {
            notes.push(format!("services from a host's overlayd.toml are left out: {names}"));
        }

        let watched = self.service_state.catalogue.load();
        let instances = watched.catalogue.services.values().flat_map(|service| &service.members);
        let external = instances.filter(|member| member.instance.external);
        let names = first_names(external.map(|member| format!("{} on {}", member.instance.id, member.node)));
        notes.extend((!names.is_empty()).then(|| format!("these external instances are left out: {names}")));
        notes
    }
}
