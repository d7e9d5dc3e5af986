//! The paths of an Ingress, and the requests that each matches.

use super::verdict::IngressRefusal;
use crate::gateway::covering_rule;
use crate::kubernetes::service::PortRef;
use crate::normalise;
use crate::rule::Rule;

/// The paths that certificate authorities ask for over plain HTTP.
pub(super) const CHALLENGES: &str = "/.well-known/acme-challenge";

/// One path of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IngressPath {
    /// The host, written like the name of a site.
    pub(crate) host: String,
    pub(crate) path: String,
    pub(crate) kind: PathKind,
    pub(crate) service: String,
    pub(crate) port: PortRef,
}

/// The `pathType` of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathKind {
    /// The whole path.
    Exact,
    /// Whole segments.
    Prefix,
    /// Any path that begins with the text, which is what `ImplementationSpecific` means to ingress-nginx.
    Text,
    /// The `defaultBackend`.
    Default,
    /// A rule with a host and no paths. It has no backend, and gets the requests that no path takes.
    Host,
}

/// How all paths of one host are matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathMatching {
    /// By their types.
    Plain,
    /// The same, but as expressions in the order of their lengths, because one is of the kind [`PathKind::Text`].
    Text,
    /// As expressions for the start of the path, in any case, whatever their types.
    Regex,
}

impl IngressPath {
    /// A rule that matches its requests, and does nothing with them.
    pub(crate) fn condition(&self, matching: PathMatching) -> Result<Rule, IngressRefusal> {
        if matching == PathMatching::Regex && !self.path.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(IngressRefusal::UnescapedExpression(self.path.clone()));
        }

        // Requests are matched in their normal form.
        let normal = normalise::path(&self.path).unwrap_or_else(|_| self.path.as_str().into());
        let mut rule = Rule::default();
        match (matching, self.kind) {
            (_, PathKind::Default | PathKind::Host) => {}
            (PathMatching::Regex, _) => rule.regex = Some(self.parse(format!("(?i)(?:{}).*", self.path))?),
            (_, PathKind::Exact) => rule.exact = Some(self.parse(self.path.clone())?),
            (PathMatching::Plain, _) => rule.path = Some(self.parse(self.path.clone())?),
            (_, PathKind::Prefix) => {
                let prefix = regex_lite::escape(normal.trim_end_matches('/'));
                rule.regex = Some(self.parse(format!("{prefix}(?:/.*)?"))?);
            }
            (_, PathKind::Text) => rule.regex = Some(self.parse(format!("{}.*", regex_lite::escape(&normal)))?),
        }
        Ok(rule)
    }

    /// A rule that matches at least its requests, even if it is not valid.
    pub(crate) fn widest_condition(&self, matching: PathMatching) -> Rule {
        self.condition(matching).unwrap_or_else(|_| covering_rule(&self.path))
    }

    /// Whether it answers a certificate authority, and so is never redirected to HTTPS.
    pub(crate) fn is_challenge(&self) -> bool {
        self.path.starts_with(CHALLENGES)
    }

    /// Whether it matches a request's path when it is not read as an expression.
    pub(super) fn covers(&self, requested: &str) -> bool {
        match self.kind {
            PathKind::Exact => requested == self.path,
            PathKind::Prefix => {
                let rest = requested.strip_prefix(self.path.trim_end_matches('/'));
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            PathKind::Text | PathKind::Default => requested.starts_with(&self.path),
            PathKind::Host => false,
        }
    }

    /// The narrowest `Path` of a cookie that comes back with its requests.
    pub(super) fn cookie_path(&self, matching: PathMatching) -> &str {
        let start = if matching == PathMatching::Regex { literal_start(&self.path) } else { &self.path };
        let rest = &self.path[start.len()..];
        if !start.starts_with('/') || !start.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';') {
            "/"
        } else if rest.is_empty() || rest.starts_with("(/") {
            start
        } else {
            start.trim_end_matches(|last| last != '/')
        }
    }

    fn parse<T: TryFrom<String, Error = String>>(&self, text: String) -> Result<T, IngressRefusal> {
        T::try_from(text).map_err(|why| IngressRefusal::InvalidPath { path: self.path.clone(), why })
    }
}

/// The start of an expression up to its first special character, which may be a quantifier of the one before it.
fn literal_start(expression: &str) -> &str {
    expression.split(|special| r"\.+*?()|[]{}^$".contains(special)).next().unwrap_or_default()
}
