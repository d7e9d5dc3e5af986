//! Requests about sites, and those of this host's proxy.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_control::api::{PROXY_NAME, ProxyRequest, ProxyTables, Response, SiteRequest};
use overlay_control::{ApiError, Code};
use overlay_definitions::definition::key_named;
use overlay_definitions::imported;
use overlay_director::address_user;
use overlay_director::coordinator::Coordinator;
use overlay_director::definitions::{Proposal, ProposalReview, TrialVerdict};
use overlay_director::sites::{self, GossipInputs, SiteContext, SiteInputs, SitePlanner, trusted_servers};
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, PublicAddresses};
use tokio::time::timeout;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::coordinator::HostReader;
use crate::discovery::services::ServiceState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::requests::proxy_link::{ProxyLink, WATCH_TIMEOUT};
use crate::requests::services::edge::EdgeRequests;
use crate::requests::writing::{AreaFuture, DefinitionArea, DefinitionWriter};
use crate::requests::{done, not_found};
use crate::sites::SiteState;
use crate::state::coordinator::SharedCoordinator;
use crate::state::settings::DaemonSettings;

const UNCHANGED: &str = "nothing was changed";

#[derive(Debug)]
pub(crate) struct SiteRequests {
    /// A lookup keeps its thread after a timeout, so their number is bounded.
    pub(crate) lookups: Arc<tokio::sync::Semaphore>,
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) edge_requests: Arc<EdgeRequests>,
    pub(crate) host_reader: Arc<HostReader>,
    pub(crate) link: ProxyLink,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) sites: Arc<SiteState>,
    pub(crate) writer: Arc<DefinitionWriter>,
}

impl DefinitionArea for SiteRequests {
    fn kinds(&self) -> &'static [DefinitionKind] {
        &sites::KINDS
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        Box::pin(async move {
            let copy = proposal.clone();
            let mut review = self.consult(proposal.now_ms, move |here| sites::review(&copy, here)).await?;

            for (key, public) in sites::public_addresses(&review.edits) {
                if let Err(error) = self.check_public(proposal, &key.name, public) {
                    review.refuse(&key, Some("public"), error);
                }
            }
            if !review.edits.is_empty() && review.faults.is_empty() {
                let plan = self.sites.plan.load_full();
                let copy = proposal.clone();
                let notes = tokio::task::spawn_blocking(move || plan.notes_on(&copy)).await;
                review.notes.extend(notes.map_err(|_| ended("planner of sites"))?);
            }
            self.review_urls(proposal, review).await
        })
    }

    fn settle<'a>(&'a self, _changed: &'a [DefinitionId]) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async { self.coordinator.apply_write().await.map(|()| Vec::new()) })
    }

    fn verdict_notes<'a>(
        &'a self,
        current: &'a Definitions,
        edits: &'a [DefinitionEdit],
    ) -> AreaFuture<'a, Vec<String>> {
        let current = current.clone();
        let edits = edits.to_vec();
        Box::pin(self.consult(unix_ms(), move |here| sites::verdict_notes(&current, &edits, here)))
    }

    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        imported::text_at(&self.writer.current(), entry, now_ms).map(String::from)
    }
}

impl SiteRequests {
    pub(crate) async fn site(&self, request: SiteRequest) -> Result<Response, ApiError> {
        match request {
            SiteRequest::List => Ok(Response::Sites(self.sites.plan.load().list.clone())),
            SiteRequest::Show { name } => self.show(&name, None),
            SiteRequest::ShowTo { name, client } => self.show(&name, Some(client)),
            SiteRequest::Gateways { .. } | SiteRequest::Listeners => Ok(Response::GatewayWays(None)),
            SiteRequest::Report => Ok(Response::GatewayReport(None)),
            SiteRequest::Read { only } => Ok(Response::SiteDefinitions(sites::active_definitions(
                &self.writer.current(),
                only.as_ref(),
                unix_ms(),
            ))),
            SiteRequest::Forget { name } => self.forget(&name).await,
            SiteRequest::Confirm => self.end_trial(TrialVerdict::Confirm).await,
            SiteRequest::Rollback => self.end_trial(TrialVerdict::Rollback).await,
            SiteRequest::Figures => {
                self.check_proxy()?;
                Ok(Response::SiteFigures(self.coordinator.read().site_metrics().cloned().collect()))
            }
            SiteRequest::Tap { from } => {
                self.check_proxy()?;
                Ok(Response::Tapped(self.link.tap(from).await))
            }
        }
    }

