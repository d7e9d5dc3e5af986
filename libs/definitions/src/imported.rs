//! Reads the signed sites that date from 0.3.0, whose texts do not state two settings that were on by default then.
//!
//! Instances got normalised paths, and a sign-in page at a path got the client's URL. Without `normalise_paths`, `//private` would get
//! past an application's own check. The migration of state files writes both keys out. A version that was signed without them cannot be
//! rewritten, and members still pass it on, so it is read with them until its next change stores them.

use std::borrow::Cow;

use overlay_control::first_names;
use overlay_routes::site::{self, KeyTable};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::Value;

const NORMALISE_PATHS: &str = "normalise_paths";
const RETURN_URL: &str = "return_url";

/// The kinds that have keys with a changed default, and that 0.3.0 knew.
const KINDS: [DefinitionKind; 3] = [DefinitionKind::SITE, DefinitionKind::DELEGATION, DefinitionKind::SERVICE_RULES];

/// Returns the text of a version that is in effect at `now_ms`, which depends on whether its trial is still running.
///
/// If the version was imported, the defaults that have changed since are written into the text.
#[must_use]
pub fn text_at<'a>(store: &Definitions, entry: &'a DefinitionEntry, now_ms: u64) -> Option<Cow<'a, str>> {
    entry.text_at(now_ms).map(|text| with_old_defaults(store, entry, text, now_ms))
}

/// The same for one of a version's texts.
#[must_use]
pub fn with_old_defaults<'a>(store: &Definitions, entry: &DefinitionEntry, text: &'a str, now_ms: u64) -> Cow<'a, str> {
    let key = entry.key();
    if !entry.version().is_imported() || !KINDS.contains(&key.kind) || text.contains(NORMALISE_PATHS) {
        return text.into();
    }

    let Ok(mut table) = site::table(text) else { return text.into() };
    let old = ChangedDefaults { normalises: Some(true), returns_url: Some(true) };
    if old.fill(store, key.kind, &mut table, now_ms).is_empty() { text.into() } else { site::text(table).into() }
}

/// Gives the new keys of a definition from 0.3.0 the active values, where they do not say. Its old file then keeps its meaning too.
///
/// Returns a note if that keeps an old default.
pub fn inherit(store: &Definitions, key: &DefinitionId, table: &mut KeyTable, now_ms: u64) -> Option<String> {
    let entry = store.current(key).filter(|entry| entry.version().imported_rank > 0 && KINDS.contains(&key.kind))?;
    let values = ChangedDefaults::of(site::table(&text_at(store, entry, now_ms)?).ok()?);

    let kept = values.fill(store, key.kind, table, now_ms);
    let kept = first_names(kept.into_iter().filter(|(_, value)| *value).map(|(name, _)| format!("`{name} = true`")));
    (!kept.is_empty()).then(|| format!("{key} dates from 0.3.0, and keeps {kept}; write `false` to change that"))
}

/// Values for the keys whose default has changed.
struct ChangedDefaults {
    normalises: Option<bool>,
    returns_url: Option<bool>,
}

impl ChangedDefaults {
    fn of(mut table: KeyTable) -> Self {
        let mut returns_url = None;
        for_each_rule(&mut table, |rule| returns_url = returns_url.or_else(|| rule.get(RETURN_URL)?.as_bool()));
        Self { normalises: table.get(NORMALISE_PATHS).and_then(Value::as_bool), returns_url }
    }

    /// Writes them wherever a definition would otherwise get a default, and returns those that were needed.
    fn fill(
        &self,
        store: &Definitions,
        kind: DefinitionKind,
        table: &mut KeyTable,
        now_ms: u64,
    ) -> Vec<(&'static str, bool)> {
        let mut filled = Vec::new();

        let sees_requests = table.get("passthrough") != Some(&Value::Bool(true));
        if let Some(value) = self.normalises
            && sees_requests
            && !table.contains_key(NORMALISE_PATHS)
            && !all_proxies_set_normalise_paths(store, kind, now_ms)
        {
            table.insert(NORMALISE_PATHS.to_owned(), value.into());
            filled.push((NORMALISE_PATHS, value));
        }

        let Some(value) = self.returns_url else { return filled };
        let is_inherited = table.contains_key(RETURN_URL);
        for_each_rule(table, |rule| {
            let page = rule.get("forward_auth").and_then(|login| login["sign_in"].as_str());
            if page.is_some_and(|page| page.starts_with('/')) && !is_inherited && !rule.contains_key(RETURN_URL) {
                rule.insert(RETURN_URL.to_owned(), value.into());
                filled.push((RETURN_URL, value));
            }
        });
        filled.dedup();
        filled
    }
}

/// Whether an administrator has set `normalise_paths` on all proxies that serve a kind.
fn all_proxies_set_normalise_paths(store: &Definitions, kind: DefinitionKind, now_ms: u64) -> bool {
    let proxies =
        store.of_kind(if kind == DefinitionKind::SERVICE_RULES { DefinitionKind::MESH } else { DefinitionKind::PROXY });
    let mut texts = proxies.filter_map(|entry| entry.text_at(now_ms)).peekable();
    texts.peek().is_some() && texts.all(|text| text.contains(NORMALISE_PATHS))
}

/// Visits a definition's own keys, and each of its rules.
fn for_each_rule(table: &mut KeyTable, mut visit: impl FnMut(&mut KeyTable)) {
    visit(table);
    let rules = table.get_mut("rule").and_then(Value::as_array_mut).into_iter().flatten();
    rules.filter_map(Value::as_object_mut).for_each(visit);
}

#[cfg(test)]
mod tests;
