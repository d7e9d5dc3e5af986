//! A site that is ready to serve: its rules, each joined with its pools and its transport.

use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result};
use hyper::header::HeaderName;
use overlay_control::api::{SiteText, pool_key};
use overlay_routes::names::is_below;
use overlay_routes::values::Target;
use overlay_routes::{Rule, Site};
use tokio_rustls::rustls::ServerConfig;

use crate::observe::{Observers, Series};
use crate::upstream::{Pool, Transport};
use crate::{digest, tls};

#[derive(Debug)]
pub(crate) struct Served {
    pub(crate) name: String,
    /// A hash of its name, definition and scope.
    pub(crate) id: u64,
    pub(crate) site: Site,
    /// One for each rule.
    pub(crate) plans: Box<[RulePlan]>,
    /// Whether its name lies in the overlay's domain.
    pub(crate) is_inner: bool,
    pub(crate) has_cache: bool,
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
    pub(crate) mirror: Option<Arc<Pool>>,
    pub(crate) forward_auth: Option<Arc<Pool>>,
    pub(crate) transport: Transport,
    /// The headers that clients cannot send under this rule.
    pub(crate) protected: Box<[HeaderName]>,
    /// One for each of the site's rate limits and then the rule's. It lasts for as long as the limit and the rule's conditions.
    pub(crate) limit_ids: Box<[u64]>,
}

#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) name: Box<str>,
    pub(crate) pool: Arc<Pool>,
    series: OnceLock<Arc<Series>>,
}

impl Served {
    pub(super) fn id_of(text: &SiteText) -> u64 {
        digest::short(&[&text.name, &text.text, &text.scope])
    }

    /// `pool` finds or makes the pool with a key.
    pub(super) fn new(text: &SiteText, domain: &str, mut pool: impl FnMut(String) -> Arc<Pool>) -> Result<Self> {
        let site = Site::parse(&text.name, &text.text)?;
        let mut identity: Vec<HeaderName> = site.rules.iter().flat_map(Rule::identity_fields).cloned().collect();
        identity.sort_by(|a, b| a.as_str().cmp(b.as_str()));
        identity.dedup();
        let mut pool = |target: &Target| pool(pool_key(target, &text.scope));
        let plan = |rule: &Rule| {
            let backend = |(target, _): &(Target, u32)| Backend {
                name: target.to_string().into(),
                pool: pool(target),
                series: OnceLock::new(),
            };
            let own = rule.rate_limit.iter().map(|limit| {
                format!("{limit:?} {} {:?} {:?}", overlay_routes::matching::describe(rule), rule.header, rule.query)
            });
            let limits = site.settings.rate_limit.iter().map(|limit| format!("{limit:?}")).chain(own);
            Ok(RulePlan {
                backends: rule.to.0.iter().map(backend).collect(),
                mirror: rule.mirror.as_ref().map(|mirror| pool(&mirror.to)),
                forward_auth: rule.forward_auth.as_ref().map(|auth| pool(&auth.to)),
                transport: Transport::of(rule).context("tls")?,
                protected: rule.changed_fields().cloned().collect(),
                limit_ids: limits.map(|limit| digest::short(&[&text.name, &limit])).collect(),
            })
        };
        let plans = site.rules.iter().map(plan).collect::<Result<_>>()?;
        let client_auth = site.settings.client_ca.as_ref().map(|ca| {
            let id = digest::short(&[&digest::fingerprint(&ca.0.concat())]);
            tls::for_clients(Some(ca)).map(|config| Box::new((config, id))).context("client_ca")
        });
        Ok(Self {
            name: text.name.clone(),
            id: Self::id_of(text),
            plans,
            identity: identity.into(),
            is_inner: is_below(&text.name, domain),
            has_cache: site.rules.iter().any(|rule| rule.cache),
            client_auth: client_auth.transpose()?,
            series: OnceLock::new(),
            site,
        })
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
        self.series.get_or_init(|| observers.figures.series(&self.name, ""))
    }
}

impl Backend {
    pub(crate) fn series(&self, site: &Served, observers: &Observers) -> &Arc<Series> {
        self.series.get_or_init(|| observers.figures.series(&site.name, &self.name))
    }
}
