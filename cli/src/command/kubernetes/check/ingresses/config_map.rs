//! Carries the ConfigMap of ingress-nginx over. Each key is mapped, known to be harmless, or named as a difference.

use std::collections::BTreeMap;

use overlay_routes::ProxyDefinition;
use overlay_routes::kubernetes::ingress::CONFIG_MAP_KEYS;
use serde_json::{Value, json};

use super::config_keys::{self, MIGRATED_SWITCHES, TELEMETRY};
use super::controller::{NginxController, parse_bool};
use super::counterpart::{CounterpartClass, IngressScope, entries};
use super::exposure::parse_range;
use super::release::NginxRelease;
use crate::command::kubernetes::check::named::{NamedKind, NamedObjects};

const EVERYBODY: &str = "0.0.0.0/0";
const SNIPPETS: [&str; 3] = ["auth-snippet", "configuration-snippet", "server-snippet"];

/// The keys that are not yet accounted for.
type RemainingKeys<'a> = BTreeMap<&'a str, &'a str>;

/// The data of a ConfigMap that a controller names. Like ingress-nginx, it takes a missing one as empty.
pub(super) fn read<'a>(
    controller: &NginxController<'_>,
    reference: &str,
    named: &'a NamedObjects,
    class: &mut CounterpartClass,
) -> &'a Value {
    let key = controller.object(reference).ok_or("that is not a plain NAMESPACE/NAME");
    key.and_then(|key| named.data(NamedKind::ConfigMap, &key)).unwrap_or_else(|why| {
        class.note_unreadable(&format!("the ConfigMap {reference}"), why);
        &Value::Null
    })
}

pub(super) fn migrate(
    controller: &NginxController<'_>,
    reference: &str,
    named: &NamedObjects,
    class: &mut CounterpartClass,
) {
    let data = read(controller, reference, named, class);
    let mut keys: RemainingKeys<'_> = entries(data).map(|(key, value)| (key, value.trim())).collect();
    keys.retain(|_, value| !value.is_empty());

    let release = NginxRelease::of(controller);
    judge_restrictions(&mut keys, release, class);
    migrate_balancer(&mut keys, release, class);
    if take_switch(&mut keys, "disable-access-log") | take_switch(&mut keys, "disable-http-access-log") {
        class.values["proxy"]["access_log"] = json!(false);
    }
    for (key, annotation) in [("add-headers", "response-headers"), ("proxy-set-headers", "request-headers")] {
        if let Some(reference) = keys.remove(key) {
            migrate_headers(key, annotation, read(controller, reference, named, class), class);
        }
    }

    // The other keys of a login mean nothing without its URL, so that comes first.
    match keys.remove("global-auth-url") {
        Some(url) => {
            migrate_key("global-auth-url", url, class);
            if url.starts_with("https://") {
                class.leave_logins_unverified();
            }
        }
        None => keys.retain(|key, _| !key.starts_with("global-auth-")),
    }

    let mut telemetry = Vec::new();
    for (key, value) in keys {
        if !TELEMETRY.contains(key) {
            migrate_key(key, value, class);
        } else if parse_bool(value) != Some(false) {
            telemetry.push(key);
        }
    }
    if !telemetry.is_empty() {
        let why = format!("these settings for logs and traces are not carried over: {}", telemetry.join(", "));
        class.advise(why, "adapt your tools to the proxy's log in JSON, and set proxy.otlp for traces");
    }
}

/// Judges a controller without a ConfigMap. Its defaults restrict annotations too.
pub(super) fn judge_defaults(controller: &NginxController<'_>, class: &mut CounterpartClass) {
    judge_restrictions(&mut RemainingKeys::new(), NginxRelease::of(controller), class);
}

/// Judges the keys by which ingress-nginx leaves annotations or whole Ingresses out. The gateway serves those.
fn judge_restrictions(keys: &mut RemainingKeys<'_>, release: Option<NginxRelease>, class: &mut CounterpartClass) {
    let allows_snippets = keys.remove("allow-snippet-annotations").map(|value| parse_bool(value) == Some(true));
    let risk_level = keys.remove("annotations-risk-level").map(str::to_ascii_lowercase);
    for scope in SNIPPETS.map(IngressScope::annotated) {
        judge_snippet(scope, allows_snippets, risk_level.as_deref(), release, class);
    }

    // Only snippets are critical, and a lower level excludes other annotations too.
    if !matches!(risk_level.as_deref(), None | Some("critical" | "high")) {
        let why = "annotations-risk-level may keep ingress-nginx from serving it";
        class.add_possible_difference(IngressScope::annotated(""), why);
    }
    if keys.remove("annotation-value-word-blocklist").is_some() {
        class.add_possible_difference(
            IngressScope::annotated(""),
            "annotation-value-word-blocklist may keep ingress-nginx from serving it",
        );
    }

    keys.remove("global-allowed-response-headers");
    let why = "ingress-nginx refuses its requests unless global-allowed-response-headers has all its custom-headers";
    class.add_possible_difference(IngressScope::annotated("custom-headers"), why);
}

/// A snippet must pass both keys. One that is not set has the default of the release.
fn judge_snippet(
    scope: IngressScope,
    allows_snippets: Option<bool>,
    risk_level: Option<&str>,
    release: Option<NginxRelease>,
    class: &mut CounterpartClass,
) {
    let is_before = |change| release.map(|release| release < change);
    let is_allowed = allows_snippets.or(is_before(NginxRelease::SNIPPETS_OFF));
    let is_within_risk = risk_level.map(|level| level == "critical").or(is_before(NginxRelease::RISK_LIMITED));

    match (is_allowed, is_within_risk) {
        (Some(true), Some(true)) => {}
        (Some(false), _) => {
            class.add_difference(scope, "its snippet applies, although allow-snippet-annotations is off")
        }
        (_, Some(false)) => {
            class.add_difference(scope, "it is served, although its snippet exceeds annotations-risk-level")
        }
        (None, _) => class.add_possible_difference(
            scope,
            "without allow-snippet-annotations, ingress-nginx takes its snippet only before 1.9",
        ),
        (_, None) => class.add_possible_difference(
            scope,
            "without annotations-risk-level, ingress-nginx serves an Ingress with a snippet only before 1.12",
        ),
    }
}

