//! A site that is ready to serve: its rules, each joined with its pools and its transport.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result};
use hyper::header::{HeaderName, HeaderValue};
use overlay_control::api::{SiteText, pool_key};
use overlay_routes::admission::NameScope;
use overlay_routes::forwarded::is_credential;
use overlay_routes::gateway::{self, AuthSubrequest, CLIENT_HEADERS, IngressLogin, RuleEntry, SitePlan};
use overlay_routes::matching;
use overlay_routes::names::is_below;
use overlay_routes::nginx::NginxExtras;
use overlay_routes::rewrite::HeaderChanges;
use overlay_routes::values::RuleTarget;
use overlay_routes::{Reason, Rule, Site};

use crate::observe::{MetricSeries, RequestObservers};
use crate::tls::{HostClients, ServerSettings, TlsPeer};
use crate::upstream::{InstancePool, TransportCache, UpstreamTransport};
use crate::{digest, tls};

#[derive(Debug)]
pub(crate) struct CompiledSite {
    pub(crate) name: String,
    /// A hash of its name, definition and scope.
    pub(crate) id: u64,
    pub(crate) site: Site,
    /// One for each rule.
    pub(crate) plans: Box<[RulePlan]>,
    /// Whether its name lies in the overlay's domain.
    pub(crate) is_inner: bool,
    pub(crate) has_cache: bool,
    /// Whether any of its rules asks for credentials.
    pub(crate) authenticates: bool,
    /// Whether a request that no rule matches goes on to the next wider name.
    pub(crate) falls_through: bool,
    /// The headers that any of its rules fills after authentication. Another rule may lead to a backend that trusts them.
    pub(crate) identity: Box<[HeaderName]>,
    pub(crate) client_auth: Option<Box<ClientAuth>>,
    /// An Ingress's requirement for client certificates.
    pub(crate) clients: Option<Box<HostClients>>,
    series: OnceLock<Arc<MetricSeries>>,
}

/// A requirement for client certificates.
#[derive(Debug)]
pub(crate) struct ClientAuth {
    pub(crate) config: ServerSettings,
    /// A hash of the authorities. A connection serves only requests whose requirement has the same.
    pub(crate) id: u64,
}

impl ClientAuth {
    /// The id of a requirement that accepts any certificate. Backends learn nothing of those.
    pub(crate) const UNVERIFIED: u64 = 0;
}

/// The parts of a rule that exist only in a running proxy.
#[derive(Debug)]
pub(crate) struct RulePlan {
    /// One for each of the rule's `to`.
    pub(crate) backends: Box<[CompiledBackend]>,
    pub(crate) mirrors: Box<[CompiledMirror]>,
    pub(crate) forward_auth: Option<Box<CompiledBackend>>,
    pub(crate) login: Option<Box<IngressLogin>>,
    /// The response to all its requests.
    pub(crate) refusal: Option<Reason>,
    /// The headers that clients cannot send under this rule.
    pub(crate) protected: Box<[HeaderName]>,
    /// One for each of the site's rate limits and then the rule's. It lasts for as long as the limit and the rule's conditions.
    pub(crate) limit_ids: Box<[u64]>,
    /// Present in all rules of Ingresses, and in no others.
    pub(crate) nginx: Option<Box<NginxExtras>>,
}

#[derive(Debug)]
pub(crate) struct CompiledMirror {
    pub(crate) backend: CompiledBackend,
    /// The share of requests that it gets a copy of.
    pub(crate) percent: f64,
}

/// A service, and how one rule calls it.
#[derive(Debug)]
pub(crate) struct CompiledBackend {
    pub(crate) name: Box<str>,
    pub(crate) pool: Arc<InstancePool>,
    pub(crate) transport: UpstreamTransport,
    /// Whether a route's reference to it is valid.
    pub(crate) is_valid: bool,
    /// The `Host` of its URL, or of subrequests to an authentication service.
    pub(crate) host: Option<Box<HeaderValue>>,
    /// Its own changes, which apply after the rule's.
    pub(crate) request_headers: Option<Box<HeaderChanges>>,
    /// Its own changes, which apply before the rule's.
    pub(crate) response_headers: Option<Box<HeaderChanges>>,
    series: OnceLock<Arc<MetricSeries>>,
}

impl CompiledSite {
    pub(super) fn id_of(text: &SiteText) -> u64 {
        digest::short(&[&text.name, &text.text, &text.scope])
    }

    /// `pool` finds or makes the pool with a key.
    pub(super) fn new(
        text: &SiteText,
        domain: &str,
        mut pool: impl FnMut(String) -> Arc<InstancePool>,
    ) -> Result<Self> {
        let site = Site::parse(&text.name, &text.text)?;
        let plans =
            site.rules.iter().map(|rule| RulePlan::of_site(text, &site, rule, &mut pool)).collect::<Result<_>>()?;

        let mut compiled = Self::of(&text.name, Self::id_of(text), site, plans);
        compiled.is_inner = is_below(&text.name, domain);
        if let Some(ca) = &compiled.site.settings.client_ca {
            let lowest = compiled.site.settings.min_tls.unwrap_or_default();
            let config = tls::for_clients(Some(ca), lowest).context("client_ca")?;
            let id = digest::short(&[&digest::fingerprint(&ca.0.concat())]);
            compiled.client_auth = Some(Box::new(ClientAuth { config, id }));
        }
        Ok(compiled)
    }

