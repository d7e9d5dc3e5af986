//! The steps of a round for the mesh.
//!
//! On a host that needs no mesh proxy there is no timer, and each new catalogue is only searched for labels.

use std::collections::VecDeque;
use std::mem::{replace, take};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{MESH_NAME, MeshRunState, MeshTables, Problem, ProxyReport, UpstreamFailure};
use overlay_plumbing::attachment::LocalAttachments;

use super::mesh_problems;
use super::messages::{CoordinatorAction, CoordinatorInput, CoordinatorJob, HostState, SavedMesh};
use super::round::{ProxyFeature, RoundContext, RoundDue};
use super::supervisor::{ProxyDemand, ProxyEndpoint, ProxyKind, ProxyPhase, ProxySupervisor, ReportAck};
use crate::mesh::{MeshPlan, MeshPlanJob, MeshPlanner, MeshRequirements, PairMetrics, PlannedMesh};
use crate::sites::MeshDefinitions;

/// How long a proxy that nothing needs any more may finish its connections.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long it stays if it has none. Its last report is a second old, and connections may have opened since.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct MeshFeature {
    pub(super) supervisor: ProxySupervisor,
    pub(super) metrics: PairMetrics,
    /// The failures towards instances that the proxy has last reported.
    pub(super) failures: Vec<UpstreamFailure>,
    /// `None` until this host has heard from the members.
    definitions: Option<Arc<MeshDefinitions>>,
    /// The requirements that the director has been given.
    requirements: Arc<MeshRequirements>,
    /// The proxy's tables. Their revision is 0 until the first plan.
    tables: Arc<MeshTables>,
    progress: MeshProgress,
}

/// The state that is reset at every start.
#[derive(Debug, Default)]
struct MeshProgress {
    is_plan_outdated: bool,
    has_new_attachments: bool,
    /// A job takes the planner along, and its result brings it back.
    planner: MeshPlanner,
    plan: Option<MeshPlan>,
    /// The proxy's settings that go with the plan.
    settings: Option<String>,
    /// The attachments in the last round.
    attachments: LocalAttachments,
    /// The proxy's endpoints that go with the requirements.
    endpoints: Vec<ProxyEndpoint>,
    /// When a service or a rule last needed the proxy.
    last_needed: Option<Instant>,
    must_save: bool,
}

impl MeshFeature {
    pub(super) fn new(saved: SavedMesh) -> Self {
        Self {
            supervisor: ProxySupervisor::new(ProxyKind::Mesh, saved.proxies),
            metrics: PairMetrics::default(),
            failures: Vec::new(),
            definitions: None,
            requirements: Arc::new(saved.facts),
            tables: Arc::default(),
            progress: MeshProgress::default(),
        }
    }

    pub(super) fn start(&mut self, now: Instant) {
        self.supervisor.start(match self.requirements.run {
            MeshRunState::Unneeded => ProxyPhase::Unneeded,
            MeshRunState::Starting => ProxyPhase::Starting { since: now },
            MeshRunState::Running => ProxyPhase::Running,
            MeshRunState::Down => ProxyPhase::Down,
        });

        self.progress = MeshProgress {
            is_plan_outdated: true,
            planner: MeshPlanner::after(&self.requirements.ways),
            endpoints: self.supervisor.endpoints(),
            ..MeshProgress::default()
        };
    }

    pub(super) fn handle_input(&mut self, input: CoordinatorInput) {
        match input {
            CoordinatorInput::Catalogue | CoordinatorInput::Kubernetes => self.progress.is_plan_outdated = true,
            CoordinatorInput::Residents => self.progress.has_new_attachments = true,
            // Every iteration looks for rules about requests.
            CoordinatorInput::Filter => {}
            CoordinatorInput::Document(_) | CoordinatorInput::MembersHeard => {}
        }
    }

    pub(super) fn handle_definitions(&mut self, definitions: MeshDefinitions) {
        if self.definitions.as_deref() != Some(&definitions) {
            self.definitions = Some(Arc::new(definitions));
            self.progress.is_plan_outdated = true;
        }
    }

