//! One run of a simulated daemon's coordinator: its inputs, its jobs and its files.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_control::api::Problem;
use overlay_director::coordinator::{
    Coordinator, CoordinatorInput, CoordinatorJob, HostState, JobResult, ProxyKind, SavedMesh,
};
use overlay_director::definitions::ProposalReview;
use overlay_director::exposure::ExposureContext;
use overlay_director::sites::{GossipInputs, SiteCheckpoint, SiteContext, SitePlanner, SitesPlan};
use overlay_director::{ClockReading, Director, DirectorInput, DirectorOutputs};
use overlay_routing::definitions::Definitions;
use overlay_routing::gossip::{Gossip, GossipEvent};
use overlay_routing::networks::ClusterNetworks;
use overlay_services::DnsZone;
use overlay_wire::gossip::RecordKind;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::proxy::Table;
use crate::sim::machine::Machine;

/// The state files, which survive a crash.
#[derive(Debug, Default)]
pub(super) struct Files {
    sites: File,
    mesh: File,
}

#[derive(Debug, Default)]
struct File(Option<String>);

impl File {
    fn load<T: DeserializeOwned + Default>(&self) -> T {
        self.0.as_deref().map(|json| serde_json::from_str(json).expect("the file is intact")).unwrap_or_default()
    }

    fn save(&mut self, state: &impl Serialize) -> Result<(), ApiError> {
        self.0 = Some(serde_json::to_string(state).expect("the state is JSON"));
        Ok(())
    }
}

/// The state that a crash loses.
#[derive(Debug)]
pub(super) struct Daemon {
    pub(super) coordinator: Coordinator,
    planner: SitePlanner,
    /// Gossip's definitions, as the coordinator knows them.
    pub(super) definitions: Definitions,
    pub(super) host: HostState,
    /// The jobs in flight, each with the time at which it takes effect.
    pub(super) jobs: Vec<(Instant, CoordinatorJob)>,
    /// The networks that the host knew when its newest plan of sites began.
    pub(super) planned_networks: Arc<ClusterNetworks>,
    pub(super) plan: Arc<SitesPlan>,
    zone: Option<Arc<DnsZone>>,
    pub(super) site_table: Table,
    pub(super) mesh_table: Table,
    pub(super) site_problems: Vec<Problem>,
    pub(super) mesh_problems: Vec<Problem>,
    /// A defect for the controls: this proxy's way is reported as open, but the director never gets the facts.
    pub(super) drops_facts_of: Option<ProxyKind>,
}

impl Daemon {
    pub(super) fn start(host: HostState, files: &Files, director: &mut Director, now: Instant) -> Self {
        let sites: SiteCheckpoint = files.sites.load();
        let mesh: SavedMesh = files.mesh.load();
        director.handle_input(DirectorInput::Proxies(Arc::new(sites.facts.clone())), now);
        director.handle_input(DirectorInput::Mesh(Arc::new(mesh.facts.clone())), now);

        let mut coordinator = Coordinator::new(sites.clone(), mesh);
        coordinator.handle_start(&host, now);

        Self {
            coordinator,
            planner: SitePlanner::load(sites),
            definitions: Definitions::default(),
            host,
            jobs: Vec::new(),
            planned_networks: Arc::default(),
            plan: Arc::default(),
            zone: None,
            site_table: Table::default(),
            mesh_table: Table::default(),
            site_problems: Vec::new(),
            mesh_problems: Vec::new(),
            drops_facts_of: None,
        }
    }

    /// Passes the results of the director's turn on to the coordinator.
    pub(super) fn follow_director(&mut self, outputs: &DirectorOutputs, machine: &Machine) {
        self.host.snapshot = Arc::clone(&machine.snapshot);
        if let Some(view) = &outputs.view {
            self.host.view = Arc::clone(view);
        }
        if let Some(zone) = &outputs.zone {
            self.zone = Some(Arc::new(zone.clone()));
        }
        if !Arc::ptr_eq(&self.host.catalogue, &machine.catalogue) {
            self.host.catalogue = Arc::clone(&machine.catalogue);
            self.coordinator.handle_input(CoordinatorInput::Catalogue);
        }
        if outputs.service_problems.is_some() {
            self.coordinator.handle_input(CoordinatorInput::MembersHeard);
        }

        for event in &outputs.gossip {
            if let GossipEvent::RecordChanged { key } = event
                && key.kind == RecordKind::SITES
                && key.owner != self.host.id
            {
                self.coordinator.handle_input(CoordinatorInput::Document(key.owner));
            }
        }
    }

