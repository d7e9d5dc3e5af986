//! The task that keeps sites in force: it reads the members' documents, plans, and hands the results to gossip, director and proxy.
//!
//! In a cluster without sites it has no timer, and only looks at each new catalogue for labels that claim a name.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_control::api::{PROXY_NAME, Problem, ProxyState, ProxyTables, SiteDefinition};
use overlay_control::{ApiError, Code, ProblemCode};
use overlay_director::View;
use overlay_director::sites::{Decision, Plan, Surroundings, Writing, has_claims};
use overlay_plumbing::PlumbingHandle;
use overlay_services::Watched;
use overlay_wire::HostId;
use overlay_wire::gossip::sites::{Parts, Subject};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::MissedTickBehavior;

use super::state::{Beside, Kept, SiteState};
use crate::changes::director_handle::{Change, DirectorHandle, SiteNews};
use crate::discovery::services::ServiceState;
use crate::health::events::EventLog;
use crate::health::problem_board::{ProblemBoard, Reporter};
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::state::gossip_view::GossipView;
use crate::state::host_facts::HostFacts;
use crate::state::settings::Settings;

/// How often that file is written while no proxy runs.
pub(crate) const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long a proxy may take to start.
pub(crate) const START_TIME: Duration = Duration::from_secs(10);
/// The longest pause after a turn. The pause is as long as the turn was, so members cannot keep a processor busy.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct SiteKeeper {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_facts: Arc<HostFacts>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) problem_board: Arc<ProblemBoard>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) sites: Arc<SiteState>,
    /// The requests that wait for the next turn.
    pub(crate) waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

/// The inputs of a plan, apart from the definitions.
#[derive(Clone)]
struct Inputs {
    config: Arc<Config>,
    view: Arc<View>,
    catalogue: Arc<Watched>,
    proxy: ProxyState,
    endpoint: Vec<IpAddr>,
    own_addresses: Vec<IpAddr>,
    has_heard_members: bool,
}

impl PartialEq for Inputs {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.config, &other.config)
            && Arc::ptr_eq(&self.view, &other.view)
            && Arc::ptr_eq(&self.catalogue, &other.catalogue)
            && self.own_addresses == other.own_addresses
            && (&self.proxy, &self.endpoint, self.has_heard_members)
                == (&other.proxy, &other.endpoint, other.has_heard_members)
    }
}

/// The task's own state.
#[derive(Default)]
struct Progress {
    /// The inputs of the last plan.
    inputs: Option<Inputs>,
    published: Option<Parts>,
    is_in_use: bool,
    unsaved: Option<Problem>,
    /// Since when this host should run a proxy and does not, and when it last asked for one.
    down: Option<(Instant, Instant)>,
    was_wanted: Option<bool>,
}

