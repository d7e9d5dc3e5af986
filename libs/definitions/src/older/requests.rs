//! The requests of releases up to 0.3.0. Each is about one kind, names no version, and knows sites by their `SitesEntryKind`.

use std::collections::BTreeMap;

use overlay_control::ApiError;
use overlay_control::api::{
    BaseVersion, ChangeSet, ChangeSource, DefinitionChange, EdgeRequest, Request, ServiceRequest, SiteDefinition,
    SiteRequest,
};
use overlay_routes::ValidationError;
use overlay_routing::definitions::Definitions;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose};
use overlay_wire::gossip::sites::{EntryKey, SitesEntryKind};

use super::meaning;
use crate::definition::{Definition, key_named, refusal};

#[doc(hidden)]
pub use crate::former_names::older_requests::*;

/// Returns the key of a subject's definition. A proxy's state has none.
#[must_use]
pub fn key_of(subject: SitesEntryKind, name: &str) -> Option<DefinitionId> {
    Some(DefinitionId::new(DefinitionKind::of_subject(subject)?, name))
}

/// Returns the key by which these requests know a definition of sites or the mesh.
#[must_use]
pub fn entry_key(key: &DefinitionId) -> Option<EntryKey> {
    Some((key.kind.subject()?, key.name.clone()))
}

/// Returns the definitions of sites and the mesh that are active, or only one of them.
#[must_use]
pub fn active_definitions(store: &Definitions, only: Option<&EntryKey>, now_ms: u64) -> Vec<SiteDefinition> {
    let only = only.map(|(subject, name)| key_of(*subject, name));
    let entries = crate::http_entries(store).filter(|entry| only.iter().all(|only| only.as_ref() == Some(entry.key())));
    entries
        .filter_map(|entry| site_definition(entry.key(), Some(meaning::text_at(store, entry, now_ms)?.into())))
        .collect()
}

/// Converts the answer that has them.
#[must_use]
pub fn texts(definitions: Vec<SiteDefinition>) -> BTreeMap<DefinitionId, String> {
    definitions.into_iter().filter_map(|found| Some((key_of(found.subject, &found.name)?, found.text?))).collect()
}

/// Converts a request that changes them. Of two changes to one definition, the later counts.
///
/// # Errors
/// When a name is invalid.
pub fn change_set(definitions: Vec<SiteDefinition>, trial_ms: Option<u64>) -> Result<ChangeSet, ApiError> {
    let mut texts = BTreeMap::new();
    for SiteDefinition { subject, name, text } in definitions {
        let Some(written) = key_of(subject, &name) else {
            return Err(refusal(
                &DefinitionId::new(DefinitionKind::PROXY, name),
                &ValidationError::new("", "a proxy's state is not a definition"),
            ));
        };
        texts.insert(key_named(written.kind, &name).map_err(|fault| refusal(&written, &fault))?, text);
    }

    let changes = texts.into_iter().map(|(key, text)| DefinitionChange { key, base: BaseVersion::Any, text });
    Ok(ChangeSet { changes: changes.collect(), trial_ms, source: ChangeSource::Command })
}

/// Returns the request for one change, or for several of sites and the mesh.
///
/// # Errors
/// When a text is invalid.
pub fn request_for(batch: &[DefinitionChange], trial_ms: Option<u64>) -> Result<Request, ApiError> {
    let [DefinitionChange { key, text, .. }] = batch else { return Ok(site_request(batch, trial_ms)) };
    let definition = text.as_deref().map(|text| Definition::parse(key, text)).transpose();

    let name = key.name.clone();
    let define_edge = |definition| EdgeRequest::Define { name: key.name.clone(), definition: Box::new(definition) };
    Ok(match (key.kind, definition.map_err(|fault| refusal(key, &fault))?) {
        (_, Some(Definition::Service(definition))) => {
            ServiceRequest::Define { name, definition: definition.into() }.into()
        }
        (_, Some(Definition::PublicAddress(public))) => define_edge(EdgeDefinition::Public(public)).into(),
        (_, Some(Definition::Egress(egress))) => define_edge(EdgeDefinition::Egress(egress)).into(),
        (DefinitionKind::SERVICE, None) => ServiceRequest::Remove { name }.into(),
        (DefinitionKind::PUBLIC_ADDRESS, None) => EdgeRequest::Remove { purpose: EdgePurpose::Public, name }.into(),
        (DefinitionKind::EGRESS, None) => EdgeRequest::Remove { purpose: EdgePurpose::Egress, name }.into(),
        _ => site_request(batch, trial_ms),
    })
}

fn site_request(batch: &[DefinitionChange], trial_ms: Option<u64>) -> Request {
    let changes = batch.iter().filter_map(|change| site_definition(&change.key, change.text.clone()));
    SiteRequest::Write { changes: changes.collect(), trial_ms }.into()
}

fn site_definition(key: &DefinitionId, text: Option<String>) -> Option<SiteDefinition> {
    entry_key(key).map(|(subject, name)| SiteDefinition { subject, name, text })
}
