//! Closed sites, which refuse every request.
//!
//! One takes the place of a definition that a host cannot read, because the previous version may lack a protection. It still names the
//! site's services, since their hosts have to admit the proxies that can read it.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::rule::Rule;
use crate::site::{self, KeyTable};
use crate::values::{Range, RuleTarget, read};

/// The name of the rule that closes a site. It shows in `trace` and in the access log.
pub const CLOSING_RULE: &str = "needs-a-newer-release";
/// A list of visitors that has no client. Unlike `private`, it leaves the name's requests to no wider site.
pub const NOBODY: &str = "0.0.0.0";
/// The keys that a closed site keeps, because they say where it is served.
const PLACEMENT_KEYS: [&str; 3] = ["hosts", "proxies", "ports"];

/// Returns a definition that refuses every request, in place of that of a site, a delegation or a service.
#[must_use]
pub fn closed(text: &str) -> String {
    let written = site::table(text).unwrap_or_default();
    let mut closed = closed_table(&written);

    // A refusal would show external clients that the name exists.
    if written.get("private").is_some_and(|value| value != false) {
        closed.insert("private".to_owned(), true.into());
    }
    if written.contains_key("visitors") {
        closed.insert("visitors".to_owned(), NOBODY.into());
    }
    site::text(closed)
}

/// Whether a text is a closed definition, or an edit of one.
#[must_use]
pub fn is_closed(text: &str) -> bool {
    text.contains(CLOSING_RULE)
        && site::table(text).is_ok_and(|table| table.get("rule").is_some_and(|rules| rules[0] == closing_rule()))
}

/// Whether a rule has the keys with which closed and composed sites close a path.
#[must_use]
pub fn is_refusing(rule: &Rule) -> bool {
    let denies_everybody = |range: &Range| range.0.len() == 0;
    rule.redirect.is_some() && rule.deny_sources.len() == 2 && rule.deny_sources.iter().all(denies_everybody)
}

/// Keys that close a rule in every release. No client gets as far as the redirect, but a rule needs a destination.
pub(crate) fn refusing_keys() -> KeyTable {
    let keys = [("deny_sources", json!(["0.0.0.0/0", "::/0"])), ("redirect", json!({ "path": "/" }))];
    keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// A rule that takes every request.
fn closing_rule() -> Value {
    let mut rule = refusing_keys();
    rule.insert("name".to_owned(), CLOSING_RULE.into());
    rule.into()
}

/// Returns those keys of [`closed`] that every release reads.
#[must_use]
pub(crate) fn closed_table(written: &KeyTable) -> KeyTable {
    let mut closed = written.clone();
    closed.retain(|key, value| match key.as_str() {
        "certificate" => matches!(value.as_str(), Some("files" | "inner" | "none")),
        key => PLACEMENT_KEYS.contains(&key),
    });
    // Otherwise a certificate would be ordered for it.
    if written.get("passthrough") == Some(&Value::Bool(true)) {
        closed.insert("certificate".to_owned(), "none".into());
    }

    let mut rules = vec![closing_rule()];
    rules.extend(services(written).into_iter().map(|service| json!({ "to": service })));
    closed.insert("rule".to_owned(), rules.into());
    closed
}

fn services(written: &KeyTable) -> BTreeSet<&str> {
    let targets = rules(written).chain([written]).flatten().flat_map(|(key, value)| targets_under(key, value));
    targets.filter(|target| read::<RuleTarget>(json!(target)).is_ok_and(|target| !target.is_url())).collect()
}

/// Returns the rules of a definition that has not been checked.
pub fn rules(site: &KeyTable) -> impl Iterator<Item = &KeyTable> {
    site.get("rule").into_iter().flat_map(items).filter_map(Value::as_object)
}

/// Returns the services and URLs in one key of a rule.
#[must_use]
pub(crate) fn targets_under<'a>(key: &str, value: &'a Value) -> Vec<&'a str> {
    match (key, value) {
        ("to", Value::Object(weights)) => weights.keys().map(String::as_str).collect(),
        ("to", _) => items(value).iter().filter_map(Value::as_str).collect(),
        ("mirror" | "forward_auth", _) => Vec::from_iter(value["to"].as_str()),
        _ => Vec::new(),
    }
}

/// Returns the items of a list, which may be written as a single value.
#[must_use]
pub fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        single => std::slice::from_ref(single),
    }
}
