//! Finds the requests that miss a guarded rule here, although a server could take them for one of its own.
//! A *guard* is an access check, such as a login. A *reading* is one way in which a server may interpret a request.
//!
//! Servers ignore case and final slashes, answer HEAD like GET, take the method from a header, and read the last of two values.
//! Ordinary requests do all that too, so they are refused only where the other reading has a guard that their own rule lacks.

use std::collections::{BTreeMap, BTreeSet};

use http::request::Parts;
use http::{HeaderName, Method};

use super::guard_set::GuardSet;
use super::{RuleIndex, miss, parameter, rank};
use crate::access::METHOD_OVERRIDES;
use crate::entry::RuleEntry;
use crate::forwarded::is_alike;
use crate::normalise::decoded;
use crate::rule::Rule;
use crate::values::AnchoredRegex;

/// The most readings of one request. One that has more is refused.
const MAX_READINGS: usize = 32;

/// The guarded rules of a site, by the loose form of their paths.
#[derive(Debug, Default)]
pub(super) struct EvasionIndex {
    /// One for each rule.
    guards: Vec<GuardSet>,
    /// Whether any two rules have different guards.
    guards_differ: bool,
    by_path: BTreeMap<String, Vec<usize>>,
    /// The expressions, ignoring case.
    by_regex: Vec<(AnchoredRegex, usize)>,
    tests_method: bool,
    tested_headers: Vec<HeaderName>,
    tests_query: bool,
}

impl EvasionIndex {
    pub(super) fn new(rules: &[Rule], entries: &[RuleEntry]) -> Self {
        let guards: Vec<GuardSet> =
            rules.iter().enumerate().map(|(at, rule)| GuardSet::of(rule, entries.get(at))).collect();
        let guards_differ = guards.windows(2).any(|pair| pair[0] != pair[1]);
        let mut evasion = Self { guards, guards_differ, ..Self::default() };

        for (at, rule) in rules.iter().enumerate() {
            evasion.tests_method |= !rule.method.is_empty();
            evasion.tests_query |= !rule.query.is_empty();
            evasion.tested_headers.extend(rule.header.keys().map(|name| name.0.clone()));
            if evasion.guards[at].is_empty() {
                continue;
            }
            if let Some(regex) = &rule.regex {
                let caseless = AnchoredRegex::try_from(format!("(?i){}", regex.source()));
                evasion.by_regex.push((caseless.unwrap_or_else(|_| regex.clone()), at));
            } else if let Some(path) = rule.exact.as_ref().or(rule.path.as_ref()) {
                evasion.by_path.entry(loose(&path.0)).or_default().push(at);
            }
        }
        evasion.tested_headers.sort_by(|one, other| one.as_str().cmp(other.as_str()));
        evasion.tested_headers.dedup();
        evasion
    }

    pub(super) fn stricter_than(&self, found: Option<usize>) -> impl Iterator<Item = usize> {
        let own = found.map(|at| self.guards[at].clone()).unwrap_or_default();
        (0..self.guards.len()).filter(move |at| self.guards[*at].exceed(&own))
    }

