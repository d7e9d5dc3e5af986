//! The keys of sites that later releases have added.

use overlay_routes::names::is_host_name;
use overlay_routes::site::{self, KeyTable};
use overlay_wire::definition::DefinitionKind;
use serde_json::Value;

pub(super) const NORMALISE_PATHS: &str = "normalise_paths";
pub(super) const RETURN_URL: &str = "return_url";
const DRAIN_TIMEOUT: &str = "drain_timeout";

/// Removes the keys that releases before 0.5.0 refuse. Neither guards a site. Returns whether there were any.
pub(super) fn remove_keys_of_0_5(table: &mut KeyTable) -> bool {
    let mut has_removed = false;
    for_each_rule(table, |rule| {
        has_removed |= rule.remove(DRAIN_TIMEOUT).is_some();
        has_removed |= rule.remove(RETURN_URL).is_some();
    });
    has_removed
}

/// Returns a text without those keys, if it has any.
pub(crate) fn without_keys_of_0_5(text: &str) -> Option<String> {
    if !text.contains(RETURN_URL) && !text.contains(DRAIN_TIMEOUT) {
        return None;
    }

    let mut table = site::table(text).ok()?;
    remove_keys_of_0_5(&mut table).then(|| site::text(table))
}

/// Returns the first key that releases before 0.5.0 refuse, and that cannot be left out for them.
pub(crate) fn needed_key_of_0_5(kind: DefinitionKind, text: &str) -> Option<&'static str> {
    let keys: &[&str] = match kind {
        DefinitionKind::PROXY => &["settings", "local_domains", "send_timeout", "acme.single_names"],
        _ => &["private", "inherit", "skip_login", "rewrite.location", "rewrite.host_from_url"],
    };

    let mut found = None;
    for_each_rule(&mut site::table(text).ok()?, |rule| {
        let value = |key: &str| match key.split_once('.') {
            Some((outer, inner)) => rule.get(outer)?.get(inner),
            None => rule.get(key),
        };
        let is_address = |key: &&str| value(key).and_then(Value::as_str).is_some_and(|host| !is_host_name(host));

        found = found.or(keys.iter().copied().find(|key| value(key).is_some()));
        found = found.or(["rewrite.host", "redirect.host"].into_iter().find(is_address));
    });
    found
}

/// Visits a definition's own keys, and each of its rules.
pub(super) fn for_each_rule(table: &mut KeyTable, mut visit: impl FnMut(&mut KeyTable)) {
    visit(table);
    let rules = table.get_mut("rule").and_then(Value::as_array_mut).into_iter().flatten();
    rules.filter_map(Value::as_object_mut).for_each(visit);
}
