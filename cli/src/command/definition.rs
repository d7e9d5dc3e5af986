//! Changes definitions, and edits those of a site, a proxy, a delegation or the mesh with options.

mod current;
mod files;
mod update;

use std::path::Path;

use overlay_control::api::{ApiError, Done, KeptGuardInfo, NamedKeys, ServiceInfo, call};
use overlay_control::codes::Code;
use overlay_definitions::definition::key_named;
use overlay_definitions::http::{entry_key, texts};
use overlay_definitions::{Definition, DefinitionSet, file};
use overlay_routes::site::{self, KeyTable};
use overlay_routes::{ValidationError, closed};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::Value;

pub(super) use self::current::{CurrentDefinitions, to_json};
pub(super) use self::files::read_text;
pub(super) use self::update::{UpdateOutcome, read_current, send, update, update_naming};
use super::{Context, not_listed};
use crate::args::{RemoveArgs, TrialArgs};
use crate::output::{CliError, CliResult};

/// A definition with its keys.
pub(super) struct DefinitionDraft {
    key: DefinitionId,
    pub(super) table: KeyTable,
}

/// The error for a fault in a definition.
pub(super) fn usage(kind: DefinitionKind, fault: ValidationError) -> ApiError {
    let page = if matches!(kind, DefinitionKind::SERVICE_RULES | DefinitionKind::MESH) { "mesh" } else { "sites" };
    let next = format!("correct it; docs/reference/{page}.md describes every key");
    ApiError::new(Code::Invalid, "nothing was changed", fault.to_string(), next)
}

impl DefinitionDraft {
    /// The definition in effect.
    pub(super) fn read(context: &mut Context<'_>, kind: DefinitionKind, name: &str) -> Result<Self, CliError> {
        Self::find(context, kind, name)?.ok_or_else(|| not_listed(kind.noun(), name))
    }

    /// The definition in effect, if there is one.
    pub(super) fn find(context: &mut Context<'_>, kind: DefinitionKind, name: &str) -> Result<Option<Self>, CliError> {
        let key = key(kind, name)?;
        let found = read_http(context, Some(&key))?.remove(&key);
        Ok(found.and_then(|definition| definition.keys().cloned()).map(|table| Self { key, table }))
    }

    /// The definition as TOML.
    pub(super) fn to_toml(&self) -> String {
        to_toml(&self.key, &site::text(self.table.clone()))
    }
}

/// The options that set keys and take them away. Files that they name have been read.
pub(super) struct KeyEdits<'a> {
    set: Vec<KeyTable>,
    unset: &'a [String],
}

impl<'a> KeyEdits<'a> {
    pub(super) fn parse(kind: DefinitionKind, set: &[String], unset: &'a [String]) -> Result<Self, ApiError> {
        if unset.iter().any(|key| key == "hosts")
            && !matches!(kind, DefinitionKind::SERVICE_RULES | DefinitionKind::MESH)
        {
            let why = "it cannot be removed; name other hosts with --hosts";
            return Err(usage(kind, ValidationError::new("hosts", why)));
        }

        let set = set.iter().map(|setting| parse_setting(kind, setting)).collect::<Result<_, _>>()?;
        Ok(Self { set, unset })
    }

    /// The keys that the options mention.
    pub(super) fn named_keys(&self) -> NamedKeys {
        let mut named = unset_keys(self.unset);
        named.set.extend(self.set.iter().flat_map(KeyTable::keys).cloned());
        named.in_rules.extend(self.set.iter().flat_map(closed::rules).flat_map(KeyTable::keys).cloned());
        named
    }

    /// Takes keys away, then sets the others, and returns the definition's text.
    pub(super) fn apply(&self, mut table: KeyTable) -> String {
        for key in self.unset {
            let (parents, last) = key.rsplit_once('.').unwrap_or(("", key));
            let mut parents = parents.split('.').filter(|parent| !parent.is_empty());
            if let Some(parent) = parents.try_fold(&mut table, |table, parent| table.get_mut(parent)?.as_object_mut()) {
                parent.remove(last);
            }
        }

        for setting in &self.set {
            merge(&mut table, setting.clone());
        }
        site::text(table)
    }
}

fn unset_keys(keys: &[String]) -> NamedKeys {
    let unset = keys.iter().filter_map(|key| key.split('.').next()).map(str::to_owned).collect();
    NamedKeys { unset, ..NamedKeys::default() }
}

/// The starting point of a command's edit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EditBase {
    /// An empty definition, as with `add`.
    Empty,
    /// The definition in effect, as with `set`.
    Active,
}

/// Returns the key for a name as the user has written it.
pub(super) fn key(kind: DefinitionKind, name: &str) -> Result<DefinitionId, ApiError> {
    key_named(kind, name).map_err(|fault| usage(kind, fault))
}

/// Reads the definitions of sites and the mesh, or only one.
pub(super) fn read_http(context: &mut Context<'_>, only: Option<&DefinitionId>) -> Result<DefinitionSet, CliError> {
    let mut definitions = DefinitionSet::new();
    for (key, text) in texts(context.call(call::site::Read { only: only.and_then(entry_key) })?) {
        let definition = Definition::parse(&key, &text).map_err(|fault| usage(key.kind, fault))?;
        definitions.insert(key, definition);
    }
    Ok(definitions)
}

