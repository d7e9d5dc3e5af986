//! Removes from a site's definition every value that could be a secret.
//!
//! Keys stay, and hidden values become `null`. A value is hidden unless its key is listed here, so a new key starts out hidden.

use serde_json::Value;

/// The keys whose values every local user may see, with all keys below them.
const PUBLIC_KEYS: &[&str] = &[
    "affinity",
    "certificate",
    "cors",
    "deny_sources",
    "drain_timeout",
    "fault",
    "forward_auth.copy",
    "forward_auth.to",
    "hosts",
    "http",
    "idle_timeout",
    "max_body",
    "max_requests",
    "method",
    "min_tls",
    "mirror",
    "normalise_paths",
    "protocol",
    "proxies",
    "rate_limit",
    "redirect.host",
    "redirect.port",
    "redirect.scheme",
    "redirect.status",
    "request_headers.remove",
    "respond.content_type",
    "respond.status",
    "response_headers.remove",
    "retry",
    "rewrite.host",
    "settings",
    "skip_login",
    "sources",
    "timeout",
    "tls.name",
    "to",
    "visitors",
];
/// The keys that hold a path. A rule's name may repeat its path.
const PATH_KEYS: &[&str] =
    &["exact", "name", "path", "redirect.path", "redirect.prefix", "regex", "rewrite.path", "rewrite.prefix"];

/// Whether the reader sees paths. That of a webhook is often its only protection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathVisibility {
    Shown,
    Hidden,
}

/// Returns a definition without its secrets, or `null` if it cannot be read.
pub(super) fn redact(text: &str, paths: PathVisibility) -> Value {
    let mut definition = serde_json::from_str(text).unwrap_or_default();
    redact_value("", &mut definition, paths);
    definition
}

/// `key` is the dotted key of the value within its site or rule.
fn redact_value(key: &str, value: &mut Value, paths: PathVisibility) {
    if PUBLIC_KEYS.contains(&key) || paths == PathVisibility::Shown && PATH_KEYS.contains(&key) {
        return;
    }

    match value {
        Value::Bool(_) => {}
        Value::Array(rules) if key == "rule" => {
            for rule in rules {
                redact_value("", rule, paths);
            }
        }
        Value::Object(table) => {
            for (name, inner) in table {
                let inner_key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
                redact_value(&inner_key, inner, paths);
            }
        }
        _ => *value = Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_of_a_site_and_of_its_rules_are_hidden() {
        let mut site = json!({
            "basic_auth": ["SECRET:SECRET"],
            "header": { "to": "SECRET", "a": { "regex": "SECRET" } },
            "query": { "path": "SECRET" },
            "request_headers": { "set": { "timeout": "SECRET" }, "add": { "a": "SECRET" } },
            "response_headers": { "set": { "a": "SECRET" } },
            "respond": { "body": "SECRET" },
            "jwt": { "keys_url": "https://a.test/?SECRET" },
            "forward_auth": { "path": "/?SECRET", "sign_in": "/?SECRET" },
            "key_of_a_later_release": "SECRET",
        });
        site["rule"] = json!([site]);

        let shown = redact(&site.to_string(), PathVisibility::Shown);

        assert!(!shown.to_string().contains("SECRET"), "{shown}");
        assert_eq!(shown["rule"][0]["query"], json!({ "path": null }));
    }

    #[test]
    fn routing_is_shown_and_paths_depend_on_the_reader() {
        let mut site = json!({ "to": "web", "rule": [{ "path": "/hook", "to": { "a": 9 }, "basic_auth": false }] });
        let text = site.to_string();
        assert_eq!(redact(&text, PathVisibility::Shown), site);

        site["rule"][0]["path"] = Value::Null;
        assert_eq!(redact(&text, PathVisibility::Hidden), site);
    }
}
