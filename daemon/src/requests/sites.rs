//! Requests about sites, and those of this host's proxy.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_control::api::{ProxyRequest, ProxyTables, Response, SiteRequest, Tapped};
use overlay_control::{ApiError, Code};
use overlay_director::address_user;
use overlay_director::sites::{Decision, Verdict, Writing, trusted_servers};
use overlay_wire::edge::EdgeDefinition;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::ask::Prober;
use super::clock_skew::check_clocks;
use super::edge::EdgeRequests;
use super::{done, not_found};
use crate::process::errors::ended;
use crate::sites::SiteKeeper;

/// How long a proxy's watch waits for new tables, and a tap for requests.
pub(super) const WATCH: Duration = Duration::from_secs(3);
const TAP: Duration = Duration::from_millis(500);
const UNCHANGED: &str = "nothing was changed";

#[derive(Debug)]
pub(crate) struct SiteRequests {
    /// Held from the check of a change until it is in force.
    pub(super) defining: tokio::sync::Mutex<()>,
    /// A lookup keeps its thread after a timeout, so their number is bounded.
    pub(super) lookups: Arc<tokio::sync::Semaphore>,
    pub(super) edge_requests: Arc<EdgeRequests>,
    pub(super) prober: Arc<Prober>,
    pub(crate) keeper: Arc<SiteKeeper>,
}

impl SiteRequests {
    pub(super) async fn site(&self, request: SiteRequest) -> Result<Response, ApiError> {
        let state = &self.keeper.sites;
        match request {
            SiteRequest::List => Ok(Response::Sites(state.plan.load().list.clone())),
            SiteRequest::Show { name } => {
                let found =
                    state.plan.load().site(&name).ok_or_else(|| not_found("site", &name, "overlayctl site list"));
                found.map(|site| Response::Site(Box::new(site)))
            }
            SiteRequest::Gateways { .. } => Ok(Response::GatewayWays(None)),
            SiteRequest::Read { only } => self.keeper.read(only).await.map(Response::SiteDefinitions),
            SiteRequest::Write { changes, trial_ms } => {
                self.change(move |writing| writing.write(changes, trial_ms)).await
            }
            SiteRequest::Confirm => self.change(|writing| writing.end_trials(Verdict::Confirm)).await,
            SiteRequest::Rollback => self.change(|writing| writing.end_trials(Verdict::Rollback)).await,
            SiteRequest::Figures => {
                self.check_proxy()?;
                Ok(Response::SiteFigures(state.link.lock().requests.figures.values().cloned().collect()))
            }
            SiteRequest::Tap { from } => self.tap(from).await.map(Response::Tapped),
        }
    }