    pub(super) fn handle_plan(&mut self, mut planned: PlannedMesh, actions: &mut VecDeque<CoordinatorAction>) {
        actions.push_back(CoordinatorAction::ShowMesh(take(&mut planned.plan.list)));

        self.progress.planner = planned.planner;
        self.progress.plan = Some(planned.plan);
        self.progress.settings = planned.settings;
    }

    /// Takes a report, unless its addresses belong to no endpoint that a proxy may have.
    pub(super) fn handle_report(
        &mut self,
        addresses: &[IpAddr],
        report: ProxyReport,
        host: &HostState,
        now: Instant,
    ) -> ReportAck {
        // The proxy must not hand its rights to another container. A pod's endpoint has no fixed name.
        let is_node = host.config.node.is_kubernetes_node;
        let mut eligible = host.residents.iter().filter(|(name, _)| is_node || *name == MESH_NAME);
        let sender =
            eligible.find(|(_, attachment)| addresses.iter().any(|address| attachment.addresses.contains(address)));
        let Some((name, attachment)) = sender else { return ReportAck::StateMissing };

        if let Some((state, _)) = &report.state {
            self.failures = UpstreamFailure::bounded(&state.failures);
        }
        for growth in &report.figures {
            self.metrics.add(growth, now);
        }
        self.supervisor.handle_report(name, &attachment.addresses, report)
    }

    /// Forgets the proxies and the tickets of containers that have gone.
    fn follow_attachments(&mut self, context: &mut RoundContext<'_>) {
        let attachments = &context.host.residents;
        let before = replace(&mut self.progress.attachments, Arc::clone(attachments));
        self.progress.has_new_attachments = false;
        self.supervisor.handle_attachments(attachments);
        if !self.is_in_use() || Arc::ptr_eq(&before, attachments) {
            return;
        }

        let mut released = Vec::new();
        for (name, former) in before.iter() {
            if attachments.get(name).is_none_or(|current| current.lease != former.lease) {
                released.extend_from_slice(&former.addresses);
            }
        }
        if !released.is_empty() {
            context.actions.push_back(CoordinatorAction::EndTickets(released));
        }
    }

    fn update_demand(&mut self, host: &HostState, now: Instant) {
        let has_services = match &self.progress.plan {
            // A port that has left the mesh has connections only in a proxy that still runs.
            Some(plan) => plan.services.iter().any(|service| !service.is_ending || self.supervisor.is_serving()),
            None => self.is_in_use(),
        };

        if has_services || host.has_request_rules {
            self.progress.last_needed = Some(now);
        } else {
            let timeout = if self.supervisor.connections() > 0 { DRAIN_TIMEOUT } else { IDLE_TIMEOUT };
            self.progress.last_needed.take_if(|last_needed| *last_needed + timeout <= now);
        }

        let demand = if self.progress.last_needed.is_some() { ProxyDemand::Wanted } else { ProxyDemand::Unwanted };
        self.supervisor.handle_demand(demand, now);
    }

    fn current_requirements(&self) -> MeshRequirements {
        MeshRequirements {
            run: match self.supervisor.phase() {
                ProxyPhase::Unneeded => MeshRunState::Unneeded,
                ProxyPhase::Starting { .. } => MeshRunState::Starting,
                ProxyPhase::Running => MeshRunState::Running,
                ProxyPhase::Down => MeshRunState::Down,
            },
            serving: self.supervisor.serving_addresses().to_vec(),
            proxies: self.progress.endpoints.iter().flat_map(|endpoint| &endpoint.addresses).copied().collect(),
            ways: self.progress.plan.as_ref().map_or(&self.requirements.ways, |plan| &plan.ways).clone(),
        }
    }
}

impl ProxyFeature for MeshFeature {
    const KIND: ProxyKind = ProxyKind::Mesh;

    fn supervisor(&mut self) -> &mut ProxySupervisor {
        &mut self.supervisor
    }

    fn is_in_use(&self) -> bool {
        self.requirements.run != MeshRunState::Unneeded
    }

