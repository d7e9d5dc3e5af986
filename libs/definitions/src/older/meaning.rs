//! Keeps a stored definition's meaning when a default changes.
//!
//! Release 0.4.0 changed two defaults: instances got paths as they were sent, and a sign-in page at a path got the client's path instead
//! of its URL. A version that 0.3.0 wrote is therefore read with the old values as explicit keys, and its next change stores them. The
//! stored text stays as it is until then, because older hosts echo it.
//!
//! A version that 0.4.0 wrote on top of such a one may mean either. It keeps 0.4.0's meaning, and `status` asks the administrator.

use std::borrow::Cow;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routes::site::{self, KeyTable};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::Value;

use super::keys::{NORMALISE_PATHS, RETURN_URL, for_each_rule};
use super::placeholder;

/// The kinds that have keys with a changed default, and that 0.3.0 knew.
const KINDS: [DefinitionKind; 3] = [DefinitionKind::SITE, DefinitionKind::DELEGATION, DefinitionKind::SERVICE_RULES];

/// Returns the text of a version that is in effect at `now_ms`, which depends on whether its trial is still running.
///
/// If the version was imported from an older release, the defaults that have changed since are written into the text.
#[must_use]
pub fn text_at<'a>(store: &Definitions, entry: &'a DefinitionEntry, now_ms: u64) -> Option<Cow<'a, str>> {
    entry.text_at(now_ms).map(|text| with_old_defaults(store, entry, text, now_ms))
}

/// The same for one of a version's texts.
pub(crate) fn with_old_defaults<'a>(
    store: &Definitions,
    entry: &DefinitionEntry,
    text: &'a str,
    now_ms: u64,
) -> Cow<'a, str> {
    let key = entry.key();
    if !entry.version().is_imported() || !KINDS.contains(&key.kind) || has_later_key(key, text) {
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
    let values = match text_at(store, entry, now_ms) {
        Some(text) => ChangedDefaults::of(site::table(&text).ok()?),
        // A new definition under an old name has today's defaults. They are written out, or it would look like one that may mean either.
        None => ChangedDefaults { normalises: Some(false), returns_url: Some(false) },
    };

    let kept = values.fill(store, key.kind, table, now_ms);
    let kept = first_names(kept.into_iter().filter(|(_, value)| *value).map(|(name, _)| format!("`{name} = true`")));
    (!kept.is_empty()).then(|| format!("{key} dates from 0.3.0, and keeps {kept}; write `false` to change that"))
}

/// Returns the warning about definitions from 0.3.0 that 0.4.0 has written again, and that do not say which defaults they mean.
#[must_use]
pub fn warning(store: &Definitions, now_ms: u64) -> Option<Problem> {
    let rewritten = KINDS.into_iter().flat_map(|kind| store.of_kind(kind));
    let rewritten = rewritten.filter(|entry| entry.version().imported_rank > 0 && !entry.version().is_imported());

    let mut ambiguous = Vec::new();
    for entry in rewritten {
        let Some(Ok(mut table)) = entry.text_at(now_ms).map(site::table) else { continue };
        let any = ChangedDefaults { normalises: Some(true), returns_url: Some(true) };
        let missing = any.fill(store, entry.key().kind, &mut table, now_ms);
        ambiguous.extend(missing.into_iter().map(|(name, _)| format!("`{name}` of {}", entry.key())));
    }

    (!ambiguous.is_empty()).then(|| Problem {
        code: ProblemCode::OldDefault.into(),
        what: format!("the upgrade to 0.4.0 may have changed {}", first_names(ambiguous)),
        why: "0.3.0 had these on, and 0.4.0 turned them off; an application that guards paths by itself may now serve `//private`"
            .to_owned(),
        next: "set each to true or false, as in `overlayctl site set NAME --set normalise_paths=true`".to_owned(),
    })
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

/// Whether 0.3.0 cannot have written a text. It has then only carried it for a later release.
fn has_later_key(key: &DefinitionId, text: &str) -> bool {
    text.contains(NORMALISE_PATHS)
        || key.kind.subject().is_some_and(|subject| placeholder::newer_key(subject, &key.name, text).is_some())
}
