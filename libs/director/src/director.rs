//! The director: it routes inputs and events to its parts, and runs their steps in order.

use std::collections::BTreeSet;
use std::mem::{replace, take};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_routing::gossip::{Gossip, GossipEvent};
use overlay_wire::HostId;
use overlay_wire::policy::Selector;
use serde::{Deserialize, Serialize};

use crate::edge::{EdgeManager, SavedEdge};
use crate::inputs::{LISTENING_TIME, LatestInputs, LocalHostInfo};
use crate::install::{TableInstaller, TableRevisions};
use crate::kubernetes::{KubernetesManager, SavedGateway};
use crate::memory::NameMemoryUpdater;
use crate::networks::NetworkFeed;
use crate::pod_policy::{LeasePodCache, PodPolicyManager, SavedPodCache};
use crate::policy::PolicyRollout;
use crate::proxy_requirements::ExtendedPolicy;
use crate::routes::RouteManager;
use crate::scheduler::StepScheduler;
use crate::services::{self, CatalogueManager, SavedServices};
use crate::step_context::StepContext;
use crate::zone::ZoneBuilder;
use crate::{
    ClockReading, DirectorHost, DirectorInput, DirectorOutputs, DirectorStep, StartState, TimedTask, host_addresses,
};

/// The most steps of one recomputation. Each rarely runs more than twice, and the rest would stay due.
const MAX_STEPS: usize = 100;

/// The state machine that turns configuration, gossip and the state of the host into tables.
#[derive(Debug)]
pub struct Director {
    host_info: LocalHostInfo,
    inputs: LatestInputs,
    scheduler: StepScheduler,
    out: DirectorOutputs,
    parts: DirectorParts,
}

#[derive(Debug, Default)]
struct DirectorParts {
    kubernetes: KubernetesManager,
    services: CatalogueManager,
    zone: ZoneBuilder,
    pod_policy: PodPolicyManager,
    routes: RouteManager,
    edge: EdgeManager,
    installer: TableInstaller,
    policy: PolicyRollout,
    extended: ExtendedPolicy,
    networks: NetworkFeed,
}

/// The state that a successor cannot recompute from gossip, the inputs and [`StartState`]. Times count from the moment of saving.
///
/// It lacks what the packet path writes: tunnels, counters and the ejections of backends. The grace periods of problems begin again.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedDirector {
    listening_for: Duration,
    gateway: SavedGateway,
    services: SavedServices,
    zone: ZoneBuilder,
    pods: SavedPodCache,
    edge: SavedEdge,
    revisions: TableRevisions,
}

impl DirectorParts {
    fn run(&mut self, step: DirectorStep, context: &mut StepContext<'_>) {
        let Self { kubernetes, services, zone, pod_policy, routes, edge, installer, policy, extended, networks: _ } =
            self;
        let mut active_policy =
            || extended.with_proxy_rules(policy.active(context.host_info), &context.inputs.proxies.rules);
        match step {
            DirectorStep::Labels => {
                context.gossip.await_labels(&context.inputs.labels.awaited);
                context.gossip.publish_labels(&context.inputs.labels.known, context.now);
            }
            DirectorStep::Names => context.gossip.publish_names(context.inputs.names.clone(), context.now),
            DirectorStep::Instances => services::publish(context),
            DirectorStep::Networks => NetworkFeed::publish(context),
            DirectorStep::Frontends => kubernetes.update_frontends(context),
            DirectorStep::Catalogue => {
                let active_policy = active_policy();
                services.assemble(context, kubernetes, &active_policy);
            }
            DirectorStep::Zone => zone.build(context, services, &routes.view.devices),
            DirectorStep::Gates => pod_policy.build(context),
            DirectorStep::Routes => {
                let active_policy = active_policy();
                routes.build(context, kubernetes, services, &active_policy);
            }
            DirectorStep::Edge => edge.refresh(context, &routes.view, services, pod_policy.own_pods()),
            DirectorStep::ServiceTable => installer.service_table(context, services, kubernetes, edge),
            DirectorStep::Snapshot => installer.snapshot(context, routes, pod_policy, edge),
            DirectorStep::Plumbing => installer.plumbing(context, routes, pod_policy, edge),
            DirectorStep::Policy => policy.advance(context, services, pod_policy, &routes.view),
        }
    }