/// Adds the guards that stopped or displaced containers have left on names, and returns a note for each name.
pub(super) fn add_kept_guards(context: &mut Context<'_>, all: &mut DefinitionSet) -> Result<Vec<String>, CliError> {
    // Only names under a site or a delegation can keep any.
    if !all.keys().any(|key| matches!(key.kind, DefinitionKind::SITE | DefinitionKind::DELEGATION)) {
        return Ok(Vec::new());
    }

    let mut notes = Vec::new();
    for KeptGuardInfo { name, guards, definitions } in context.call(call::site::List)?.kept_guards {
        if !definitions.is_empty() {
            notes.push(format!(
                "{name} keeps {guards}; the file has that as a definition, which `apply` makes permanent"
            ));
        }
        for (key, text) in texts(definitions) {
            let kept = Definition::parse(&key, &text).map_err(|fault| usage(key.kind, fault))?;
            all.insert(key, kept);
        }
    }
    Ok(notes)
}

/// Writes the text of a definition of sites or the mesh as TOML, with its secrets.
pub(super) fn to_toml(key: &DefinitionId, text: &str) -> String {
    file::emit(&Definition::parse(key, text).map(|definition| (key.clone(), definition)).into_iter().collect())
}

/// Sets a list, unless it is empty.
pub(super) fn set_list(table: &mut KeyTable, key: &str, values: &[impl ToString]) {
    if !values.is_empty() {
        table.insert(key.to_owned(), values.iter().map(ToString::to_string).collect());
    }
}

/// Gives one definition the text that `edit` returns, and prints the outcome. It may remove no guard but those that are `named`.
pub(super) fn write(
    context: &mut Context<'_>,
    key: &DefinitionId,
    trial: &TrialArgs,
    named: &NamedKeys,
    done: &str,
    edit: impl Fn(&mut Context<'_>, &CurrentDefinitions) -> Result<Option<String>, CliError>,
) -> CliResult {
    let updated = update_naming(context, std::slice::from_ref(key), trial.confirm, Some(named), |context, current| {
        Ok(vec![current.change(key, edit(context, current)?)])
    })?;
    context.print_change(updated.into_done(done), done)
}

pub(super) fn remove(context: &mut Context<'_>, kind: DefinitionKind, args: &RemoveArgs) -> CliResult {
    let key = key(kind, &args.name)?;
    let done = format!("the {} {} is removed", kind.noun(), key.name);
    write(context, &key, &args.trial, &unset_keys(&args.unset), &done, |_, _| Ok(None))
}

/// Prints an answer whose notes follow the line of success instead of replacing it.
pub(super) fn print_with_notes(context: &mut Context<'_>, mut answer: Done, done: &str) -> CliResult {
    if answer.changed && !answer.notes.is_empty() {
        answer.notes.insert(0, done.to_owned());
    }
    context.print_change(answer, done)
}

/// Returns a service if it has a definition or instances.
pub(super) fn find_service(context: &mut Context<'_>, name: &str) -> Result<Option<ServiceInfo>, CliError> {
    match context.call(call::service::Show { name: name.to_owned() }) {
        Ok(known) => Ok(known.into_iter().next()),
        Err(CliError::Api(error)) if error.code == Code::NotFound.name() => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Parses `KEY=VALUE`. A value that is not valid TOML is a text.
fn parse_setting(kind: DefinitionKind, setting: &str) -> Result<KeyTable, ApiError> {
    let (key, value) =
        setting.split_once('=').ok_or_else(|| usage(kind, ValidationError::new("--set", "write KEY=VALUE")))?;
    let quoted = |text: &str| file::parse_table(&format!("{key} = {}", Value::from(text)));
    match value.trim().strip_prefix('@') {
        Some(path) => file::parse_table(&format!("{key} = {}", files::read_value(key, Path::new(path))?)),
        None if value.trim().starts_with(['[', '{', '"', '\'']) => file::parse_table(setting),
        None => {
            file::parse_table(setting).ok().filter(|_| !value.contains('#')).map_or_else(|| quoted(value.trim()), Ok)
        }
    }
    .map_err(|fault| usage(kind, ValidationError::new(format!("--set {}", key.trim()), fault.why)))
}

fn merge(table: &mut KeyTable, more: KeyTable) {
    for (key, value) in more {
        match (table.get_mut(&key), value) {
            (Some(Value::Object(known)), Value::Object(value)) => merge(known, value),
            (_, value) => _ = table.insert(key, value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_toml_or_text_and_join_their_tables() {
        let (mut table, parse_setting) = (KeyTable::new(), |setting| parse_setting(DefinitionKind::SITE, setting));
        for setting in
            ["compress=true", "rate_limit.rate=10/s", "rate_limit.burst = 5", "sources=['10.0.0.0/8']", "a=1#2"]
        {
            merge(&mut table, parse_setting(setting).expect("a setting"));
        }
        assert_eq!(
            site::text(table),
            r#"{"a":"1#2","compress":true,"rate_limit":{"burst":5,"rate":"10/s"},"sources":["10.0.0.0/8"]}"#
        );
        assert!(parse_setting("compress").is_err() && parse_setting("sources=[10.0.0.0/8]").is_err());
    }
}