    /// The cluster as this daemon knows it, once its director has run.
    pub(super) fn scene(&self, config: Arc<Config>, now_ms: u64) -> Option<ExposureContext> {
        Some(ExposureContext {
            policy: Arc::clone(&config.policy),
            host: HostState { config, ..self.host.clone() },
            zone: self.zone.clone()?,
            plan: Arc::clone(&self.plan),
            definitions: self.definitions.clone(),
            edge: Arc::default(),
            now_ms,
        })
    }

    pub(super) fn start_job(&mut self, job: CoordinatorJob, end: Instant) {
        if matches!(job, CoordinatorJob::PlanSites { .. }) {
            self.planned_networks = Arc::clone(&self.host.view.networks);
        }
        self.jobs.push((end, job));
    }

    /// Finishes the jobs that are due. The director's turn must follow before the coordinator's.
    pub(super) fn finish_jobs(
        &mut self,
        files: &mut Files,
        director: &mut Director,
        gossip: &mut Gossip,
        now: ClockReading,
    ) {
        let due: Vec<_> = self.jobs.extract_if(.., |(end, _)| *end <= now.instant).collect();

        for (_, job) in due {
            let result = match job {
                CoordinatorJob::PlanSites { inputs, unread } => {
                    let news = GossipInputs::read(gossip, &self.host.view, &unread);
                    JobResult::SitesPlanned(Box::new(self.planner.plan(&inputs, &news, now.unix_ms)))
                }
                CoordinatorJob::OpenSiteWays { facts, publication } => {
                    publication.apply(gossip, now);
                    self.open_way(ProxyKind::Sites, facts.map(DirectorInput::Proxies), director, now)
                }
                CoordinatorJob::SaveSites => {
                    let outcome = self.planner.save(|saved| files.sites.save(saved));
                    JobResult::Saved(ProxyKind::Sites, outcome)
                }
                CoordinatorJob::PlanMesh(job) => {
                    JobResult::MeshPlanned(Box::new(job.run(&Mutex::default(), now.unix_ms)))
                }
                CoordinatorJob::OpenMeshWays(facts) => {
                    self.open_way(ProxyKind::Mesh, Some(DirectorInput::Mesh(facts)), director, now)
                }
                CoordinatorJob::SaveMesh(saved) => JobResult::Saved(ProxyKind::Mesh, files.mesh.save(&saved)),
            };
            self.coordinator.handle_job_result(result);
        }
    }

    pub(super) fn follow_definitions(&mut self, gossip: &Gossip) {
        self.definitions = gossip.definitions().clone();
        self.coordinator.handle_definitions(&self.definitions);
    }

    /// Handles an administrator's request to change definitions, which must be valid. The machine saves them in its next turn.
    pub(super) fn write(
        &mut self,
        gossip: &mut Gossip,
        now: ClockReading,
        decide: impl FnOnce(&Definitions, &SiteContext<'_>) -> ProposalReview,
    ) {
        let inputs = self.coordinator.site_inputs(&self.host);
        let news = GossipInputs::read(gossip, &self.host.view, &BTreeSet::new());
        let review = decide(gossip.definitions(), &inputs.site_context(&news, now.unix_ms));
        assert_eq!(review.faults, []);

        let entries = gossip.sign_edits(review.edits, now.unix_ms).expect("every host has the permission");
        gossip.commit_definitions(entries, now.instant);
        self.coordinator.handle_write();
    }

    fn open_way(
        &self,
        kind: ProxyKind,
        facts: Option<DirectorInput>,
        director: &mut Director,
        now: ClockReading,
    ) -> JobResult {
        if let Some(facts) = facts
            && self.drops_facts_of != Some(kind)
        {
            director.handle_input(facts, now.instant);
        }

        director.request(&[]);
        JobResult::WayOpened(kind)
    }
}
