//! Combines two values of one key, so that the result protects at least as much as each.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::service::{TimeSpan, visitor};
use serde_json::{Value, json};

use super::closed_reason::ClosedReason;
use crate::rewrite::HeaderChanges;
use crate::site::KeyTable;
use crate::values::{Range, Size, read};

/// The purpose of a rule's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyRole {
    /// It may protect, so it applies wherever its rule could.
    Guard,
    /// It applies wherever its rule does.
    Tuning,
    /// It describes the destination, and does not carry over to another.
    Backend,
}

/// Combines two different values; `None` if they cannot both hold.
type CombineFn = fn(&Value, &Value) -> Option<Value>;

fn treatment(key: &str) -> Option<(KeyRole, CombineFn)> {
    Some(match key {
        "sources" => (KeyRole::Guard, intersection),
        "visitors" => (KeyRole::Guard, common_visitors),
        // The composer works this one out from all logins together.
        "skip_login" => (KeyRole::Guard, |one, _| Some(one.clone())),
        "deny_sources" | "rate_limit" => (KeyRole::Guard, union),
        "max_body" | "max_requests" => (KeyRole::Guard, smaller),
        "request_headers" | "response_headers" => (KeyRole::Guard, headers),
        "basic_auth" | "jwt" | "forward_auth" | "return_url" | "cors" | "fault" => (KeyRole::Guard, conflict),
        "timeout" | "idle_timeout" | "drain_timeout" => (KeyRole::Tuning, longer),
        "compress" | "retry" => (KeyRole::Tuning, conflict),
        "to" | "redirect" | "respond" | "rewrite" | "mirror" => (KeyRole::Backend, conflict),
        "protocol" | "tls" | "proxy_protocol" | "affinity" | "cache" => (KeyRole::Backend, conflict),
        _ => return None,
    })
}

pub(super) fn is_known(key: &str) -> bool {
    treatment(key).is_some()
}

pub(super) fn role(key: &str) -> KeyRole {
    treatment(key).map_or(KeyRole::Guard, |(role, _)| role)
}

/// Adds a key to a rule that may have it already.
pub(super) fn insert(rule: &mut KeyTable, key: &str, value: &Value) -> Result<(), ClosedReason> {
    let known = rule.entry(key).or_insert_with(|| value.clone());
    if known != value {
        let combined = treatment(key).and_then(|(_, combine)| combine(known, value));
        *known = combined.ok_or_else(|| ClosedReason::Conflict(key.to_owned()))?;
    }
    Ok(())
}

pub(super) fn insert_all(rule: &mut KeyTable, keys: &KeyTable) -> Result<(), ClosedReason> {
    keys.iter().try_for_each(|(key, value)| insert(rule, key, value))
}

/// Makes the limits of a rule count together in all rules that they are copied to.
pub(super) fn group_limits(rule: &mut KeyTable, group: &str) {
    let limits = rule.get_mut("rate_limit").and_then(Value::as_array_mut).into_iter().flatten();
    for limit in limits.filter_map(Value::as_object_mut) {
        limit.entry("group").or_insert_with(|| group.into());
    }
}

/// Whether the value of `rewrite` or `redirect` has a new path.
pub(super) fn changes_path(change: &Value) -> bool {
    change.get("path").is_some() || change.get("prefix").is_some()
}

fn conflict(_: &Value, _: &Value) -> Option<Value> {
    None
}

fn union(one: &Value, other: &Value) -> Option<Value> {
    let mut all = one.as_array()?.clone();
    let known: BTreeSet<String> = all.iter().map(Value::to_string).collect();
    all.extend(other.as_array()?.iter().filter(|entry| !known.contains(&entry.to_string())).cloned());
    Some(all.into())
}

pub(super) fn intersection(one: &Value, other: &Value) -> Option<Value> {
    let one: Vec<Range> = read(one.clone()).ok()?;
    let other: Vec<Range> = read(other.clone()).ok()?;

    // Two prefixes are either nested or apart.
    let mut common = BTreeSet::new();
    for (narrow, wide) in [(&one, &other), (&other, &one)] {
        let covered = narrow.iter().filter(|inner| wide.iter().any(|outer| outer.0.covers(&inner.0)));
        common.extend(covered.map(|range| range.0.to_string()));
    }
    (!common.is_empty()).then(|| json!(common))
}

fn common_visitors(one: &Value, other: &Value) -> Option<Value> {
    let common = visitor::common(&read(one.clone()).ok()?, &read(other.clone()).ok()?);
    (!common.is_empty()).then(|| json!(common))
}

fn smaller(one: &Value, other: &Value) -> Option<Value> {
    let amount = |value: &Value| value.as_u64().or_else(|| Some(read::<Size>(value.clone()).ok()?.0));
    Some(if amount(one)? < amount(other)? { one } else { other }.clone())
}

fn longer(one: &Value, other: &Value) -> Option<Value> {
    let span = |value: &Value| read::<TimeSpan>(value.clone()).ok();
    Some(json!(span(one)?.max(span(other)?)))
}

/// Joins the changes, unless they treat one header differently.
fn headers(one: &Value, other: &Value) -> Option<Value> {
    let mut all: HeaderChanges = read(one.clone()).ok()?;
    let other: HeaderChanges = read(other.clone()).ok()?;

    let known = by_header(&all);
    if by_header(&other).iter().any(|(name, changes)| known.get(name).is_some_and(|known| known != changes)) {
        return None;
    }

    all.set.extend(other.set);
    all.add.extend(other.add);
    all.remove.extend(other.remove);
    all.remove.sort();
    all.remove.dedup();
    Some(json!(all))
}

/// The operations on each header and its look-alikes.
fn by_header(changes: &HeaderChanges) -> BTreeMap<String, BTreeSet<(&'static str, &[u8])>> {
    let set = changes.set.iter().map(|(name, value)| (name, "set", value.0.as_bytes()));
    let added = changes.add.iter().map(|(name, value)| (name, "add", value.0.as_bytes()));
    let removed = changes.remove.iter().map(|name| (name, "remove", &[][..]));

    let mut by_header: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (name, operation, value) in set.chain(added).chain(removed) {
        let name = name.0.as_str().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        by_header.entry(name).or_default().insert((operation, value));
    }
    by_header
}
