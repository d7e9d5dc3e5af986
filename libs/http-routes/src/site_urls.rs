//! Finds the URLs and services in any definition that has the keys of rules, for the checks that refuse some of them.

use serde_json::Value;

use crate::backend_url::{BackendUrl, is_url};
use crate::site::KeyTable;

/// Lists the valid URLs that a definition leads to, each with its key.
#[must_use]
pub fn urls_of(definition: &KeyTable) -> Vec<(String, BackendUrl)> {
    targets_of(definition).into_iter().filter_map(|(key, target)| Some((key, target.parse().ok()?))).collect()
}

/// Lists the names of the services that a definition leads to.
#[must_use]
pub fn services_of(definition: &KeyTable) -> Vec<&str> {
    let services = targets_of(definition).into_iter().filter(|(_, target)| !is_url(target));
    services.filter_map(|(_, target)| target.split(':').next()).collect()
}

fn targets_of(definition: &KeyTable) -> Vec<(String, &String)> {
    let rules = match definition.get("rule") {
        Some(Value::Array(rules)) => rules.as_slice(),
        Some(single) => std::slice::from_ref(single),
        None => &[],
    };

    let mut found = in_rule(definition, "");
    for (rule, number) in rules.iter().filter_map(Value::as_object).zip(1..) {
        found.extend(in_rule(rule, &format!("rule {number}.")));
    }
    found
}

fn in_rule<'a>(rule: &'a KeyTable, parent: &str) -> Vec<(String, &'a String)> {
    // serde also reads a table from the list of its values, where `to` comes first.
    let nested = |key| rule.get(key).and_then(|table| table.get("to").or(table.get(0)));
    let values = [("to", rule.get("to")), ("mirror.to", nested("mirror")), ("forward_auth.to", nested("forward_auth"))];

    let mut found = Vec::new();
    for (key, value) in values {
        let targets = match value {
            Some(Value::String(target)) => vec![target],
            Some(Value::Object(weights)) => weights.keys().collect(),
            _ => continue,
        };
        found.extend(targets.into_iter().map(|target| (format!("{parent}{key}"), target)));
    }
    found
}
