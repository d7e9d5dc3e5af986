//! The coordinator of one host, under a driver that lets each test decide when a job finishes.

use std::sync::Arc;
use std::time::Duration;

use overlay_config::Config;
use overlay_control::api::{MESH_NAME, MeshRunState, MeshTables, PROXY_NAME, ProxyTables, SiteDefinition};
use overlay_control::{ApiError, Code};
use overlay_plumbing::attachment::LocalAttachment;
use overlay_routing::definitions::ImportedVersion;
use overlay_wire::HostId;
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, VersionAuthor};
use overlay_wire::gossip::sites::SitesEntryKind;
use parking_lot::Mutex;

use super::*;
use crate::definitions::Proposal;
use crate::sites::tests::change_set;
use crate::sites::tests::commit;
use crate::sites::{GossipInputs, SiteCheckpoint, SitePlanner, review};

const OWN: HostId = HostId([1; 16]);
const CONFIG: &str =
    "[node]\nname = 'h1'\nprefixes = ['10.42.1.0/24']\n[overlay]\ncluster = 'c'\npool = ['10.42.0.0/16']";
const SECOND: Duration = Duration::from_secs(1);

struct Driver {
    coordinator: Coordinator,
    planner: SitePlanner,
    store: Definitions,
    host: HostState,
    now: ClockReading,
    disk: Result<(), ApiError>,
    jobs: Vec<CoordinatorJob>,
    seen: Seen,
}

/// The effects of the actions and jobs so far.
#[derive(Default)]
struct Seen {
    site_tables: Arc<ProxyTables>,
    mesh_tables: Arc<MeshTables>,
    site_problems: Vec<String>,
    mesh_problems: Vec<String>,
    mesh_run: MeshRunState,
    signals: Vec<(ProxyKind, ProxyDemand)>,
    ended_tickets: Vec<IpAddr>,
    acknowledged: WriteId,
    site_plans: usize,
}

impl Driver {
    /// A host that has just started with these files.
    fn load(sites: SiteCheckpoint, mesh: SavedMesh) -> Self {
        let host = HostState {
            id: OWN,
            config: Arc::new(Config::parse(CONFIG, "file").unwrap()),
            view: Arc::default(),
            catalogue: Arc::default(),
            residents: Arc::default(),
            own_addresses: Vec::new(),
            snapshot: Arc::default(),
            has_request_rules: false,
        };
        let now = ClockReading { instant: Instant::now(), unix_ms: 1_000_000 };
        let mut coordinator = Coordinator::new(sites.clone(), mesh);
        coordinator.handle_start(&host, now.instant);

        let planner = SitePlanner::load(sites);
        Self {
            coordinator,
            planner,
            store: Definitions::default(),
            host,
            now,
            disk: Ok(()),
            jobs: Vec::new(),
            seen: Seen::default(),
        }
    }

    /// A host without definitions that has heard from the members.
    fn idle() -> Self {
        let mut driver = Self::load(SiteCheckpoint::default(), SavedMesh::default());
        driver.coordinator.handle_input(CoordinatorInput::MembersHeard);
        driver.run_for(SECOND);
        driver
    }

    /// A host that needs both proxies.
    fn busy() -> Self {
        let mut driver = Self::idle();
        driver.define_proxy();
        driver.host.has_request_rules = true;
        driver.run_for(SECOND);
        driver
    }

