//! The task that keeps the mesh in force: it plans, hands the results to the director and then to the proxy, and asks for that proxy.
//!
//! On a host that needs no proxy it has no timer, and only looks at each new catalogue for labels.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{MESH_WANTED_FILE, MeshRun, MeshTables, Problem, TicketInfo};
use overlay_control::{ApiError, ProblemCode, first_names};
use overlay_dataplane::Tuple;
use overlay_director::mesh::{MeshFacts, MeshPlan, MeshPlanner, Switched};
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::resident::Residents;
use overlay_wire::gossip::body::FEATURE_MESH;
use overlay_wire::mesh::Side;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{Action, RequestCheck, Selector};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::naming::Namer;
use super::state::{MeshState, Saved};
use crate::changes::director_handle::{Change, DirectorHandle};
use crate::discovery::services::ServiceState;
use crate::health::events::EventLog;
use crate::health::problem_board::{ProblemBoard, Reporter};
use crate::kubernetes::KubernetesState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::sites::{ASK_EVERY, MAX_PAUSE, START_TIME, SiteState, next_revision};
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;
use crate::state::settings::Settings;

/// How long a proxy that nothing needs any more may finish its connections.
const LAST_CONNECTIONS: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(crate) struct MeshKeeper {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) problem_board: Arc<ProblemBoard>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) sites: Arc<SiteState>,
}

/// The task's own state.
#[derive(Default)]
struct Progress {
    planner: MeshPlanner,
    /// `None` until this host has heard from the members.
    plan: Option<MeshPlan>,
    is_stale: bool,
    residents: Residents,
    saved: Saved,
    unsaved: Option<Problem>,
    /// When a service or a rule last needed the proxy.
    needed: Option<Instant>,
    /// Since when the proxy is wanted and has not served yet.
    starting: Option<Instant>,
    /// When systemd was last asked for it.
    asked: Option<Instant>,
    was_wanted: Option<bool>,
}

