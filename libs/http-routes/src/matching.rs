//! Finds the rule for a request, with the precedence of the Gateway API.
//!
//! An exact path beats a regular expression, which beats the longest prefix. Then a method counts, then the number of headers, then that
//! of query parameters, and last the order in which the rules were written. Prefixes are looked up, so their number hardly matters.

mod evasion;
mod guard_set;
mod nesting;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};

use self::evasion::EvasionIndex;
pub(crate) use self::evasion::loose;
use self::nesting::RuleNesting;
use crate::entry::RuleEntry;
use crate::normalise::{decoded, other_readings};
use crate::reason::Reason;
use crate::rule::Rule;

/// The names of the criteria in [`rank`], for explanations.
const CRITERIA: [&str; 5] =
    ["a more specific path type", "a longer prefix", "a method", "more headers", "more query parameters"];

/// The positions of a site's rules, each list in the order of precedence.
#[derive(Debug, Default)]
pub(crate) struct RuleIndex {
    exact: BTreeMap<Box<str>, Vec<usize>>,
    regex: Vec<usize>,
    prefixes: BTreeMap<Box<str>, Vec<usize>>,
    longest_prefix: usize,
    /// The rules without a path.
    rest: Vec<usize>,
    evasion: EvasionIndex,
    nesting: RuleNesting,
}

/// The precedence among the rules of a site that have a regular expression.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegexOrder {
    /// Methods, headers and query parameters count first.
    #[default]
    Ranked,
    /// The first that matches wins, as in nginx.
    Written,
}

pub(crate) fn rank(rule: &Rule) -> [usize; 5] {
    let kind = usize::from(rule.exact.is_some()) * 2 + usize::from(rule.regex.is_some());
    [kind, rule.prefix().len(), usize::from(!rule.method.is_empty()), rule.header.len(), rule.query.len()]
}

impl RuleIndex {
    /// `entries` has one item for each rule in Kubernetes, and none elsewhere.
    pub(crate) fn new(rules: &[Rule], entries: &[RuleEntry], regex_order: RegexOrder) -> Self {
        let (mut index, mut order) = (Self::default(), rules.iter().enumerate().collect::<Vec<_>>());
        order.sort_by_key(|(_, rule)| Reverse(rank(rule)));
        for (at, rule) in order {
            index.longest_prefix = index.longest_prefix.max(rule.prefix().len());
            let list = match (&rule.exact, &rule.regex, rule.prefix()) {
                (Some(path), ..) => index.exact.entry(path.0.as_str().into()).or_default(),
                (_, Some(_), _) => &mut index.regex,
                (.., "") => &mut index.rest,
                (.., prefix) => index.prefixes.entry(prefix.into()).or_default(),
            };
            list.push(at);
        }
        if regex_order == RegexOrder::Written {
            index.regex.sort_unstable();
        }
        index.evasion = EvasionIndex::new(rules, entries);
        index.nesting = RuleNesting::of(entries);
        index
    }

    /// The position of the rule for a normalised request.
    pub(crate) fn find(&self, rules: &[Rule], head: &Parts) -> Result<usize, Reason> {
        let others = other_readings(head.uri.path())?;
        let readings = others.iter().map(String::as_str);

        let found = self.find_for(rules, head, head.uri.path());
        let at = found.ok_or(Reason::NoRule)?;
        let is_ambiguous = readings.clone().any(|path| self.find_for(rules, head, path) != found);
        if is_ambiguous || self.evasion.evades(self, rules, head, readings.chain([head.uri.path()]), found) {
            return Err(Reason::BadPath);
        }
        Ok(at)
    }

    /// The position of the rule to which all these readings of a request's path lead. They may also agree that there is none.
    pub(crate) fn find_for_all(
        &self,
        rules: &[Rule],
        head: &Parts,
        readings: &[impl AsRef<str>],
    ) -> Result<usize, Reason> {
        let readings = readings.iter().map(AsRef::as_ref);
        let mut results = readings.clone().map(|path| self.find_for(rules, head, path));

        let found = results.next().flatten();
        if results.any(|other| other != found) || self.evasion.evades(self, rules, head, readings, found) {
            return Err(Reason::BadPath);
        }
        found.ok_or(Reason::NoRule)
    }

