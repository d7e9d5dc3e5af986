//! The paths that a snippet closes, redirects or rewrites.

use serde_json::json;

use super::SnippetScope;
use super::error::SnippetError;
use crate::gateway::RouteRule;
use crate::kubernetes::ingress::directives::Directive;
use crate::kubernetes::ingress::path::IngressPath;
use crate::kubernetes::ingress::replacement;
use crate::matching::fits_path;
use crate::nginx::NewQuery;
use crate::normalise;
use crate::respond::FixedResponse;
use crate::rewrite::{Redirect, Template};
use crate::rule::Rule;
use crate::values::AnchoredRegex;

/// Paths whose requests get a fixed response, a redirect or a rewrite instead of their usual route.
#[derive(Debug, Clone)]
pub(crate) struct PathOverride {
    pub(crate) precedence: OverridePrecedence,
    pattern: AnchoredRegex,
    /// The text with which all its paths begin, and whether that is its only path.
    start: (String, bool),
    pub(crate) action: OverrideAction,
    /// The directive as it was parsed, by which equal path overrides are known.
    source: Directive,
}

/// The action for the requests that an override matches.
#[derive(Debug, Clone)]
pub(crate) enum OverrideAction {
    Respond(FixedResponse),
    Redirect(Redirect),
    /// They get another path. They stay with their rules, or else go to those of the new path, which then has no groups.
    Rewrite {
        path: Template,
        query: Option<NewQuery>,
        stays: bool,
    },
}

/// The ways to name paths, in the order in which nginx tries them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OverridePrecedence {
    /// No path at all, which closes the whole block.
    Everything,
    /// A server's `if` or `rewrite`, which come before any location.
    Server,
    /// An exact location, or an `if` that closes a part of a location.
    First,
    /// An expression, which loses only to exact paths.
    Regex,
    /// A prefix, which also loses to longer ones.
    Prefix { length: usize, beats_expressions: bool },
    /// A location's `rewrite`, or its `if` that redirects. They lose to the locations inside it.
    Last,
}

/// The share of a redirect's or rewrite's requests that one path of an Ingress has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathOverlap {
    Nothing,
    /// A rule has one expression, so it cannot match only what two have in common.
    Part,
    All,
}

impl PathOverride {
    pub(super) fn of_location(
        source: &Directive,
        arguments: &[&str],
        body: &[Directive],
    ) -> Result<Self, SnippetError> {
        let (modifier, path) = match *arguments {
            [modifier, path] => (modifier, path),
            [joined] => joined.split_at(joined.len() - joined.trim_start_matches(['=', '~', '*']).len()),
            _ => return Err(SnippetError::Path(arguments.join(" "))),
        };

        let precedence = match modifier {
            "=" => OverridePrecedence::First,
            "~" | "~*" => OverridePrecedence::Regex,
            _ => OverridePrecedence::Prefix { length: path.len(), beats_expressions: modifier == "^~" },
        };
        // Such a location has no backend, and nginx has no files.
        let is_open = body.iter().any(|it| it.name == "allow" && it.arguments == ["all"]);
        let action = match response(body)? {
            Some(action) => action,
            None if is_open => OverrideAction::Respond(FixedResponse::not_found()),
            None => return Err(SnippetError::OpenBlock),
        };
        Self::new(source, precedence, (modifier, path), action)
    }

    pub(super) fn of_condition(
        source: &Directive,
        body: &[Directive],
        scope: SnippetScope,
    ) -> Result<Self, SnippetError> {
        let joined = source.arguments.join(" ");
        let inner = joined.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).unwrap_or_default();
        let paths = match inner.split_whitespace().collect::<Vec<_>>()[..] {
            ["$uri", operator @ ("=" | "~" | "~*"), path] => (operator, path),
            ["$request_uri", operator @ ("=" | "~" | "~*"), path] if names_only_paths(path) => (operator, path),
            _ => return Err(SnippetError::Condition),
        };