impl MeshKeeper {
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let (mut catalogue, mut residents) = (self.service_state.catalogue.subscribe(), self.plumbing.residents());
        let (mut definitions, mut tables) = (self.sites.mesh.subscribe(), self.kubernetes.changed.subscribe());
        let mut filter = self.mesh.filter.subscribe();
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let saved =
            Saved { facts: MeshFacts::clone(&self.mesh.facts.borrow()), proxies: self.mesh.link.lock().saved() };
        let mut progress = Progress { planner: MeshPlanner::after(&saved.facts.ways), saved, ..Progress::default() };
        while !*stop.borrow() {
            let began = Instant::now();
            if self.turn(&mut progress).await.is_err() {
                return;
            }
            let rested = Instant::now() + began.elapsed().min(MAX_PAUSE);
            let is_wanted = progress.saved.facts.run != MeshRun::Unneeded;
            tokio::select! {
                _ = stop.changed() => return,
                () = self.mesh.wake.notified() => {}
                Ok(()) = catalogue.changed() => progress.is_stale = true,
                Ok(()) = definitions.changed() => progress.is_stale = true,
                Ok(()) = tables.changed() => progress.is_stale = true,
                Ok(()) = residents.changed(), if is_wanted => {}
                true = async { filter.wait_for(|(_, has_rules)| *has_rules).await.is_ok() }, if !is_wanted => {}
                _ = ticks.tick(), if is_wanted => self.mesh.link.lock().handle_tick(Instant::now()),
            }
            tokio::time::sleep_until(rested.into()).await;
        }
    }

    async fn turn(self: &Arc<Self>, progress: &mut Progress) -> Result<(), ApiError> {
        let is_due = progress.plan.as_ref().and_then(|plan| plan.due_ms).is_some_and(|due| due <= unix_ms());
        if std::mem::take(&mut progress.is_stale) || is_due || progress.plan.is_none() {
            self.plan(progress).await?;
        }
        self.follow_residents(progress);
        let (run, known) = (self.state_of_proxy(progress), Arc::clone(&self.mesh.facts.borrow()));
        let ways = progress.plan.as_ref().map_or(&known.ways, |plan| &plan.ways).clone();
        let next = {
            let link = self.mesh.link.lock();
            Saved {
                facts: MeshFacts { run, serving: link.serving(), proxies: link.addresses(), ways },
                proxies: link.saved(),
            }
        };
        // The way to an instance is open before the proxy hears of it.
        if next.facts != *known {
            self.mesh.facts.send_replace(Arc::new(next.facts.clone()));
            self.director.call(Change::Turn).await?;
        }
        if let Some(plan) = &progress.plan {
            self.offer(plan, run);
            self.ask_systemd(progress, run);
        }
        if next != progress.saved {
            progress.saved = next.clone();
            let state = Arc::clone(&self.mesh);
            let saved = tokio::task::spawn_blocking(move || state.save(&next)).await;
            progress.unsaved = saved.map_err(|_| ended("writer of the mesh"))?.err().map(|error| {
                let (ApiError { why, next, .. }, what) =
                    (error.to_api(), "the mesh is in force but not saved".to_owned());
                Problem { code: ProblemCode::StateNotSaved.into(), what, why, next }
            });
        }
        self.report(progress, run);
        Ok(())
    }

    async fn plan(self: &Arc<Self>, progress: &mut Progress) -> Result<(), ApiError> {
        let Some(definitions) = self.sites.mesh.borrow().clone() else { return Ok(()) };
        let (this, mut planner) = (Arc::clone(self), std::mem::take(&mut progress.planner));
        let planned = tokio::task::spawn_blocking(move || {
            let mut switched = Switched::default();
            switched.add_own(&definitions, &this.service_state.catalogue.load().catalogue);
            switched.add_kubernetes(this.kubernetes.receiver.lock().tables());
            (planner.plan(switched, unix_ms()), planner)
        });
        let (mut plan, planner) = planned.await.map_err(|_| ended("planner of the mesh"))?;
        self.mesh.list.store(Arc::new(std::mem::take(&mut plan.list)));
        (progress.plan, progress.planner) = (Some(plan), planner);
        Ok(())
    }

    /// Ends the tickets of containers that have gone, before others get their addresses.
    fn follow_residents(&self, progress: &mut Progress) {
        let residents = self.plumbing.residents().borrow().clone();
        let before = std::mem::replace(&mut progress.residents, Arc::clone(&residents));
        self.mesh.link.lock().keep_attached(&residents);
        if progress.saved.facts.run != MeshRun::Unneeded && !Arc::ptr_eq(&before, &residents) {
            let gone = before.iter().filter(|(name, it)| residents.get(*name).is_none_or(|now| now.lease != it.lease));
            let gone: Vec<IpAddr> = gone.flat_map(|(_, it)| &it.addresses).copied().collect();
            if !gone.is_empty() {
                self.packet_path.shared.translator.end_tickets_of(&gone);
            }
        }
    }

    fn state_of_proxy(&self, progress: &mut Progress) -> MeshRun {
        let (now, before) = (Instant::now(), progress.saved.facts.run);
        let (is_serving, connections) = {
            let link = self.mesh.link.lock();
            (!link.serving().is_empty(), link.connections())
        };
        // A port that has left the mesh has connections only in a proxy that still runs.
        let has_use = |plan: &MeshPlan| plan.services.iter().any(|it| is_serving || !it.is_ending);
        let has_services = progress.plan.as_ref().map_or(before != MeshRun::Unneeded, has_use);
        if has_services || self.mesh.filter.borrow().1 {
            progress.needed = Some(now);
        } else {
            // A report is a second old, and connections may have opened since.
            progress.needed.take_if(|at| now >= *at + if connections > 0 { LAST_CONNECTIONS } else { ASK_EVERY });
        }
        let is_new = matches!(before, MeshRun::Unneeded | MeshRun::Starting);
        progress.starting = progress.starting.or(Some(now)).filter(|_| is_new && progress.needed.is_some());
        match progress.needed {
            None => MeshRun::Unneeded,
            Some(_) if is_serving => MeshRun::Running,
            Some(_) if progress.starting.is_some_and(|since| now < since + START_TIME) => MeshRun::Starting,
            Some(_) => MeshRun::Down,
        }
    }

    /// Gives the proxy its tables, if they differ from those that it has.
    fn offer(&self, plan: &MeshPlan, run: MeshRun) {
        let (is_wanted, is_tapped) = (run != MeshRun::Unneeded, self.mesh.link.lock().requests.is_tapped());
        let settings = self.sites.mesh.borrow().as_ref().and_then(|it| it.settings.clone());
        let settings = settings.or_else(|| self.kubernetes.receiver.lock().tables().cluster().mesh_settings.clone());
        let host = self.settings.config.load().node.name.clone();
        self.mesh.tables.send_if_modified(|known| {
            let is_new = known.revision == 0
                || (known.is_wanted, known.is_tapped, &known.settings, &known.host)
                    != (is_wanted, is_tapped, &settings, &host)
                || (&known.services, &known.pools, &known.numbers) != (&plan.services, &plan.pools, &plan.ways.numbers);
            if is_new {
                let (services, pools, numbers) = (plan.services.clone(), plan.pools.clone(), plan.ways.numbers.clone());
                let revision = next_revision(known.revision);
                *known =
                    Arc::new(MeshTables { revision, is_wanted, host, settings, services, pools, numbers, is_tapped });
            }
            is_new
        });
    }

    fn ask_systemd(&self, progress: &mut Progress, run: MeshRun) {
        let (file, now) = (self.settings.config.load().paths.socket.with_file_name(MESH_WANTED_FILE), Instant::now());
        let is_wanted = run != MeshRun::Unneeded;
        let is_new = progress.was_wanted.replace(is_wanted) != Some(is_wanted);
        if is_new && !is_wanted {
            let _ = std::fs::remove_file(file);
        } else if is_wanted
            && (is_new || run != MeshRun::Running && progress.asked.is_none_or(|at| now >= at + ASK_EVERY))
        {
            progress.asked = Some(now);
            if let Err(error) = std::fs::write(&file, "") {
                tracing::warn!(cause = %error, file = %file.display(), "systemd cannot be asked to start the mesh's proxy");
            }
        }
    }

    fn report(&self, progress: &Progress, run: MeshRun) {
        let planned = progress.plan.iter().flat_map(|plan| plan.problems.clone());
        let mut problems: Vec<Problem> =
            self.down(run).into_iter().chain(planned).chain(progress.unsaved.clone()).collect();
        if run != MeshRun::Unneeded {
            let reported = self.mesh.link.lock().problems();
            problems.extend(self.old_members().into_iter().chain(self.unchecked_instances()).chain(reported));
        }
        let known = self.problem_board.set(Reporter::Mesh, problems.clone());
        for problem in problems.iter().filter(|problem| known.iter().all(|it| it.what != problem.what)) {
            self.events.warn("mesh-problem", None, format!("{}: {}", problem.what, problem.why));
        }
    }

    fn down(&self, run: MeshRun) -> Option<Problem> {
        let next = match self.settings.config.load().node.is_kubernetes_node {
            true => "set the chart's mesh.enabled, or read the log of this node's pod of the DaemonSet overlay-mesh",
            false => {
                "read `journalctl -u overlay-mesh`; without systemd, run `overlayctl mesh attach` and `overlay-proxy --mesh`"
            }
        };
        (run == MeshRun::Down).then(|| Problem {
            code: ProblemCode::MeshDown.into(),
            what: "connections to services in the mesh, and those under rules about requests, are refused here"
                .to_owned(),
            why: "the mesh's proxy has not started on this host, or has stopped reporting".to_owned(),
            next: next.to_owned(),
        })
    }

    fn old_members(&self) -> Option<Problem> {
        let view = self.gossip_view.view.load();
        let old: Vec<&String> = view.members.iter().filter(|it| it.lacks(FEATURE_MESH)).map(|it| &it.name).collect();
        let refusal = if self.mesh.filter.borrow().1 {
            ", and refuse the connections that rules about requests cover"
        } else {
            ""
        };
        (!old.is_empty()).then(|| Problem {
            code: ProblemCode::MemberTooOld.into(),
            what: format!("the mesh does not reach {}", first_names(old)),
            why: format!("older releases balance by connection and ignore the rules of services{refusal}"),
            next: "upgrade these hosts".to_owned(),
        })
    }

    /// Reports the instances of this host that a rule about requests covers, and that are no containers.
    fn unchecked_instances(&self) -> Option<Problem> {
        let (snapshot, watched) = (self.packet_path.shared.snapshot.load(), self.service_state.catalogue.load());
        let (tables, host) = (&snapshot.tables, &self.settings.config.load().node.name);
        let enforced = tables.policy.rules().iter().filter(|it| it.options.http.is_some() && !it.options.audit);
        let services = enforced.filter_map(|rule| match &rule.to {
            Selector::Service(name) => watched.catalogue.services.get(name.as_str()),
            _ => None,
        });
        let own = services.flat_map(|service| &service.members).filter(|it| *it.node == **host).map(|it| &it.instance);
        let ids: std::collections::BTreeSet<&String> =
            own.filter(|it| !tables.is_own_container(it.address)).map(|it| &it.id).collect();
        (!ids.is_empty()).then(|| Problem {
            code: ProblemCode::MeshUnserved.into(),
            what: format!("connections to {} are refused where a rule about requests covers them", first_names(ids)),
            why: "only requests to containers can be checked".to_owned(),
            next: "run the instance in a container, or put a rule without `http` first".to_owned(),
        })
    }

    /// The meaning of a ticket, while it is valid.
    pub(crate) fn ticket(&self, address: IpAddr) -> Option<TicketInfo> {
        let (shared, config) = (&self.packet_path.shared, self.settings.config.load());
        let (ticket, snapshot) = (shared.translator.ticket(address)?, shared.snapshot.load());
        let (tables, watched) = (&snapshot.tables, self.service_state.catalogue.load());
        let residents = self.plumbing.residents().borrow().clone();
        let identities = &self.gossip_view.view.load().identities;
        let namer =
            Namer { host: &config.node.name, tables, catalogue: &watched.catalogue, residents: &residents, identities };
        let (client, called) = (ticket.client, ticket.called);
        let tuple =
            Tuple { src: client, dst: called.ip(), protocol: protocol::TCP, src_port: 0, dst_port: called.port() };
        let (called_name, checks) = match Side::of(address)? {
            Side::Client => Default::default(),
            Side::Server if tables.decide_again(&tuple).allows() => {
                (namer.instance(called), tables.request_checks(&tuple))
            }
            // The proxy may still have requests that came before the change.
            Side::Server => {
                let by = "the policy, which no longer admits the connection".to_owned();
                (
                    namer.instance(called),
                    vec![RequestCheck { by, action: Action::Deny, requests: None, is_audited: false }],
                )
            }
        };
        let (client_name, namespace) = (namer.client(client), namer.namespace(client));
        Some(TicketInfo { client, client_name, namespace, called, called_name, checks, filter: tables.revision })
    }
}