fn migrate_key(key: &str, value: &str, class: &mut CounterpartClass) {
    if MIGRATED_SWITCHES.contains(key) && parse_bool(value).is_none() {
        let why =
            format!("{key} of the ConfigMap has a spelling that ingress-nginx rejects, so its default is assumed");
        return class.add_possible_difference(IngressScope::All, why);
    }

    let cause = match annotation_for(key).map(|name| class.annotate(name, value)) {
        Some(Ok(())) => return,
        Some(Err(why)) => format!(" ({why})"),
        None if config_keys::is_harmless(key, value) => return,
        None => String::new(),
    };

    let (scope, consequence) = config_keys::loss(key);
    class.add_difference(scope, format!("{key} of the ConfigMap is not carried over, so {consequence}{cause}"));
}

/// The default annotation that takes a key's value.
fn annotation_for(key: &str) -> Option<&str> {
    match key {
        "server-snippet" => Some("global-server-snippet"),
        "no-auth-locations" | "allowlist-source-range" => Some(key),
        _ if key.starts_with("global-auth-") => key.strip_prefix("global-"),
        _ => CONFIG_MAP_KEYS.contains(&key).then_some(key),
    }
}

/// Takes the headers one by one, so that an unusable one does not cost the others.
fn migrate_headers(key: &str, annotation: &str, headers: &Value, class: &mut CounterpartClass) {
    let mut lines = Vec::new();
    for (name, value) in entries(headers) {
        lines.push(format!("{name}: {}", value.trim().replace(['\r', '\n'], " ")));
        if let Err(why) = class.annotate(annotation, &lines.join("\n")) {
            lines.pop();
            class.add_difference(IngressScope::All, format!("the header {name} of {key} is not carried over ({why})"));
        }
    }
}

/// Carries over the keys that say how a load balancer in front names the client.
fn migrate_balancer(keys: &mut RemainingKeys<'_>, release: Option<NginxRelease>, class: &mut CounterpartClass) {
    let uses_proxy_protocol = take_switch(keys, "use-proxy-protocol");
    let uses_forwarded = take_switch(keys, "use-forwarded-headers");
    let uses_real_ip = take_switch(keys, "enable-real-ip");
    let header = keys.remove("forwarded-for-header").filter(|name| !name.eq_ignore_ascii_case("X-Forwarded-For"));
    // Any other name is that of a header within nginx. This one makes it read the PROXY header alone.
    let prefers_proxy_header = keys.remove("forwarded-for-proxy-protocol-header") == Some("proxy_protocol");
    let given = keys.remove("proxy-real-ip-cidr").unwrap_or(EVERYBODY);
    if !(uses_proxy_protocol || uses_forwarded || uses_real_ip) {
        return;
    }

    let masked = |range: &str| parse_range(range).map_or_else(|| range.to_owned(), |prefix| prefix.to_string());
    let ranges: Vec<_> = given.split(',').map(str::trim).filter(|range| !range.is_empty()).map(masked).collect();
    if let Err(fault) = ProxyDefinition::parse(&json!({ "hosts": "pod", "trusted": ranges }).to_string()) {
        let why = format!("proxy-real-ip-cidr is not carried over, so the balancer in front is not trusted ({fault})");
        return class.add_difference(IngressScope::All, why);
    }
    let trusts_everybody = ranges.iter().any(|range| range.ends_with("/0"));
    if trusts_everybody {
        let why = "as in ingress-nginx, whoever reaches the proxies can claim any client address";
        class.advise(why, "narrow the ranges under `proxy` to your load balancer's");
    }

    if uses_proxy_protocol {
        class.values["proxy"]["proxy_protocol"] = json!(ranges);
        if !uses_forwarded {
            return;
        }

        let reads_headers = match release {
            _ if prefers_proxy_header => Some(false),
            Some(release) => Some(release >= NginxRelease::HEADERS_BESIDE_PROXY_PROTOCOL),
            None => None,
        };
        // A balancer that sends the PROXY header passes a client's own X-Forwarded-For on, so not everybody may be trusted.
        if reads_headers != Some(true) || trusts_everybody {
            let consequence = if reads_headers == Some(false) {
                "X-Forwarded-Proto counts only once its sender is in proxy.trusted"
            } else {
                "ranges and limits see the address in the PROXY header, where ingress-nginx since 1.13 takes \
                 X-Forwarded-For; if a CDN or another proxy is in front, put its ranges into proxy.trusted"
            };
            let why = format!("use-forwarded-headers is not carried over beside use-proxy-protocol, so {consequence}");
            return class.add_difference(IngressScope::All, why);
        }
    }

    class.values["proxy"]["trusted"] = json!(ranges);
    if uses_forwarded {
        class.values["proxy"]["keep_forwarded"] = json!(true);
    }
    if let Some(header) = header {
        let why =
            format!("forwarded-for-header is not carried over, so ranges and limits use X-Forwarded-For, not {header}");
        class.add_difference(IngressScope::All, why);
    }
}

fn take_switch(keys: &mut RemainingKeys<'_>, key: &str) -> bool {
    keys.remove(key).and_then(parse_bool) == Some(true)
}