    /// Whether a request that has the rule `found`, or none, would get around a guard with one of these paths.
    pub(super) fn evades<'a>(
        &self,
        index: &RuleIndex,
        rules: &[Rule],
        head: &Parts,
        paths: impl Iterator<Item = &'a str>,
        found: Option<usize>,
    ) -> bool {
        if found.is_some() && !self.guards_differ && !self.tests_method {
            return false;
        }
        let Some(others) = self.other_readings(head, found.map(|at| &rules[at])) else { return true };
        let unguarded = GuardSet::default();
        let own = found.map_or(&unguarded, |at| &self.guards[at]);

        for path in paths {
            let mut loose_matches = self.loosely_matching(rules, path);
            // A server may ignore case, and still take `..` for a name.
            if path.contains("..") {
                loose_matches.extend(self.loosely_matching(rules, &path.replace("..", "__")));
            }

            for request in others.iter().chain([head]) {
                let strict = index.find_for(rules, request, path);
                // A site that lists its methods has no rule for the others.
                if found.is_some() && strict.is_none() && request.method != head.method {
                    return true;
                }
                let would_win = |at: &usize| {
                    miss(&rules[*at], request).is_none()
                        && strict.is_none_or(|strict| beats(rules, *at, strict) && index.nesting.may_take(*at, strict))
                };
                let mut competitors = loose_matches.iter().copied().filter(would_win).chain(strict);
                if competitors.any(|at| self.guards[at].exceed(own)) {
                    return true;
                }
            }
        }
        false
    }

    /// The guarded rules whose path is this one to some server.
    fn loosely_matching(&self, rules: &[Rule], path: &str) -> Vec<usize> {
        let path = loose(path);
        let mut found = Vec::new();
        for end in path.match_indices('/').map(|(at, _)| at).chain([path.len()]) {
            let listed = self.by_path.get(&path[..end]).into_iter().flatten();
            found.extend(listed.filter(|at| end == path.len() || rules[**at].exact.is_none()));
        }

        if !self.by_regex.is_empty() {
            let with_slash = format!("{path}/");
            let with_slash = crate::normalise::path(&with_slash).unwrap_or(with_slash.as_str().into());
            let spellings = [&with_slash, with_slash.trim_end_matches('/')];
            let matching =
                self.by_regex.iter().filter(|(regex, _)| spellings.iter().any(|path| regex.0.is_match(path)));
            found.extend(matching.map(|(_, at)| at));
        }
        found
    }

    /// The request with the other methods, headers and parameters that servers may read in it; `None` if there are too many.
    fn other_readings(&self, head: &Parts, rule: Option<&Rule>) -> Option<Vec<Parts>> {
        let mut others = Vec::new();
        if self.tests_method {
            let methods = other_methods(head, rule);
            let methods = methods.iter().filter_map(|name| Method::from_bytes(name).ok());
            add_variants(&mut others, head, methods, |request, method| request.method = method)?;
        }

        for name in &self.tested_headers {
            let lines = || head.headers.iter().filter(|(sent, _)| is_alike(sent.as_str(), name.as_str()));
            if lines().count() > usize::from(head.headers.contains_key(name)) {
                let values = lines().map(|(_, value)| value.clone());
                add_variants(&mut others, head, values, |request, value| _ = request.headers.insert(name, value))?;
            }
        }

        if let Some(query) = head.uri.query().filter(|query| self.tests_query && query.contains('&')) {
            let reversed = format!("/?{}", query.rsplit('&').collect::<Vec<_>>().join("&"));
            add_variants(&mut others, head, reversed.parse().ok(), |request, target| request.uri = target)?;
        }
        Some(others)
    }
}

/// Adds a copy of the request, and of each reading so far, for each value.
fn add_variants<T: Clone>(
    readings: &mut Vec<Parts>,
    head: &Parts,
    values: impl IntoIterator<Item = T>,
    set: impl Fn(&mut Parts, T),
) -> Option<()> {
    let known = readings.len();
    for value in values {
        if readings.len() + known >= MAX_READINGS {
            return None;
        }
        let mut copies: Vec<Parts> = readings[..known].iter().chain([head]).cloned().collect();
        for copy in &mut copies {
            set(copy, value.clone());
        }
        readings.extend(copies);
    }
    Some(())
}

fn other_methods(head: &Parts, rule: Option<&Rule>) -> BTreeSet<Vec<u8>> {
    let is_override = |name: &HeaderName| METHOD_OVERRIDES.iter().any(|known| is_alike(name.as_str(), known));
    let lines = head.headers.iter().filter(|(name, _)| is_override(name));
    let in_headers = lines.flat_map(|(_, line)| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::to_vec);
    let in_query = head.uri.query().unwrap_or_default().split('&').filter_map(|pair| parameter(pair, "_method"));

    let mut methods: BTreeSet<_> =
        in_headers.chain(in_query).map(|name| name.trim_ascii().to_ascii_uppercase()).collect();
    let is_head = head.method == Method::HEAD || methods.contains(&b"HEAD"[..]);
    if is_head && rule.is_none_or(|rule| rule.method.iter().all(|named| named.0 != Method::HEAD)) {
        methods.insert(b"GET".to_vec());
    }
    methods
}

/// Whether a rule would win if it matched. Two rules that spell one path in two ways show that the server tells them apart.
fn beats(rules: &[Rule], competitor: usize, winner: usize) -> bool {
    let is_earlier_regex = rules[competitor].regex.is_some() && rules[winner].regex.is_some() && competitor < winner;
    is_earlier_regex || rank(&rules[competitor]) > rank(&rules[winner])
}

