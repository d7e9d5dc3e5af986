//! The clause that limits a rule to some HTTP requests, and the form in which older hosts get such a rule.
//!
//! ```text
//! http any|METHOD[,METHOD…] [PATH[,PATH…]]
//! ```
//!
//! Older hosts cannot read the clause, and would keep an earlier policy. So a published rule stands in a comment, after a plain rule
//! that refuses its connections.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{FilterAction, FilterRule, RuleOptions, Selector, excerpt};

/// The most methods of a clause, and the most paths.
const MAX_LISTED: usize = 32;
/// The start of the comment that has a published rule.
const RULE_COMMENT_PREFIX: &str = "#requests: ";
/// The option `renew`, and its published form. Release 0.5.0 then enforces the rule without it.
const RENEW: &str = "renew";
const RENEW_AS_COMMENT: &str = "#+renew";
/// The name of the rule that older hosts enforce instead.
const PLACEHOLDER_NAME: &str = "needs-upgrade";
pub(super) const EXPECTED_METHODS: &str = "any, or up to 32 methods in upper case, as in GET,HEAD";
pub(super) const EXPECTED_PATHS: &str =
    "up to 32 paths such as /items,/users/*/name, of letters, digits and -._~:@, where * is one whole segment";

/// The requests that a rule is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RequestMatcher {
    methods: Vec<String>,
    paths: Vec<String>,
}

/// A text is not `METHODS [PATHS]`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("found `{found}`, expected {expected}")]
pub struct RequestMatcherError {
    found: String,
    expected: &'static str,
}

impl RequestMatcher {
    /// All requests with these methods; `None` if the word is no such list.
    pub(super) fn with_methods(word: &str) -> Option<Self> {
        let is_method = |it: &str| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
        // `ANY` would be a method that nobody sends.
        let methods = if word == "any" { Vec::new() } else { parse_list(word, |it| is_method(it) && it != "ANY")? };
        Some(Self { methods, paths: Vec::new() })
    }

    /// Only those of them below these paths; `None` if the word is no such list.
    pub(super) fn with_paths(self, word: &str) -> Option<Self> {
        let is_plain = |it: &str| it.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~:@".contains(&byte));
        let is_segment = |it: &str| it == "*" || is_plain(it) && !matches!(it, "" | "." | "..");
        let is_path = |it: &str| it.starts_with('/') && segments(it).all(is_segment);
        Some(Self { paths: parse_list(word, is_path)?, ..self })
    }

    /// Whether it covers only some methods.
    #[must_use]
    pub fn depends_on_method(&self) -> bool {
        !self.methods.is_empty()
    }

    /// Whether it covers only some paths.
    #[must_use]
    pub fn depends_on_path(&self) -> bool {
        !self.paths.is_empty() && self.paths.iter().all(|path| path != "/")
    }

    /// Whether a rule with this action covers a request whose path is normalised. A rule that refuses ignores the path's case,
    /// because some servers do.
    #[must_use]
    pub fn cover(&self, action: FilterAction, method: &str, path: &str) -> bool {
        let fits = |desired: &str, given: &str| match action {
            _ if desired == "*" => true,
            FilterAction::Allow => desired == given,
            FilterAction::Deny | FilterAction::Reject => desired.eq_ignore_ascii_case(given),
        };
        let is_below = |prefix: &String| {
            let mut given = segments(path);
            segments(prefix).all(|desired| given.next().is_some_and(|given| fits(desired, given)))
        };
        (self.methods.is_empty() || self.methods.iter().any(|it| it == method))
            && (self.paths.is_empty() || self.paths.iter().any(is_below))
    }
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split_terminator('/').skip(1)
}

fn parse_list(word: &str, is_valid: impl Fn(&str) -> bool) -> Option<Vec<String>> {
    let items: Option<Vec<String>> = word.split(',').map(|it| is_valid(it).then(|| it.to_owned())).collect();
    items.filter(|items| items.len() <= MAX_LISTED)
}

impl FromStr for RequestMatcher {
    type Err = RequestMatcherError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let refuse = |found, expected| RequestMatcherError { found: excerpt(found), expected };
        let (methods, paths) = text.trim().split_once(char::is_whitespace).unwrap_or((text.trim(), ""));
        let requests = Self::with_methods(methods).ok_or_else(|| refuse(methods, EXPECTED_METHODS))?;
        match paths.trim_start() {
            "" => Ok(requests),
            paths => requests.with_paths(paths).ok_or_else(|| refuse(paths, EXPECTED_PATHS)),
        }
    }
}

