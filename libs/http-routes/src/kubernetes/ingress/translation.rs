//! All Ingresses together, as the listeners and sites of one set of proxies.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::certificates::IngressCertificates;
use super::class::ClassSettings;
use super::cluster::ClusterLookup;
use super::host::{self, HostSites, IngressHost, IngressLocation};
use super::parsed::{GuardedHosts, ParsedIngress, www_alias};
use super::path::IngressPath;
use super::scopes;
use super::spec::{Annotations, IngressObject};
use super::verdict::{IngressRefusal, IngressVerdict, IngressWarning};
use crate::claims::HostClaims;
use crate::gateway::{ANY_HOST, ListenerMode, PlannedListener, RouteRule};
use crate::kubernetes::{GatewayPlan, ObjectKey};
use crate::nginx::NginxExtras;
use crate::rewrite::{HostName, Redirect};
use crate::rule::Rule;

const HTTP_LISTENER: &str = "http";
const HTTPS_LISTENER: &str = "https";
/// The most bytes of rules for the aliases of one namespace. Proxies get a whole copy of a host for each alias.
const MAX_ALIAS_BYTES: usize = 8 << 20;

/// The result of [`translate`].
#[derive(Debug, Default)]
pub struct IngressTranslation {
    /// The plan for the proxies.
    pub plan: GatewayPlan,
    /// The verdict on each Ingress.
    pub verdicts: BTreeMap<ObjectKey, IngressVerdict>,
}

/// The results that one translation keeps for the next.
#[derive(Debug, Default)]
pub struct IngressCache {
    /// The owners of host names; `None` before the first translation.
    claims: Option<HostClaims>,
    /// The settings with which the hosts were built.
    class: ClassSettings,
    hosts: BTreeMap<String, CachedHost>,
}

impl IngressCache {
    /// The owners of host names; `None` before the first translation.
    #[must_use]
    pub fn claims(&self) -> Option<&HostClaims> {
        self.claims.as_ref()
    }

    /// Replaces the owners that the next translation starts from.
    pub fn set_claims(&mut self, claims: HostClaims) {
        self.claims = Some(claims);
    }

    /// Forgets everything that depends on Services or Secrets.
    pub fn forget_references(&mut self) {
        self.hosts.clear();
    }
}

#[derive(Debug)]
struct CachedHost {
    has_certificate: bool,
    inputs: Vec<LocationInput>,
    sites: HostSites,
}

/// Everything about a location that the sites of its host depend on.
#[derive(Debug, PartialEq)]
struct LocationInput {
    ingress: ObjectKey,
    created: String,
    path: IngressPath,
    annotations: Annotations,
    refusals: Vec<IngressRefusal>,
}

struct ParsedObject<'a> {
    object: IngressObject<'a>,
    ingress: ParsedIngress,
}

/// The host that an alias stands for, and the Ingress that asks for it.
struct HostAlias<'a> {
    host: &'a str,
    ingress: &'a ObjectKey,
}

