//! Keeps secrets out of a cluster file, where `{ secret = "VARIABLE" }` stands for each.
//!
//! Definitions refuse private keys, shared keys and plain passwords. So a secret can only be in a header, a query parameter or a
//! URL. These places are called slots. A variable's name depends on its slot, and tells nothing about the value.

use std::collections::BTreeMap;

use overlay_wire::definition::DefinitionId;
use serde_json::{Value, json};

use super::document::{ClusterFileError, PathSegment, TomlNode};
use crate::{Definition, DefinitionSet};
use overlay_routes::site::KeyTable;
use overlay_routes::values::quoted;

/// The beginning of every variable's name. It keeps a file from reading the rest of the environment.
pub const SECRET_PREFIX: &str = "OVERLAY_SECRET_";

const PLACEHOLDER_KEY: &str = "secret";
/// The tables that map the names of headers or parameters to values.
const VALUE_TABLES: [&str; 6] =
    ["header", "query", "request_headers.set", "request_headers.add", "response_headers.set", "response_headers.add"];
/// The keys that hold a URL, or a path with a query.
const URL_KEYS: [&str; 7] = [
    "otlp",
    "acme.directory",
    "jwt.keys_url",
    "forward_auth.path",
    "forward_auth.sign_in",
    "redirect.path",
    "rewrite.path",
];
/// The keys by which a rule is recognised after others were added or removed.
const RULE_IDENTITY_KEYS: [&str; 6] = ["name", "path", "exact", "regex", "method", "to"];
/// The endings of words that mark the name of a credential, as in `x-api-key` or `accessToken`.
const SECRET_WORDS: [&str; 19] = [
    "auth",
    "authentication",
    "authorization",
    "cookie",
    "credential",
    "credentials",
    "jwt",
    "key",
    "pass",
    "passphrase",
    "passwd",
    "password",
    "pwd",
    "secret",
    "session",
    "sig",
    "signature",
    "token",
    "verify",
];
/// The length from which a run of letters and digits is taken for a random token.
const MIN_TOKEN_CHARS: usize = 20;
/// The most characters of a definition's name in the name of a variable.
const MAX_NAME_CHARS: usize = 24;

/// The sources of the values that placeholders stand for.
#[derive(Debug, Clone, Copy)]
pub struct SecretSources<'a> {
    /// The environment's variables, which take precedence.
    pub environment: &'a BTreeMap<String, String>,
    /// The active definitions. Without them a missing value is not an error, and the file can only be checked, not applied.
    pub in_force: Option<&'a DefinitionSet>,
}

impl SecretSources<'_> {
    /// Replaces the placeholders in a table. One without a value gets a dummy value, so that the other checks can run.
    pub(super) fn fill(&self, key: &DefinitionId, table: &mut TomlNode) -> Vec<ClusterFileError> {
        let slots = secret_slots(key, table);
        if slots.is_empty() {
            return Vec::new();
        }

        let active =
            self.in_force.and_then(|all| all.get(key)).map(|known| secret_values(key, known)).unwrap_or_default();
        let mut errors = Vec::new();

        for (exported_as, slot) in slots {
            let Some(variable) = placeholder(&slot.value) else { continue };
            // The slot's own name applies once an edited rule is active, or if the user has chosen the variable.
            let found = self.environment.get(variable).or(active.get(variable)).or(active.get(&exported_as));

            let value = self.check(&slot, variable, found).unwrap_or_else(|why| {
                errors.push(ClusterFileError::new(slot.value.line, &slot.path, why));
                slot.dummy_value()
            });
            slot.set(table, value.into());
        }
        errors
    }

    fn check<'v>(&self, slot: &SecretSlot, variable: &str, value: Option<&'v String>) -> Result<&'v str, String> {
        if !variable.starts_with(SECRET_PREFIX) {
            return Err(format!("`secret` names an environment variable that begins with {SECRET_PREFIX}"));
        }

        match value {
            None if self.in_force.is_none() => Ok(slot.dummy_value()),
            None => Err(format!("the cluster does not have this secret; set the environment variable {variable}")),
            Some(value) if value.is_empty() => Err(format!("the environment variable {variable} is empty")),
            Some(value) if !slot.is_secret(value) => {
                Err(format!("`export` would not hide the value of {variable}; use a name with `token` or `key`"))
            }
            Some(value) => Ok(value),
        }
    }
}