impl fmt::Display for RequestMatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&if self.methods.is_empty() { "any".to_owned() } else { self.methods.join(",") })?;
        if self.paths.is_empty() { Ok(()) } else { write!(f, " {}", self.paths.join(",")) }
    }
}

impl TryFrom<String> for RequestMatcher {
    type Error = RequestMatcherError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<RequestMatcher> for String {
    fn from(requests: RequestMatcher) -> Self {
        requests.to_string()
    }
}

/// One of the rules that cover a connection. The first that covers a request decides it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCheck {
    /// A description of the rule, such as `rule 3`.
    pub by: String,
    /// Its action.
    pub action: FilterAction,
    /// Its requests; all if absent.
    pub requests: Option<RequestMatcher>,
    /// Whether it only reports what it would refuse.
    pub is_audited: bool,
}

/// The plain rule that an older host gets for a rule about requests. One in audit mode refuses nothing there either.
fn placeholder(rule: &FilterRule) -> String {
    let action = match (rule.options.audit, rule.action) {
        (false, _) => FilterAction::Reject,
        (true, FilterAction::Allow) => FilterAction::Allow,
        (true, _) => return String::new(),
    };
    let options = RuleOptions { name: Some(PLACEHOLDER_NAME.to_owned()), ..RuleOptions::default() };
    format!("{} ", FilterRule { action, options, ..rule.clone() })
}

/// The rule that an older host gets for one with a domain or a project. It allows nothing, and refuses at least as much.
fn wider_placeholder(rule: FilterRule) -> String {
    let refuses = if rule.options.http.is_some() { !rule.options.audit } else { rule.action != FilterAction::Allow };
    if !refuses {
        return String::new();
    }

    let is_new = |end: &Selector| end.is_domain_or_project() || matches!(end, Selector::Device(_));
    let [from, to] = [rule.from, rule.to].map(|end| if is_new(&end) { Selector::Any } else { end });
    placeholder(&FilterRule { from, to, options: RuleOptions::default(), ..rule })
}

fn placeholder_for(line: &str) -> Option<String> {
    let rule: FilterRule = line.split('#').next()?.parse().ok()?;
    if rule.names_domain_or_project() {
        return Some(wider_placeholder(rule));
    }
    // An older host cannot read a rule about a device, and needs none: the device's own host enforces it.
    if rule.names_device() {
        return Some(String::new());
    }
    rule.options.http.is_some().then(|| placeholder(&rule))
}

/// Replaces the last word of a rule that has `renew`.
fn with_renewal_as<'a>(line: &'a str, present: &str, desired: &str) -> Cow<'a, str> {
    let has_renewal = |(before, after): &(&str, &str)| {
        let is_last = after.trim_start().is_empty() || after.trim_start().starts_with('#');
        is_last && format!("{before}{RENEW}").parse().is_ok_and(|rule: FilterRule| rule.options.renew)
    };
    let mut splits = line.match_indices(present).map(|(at, _)| (&line[..at], &line[at + present.len()..]));
    splits.find(has_renewal).map_or(line.into(), |(before, after)| format!("{before}{desired}{after}").into())
}

/// A line as it was written, from its published form.
pub(super) fn written_line(line: &str) -> Cow<'_, str> {
    let parts = line
        .split_once(RULE_COMMENT_PREFIX)
        .filter(|(before, rest)| placeholder_for(rest).is_some_and(|it| it == *before));
    with_renewal_as(parts.map_or(line, |(_, written)| written), RENEW_AS_COMMENT, RENEW)
}

/// A policy's text in the form that hosts of every release can read.
#[must_use]
pub fn published_text(text: &str) -> String {
    let publish = |line: &str| {
        let line = with_renewal_as(line, RENEW, RENEW_AS_COMMENT);
        placeholder_for(&line).map_or_else(|| line.to_string(), |it| format!("{it}{RULE_COMMENT_PREFIX}{line}"))
    };
    text.split_inclusive('\n').map(publish).collect()
}

/// A published text as it was written.
#[must_use]
pub fn written_text(text: &str) -> String {
    text.split_inclusive('\n').map(written_line).collect()
}

#[cfg(test)]
mod tests {
    use super::super::PolicySet;
    use super::*;

