//! The steps of a round for sites.
//!
//! In a cluster without sites there is no timer, and each new catalogue is only searched for labels that claim a name.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::{PROXY_NAME, Problem, ProxyReport, ProxyRunState, ProxyState, ProxyTables, UpstreamFailure};
use overlay_routing::definitions::Definitions;
use overlay_wire::HostId;
use overlay_wire::definition::DefinitionKind;
use overlay_wire::gossip::sites::EntryParts;

use super::messages::{CoordinatorAction, CoordinatorInput, CoordinatorJob, HostState, SitePublication, WriteId};
use super::round::{ProxyFeature, RoundContext, RoundDue};
use super::supervisor::{ProxyDemand, ProxyEndpoint, ProxyKind, ProxyPhase, ProxySupervisor, ReportAck};
use crate::ProxyRequirements;
use crate::sites::{
    LookupSchedule, MeshDefinitions, PlannedSites, ResolvedAddresses, SiteCheckpoint, SiteInputs, SitesPlan,
    has_claims, has_same_sites,
};

/// The most bytes of a proxy's state, which every member stores.
const MAX_STATE_BYTES: usize = 500_000;
/// An oversized state loses an authority certificate of this size or more.
const OVERSIZED_AUTHORITY_BYTES: usize = 4096;
/// The length of a SHA-256 fingerprint in hexadecimal.
const MAX_KEY_CHARS: usize = 64;

#[derive(Debug)]
pub(super) struct SitesFeature {
    pub(super) supervisor: ProxySupervisor,
    pub(super) lookups: LookupSchedule,
    /// The TCP ports at which this daemon listens.
    pub(super) daemon_ports: Vec<u16>,
    /// The proxy's last reported state. Only the supervisor knows whether it still serves.
    reported_state: ProxyState,
    has_heard_members: bool,
    /// The members whose documents have changed since they were read.
    unread: BTreeSet<HostId>,
    last_write: WriteId,
    /// The definitions at their last change.
    definitions: Definitions,
    /// The plan in effect, without its tables and document.
    plan: Arc<SitesPlan>,
    /// The requirements that the director has been given.
    requirements: Arc<ProxyRequirements>,
    /// The proxy's tables. Their revision is 0 until the first complete plan.
    tables: Arc<ProxyTables>,
    progress: SitesProgress,
}

/// The state that is reset at every start.
#[derive(Debug, Default)]
struct SitesProgress {
    has_updates: bool,
    has_new_definitions: bool,
    is_in_use: bool,
    /// The inputs of the newest plan.
    inputs: Option<SiteInputs>,
    /// The last write that the newest plan includes.
    planned_write: WriteId,
    /// A plan for which the packet path is not open yet.
    pending_plan: Option<SitesPlan>,
    /// Whether the packet path and the proxy may act on the newest plan.
    is_plan_complete: bool,
    /// This host's document, as gossip has it.
    document: Option<EntryParts>,
    /// Definitions that the mesh has not been given yet.
    mesh_definitions: Option<MeshDefinitions>,
    must_save: bool,
}

impl SitesFeature {
    pub(super) fn new(saved: SiteCheckpoint) -> Self {
        let endpoint =
            ProxyEndpoint { name: PROXY_NAME.to_owned(), addresses: Vec::new(), is_serving: saved.proxy.is_serving };

        Self {
            supervisor: ProxySupervisor::new(ProxyKind::Sites, vec![endpoint]),
            lookups: LookupSchedule::new(saved.lookups),
            daemon_ports: Vec::new(),
            reported_state: saved.proxy,
            has_heard_members: false,
            unread: BTreeSet::new(),
            last_write: WriteId::default(),
            definitions: Definitions::default(),
            plan: Arc::default(),
            requirements: Arc::new(saved.facts),
            tables: Arc::default(),
            progress: SitesProgress::default(),
        }
    }

    pub(super) fn start(&mut self, host: &HostState) {
        self.supervisor.start(ProxyPhase::Unneeded);
        self.unread.extend(host.view.members.iter().map(|member| member.host));
        // Only a plan can tell that there are no sites.
        self.progress = SitesProgress { has_updates: true, is_in_use: true, ..SitesProgress::default() };
    }

