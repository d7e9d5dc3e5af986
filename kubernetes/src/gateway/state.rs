//! Everything that the controller's tasks share. They run on one thread, and none holds it across an `await`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{Problem, RequestLog, UpstreamFailure};
use overlay_routes::kubernetes::{GatewayPlan, InstanceSource, ObjectKey};
use tokio::sync::{Notify, watch};

use super::instances::{InstancesByPool, ResolvedBackendNames, SliceIndex};
use super::kind::ObjectId;
use super::objects::{Objects, Staleness};
use super::outcome::TranslationOutcome;
use super::resources::builtin::DataKey;
use super::role::{ControllerRole, Feeder};
use super::settings::GatewaySettings;
use super::translate::{HostnameOwners, TranslationCache, translate};
use crate::problems::ProblemRegistry;

pub(super) type SharedController = Rc<GatewayController>;

pub(super) struct GatewayController {
    pub(super) settings: GatewaySettings,
    pub(super) state: RefCell<ControllerState>,
    /// Wakes the task that translates.
    pub(super) wake_translator: Notify,
    /// Wakes the task that writes to the API server.
    pub(super) wake_writer: Notify,
    /// Wakes the task that looks names up.
    pub(super) wake_resolver: Notify,
    /// Wakes the sessions of the proxies.
    pub(super) wake_sessions: watch::Sender<()>,
    /// Wakes an `overlayctl tap` that waits for requests.
    pub(super) wake_tap: Notify,
    feeder: watch::Sender<Feeder>,
}

#[derive(Default)]
pub(super) struct ControllerState {
    pub(super) role: ControllerRole,
    /// Whether this controller holds the Lease.
    pub(super) is_leader: bool,
    pub(super) objects: Objects,
    pub(super) stale: Staleness,
    pub(super) cache: TranslationCache,
    /// The digest of the owners of host names after the last translation.
    pub(super) owners_digest: u64,
    pub(super) outcome: TranslationOutcome,
    /// Counts the translations; 0 before the first.
    pub(super) revision: u64,
    /// The version of each object that its verdict is about.
    pub(super) translated: BTreeMap<ObjectId, TranslatedVersion>,
    pub(super) resolved: ResolvedBackendNames,
    /// The routes and instances that each set of proxies is sent.
    pub(super) published: BTreeMap<ObjectKey, ProxySnapshot>,
    /// For each set of proxies, the revision that each connected one has in effect.
    pub(super) sessions: BTreeMap<ObjectKey, BTreeMap<u64, u64>>,
    /// The sets of proxies that have just lost a session, with the time. The proxy may only be changing controllers.
    pub(super) reconnecting: BTreeMap<ObjectKey, Instant>,
    /// The failures towards instances that each connected proxy has last reported, by its session.
    pub(super) failures: BTreeMap<u64, Vec<UpstreamFailure>>,
    /// The same for its problems.
    pub(super) proxy_problems: BTreeMap<u64, Vec<Problem>>,
    /// The watches that fail.
    pub(super) api_problems: ProblemRegistry,
    /// The error of the last write to an object, if that has failed.
    pub(super) write_errors: BTreeMap<ObjectId, String>,
    pub(super) requests: RequestLog,
    /// The time until which proxies report their metrics.
    pub(super) report_metrics_until: Option<Instant>,
}

pub(super) struct TranslatedVersion {
    pub(super) generation: i64,
    /// The first revision with this generation and the present verdict.
    pub(super) since_revision: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct ProxySnapshot {
    pub(super) plan: Arc<GatewayPlan>,
    pub(super) instances: Arc<InstancesByPool>,
}

impl GatewayController {
    pub(super) fn new(settings: GatewaySettings, state: ControllerState) -> SharedController {
        Rc::new(Self {
            settings,
            state: RefCell::new(state),
            wake_translator: Notify::new(),
            wake_writer: Notify::new(),
            wake_resolver: Notify::new(),
            wake_sessions: watch::Sender::default(),
            wake_tap: Notify::new(),
            feeder: watch::Sender::default(),
        })
    }

    /// Applies a change, and schedules the rebuild that it needs.
    pub(super) fn change(&self, change: impl FnOnce(&mut ControllerState) -> Staleness) {
        let mut state = self.state.borrow_mut();
        match change(&mut state) {
            Staleness::Nothing => {}
            Staleness::Writes => self.wake_writer.notify_one(),
            stale => {
                state.stale = state.stale.max(stale);
                self.wake_translator.notify_one();
            }
        }
    }

