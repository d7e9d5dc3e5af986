//! Converts the state files of earlier releases. It runs before a member opens them, and does nothing once they are converted.
//!
//! | File | Version 1, from 0.1.0 to 0.6.0 | Now |
//! | --- | --- | --- |
//! | `definitions` | Absent up to 0.3.0 | Has the definitions of the three files below |
//! | `edge` | Public addresses and egress rules | Removed |
//! | `sites` | Sites, proxies and mesh rules, beside the last plan | Only the last plan |
//! | `services` | The cluster's services, beside the host's own | Only the host's own |
//!
//! From 0.4.0 on, the definitions in the last three are copies. They are imported unless the store has them or something newer.
//!
//! The new files are staged in this order. A definition therefore leaves its old file only after the store with it is on disk, and a
//! start after a kill or with a full disk repeats the rest. During a take-over they are written once it has committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_definitions::stored::{StoredText, edge_key};
use overlay_definitions::{http, imported};
use overlay_routes::{closed::is_closed, placeholder};
use overlay_routing::definitions::{Definitions, ImportedVersion};
use overlay_routing::policy::SavedPolicy;
use overlay_wire::HostId;
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, VersionAuthor};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose};
use overlay_wire::gossip::services::{TimedDefinition, TimedVersion};
use overlay_wire::gossip::sites::EntryKey;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::discovery::services::registry;
use crate::sites;
use crate::state::definitions;
use crate::storage::{StateDir, StateFileError, TwoSlotFile};

const OLD_VERSION: u16 = 1;
pub(crate) const EDGE_FILE: &str = "edge";
/// The old files do not say which other host wrote a definition.
const UNKNOWN_HOST: HostId = HostId([0; 16]);
/// The start of the text that 0.1.0 and 0.2.0 saved in place of a policy that was too long for them.
const POLICY_NOTICE: &str = "overlay policy 2\ndocument ";

/// The host whose state is migrated.
pub(crate) struct MigratingHost {
    /// The id under which it saves its definitions.
    pub(crate) cluster: [u8; 32],
    pub(crate) author: VersionAuthor,
    /// Whether it may define services. Otherwise those in its file never counted.
    pub(crate) may_define: bool,
}

/// An entry of the old `edge` or `sites`.
#[derive(Deserialize)]
struct OldEntry<K, V> {
    key: K,
    timed: TimedVersion<V>,
    /// Whether it was written on this host.
    is_own: bool,
}

type OldEdge = Vec<OldEntry<(EdgePurpose, String), EdgeDefinition>>;

