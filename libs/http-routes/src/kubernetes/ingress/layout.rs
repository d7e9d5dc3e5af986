//! Puts the rules of one host into the order in which nginx tries its locations, and adds what its snippets ask for.
//!
//! On a host with closed paths every prefix is an expression, so the order decides. Only exact paths win wherever they stand.
//! Where the order cannot express nginx's choice, a path is closed rather than open, and a warning says so.

use std::cmp::Reverse;

use super::path::{IngressPath, PathKind, PathMatching};
use super::settings::IngressSettings;
use super::snippet::{OverrideAction, OverridePrecedence, PathOverlap, PathOverride, Snippet, fixed_value};
use super::verdict::IngressWarning;
use crate::forwarded;
use crate::gateway::{ANY_HOST, RouteRule};
use crate::kubernetes::ObjectKey;
use crate::kubernetes::service::PortRef;
use crate::matching::fits_path;
use crate::nginx::{HeaderEdit, NginxExtras, SourceObjects};
use crate::rewrite::{HeaderChanges, Path, Redirect, Scheme, Template};
use crate::rule::Rule;
use crate::values::AnchoredRegex;

/// One path of a host with its rules.
pub(super) struct LocationBlock<'a> {
    pub(super) ingress: &'a ObjectKey,
    pub(super) path: &'a IngressPath,
    pub(super) settings: &'a IngressSettings,
    /// The name and the match of its rules.
    pub(super) condition: Rule,
    /// `None` if it is refused.
    pub(super) rules: Option<Vec<RouteRule>>,
    pub(super) redirects_to_https: bool,
    pub(super) custom_headers: Vec<HeaderEdit>,
}

/// Everything that decides about the rules of one host.
pub(super) struct HostLayout<'a> {
    /// The longest path first.
    pub(super) blocks: Vec<LocationBlock<'a>>,
    pub(super) matching: PathMatching,
    /// The server snippets of the class and of all its Ingresses.
    pub(super) server: Snippet,
}