    /// Applies a change to the role, and announces what follows from it and from the time.
    pub(super) fn change_role<T>(&self, change: impl FnOnce(&mut ControllerRole) -> T) -> T {
        let mut state = self.state.borrow_mut();
        let result = change(&mut state.role);
        let now = Instant::now();

        let is_leader = state.role.election.is_leader(now);
        if is_leader != state.is_leader {
            tracing::info!("this controller {}", if is_leader { "leads" } else { "no longer leads" });
            state.is_leader = is_leader;
            state.write_errors.clear();
            self.wake_writer.notify_one();
        }

        let feeder = state.role.feeder(now);
        if feeder != self.feeder() {
            match feeder {
                Feeder::Here => tracing::info!("this controller feeds the proxies"),
                Feeder::Peer(address) => tracing::info!(%address, "another controller feeds the proxies"),
                Feeder::Nobody => {
                    tracing::warn!("neither the API server nor a controller answers, so proxies are turned away")
                }
            }
            self.feeder.send_replace(feeder);
            self.wake_writer.notify_one();
        }
        result
    }

    pub(super) fn feeder(&self) -> Feeder {
        *self.feeder.borrow()
    }

    pub(super) fn is_feeding(&self) -> bool {
        self.feeder() == Feeder::Here
    }

    pub(super) async fn wait_for_feeder_change(&self, feeder: Feeder) {
        let _ = self.feeder.subscribe().wait_for(|current| *current != feeder).await;
    }

    /// The silence after which a controller counts as gone.
    pub(super) fn max_silence(&self) -> Duration {
        self.state.borrow().role.silence.limit(Instant::now())
    }

    /// The duration of the longest recent translation.
    pub(super) fn translation_time(&self) -> Duration {
        self.state.borrow().role.silence.translation_time(Instant::now())
    }

    /// Takes the duration of a translation here, or at a linked controller.
    pub(super) fn handle_translation(&self, duration: Duration) {
        self.state.borrow_mut().role.silence.handle_translation(duration, Instant::now());
    }
}

impl ControllerState {
    /// The names in DNS that pools have.
    pub(super) fn backend_names(&self) -> BTreeSet<String> {
        let pools = self.published.values().flat_map(|published| &published.plan.pools);
        pools
            .filter_map(|pool| if let InstanceSource::Name(name, _) = &pool.source { Some(name.clone()) } else { None })
            .collect()
    }

    /// Whether a ConfigMap of the mesh has the routes that it should.
    pub(super) fn has_current_mesh_routes(&self, config_map: &ObjectKey) -> bool {
        let known = self.objects.config_maps.get(config_map).and_then(|object| object.spec.get(DataKey::MeshRoutes));
        known == self.outcome.mesh.get(config_map).map(String::as_str)
    }

    /// Whether everything has been translated and looked up once.
    pub(super) fn is_ready(&self) -> bool {
        self.revision > 0 && self.backend_names().iter().all(|name| self.resolved.contains_key(name))
    }

    /// Rebuilds whatever is stale, once all kinds are known.
    pub(super) fn refresh(&mut self, settings: &GatewaySettings) {
        if !self.objects.is_complete() {
            return;
        }

        let stale = std::mem::take(&mut self.stale);
        if stale == Staleness::References {
            self.cache.forget_references();
        }
        if stale >= Staleness::Routes {
            self.translate(settings);
        }
        self.publish();
    }

    fn translate(&mut self, settings: &GatewaySettings) {
        let outcome = translate(&self.objects, settings, &mut self.cache);
        self.revision += 1;
        self.owners_digest = HostnameOwners::of(&self.cache).digest();

        self.translated.retain(|id, _| outcome.verdicts.contains_key(id));
        for (id, verdict) in &outcome.verdicts {
            let generation = self.objects.metadata(id.kind, &id.key).map_or(0, |object| object.generation);
            let is_same_generation = self.translated.get(id).is_some_and(|known| known.generation == generation);
            if !is_same_generation || self.outcome.verdicts.get(id) != Some(verdict) {
                self.translated.insert(id.clone(), TranslatedVersion { generation, since_revision: self.revision });
            }
        }
        self.outcome = outcome;
    }

    fn publish(&mut self) {
        let slices = SliceIndex::of(&self.objects);
        let published = self.outcome.proxies.iter().map(|(key, proxies)| {
            let instances = Arc::new(slices.instances(proxies, &self.resolved));
            (key.clone(), ProxySnapshot { plan: Arc::clone(&proxies.plan), instances })
        });
        self.published = published.collect();
    }
}