#[derive(Deserialize)]
struct OldSites {
    definitions: Vec<OldEntry<EntryKey, Content>>,
    #[serde(default, rename = "beside")]
    checkpoint: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OldServices {
    definitions: BTreeMap<String, TimedDefinition>,
    /// The definitions that were written on other hosts.
    copies: BTreeSet<String>,
    /// The definitions that came from the configuration.
    of_file: BTreeSet<String>,
    /// The instances and the rest, which stay as they are.
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// Stages the converted files, and writes them if that is possible now.
///
/// # Errors
/// When a file is newer, damaged beyond repair, foreign or unreadable. Nothing is written then.
pub(crate) fn run(directory: &Arc<StateDir>, host: &MigratingHost, now_ms: u64) -> Result<(), StateFileError> {
    let old_edge: Option<OldEdge> = read_old(directory, EDGE_FILE, OLD_VERSION)?;
    let old_sites: Option<OldSites> = read_old(directory, sites::FILE, sites::VERSION)?;
    let old_services: Option<OldServices> = read_old(directory, registry::FILE, registry::VERSION)?;
    let saved = TwoSlotFile::peek(directory, definitions::FILE, definitions::VERSION)?;
    let has_old_store = saved.as_ref().is_some_and(|saved| saved.version == OLD_VERSION);
    if !has_old_store && old_edge.is_none() && old_sites.is_none() && old_services.is_none() {
        return Ok(());
    }

    let mut imports: Vec<ImportedVersion> = old_edge.iter().flatten().map(|entry| edge_import(entry, host)).collect();
    let site_entries = old_sites.iter().flat_map(|old| &old.definitions);
    imports.extend(with_old_defaults(site_entries.filter_map(|entry| site_import(entry, host)).collect(), now_ms));
    imports.extend(old_services.iter().filter(|_| host.may_define).flat_map(|old| old.imports(host)));

    let mut store = definitions::decode(directory, saved.as_ref(), &host.cluster)?;
    imports.retain(|import| !is_copy(import, &store));
    store.import(imports, now_ms);

    TwoSlotFile::stage(directory, definitions::FILE, definitions::VERSION, &store.encode(&host.cluster))?;
    TwoSlotFile::stage_removal(directory, EDGE_FILE);
    // An absent file is staged too, because its first write must also wait for a take-over's commit.
    let new_sites = old_sites.map(|old| Value::from(old.checkpoint));
    let new_services = old_services.map(OldServices::converted);
    for (name, version, converted) in
        [(sites::FILE, sites::VERSION, new_sites), (registry::FILE, registry::VERSION, new_services)]
    {
        if converted.is_some() || TwoSlotFile::peek(directory, name, version)?.is_none() {
            TwoSlotFile::stage(directory, name, version, converted.unwrap_or(json!({})).to_string().as_bytes())?;
        }
    }

    // The task that saves the definitions tries again, and reports a failure that lasts.
    if let Err(error) = directory.write_staged() {
        tracing::info!(cause = %error, "the migrated state is written later");
    }
    Ok(())
}

/// Forgets a saved notice about a policy. As a revision of its own, it could win against the policy that it names.
pub(crate) fn drop_policy_notice(saved: &mut SavedPolicy) {
    saved.newest.take_if(|newest| newest.text.starts_with(POLICY_NOTICE));
}

/// Reads a file that is still in its old version. `known` is its newest version.
fn read_old<T: DeserializeOwned>(
    directory: &Arc<StateDir>,
    name: &'static str,
    known: u16,
) -> Result<Option<T>, StateFileError> {
    let old = TwoSlotFile::peek(directory, name, known)?.filter(|loaded| loaded.version == OLD_VERSION);
    let parsed = old.map(|old| serde_json::from_slice(&old.payload)).transpose();
    parsed.map_err(|error| StateFileError::Damaged { path: directory.file(name), why: error.to_string() })
}

/// Whether the store has this version or a later one. A copy is dated by the time of writing, or just after if its trial has lapsed.
fn is_copy(import: &ImportedVersion, store: &Definitions) -> bool {
    store.entries_of(&import.key).iter().any(|entry| import.rank <= entry.plain_timestamp(u64::MAX))
}

fn edge_import(entry: &OldEntry<(EdgePurpose, String), EdgeDefinition>, host: &MigratingHost) -> ImportedVersion {
    let (purpose, name) = &entry.key;
    plain_import(edge_key(*purpose, name), &entry.timed, host.author_if(entry.is_own))
}

fn plain_import<T: StoredText>(key: DefinitionId, timed: &TimedVersion<T>, author: VersionAuthor) -> ImportedVersion {
    let content = Content { text: timed.definition.as_ref().map(T::to_text), trial: None };
    ImportedVersion { key, rank: timed.at_ms, content, author }
}

fn site_import(entry: &OldEntry<EntryKey, Content>, host: &MigratingHost) -> Option<ImportedVersion> {
    let (subject, name) = &entry.key;
    let mut content = entry.timed.definition.clone().unwrap_or(Content { text: None, trial: None });

    // A definition that 0.3.0 could not read was saved as a closed placeholder, which carries it unless it was edited or too long.
    for text in texts(&mut content) {
        match placeholder::original(*subject, text) {
            Some(original) => *text = original.to_owned(),
            None if is_closed(text) => return None,
            None => {}
        }
    }

    let key = http::key_of(*subject, name)?;
    Some(ImportedVersion { key, rank: entry.timed.at_ms, content, author: host.author_if(entry.is_own) })
}

/// Writes the defaults of 0.3.0 into its definitions, so that they keep their meaning.
fn with_old_defaults(imports: Vec<ImportedVersion>, now_ms: u64) -> Vec<ImportedVersion> {
    let mut store = Definitions::default();
    store.import(imports.clone(), now_ms);

    let mut explicit = Vec::new();
    for mut import in imports {
        let Some(entry) = store.current(&import.key) else { continue };
        for text in texts(&mut import.content) {
            *text = imported::with_old_defaults(&store, entry, text, now_ms).into_owned();
        }
        explicit.push(import);
    }
    explicit
}

/// The text of a version, and the one that returns after its trial.
fn texts(content: &mut Content) -> impl Iterator<Item = &mut String> {
    let before_trial = content.trial.as_mut().and_then(|trial| trial.before.as_mut());
    content.text.iter_mut().chain(before_trial)
}

impl MigratingHost {
    fn author_if(&self, is_own: bool) -> VersionAuthor {
        VersionAuthor { host: if is_own { self.author.host } else { UNKNOWN_HOST }, ..self.author.clone() }
    }
}

impl OldServices {
    /// Returns the cluster's services. The director imports those of the configuration.
    fn imports(&self, host: &MigratingHost) -> Vec<ImportedVersion> {
        let mut imports = Vec::new();
        for (name, timed) in self.definitions.iter().filter(|(name, _)| !self.of_file.contains(*name)) {
            let key = DefinitionId::new(DefinitionKind::SERVICE, name);
            imports.push(plain_import(key, timed, host.author_if(!self.copies.contains(name))));
        }
        imports
    }

    /// Returns the contents of the new file.
    fn converted(mut self) -> Value {
        self.definitions.retain(|name, _| self.of_file.contains(name));
        self.rest.insert("configured".to_owned(), json!(self.definitions));
        self.rest.into()
    }
}

#[cfg(test)]
mod tests;
