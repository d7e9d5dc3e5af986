//! Converts between today's definition changes and the legacy control requests of releases up to 0.3.0.
//!
//! A legacy request covers services, the edge or HTTP, and does not say which version it replaces. The HTTP requests
//! carry [`SiteDefinition`]s. Despite its name, that type holds any HTTP entry: a site, a delegation, a proxy, mesh rules.
//!
//! There are two types of key. Today's is a [`DefinitionId`]. The legacy one is an [`EntryKey`]: a [`SitesEntryKind`],
//! which the requests call the *subject*, and a name.
//!
//! | Direction | Keys | Contents |
//! | --- | --- | --- |
//! | Legacy to today's | [`key_of`] | [`texts`], [`change_set`] |
//! | Today's to legacy | [`entry_key`] | [`active_definitions`], [`request_for`] |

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

/// Converts a legacy key to a [`DefinitionId`], without validating the name.
///
/// Returns `None` for the entry in which a proxy reports its state, because that is not a definition.
#[must_use]
pub fn key_of(subject: SitesEntryKind, name: &str) -> Option<DefinitionId> {
    Some(DefinitionId::new(DefinitionKind::of_subject(subject)?, name))
}

/// Converts a [`DefinitionId`] to a legacy key. Returns `None` for a kind that has no [`SitesEntryKind`].
#[must_use]
pub fn entry_key(key: &DefinitionId) -> Option<EntryKey> {
    Some((key.kind.subject()?, key.name.clone()))
}

/// Lists the store's HTTP definitions as legacy entries: all of them, or just the one that `only` names.
///
/// Each has the text that is in effect at `now_ms`, as [`meaning::text_at`] gives it.
#[must_use]
pub fn active_definitions(store: &Definitions, only: Option<&EntryKey>, now_ms: u64) -> Vec<SiteDefinition> {
    let only = only.map(|(subject, name)| key_of(*subject, name));
    let entries = crate::http_entries(store).filter(|entry| only.iter().all(|only| only.as_ref() == Some(entry.key())));
    entries
        .filter_map(|entry| legacy_http_entry(entry.key(), Some(meaning::text_at(store, entry, now_ms)?.into())))
        .collect()
}

/// Converts the entries of a legacy response to a map from ID to text. It skips those without an ID or a text.
#[must_use]
pub fn texts(definitions: Vec<SiteDefinition>) -> BTreeMap<DefinitionId, String> {
    definitions.into_iter().filter_map(|found| Some((key_of(found.subject, &found.name)?, found.text?))).collect()
}

/// Converts the entries of a legacy [`SiteRequest::Write`] to a [`ChangeSet`].
///
/// If two entries change the same definition, the later one wins. With `trial_ms`, the changes roll back after that
/// time unless they are confirmed.
///
/// # Errors
/// When a name is invalid, or an entry is a proxy's state.
pub fn change_set(definitions: Vec<SiteDefinition>, trial_ms: Option<u64>) -> Result<ChangeSet, ApiError> {
    let mut texts_by_id = BTreeMap::new();
    for SiteDefinition { subject, name, text } in definitions {
        let Some(unvalidated_id) = key_of(subject, &name) else {
            return Err(refusal(
                &DefinitionId::new(DefinitionKind::PROXY, name),
                &ValidationError::new("", "a proxy's state is not a definition"),
            ));
        };
        let validated_id = key_named(unvalidated_id.kind, &name).map_err(|fault| refusal(&unvalidated_id, &fault))?;
        texts_by_id.insert(validated_id, text);
    }

    let changes = texts_by_id.into_iter().map(|(key, text)| DefinitionChange { key, base: BaseVersion::Any, text });
    Ok(ChangeSet { changes: changes.collect(), trial_ms, source: ChangeSource::Command })
}

/// Converts changes to a legacy request.
///
/// A single change may also be to a service, a public address or an egress. Of a larger batch, only the changes to HTTP
/// definitions are included.
///
/// # Errors
/// When a text is invalid.
pub fn request_for(batch: &[DefinitionChange], trial_ms: Option<u64>) -> Result<Request, ApiError> {
    let [DefinitionChange { key, text, .. }] = batch else { return Ok(legacy_http_request(batch, trial_ms)) };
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
        _ => legacy_http_request(batch, trial_ms),
    })
}

fn legacy_http_request(batch: &[DefinitionChange], trial_ms: Option<u64>) -> Request {
    let changes = batch.iter().filter_map(|change| legacy_http_entry(&change.key, change.text.clone()));
    SiteRequest::Write { changes: changes.collect(), trial_ms }.into()
}

fn legacy_http_entry(key: &DefinitionId, text: Option<String>) -> Option<SiteDefinition> {
    entry_key(key).map(|(subject, name)| SiteDefinition { subject, name, text })
}