    fn show(&self, name: &str, container: Option<IpAddr>) -> Result<Response, ApiError> {
        let plan = self.sites.plan.load();
        let mut site = plan.site(name).ok_or_else(|| not_found("site", name, "overlayctl site list"))?;

        let snapshot = self.host_reader.packet_path.shared.snapshot.load();
        plan.add_clients(&mut site, container, &snapshot.tables, &self.host_reader.gossip_view.view.load());
        Ok(Response::Site(Box::new(site)))
    }

    async fn forget(&self, name: &str) -> Result<Response, ApiError> {
        let key = key_named(DefinitionKind::SITE, name);
        let name = key.map_err(|fault| ApiError::new(Code::Invalid, UNCHANGED, fault.why, "correct the name"))?.name;

        let transaction = self.writer.begin().await?;
        let store = transaction.current.clone();
        let work = move |planner: &mut SitePlanner| planner.forget_guards(&name, &store);
        let review = self.sites.with_planner("planner of sites", work).await??;

        let answer = self.writer.commit(transaction, &[], review).await?.into_done()?;
        self.coordinator.apply_write().await?;
        Ok(done(answer.changed, answer.notes))
    }

    async fn end_trial(&self, verdict: TrialVerdict) -> Result<Response, ApiError> {
        let answer = self.writer.end_trials(&[self], verdict, None).await?.report.into_done()?;
        Ok(done(answer.changed, answer.notes))
    }

    async fn review_urls(&self, proposal: &Proposal, mut review: ProposalReview) -> Result<ProposalReview, ApiError> {
        // Other changes need not wait for the planner.
        if !proposal.changes.values().flatten().any(|text| text.contains("://")) {
            return Ok(review);
        }

        let (inputs, update) = self.read_inputs().await?;
        let proposal = proposal.clone();
        let work = move |planner: &mut SitePlanner| {
            planner.review_urls(&proposal, &inputs, &update, &mut review);
            review
        };
        self.sites.with_planner("planner of sites", work).await
    }

    fn check_public(&self, proposal: &Proposal, proxy: &str, public: PublicAddresses) -> Result<(), ApiError> {
        let definition = EdgeDefinition::Public(public);
        definition.check(proxy).map_err(|error| {
            ApiError::new(Code::Invalid, UNCHANGED, error.to_string(), "correct the value and try again")
        })?;
        self.edge_requests.check_addresses(proposal, &address_user(proxy), &definition)
    }

    /// Answers a query about the cluster, on a blocking thread.
    async fn consult<T: Send + 'static>(
        &self,
        now_ms: u64,
        query: impl FnOnce(&SiteContext<'_>) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (inputs, update) = self.read_inputs().await?;
        let thread = tokio::task::spawn_blocking(move || query(&inputs.site_context(&update, now_ms)));
        thread.await.map_err(|_| ended("planner of sites"))
    }

    async fn read_inputs(&self) -> Result<(SiteInputs, GossipInputs), ApiError> {
        let host = self.host_reader.read();
        let inputs = self.coordinator.read().site_inputs(&host);
        let update = self.director.call(|done| DirectorRequest::ReadSites(BTreeSet::new(), done)).await?;
        Ok((inputs, update))
    }

    /// Refuses on a host without a proxy.
    fn check_proxy(&self) -> Result<(), ApiError> {
        let plan = self.sites.plan.load();
        let hosts: Vec<&String> =
            plan.list.proxies.iter().flat_map(|proxy| &proxy.hosts).map(|host| &host.name).collect();
        if hosts.contains(&&self.settings.config.load().node.name) {
            return Ok(());
        }

        let next = match hosts.is_empty() {
            true => "add one with `overlayctl proxy add`".to_owned(),
            false => format!("run this on {}", overlay_control::first_names(hosts)),
        };
        Err(ApiError::new(Code::NotFound, "this host runs no proxy", "each host shows the requests of its own", next))
    }