    fn handle_event(&mut self, event: &GossipEvent, context: &mut StepContext<'_>) {
        self.services.handle_event(event, context);
        ZoneBuilder::handle_event(event, context);
        self.networks.handle_event(event, context);
        self.pod_policy.handle_event(event, context);
        self.routes.handle_event(event, context);
        self.edge.handle_event(event, context);
        self.policy.handle_event(event, context, &self.routes.view);
    }
}

impl Director {
    /// A director whose first recomputation builds everything.
    #[must_use]
    pub fn new(start: StartState) -> Self {
        let StartState { at, config, mtu, has_kernel_tunnels, policy, catalogue, learned_names } = start;
        let addresses = host_addresses(&config.node.prefixes);
        let host_info =
            LocalHostInfo { config, addresses, mtu, has_kernel_tunnels, listening_until: at + LISTENING_TIME };
        let pod_policy = learned_names.map(PodPolicyManager::new).unwrap_or_default();
        let parts = DirectorParts {
            services: CatalogueManager::new(catalogue),
            pod_policy,
            policy: PolicyRollout::new(policy),
            ..DirectorParts::default()
        };
        let mut scheduler = StepScheduler::new(at);
        scheduler.mark(&[
            DirectorStep::Labels,
            DirectorStep::Names,
            DirectorStep::Instances,
            DirectorStep::Frontends,
            DirectorStep::Catalogue,
        ]);
        scheduler.mark(&[DirectorStep::Networks, DirectorStep::Zone, DirectorStep::Routes, DirectorStep::Policy]);
        Self { host_info, inputs: LatestInputs::default(), scheduler, out: DirectorOutputs::default(), parts }
    }

