//! The keys and values that release 0.3.0 reads. A key that is not listed counts as newer, so a new key needs no
//! change here. A new kind of *value* for a listed key does.

use overlay_routes::backend_url::is_url;
use overlay_routes::closed::{items, rules, targets_under};
use overlay_routes::names::is_host_name;
use overlay_routes::site::KeyTable;
use overlay_wire::gossip::sites::SitesEntryKind;
use serde_json::Value;

use crate::older::keys::{NORMALISE_PATHS, remove_keys_of_0_5};

const SITE_KEYS: [&str; 8] = ["hosts", "proxies", "http", "certificate", "client_ca", "passthrough", "ports", "rule"];
/// The keys of a rule that have no fixed keys below them.
const PLAIN_KEYS: [&str; 20] = [
    "name",
    "path",
    "exact",
    "regex",
    "method",
    "header",
    "query",
    "to",
    "affinity",
    "protocol",
    "proxy_protocol",
    "timeout",
    "idle_timeout",
    "max_requests",
    "max_body",
    "sources",
    "deny_sources",
    "basic_auth",
    "compress",
    "cache",
];
/// The other keys of a rule, with their own.
const TABLE_KEYS: [(&str, &[&str]); 12] = [
    ("redirect", &["scheme", "host", "port", "path", "prefix", "status"]),
    ("rewrite", &["host", "path", "prefix"]),
    ("request_headers", &["set", "add", "remove"]),
    ("response_headers", &["set", "add", "remove"]),
    ("mirror", &["to", "percent"]),
    ("cors", &["origins", "methods", "headers", "expose", "credentials", "max_age"]),
    ("tls", &["name", "ca"]),
    ("retry", &["attempts", "statuses", "timeout", "backoff", "unsafe_methods"]),
    ("fault", &["delay", "status", "percent"]),
    ("rate_limit", &["rate", "burst", "by"]),
    ("jwt", &["issuer", "audience", "keys", "keys_url", "claims"]),
    ("forward_auth", &["to", "path", "copy", "sign_in"]),
];
const PROXY_KEYS: [&str; 13] = [
    "hosts",
    "public",
    "acme",
    "trusted",
    "proxy_protocol",
    "ports",
    "https_port",
    "access_log",
    "otlp",
    "sample_percent",
    "cache_size",
    "max_connections",
    "max_client_connections",
];
const ACME_KEYS: [&str; 5] = ["directory", "email", "ca", "challenge", "profile"];

/// Removes the newer keys that a site can do without. None of them guards it, since 0.3.0 normalises every path.
pub(super) fn reduce_site(table: &mut KeyTable) {
    table.remove(NORMALISE_PATHS);
    remove_keys_of_0_5(table);
}

/// Removes the newer keys of a proxy. Only `settings` guards sites, and that is refused while such a host runs the proxy.
pub(super) fn reduce_proxy(table: &mut KeyTable) {
    // Any member could otherwise collect the spans.
    if table.contains_key("otlp_hosts") {
        table.remove("otlp");
    }
    table.retain(|key, _| PROXY_KEYS.contains(&key.as_str()));

    if let Some(Value::Object(acme)) = table.get_mut("acme") {
        acme.retain(|key, value| match key.as_str() {
            "challenge" => matches!(value.as_str(), Some("http-01" | "tls-alpn-01")),
            key => ACME_KEYS.contains(&key),
        });
    }
}

/// Returns the first key of a site that 0.3.0 refuses, for its name or its value.
pub(super) fn first_newer(subject: SitesEntryKind, name: &str, site: &KeyTable) -> Option<String> {
    let is_wildcard = subject == SitesEntryKind::Site && name.starts_with('*');
    if is_wildcard && site.get("certificate").is_some_and(|source| source == "acme") {
        return Some("certificate".to_owned());
    }

    let inherited = site.iter().filter(|(key, _)| !SITE_KEYS.contains(&key.as_str()));
    inherited.chain(rules(site).flatten()).find_map(|(key, value)| newer_in_rule(key, value))
}

fn newer_in_rule(key: &str, value: &Value) -> Option<String> {
    if has_newer_value(key, value) {
        return Some(key.to_owned());
    }
    if PLAIN_KEYS.contains(&key) {
        return None;
    }

    let Some((_, known)) = TABLE_KEYS.iter().find(|(name, _)| *name == key) else { return Some(key.to_owned()) };
    let mut inner_keys = items(value).iter().filter_map(Value::as_object).flat_map(KeyTable::keys);
    inner_keys.find(|inner| !known.contains(&inner.as_str())).map(|inner| format!("{key}.{inner}"))
}

fn has_newer_value(key: &str, value: &Value) -> bool {
    match key {
        "basic_auth" => !items(value).iter().filter_map(Value::as_str).all(is_one_bcrypt_user),
        "redirect" | "rewrite" if value["host"].as_str().is_some_and(|host| !is_host_name(host)) => true,
        "redirect" => value["path"].as_str().is_some_and(|path| path.contains(['?', '#'])),
        "tls" => value.is_object() && value["name"].is_null(),
        _ => targets_under(key, value).into_iter().any(is_url),
    }
}

fn is_one_bcrypt_user(line: &str) -> bool {
    let Some((name, hash)) = line.trim().split_once(':') else { return false };
    !name.contains(char::is_control) && hash.starts_with("$2") && !hash.contains([':', '\n'])
}