    async fn change(
        &self,
        decide: impl FnOnce(Writing<'_>) -> Result<Decision, ApiError> + Send + 'static,
    ) -> Result<Response, ApiError> {
        if !self.keeper.service_state.may_define.load(Relaxed) {
            return Err(super::edge::may_not_define());
        }
        let _turn = self.defining.lock().await;
        let mut decision = self.keeper.decide(decide).await?;
        if decision.versions.is_empty() {
            return Ok(done(false, Vec::new()));
        }
        for (name, public) in &decision.public {
            let definition = EdgeDefinition::Public(public.clone());
            definition.check(name).map_err(|error| {
                ApiError::new(Code::Invalid, UNCHANGED, error.to_string(), "correct the value and try again")
            })?;
            self.edge_requests.check_addresses(&address_user(name), &definition)?;
        }
        check_clocks(&self.prober.ask_clocks().await).map_err(|error| ApiError { what: UNCHANGED.into(), ..error })?;
        let notes = std::mem::take(&mut decision.notes);
        self.keeper.write(decision).await?;
        Ok(done(true, notes))
    }

    /// Refuses on a host without a proxy.
    fn check_proxy(&self) -> Result<(), ApiError> {
        let plan = self.keeper.sites.plan.load();
        let hosts: Vec<&String> =
            plan.list.proxies.iter().flat_map(|proxy| &proxy.hosts).map(|host| &host.name).collect();
        if hosts.contains(&&self.keeper.settings.config.load().node.name) {
            return Ok(());
        }
        let next = match hosts.is_empty() {
            true => "add one with `overlayctl proxy add`".to_owned(),
            false => format!("run this on {}", overlay_control::first_names(hosts)),
        };
        Err(ApiError::new(Code::NotFound, "this host runs no proxy", "each host shows the requests of its own", next))
    }

    async fn tap(&self, from: Option<u64>) -> Result<Tapped, ApiError> {
        self.check_proxy()?;
        let state = &self.keeper.sites;
        let wake = (!state.tables.borrow().is_tapped).then_some(&state.wake);
        Ok(await_lines(&state.lines, wake, from, || state.link.lock().requests.tap(from, Instant::now())).await)
    }

    pub(super) async fn proxy(&self, request: ProxyRequest) -> Result<Response, ApiError> {
        let state = &self.keeper.sites;
        match request {
            ProxyRequest::Watch { revision, sites_revision } => {
                let mut tables = state.tables.subscribe();
                let newer = timeout(WATCH, tables.wait_for(|it| it.revision != 0 && it.revision != revision)).await;
                let newer = newer.ok().and_then(Result::ok).map(|it| Arc::clone(&it));
                Ok(Response::ProxyTables(newer.map(|it| {
                    let mut tables = Box::new(ProxyTables::clone(&it));
                    tables.sites.take_if(|_| it.sites_revision == sites_revision);
                    tables
                })))
            }
            ProxyRequest::Report(report) => {
                let (has_lines, mut link) = (!report.lines.is_empty(), state.link.lock());
                if link.handle_report(*report) {
                    state.wake.notify_one();
                }
                if has_lines {
                    state.lines.notify_waiters();
                }
                Ok(done(link.lacks_state(), Vec::new()))
            }
            ProxyRequest::Lookup { host } => self.lookup(host).await.map(Response::Resolved),
            ProxyRequest::Locate { host, port, trusted } => {
                self.locate(host, port, trusted).await.map(Response::Located)
            }
        }
    }

    async fn locate(&self, host: String, port: u16, trusted: Vec<String>) -> Result<Vec<SocketAddr>, ApiError> {
        if let Some(proxies) = self.inner_site(&host) {
            return Ok(proxies.into_iter().map(|address| SocketAddr::new(address, port)).collect());
        }
        let resolved = match host.parse() {
            Ok(address) => Ok(vec![address]),
            Err(_) => self.lookup(host.clone()).await,
        };
        let addresses = resolved.clone().unwrap_or_default();
        let servers = self.keeper.survey(move |here| trusted_servers(&host, port, &addresses, &trusted, here)).await?;
        if !servers.is_empty() {
            return Ok(servers);
        }

        resolved?;
        Err(ApiError::new(
            Code::NotFound,
            "no server may answer",
            "no trusted host has a healthy instance with that name and port",
            "name its host in the site's `hosts`, or in the proxy's `otlp_hosts`",
        ))
    }

    /// The proxies that serve an inner name.
    fn inner_site(&self, host: &str) -> Option<Vec<IpAddr>> {
        let state = &self.keeper.sites;
        let label = host.strip_suffix(&format!(".site.{}", state.tables.borrow().domain))?;
        state.facts.borrow().names.get(label).cloned()
    }

    async fn lookup(&self, host: String) -> Result<Vec<IpAddr>, ApiError> {
        if let Some(proxies) = self.inner_site(&host) {
            return Ok(proxies);
        }
        let domain = self.keeper.sites.tables.borrow().domain.clone();
        let catalogue = &self.keeper.service_state.catalogue.load().catalogue;
        if let Some(service) =
            host.strip_suffix(&format!(".svc.{domain}")).and_then(|name| catalogue.services.get(name))
        {
            return Ok(service.vips.clone());
        }
        let failed = |why: String| {
            ApiError::new(Code::NotFound, "the name has no address", why, "check the name, and this host's DNS servers")
        };
        let slot = Arc::clone(&self.lookups)
            .try_acquire_owned()
            .map_err(|_| failed("earlier lookups still wait for an answer".into()))?;
        let found = tokio::task::spawn_blocking(move || (overlay_resolver::lookup(&host, 0), slot).0);
        let found = found.await.map_err(|_| ended("lookup"))?.map_err(|error| failed(error.to_string()))?;
        Ok(found.iter().map(std::net::SocketAddr::ip).collect())
    }
}

/// Reads a proxy's requests after `from`, and waits a moment if there are none. `keeper` is woken to tell a proxy about a new tap.
pub(super) async fn await_lines(
    arrivals: &Notify,
    keeper: Option<&Notify>,
    from: Option<u64>,
    read: impl Fn() -> Tapped,
) -> Tapped {
    let (arrived, tapped) = (arrivals.notified(), read());
    keeper.into_iter().for_each(Notify::notify_one);
    if from != Some(tapped.next) {
        return tapped;
    }
    let _ = timeout(TAP, arrived).await;
    read()
}
