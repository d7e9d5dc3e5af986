//! The paths that all Ingresses have for one host, as its sites for HTTP and HTTPS. The quirks are those of ingress-nginx.

mod backends;
mod logins;

use std::cmp::Reverse;
use std::sync::Arc;

use self::logins::HostCertRequirement;
use super::cluster::ClusterLookup;
use super::layout::{HostLayout, LocationBlock};
use super::parsed::ParsedIngress;
use super::path::{IngressPath, PathKind, PathMatching};
use super::settings::{CanaryDestination, IngressSettings};
use super::snippet::{Snippet, header_line};
use super::spec::IngressObject;
use super::verdict::{IngressRefusal, IngressWarning};
use crate::gateway::{ANY_HOST, RouteBackend, RouteRule, SiteRules};
use crate::kubernetes::{ObjectKey, PlannedPools};
use crate::matching::RegexOrder;
use crate::nginx::HeaderEdit;
use crate::respond::FixedResponse;
use crate::rewrite::Scheme;
use crate::rule::Rule;

const CANARY_ANNOTATION: &str = "nginx.ingress.kubernetes.io/canary";

/// Everything that the Ingresses say about one host.
#[derive(Default)]
pub(super) struct IngressHost<'a> {
    /// Its paths, those of the oldest Ingress first.
    pub(super) locations: Vec<IngressLocation<'a>>,
    pub(super) has_certificate: bool,
}

/// One path with its Ingress.
pub(super) struct IngressLocation<'a> {
    pub(super) object: IngressObject<'a>,
    pub(super) ingress: &'a ParsedIngress,
    pub(super) path: &'a IngressPath,
}

/// The sites of one host, and the remarks on its Ingresses.
#[derive(Debug)]
pub(super) struct HostSites {
    pub(super) http: Arc<SiteRules>,
    pub(super) https: Arc<SiteRules>,
    pub(super) passthrough: Option<Arc<SiteRules>>,
    pub(super) pools: PlannedPools,
    pub(super) refusals: Vec<(ObjectKey, IngressRefusal)>,
    pub(super) warnings: Vec<(ObjectKey, IngressWarning)>,
}

/// A site in which the first matching expression wins.
pub(super) fn site(rules: Vec<RouteRule>) -> Arc<SiteRules> {
    Arc::new(SiteRules::new(RegexOrder::Written, vec![rules.into()]))
}

impl IngressHost<'_> {
    pub(super) fn build(&self, cluster: &mut dyn ClusterLookup) -> HostSites {
        let matchings = self.locations.iter().map(|location| location.ingress.matching(location.path));
        let matching = matchings.max().unwrap_or(PathMatching::Plain);
        let mut builder = HostBuilder {
            cluster,
            locations: &self.locations,
            matching,
            server: self.server_snippet(),
            cert_requirement: None,
            tls_source: None,
            pools: PlannedPools::new(),
            refusals: Vec::new(),
            warnings: Vec::new(),
        };
        builder.cert_requirement = builder.host_requirement();
        builder.tls_source = builder.tls_source();
        builder.warn_of_idle_rewrites();

        let mut blocks = Vec::new();
        let mut passthrough = None;
        for main in builder.main_locations() {
            let settings = &main.ingress.settings;
            let condition = Rule { name: Some(main.rule_name()), ..main.path.widest_condition(matching) };
            let rules = builder.rules(main);

            if passthrough.is_none()
                && builder.cert_requirement.is_none()
                && main.has_backend()
                && main.settings().is_some_and(|settings| settings.is_passthrough)
            {
                let refused = || RouteRule { is_refused: true, ..RouteRule::new(condition.clone()) };
                passthrough = Some(passthrough_site(rules.iter().flatten().last().cloned().unwrap_or_else(refused)));
            }
            let redirects_to_https = self.redirects_to_https(main);
            if !redirects_to_https && rules.is_some() {
                builder.warn_of_plain_http(main);
            }
            blocks.push(LocationBlock {
                ingress: main.object.key,
                path: main.path,
                settings,
                condition,
                rules,
                redirects_to_https,
                custom_headers: builder.custom_headers(main),
            });
        }

        let layout = builder.layout(blocks);
        let HostBuilder { cert_requirement, pools, refusals, warnings, .. } = builder;
        let clients = cert_requirement.and_then(|cert_requirement| cert_requirement.clients);
        let [http, https] = [Scheme::Http, Scheme::Https].map(|scheme| {
            let rules = SiteRules::new(RegexOrder::Written, vec![layout.rules(scheme).into()]);
            Arc::new(rules.with_clients(clients.clone()))
        });
        HostSites { http, https, passthrough, pools, refusals, warnings }
    }

    /// Merges the server snippets. All of them apply, because each may protect.
    fn server_snippet(&self) -> Result<Snippet, IngressRefusal> {
        let mut server = Snippet::default();
        for IngressLocation { ingress, path, .. } in &self.locations {
            if ingress.settings.server_snippet.is_some() && path.host == ANY_HOST {
                continue;
            }
            if let Err(why) = server.merge(&ingress.settings.server) {
                let annotation = "server-snippet".to_owned();
                return Err(IngressRefusal::UntranslatableSnippet { annotation, why: why.to_string() });
            }
        }
        Ok(server)
    }

    fn redirects_to_https(&self, location: &IngressLocation<'_>) -> bool {
        let Some(settings) = location.settings() else { return false };
        if location.path.is_challenge()
            || settings.plain_paths.iter().any(|start| location.path.path.starts_with(start))
        {
            return false;
        }
        settings.redirects_always || settings.is_passthrough || settings.redirects_with_tls && self.has_certificate
    }
}