impl SiteKeeper {
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let (mut catalogue, mut residents) = (self.service_state.catalogue.subscribe(), self.plumbing.residents());
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.sites.stale.lock().extend(self.gossip_view.view.load().members.iter().map(|member| member.host));
        let mut progress = Progress { is_in_use: true, ..Progress::default() };
        while !*stop.borrow() {
            let began = Instant::now();
            if self.turn(&mut progress).await.is_err() {
                return;
            }
            let pause = began.elapsed().min(MAX_PAUSE);
            self.follow_proxy(&mut progress);
            let due = self.sites.plan.load().due_ms.map(|due| Duration::from_millis(due.saturating_sub(unix_ms())));
            let rested = Instant::now() + pause;
            tokio::select! {
                _ = stop.changed() => return,
                () = self.sites.wake.notified() => {}
                Ok(()) = catalogue.changed() => {}
                Ok(()) = residents.changed(), if progress.is_in_use => {}
                _ = ticks.tick(), if progress.is_in_use => self.sites.link.lock().handle_tick(Instant::now()),
                () = tokio::time::sleep(due.unwrap_or_default()), if due.is_some() => {}
            }
            if self.waiting.lock().is_empty() && Instant::now() < rested {
                tokio::time::sleep_until(rested.into()).await;
            }
        }
    }

    fn inputs(&self) -> Inputs {
        Inputs {
            has_heard_members: self.sites.has_heard_members.load(Relaxed),
            config: self.settings.config.load_full(),
            view: self.gossip_view.view.load_full(),
            catalogue: self.service_state.catalogue.load(),
            proxy: self.sites.link.lock().state(),
            own_addresses: self.plumbing.openings().borrow().addresses.clone(),
            endpoint: self
                .plumbing
                .residents()
                .borrow()
                .get(PROXY_NAME)
                .map(|it| it.addresses.clone())
                .unwrap_or_default(),
        }
    }

    /// Does some work with the definitions on a blocking thread, after reading the documents of these members.
    async fn work<T: Send + 'static>(
        &self,
        (inputs, stale): (Inputs, BTreeSet<HostId>),
        work: impl FnOnce(&mut Kept, &Surroundings<'_>) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let SiteNews { parts, definers, revoked } = self.director.call(|done| Change::ReadSites(stale, done)).await?;
        let (state, own) = (Arc::clone(&self.sites), self.host_facts.id);
        let worked = tokio::task::spawn_blocking(move || {
            let Inputs { config, view, catalogue, proxy, endpoint, own_addresses, has_heard_members } = &inputs;
            let (catalogue, has_heard_members, now_ms) = (&*catalogue.catalogue, *has_heard_members, unix_ms());
            let (definers, revoked) = (&definers, &revoked);
            let here = Surroundings {
                own,
                config,
                view,
                catalogue,
                definers,
                revoked,
                proxy,
                endpoint,
                has_heard_members,
                now_ms,
            };
            let kept = &mut *state.kept.lock();
            parts.iter().for_each(|(host, parts)| kept.planner.handle_parts(*host, parts));
            kept.planner.own_addresses.clone_from(own_addresses);
            work(kept, &here)
        });
        worked.await.map_err(|_| ended("planner of sites"))
    }

    async fn turn(&self, progress: &mut Progress) -> Result<(), ApiError> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let (stale, inputs) = (std::mem::take(&mut *self.sites.stale.lock()), self.inputs());
        let is_due = self.sites.plan.load().due_ms.is_some_and(|due| due <= unix_ms());
        let is_first = inputs.has_heard_members && self.sites.tables.borrow().revision == 0;
        let matters = progress.is_in_use || is_first || has_claims(&inputs.catalogue.catalogue);
        if waiting.is_empty() && stale.is_empty() && !is_due && (!matters || progress.inputs.as_ref() == Some(&inputs))
        {
            return Ok(());
        }
        let plan = self.work((inputs.clone(), stale), |kept, here| {
            kept.is_unsaved |= kept.planner.merge(&mut kept.book, here);
            let plan = kept.planner.plan(&kept.book, here);
            let beside =
                Beside { holders: kept.planner.holders.clone(), facts: plan.facts.clone(), proxy: here.proxy.clone() };
            if here.has_heard_members && beside != kept.beside {
                (kept.beside, kept.is_unsaved) = (beside, true);
            }
            (plan, kept.is_unsaved)
        });
        let (mut plan, is_unsaved) = plan.await?;
        let (parts, tables) = (std::mem::take(&mut plan.published), std::mem::take(&mut plan.tables));
        // The way to the instances is open before any proxy hears of their site.
        let has_new_facts = inputs.has_heard_members && **self.sites.facts.borrow() != plan.facts;
        if has_new_facts {
            self.sites.facts.send_replace(Arc::new(plan.facts.clone()));
        }
        if has_new_facts || progress.published.as_ref() != Some(&parts) {
            self.director.call(|done| Change::PublishSites(parts.clone(), plan.waiting.clone(), done)).await?;
        }
        if inputs.has_heard_members {
            self.offer(tables);
            self.sites.mesh.send_if_modified(|known| {
                let is_new = known.as_deref() != Some(&plan.mesh);
                *known = known.take().filter(|_| !is_new).or_else(|| Some(Arc::new(plan.mesh.clone())));
                is_new
            });
            self.sites.link.lock().requests.figures.retain(|(site, _), _| site.is_empty() || plan.has_site(site));
        }
        let Plan { list, problems, .. } = &plan;
        progress.is_in_use = !list.sites.is_empty()
            || !list.proxies.is_empty()
            || !list.delegations.is_empty()
            || !problems.is_empty()
            || !parts.is_empty();
        (progress.inputs, progress.published) = (Some(inputs), Some(parts));
        self.sites.plan.store(Arc::new(plan));
        waiting.into_iter().for_each(|done| _ = done.send(()));
        if is_unsaved {
            let state = Arc::clone(&self.sites);
            let saved = tokio::task::spawn_blocking(move || state.kept.lock().save(None)).await;
            progress.unsaved = saved.map_err(|_| ended("writer of sites"))?.err().map(|error| {
                let ApiError { why, next, .. } = error.to_api();
                Problem {
                    code: ProblemCode::StateNotSaved.into(),
                    what: "the sites are in force but not saved".to_owned(),
                    why,
                    next,
                }
            });
        }
        Ok(())
    }

    /// Gives the proxy these tables, if they differ from its own.
    fn offer(&self, tables: ProxyTables) {
        self.sites.tables.send_if_modified(|known| {
            let ProxyTables { revision, sites_revision, is_tapped, .. } = **known;
            let mut tables = ProxyTables { revision, sites_revision, is_tapped, ..tables };
            let is_new = tables != **known;
            if is_new {
                tables.revision = next_revision(revision);
                tables.sites_revision = if tables.sites == known.sites { sites_revision } else { tables.revision };
                *known = Arc::new(tables);
            }
            is_new
        });
    }

    /// Asks systemd for a proxy where one is missing, tells it about taps, and reports the problems.
    fn follow_proxy(&self, progress: &mut Progress) {
        let (is_serving, is_tapped, reported) = {
            let link = self.sites.link.lock();
            (link.is_serving(), link.requests.is_tapped(), link.problems().to_vec())
        };
        let (tables, now) = (Arc::clone(&self.sites.tables.borrow()), Instant::now());
        if tables.revision == 0 {
            return;
        }
        if tables.is_tapped != is_tapped {
            let revision = next_revision(tables.revision);
            self.sites.tables.send_replace(Arc::new(ProxyTables {
                revision,
                is_tapped,
                ..ProxyTables::clone(&tables)
            }));
        }
        let is_wanted = tables.proxy.is_some();
        let is_new = progress.was_wanted.replace(is_wanted) != Some(is_wanted);
        progress.down = progress.down.or(Some((now, now))).filter(|_| is_wanted && !is_serving);
        let must_ask =
            progress.down.as_mut().filter(|(_, asked)| *asked == now || *asked + ASK_EVERY <= now).map(|it| it.1 = now);
        let file: PathBuf =
            self.settings.config.load().paths.socket.with_file_name(overlay_control::api::PROXY_WANTED_FILE);
        if is_new && !is_wanted {
            let _ = std::fs::remove_file(file);
        } else if let Some(Err(error)) = (is_new || must_ask.is_some()).then(|| std::fs::write(&file, "")) {
            tracing::warn!(cause = %error, file = %file.display(), "systemd cannot be asked to start the proxy");
        }
        let down = progress.down.filter(|(since, _)| *since + START_TIME <= now).zip(tables.proxy.as_ref()).map(|(_, (name, _))| Problem {
            code: ProblemCode::ProxyDown.into(),
            what: format!("the proxy {name} does not run on this host"),
            why: "overlay-proxy has not started, or has stopped reporting".to_owned(),
            next: "read `journalctl -u overlay-proxy -u overlay-proxy.socket`; `ss -tlnp` shows whether another program has port 80 or 443".to_owned(),
        });
        let planned = self.sites.plan.load().problems.clone();
        let problems: Vec<Problem> =
            down.into_iter().chain(planned).chain(reported).chain(progress.unsaved.clone()).collect();
        let known = self.problem_board.set(Reporter::Sites, problems.clone());
        for problem in problems.iter().filter(|problem| known.iter().all(|it| it.what != problem.what)) {
            self.events.warn("site-problem", None, format!("{}: {}", problem.what, problem.why));
        }
    }

    /// Works out the versions for a request.
    pub(crate) async fn decide(
        &self,
        decide: impl FnOnce(Writing<'_>) -> Result<Decision, ApiError> + Send + 'static,
    ) -> Result<Decision, ApiError> {
        self.work((self.inputs(), BTreeSet::new()), |kept, here| decide(Writing { book: &kept.book, here })).await?
    }

    /// Answers a question about the state of the cluster.
    pub(crate) async fn survey<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Surroundings<'_>) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.work((self.inputs(), BTreeSet::new()), |_, here| question(here)).await
    }

    /// Saves these versions and puts them in force. If saving fails, nothing has changed.
    pub(crate) async fn write(&self, decision: Decision) -> Result<(), ApiError> {
        let state = Arc::clone(&self.sites);
        let written = tokio::task::spawn_blocking(move || {
            let kept = &mut *state.kept.lock();
            let (mut book, now_ms) = (kept.book.clone(), unix_ms());
            if !decision.versions.into_iter().all(|(key, version)| book.write(key, version, now_ms)) {
                let why = "a cluster has at most 16,384 sites, proxies and delegations";
                return Err(ApiError::new(
                    Code::Busy,
                    "nothing was changed",
                    why,
                    "remove some sites, or use wildcards",
                ));
            }
            kept.save(Some(&book)).map_err(|error| error.to_api())?;
            kept.book = book;
            Ok(())
        });
        written.await.map_err(|_| ended("writer of sites"))??;
        let (done, planned) = oneshot::channel();
        self.waiting.lock().push(done);
        self.sites.wake.notify_one();
        planned.await.map_err(|_| ended("planner of sites"))
    }

    /// The definitions in force, or one of them.
    pub(crate) async fn read(&self, only: Option<(Subject, String)>) -> Result<Vec<SiteDefinition>, ApiError> {
        let state = Arc::clone(&self.sites);
        let read = tokio::task::spawn_blocking(move || {
            let (kept, now_ms) = (state.kept.lock(), unix_ms());
            let wanted = kept.book.definitions().filter(|(key, ..)| only.as_ref().is_none_or(|only| only == *key));
            let in_force =
                wanted.filter_map(|(key, version, _)| Some((key.clone(), version.text_at(now_ms)?.to_owned())));
            in_force.map(|((subject, name), text)| SiteDefinition { subject, name, text: Some(text) }).collect()
        });
        read.await.map_err(|_| ended("reader of sites"))
    }
}

/// A revision that no earlier run of the daemon has used.
pub(crate) fn next_revision(last: u64) -> u64 {
    unix_ms().saturating_mul(1000).max(last + 1)
}