        let action = response(body)?.ok_or(SnippetError::OpenBlock)?;
        let precedence = match (scope, &action) {
            (SnippetScope::Server, _) => OverridePrecedence::Server,
            (SnippetScope::Location, OverrideAction::Respond(_)) => OverridePrecedence::First,
            (SnippetScope::Location, _) => OverridePrecedence::Last,
        };
        Self::new(source, precedence, paths, action)
    }

    pub(super) fn of_everything(source: &Directive) -> Result<Self, SnippetError> {
        let action = response(std::slice::from_ref(source))?.ok_or(SnippetError::OpenBlock)?;
        // Its rules take the conditions of each path, which need not be expressions.
        if matches!(&action, OverrideAction::Redirect(Redirect { path: Some(path), .. }) if path.0.contains('$')) {
            return Err(SnippetError::Rewrite);
        }
        Self::new(source, OverridePrecedence::Everything, ("~", ""), action)
    }

    pub(super) fn of_rewrite(
        source: &Directive,
        arguments: &[&str],
        scope: SnippetScope,
    ) -> Result<Self, SnippetError> {
        let (expression, target, flag) = match *arguments {
            [expression, target] => (expression, target, "last"),
            [expression, target, flag] => (expression, target, flag),
            _ => return Err(SnippetError::Rewrite),
        };

        // `$request_uri` has the query, and the question mark keeps nginx from adding it again.
        let url = target.strip_suffix('?').filter(|url| url.ends_with("$request_uri")).unwrap_or(target);
        let action = match flag {
            "permanent" => redirect(301, url),
            "redirect" => redirect(302, url),
            "last" | "break" if replacement::is_url(url) => redirect(302, url),
            "last" | "break" if target.starts_with(['/', '$']) => {
                let stays = flag == "break" && scope == SnippetScope::Location;
                let rewrite = replacement::rewrite(target).filter(|(path, _)| stays || is_literal(path));
                rewrite.map(|(path, query)| OverrideAction::Rewrite { path, query, stays })
            }
            _ => None,
        };
        let precedence =
            if scope == SnippetScope::Server { OverridePrecedence::Server } else { OverridePrecedence::Last };
        Self::new(source, precedence, ("~", expression), action.ok_or(SnippetError::Rewrite)?)
    }

    fn new(
        source: &Directive,
        precedence: OverridePrecedence,
        paths: (&str, &str),
        action: OverrideAction,
    ) -> Result<Self, SnippetError> {
        let (modifier, text) = paths;
        let start = if modifier.starts_with('~') { anchored_start(text) } else { (text.to_owned(), modifier == "=") };
        let path_override =
            Self { precedence, pattern: pattern(modifier, text)?, start, action, source: source.clone() };
        RouteRule::new(path_override.rule()).check().map_err(|_| SnippetError::Rewrite)?;
        Ok(path_override)
    }

    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self.action, OverrideAction::Respond(_))
    }

    /// Whether it is inside a path with this condition. A refusal may reach further, because it then only closes more.
    pub(crate) fn overlap(&self, path: &IngressPath, condition: &Rule) -> PathOverlap {
        let (start, is_whole) = &self.start;
        let has_start = fits_path(condition, start);
        if self.is_refusal() || self.precedence == OverridePrecedence::Everything {
            PathOverlap::All
        } else if *is_whole {
            if has_start { PathOverlap::All } else { PathOverlap::Nothing }
        } else if has_start && fits_path(condition, &format!("{start}~")) {
            PathOverlap::All
        } else if has_start || path.path.starts_with(start) {
            PathOverlap::Part
        } else {
            PathOverlap::Nothing
        }
    }

    pub(crate) fn matches(&self, path: &str) -> bool {
        self.pattern.0.is_match(&normalise::path(path).unwrap_or(path.into()))
    }

    /// A rule that responds with an error is a guard, so matching also refuses other spellings of its paths.
    pub(crate) fn rule(&self) -> Rule {
        let mut rule = Rule { regex: Some(self.pattern.clone()), ..Rule::default() };
        match self.action.clone() {
            OverrideAction::Respond(response) => rule.respond = Some(response.into()),
            OverrideAction::Redirect(redirect) => rule.redirect = Some(redirect.into()),
            OverrideAction::Rewrite { path, .. } => rule.rewrite.get_or_insert_default().path = Some(path),
        }
        rule
    }
}

