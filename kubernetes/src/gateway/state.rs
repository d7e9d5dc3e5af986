//! Everything that the controller's tasks share. They run on one thread, and none holds it across an `await`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::RequestLog;
use tokio::sync::{Notify, watch};

use super::instances::{Instances, Resolved, Slices};
use super::objects::{Key, Kind, Objects, Stale};
use super::outcome::{Outcome, Plan, Source};
use super::settings::GatewaySettings;
use super::translate::{Memory, translate};

pub(super) type Shared = Rc<Controller>;

pub(super) struct Controller {
    pub(super) settings: GatewaySettings,
    pub(super) state: RefCell<State>,
    /// Wakes the task that translates.
    pub(super) is_stale: Notify,
    /// Wakes the task that writes to the API server.
    pub(super) may_write: Notify,
    /// Wakes the task that looks names up.
    pub(super) has_names: Notify,
    /// Wakes the sessions of the proxies.
    pub(super) news: watch::Sender<()>,
    /// Wakes a tap.
    pub(super) has_lines: Notify,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: Objects,
    pub(super) stale: Stale,
    pub(super) memory: Memory,
    pub(super) outcome: Outcome,
    /// Counts the translations; 0 before the first.
    pub(super) revision: u64,
    /// For each object with a verdict: its generation, and the revision that first had that.
    pub(super) arrivals: BTreeMap<(Kind, Key), (i64, u64)>,
    pub(super) resolved: Resolved,
    /// The routes and instances that each set of proxies is sent.
    pub(super) published: BTreeMap<Key, Published>,
    /// For each set of proxies, the revision that each connected one has in force.
    pub(super) sessions: BTreeMap<Key, BTreeMap<u64, u64>>,
    /// Why the objects of a set of proxies cannot be written.
    pub(super) unwritten: BTreeMap<(Key, Kind), String>,
    pub(super) requests: RequestLog,
    /// Until when proxies report their counters.
    pub(super) counted_until: Option<Instant>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Published {
    pub(super) plan: Arc<Plan>,
    pub(super) instances: Arc<Instances>,
}

impl Controller {
    pub(super) fn new(settings: GatewaySettings, state: State) -> Shared {
        let (is_stale, may_write, has_names, news, has_lines) = Default::default();
        Rc::new(Self { settings, state: RefCell::new(state), is_stale, may_write, has_names, news, has_lines })
    }

    /// Changes the state, and has made anew what that outdates.
    pub(super) fn change(&self, change: impl FnOnce(&mut State) -> Stale) {
        let mut state = self.state.borrow_mut();
        match change(&mut state) {
            Stale::Nothing => {}
            Stale::Writes => self.may_write.notify_one(),
            stale => {
                state.stale = state.stale.max(stale);
                self.is_stale.notify_one();
            }
        }
    }
}

impl State {
    /// The names in DNS that pools have.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let pools = self.published.values().flat_map(|published| &published.plan.pools);
        pools
            .filter_map(|pool| if let Source::Name(name, _) = &pool.source { Some(name.clone()) } else { None })
            .collect()
    }

    /// Whether a ConfigMap of the mesh has the routes that it should.
    pub(super) fn is_written(&self, config_map: &Key) -> bool {
        let known = self.objects.get(Kind::ConfigMap, config_map).and_then(|it| it.mesh_routes());
        known == self.outcome.mesh.get(config_map).map(String::as_str)
    }

    /// Whether everything has been translated and looked up once.
    pub(super) fn is_whole(&self) -> bool {
        self.revision > 0 && self.names().iter().all(|name| self.resolved.contains_key(name))
    }

    /// Makes anew whatever is stale, once all kinds are known.
    pub(super) fn refresh(&mut self, settings: &GatewaySettings) {
        if !self.objects.is_complete() {
            return;
        }
        let stale = std::mem::take(&mut self.stale);
        if stale == Stale::References {
            self.memory.forget_references();
        }
        if stale >= Stale::Routes {
            let earlier = std::mem::replace(&mut self.outcome, translate(&self.objects, settings, &mut self.memory));
            self.revision += 1;
            self.arrivals.retain(|key, _| self.outcome.verdicts.contains_key(key));
            for (key, verdict) in &self.outcome.verdicts {
                let generation = self.objects.get(key.0, &key.1).map_or(0, |object| object.generation);
                let is_known = self.arrivals.get(key).is_some_and(|known| known.0 == generation);
                if !is_known || earlier.verdicts.get(key) != Some(verdict) {
                    self.arrivals.insert(key.clone(), (generation, self.revision));
                }
            }
        }
        let slices = Slices::of(&self.objects);
        let published = self.outcome.proxies.iter().map(|(key, proxies)| {
            let instances = Arc::new(slices.instances(&proxies.plan, &self.resolved));
            (key.clone(), Published { plan: Arc::clone(&proxies.plan), instances })
        });
        self.published = published.collect();
    }
}