/// A path as the most tolerant server reads it: decoded twice, in one case, and without final slashes, dots and spaces.
pub(crate) fn loose(path: &str) -> String {
    let bytes = decoded(&decoded(path.as_bytes()));
    let folded = String::from_utf8_lossy(&bytes).to_uppercase().to_lowercase();

    let mut segments = Vec::new();
    for segment in folded.split(['/', '\\']) {
        match segment.trim_end_matches(['.', ' ']) {
            "" if segment == ".." => _ = segments.pop(),
            "" => {}
            name => segments.push(name),
        }
    }
    segments.into_iter().flat_map(|name| ["/", name]).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::normalise::tests::head;
    use crate::{Reason, Site, gateway};

    fn site(rules: Value) -> Site {
        Site::parse("a.test", &json!({ "to": "a", "rule": rules }).to_string()).unwrap()
    }

    #[test]
    fn other_reading_is_refused_only_beside_a_guard() {
        for (mut rule, line, fields) in [
            (json!({ "path": "/admin" }), "GET /ADMIN", &[][..]),
            (json!({ "path": "/Admin/" }), "GET /admin/users", &[]),
            (json!({ "path": "/admin" }), "GET /Admin;x/y", &[]),
            (json!({ "path": "/admin" }), "GET /admin./y", &[]),
            (json!({ "path": "/admin" }), "GET /admin%20", &[]),
            (json!({ "path": "/admin" }), "GET /%2561dmin", &[]),
            (json!({ "path": "/admin" }), "GET /a/%252e%252e/admin", &[]),
            (json!({ "path": "/admin" }), "GET /adm%C4%B1n", &[]),
            (json!({ "path": "/ä" }), "GET /%C3%84", &[]),
            (json!({ "exact": "/metrics" }), "GET /metrics/", &[]),
            (json!({ "exact": "/metrics/" }), "GET /Metrics", &[]),
            (json!({ "regex": "/v[0-9]/Keys" }), "GET /V1/keys/", &[]),
            (json!({ "method": "GET" }), "HEAD /", &[]),
            (json!({ "method": "DELETE" }), "POST /?_method=delete", &[]),
            (json!({ "method": "DELETE", "path": "/a" }), "POST /A", &[("x_http_method_override", "delete")]),
            (json!({ "query": { "do": "edit" } }), "GET /?do=show&do=edit", &[]),
            (json!({ "header": { "x-a": "1" } }), "GET /", &[("x-a", "1"), ("x-a", "2")]),
            (json!({ "header": { "x-a": "1" } }), "GET /", &[("x_a", "1")]),
        ] {
            assert_eq!(site(json!([rule])).find(&head(line, fields)), Ok(1), "{line}");
            rule["sources"] = "10.0.0.0/8".into();
            assert_eq!(site(json!([rule])).find(&head(line, fields)), Err(Reason::BadPath), "{line}");
        }
    }

    #[test]
    fn neighbours_and_exceptions_of_a_guarded_rule_pass() {
        let site = site(json!([
            { "path": "/admin", "sources": "10.0.0.0/8" },
            { "path": "/admin/login" },
            { "path": "/Admin" },
            { "exact": "/metrics", "sources": "10.0.0.0/8" },
        ]));
        for (path, at) in [
            ("/admin/X", 0),
            ("/admin/LOGIN", 0),
            ("/admin/login/", 1),
            ("/Admin", 2),
            ("/ADMINS", 4),
            ("/metrics/a", 4),
        ] {
            assert_eq!(site.find(&head(&format!("GET {path}"), &[])), Ok(at), "{path}");
        }
    }

    #[test]
    fn other_reading_does_not_fall_through_to_a_wider_host() {
        let narrow = Site::parse("a.test", r#"{"rule":[{"path":"/admin","to":"a","sources":"10.0.0.0/8"}]}"#).unwrap();
        let wide = site(json!([]));
        let find = |line| gateway::find([&narrow, &wide], |site| (*site, true), &head(line, &[])).unwrap().1;
        assert_eq!(
            ["GET /ADMIN", "GET /admin%2Fa", "GET /a"].map(find),
            [Err(Reason::BadPath), Err(Reason::BadPath), Ok(0)]
        );
    }
}
