//! A site that is ready to serve: its rules, each joined with its pools and its transport.

use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result};
use hyper::header::{HeaderName, HeaderValue};
use overlay_control::api::{SiteText, pool_key};
use overlay_routes::gateway::{self, Entry, SitePlan};
use overlay_routes::matching::RegexOrder;
use overlay_routes::names::is_below;
use overlay_routes::rewrite::HeaderChanges;
use overlay_routes::values::Target;
use overlay_routes::{Reason, Rule, Site};
use tokio_rustls::rustls::ServerConfig;

use crate::observe::{Observers, Series};
use crate::upstream::{Pool, Transport, Transports};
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
    /// The TLS settings that demand a client's certificate, and a hash of their authorities.
    pub(crate) client_auth: Option<Box<(ServerConfig, u64)>>,
    series: OnceLock<Arc<Series>>,
}

#[derive(Debug)]
pub(crate) struct RulePlan {
    /// One for each of the rule's `to`.
    pub(crate) backends: Box<[Backend]>,
    /// Each with its share in percent.
    pub(crate) mirrors: Box<[(Backend, f64)]>,
    pub(crate) forward_auth: Option<Box<Backend>>,
    /// The answer to all its requests.
    pub(crate) refusal: Option<Reason>,
    pub(crate) sends_real_ip: bool,
    /// The headers that clients cannot send under this rule.
    pub(crate) protected: Box<[HeaderName]>,
    /// One for each of the site's rate limits and then the rule's. It lasts for as long as the limit and the rule's conditions.
    pub(crate) limit_ids: Box<[u64]>,
}

#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) name: Box<str>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) transport: Transport,
    /// Whether a route's reference to it is valid.
    pub(crate) is_valid: bool,
    /// The host in questions to it, if it decides about requests.
    pub(crate) host: Option<Box<HeaderValue>>,
    /// The changes to requests and answers that only it has.
    pub(crate) changes: [Option<Box<HeaderChanges>>; 2],
    series: OnceLock<Arc<Series>>,
}

impl CompiledSite {
    pub(super) fn id_of(text: &SiteText) -> u64 {
        digest::short(&[&text.name, &text.text, &text.scope])
    }

    /// `pool` finds or makes the pool with a key.
    pub(super) fn new(text: &SiteText, domain: &str, mut pool: impl FnMut(String) -> Arc<Pool>) -> Result<Self> {
        let site = Site::parse(&text.name, &text.text)?;
        let mut backend = |target: &Target, transport: &Transport| {
            Backend::new(&target.to_string(), pool(pool_key(target, &text.scope)), transport.clone())
        };
        let plan = |rule: &Rule| {
            let own = rule.rate_limit.iter().map(|limit| {
                format!("{limit:?} {} {:?} {:?}", overlay_routes::matching::describe(rule), rule.header, rule.query)
            });
            let limits = site.settings.rate_limit.iter().map(|limit| format!("{limit:?}")).chain(own);
            let transport = &Transport::of(rule).context("tls")?;
            Ok(RulePlan {
                backends: rule.to.0.iter().map(|(target, _)| backend(target, transport)).collect(),
                mirrors: rule
                    .mirror
                    .iter()
                    .map(|it| (backend(&it.to, transport), it.percent.unwrap_or(100.0)))
                    .collect(),
                forward_auth: rule.forward_auth.as_ref().map(|auth| backend(&auth.to, &Transport::default()).into()),
                refusal: None,
                sends_real_ip: false,
                protected: rule.changed_fields().cloned().collect(),
                limit_ids: limits.map(|limit| digest::short(&[&text.name, &limit])).collect(),
            })
        };
        let plans = site.rules.iter().map(plan).collect::<Result<_>>()?;
        let client_auth = site.settings.client_ca.as_ref().map(|ca| {
            let id = digest::short(&[&digest::fingerprint(&ca.0.concat())]);
            tls::for_clients(Some(ca)).map(|config| Box::new((config, id))).context("client_ca")
        });
        let (is_inner, client_auth) = (is_below(&text.name, domain), client_auth.transpose()?);
        Ok(Self { is_inner, client_auth, ..Self::of(&text.name, Self::id_of(text), site, plans) })
    }