/// A site with those parts of a rule that work without decrypting.
fn passthrough_site(mut route: RouteRule) -> Arc<SiteRules> {
    let Rule { name, sources, deny_sources, .. } = route.rule;
    route.rule = Rule { name, sources, deny_sources, ..Rule::default() };
    route.limit_owners.clear();
    for backend in &mut route.backends {
        backend.tls = None;
    }
    site(vec![route])
}

impl IngressLocation<'_> {
    fn settings(&self) -> Option<&IngressSettings> {
        self.ingress.accepted()
    }

    pub(super) fn has_backend(&self) -> bool {
        self.path.kind != PathKind::Host
    }

    fn rule_name(&self) -> String {
        format!("Ingress {} path {}", self.object.key, self.path.path)
    }

    /// Whether it is a canary, even a refused one.
    pub(super) fn is_canary(&self) -> bool {
        self.object.annotations.get(CANARY_ANNOTATION).is_some_and(|value| value == "true")
            || self.settings().is_some_and(|settings| settings.canary.is_some())
    }

    pub(super) fn has_path_of(&self, other: &IngressLocation<'_>) -> bool {
        self.path.path == other.path.path && self.path.kind == other.path.kind
    }

    /// A Secret that an annotation names. It must be in the Ingress's own namespace.
    fn secret(&self, reference: &str) -> Result<ObjectKey, IngressRefusal> {
        let own_namespace = self.object.key.namespace.as_str();
        let (namespace, name) = reference.split_once('/').unwrap_or((own_namespace, reference));
        if namespace != own_namespace {
            return Err(IngressRefusal::ForeignSecret(reference.to_owned()));
        }
        Ok(ObjectKey::new(namespace, name))
    }
}

struct HostBuilder<'a> {
    cluster: &'a mut dyn ClusterLookup,
    locations: &'a [IngressLocation<'a>],
    matching: PathMatching,
    /// The server snippets. An error closes the host.
    server: Result<Snippet, IngressRefusal>,
    cert_requirement: Option<HostCertRequirement>,
    /// The location whose TLS settings the others inherit.
    tls_source: Option<&'a IngressLocation<'a>>,
    pools: PlannedPools,
    refusals: Vec<(ObjectKey, IngressRefusal)>,
    warnings: Vec<(ObjectKey, IngressWarning)>,
}

impl<'a> HostBuilder<'a> {
    fn warn(&mut self, location: &IngressLocation<'_>, warning: IngressWarning) {
        self.warnings.push((location.object.key.clone(), warning));
    }