    pub(super) fn handle_input(&mut self, input: CoordinatorInput) {
        match input {
            CoordinatorInput::Catalogue => self.progress.has_updates = true,
            CoordinatorInput::Residents => self.progress.has_updates |= self.progress.is_in_use,
            CoordinatorInput::Kubernetes | CoordinatorInput::Filter => {}
            CoordinatorInput::Document(member) => {
                self.unread.insert(member);
                self.progress.has_updates = true;
            }
            CoordinatorInput::MembersHeard => {
                self.progress.has_updates |= !self.has_heard_members;
                self.has_heard_members = true;
            }
        }
    }

    pub(super) fn handle_definitions(&mut self, definitions: &Definitions) {
        let concerns_urls =
            self.plan.urls.has_any && !definitions.has_same(&self.definitions, DefinitionKind::PUBLIC_ADDRESS);
        let forgets_guards = !definitions.has_same(&self.definitions, DefinitionKind::KEPT_GUARDS);
        if concerns_urls || forgets_guards || !has_same_sites(definitions, &self.definitions) {
            self.progress.has_new_definitions = true;
            self.progress.has_updates = true;
        }

        self.definitions = definitions.clone();
    }

    pub(super) fn handle_write(&mut self) -> WriteId {
        self.last_write.0 += 1;
        self.last_write
    }

    pub(super) fn handle_plan(&mut self, planned: PlannedSites) {
        self.progress.pending_plan = Some(planned.plan);
        self.progress.is_plan_complete = planned.is_complete;
        self.progress.must_save = planned.must_save;
    }

    pub(super) fn handle_lookup(&mut self, name: &str, result: Result<ResolvedAddresses, String>) {
        self.progress.has_updates |= self.lookups.handle_result(name, result);
    }

    pub(super) fn handle_report(&mut self, report: ProxyReport) -> ReportAck {
        if let Some((state, _)) = &report.state {
            self.reported_state = bounded(state.clone());
        }

        self.supervisor.requests.add_stats(&report.figures);
        self.supervisor.handle_report(PROXY_NAME, &[], report)
    }

    /// Gives way at once if another host runs the proxy. Otherwise this host keeps the public address for a few seconds,
    /// because connections wait in systemd's sockets while the proxy restarts.
    pub(super) fn handle_proxy_exit(&mut self, host: &HostState) {
        let Some((name, _)) = &self.tables.proxy else { return };
        let Some(proxy) = self.plan.list.proxies.iter().find(|proxy| proxy.name == *name) else { return };

        let own_name = &host.config.node.name;
        let has_standby =
            proxy.hosts.iter().any(|other| other.name != *own_name && other.state == ProxyRunState::Running);
        if has_standby {
            self.supervisor.handle_exit();
        }
    }

    pub(super) fn poll_mesh_definitions(&mut self) -> Option<MeshDefinitions> {
        self.progress.mesh_definitions.take()
    }

    pub(super) fn proxy_state(&self) -> ProxyState {
        ProxyState { is_serving: self.supervisor.is_serving(), ..self.reported_state.clone() }
    }

    pub(super) fn inputs(&self, host: &HostState) -> SiteInputs {
        let has_devices = !host.snapshot.tables.policy.devices().is_empty();
        let has_lists = self.plan.judges_containers();
        SiteInputs {
            own: host.id,
            config: Arc::clone(&host.config),
            view: Arc::clone(&host.view),
            catalogue: Arc::clone(&host.catalogue),
            proxy: Box::new(self.proxy_state()),
            endpoint: host.residents.get(PROXY_NAME).map(|proxy| proxy.addresses.clone()).unwrap_or_default(),
            own_addresses: host.own_addresses.clone(),
            has_heard_members: self.has_heard_members,
            device_filter: host.residents.contains_key(PROXY_NAME).then(|| Arc::clone(&host.snapshot)),
            depends_on_filter: has_devices || has_lists || self.plan.urls.has_loopback,
            lookups: Arc::clone(&self.lookups.results),
            daemon_ports: self.daemon_ports.clone(),
        }
    }