    /// Compiles the text of a [`SitePlan`], which comes from Kubernetes.
    pub(super) fn of_plan(
        name: &str,
        text: &str,
        transports: &mut TransportCache,
        mut pool: impl FnMut(String) -> Arc<InstancePool>,
    ) -> Result<Self> {
        let (SitePlan { entries, falls_through, clients, .. }, site) = SitePlan::parse(text)?;

        let mut plans = Vec::with_capacity(entries.len());
        for (entry, rule) in entries.iter().zip(&site.rules) {
            plans.push(RulePlan::of_entry(name, entry, rule, |spec| {
                CompiledBackend::of_spec(spec, transports, &mut pool)
            })?);
        }

        let mut compiled = Self { falls_through, ..Self::of(name, digest::short(&[name, text]), site, plans.into()) };
        if let Some(requirement) = clients {
            compiled.clients = Some(HostClients::new(*requirement).context("auth-tls-secret")?.into());
            compiled.identity =
                compiled.identity.into_iter().chain(CLIENT_HEADERS.map(HeaderName::from_static)).collect();
        }
        Ok(compiled)
    }

    /// A site without rules.
    pub(super) fn empty(name: &str) -> Self {
        Self::of(name, 0, Site::default(), Box::default())
    }

    fn of(name: &str, id: u64, site: Site, plans: Box<[RulePlan]>) -> Self {
        let mut identity = Vec::new();
        for (rule, plan) in site.rules.iter().zip(&plans) {
            let login = plan.login.as_deref();
            identity.extend(identity_fields(rule, login).filter(|name| !is_credential(name)).cloned());
        }
        identity.sort_by(|a, b| a.as_str().cmp(b.as_str()));
        identity.dedup();

        Self {
            name: name.to_owned(),
            id,
            plans,
            identity: identity.into(),
            is_inner: false,
            has_cache: site.rules.iter().any(|rule| rule.cache),
            authenticates: site.rules.iter().any(Rule::authenticates),
            falls_through: false,
            client_auth: None,
            clients: None,
            series: OnceLock::new(),
            site,
        }
    }

    /// The hash of the authorities that clients' certificates must come from.
    pub(crate) fn client_auth_id(&self) -> Option<u64> {
        self.client_auth.as_ref().map(|auth| auth.id)
    }

    pub(crate) fn scope(&self) -> NameScope {
        if self.is_inner { NameScope::Inner } else { NameScope::Outer }
    }

    /// The counters of the requests that reach no service.
    pub(crate) fn series(&self, observers: &RequestObservers) -> &Arc<MetricSeries> {
        self.series.get_or_init(|| observers.metrics.series(&self.name, ""))
    }
}

impl RulePlan {
    /// Refuses a client unless every instance is allowed for it. Retries and the cache could otherwise lead it to any of them.
    pub(super) fn check_instances(&self, is_allowed: impl Fn(&SocketAddr) -> bool) -> Result<(), Reason> {
        let mut has_instance = false;
        for backend in &self.backends {
            let members = backend.pool.members.load();
            if members.iter().any(|member| !is_allowed(&member.instance.address)) {
                return Err(Reason::SourceDenied);
            }
            has_instance |= !members.is_empty();
        }

        // Without instances, nothing says which network the cached responses are from.
        if has_instance || self.backends.is_empty() { Ok(()) } else { Err(Reason::NoInstance) }
    }

    pub(crate) fn subrequest(&self) -> Option<&AuthSubrequest> {
        self.login.as_ref()?.subrequest.as_ref()
    }