/// Returns the variables of the secrets that two definitions both have, but with different values.
#[must_use]
pub fn changed_secrets(key: &DefinitionId, old: &Definition, new: &Definition) -> Vec<String> {
    let old = secret_values(key, old);
    let mut new = secret_values(key, new);
    new.retain(|variable, value| old.get(variable).is_some_and(|before| before != value));
    new.into_keys().collect()
}

/// Replaces the secrets in a table by placeholders, and returns the names of their variables.
pub(super) fn hide(key: &DefinitionId, table: &mut KeyTable) -> Vec<String> {
    let mut tree = TomlNode::new(0, table.clone().into());
    let mut variables = Vec::new();

    for (variable, slot) in secret_slots(key, &tree) {
        slot.set(&mut tree, json!({ PLACEHOLDER_KEY: variable }));
        variables.push(variable);
    }
    if let Value::Object(hidden) = tree.to_json() {
        *table = hidden;
    }
    variables
}

/// Returns a table's size as compact JSON without its placeholders, which can be longer than their secrets.
pub(super) fn bytes_without_placeholders(table: &TomlNode) -> usize {
    let rules = table.get("rule").and_then(TomlNode::as_list).unwrap_or_default();
    let slots = rules.iter().chain([table]).flat_map(|part| slots(part, &[]));
    let placeholders = slots.filter(|slot| placeholder(&slot.value).is_some());
    table.json_bytes() - placeholders.map(|slot| slot.value.json_bytes()).sum::<usize>()
}

/// Takes a table's secrets out of the messages that quote them.
pub(super) fn redact(key: &DefinitionId, table: &TomlNode, errors: &mut [ClusterFileError]) {
    let mut by_line: BTreeMap<Option<usize>, Vec<String>> = BTreeMap::new();
    for (_, slot) in secret_slots(key, table) {
        by_line.entry(Some(slot.value.line)).or_default().extend(slot.value.as_str().map(quoted));
    }

    for error in errors {
        for secret in by_line.get(&error.line).into_iter().flatten() {
            error.fault.why = error.fault.why.replace(secret, "the value");
        }
    }
}

/// A place that can hold a secret.
struct SecretSlot {
    /// The path to it from the definition's table.
    steps: Vec<PathSegment>,
    /// Its dotted key inside its rule.
    path: String,
    /// The name of the header or parameter; `None` for a URL.
    field: Option<String>,
    value: TomlNode,
}

impl SecretSlot {
    fn holds_secret(&self) -> bool {
        placeholder(&self.value).is_some() || self.value.as_str().is_some_and(|value| self.is_secret(value))
    }

    fn is_secret(&self, value: &str) -> bool {
        let Some(field) = &self.field else { return has_credentials(value) };
        // Only the server sees these, and it may take any name and any value as its password.
        if self.path.starts_with("request_headers.") {
            return !value.is_empty();
        }
        if matches!(value, "" | "true" | "false" | ".*" | ".+") {
            return false;
        }

        // Every client sees a response's headers, which often have hashes and challenges.
        let is_public = self.path.starts_with("response_headers.");
        is_secret_name(field) || has_credentials(value) || !is_public && looks_like_token(value)
    }

    fn dummy_value(&self) -> &'static str {
        if self.path.ends_with(".path") { "/" } else { "https://secret.invalid/" }
    }

    fn set(&self, table: &mut TomlNode, value: Value) {
        if let Some(node) = table.descend(&self.steps) {
            *node = TomlNode::new(node.line, value);
        }
    }
}

/// Returns the secrets of a definition by their variables.
fn secret_values(key: &DefinitionId, definition: &Definition) -> BTreeMap<String, String> {
    let table = TomlNode::new(0, definition.keys().cloned().unwrap_or_default().into());
    let slots = secret_slots(key, &table).into_iter();
    slots.filter_map(|(variable, slot)| Some((variable, slot.value.as_str()?.to_owned()))).collect()
}