    fn define_proxy(&mut self) -> WriteId {
        self.define(SitesEntryKind::Proxy, "edge", r#"{"hosts":["h1"]}"#, None)
    }

    fn define_site(&mut self, name: &str, trial_ms: Option<u64>) -> WriteId {
        self.define(SitesEntryKind::Site, name, r#"{"to":"web"}"#, trial_ms)
    }

    fn define(&mut self, subject: SitesEntryKind, name: &str, text: &str, trial_ms: Option<u64>) -> WriteId {
        let inputs = self.coordinator.site_inputs(&self.host);
        let gossip_inputs = GossipInputs::alone(OWN, &self.store);
        let here = inputs.site_context(&gossip_inputs, self.now.unix_ms);
        let change = SiteDefinition { subject, name: name.into(), text: Some(text.into()) };

        let request = change_set(vec![change], trial_ms);
        let proposal = Proposal::new(self.store.clone(), request, here.now_ms).unwrap();
        commit(&mut self.store, review(&proposal, &here), here.now_ms).unwrap();

        self.coordinator.handle_definitions(&self.store);
        self.coordinator.handle_write()
    }

    fn attach(&mut self, name: &str, last_byte: u8) -> IpAddr {
        let address = IpAddr::from([10, 42, 1, last_byte]);
        let attachment = LocalAttachment {
            lease: last_byte.into(),
            addresses: vec![address],
            network: String::new(),
            netns: String::new(),
            names: Vec::new(),
            dns_servers: Vec::new(),
        };

        Arc::make_mut(&mut self.host.residents).insert(name.to_owned(), attachment);
        self.coordinator.handle_input(CoordinatorInput::Residents);
        address
    }

    fn report_mesh(&mut self, address: IpAddr, connections: u32) -> ReportAck {
        self.coordinator.handle_mesh_report(&[address], serving(connections), &self.host, self.now.instant)
    }

    fn iterate(&mut self) {
        self.coordinator.run_due_work(&self.host, self.now);

        while let Some(action) = self.coordinator.poll_action() {
            match action {
                CoordinatorAction::Run(job) => self.jobs.push(job),
                CoordinatorAction::SendSiteTables(tables) => self.seen.site_tables = tables,
                CoordinatorAction::SendMeshTables(tables) => self.seen.mesh_tables = tables,
                CoordinatorAction::SignalDemand(kind, demand) => self.seen.signals.push((kind, demand)),
                CoordinatorAction::EndTickets(addresses) => self.seen.ended_tickets.extend(addresses),
                CoordinatorAction::AcknowledgeWrites(last) => self.seen.acknowledged = last,
                CoordinatorAction::ShowProblems(kind, problems) => {
                    let codes = problems.into_iter().map(|problem| problem.code).collect();
                    match kind {
                        ProxyKind::Sites => self.seen.site_problems = codes,
                        ProxyKind::Mesh => self.seen.mesh_problems = codes,
                    }
                }
                CoordinatorAction::ShowSites(_) | CoordinatorAction::ShowMesh(_) => {}
            }
        }
    }

    fn finish(&mut self, job: CoordinatorJob) {
        let result = match job {
            CoordinatorJob::PlanSites { inputs, .. } => {
                self.seen.site_plans += 1;
                assert!(self.seen.site_plans < 100, "the coordinator plans without end");
                let gossip_inputs = GossipInputs::alone(OWN, &self.store);
                JobResult::SitesPlanned(Box::new(self.planner.plan(&inputs, &gossip_inputs, self.now.unix_ms)))
            }
            CoordinatorJob::OpenSiteWays { .. } => JobResult::WayOpened(ProxyKind::Sites),
            CoordinatorJob::SaveSites => JobResult::Saved(ProxyKind::Sites, self.planner.save(|_| self.disk.clone())),
            CoordinatorJob::PlanMesh(job) => {
                JobResult::MeshPlanned(Box::new(job.run(&Mutex::default(), self.now.unix_ms)))
            }
            CoordinatorJob::OpenMeshWays(requirements) => {
                self.seen.mesh_run = requirements.run;
                JobResult::WayOpened(ProxyKind::Mesh)
            }
            CoordinatorJob::SaveMesh(_) => JobResult::Saved(ProxyKind::Mesh, self.disk.clone()),
        };
        self.coordinator.handle_job_result(result);
    }

    /// Finishes all jobs but the slow ones, while no time passes.
    fn run_except(&mut self, is_slow: fn(&CoordinatorJob) -> bool) {
        self.iterate();
        while let Some(index) = self.jobs.iter().position(|job| !is_slow(job)) {
            let job = self.jobs.remove(index);
            self.finish(job);
            self.iterate();
        }
    }

    fn run_for(&mut self, length: Duration) {
        let end = self.now.instant + length;
        self.run_except(|_| false);

        while let Some(deadline) = self.coordinator.poll_timeout().filter(|deadline| *deadline <= end) {
            self.skip(deadline - self.now.instant);
            self.run_except(|_| false);
        }
        self.skip(end - self.now.instant);
    }

    fn skip(&mut self, length: Duration) {
        self.now.instant += length;
        self.now.unix_ms += length.as_millis() as u64;
    }

    fn site_count(&self) -> usize {
        self.seen.site_tables.sites.as_ref().map_or(0, Vec::len)
    }
}

fn serving(connections: u32) -> ProxyReport {
    let state = ProxyState { is_serving: true, ..ProxyState::default() };
    ProxyReport { state: Some((state, Vec::new())), connections: Some(connections), ..ProxyReport::default() }
}

fn opens_path(job: &CoordinatorJob) -> bool {
    matches!(job, CoordinatorJob::OpenSiteWays { .. } | CoordinatorJob::OpenMeshWays(_))
}

fn plans_sites(job: &CoordinatorJob) -> bool {
    matches!(job, CoordinatorJob::PlanSites { .. })
}

fn full_disk() -> Result<(), ApiError> {
    Err(ApiError::new(Code::Internal, "not saved", "the disk is full", "make room"))
}

#[test]
fn unused_cluster_has_no_timer_and_plans_no_sites() {
    let mut driver = Driver::idle();
    driver.host.catalogue = Arc::default();
    driver.coordinator.handle_input(CoordinatorInput::Catalogue);
    driver.run_for(SECOND);

    assert_eq!(driver.seen.site_plans, 1);
    assert_eq!(driver.coordinator.poll_timeout(), None);
}

#[test]
fn changed_definition_causes_a_plan_only_if_it_concerns_sites() {
    let mut driver = Driver::busy();
    for (kind, plans) in [(DefinitionKind::NETWORK, 0), (DefinitionKind::SITE, 1)] {
        let content = Content { text: Some("{}".to_owned()), trial: None };
        let author = VersionAuthor { host: OWN, name: "h1".to_owned() };
        driver.store.import(
            [ImportedVersion { key: DefinitionId::new(kind, "a"), rank: 1, content, author }],
            driver.now.unix_ms,
        );
        driver.seen.site_plans = 0;

        driver.coordinator.handle_definitions(&driver.store);
        driver.run_for(Duration::ZERO);
        assert_eq!(driver.seen.site_plans, plans);
    }
}

#[test]
fn proxies_and_writers_hear_nothing_until_the_way_is_open() {
    let mut driver = Driver::idle();
    let write = driver.define_proxy();
    driver.host.has_request_rules = true;
    driver.seen = Seen::default();

    driver.run_except(opens_path);
    assert_eq!(driver.seen.site_tables.revision, 0);
    assert_eq!(driver.seen.mesh_tables.revision, 0);
    assert_eq!(driver.seen.signals, []);
    assert!(driver.seen.acknowledged < write);

    driver.run_for(Duration::ZERO);
    assert!(driver.seen.site_tables.proxy.is_some());
    assert!(driver.seen.mesh_tables.is_wanted);
    assert_eq!(driver.seen.signals.len(), 2);
    assert_eq!(driver.seen.acknowledged, write);
}

#[test]
fn plan_begun_before_the_members_were_heard_reaches_no_proxy() {
    let mut driver = Driver::load(SiteCheckpoint::default(), SavedMesh::default());
    driver.define_proxy();
    driver.run_except(opens_path);

    driver.coordinator.handle_input(CoordinatorInput::MembersHeard);
    driver.run_except(plans_sites);
    assert_eq!(driver.seen.site_tables.revision, 0);
    assert_eq!(driver.seen.signals, []);

    driver.run_for(Duration::ZERO);
    assert!(driver.seen.site_tables.proxy.is_some());
}

#[test]
fn exit_stops_the_mesh_proxy_at_once_but_not_a_site_proxy_without_a_standby() {
    let mut driver = Driver::busy();
    let address = driver.attach(MESH_NAME, 9);
    driver.attach(PROXY_NAME, 10);
    driver.report_mesh(address, 0);
    driver.coordinator.handle_site_report(serving(0));
    driver.run_for(SECOND);

    for kind in [ProxyKind::Sites, ProxyKind::Mesh] {
        driver.coordinator.handle_proxy_exit(kind, &driver.host);
        assert_eq!(driver.coordinator.supervisor(kind).is_serving(), kind == ProxyKind::Sites);
    }
}

#[test]
fn slow_plan_of_sites_does_not_delay_the_mesh() {
    let mut driver = Driver::busy();
    driver.define_site("a.test", None);
    driver.iterate();

    let address = driver.attach(MESH_NAME, 9);
    driver.report_mesh(address, 0);
    driver.run_except(plans_sites);

    assert_eq!(driver.seen.mesh_run, MeshRunState::Running);
    assert_eq!(driver.site_count(), 0);
}

#[test]
fn write_during_a_round_is_acknowledged_by_the_next() {
    let mut driver = Driver::busy();
    // An inner name changes the requirements, so its round has a path to open.
    let first = driver.define_site("a.site.overlay.internal", None);
    driver.run_except(opens_path);

    let second = driver.define_site("b.test", None);
    driver.run_except(plans_sites);
    assert_eq!(driver.seen.acknowledged, first);

    driver.run_for(Duration::ZERO);
    assert_eq!(driver.seen.acknowledged, second);
    assert_eq!(driver.site_count(), 2);
}

#[test]
fn pause_after_a_slow_round_holds_back_members_but_not_writers() {
    let mut driver = Driver::idle();
    let document = CoordinatorInput::Document(HostId([2; 16]));
    driver.coordinator.handle_input(document);
    driver.iterate();
    driver.skip(3 * SECOND);

    driver.coordinator.handle_input(document);
    driver.run_for(Duration::ZERO);
    assert_eq!(driver.coordinator.poll_timeout(), Some(driver.now.instant + SECOND));

    let write = driver.define_proxy();
    driver.run_for(Duration::ZERO);
    assert_eq!(driver.seen.acknowledged, write);
}

#[test]
fn unconfirmed_site_goes_at_the_end_of_its_trial() {
    let mut driver = Driver::busy();
    driver.define_site("a.test", Some(2500));

    driver.run_for(Duration::from_millis(2499));
    assert_eq!(driver.site_count(), 1);

    // Gossip ends the trial, and passes the changed store on.
    driver.store.lapse_trials(driver.now.unix_ms + 1);
    driver.coordinator.handle_definitions(&driver.store);
    driver.coordinator.handle_input(CoordinatorInput::Document(OWN));
    driver.run_for(SECOND);
    assert_eq!(driver.site_count(), 0);
}

#[test]
fn outages_are_reported_until_the_proxies_report() {
    let mut driver = Driver::busy();
    driver.run_for(10 * SECOND);
    assert_eq!(driver.seen.site_problems, ["PROXY_DOWN"]);
    assert_eq!(driver.seen.mesh_problems, ["MESH_DOWN"]);

    driver.attach(overlay_control::api::PROXY_NAME, 8);
    driver.coordinator.handle_site_report(serving(0));
    let address = driver.attach(MESH_NAME, 9);
    driver.report_mesh(address, 0);
    driver.run_for(Duration::ZERO);

    assert!(driver.seen.site_problems.is_empty());
    assert!(driver.seen.mesh_problems.is_empty());
}

#[test]
fn tap_reaches_both_proxies_and_lapses_without_resending_the_sites() {
    let mut driver = Driver::busy();
    let before = Arc::clone(&driver.seen.site_tables);
    for kind in [ProxyKind::Sites, ProxyKind::Mesh] {
        driver.coordinator.handle_tap(kind, None, driver.now.instant);
    }

    driver.run_for(Duration::ZERO);
    assert!(driver.seen.site_tables.is_tapped && driver.seen.mesh_tables.is_tapped);

    driver.run_for(4 * SECOND);
    assert!(!driver.seen.site_tables.is_tapped && !driver.seen.mesh_tables.is_tapped);
    assert!(driver.seen.site_tables.revision > before.revision);
    assert_eq!(driver.seen.site_tables.sites_revision, before.sites_revision);
}

#[test]
fn mesh_report_from_another_endpoint_counts_only_in_kubernetes() {
    let mut driver = Driver::busy();
    let address = driver.attach("web", 9);
    assert_eq!(driver.report_mesh(address, 0), ReportAck::StateMissing);
    assert!(!driver.coordinator.supervisor(ProxyKind::Mesh).is_serving());

    Arc::make_mut(&mut driver.host.config).node.is_kubernetes_node = true;
    assert_eq!(driver.report_mesh(address, 0), ReportAck::Complete);
}

#[test]
fn unneeded_mesh_proxy_stays_until_its_connections_end() {
    let mut driver = Driver::busy();
    let address = driver.attach(MESH_NAME, 9);
    driver.host.has_request_rules = false;
    for _ in 0..30 {
        driver.report_mesh(address, 1);
        driver.run_for(SECOND);
    }
    assert!(driver.seen.mesh_tables.is_wanted);

    driver.report_mesh(address, 0);
    driver.run_for(SECOND);
    assert!(!driver.seen.mesh_tables.is_wanted);
    assert_eq!(driver.seen.signals.last(), Some(&(ProxyKind::Mesh, ProxyDemand::Unwanted)));
}

#[test]
fn reattached_container_loses_its_tickets() {
    let mut driver = Driver::busy();
    driver.attach("db", 4);
    let former = driver.attach("web", 5);
    driver.run_for(Duration::ZERO);

    driver.attach("web", 6);
    driver.run_for(Duration::ZERO);
    assert_eq!(driver.seen.ended_tickets, [former]);
}

#[test]
fn failed_save_is_reported_until_one_succeeds() {
    let mut driver = Driver::idle();
    driver.disk = full_disk();
    driver.host.has_request_rules = true;
    driver.run_for(SECOND);
    assert!(driver.seen.mesh_tables.is_wanted);
    assert_eq!(driver.seen.mesh_problems, ["STATE_NOT_SAVED"]);

    driver.disk = Ok(());
    driver.host.has_request_rules = false;
    driver.run_for(10 * SECOND);
    assert!(driver.seen.mesh_problems.is_empty());
}

#[test]
fn stopped_coordinator_finishes_its_round_and_signals_again_when_resumed() {
    let mut driver = Driver::busy();
    driver.define_site("a.test", None);
    driver.iterate();

    driver.coordinator.handle_stop();
    driver.run_for(Duration::ZERO);
    assert_eq!(driver.site_count(), 1);
    assert_eq!(driver.coordinator.poll_timeout(), None);

    driver.seen.signals.clear();
    driver.coordinator.handle_start(&driver.host, driver.now.instant);
    driver.run_for(Duration::ZERO);
    assert_eq!(driver.seen.signals.len(), 2);
}

#[test]
fn saved_proxies_count_as_running_before_the_members_are_heard() {
    let sites = r#"{"proxy": {"is_serving": true}}"#;
    let mesh = r#"{
        "facts": {"run": "running"},
        "proxies": [{"name": "overlay-mesh", "addresses": ["10.42.1.9"], "is_serving": true}]
    }"#;
    let mut driver = Driver::load(serde_json::from_str(sites).unwrap(), serde_json::from_str(mesh).unwrap());
    driver.attach(MESH_NAME, 9);
    driver.run_for(2 * SECOND);

    assert!(driver.coordinator.site_proxy_state().is_serving);
    assert_eq!(driver.seen.mesh_run, MeshRunState::Running);
    assert_eq!(driver.seen.signals, []);
}

#[test]
fn name_that_expired_during_a_restart_causes_no_plans_before_the_members_are_heard() {
    let sites = r#"{"holders": {"a.test":
        {"service": "web", "speaks_http2": false, "is_witnessed": true, "is_contested": false, "gone_ms": 1}
    }}"#;
    let mut driver = Driver::load(serde_json::from_str(sites).unwrap(), SavedMesh::default());
    driver.run_for(4 * SECOND);

    assert_eq!(driver.seen.site_plans, 1);
}

#[test]
fn write_that_saves_the_sites_ends_the_report_of_a_failed_save() {
    let is_reported = |driver: &Driver| driver.seen.site_problems.iter().any(|code| code == "STATE_NOT_SAVED");
    let mut driver = Driver::busy();
    driver.disk = full_disk();
    driver.coordinator.handle_site_report(serving(0));
    driver.run_for(SECOND);
    assert!(is_reported(&driver));

    driver.disk = Ok(());
    driver.define_site("a.test", None);
    driver.run_for(SECOND);
    assert!(!is_reported(&driver));
}

#[test]
fn oversized_state_counts_the_certificates_that_it_loses() {
    let mut driver = Driver::busy();
    let state = ProxyState { certificates: vec![Default::default(); 10_000], ..ProxyState::default() };
    driver.coordinator.handle_site_report(ProxyReport { state: Some((state, Vec::new())), ..serving(0) });

    let kept = driver.coordinator.site_proxy_state();
    assert_eq!(kept.certificates.len(), 5000);
    assert_eq!(kept.unlisted_certificates, 5000);
}