    /// Whether a server could take a request that no rule matches for one of a guarded rule.
    pub(crate) fn is_evaded_by(&self, rules: &[Rule], head: &Parts) -> bool {
        let others = other_readings(head.uri.path()).unwrap_or_default();
        let readings = others.iter().map(String::as_str).chain([head.uri.path()]);
        self.evasion.evades(self, rules, head, readings, None)
    }

    /// The positions of the rules with a guard that the rule `found` lacks.
    pub(crate) fn stricter_than(&self, found: Option<usize>) -> impl Iterator<Item = usize> {
        self.evasion.stricter_than(found)
    }

    fn find_for(&self, rules: &[Rule], head: &Parts, path: &str) -> Option<usize> {
        let start = &path.as_bytes()[..path.len().min(self.longest_prefix + 1)];
        let ends = (1..start.len()).rev().filter(|at| start[*at] == b'/');
        let prefixes = std::iter::once(path.len()).chain(ends).filter_map(|end| self.prefixes.get(path.get(..end)?));
        let regex = self.regex.iter().filter(|at| fits_path(&rules[**at], path));
        let all = self.exact.get(path).into_iter().flatten().chain(regex).chain(prefixes.flatten()).chain(&self.rest);
        self.nesting.winner(all.copied().filter(|at| miss(&rules[*at], head).is_none()))
    }
}

pub(crate) fn fits_path(rule: &Rule, path: &str) -> bool {
    match (&rule.exact, &rule.regex) {
        (Some(exact), _) => exact.0 == path,
        (_, Some(regex)) => regex.0.is_match(path),
        _ => path.strip_prefix(rule.prefix()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
    }
}

/// The first condition besides the path that a request does not meet.
enum UnmetCondition<'a> {
    Method,
    Header(&'a HeaderName),
    Query(&'a str),
}

fn miss<'a>(rule: &'a Rule, head: &Parts) -> Option<UnmetCondition<'a>> {
    if !rule.method.is_empty() && !rule.method.iter().any(|method| method.0 == head.method) {
        return Some(UnmetCondition::Method);
    }
    let header =
        rule.header.iter().find(|(name, expected)| !field(&head.headers, &name.0).is_some_and(|it| expected.fits(&it)));
    header.map(|(name, _)| UnmetCondition::Header(&name.0)).or_else(|| {
        let query = head.uri.query().filter(|_| !rule.query.is_empty()).unwrap_or_default();
        let found =
            rule.query.iter().find(|(name, expected)| !parameter(query, name).is_some_and(|it| expected.fits(&it)));
        found.map(|(name, _)| UnmetCondition::Query(name))
    })
}

/// The value of a header. Several lines count as one list.
#[must_use]
pub fn field<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<Cow<'a, [u8]>> {
    let lines = headers.get_all(name).into_iter().map(HeaderValue::as_bytes).map(Cow::Borrowed);
    lines.reduce(|all, line| [&*all, b", ", &*line].concat().into())
}

/// The first value of a query parameter, decoded.
fn parameter(query: &str, name: &str) -> Option<Vec<u8>> {
    let decode = |text: &str| decoded(text.replace('+', " ").as_bytes());
    let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(key, _)| decode(key) == name.as_bytes()).map(|(_, value)| decode(value))
}

/// Describes a rule's conditions.
#[must_use]
pub fn describe(rule: &Rule) -> String {
    let path = match (&rule.exact, &rule.regex, rule.prefix()) {
        (Some(exact), ..) => format!("exact {}", exact.0),
        (_, Some(regex), _) => format!("regex {}", regex.source()),
        (.., "") => "any path".to_owned(),
        (.., prefix) => format!("path {prefix}"),
    };
    let methods = rule.method.iter().map(|method| method.0.to_string());
    let headers = rule.header.keys().map(|name| format!("header {}", name.0));
    let parameters = rule.query.keys().map(|name| format!("query {name}"));
    std::iter::once(path).chain(methods).chain(headers).chain(parameters).collect::<Vec<_>>().join(", ")
}

