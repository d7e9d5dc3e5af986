//! Judges a request by the policy's rules about requests.
//!
//! A request passes only if every reading that a server may give it would pass. It is changed only where an enforced rule depends on that.

use http::request::Parts;
use http::{HeaderMap, Method};
use overlay_wire::policy::{FilterAction, RequestCheck, RequestMatcher};

use crate::Reason;
use crate::forwarded::remove_alike;
use crate::normalise::{self, CheckedRequest, HostForm, PathForm, other_readings};
use crate::readings;

/// The escapes that servers turn into separators or dot segments, in one round of decoding or in two.
const SEPARATORS: [&str; 5] = ["%2F", "%5C", "%252F", "%255C", "%252E"];
/// The headers from which some servers take the method, and then those from which they take the path.
const OVERRIDES: [&str; 5] =
    ["x-http-method-override", "x-http-method", "x-method-override", "x-original-url", "x-rewrite-url"];
pub(crate) const METHOD_OVERRIDES: &[&str] = OVERRIDES.split_at(3).0;
const PATH_OVERRIDES: &[&str] = OVERRIDES.split_at(3).1;

/// The policy's verdict on a request, from the mildest to the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessVerdict<'a> {
    /// It passes, by this rule if one has decided.
    Allowed(Option<&'a str>),
    /// It passes, but this rule on audit would refuse it.
    Audited(&'a str),
    /// This rule refuses it, for this reason.
    Refused(&'a str, Reason),
}

/// Judges a request as it was sent, and leaves it in the form in which it may be forwarded.
pub fn admit<'a>(
    checks: &'a [RequestCheck],
    head: &mut Parts,
    checked: &mut CheckedRequest,
    paths: PathForm,
) -> AccessVerdict<'a> {
    let on_method = DependentRule::of(checks, RequestMatcher::depends_on_method);
    let on_path = DependentRule::of(checks, RequestMatcher::depends_on_path);
    let on_either = on_method.max(on_path);

    let mut objection = AccessVerdict::Allowed(None);
    if head.method == Method::CONNECT {
        objection = on_either.object(Reason::NoConnect);
    }
    if let Err(reason) = normalise::check_method(&head.method) {
        objection = objection.max(on_method.object(reason));
    }
    if checked.host_form == HostForm::Invalid {
        objection = objection.max(on_path.object(Reason::BadHost));
    }
    if let AccessVerdict::Refused(..) = objection {
        return objection;
    }

    if let DependentRule::Enforced(rule) = on_either
        && let Err(reason) = checked.allow_only_websocket(&head.method)
    {
        return AccessVerdict::Refused(rule, reason);
    }
    remove_overrides(checks, &mut head.headers);
    objection.max(admit_path(checks, head, on_path, paths))
}

/// The strictest rule that depends on some part of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DependentRule<'a> {
    None,
    Audited(&'a str),
    Enforced(&'a str),
}

impl<'a> DependentRule<'a> {
    fn of(checks: &'a [RequestCheck], depends: fn(&RequestMatcher) -> bool) -> Self {
        // No request gets past an enforced rule that covers them all.
        let is_selective = |requests: &RequestMatcher| requests.depends_on_method() || requests.depends_on_path();
        let is_final = |check: &RequestCheck| !check.is_audited && !check.requests.as_ref().is_some_and(is_selective);
        let (selective, rest) = checks.split_at(checks.iter().position(is_final).unwrap_or(checks.len()));

        let refuses_rest =
            rest.first().is_some_and(|check| check.requests.is_some() && check.action != FilterAction::Allow);
        let can_refuse = refuses_rest || selective.iter().any(|check| !check.is_audited);

        let mut strictest = Self::None;
        for check in selective.iter().filter(|check| check.requests.as_ref().is_some_and(depends)) {
            // An `allow` on audit still exempts its requests from the rules that are enforced.
            if !check.is_audited || check.action == FilterAction::Allow && can_refuse {
                return Self::Enforced(&check.by);
            }
            if strictest == Self::None {
                strictest = Self::Audited(&check.by);
            }
        }
        strictest
    }

    /// The verdict on a request in which that part is ambiguous.
    fn object(self, reason: Reason) -> AccessVerdict<'a> {
        match self {
            Self::None => AccessVerdict::Allowed(None),
            Self::Audited(rule) => AccessVerdict::Audited(rule),
            Self::Enforced(rule) => AccessVerdict::Refused(rule, reason),
        }
    }
}

