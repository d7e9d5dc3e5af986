//! Recommends bcrypt when a change brings in weak hashes of passwords.

use std::collections::BTreeSet;

use overlay_control::first_names;
use overlay_routes::password::HtpasswdUser;
use overlay_routing::definitions::{DefinitionEdit, Definitions};
use serde_json::Value;

/// One note for all users whom these edits give such a hash.
pub(super) fn note(current: &Definitions, edits: &[DefinitionEdit], now_ms: u64) -> Option<String> {
    let mut names = BTreeSet::new();
    for edit in edits {
        let DefinitionEdit::Write { key, content, .. } = edit else { continue };
        names.extend(&weak_users(content.text.as_deref()) - &weak_users(current.text(key, now_ms)));
    }
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "MD5 and SHA-1 are quick to crack, and members and exports have the hashes; \
         use bcrypt (`htpasswd -nB NAME`) for {}",
        first_names(names)
    ))
}

fn weak_users(definition: Option<&str>) -> BTreeSet<String> {
    let table: Value = definition.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let mut names = BTreeSet::new();
    let mut pending = vec![("", &table)];

    while let Some((key, value)) = pending.pop() {
        match value {
            Value::Object(table) => pending.extend(table.iter().map(|(key, value)| (key.as_str(), value))),
            Value::Array(items) => pending.extend(items.iter().map(|item| (key, item))),
            Value::String(line) if key == "basic_auth" => {
                let user = HtpasswdUser::try_from(line.clone()).ok();
                names.extend(user.filter(HtpasswdUser::has_weak_hash).map(|user| user.name));
            }
            _ => {}
        }
    }
    names
}