/// Why a rule has not won, and whether it has at least the request's path.
#[must_use]
pub fn why_not(rule: &Rule, winner: Option<&Rule>, head: &Parts) -> (String, bool) {
    if !fits_path(rule, head.uri.path()) {
        return ("the path does not match".to_owned(), false);
    }
    let why = match miss(rule, head) {
        Some(UnmetCondition::Method) => format!("the method is {}", head.method),
        Some(UnmetCondition::Header(name)) => format!("the header {name} is missing or differs"),
        Some(UnmetCondition::Query(name)) => format!("the parameter {name} is missing or differs"),
        None => {
            let better = winner.and_then(|winner| rank(winner).iter().zip(rank(rule)).position(|(a, b)| *a != b));
            better.map_or("it matches, but the winner comes first".to_owned(), |at| {
                format!("it matches, but the winner has {}", CRITERIA[at])
            })
        }
    };
    (why, true)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::normalise::tests::head;

    fn rules(list: Value) -> Vec<Rule> {
        crate::values::read(list).unwrap()
    }

    #[test]
    fn precedence_is_that_of_the_gateway_api() {
        let rules = rules(json!([
            { "path": "/" },
            { "path": "/api/" },
            { "path": "/api", "query": { "v": "a b" } },
            { "path": "/api", "header": { "x-canary": { "regex": "[0-9]" } } },
            { "path": "/api", "method": ["POST"] },
            { "path": "/api/v2" },
            { "regex": "/api/v[0-9]/x.*" },
            { "exact": "/api/v2/x" },
        ]));
        let find = |line, fields: &[_]| {
            RuleIndex::new(&rules, &[], RegexOrder::Ranked).find(&rules, &head(line, fields)).unwrap()
        };
        let canary = [("x-canary", "1")];
        assert_eq!([find("GET /apiary", &[]), find("GET /api", &[]), find("GET /api/?%76=a+b&v=c", &[])], [0, 1, 2]);
        assert_eq!(
            [find("GET /api?v=a+b", &canary), find("POST /api", &canary), find("POST /api/v2/", &canary)],
            [3, 4, 5]
        );
        assert_eq!([find("GET /api/v2/xy", &[]), find("GET /api/v2/x", &[])], [6, 7]);
        let (why, _) = why_not(&rules[3], Some(&rules[4]), &head("POST /api", &canary));
        assert_eq!(why, "it matches, but the winner has a method");
    }

    #[test]
    fn path_that_a_server_could_read_as_another_rules_is_refused() {
        let rules = rules(json!([{}, { "path": "/admin/users" }, { "path": "/a@b" }]));
        let find = |path: &str| {
            RuleIndex::new(&rules, &[], RegexOrder::Ranked).find(&rules, &head(&format!("GET {path}"), &[]))
        };
        for bad in ["/admin%2Fusers", "/admin;x/users", "/admin/users;x", "/%2Fadmin/users", "/admin%5Cusers", "/a%40b"]
        {
            assert_eq!(find(bad), Err(Reason::BadPath), "{bad}");
        }
        assert_eq!([find("/projects/a%2Fb"), find("/admin/users/a%2Fb;c")], [Ok(0), Ok(1)]);
    }

    proptest! {
        #[test]
        fn index_agrees_with_a_search_through_all_rules(
            written in proptest::collection::vec((0..3usize, "(/[ab]{1,2}){0,3}/?", any::<bool>()), 0..8),
            path in "(/[ab]{1,2}){1,4}/?",
        ) {
            let rule = |(kind, path, is_post): &(usize, String, bool)| {
                let method = if *is_post { json!(["POST"]) } else { json!([]) };
                json!({ (["path", "exact", "regex"][*kind]): if path.is_empty() { "/" } else { path }, "method": method })
            };
            let (rules, head) = (rules(written.iter().map(rule).collect()), head(&format!("GET {path}"), &[]));
            let matching = (0..rules.len()).filter(|at| fits_path(&rules[*at], &path) && miss(&rules[*at], &head).is_none());
            prop_assert_eq!(RuleIndex::new(&rules, &[], RegexOrder::Ranked).find(&rules, &head).ok(), matching.min_by_key(|at| Reverse(rank(&rules[*at]))));
        }
    }
}