    /// Stores an input, and marks the steps that read it.
    pub fn handle_input(&mut self, input: DirectorInput, now: Instant) {
        let Self { host_info, inputs, scheduler, out, parts } = self;
        let stale: &[DirectorStep] = match input {
            DirectorInput::Config(config) => {
                host_info.config = config;
                return self.handle_input(DirectorInput::Host, now);
            }
            DirectorInput::Openings(openings) => {
                let has_mesh = inputs.mesh.ranges().next().is_some();
                scheduler
                    .mark_if(has_mesh && inputs.openings.addresses != openings.addresses, DirectorStep::ServiceTable);
                inputs.openings = *openings;
                return self.handle_input(DirectorInput::Host, now);
            }
            DirectorInput::Host => {
                scheduler.mark_at(DirectorStep::Catalogue, now + services::DEBOUNCE);
                &[DirectorStep::Zone, DirectorStep::Routes]
            }
            DirectorInput::Registry => {
                scheduler.mark_at(DirectorStep::Catalogue, now + services::DEBOUNCE);
                &[DirectorStep::Instances]
            }
            DirectorInput::Remembered(saved) => {
                parts.routes.memory = NameMemoryUpdater::load(saved);
                &[DirectorStep::Routes]
            }
            DirectorInput::Labels(labels) => {
                store(&mut inputs.labels, labels, &[DirectorStep::Labels, DirectorStep::Gates])
            }
            DirectorInput::Names(names) => store(&mut inputs.names, names, &[DirectorStep::Names, DirectorStep::Zone]),
            DirectorInput::Proxies(proxies) => {
                let (before, now) = (replace(&mut inputs.proxies, proxies), &inputs.proxies);
                scheduler.mark_if(before.rules != now.rules || before.addresses != now.addresses, DirectorStep::Routes);
                if before.listeners != now.listeners || before.public != now.public {
                    scheduler.mark(&[DirectorStep::Routes, DirectorStep::ServiceTable]);
                }
                scheduler.mark_if(before.direct_ports != now.direct_ports, DirectorStep::Routes);
                scheduler.mark_if(before.confirmed_devices != now.confirmed_devices, DirectorStep::Routes);
                scheduler.mark_if(
                    before.names != now.names || before.private_names != now.private_names,
                    DirectorStep::Zone,
                );
                scheduler.mark_if(before.listed_names != now.listed_names, DirectorStep::Zone);
                return scheduler.mark_if(before.public != now.public, DirectorStep::Edge);
            }
            DirectorInput::Mesh(mesh) => {
                let (before, now) = (replace(&mut inputs.mesh, mesh), &inputs.mesh);
                scheduler
                    .mark_if(before.proxies != now.proxies || before.ranges().ne(now.ranges()), DirectorStep::Routes);
                return scheduler.mark_if(before != *now, DirectorStep::ServiceTable);
            }
            DirectorInput::PolicyTried(validation, outcome) => {
                if outcome.is_ok() {
                    // A rebuild during the validation may have given the kernel the old policy again.
                    parts.installer.forget_plumbing();
                    scheduler.mark(&[DirectorStep::Routes]);
                }
                parts.policy.handle_outcome(validation, outcome, out, now);
                &[DirectorStep::Policy]
            }
            // Members or a busy cluster can cause the rest at any rate, so it leaves the budget in effect.
            DirectorInput::Linked(linked) => {
                return scheduler.mark(store(
                    &mut inputs.linked,
                    linked,
                    &[DirectorStep::Zone, DirectorStep::ServiceTable],
                ));
            }
            DirectorInput::Containers(containers) => {
                let stale = store(&mut inputs.containers, containers, &[DirectorStep::Routes]);
                let rules = parts.routes.snapshot.tables.policy.rules();
                let mut ends = rules.iter().flat_map(|rule| [&rule.from, &rule.to]);
                return scheduler.mark(if ends.any(|end| matches!(end, Selector::Service(_))) { stale } else { &[] });
            }
            DirectorInput::Endpoints(endpoints) => {
                return scheduler.mark(store(&mut inputs.endpoints, endpoints, &[DirectorStep::Edge]));
            }
            DirectorInput::EdgeRules(rules) => {
                return scheduler.mark(store(&mut inputs.edge_rules, rules, &[DirectorStep::Edge]));
            }
            DirectorInput::Elections(outcomes) => {
                return scheduler.mark(store(&mut inputs.elections, outcomes, &[DirectorStep::Edge]));
            }
            DirectorInput::Kubernetes => return scheduler.mark(&[DirectorStep::Frontends]),
            DirectorInput::NodePolicies(policies) => {
                inputs.policies = policies;
                return scheduler.defer(DirectorStep::Gates);
            }
            DirectorInput::Paths => return scheduler.defer(DirectorStep::Routes),
            DirectorInput::DataPathLost(host) => {
                return scheduler.mark_if(parts.services.lost.insert(host), DirectorStep::Catalogue);
            }
            DirectorInput::RoundTrip(host, took) => {
                return scheduler.mark_if(parts.services.record_round_trip(host, took), DirectorStep::Catalogue);
            }
            DirectorInput::DataPathFound(host) => {
                return scheduler.mark_if(parts.services.lost.remove(&host), DirectorStep::Catalogue);
            }
        };
        self.request(stale);
    }

    /// Has the next recomputation run these steps, and also those that wait for the budget.
    pub fn request(&mut self, steps: &[DirectorStep]) {
        self.scheduler.mark(steps);
        self.scheduler.ignore_budget();
    }

    /// Takes gossip's events, and runs every step that is stale or due. Call [`Self::end_iteration`] once the result is applied.
    pub fn recompute(&mut self, gossip: &mut Gossip, host: &dyn DirectorHost, now: ClockReading) -> DirectorOutputs {
        let Self { host_info, inputs, scheduler, out, parts } = self;
        gossip.set_wall_clock(now.unix_ms, now.instant);
        parts.policy.handle_timeout(scheduler, out, now);
        let mut context =
            StepContext { host_info, inputs, host, now: now.instant, unix_ms: now.unix_ms, gossip, scheduler, out };
        for _ in 0..MAX_STEPS {
            // A step that publishes causes events too.
            while let Some(event) = context.gossip.poll_event() {
                parts.handle_event(&event, &mut context);
                context.out.gossip.push(event);
            }
            let Some(step) = context.scheduler.poll_step(context.now) else { break };
            parts.run(step, &mut context);
            context.out.steps.insert(step);
        }
        take(&mut self.out)
    }