impl HostLayout<'_> {
    /// The rules for the clients that use a scheme.
    pub(super) fn rules(&self, scheme: Scheme) -> Vec<RouteRule> {
        let Some(widest) = self.blocks.last() else { return Vec::new() };
        let for_server = |path_override: &PathOverride| {
            let rule = Rule { name: Some("server-snippet".to_owned()), ..path_override.rule() };
            self.rewritten(path_override, widest, scheme)
                .unwrap_or_else(|| vec![self.finish(RouteRule::new(rule), widest, &Snippet::default())])
        };

        let mut rules = Vec::new();
        let mut waiting = in_order(&self.server.path_overrides).into_iter().peekable();
        let mut placed = Vec::new();
        for block in &self.blocks {
            while let Some(path_override) =
                waiting.next_if(|path_override| self.comes_before(path_override, block.path))
            {
                rules.extend(for_server(path_override));
            }

            let finish = |route| self.finish(route, block, &block.settings.location);
            for redirect in self.redirects(block, scheme) {
                if self.foreign_owner(block, &redirect).is_none() {
                    rules.push(finish(RouteRule::new(redirect)));
                }
            }

            for path_override in self.nested_overrides(block) {
                if !placed.contains(&(&block.ingress.namespace, path_override)) {
                    placed.push((&block.ingress.namespace, path_override));
                    let own =
                        || finish(RouteRule::new(Rule { name: block.condition.name.clone(), ..path_override.rule() }));
                    for mut route in self.rewritten(path_override, block, scheme).unwrap_or_else(|| vec![own()]) {
                        route.nginx.get_or_insert_default().is_nested = path_override.is_refusal();
                        rules.push(route);
                    }
                }
            }

            let narrower = self.pattern_with_slash(block);
            for mut route in self.rules_of(block, scheme) {
                route.rule.regex = narrower.clone().or(route.rule.regex);
                rules.push(finish(route));
            }
        }
        rules.extend(waiting.flat_map(for_server));
        rules
    }

    /// The cases in which requests find other rules than in nginx.
    pub(super) fn warnings(&self) -> Vec<(ObjectKey, IngressWarning)> {
        let Some(widest) = self.blocks.last() else { return Vec::new() };
        let unserved_by_server: Vec<_> = self
            .server
            .path_overrides
            .iter()
            .filter_map(|path_override| self.unserved(path_override, widest))
            .collect();

        let mut warnings = Vec::new();
        for (index, block) in self.blocks.iter().enumerate() {
            let mut warn = |warning| warnings.push((block.ingress.clone(), warning));
            let path = &block.path.path;

            if block.path.kind == PathKind::Prefix && self.without_slash(block).is_some() {
                match self.pattern_with_slash(block) {
                    Some(_) => warn(IngressWarning::ClosesMore(path.clone())),
                    None => warn(IngressWarning::NoSlashRedirect(path.clone())),
                }
            }
            for redirect in self.redirects(block, Scheme::Https) {
                if let (Some(target_block), Some(from)) = (self.foreign_owner(block, &redirect), &redirect.exact) {
                    warn(IngressWarning::RedirectTaken { path: from.0.clone(), holder: target_block.clone() });
                }
            }

            let unserved = self
                .nested_overrides(block)
                .into_iter()
                .filter_map(|path_override| self.unserved(path_override, block));
            unserved.chain(unserved_by_server.iter().cloned()).for_each(&mut warn);

            let longer_paths = self.blocks[..index].iter().filter(|longer| longer.has_namespace_of(block));
            let mut of_longer_paths =
                longer_paths.flat_map(|longer| self.nested_overrides(longer)).filter(|it| it.is_refusal());
            let gets_foreign =
                of_longer_paths.any(|path_override| !block.settings.location.path_overrides.contains(path_override));
            let loses_in_nginx = |path_override: &PathOverride| match (path_override.precedence, self.matching) {
                (OverridePrecedence::Prefix { beats_expressions, .. }, PathMatching::Regex) => !beats_expressions,
                // ingress-nginx adds an exact location for each prefix.
                (OverridePrecedence::Regex, PathMatching::Text) => {
                    block.path.kind == PathKind::Prefix && path != "/" && path_override.matches(path)
                }
                _ => false,
            };
            if gets_foreign && !self.is_exact(block.path) || self.server.path_overrides.iter().any(loses_in_nginx) {
                warn(IngressWarning::ClosesMore(path.clone()));
            }
        }
        warnings
    }

    /// The warning for a rewrite whose result no path serves.
    fn unserved(&self, path_override: &PathOverride, block: &LocationBlock<'_>) -> Option<IngressWarning> {
        let OverrideAction::Rewrite { path, .. } = &path_override.action else { return None };
        self.target_block(path_override, block).is_none().then(|| IngressWarning::UnservedRewrite(path.0.clone()))
    }

    fn rules_of(&self, block: &LocationBlock<'_>, scheme: Scheme) -> Vec<RouteRule> {
        let condition = block.condition.clone();
        if scheme == Scheme::Http && block.redirects_to_https {
            let status = Some(block.settings.redirect_status);
            let redirect = Redirect { scheme: Some(Scheme::Https), status, ..Redirect::default() };
            return vec![RouteRule::new(Rule { redirect: Some(redirect.into()), ..condition })];
        }

        match (&block.rules, self.whole_path_override(block)) {
            (None, _) => vec![RouteRule { is_refused: true, ..RouteRule::new(condition) }],
            // Its own rule takes the requests, with the expression whose groups it may need.
            (Some(_), Some(path_override))
                if !path_override.is_refusal() && path_override.precedence != OverridePrecedence::Everything =>
            {
                Vec::new()
            }
            (Some(_), Some(path_override)) => vec![RouteRule::new(path_override.rule().with_match_of(condition))],
            (Some(rules), None) => rules.clone(),
        }
    }

    /// The rules of a path override that rewrites, which are those of the path that serves the result.
    fn rewritten(
        &self,
        path_override: &PathOverride,
        block: &LocationBlock<'_>,
        scheme: Scheme,
    ) -> Option<Vec<RouteRule>> {
        let OverrideAction::Rewrite { path, query, .. } = &path_override.action else { return None };
        let Rule { regex, .. } = path_override.rule();
        let Some(target_block) = self.target_block(path_override, block) else {
            let rule = Rule { name: block.condition.name.clone(), regex, ..Rule::default() };
            return Some(vec![self.finish(
                RouteRule { is_refused: true, ..RouteRule::new(rule) },
                block,
                &Snippet::default(),
            )]);
        };

        let mut rules = match (&target_block.rules, self.whole_path_override(target_block)) {
            (Some(own), Some(whole))
                if whole == path_override && (scheme == Scheme::Https || !target_block.redirects_to_https) =>
            {
                own.clone()
            }
            _ => self.rules_of(target_block, scheme),
        };
        for route in &mut rules {
            route.rule = Rule { regex: regex.clone(), exact: None, path: None, ..route.rule.clone() };
            if !route.backends.is_empty() {
                route.rule.rewrite.get_or_insert_default().path = Some(path.clone());
            }
            *route = self.finish(route.clone(), target_block, &target_block.settings.location);
            route.nginx.get_or_insert_default().query = query.clone();
        }
        Some(rules)
    }

    /// The path whose rules serve a rewritten request. There is none if nginx would take a further step with it.
    fn target_block<'b>(
        &'b self,
        path_override: &PathOverride,
        block: &'b LocationBlock<'b>,
    ) -> Option<&'b LocationBlock<'b>> {
        let OverrideAction::Rewrite { path, stays, .. } = &path_override.action else { return None };
        let is_exact = |other: &&LocationBlock<'_>| self.is_exact(other.path);
        let target_block =
            if *stays { block } else { self.blocks_for(&path.0).find(is_exact).or(self.blocks_for(&path.0).next())? };

        let mut others = self.server.path_overrides.iter().chain(&target_block.settings.location.path_overrides);
        let is_taken = !stays && others.any(|other| other != path_override && other.matches(&path.0));
        let IngressSettings { rewrite_target, rule, .. } = target_block.settings;
        (!is_taken && rewrite_target.is_none() && rule.redirect.is_none()).then_some(target_block)
    }

    fn is_exact(&self, path: &IngressPath) -> bool {
        path.kind == PathKind::Exact && self.matching != PathMatching::Regex
    }

    /// Whether a path override of the server is tried before a path.
    fn comes_before(&self, path_override: &PathOverride, path: &IngressPath) -> bool {
        let OverridePrecedence::Prefix { length, .. } = path_override.precedence else { return true };
        // The location of a `Prefix` ends in a slash.
        let wins_tie = matches!(path.kind, PathKind::Exact | PathKind::Prefix) && !path.path.ends_with('/');
        self.matching == PathMatching::Regex || length >= path.path.len() + usize::from(wins_tie)
    }

    /// The override that takes the place of a path's rules.
    fn whole_path_override<'b>(&'b self, block: &'b LocationBlock<'_>) -> Option<&'b PathOverride> {
        let of_server = in_order(&self.server.path_overrides)
            .into_iter()
            .filter(|path_override| path_override.precedence <= OverridePrecedence::First);
        of_server.chain(in_order(&block.settings.location.path_overrides)).find(|path_override| {
            path_override.precedence == OverridePrecedence::Everything
                || self.is_exact(block.path) && path_override.matches(&block.path.path)
        })
    }

    /// The overrides from a path's own snippets that take a part of its requests.
    fn nested_overrides<'b>(&self, block: &'b LocationBlock<'_>) -> Vec<&'b PathOverride> {
        if block.rules.is_none() {
            return Vec::new();
        }
        let mut path_overrides = in_order(&block.settings.location.path_overrides);
        path_overrides.retain(|path_override| {
            path_override.precedence != OverridePrecedence::Everything
                && !(path_override.is_refusal() && self.is_exact(block.path))
                && path_override.overlap(block.path, &block.condition) == PathOverlap::All
        });
        path_overrides
    }

    /// The expression for a `Prefix` such as `/app/` that must leave `/app` out, because a snippet closes that.
    fn pattern_with_slash(&self, block: &LocationBlock<'_>) -> Option<AnchoredRegex> {
        let short = block.path.path.strip_suffix('/').filter(|short| !short.is_empty())?;
        if block.path.kind != PathKind::Prefix || self.matching != PathMatching::Text {
            return None;
        }

        let closes = |other: &LocationBlock<'_>| {
            if other.path.path == short {
                return other.settings.location.closes(short);
            }
            other.has_namespace_of(block)
                && self.nested_overrides(other).iter().any(|path_override| path_override.matches(short))
        };
        let next = self.blocks_for(short).find(|other| other.path.path != block.path.path);
        if !self.server.closes(short) && !next.is_some_and(closes) {
            return None;
        }
        IngressPath { kind: PathKind::Text, ..block.path.clone() }.condition(self.matching).ok()?.regex
    }

    /// The paths that match a request's, the longest first.
    fn blocks_for(&self, requested: &str) -> impl Iterator<Item = &LocationBlock<'_>> {
        self.blocks.iter().filter(move |block| fits_path(&block.condition, requested))
    }

    /// The redirects that nginx adds for a path. Each has an exact path, which may lie outside it.
    fn redirects(&self, block: &LocationBlock<'_>, scheme: Scheme) -> impl Iterator<Item = Rule> {
        self.slash_redirect(block).into_iter().chain(block.app_root_redirect(scheme))
    }

    /// The Ingress of another namespace whose requests a redirect would take.
    fn foreign_owner(&self, block: &LocationBlock<'_>, redirect: &Rule) -> Option<&ObjectKey> {
        let from = redirect.exact.as_ref().filter(|from| from.0 != block.path.path)?;
        let target_block = self.blocks_for(&from.0).next()?;
        (!target_block.has_namespace_of(block)).then_some(target_block.ingress)
    }

    /// `/app` for the path `/app/`, if nginx redirects it because it has no location of its own.
    fn without_slash<'b>(&self, block: &'b LocationBlock<'_>) -> Option<&'b str> {
        let short = block.path.path.strip_suffix('/').filter(|short| !short.is_empty() && !short.ends_with('/'))?;
        let is_taken = self.blocks.iter().any(|other| other.path.path == short) || self.server.closes(short);
        (self.matching != PathMatching::Regex && !is_taken).then_some(short)
    }

    /// Kubernetes says that a `Prefix` matches without its final slash, so that gets no redirect.
    fn slash_redirect(&self, block: &LocationBlock<'_>) -> Option<Rule> {
        let short = self.without_slash(block).filter(|_| block.rules.is_some())?;
        if self.blocks.iter().any(|other| other.path.kind == PathKind::Prefix && other.path.path == block.path.path) {
            return None;
        }

        let path = Template::try_from(block.path.path.clone()).ok()?;
        Some(Rule {
            name: block.condition.name.clone(),
            exact: Some(short.to_owned().try_into().ok()?),
            redirect: Some(Redirect { path: Some(path), status: Some(301), ..Redirect::default() }.into()),
            ..Rule::default()
        })
    }

    /// Whether another Service would overwrite a path's affinity cookie, if that were for the whole host.
    fn shares_cookie(&self, block: &LocationBlock<'_>) -> bool {
        let name = |it: &LocationBlock<'_>| it.settings.rule.affinity.as_ref().map(|name| name.0.clone());
        let has_same_pods =
            |other: &LocationBlock<'_>| other.has_namespace_of(block) && other.path.service == block.path.service;
        !block.settings.has_cookie_path
            && self.blocks.iter().any(|other| name(other) == name(block) && !has_same_pods(other))
    }

    /// Gives a rule its [`NginxExtras`], and keeps it from proxies that would serve it wrongly.
    fn finish(&self, mut route: RouteRule, block: &LocationBlock<'_>, location: &Snippet) -> RouteRule {
        let mut extras = NginxExtras { origin: block.origin(), ..block.settings.extras.clone() };
        for snippet in [&self.server, location] {
            extras.input_headers.extend_from_slice(&snippet.input_headers);
            extras.response_headers.extend_from_slice(&snippet.response_headers);
        }
        extras.response_headers.extend_from_slice(&block.custom_headers);
        extras.host = location.host.clone().or(extras.host);

        if let Some(cookie) = &mut extras.cookie
            && self.shares_cookie(block)
        {
            let path = block.path.cookie_path(self.matching);
            cookie.text = cookie.text.replacen("Path=/;", &format!("Path={path};"), 1);
        }

        let forwards = !route.backends.is_empty();
        if forwards {
            for edit in &location.request_headers {
                add_request_header(edit, route.rule.request_headers.get_or_insert_default(), &mut extras);
            }
        }

        let remove = [&self.server.hidden_headers[..], &location.hidden_headers].concat();
        let hiding = HeaderChanges { remove, ..HeaderChanges::default() };
        if !hiding.remove.is_empty() {
            for backend in &mut route.backends {
                backend.set_response_headers(&hiding);
            }
        }

        RouteRule { nginx: Some(extras.into()), ..route }
    }
}