/// Returns the slots that hold a secret or a placeholder, each after the variable that an export names for it.
fn secret_slots(key: &DefinitionId, table: &TomlNode) -> Vec<(String, SecretSlot)> {
    let mut parts = vec![(Vec::new(), table)];
    for (index, rule) in table.get("rule").and_then(TomlNode::as_list).into_iter().flatten().enumerate() {
        parts.push((vec![PathSegment::Key("rule".to_owned()), PathSegment::Index(index)], rule));
    }

    let mut by_place: BTreeMap<u32, Vec<SecretSlot>> = BTreeMap::new();
    for (steps, part) in parts {
        let (secret, non_secret): (Vec<SecretSlot>, Vec<SecretSlot>) =
            slots(part, &steps).into_iter().partition(SecretSlot::holds_secret);
        let rule = if steps.is_empty() { 0 } else { rule_identity(part, &non_secret) };
        for slot in secret {
            let place = json!([key.kind.name(), key.name, rule, slot.path]);
            by_place.entry(checksum(&place)).or_default().push(slot);
        }
    }

    let name: String = key.name.chars().take(MAX_NAME_CHARS).collect();
    let name = name.to_ascii_uppercase().replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    let mut named = Vec::new();
    for (place, alike) in by_place {
        let count = alike.len();
        for (slot, number) in alike.into_iter().zip(1..) {
            // With the count in the name, removing one rule does not pass its name on to the next.
            let position = if count > 1 { format!("_{number}_OF_{count}") } else { String::new() };
            named.push((format!("{SECRET_PREFIX}{name}_{place:08X}{position}"), slot));
        }
    }
    named
}

/// Returns a checksum of a rule's destination, and of its conditions that are not secret.
fn rule_identity(rule: &TomlNode, non_secret: &[SecretSlot]) -> u32 {
    let mut identity: Vec<Value> =
        RULE_IDENTITY_KEYS.iter().map(|key| rule.get(key).map(TomlNode::to_json).into()).collect();
    for slot in non_secret.iter().filter(|slot| slot.path.starts_with("header.") || slot.path.starts_with("query.")) {
        identity.push(json!([slot.path, slot.value.to_json()]));
    }
    checksum(&identity.into())
}

/// FNV-1a. It is part of the names in people's files, so it must never change.
fn checksum(value: &Value) -> u32 {
    value.to_string().bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// Returns the slots of a rule, or those of a definition outside its rules.
fn slots(part: &TomlNode, steps: &[PathSegment]) -> Vec<SecretSlot> {
    let find = |path: &str| path.split('.').try_fold(part, TomlNode::get);
    let steps_to = |path: &str| -> Vec<PathSegment> {
        steps.iter().cloned().chain(path.split('.').map(|key| PathSegment::Key(key.to_owned()))).collect()
    };
    let mut slots = Vec::new();

    for path in URL_KEYS {
        if let Some(value) = find(path) {
            slots.push(SecretSlot { steps: steps_to(path), path: path.to_owned(), field: None, value: value.clone() });
        }
    }

    for path in VALUE_TABLES {
        for (field, mut value) in find(path).and_then(TomlNode::as_table).into_iter().flatten() {
            let mut steps = steps_to(path);
            steps.push(PathSegment::Key(field.clone()));
            if let Some(pattern) = value.get("regex") {
                steps.push(PathSegment::Key("regex".to_owned()));
                value = pattern;
            }
            slots.push(SecretSlot {
                steps,
                path: format!("{path}.{field}"),
                field: Some(field.clone()),
                value: value.clone(),
            });
        }
    }
    slots
}

/// Returns the variable that a placeholder names.
fn placeholder(value: &TomlNode) -> Option<&str> {
    if value.as_table()?.len() == 1 { value.get(PLACEHOLDER_KEY)?.as_str() } else { None }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_ascii_alphanumeric())
}

fn is_secret_name(name: &str) -> bool {
    words(&name.to_ascii_lowercase()).any(|word| SECRET_WORDS.iter().any(|ending| word.ends_with(ending)))
}

fn looks_like_token(value: &str) -> bool {
    let value = value.to_ascii_lowercase();
    let is_random = |word: &str| word.len() >= MIN_TOKEN_CHARS && word.bytes().any(|byte| byte.is_ascii_digit());
    value.starts_with("bearer ") || value.starts_with("basic ") || words(&value).any(is_random)
}

/// Whether a URL has a login, or a parameter that is named like a credential.
fn has_credentials(url: &str) -> bool {
    let authority = url.split_once("://").and_then(|(_, rest)| rest.split(['/', '?', ' ']).next());
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let mut parameters = query.split('&').filter_map(|parameter| parameter.split_once('='));

    authority.is_some_and(|authority| authority.contains('@'))
        || parameters.any(|(name, value)| is_secret_name(name) && !value.is_empty())
}