    fn due(&self, context: &RoundContext<'_>) -> RoundDue {
        let has_updates =
            if self.is_in_use() { self.progress.has_new_attachments } else { context.host.has_request_rules };
        if has_updates || self.progress.is_plan_outdated { RoundDue::At(context.now.instant) } else { RoundDue::Never }
    }

    fn handle_tick(&mut self, now: Instant) {
        self.supervisor.handle_tick(now);
        self.metrics.handle_timeout(now);
    }

    fn plan(&mut self, context: &mut RoundContext<'_>) -> Option<CoordinatorJob> {
        let is_outdated = take(&mut self.progress.is_plan_outdated);
        let due_ms = self.progress.plan.as_ref().and_then(|plan| plan.due_ms);
        let has_expired = due_ms.is_some_and(|due_ms| due_ms <= context.now.unix_ms);
        if !is_outdated && !has_expired {
            return None;
        }

        let definitions = self.definitions.clone()?;
        let planner = take(&mut self.progress.planner);
        Some(CoordinatorJob::PlanMesh(MeshPlanJob {
            planner,
            definitions,
            catalogue: Arc::clone(&context.host.catalogue),
            host: context.host.config.node.name.clone(),
        }))
    }

    fn open_path(&mut self, context: &mut RoundContext<'_>) -> Option<CoordinatorJob> {
        self.follow_attachments(context);
        self.update_demand(context.host, context.now.instant);

        let endpoints = self.supervisor.endpoints();
        if endpoints != self.progress.endpoints {
            self.progress.endpoints = endpoints;
            self.progress.must_save = true;
        }

        let requirements = self.current_requirements();
        if requirements == *self.requirements {
            return None;
        }

        self.requirements = Arc::new(requirements);
        self.progress.must_save = true;
        Some(CoordinatorJob::OpenMeshWays(Arc::clone(&self.requirements)))
    }

    fn tell_proxy(&mut self, context: &mut RoundContext<'_>) {
        let Some(plan) = &self.progress.plan else { return };
        let is_wanted = self.is_in_use();
        let is_tapped = self.supervisor.requests.is_tapped();
        let host = &context.host.config.node.name;

        // This runs every second, so the plan is compared before it is copied.
        let sent = &self.tables;
        let is_current = sent.revision != 0
            && sent.is_wanted == is_wanted
            && sent.is_tapped == is_tapped
            && sent.host == *host
            && sent.settings == self.progress.settings
            && sent.services == plan.services
            && sent.pools == plan.pools
            && sent.shares == plan.shares
            && sent.former == plan.former
            && sent.numbers == plan.ways.numbers;
        if is_current {
            return;
        }

        self.tables = Arc::new(MeshTables {
            revision: context.next_revision(sent.revision),
            is_wanted,
            is_tapped,
            host: host.clone(),
            settings: self.progress.settings.clone(),
            services: plan.services.clone(),
            pools: plan.pools.clone(),
            shares: plan.shares.clone(),
            former: plan.former.clone(),
            numbers: plan.ways.numbers.clone(),
        });
        context.actions.push_back(CoordinatorAction::SendMeshTables(Arc::clone(&self.tables)));
    }

    fn has_tables(&self) -> bool {
        self.progress.plan.is_some()
    }

    fn save(&mut self) -> Option<CoordinatorJob> {
        if !take(&mut self.progress.must_save) {
            return None;
        }

        let saved =
            SavedMesh { facts: MeshRequirements::clone(&self.requirements), proxies: self.progress.endpoints.clone() };
        Some(CoordinatorJob::SaveMesh(saved))
    }

    fn problems(&self, host: &HostState, unsaved: Option<Problem>) -> Option<Vec<Problem>> {
        let mut problems = Vec::new();
        if self.supervisor.phase() == ProxyPhase::Down {
            problems.push(mesh_problems::outage(host));
        }
        if let Some(plan) = &self.progress.plan {
            problems.extend_from_slice(&plan.problems);
        }
        problems.extend(unsaved);

        if self.is_in_use() {
            problems.extend(mesh_problems::unchecked_instances(host));
            problems.extend_from_slice(self.supervisor.problems());
        }
        Some(problems)
    }
}