impl LocationBlock<'_> {
    fn has_namespace_of(&self, other: &LocationBlock<'_>) -> bool {
        self.ingress.namespace == other.ingress.namespace
    }

    /// The redirect of `/` to `app-root`. On a named host, the Ingress need not have that path.
    fn app_root_redirect(&self, scheme: Scheme) -> Option<Rule> {
        let root = self.settings.app_root.as_ref().filter(|root| root.0 != "/" && self.rules.is_some())?;
        let applies = match self.path.path.as_str() {
            "/" => scheme == Scheme::Https || !self.redirects_to_https,
            _ => self.path.host != ANY_HOST,
        };

        applies.then(|| Rule {
            name: self.condition.name.clone(),
            exact: Some(Path("/".to_owned())),
            redirect: Some(Redirect { path: Some(root.clone()), ..Redirect::default() }.into()),
            ..Rule::default()
        })
    }

    fn origin(&self) -> SourceObjects {
        let port = match &self.path.port {
            PortRef::Name(name) => name.clone(),
            number => number.to_string(),
        };
        let ObjectKey { namespace, name } = self.ingress.clone();
        SourceObjects { namespace, ingress: name, service: self.path.service.clone(), port }
    }
}

/// Expressions keep their written order, as do `return`, `if` and `rewrite`. Prefixes follow with the longest first.
fn in_order(path_overrides: &[PathOverride]) -> Vec<&PathOverride> {
    let mut ordered = Vec::from_iter(path_overrides);
    ordered.sort_by_key(|path_override| match path_override.precedence {
        OverridePrecedence::Prefix { length, .. } => (OverridePrecedence::Regex, Some(Reverse(length))),
        OverridePrecedence::Everything => (OverridePrecedence::Server, None),
        other => (other, None),
    });
    ordered
}

/// The rule itself sets or removes the header, so no client's value passes in a trailer.
fn add_request_header(edit: &HeaderEdit, changes: &mut HeaderChanges, extras: &mut NginxExtras) {
    let name = edit.name.clone();
    changes.set.remove(&name);
    extras.request_headers.retain(|earlier| earlier.name != name);

    if let Some(value) = fixed_value(edit) {
        changes.set.insert(name, value);
        return;
    }
    if !forwarded::is_spoofable(&name.0) {
        changes.remove.push(name);
    }
    extras.request_headers.push(edit.clone());
}