/// Keeps the path unless one of its readings is refused, and otherwise tries its normal form, which has fewer.
fn admit_path<'a>(
    checks: &'a [RequestCheck],
    head: &mut Parts,
    on_path: DependentRule<'a>,
    paths: PathForm,
) -> AccessVerdict<'a> {
    if on_path == DependentRule::None || !head.uri.path().starts_with('/') {
        return first_match(checks, head.method.as_str(), "/");
    }
    if let DependentRule::Enforced(rule) = on_path
        && let Err(reason) = normalise::to_origin_form(&mut head.uri)
    {
        return AccessVerdict::Refused(rule, reason);
    }

    let method = head.method.as_str();
    let path = head.uri.path();
    if normalise::is_normal(path)
        && let allowed @ AccessVerdict::Allowed(_) = judge(checks, head)
    {
        return allowed;
    }

    let readings = match paths {
        PathForm::AsSent => readings::of(path),
        PathForm::Normalised => None,
    };
    let as_sent = readings.iter().flatten().map(|reading| first_match(checks, method, reading)).max();
    let as_sent = as_sent.unwrap_or_else(|| on_path.object(Reason::BadPath).max(first_match(checks, method, path)));

    let normal = normalise::target(&head.uri);
    match (as_sent, normal) {
        (AccessVerdict::Refused(..), Ok(normal)) if matches!(on_path, DependentRule::Enforced(_)) => {
            head.uri = normal;
            judge(checks, head)
        }
        (AccessVerdict::Refused(rule, _), Err(reason)) if matches!(on_path, DependentRule::Enforced(_)) => {
            AccessVerdict::Refused(rule, reason)
        }
        // Enforcing the rule would not refuse a request whose normal form passes.
        (AccessVerdict::Audited(_), Ok(normal)) => as_sent.min(judge_path(checks, method, normal.path())),
        _ => as_sent,
    }
}

/// Judges a normalised request by the checks of its connection.
#[must_use]
pub fn judge<'a>(checks: &'a [RequestCheck], head: &Parts) -> AccessVerdict<'a> {
    judge_path(checks, head.method.as_str(), head.uri.path())
}

fn judge_path<'a>(checks: &'a [RequestCheck], method: &str, path: &str) -> AccessVerdict<'a> {
    let has_separator = path.contains('%') && SEPARATORS.iter().any(|it| path.to_ascii_uppercase().contains(it));
    let Some(readings) = other_readings(path).ok().filter(|_| !has_separator) else {
        let strictest = checks.iter().filter(|it| it.requests.is_some()).min_by_key(|it| it.is_audited);
        return match strictest {
            None => AccessVerdict::Allowed(None),
            Some(check) if check.is_audited => AccessVerdict::Audited(&check.by).max(first_match(checks, method, path)),
            Some(check) => AccessVerdict::Refused(&check.by, Reason::BadPath),
        };
    };
    readings
        .iter()
        .map(|path| first_match(checks, method, path))
        .fold(first_match(checks, method, path), AccessVerdict::max)
}

fn first_match<'a>(checks: &'a [RequestCheck], method: &str, path: &str) -> AccessVerdict<'a> {
    // A rule that allows other requests, an enforced one if possible, and a refusal on audit.
    let (mut passed_over, mut audited): (Option<&RequestCheck>, _) = (None, None);
    for check in checks {
        let is_covered = check.requests.as_ref().is_none_or(|it| it.cover(check.action, method, path));
        match (is_covered, check.action == FilterAction::Allow) {
            (false, true) if passed_over.is_none_or(|it| it.is_audited) => passed_over = Some(check),
            (false, _) => {}
            (true, true) => return audited.unwrap_or(AccessVerdict::Allowed(Some(&check.by))),
            (true, false) if check.is_audited => audited = audited.or(Some(AccessVerdict::Audited(&check.by))),
            // The connection was let in by rules on audit alone, and those let every request in.
            (true, false) if check.requests.is_none() && passed_over.is_some_and(|it| it.is_audited) => {
                return audited.unwrap_or(AccessVerdict::Audited(&check.by));
            }
            (true, false) => return AccessVerdict::Refused(&check.by, Reason::RequestDenied),
        }
    }
    audited.unwrap_or(AccessVerdict::Allowed(None))
}