    fn of_site(
        text: &SiteText,
        site: &Site,
        rule: &Rule,
        mut pool: impl FnMut(String) -> Arc<InstancePool>,
    ) -> Result<Self> {
        let to_services = UpstreamTransport::of(rule).context("tls")?;
        let mut backend = |target: &RuleTarget| -> Result<CompiledBackend> {
            let transport = match target.url() {
                None => to_services.clone(),
                Some(_) if site.settings.passthrough => UpstreamTransport::plain_to_url(rule),
                Some(url) => UpstreamTransport::to_url(rule, &url, TlsPeer::UrlServer).context("tls")?,
            };
            let host = target.url().map(|url| url.authority().try_into().map(Box::new)).transpose()?;
            Ok(CompiledBackend {
                host,
                ..CompiledBackend::new(&target.to_string(), pool(pool_key(target, &text.scope)), transport)
            })
        };

        let backends = rule.to.0.iter().map(|(target, _)| backend(target)).collect::<Result<_>>()?;
        let mirrors = rule
            .mirror
            .iter()
            .map(|mirror| {
                Ok(CompiledMirror { backend: backend(&mirror.to)?, percent: mirror.percent.unwrap_or(100.0) })
            })
            .collect::<Result<_>>()?;
        let forward_auth = match &rule.forward_auth {
            Some(auth) => Some(Box::new(CompiledBackend::for_auth(&auth.to, pool(pool_key(&auth.to, &text.scope)))?)),
            None => None,
        };

        let site_limits = site.settings.rate_limit.iter().map(|limit| format!("{limit:?}"));
        let rule_limits = rule.rate_limit.iter().map(|limit| match limit.group {
            Some(_) => format!("{limit:?} in rules"),
            None => format!("{limit:?} {} {:?} {:?}", matching::describe(rule), rule.header, rule.query),
        });
        let limit_ids = site_limits.chain(rule_limits).map(|limit| digest::short(&[&text.name, &limit])).collect();

        let credentials = rule.identity_fields().filter(|name| is_credential(name));
        let protected = rule.changed_fields().chain(credentials).cloned().collect();
        Ok(Self { backends, mirrors, forward_auth, login: None, refusal: None, protected, limit_ids, nginx: None })
    }

    fn of_entry(
        site_name: &str,
        entry: &RuleEntry,
        rule: &Rule,
        mut backend: impl FnMut(&gateway::RouteBackend) -> Result<CompiledBackend>,
    ) -> Result<Self> {
        let backends: Box<[CompiledBackend]> = entry.backends.iter().map(&mut backend).collect::<Result<_>>()?;
        let mirrors = entry
            .mirrors
            .iter()
            .map(|(spec, percent)| Ok(CompiledMirror { backend: backend(spec)?, percent: *percent }))
            .collect::<Result<_>>()?;
        let forward_auth = entry.auth.as_ref().map(&mut backend).transpose()?.map(Box::new);

        let mut protected: Vec<HeaderName> = rule.changed_fields().cloned().collect();
        protected.extend(identity_fields(rule, entry.login.as_deref()).filter(|name| is_credential(name)).cloned());
        for changes in backends.iter().filter_map(|backend| backend.request_headers.as_ref()) {
            protected.extend(changes.set.keys().chain(&changes.remove).map(|field| field.0.clone()));
        }

        let limit_ids = rule.rate_limit.iter().enumerate().map(|(index, limit)| {
            let owner = entry.limit_owners.get(index).map_or(site_name, String::as_str);
            digest::short(&[owner, &format!("{limit:?}")])
        });

        Ok(Self {
            backends,
            mirrors,
            forward_auth,
            login: entry.login.clone(),
            refusal: entry.refusal(),
            protected: protected.into(),
            limit_ids: limit_ids.collect(),
            nginx: entry.nginx.clone(),
        })
    }
}

impl CompiledBackend {
    fn new(name: &str, pool: Arc<InstancePool>, transport: UpstreamTransport) -> Self {
        Self {
            name: name.into(),
            pool,
            transport,
            is_valid: true,
            host: None,
            request_headers: None,
            response_headers: None,
            series: OnceLock::new(),
        }
    }

    /// An authentication service takes none of the rule's settings. A skipped check of an appliance must not weaken it.
    fn for_auth(target: &RuleTarget, pool: Arc<InstancePool>) -> Result<Self> {
        let mut backend = Self::new(&target.to_string(), pool, UpstreamTransport::default());
        if let Some(url) = target.url() {
            backend.transport =
                UpstreamTransport::to_url(&Rule::default(), &url, TlsPeer::AuthServer).context("forward_auth.to")?;
            backend.host = Some(Box::new(url.authority().try_into()?));
        }
        Ok(backend)
    }

    fn of_spec(
        spec: &gateway::RouteBackend,
        transports: &mut TransportCache,
        pool: impl FnOnce(String) -> Arc<InstancePool>,
    ) -> Result<Self> {
        let key = spec.pool.as_deref().unwrap_or_default();
        let host = spec.host.as_ref().map(|host| host.parse().map(Box::new)).transpose()?;
        let [request_headers, response_headers] = spec.header_changes()?;

        let plain = Self::new(key, pool(key.to_owned()), transports.to(spec)?);
        Ok(Self { is_valid: spec.pool.is_some(), host, request_headers, response_headers, ..plain })
    }

    pub(crate) fn series(&self, site: &CompiledSite, observers: &RequestObservers) -> &Arc<MetricSeries> {
        self.series.get_or_init(|| observers.metrics.series(&site.name, &self.name))
    }
}

fn identity_fields<'a>(rule: &'a Rule, login: Option<&'a IngressLogin>) -> impl Iterator<Item = &'a HeaderName> {
    rule.identity_fields().chain(login.into_iter().flat_map(IngressLogin::identity_fields))
}
