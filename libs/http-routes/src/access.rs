//! Judges a request by the policy's rules about requests.
//!
//! The request is normalised, and is forwarded as it was judged. It passes only if it would in every way that servers read its path.

use http::HeaderMap;
use http::request::Parts;
use overlay_wire::policy::{Action, RequestCheck};

use crate::Reason;
use crate::forwarded::remove_alike;
use crate::normalise::other_readings;

/// The escapes that servers turn into separators or dot segments, in one round of decoding or in two.
const SEPARATORS: [&str; 5] = ["%2F", "%5C", "%252F", "%255C", "%252E"];
/// The headers from which some servers take the method.
pub(crate) const METHOD_OVERRIDES: [&str; 3] = ["x-http-method-override", "x-http-method", "x-method-override"];
/// The headers from which some take the path.
const PATH_OVERRIDES: [&str; 2] = ["x-original-url", "x-rewrite-url"];

/// The policy's verdict on a request, from the mildest to the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access<'a> {
    /// It passes, by this rule if one has decided.
    Allowed(Option<&'a str>),
    /// It passes, but this rule on audit would refuse it.
    Audited(&'a str),
    /// This rule refuses it, for this reason.
    Refused(&'a str, Reason),
}

/// Judges a normalised request by the checks of its connection.
#[must_use]
pub fn judge<'a>(checks: &'a [RequestCheck], head: &Parts) -> Access<'a> {
    let (method, path) = (head.method.as_str(), head.uri.path());
    let has_separator = path.contains('%') && SEPARATORS.iter().any(|it| path.to_ascii_uppercase().contains(it));
    let Some(readings) = other_readings(path).ok().filter(|_| !has_separator) else {
        let strictest = checks.iter().filter(|it| it.requests.is_some()).min_by_key(|it| it.is_audited);
        return match strictest {
            None => Access::Allowed(None),
            Some(check) if check.is_audited => Access::Audited(&check.by).max(first_match(checks, method, path)),
            Some(check) => Access::Refused(&check.by, Reason::BadPath),
        };
    };
    readings.iter().map(|path| first_match(checks, method, path)).fold(first_match(checks, method, path), Access::max)
}

fn first_match<'a>(checks: &'a [RequestCheck], method: &str, path: &str) -> Access<'a> {
    // A rule that allows other requests, an enforced one if possible, and a refusal on audit.
    let (mut passed_over, mut audited): (Option<&RequestCheck>, _) = (None, None);
    for check in checks {
        let is_covered = check.requests.as_ref().is_none_or(|it| it.cover(check.action, method, path));
        match (is_covered, check.action == Action::Allow) {
            (false, true) if passed_over.is_none_or(|it| it.is_audited) => passed_over = Some(check),
            (false, _) => {}
            (true, true) => return audited.unwrap_or(Access::Allowed(Some(&check.by))),
            (true, false) if check.is_audited => audited = audited.or(Some(Access::Audited(&check.by))),
            // The connection was let in by rules on audit alone, and those let every request in.
            (true, false) if check.requests.is_none() && passed_over.is_some_and(|it| it.is_audited) => {
                return audited.unwrap_or(Access::Audited(&check.by));
            }
            (true, false) => return Access::Refused(&check.by, Reason::RequestDenied),
        }
    }
    audited.unwrap_or(Access::Allowed(None))
}

/// Removes the headers by which a request could become another one after it was judged, unless all rules are on audit.
pub fn remove_overrides(checks: &[RequestCheck], headers: &mut HeaderMap) {
    if checks.iter().any(|it| it.requests.is_some() && !it.is_audited) {
        remove_alike(headers, &METHOD_OVERRIDES);
        remove_alike(headers, &PATH_OVERRIDES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::normalise::{self, tests::head};

    /// Checks from words such as `allow GET /items` or `audit deny`.
    fn checks(lines: &[&str]) -> Vec<RequestCheck> {
        let check = |line: &&str| {
            let rest = line.trim_start_matches("audit ");
            let (action, requests) = rest.split_once(' ').map_or((rest, None), |(it, rest)| (it, Some(rest)));
            let action = if action == "allow" { Action::Allow } else { Action::Deny };
            let requests = requests.map(|it| it.parse().unwrap());
            RequestCheck { by: (*line).to_owned(), action, requests, is_audited: rest != *line }
        };
        lines.iter().map(check).collect()
    }

    fn verdict(lines: &[&str], request: &str) -> &'static str {
        let mut head = head(request, &[("host", "a")]);
        match normalise::request(&mut head).map(|_| judge(&checks(lines), &head).to_word()) {
            Ok(word) => word,
            Err(reason) => reason.name(),
        }
    }

    impl Access<'_> {
        fn to_word(self) -> &'static str {
            match self {
                Self::Allowed(_) => "allowed",
                Self::Audited(_) => "audited",
                Self::Refused(_, reason) => reason.name(),
            }
        }
    }

    #[test]
    fn no_spelling_of_a_path_gets_around_a_rule() {
        let spellings =
            ["/admin", "//admin", "/x/../admin", "/%61dmin", "/ADMIN", "/admin;x", "/admin%3Bx", "/admin/#x"];
        for path in spellings {
            assert_eq!(verdict(&["deny any /admin", "allow"], &format!("GET {path}")), "request_denied", "{path}");
        }
        for path in ["/items/..%2Fadmin", "/items/a%2fb", "/items/%5c", "/items/..;/admin", "/items/%252e%252e/admin"] {
            assert_eq!(verdict(&["allow GET /items", "deny"], &format!("GET {path}")), "bad_path", "{path}");
        }
        assert_eq!(verdict(&["allow GET /items", "deny"], "GET /items/%2e%2e/admin"), "request_denied");
        assert_eq!(verdict(&["deny DELETE", "allow"], "delete /"), "bad_method");
        assert_eq!(verdict(&["allow GET /items", "deny"], "GET /items/a%20b?x=%2F"), "allowed");
    }

    #[test]
    fn audit_reports_what_enforcing_would_refuse_and_loosens_no_other_rule() {
        assert_eq!(verdict(&["audit allow GET /items", "deny"], "GET /items"), "allowed");
        assert_eq!(verdict(&["audit allow GET /items", "deny"], "POST /items"), "audited");
        assert_eq!(verdict(&["audit allow GET /items", "deny"], "GET /items/%2F"), "audited");
        assert_eq!(verdict(&["audit deny POST", "allow"], "POST /"), "audited");
        for enforced in [["audit allow GET", "allow PUT", "deny"], ["allow PUT", "audit allow GET", "deny"]] {
            assert_eq!(verdict(&enforced, "POST /"), "request_denied");
        }
        assert_eq!(verdict(&["audit allow GET", "deny POST", "deny"], "POST /"), "request_denied");
        assert_eq!(verdict(&["audit deny POST", "allow GET", "deny"], "POST /"), "request_denied");
    }

    #[test]
    fn headers_that_override_method_or_path_are_removed_with_their_look_alikes() {
        let fields = [("x_http_method_override", "DELETE"), ("x-original-url", "/admin"), ("x-forwarded-for", "a")];
        let mut head = head("POST /", &fields);
        remove_overrides(&checks(&["audit allow POST"]), &mut head.headers);
        assert_eq!(head.headers.len(), 3);
        remove_overrides(&checks(&["allow POST"]), &mut head.headers);
        assert_eq!(head.headers.keys().collect::<Vec<_>>(), ["x-forwarded-for"]);
    }
}