    #[test]
    fn path_covers_whole_segments_below_it() {
        let requests: RequestMatcher = "GET,HEAD /items/,/users/*/name".parse().unwrap();
        let covers = |action, line: &str| {
            let (method, path) = line.split_once(' ').unwrap();
            requests.cover(action, method, path)
        };
        for line in ["GET /items", "HEAD /items/", "GET /items/7", "GET /users/7/name/first"] {
            assert!(covers(FilterAction::Allow, line), "{line}");
        }
        for line in ["POST /items", "GET /itemsx", "GET /", "GET /users/name", "GET /users/7/mail", "GET /ITEMS"] {
            assert!(!covers(FilterAction::Allow, line), "{line}");
        }
        assert!(covers(FilterAction::Deny, "GET /ITEMS/7"));
        assert!("any /".parse::<RequestMatcher>().unwrap().cover(FilterAction::Allow, "PUT", "/"));
    }

    #[test]
    fn clause_that_could_mislead_is_refused() {
        for text in
            ["", "get", "ANY", "GET,", "GET items", "GET /a*", "GET /a//b", "GET /a/..", "GET /%61", "GET /a /b"]
        {
            assert!(text.parse::<RequestMatcher>().is_err(), "{text}");
        }
        for rule in ["allow udp/53 from any to any http GET", "allow tcp from any to any http GET"] {
            assert_eq!(rule.parse::<FilterRule>(), Err(super::super::RuleError::HttpWithoutPort { position: 7 }));
        }
    }

    #[test]
    fn rule_about_a_device_is_a_comment_to_an_older_host() {
        let text = "allow tcp/22 from device:laptop to any\ndeny tcp/80 from device:laptop to any http POST\n";
        let published = published_text(text);
        assert!(published.lines().all(|line| line.starts_with('#')), "{published}");
        assert_eq!(written_text(&published), text);
        assert_eq!(published.parse::<PolicySet>().unwrap().rules.len(), 2);
    }

    #[test]
    fn older_host_allows_nothing_by_domain_or_project_and_refuses_more() {
        let text = "allow tcp/443 from a=b to domain:a.test\n\
                    allow tcp/80 from project:shop/web to project:shop/api http GET\n\
                    deny udp from a=b to domain:* log\n\
                    deny any from device:laptop to project:shop\n";
        let published = published_text(text);
        assert_eq!((written_text(&published), published.parse::<PolicySet>()), (text.to_owned(), text.parse()));

        let older = Vec::from_iter(published.lines().map(|line| line.split(['#']).next().unwrap()));
        let refusal = |what| format!("reject {what} to any name needs-upgrade ");
        assert_eq!(older, ["", &refusal("tcp/80 from any"), &refusal("udp from a=b"), &refusal("any from any")]);
    }

    #[test]
    fn renewal_is_a_comment_to_release_0_5() {
        let text = "allow tcp/443 from a=b to domain:renew.test name renew  renew # renew\n\
                    allow tcp/443 from a=b to domain:a.test name renew\n\
                    allow tcp/443 from a=b to any #+renew\n";
        let published = published_text(text);
        assert_eq!((written_text(&published), published.parse::<PolicySet>()), (text.to_owned(), text.parse()));
        assert!(published.contains("renew.test name renew  #+renew # renew\n"), "{published}");

        let rules = text.parse::<PolicySet>().unwrap().rules;
        assert_eq!(Vec::from_iter(rules.iter().map(|rule| rule.options.renew)), [true, false, false]);
        for end in ["any renew", "domain:a.test renew log", "domain:a.test renew renew"] {
            assert!(format!("allow tcp from any to {end}").parse::<FilterRule>().is_err(), "{end}");
        }
        assert!("deny tcp from any to domain:a.test renew".parse::<FilterRule>().is_err());
    }

    #[test]
    fn older_host_reads_a_refusal_and_a_newer_one_the_rule() {
        let text = "allow tcp/80 from a=b to any http GET /x name n # why\r\n\
                    deny tcp/81 from any to any http any audit\n\
                    # allow tcp/82 from any to any http GET\n\
                    allow tcp/83 from any to any #requests: allow tcp/1 from any to any http GET";
        let published = published_text(text);
        assert_eq!(written_text(&published), text);
        assert_eq!(published.parse::<PolicySet>(), text.parse());
        let older: Vec<&str> = published.lines().map(|line| line.split('#').next().unwrap().trim()).collect();
        assert_eq!(older, ["reject tcp/80 from a=b to any name needs-upgrade", "", "", "allow tcp/83 from any to any"]);
        let rules = text.parse::<PolicySet>().unwrap().rules;
        assert_eq!(rules[0].to_string(), "allow tcp/80 from a=b to any http GET /x name n");
        assert_eq!((rules.len(), &rules[2].options.http), (3, &None));
    }
}