    fn has_unplanned_write(&self) -> bool {
        self.progress.planned_write < self.last_write
    }

    fn is_plan_outdated(&self, inputs: &SiteInputs, now_ms: u64) -> bool {
        let has_expired = self.plan.due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        if has_expired || self.progress.has_new_definitions || self.has_unplanned_write() || !self.unread.is_empty() {
            return true;
        }
        if self.progress.inputs.as_ref().is_some_and(|planned| planned.is_same(inputs)) {
            return false;
        }

        let needs_first_tables = self.has_heard_members && !self.was_planned_after_hearing();
        self.progress.is_in_use || needs_first_tables || has_claims(&inputs.catalogue)
    }

    fn was_planned_after_hearing(&self) -> bool {
        self.progress.inputs.as_ref().is_some_and(|inputs| inputs.has_heard_members)
    }

    fn activate(&mut self, mut plan: SitesPlan, context: &mut RoundContext<'_>) {
        let tables = take(&mut plan.tables);
        if self.progress.is_plan_complete {
            self.lookups.handle_names(&plan.urls.lookups);
            self.send_tables(tables, context);
            self.supervisor.requests.figures.retain(|(site, _), _| site.is_empty() || plan.has_site(site));

            // An earlier plan has only waited for the instances of sites.
            if self.was_planned_after_hearing() {
                self.progress.mesh_definitions = Some(plan.mesh.clone());
            }
        }

        self.progress.is_in_use = !plan.list.sites.is_empty()
            || !plan.list.proxies.is_empty()
            || !plan.list.delegations.is_empty()
            || !plan.problems.is_empty();

        self.plan = Arc::new(plan);
        context.actions.push_back(CoordinatorAction::ShowSites(Arc::clone(&self.plan)));
        context.actions.push_back(CoordinatorAction::AcknowledgeWrites(self.progress.planned_write));
    }

    /// Sends tables under a new revision, unless the proxy has the same already.
    fn send_tables(&mut self, mut tables: ProxyTables, context: &mut RoundContext<'_>) {
        tables.is_tapped = self.supervisor.requests.is_tapped();
        tables.revision = self.tables.revision;
        tables.sites_revision = self.tables.sites_revision;
        if tables == *self.tables {
            return;
        }

        tables.revision = context.next_revision(self.tables.revision);
        if tables.sites != self.tables.sites {
            tables.sites_revision = tables.revision;
        }

        self.tables = Arc::new(tables);
        context.actions.push_back(CoordinatorAction::SendSiteTables(Arc::clone(&self.tables)));
    }
}

impl ProxyFeature for SitesFeature {
    const KIND: ProxyKind = ProxyKind::Sites;

    fn supervisor(&mut self) -> &mut ProxySupervisor {
        &mut self.supervisor
    }

    fn is_in_use(&self) -> bool {
        self.progress.is_in_use
    }

    fn due(&self, context: &RoundContext<'_>) -> RoundDue {
        if self.has_unplanned_write() {
            return RoundDue::Immediately;
        }
        if self.progress.has_updates {
            return RoundDue::At(context.now.instant);
        }

        let Some(due_ms) = self.plan.due_ms else { return RoundDue::Never };
        let remaining = Duration::from_millis(due_ms.saturating_sub(context.now.unix_ms));
        context.now.instant.checked_add(remaining).map_or(RoundDue::Never, RoundDue::At)
    }

    fn handle_tick(&mut self, now: Instant) {
        self.supervisor.handle_tick(now);
    }

    fn plan(&mut self, context: &mut RoundContext<'_>) -> Option<CoordinatorJob> {
        self.progress.has_updates = false;

        let inputs = self.inputs(context.host);
        if !self.is_plan_outdated(&inputs, context.now.unix_ms) {
            return None;
        }

        self.progress.inputs = Some(inputs.clone());
        self.progress.planned_write = self.last_write;
        self.progress.has_new_definitions = false;
        Some(CoordinatorJob::PlanSites { inputs, unread: take(&mut self.unread) })
    }

