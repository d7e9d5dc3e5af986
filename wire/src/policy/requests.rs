//! The clause that limits a rule to some HTTP requests.
//!
//! ```text
//! http any|METHOD[,METHOD…] [PATH[,PATH…]]
//! ```

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{FilterAction, excerpt};

/// The most methods of a clause, and the most paths.
const MAX_LISTED: usize = 32;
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

#[cfg(test)]
mod tests {
    use super::super::FilterRule;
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
    fn only_an_allowed_domain_can_be_renewed() {
        assert!("allow tcp from any to domain:a.test renew".parse::<FilterRule>().unwrap().options.renew);
        for end in ["any renew", "domain:a.test renew log", "domain:a.test renew renew"] {
            assert!(format!("allow tcp from any to {end}").parse::<FilterRule>().is_err(), "{end}");
        }
        assert!("deny tcp from any to domain:a.test renew".parse::<FilterRule>().is_err());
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
}