/// Translates the Ingresses that one set of proxies serves.
pub fn translate(
    objects: &[IngressObject<'_>],
    class: &ClassSettings,
    cluster: &mut dyn ClusterLookup,
    cache: &mut IngressCache,
) -> IngressTranslation {
    if cache.class != *class {
        cache.class = class.clone();
        cache.hosts.clear();
    }

    let parsed = objects
        .iter()
        .map(|&object| ParsedObject { object, ingress: ParsedIngress::read(object.annotations, object.spec, class) });
    let mut ingresses: Vec<_> = parsed.collect();
    ingresses.sort_by_key(|parsed| (parsed.object.created, parsed.object.key));
    let claims = claim_hosts(&mut ingresses, cache.claims.as_ref());
    refuse_guarded(&mut ingresses);

    let mut translation = IngressTranslation::default();
    let mut hosts = group_by_host(&ingresses);
    let mut aliases = BTreeMap::new();
    let mut certificates = IngressCertificates::new(class.default_certificate.as_ref(), cluster);
    for parsed in &ingresses {
        let mut verdict = parsed.verdict(cluster);
        let mut names = parsed.ingress.names();
        for (alias, host) in parsed.aliases(&claims, &mut verdict) {
            if !hosts.contains_key(alias)
                && aliases.entry(alias).or_insert(HostAlias { host, ingress: parsed.object.key }).host == host
            {
                names.insert(alias.to_owned());
            }
        }
        certificates.insert(parsed.object, names, cluster);
        translation.verdicts.insert(parsed.object.key.clone(), verdict);
    }
    cache.claims = Some(claims);

    for (ingress, warning) in certificates.warnings() {
        translation.verdicts.entry(ingress.clone()).or_default().warn(warning);
    }
    for (ingress, warning) in scopes::warnings(&hosts) {
        translation.verdicts.entry(ingress.clone()).or_default().warn(warning);
    }
    for (name, host) in &mut hosts {
        host.has_certificate = certificates.is_secure(name);
    }

    let mut earlier = std::mem::take(&mut cache.hosts);
    for (&name, host) in &hosts {
        let cached = reuse_or_build(earlier.remove(name), host, cluster);
        translation.add_host(name, &cached.sites);
        cache.hosts.insert(name.to_owned(), cached);

        if !name.starts_with('*') && !hosts.contains_key(www_alias(name).as_str()) {
            translation.add_www_redirect(name, host);
        }
    }

    translation.add_aliases(aliases, &cache.hosts);

    let mut https = PlannedListener::new(HTTPS_LISTENER, 443, ListenerMode::Https, ANY_HOST);
    https.certificates = certificates.into_credentials(cluster);
    translation.plan.listeners.extend([PlannedListener::new(HTTP_LISTENER, 80, ListenerMode::Http, ANY_HOST), https]);
    translation
}

/// Gives each host to a namespace: to its earlier owner if that still asks for it, or else to the oldest Ingress's.
///
/// An alias is kept in the same way, but a new one gives way to a new host.
fn claim_hosts(ingresses: &mut [ParsedObject<'_>], earlier: Option<&HostClaims>) -> HostClaims {
    let mut claims = HostClaims::default();

    // Other namespaces were served on shared hosts too, so the Ingresses that share their hosts come first.
    let mut candidates: Vec<_> = ingresses.iter().collect();
    candidates.sort_by_key(|parsed| parsed.object.shared_with().is_none());
    for ParsedObject { object, ingress } in &candidates {
        for name in ingress.names() {
            if earlier.map_or(object.was_served, |earlier| earlier.is_held(&name, &object.key.namespace)) {
                claims.insert(&name, &object.key.namespace, object.shared_with().unwrap_or_default());
            }
        }
    }

    for parsed in candidates {
        let namespace = &parsed.object.key.namespace;
        parsed.claim_aliases(&mut claims, |claims, alias| match earlier {
            Some(earlier) => earlier.is_held(alias, namespace),
            // An Ingress is also served if its alias is not.
            None => parsed.object.was_served && claims.obstacle(alias, namespace).is_none(),
        });
    }

    for ParsedObject { object, ingress } in ingresses.iter_mut() {
        ingress.claim(&mut claims, &object.key.namespace, object.shared_with().unwrap_or_default());
    }
    for parsed in ingresses {
        parsed
            .claim_aliases(&mut claims, |claims, alias| claims.obstacle(alias, &parsed.object.key.namespace).is_none());
    }
    claims
}

fn refuse_guarded(ingresses: &mut [ParsedObject<'_>]) {
    let mut guarded = GuardedHosts::default();
    for ParsedObject { object, ingress } in ingresses.iter() {
        guarded.insert(&object.key.to_string(), ingress);
    }

    for ParsedObject { ingress, .. } in ingresses {
        if ingress.settings.guards_hosts.is_none()
            && let Some(refusal) = guarded.refusal(ingress)
        {
            ingress.verdict.refuse(refusal);
        }
    }
}

fn group_by_host<'a>(ingresses: &'a [ParsedObject<'a>]) -> BTreeMap<&'a str, IngressHost<'a>> {
    let mut hosts = BTreeMap::<&str, IngressHost<'_>>::new();
    for ParsedObject { object, ingress } in ingresses {
        for path in &ingress.paths {
            hosts.entry(&path.host).or_default().locations.push(IngressLocation { object: *object, ingress, path });
        }
    }
    hosts
}

fn reuse_or_build(cached: Option<CachedHost>, host: &IngressHost<'_>, cluster: &mut dyn ClusterLookup) -> CachedHost {
    let input = |location: &IngressLocation<'_>| LocationInput {
        ingress: location.object.key.clone(),
        created: location.object.created.to_owned(),
        path: location.path.clone(),
        annotations: location.object.annotations.clone(),
        refusals: location.ingress.verdict.refusals.clone(),
    };
    let inputs: Vec<_> = host.locations.iter().map(input).collect();

    match cached {
        Some(cached) if cached.has_certificate == host.has_certificate && cached.inputs == inputs => cached,
        _ => CachedHost { has_certificate: host.has_certificate, inputs, sites: host.build(cluster) },
    }
}

impl ParsedObject<'_> {
    /// The verdict before any Service or Secret is looked up.
    fn verdict(&self, cluster: &dyn ClusterLookup) -> IngressVerdict {
        let mut verdict = self.ingress.verdict.clone();
        verdict.warnings.extend(IngressWarning::for_classes(&cluster.classes()));
        verdict.password_secret =
            self.ingress.settings.logins.passwords.as_ref().map(|passwords| passwords.secret.text.clone());
        verdict
    }

    /// The host that its aliases stand for.
    fn aliased_host(&self) -> Option<&str> {
        self.ingress.paths.iter().map(|path| path.host.as_str()).filter(|host| *host != ANY_HOST).min()
    }

    fn claim_aliases(&self, claims: &mut HostClaims, is_entitled: impl Fn(&HostClaims, &str) -> bool) {
        if self.aliased_host().is_none() {
            return;
        }

        let namespace = &self.object.key.namespace;
        for alias in &self.ingress.settings.aliases {
            if !claims.is_held(alias, namespace) && is_entitled(claims, alias) {
                claims.insert(alias, namespace, self.object.shared_with().unwrap_or_default());
            }
        }
    }

    /// The aliases that its namespace may use, each with its host.
    fn aliases(&self, claims: &HostClaims, verdict: &mut IngressVerdict) -> Vec<(&str, &str)> {
        let Some(host) = self.aliased_host() else { return Vec::new() };

        let mut free = Vec::new();
        for alias in &self.ingress.settings.aliases {
            match claims.obstacle(alias, &self.object.key.namespace) {
                None => free.push((alias.as_str(), host)),
                Some(owner) => {
                    verdict.warn(IngressWarning::AliasTaken { host: alias.clone(), holder: owner.to_owned() })
                }
            }
        }
        free
    }
}

impl IngressTranslation {
    fn add_host(&mut self, name: &str, sites: &HostSites) {
        for (ingress, refusal) in &sites.refusals {
            self.verdicts.entry(ingress.clone()).or_default().refuse(refusal.clone());
        }
        for (ingress, warning) in &sites.warnings {
            self.verdicts.entry(ingress.clone()).or_default().warn(warning.clone());
        }

        self.plan.pools.extend(sites.pools.iter().cloned());
        self.plan.insert_site(HTTP_LISTENER, name, Arc::clone(&sites.http));
        self.plan.insert_site(HTTPS_LISTENER, name, Arc::clone(&sites.https));
        if let Some(site) = &sites.passthrough {
            let listener = PlannedListener::new(&format!("passthrough/{name}"), 443, ListenerMode::Passthrough, name);
            self.plan.insert_site(&listener.name, name, Arc::clone(site));
            self.plan.listeners.push(listener);
        }
    }

    fn add_aliases(&mut self, aliases: BTreeMap<&str, HostAlias<'_>>, hosts: &BTreeMap<String, CachedHost>) {
        let mut remaining_by_namespace = BTreeMap::new();
        for (name, HostAlias { host, ingress }) in aliases {
            let sites = &hosts[host].sites;
            let bytes = sites.http.text().len() + sites.https.text().len();
            let remaining_bytes = remaining_by_namespace.entry(&ingress.namespace).or_insert(MAX_ALIAS_BYTES);

            if bytes <= *remaining_bytes {
                *remaining_bytes -= bytes;
                self.add_alias(name, sites);
            } else {
                let consequence = "would copy more than 8 MiB of rules in its namespace, so some names are not served";
                let warning = IngressWarning::Differs { name: "server-alias".to_owned(), consequence };
                self.verdicts.entry(ingress.clone()).or_default().warn(warning);
            }
        }
    }

    /// Serves a host under a further name, unless that name already redirects to or from `www.`.
    fn add_alias(&mut self, alias: &str, sites: &HostSites) {
        for (listener, site) in [(HTTP_LISTENER, &sites.http), (HTTPS_LISTENER, &sites.https)] {
            let by_name = self.plan.sites.entry(listener.to_owned()).or_default();
            by_name.entry(alias.to_owned()).or_insert_with(|| Arc::clone(site));
        }
    }

    /// Redirects the host's alias to it, if one of its Ingresses asks for that.
    fn add_www_redirect(&mut self, name: &str, host: &IngressHost<'_>) {
        let Some(location) = host.locations.iter().find(|location| location.ingress.redirects_www()) else { return };

        let settings = &location.ingress.settings;
        let status = Some(settings.redirect_status);
        let redirect = Redirect { host: Some(HostName(name.to_owned())), status, ..Redirect::default() };
        let route = RouteRule::new(Rule {
            name: Some(format!("Ingress {} from-to-www-redirect", location.object.key)),
            redirect: Some(redirect.into()),
            ..Rule::default()
        });
        let extras = NginxExtras { hsts: settings.extras.hsts.clone(), ..NginxExtras::default() };
        let site = host::site(vec![RouteRule { nginx: Some(extras.into()), ..route }]);
        for listener in [HTTP_LISTENER, HTTPS_LISTENER] {
            self.plan.insert_site(listener, &www_alias(name), Arc::clone(&site));
        }
    }
}