    /// Returns the value, or refuses the location's Ingress.
    fn accept<T>(&mut self, location: &IngressLocation<'_>, result: Result<T, IngressRefusal>) -> Option<T> {
        result.map_err(|refusal| self.refusals.push((location.object.key.clone(), refusal))).ok()
    }

    /// ingress-nginx ignores a `rewrite-target` that equals its path. Here it still makes the host's paths expressions, because they
    /// then cover more, and a protected one must not shrink with an upgrade.
    fn warn_of_idle_rewrites(&mut self) {
        let needs_regex = |location: &IngressLocation<'_>| {
            let settings = &location.ingress.settings;
            let is_idle = settings.rewrite_target.as_ref().is_some_and(|target| target.0 == location.path.path);
            settings.has_use_regex || settings.uses_regex && !is_idle
        };
        if self.matching != PathMatching::Regex || self.locations.iter().any(needs_regex) {
            return;
        }

        for location in self.locations.iter().filter(|it| it.path.path != "/" || it.path.kind == PathKind::Exact) {
            let consequence =
                "on its host changes no path, but here makes all paths match as case-insensitive prefixes";
            self.warn(location, IngressWarning::Differs { name: "rewrite-target".to_owned(), consequence });
        }
    }

    /// For each path, the oldest location that is not a canary. They come in the order in which nginx tries them.
    fn main_locations(&mut self) -> Vec<&'a IngressLocation<'a>> {
        let candidates = self.locations.iter().filter(|location| !location.is_canary());
        // Only the oldest Ingress sets the default backend. If it has one, the others lose it like any other path.
        let oldest = candidates.clone().min_by_key(|location| location.object.order_in_nginx());
        let oldest_without_default = oldest.filter(|oldest| !oldest.object.spec.has_default_backend());

        let mut mains: Vec<&IngressLocation<'_>> = Vec::new();
        for location in candidates {
            if location.path.kind == PathKind::Default
                && location.path.host != ANY_HOST
                && let Some(oldest) = oldest_without_default
            {
                let holder = oldest.object.key.clone();
                self.warn(location, IngressWarning::DefaultTaken { host: location.path.host.clone(), holder });
                continue;
            }

            match mains.iter().find(|main| main.has_path_of(location)) {
                None => mains.push(location),
                Some(main) if main.object.key == location.object.key || !location.has_backend() => {}
                Some(main) => {
                    let holder = main.object.key.clone();
                    let path = location.path.path.clone();
                    if location.object.order_in_nginx() < main.object.order_in_nginx() {
                        self.warn(
                            main,
                            IngressWarning::PathTied { path: path.clone(), rival: location.object.key.clone() },
                        );
                    }
                    self.warn(location, IngressWarning::PathTaken { path, holder });
                }
            }
        }

        for canary in self.locations.iter().filter(|location| location.is_canary()) {
            if !mains.iter().any(|main| main.has_path_of(canary)) {
                self.warn(canary, IngressWarning::LoneCanary(canary.path.path.clone()));
            }
        }

        if mains.iter().any(|main| main.path.path == "/" && main.path.kind != PathKind::Exact && main.has_backend()) {
            mains.retain(|main| main.has_backend());
        }
        mains.sort_by_key(|main| (main.path.kind >= PathKind::Default, Reverse(main.path.path.len()), main.path.kind));
        mains
    }

    /// Joins the paths with the server snippets.
    fn layout(&mut self, blocks: Vec<LocationBlock<'a>>) -> HostLayout<'a> {
        let mut oldest = None;
        for location in self.locations.iter().filter(|location| location.path.host != ANY_HOST) {
            if let Some(text) = &location.ingress.settings.server_snippet
                && *oldest.get_or_insert(text) != text
            {
                let consequence = "applies, whereas ingress-nginx uses only that of the host's oldest Ingress";
                self.warn(location, IngressWarning::Differs { name: "server-snippet".to_owned(), consequence });
            }
        }

        let server = self.server.clone().unwrap_or_default();
        let layout = HostLayout { blocks, matching: self.matching, server };
        self.warnings.extend(layout.warnings());
        layout
    }

    /// The headers in the ConfigMap of `custom-headers`. Their values are plain text.
    fn custom_headers(&mut self, main: &IngressLocation<'_>) -> Vec<HeaderEdit> {
        let Some(reference) = &main.ingress.settings.custom_headers else { return Vec::new() };

        let edit = |(name, value): &(String, String)| {
            header_line(&format!("{name}:{value}")).ok().filter(|_| !value.contains('$'))
        };
        let headers = main.secret(reference).ok().and_then(|key| self.cluster.header_map(&key).ok());
        if let Some(edits) = headers.and_then(|headers| headers.iter().map(edit).collect()) {
            return edits;
        }

        let consequence = "needs a ConfigMap of its own namespace with up to 2 KiB of headers without $, \
                           so responses lack them; list them in response-headers";
        self.warn(main, IngressWarning::Differs { name: "custom-headers".to_owned(), consequence });
        Vec::new()
    }

    /// The rules of one path, the most specific first; `None` if it is refused. Every look-up is made anyway, to report all faults.
    fn rules(&mut self, main: &IngressLocation<'_>) -> Option<Vec<RouteRule>> {
        let route = self.rule_without_backends(main);
        let main_backend = main.has_backend().then(|| self.backend(main, main)).transpose();
        let main_backend = self.accept(main, main_backend)?;
        let mut route = route.filter(|_| !main.ingress.verdict.is_refused())?;
        if let Err(refusal) = &self.server
            && !main.path.is_challenge()
        {
            return self.accept(main, Err(refusal.clone()));
        }

        let Some(main_backend) = main_backend else {
            // Nothing is behind it, so no login is asked for.
            let Rule { redirect, sources, deny_sources, .. } = route.rule.clone();
            let respond = redirect.is_none().then(|| FixedResponse::not_found().into());
            let rule = Rule { redirect, respond, sources, deny_sources, ..Rule::default() };
            let route = RouteRule::new(rule.with_match_of(route.rule));
            self.accept(main, route.check().map_err(IngressRefusal::InvalidRule))?;
            return Some(vec![route]);
        };

        let mut rules = Vec::new();
        let mut same_path = self.locations.iter().filter(|location| location.has_path_of(main));
        match same_path.find_map(|location| Some((location, location.settings()?.canary.as_ref()?))) {
            None => route.backends = vec![main_backend],
            Some((location, canary)) => {
                let canary_backend = self.backend(location, main);
                let canary_backend = self.accept(main, canary_backend)?;
                for condition in &canary.matches {
                    let mut specific = route.clone();
                    specific.rule.header.insert(condition.header.clone(), condition.value.clone());
                    specific.backends = match condition.destination {
                        // The main Service stands in while the canary has no pod.
                        CanaryDestination::Canary => {
                            vec![RouteBackend { weight: 0, ..main_backend.clone() }, canary_backend.clone()]
                        }
                        CanaryDestination::Main => vec![main_backend.clone()],
                    };
                    rules.push(specific);
                }
                route.backends = vec![
                    RouteBackend { weight: canary.main_weight, ..main_backend },
                    RouteBackend { weight: canary.weight, ..canary_backend },
                ];
            }
        }
        rules.push(route);

        self.accept(main, rules.iter().try_for_each(RouteRule::check).map_err(IngressRefusal::InvalidRule))?;
        Some(rules)
    }

    fn rule_without_backends(&mut self, main: &IngressLocation<'_>) -> Option<RouteRule> {
        let settings = &main.ingress.settings;
        // This can fail for a valid Ingress, because another one may have made the path an expression.
        let condition = Rule { name: Some(main.rule_name()), ..self.accept(main, main.path.condition(self.matching))? };
        let mut route = RouteRule {
            limit_owners: vec![format!("Ingress {}", main.object.key); settings.rule.rate_limit.len()],
            ..RouteRule::new(settings.rule.clone().with_match_of(condition))
        };

        if let Some(target) = &settings.rewrite_target
            && target.0 != main.path.path
        {
            route.rule.rewrite.get_or_insert_default().path = Some(target.clone());
        }

        if main.has_backend() {
            self.add_logins(main, &mut route)?;
        }
        Some(route)
    }
}