    fn open_path(&mut self, _: &mut RoundContext<'_>) -> Option<CoordinatorJob> {
        let progress = &mut self.progress;
        let plan = progress.pending_plan.as_mut()?;

        let mut facts = None;
        if progress.is_plan_complete && plan.facts != *self.requirements {
            self.requirements = Arc::new(plan.facts.clone());
            facts = Some(Arc::clone(&self.requirements));
        }

        // The members keep the document of the last run until this host is sure that it has none.
        let planned = take(&mut plan.published);
        let is_sure = progress.is_plan_complete || !planned.is_empty();
        let mut document = None;
        if is_sure && progress.document.as_ref() != Some(&planned) {
            progress.document = Some(planned.clone());
            document = Some(planned);
        }

        if facts.is_none() && document.is_none() {
            return None;
        }
        Some(CoordinatorJob::OpenSiteWays {
            facts,
            publication: SitePublication { document, first_to: plan.waiting.clone() },
        })
    }

    fn tell_proxy(&mut self, context: &mut RoundContext<'_>) {
        if let Some(plan) = self.progress.pending_plan.take() {
            self.activate(plan, context);
        }

        // A tap begins and ends without a new plan.
        if self.has_tables() && self.tables.is_tapped != self.supervisor.requests.is_tapped() {
            self.send_tables(ProxyTables::clone(&self.tables), context);
        }

        let demand = if self.tables.proxy.is_some() { ProxyDemand::Wanted } else { ProxyDemand::Unwanted };
        self.supervisor.handle_demand(demand, context.now.instant);
    }

    fn has_tables(&self) -> bool {
        self.tables.revision != 0
    }

    fn save(&mut self) -> Option<CoordinatorJob> {
        take(&mut self.progress.must_save).then_some(CoordinatorJob::SaveSites)
    }

    fn problems(&self, _: &HostState, unsaved: Option<Problem>) -> Option<Vec<Problem>> {
        if !self.has_tables() {
            return None;
        }

        let mut problems = Vec::new();
        if self.supervisor.phase() == ProxyPhase::Down
            && let Some((name, _)) = &self.tables.proxy
        {
            problems.push(outage(name));
        }
        problems.extend_from_slice(&self.plan.problems);
        problems.extend_from_slice(self.supervisor.problems());
        problems.extend(unsaved);
        Some(problems)
    }
}

/// Cuts a proxy's state down to the size that members store, and counts the certificates that it loses.
fn bounded(mut state: ProxyState) -> ProxyState {
    state.failures = UpstreamFailure::bounded(&state.failures);
    state.key_holders = state.key_holders.into_iter().take(ProxyState::MAX_KEY_HOLDERS).collect();
    let listed = |state: &ProxyState| state.certificates.len() + state.further_files.len();
    let listed_before = listed(&state);

    while serde_json::to_vec(&state).is_ok_and(|json| json.len() > MAX_STATE_BYTES) {
        state.authority.take_if(|certificate| certificate.len() >= OVERSIZED_AUTHORITY_BYTES);
        state.key = state.key.chars().take(MAX_KEY_CHARS).collect();
        state.failures.truncate(state.failures.len() / 2);

        // A sound proxy never has this many.
        if state.certificates.is_empty() && state.further_files.is_empty() {
            state.devices.clear();
        }

        // The other proxies need the first list to share certificates, so it goes last.
        if state.further_files.is_empty() {
            state.certificates.truncate(state.certificates.len() / 2);
        } else {
            let kept = state.further_files.len() / 2;
            state.further_files = state.further_files.into_iter().take(kept).collect();
        }
    }

    state.unlisted_certificates = state.unlisted_certificates.saturating_add(listed_before - listed(&state));
    state
}

fn outage(proxy: &str) -> Problem {
    let next = "read `journalctl -u overlay-proxy -u overlay-proxy.socket`; \
                `ss -tlnp` shows whether another program has port 80 or 443";

    Problem {
        code: ProblemCode::ProxyDown.into(),
        what: format!("the proxy {proxy} does not run on this host"),
        why: "overlay-proxy has not started, or has stopped reporting".to_owned(),
        next: next.to_owned(),
    }
}