    pub(crate) async fn proxy(&self, request: ProxyRequest) -> Result<Response, ApiError> {
        match request {
            ProxyRequest::Watch { revision, sites_revision } => {
                Ok(Response::ProxyTables(self.watch(revision, sites_revision).await))
            }
            ProxyRequest::Report(report) => Ok(self.link.report(*report, Coordinator::handle_site_report)),
            ProxyRequest::Lookup { host } => self.lookup(host).await.map(Response::Resolved),
            ProxyRequest::Connect { address } => self.check_loopback(address).map(|()| done(false, Vec::new())),
            ProxyRequest::Locate { host, port, trusted } => {
                self.locate(host, port, trusted).await.map(Response::Located)
            }
        }
    }

    /// Checks that the proxy may have a connection to loopback. The control socket then opens it.
    fn check_loopback(&self, address: SocketAddr) -> Result<(), ApiError> {
        let refusal = |why: String| {
            let what = format!("the proxy may not connect to {address}");
            Err(ApiError::new(Code::Permission, what, why, "see `overlayctl status`"))
        };
        if !self.sites.plan.load().leads_to_loopback(address) {
            return refusal("no site leads to this host's loopback there".to_owned());
        }

        let host = self.host_reader.read();
        let proxy = host.residents.get(PROXY_NAME).map_or(&[][..], |proxy| &proxy.addresses);
        sites::loopback_refusal(&host.snapshot.tables, proxy, address).map_or(Ok(()), refusal)
    }

    /// Waits a moment for tables that the proxy does not have. The sites are left out if it has those.
    async fn watch(&self, revision: u64, sites_revision: u64) -> Option<Box<ProxyTables>> {
        let mut receiver = self.sites.tables.subscribe();
        let change = receiver.wait_for(|tables| tables.revision != 0 && tables.revision != revision);
        let newer = Arc::clone(&*timeout(WATCH_TIMEOUT, change).await.ok()?.ok()?);

        let mut tables = Box::new(ProxyTables::clone(&newer));
        if tables.sites_revision == sites_revision {
            tables.sites = None;
        }
        Some(tables)
    }

    async fn locate(&self, host: String, port: u16, trusted: Vec<String>) -> Result<Vec<SocketAddr>, ApiError> {
        if let Some(proxies) = self.inner_name_proxies(&host) {
            return Ok(proxies.into_iter().map(|address| SocketAddr::new(address, port)).collect());
        }
        let resolved = match host.parse() {
            Ok(address) => Ok(vec![address]),
            Err(_) => self.lookup(host.clone()).await,
        };
        let addresses = resolved.clone().unwrap_or_default();
        let servers =
            self.consult(unix_ms(), move |here| trusted_servers(&host, port, &addresses, &trusted, here)).await?;
        if !servers.is_empty() {
            return Ok(servers);
        }

        resolved?;
        Err(ApiError::new(
            Code::NotFound,
            "no upstream is eligible",
            "no trusted host has a healthy instance with that name and port",
            "name its host in the site's `hosts`, or in the proxy's `otlp_hosts`",
        ))
    }

    /// The proxies that serve an inner name.
    fn inner_name_proxies(&self, host: &str) -> Option<Vec<IpAddr>> {
        let label = host.strip_suffix(&format!(".site.{}", self.sites.tables.borrow().domain))?;
        self.sites.requirements.borrow().names.get(label).cloned()
    }

    async fn lookup(&self, host: String) -> Result<Vec<IpAddr>, ApiError> {
        if let Some(proxies) = self.inner_name_proxies(&host) {
            return Ok(proxies);
        }

        let domain = self.sites.tables.borrow().domain.clone();
        let catalogue = &self.service_state.catalogue.load().catalogue;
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
            .map_err(|_| failed("earlier lookups are still waiting for a response".into()))?;

        let found = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            overlay_resolver::lookup(&host, 0)
        });
        let found = found.await.map_err(|_| ended("lookup"))?.map_err(|error| failed(error.to_string()))?;
        Ok(found.iter().map(std::net::SocketAddr::ip).collect())
    }
}