    /// Charges an iteration to the budget, if members caused it.
    pub fn end_iteration(&mut self, began: Instant, took: Duration) {
        self.scheduler.end_iteration(began, took);
    }

    /// When the next step or timed task is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.scheduler.poll_timeout()
    }

    /// The next timed task that is due.
    pub fn poll_timed_task(&mut self, now: Instant) -> Option<TimedTask> {
        self.scheduler.poll_task(now)
    }

    /// Makes a timed task due at a time, if not before.
    pub fn schedule(&mut self, task: TimedTask, at: Instant) {
        self.scheduler.schedule(task, at);
    }

    /// Skips the check of paths that follows a probe.
    pub fn skip_path_check(&mut self) {
        self.scheduler.cancel(TimedTask::CheckPaths);
    }

    /// Whether a stale step waits for the budget.
    #[must_use]
    pub fn is_deferred(&self, step: DirectorStep) -> bool {
        self.scheduler.is_deferred(step)
    }

    /// The members whose data path is lost.
    #[must_use]
    pub fn lost_members(&self) -> &BTreeSet<HostId> {
        &self.parts.services.lost
    }

    /// Asks other nodes which pods have these addresses, if this host has pod policies.
    pub fn ask_pods(&self, addresses: &[IpAddr], gossip: &mut Gossip, now: Instant) {
        if self.parts.pod_policy.own_pods().is_some() {
            gossip.ask_pods(addresses, now);
        }
    }

    /// Tells a member about a container that opens a flow to it, as far as its filter will need that.
    pub fn introduce(&self, container: IpAddr, member: HostId, gossip: &mut Gossip, now: Instant) {
        if self.parts.routes.snapshot.tables.policy.speaks_of_labels() {
            gossip.introduce_labels(member, container, now);
        }
        if self.parts.pod_policy.sends_pod_labels() {
            gossip.introduce_pod(member, container, now);
        }
    }

    /// The state for a successor.
    #[must_use]
    pub fn save(&self, host: &dyn DirectorHost, now: Instant) -> SavedDirector {
        let DirectorParts {
            kubernetes,
            services,
            zone,
            pod_policy,
            routes: _,
            edge,
            installer,
            policy: _,
            extended: _,
            networks: _,
        } = &self.parts;
        SavedDirector {
            listening_for: self.host_info.listening_until.saturating_duration_since(now),
            gateway: kubernetes.save(now),
            services: services.save(host, now),
            zone: zone.clone(),
            pods: pod_policy.pod_cache.save(),
            edge: edge.save(),
            revisions: installer.revisions,
        }
    }

    /// A director that goes on where another has stopped. Give it all inputs again before its first recomputation.
    #[must_use]
    pub fn load(start: StartState, saved: SavedDirector, host: &dyn DirectorHost) -> Self {
        let SavedDirector { listening_for, gateway, services, zone, pods, edge, revisions } = saved;
        let (now, mut director) = (start.at, Self::new(start));
        director.host_info.listening_until = now + listening_for.min(LISTENING_TIME);
        let parts = &mut director.parts;
        parts.kubernetes.load(gateway, now);
        parts.services.load(services, host, now);
        (parts.zone, parts.pod_policy.pod_cache, parts.installer.revisions) =
            (zone, LeasePodCache::load(pods), revisions);
        parts.edge = EdgeManager::load(edge);
        director
    }
}

/// Stores an input, and returns the steps that read it if it has changed.
fn store<T: PartialEq>(known: &mut T, value: T, readers: &'static [DirectorStep]) -> &'static [DirectorStep] {
    if replace(known, value) == *known { &[] } else { readers }
}