    /// The site of a Gateway's listener, from its name and its text.
    pub(super) fn of_plan(
        (name, text): (&str, &str),
        transports: &mut Transports,
        mut pool: impl FnMut(String) -> Arc<Pool>,
    ) -> Result<Self> {
        let (SitePlan { entries, falls_through, .. }, site) = SitePlan::parse(text)?;
        let mut backend = |given: &gateway::Backend| {
            let key = given.pool.clone().unwrap_or_default();
            anyhow::Ok(Backend {
                is_valid: given.pool.is_some(),
                host: given.host.as_ref().map(|host| host.parse().map(Box::new)).transpose()?,
                changes: given.header_changes()?,
                ..Backend::new(&key, pool(key.clone()), transports.to(given)?)
            })
        };
        let plan = |(entry, rule): (&Entry, &Rule)| {
            let backends: Box<[Backend]> = entry.backends.iter().map(&mut backend).collect::<Result<_>>()?;
            let own =
                backends.iter().filter_map(|it| it.changes[0].as_ref()).flat_map(|it| it.set.keys().chain(&it.remove));
            let owner = |at| entry.limit_owners.get(at).map_or(name, String::as_str);
            let limits = rule.rate_limit.iter().enumerate();
            Ok(RulePlan {
                mirrors: entry.mirrors.iter().map(|(it, share)| Ok((backend(it)?, *share))).collect::<Result<_>>()?,
                forward_auth: entry.auth.as_ref().map(&mut backend).transpose()?.map(Box::new),
                refusal: entry.refusal(),
                sends_real_ip: entry.sends_real_ip,
                protected: rule.changed_fields().chain(own.map(|field| &field.0)).cloned().collect(),
                limit_ids: limits.map(|(at, limit)| digest::short(&[owner(at), &format!("{limit:?}")])).collect(),
                backends,
            })
        };
        let plans = entries.iter().zip(&site.rules).map(plan).collect::<Result<_>>()?;
        Ok(Self { falls_through, ..Self::of(name, digest::short(&[name, text]), site, plans) })
    }

    /// A site without rules.
    pub(super) fn empty(name: &str) -> Self {
        Self::of(name, 0, Site::of_rules(Vec::new(), RegexOrder::Ranked), Box::default())
    }

    fn of(name: &str, id: u64, site: Site, plans: Box<[RulePlan]>) -> Self {
        let mut identity: Vec<HeaderName> = site.rules.iter().flat_map(Rule::identity_fields).cloned().collect();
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
            series: OnceLock::new(),
            site,
        }
    }

    /// The hash of the authorities that clients' certificates must come from.
    pub(crate) fn client_auth_id(&self) -> Option<u64> {
        self.client_auth.as_ref().map(|auth| auth.1)
    }

    /// Whether a rule serves clients at the host's ports. An inner name is served there only to the `sources` that it names.
    pub(crate) fn is_public(&self, rule: &Rule) -> bool {
        !self.is_inner || !rule.sources.is_empty()
    }

    /// The counters of the requests that reach no service.
    pub(crate) fn series(&self, observers: &Observers) -> &Arc<Series> {
        self.series.get_or_init(|| observers.metrics.series(&self.name, ""))
    }
}

impl Backend {
    fn new(name: &str, pool: Arc<Pool>, transport: Transport) -> Self {
        let (host, changes, series) = Default::default();
        Self { name: name.into(), pool, transport, is_valid: true, host, changes, series }
    }

    pub(crate) fn series(&self, site: &CompiledSite, observers: &Observers) -> &Arc<Series> {
        self.series.get_or_init(|| observers.metrics.series(&site.name, &self.name))
    }
}
