//! Finds the labels with which Traefik or caddy-docker-proxy would guard a container. They have no effect here, so its site is closed
//! until it has a guard of its own.
//!
//! A *guard* keeps some clients out, for example by a login or by their address.
//! Middleware that is defined elsewhere counts as a guard, because its name proves nothing.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::service::claim::{FOREIGN_GUARDS_META, FOREIGN_LIMITS_META};

/// The kinds of Traefik's middleware that keep nobody out.
const HARMLESS_MIDDLEWARE: [&str; 14] = [
    "addprefix",
    "circuitbreaker",
    "compress",
    "contenttype",
    "errors",
    "grpcweb",
    "headers",
    "redirectregex",
    "redirectscheme",
    "replacepath",
    "replacepathregex",
    "retry",
    "stripprefix",
    "stripprefixregex",
];
/// The limits of both proxies.
const LIMITS: [&str; 5] = ["buffering", "inflightconn", "inflightreq", "rate_limit", "ratelimit"];
/// Caddy's directives and matchers that guard, or bring in others that may.
const CADDY_GUARDS: [&str; 9] = [
    "abort",
    "authorize",
    "basic_auth",
    "basicauth",
    "client_auth",
    "client_ip",
    "forward_auth",
    "import",
    "remote_ip",
];
/// The most characters of the list.
const MAX_SHOWN_CHARS: usize = 100;

#[derive(Default)]
struct FoundGuards<'a> {
    guards: BTreeSet<&'a str>,
    limits: BTreeSet<&'a str>,
}

/// Returns the metadata that lists them, if there are any.
pub(crate) fn summary(labels: &BTreeMap<String, String>) -> Option<(String, String)> {
    let lower = labels.iter().map(|(key, value)| (key.to_ascii_lowercase(), value.to_ascii_lowercase()));
    let labels: BTreeMap<String, String> = lower.collect();

    let mut found = FoundGuards::default();
    found.add_traefik(&labels);
    found.add_caddy(&labels);

    let lists = [(FOREIGN_GUARDS_META, found.guards), (FOREIGN_LIMITS_META, found.limits)];
    let (key, names) = lists.into_iter().find(|(_, names)| !names.is_empty())?;
    let shown = Vec::from_iter(names).join(", ").escape_debug().take(MAX_SHOWN_CHARS).collect();
    Some((key.to_owned(), shown))
}

impl<'a> FoundGuards<'a> {
    fn add_traefik(&mut self, labels: &'a BTreeMap<String, String>) {
        let mut used = Vec::new();
        let mut defined = BTreeMap::new();
        for (key, value) in labels {
            match key.split(['.', '[']).collect::<Vec<_>>()[..] {
                ["traefik", _, "routers", _, "middlewares", ..] => used.extend(value.split(',')),
                ["traefik", _, "routers", _, "rule"] if value.contains("clientip(") => {
                    _ = self.guards.insert("ClientIP")
                }
                ["traefik", _, "middlewares", name, kind, ..] => {
                    defined.entry(name).or_insert_with(Vec::new).push((kind, value));
                }
                // Traefik 1 has no middleware.
                ["traefik", "frontend", kind @ ("auth" | "whitelist"), ..] => _ = self.guards.insert(kind),
                _ => {}
            }
        }

        let mut seen = BTreeSet::new();
        while let Some(name) = used.pop().map(str::trim) {
            if name.is_empty() || !seen.insert(name) {
                continue;
            }
            let Some(definition) = defined.get(name.strip_suffix("@docker").unwrap_or(name)) else {
                self.guards.insert(name);
                continue;
            };
            for (kind, value) in definition {
                if *kind == "chain" {
                    used.extend(value.split(','));
                } else if LIMITS.contains(kind) {
                    self.limits.insert(name);
                } else if !HARMLESS_MIDDLEWARE.contains(kind) {
                    self.guards.insert(name);
                }
            }
        }
    }

    fn add_caddy(&mut self, labels: &'a BTreeMap<String, String>) {
        for (key, value) in labels {
            // Numbers order directives and keep them apart, as in `caddy_1.2_import`.
            let mut parts = key.split('.').map(|part| part.trim_matches(|c: char| c.is_ascii_digit() || c == '_'));
            if parts.next() != Some("caddy") {
                continue;
            }

            let matchers = value.split_whitespace().filter(|_| key.contains('@'));
            for part in parts.chain(matchers) {
                if CADDY_GUARDS.contains(&part) {
                    self.guards.insert(part);
                } else if LIMITS.contains(&part) {
                    self.limits.insert(part);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_labels_that_may_keep_somebody_out_are_listed() {
        for (labels, expected) in [
            ("R=authelia@file", "guards authelia@file"),
            ("R=tls@docker, Zip;M.tls.redirectScheme.scheme=https;M.Zip.compress=true", ""),
            ("R=zip@file;M.zip.compress=true", "guards zip@file"),
            ("R=all;M.all.chain.middlewares=all,pw;M.pw.basicauth.users=ann:secret", "guards pw"),
            ("M.unused.forwardauth.address=http://auth", ""),
            ("R=slow;M.slow.ratelimit.average=1", "limits slow"),
            ("caddy=a.test;caddy.reverse_proxy={{upstreams}};caddy.encode=gzip", ""),
            ("caddy_1.route.0_forward_auth=auth:9091", "guards forward_auth"),
            ("caddy.@out=not remote_ip 10.0.0.0/8", "guards remote_ip"),
        ] {
            let text =
                labels.replace("R=", "traefik.http.routers.a.middlewares=").replace("M.", "traefik.http.middlewares.");
            let pairs = text.split(';').map(|pair| pair.split_once('=').unwrap());
            let found = summary(&pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect());
            let found = found.map(|(key, names)| format!("{} {names}", key.trim_start_matches("overlay-foreign-")));
            assert_eq!(found.unwrap_or_default(), expected, "{labels}");
        }
    }
}