impl PartialEq for PathOverride {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

/// Whether a new path has no groups and is in its normal form, so that its rules are known beforehand.
fn is_literal(path: &Template) -> bool {
    !path.0.contains('$') && normalise::path(&path.0).is_ok_and(|normal| normal == path.0)
}

/// The text with which all matches of an expression begin, and whether it is the only match. A dot is taken for itself.
fn anchored_start(expression: &str) -> (String, bool) {
    let has_choice =
        expression.contains('|') || [")?", ")*", "){"].iter().any(|optional| expression.contains(optional));
    let plain = expression.strip_prefix('^').unwrap_or_default();
    let plain = if has_choice { plain.to_owned() } else { plain.replace(['(', ')'], "") }.replace("\\.", ".");

    let (start, rest) = plain.split_at(plain.find(|special| r"\+*?()|[{$".contains(special)).unwrap_or(plain.len()));
    let has_outer_choice = expression.split('(').next().is_some_and(|outer| outer.contains('|'))
        || expression.rsplit(')').next().is_some_and(|outer| outer.contains('|'));
    let length = start.len().saturating_sub(usize::from(rest.starts_with(['*', '+', '?', '{'])));
    match start.get(..length) {
        Some(start) if start.starts_with('/') && !has_outer_choice => (start.to_owned(), rest == "$"),
        _ => ("/".to_owned(), false),
    }
}

fn redirect(status: u16, target: &str) -> Option<OverrideAction> {
    let redirect = if replacement::is_url(target) {
        replacement::redirect(target)?
    } else if target.starts_with(['/', '$']) && !target.starts_with("//") {
        let slash = if target.starts_with('/') { "" } else { "/" };
        replacement::redirect(&format!("$scheme://$host{slash}{target}"))?
    } else {
        return None;
    };
    Some(OverrideAction::Redirect(Redirect { status: Some(status), ..redirect }))
}

/// Whether an expression for `$request_uri` is not about the query, which rules would not see.
fn names_only_paths(expression: &str) -> bool {
    let plain = expression.trim_end_matches(".*").replace("\\.", "");
    plain.trim_start_matches('^').starts_with('/')
        && plain.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_^$(|)".contains(&byte))
}

/// nginx matches the decoded path, and rules the escaped one. A text for which that matters is refused.
fn pattern(modifier: &str, text: &str) -> Result<AnchoredRegex, SnippetError> {
    let unsupported = || SnippetError::Path(text.to_owned());
    let is_known_escape = |rest: &str| !rest.starts_with(|c: char| c.is_ascii_alphanumeric() && !"bdw".contains(c));
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && !b"%#\"<>`".contains(&byte));
    if !is_plain || !text.split('\\').skip(1).all(is_known_escape) {
        return Err(unsupported());
    }

    let source = match modifier {
        "~" | "~*" => {
            // A stray parenthesis must not close the group around it.
            AnchoredRegex::try_from(text.to_owned()).map_err(|_| unsupported())?;
            let flags = if modifier == "~*" { "i" } else { "" };
            format!(".*?(?{flags}:{text}).*")
        }
        // A prefix may end inside a segment, as `/.` does.
        _ if !normalise::path(&format!("{text}x")).is_ok_and(|normal| normal.starts_with(text)) => {
            return Err(unsupported());
        }
        "=" => regex_lite::escape(text),
        "" | "^~" => format!("{}.*", regex_lite::escape(text)),
        _ => return Err(unsupported()),
    };
    AnchoredRegex::try_from(source).map_err(|_| unsupported())
}

/// nginx looks at `internal` first, then at the first `return`, and last at `deny`, wherever they stand.
fn response(body: &[Directive]) -> Result<Option<OverrideAction>, SnippetError> {
    let respond = |written: serde_json::Value| written.try_into().ok().map(OverrideAction::Respond);
    let mut internal = None;
    let mut returned = None;
    let mut denied = None;

    for directive in body {
        let unsupported = || SnippetError::Directive(directive.name.clone());
        let arguments: Vec<&str> = directive.arguments.iter().map(String::as_str).collect();
        match (directive.name.as_str(), &arguments[..]) {
            _ if directive.block.is_some() => return Err(unsupported()),
            ("internal", []) => internal = respond(json!(404)),
            ("deny", ["all"]) => denied = respond(json!(403)),
            ("return", arguments) => {
                let action = match (arguments.first().map(|status| status.parse::<u16>()), arguments) {
                    (Some(Ok(status @ (301..=303 | 307 | 308))), [_, target]) => redirect(status, target),
                    (Some(Ok(status @ 400..=499)), [_, text @ ..])
                        if text.len() <= 1 && !text.concat().contains('$') =>
                    {
                        respond(json!({ "status": status, "body": text.concat() }))
                    }
                    (_, [url]) if replacement::is_url(url) => redirect(302, url),
                    _ => None,
                };
                returned.get_or_insert(action.ok_or_else(unsupported)?);
            }
            ("allow", ["all"]) => {}
            ("access_log" | "log_not_found", ["off"]) => {}
            _ => return Err(unsupported()),
        }
    }
    Ok(internal.or(returned).or(denied))
}
