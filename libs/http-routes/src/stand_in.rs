//! Stand-ins for the definitions that a host or a proxy cannot read.
//!
//! Release 0.3.0 keeps the previous version of such a definition, which may lack a guard. So it gets a stand-in in its
//! own keys. That of a site refuses every client. It still names the site's services, because their hosts have to
//! admit the newer proxies.

mod known_keys;

use std::collections::BTreeSet;

use overlay_wire::gossip::sites::{MAX_TEXT_BYTES, Subject};
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value, json};

use crate::rule::Rule;
use crate::site::{self, Table};
use crate::values::{Range, Target, read};

/// The name of the rule that closes a site. It shows in `trace` and in the access log.
pub const CLOSING_RULE: &str = "needs-a-newer-release";
/// The keys that a closed site keeps, because they say where it is served.
const PLACEMENT_KEYS: [&str; 3] = ["hosts", "proxies", "ports"];

/// Returns the first key that keeps 0.3.0 from serving a definition.
#[must_use]
pub fn newer_key(subject: Subject, name: &str, text: &str) -> Option<String> {
    let mut table = site::table(text).ok()?;
    match subject {
        Subject::Site | Subject::Delegation | Subject::Service => {
            known_keys::reduce_site(&mut table);
            known_keys::first_newer(subject, name, &table)
        }
        _ => None,
    }
}

/// Returns the text for 0.3.0, unless that release reads the definition as it is.
#[must_use]
pub fn for_older(subject: Subject, name: &str, text: &str) -> Option<String> {
    let carrier = carrier_key(subject)?;
    let written = site::table(text).ok()?;

    let mut table = written.clone();
    if subject == Subject::Proxy {
        known_keys::reduce_proxy(&mut table);
    } else {
        known_keys::reduce_site(&mut table);
        if known_keys::first_newer(subject, name, &table).is_some() {
            table = closed_table(&table);
        }
    }
    if table == written {
        return None;
    }

    // Of two equal keys, 0.3.0 reads the second. The first carries the definition, for the day that host is upgraded.
    table.entry(carrier).or_insert(json!([]));
    let stand_in = site::text(table);
    let carrying = format!(r#"{{"{carrier}":{},{}"#, text.trim_start(), stand_in.strip_prefix('{')?);
    Some(if carrying.len() <= MAX_TEXT_BYTES { carrying } else { stand_in })
}

/// Returns the definition that a stand-in from [`for_older`] carries.
#[must_use]
pub fn original(subject: Subject, text: &str) -> Option<&str> {
    let rest = text.strip_prefix(&format!(r#"{{"{}":"#, carrier_key(subject)?))?;
    if !rest.starts_with('{') {
        return None;
    }

    let mut values = Deserializer::from_str(rest).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    rest.get(..values.byte_offset())
}

/// Returns a definition that refuses every request, in place of that of a site, a delegation or a service.
#[must_use]
pub fn closed(text: &str) -> String {
    site::text(closed_table(&site::table(text).unwrap_or_default()))
}

/// Whether a text is a closed stand-in, or an edit of one.
#[must_use]
pub fn is_closed(text: &str) -> bool {
    text.contains(CLOSING_RULE)
        && site::table(text).is_ok_and(|table| table.get("rule").is_some_and(|rules| rules[0] == closing_rule()))
}

/// Whether a rule has the keys with which stand-ins and composed sites close a path.
#[must_use]
pub fn is_refusing(rule: &Rule) -> bool {
    let denies_everybody = |range: &Range| range.0.len() == 0;
    rule.redirect.is_some() && rule.deny_sources.len() == 2 && rule.deny_sources.iter().all(denies_everybody)
}

/// Keys that close a rule in every release. No client gets as far as the redirect, but a rule needs a destination.
pub(crate) fn refusing_keys() -> Table {
    let keys = [("deny_sources", json!(["0.0.0.0/0", "::/0"])), ("redirect", json!({ "path": "/" }))];
    keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// A key whose real value is never a table.
fn carrier_key(subject: Subject) -> Option<&'static str> {
    match subject {
        Subject::Site | Subject::Delegation | Subject::Service => Some("rule"),
        Subject::Proxy => Some("hosts"),
        _ => None,
    }
}

/// A rule that takes every request.
fn closing_rule() -> Value {
    let mut rule = refusing_keys();
    rule.insert("name".to_owned(), CLOSING_RULE.into());
    rule.into()
}

fn closed_table(written: &Table) -> Table {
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

fn services(written: &Table) -> BTreeSet<&str> {
    let targets = known_keys::rules(written).chain([written]).flat_map(known_keys::targets);
    targets.filter(|target| read::<Target>(json!(target)).is_ok_and(|target| !target.is_url())).collect()
}

#[cfg(test)]
mod tests;