/// Removes the headers by which a request could become another one after it was judged, as far as an enforced rule depends on them.
pub(crate) fn remove_overrides(checks: &[RequestCheck], headers: &mut HeaderMap) {
    let names = overrides(checks);
    if !names.is_empty() {
        remove_alike(headers, names);
    }
}

/// The names of the headers that `remove_overrides` removes.
#[must_use]
pub fn overrides(checks: &[RequestCheck]) -> &'static [&'static str] {
    let on_method = DependentRule::of(checks, RequestMatcher::depends_on_method);
    let on_path = DependentRule::of(checks, RequestMatcher::depends_on_path);
    match (on_method, on_path) {
        (DependentRule::Enforced(_), DependentRule::Enforced(_)) => &OVERRIDES,
        (DependentRule::Enforced(_), _) => METHOD_OVERRIDES,
        (_, DependentRule::Enforced(_)) => PATH_OVERRIDES,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::normalise::{self, tests::head};

    /// Checks from text such as `allow GET /items` or `audit deny`.
    fn checks(lines: &[&str]) -> Vec<RequestCheck> {
        let check = |line: &&str| {
            let rest = line.trim_start_matches("audit ");
            let (action, requests) = rest.split_once(' ').map_or((rest, None), |(it, rest)| (it, Some(rest)));
            let action = if action == "allow" { FilterAction::Allow } else { FilterAction::Deny };
            let requests = requests.map(|it| it.parse().unwrap());
            RequestCheck { by: (*line).to_owned(), action, requests, is_audited: rest != *line }
        };
        lines.iter().map(check).collect()
    }

    fn verdict(lines: &[&str], request: &str) -> &'static str {
        let mut head = head(request, &[("host", "a")]);
        match normalise::framing(&mut head) {
            Ok(mut checked) => admit(&checks(lines), &mut head, &mut checked, PathForm::AsSent).to_word(),
            Err(reason) => reason.name(),
        }
    }

    impl AccessVerdict<'_> {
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
        for path in ["/items/..%2Fadmin", "/items%2fb", "/items%5c", "/items/..;/admin", "/items/%252e%252e/admin"] {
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
        assert_eq!(verdict(&["audit allow GET /items", "deny"], "GET /items/..%2F"), "audited");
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
        remove_overrides(&checks(&["allow POST /a"]), &mut head.headers);
        assert_eq!(head.headers.keys().collect::<Vec<_>>(), ["x-forwarded-for"]);
    }

    #[test]
    fn odd_request_is_refused_only_by_a_rule_that_depends_on_it() {
        for (rules, request, expected) in [
            (&["allow GET /items", "deny"][..], "GET /items/a%2fb//%0D", "allowed"),
            (&["allow GET /items", "deny"], "OPTIONS *", "request_denied"),
            (&["allow any", "deny any /admin"], "CONNECT a:1", "allowed"),
            (&["deny any /admin", "allow"], "CONNECT /_goRPC_", "no_connect"),
            (&["audit deny any /admin", "allow"], "CONNECT a:1", "audited"),
            (&["audit deny any /admin", "allow"], "GET /admin/../a", "allowed"),
            (&["deny any /admin", "allow"], "purge /", "allowed"),
            (&["audit deny any /admin", "deny POST"], "GET /../%", "audited"),
            (&["audit deny any /admin", "deny POST"], "POST /../%", "request_denied"),
            (&["audit allow any /a", "deny any"], "GET /a/../../b", "request_denied"),
        ] {
            assert_eq!(verdict(rules, request), expected, "{rules:?} {request}");
        }
    }
}
