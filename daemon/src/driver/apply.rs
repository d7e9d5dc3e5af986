//! Applies the director's outputs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use overlay_director::elections::{ElectionOrders, ElectionOutcomes};
use overlay_director::{
    DirectorInput, DirectorOutputs, DirectorStep, LogEvent, PolicyValidation, TimedTask, coordinator,
};
use overlay_plumbing::{DesiredState, PlumbingHandle};
use overlay_routing::gossip::GossipEvent;
use overlay_routing::policy::PolicyRefusal;
use overlay_services::WatchScope;
use overlay_wire::gossip::RecordKind;

use super::{Driver, instances, membership};
use crate::changes::director_handle::DirectorRequest;
use crate::discovery::names::ClusterDns;
use crate::edge::ElectionThreads;
use crate::health::problem_table::ProblemSource;
use crate::kubernetes::trusted_dns;
use crate::mesh::FilterState;
use crate::process::clock::unix_ms;

/// The most connections that are shown to a new egress gateway at once.
const MAX_PROMPTS: usize = 65_536;

/// Hands the desired state to the plumbing, and tries again in every iteration while that is behind.
#[derive(Debug, Default)]
pub(super) struct PlumbingQueue {
    latest: Option<DesiredState>,
    is_pending: bool,
    /// The number of host policies so far, and of those that the plumbing has taken.
    policies: u64,
    policies_taken: u64,
}

impl PlumbingQueue {
    fn push(&mut self, next: Option<DesiredState>, plumbing: &PlumbingHandle) {
        if let Some(next) = next {
            let is_same = self.latest.as_ref().is_some_and(|it| Arc::ptr_eq(&it.host_policy, &next.host_policy));
            self.policies += u64::from(!is_same);
            (self.latest, self.is_pending) = (Some(next), true);
        }
        if self.is_pending && self.latest.clone().is_some_and(|desired| plumbing.try_apply(desired)) {
            (self.is_pending, self.policies_taken) = (false, self.policies);
        }
    }
}

impl Driver {
    pub(super) fn apply(&mut self, mut out: DirectorOutputs, now: Instant) {
        out.gossip.iter().for_each(|event| self.handle_gossip_event(event, now));
        self.apply_tables(&mut out);
        self.apply_services(&mut out);
        self.apply_edge(&mut out, now);
        for LogEvent(severity, kind, subject, cause) in out.events {
            self.parts.events.record(severity, kind, subject.as_deref(), cause);
        }
        for peer in out.low_order_keys {
            tracing::error!(%peer, "the peer's WireGuard key is a low-order point; no tunnel");
        }
        out.gossip.iter().for_each(|event| membership::end_revoked_flows(event, &self.parts));
        if let Some(at) = self.channels.membership.end_iteration(&self.parts, &self.gossip, now) {
            self.director.schedule(TimedTask::Save, at);
        }
        if !self.director.is_deferred(DirectorStep::Gates) {
            let taken = Some(self.io.plumbing.policies).filter(|number| *number == self.io.plumbing.policies_taken);
            self.io.pod_policy_requests.drain(..).for_each(|done| _ = done.send(taken));
        }
    }

    fn handle_gossip_event(&mut self, event: &GossipEvent, now: Instant) {
        match event {
            GossipEvent::ClockAsked { host, nonce } => self.gossip.answer_clock(*host, *nonce, unix_ms()),
            GossipEvent::RecordChanged { key }
                if key.kind == RecordKind::SITES && key.owner != self.gossip.host_id() =>
            {
                self.parts.coordinator.notify(coordinator::CoordinatorInput::Document(key.owner));
            }
            GossipEvent::DefinitionsChanged => {
                let gossip = &self.gossip;
                self.parts.coordinator.update(|coordinator| coordinator.handle_definitions(gossip.definitions()));
            }
            GossipEvent::OwnIdentityElsewhere { .. } => {
                self.parts.problem_table.set_duplicate_identity("another machine of this cluster");
            }
            _ => {}
        }
        self.channels.traces.handle_event(event, &self.parts.director);
        if let Some((host, bytes)) = self.channels.queries.awaited_chunk(event) {
            self.gossip.refund_answer(host, bytes);
        }
        if let Some((host, refusal)) = self.channels.queries.handle_event(event, &self.parts.director) {
            self.gossip.send_query(host, refusal);
        }
        self.io.listeners.notify(event);
        let name = |host| self.gossip.member(host).map_or_else(|| host.to_string(), |member| member.name);
        // What a successor learns from its predecessor is not a change.
        if !self.io.take_over_state.is_muted {
            self.io.log.record(&self.parts.events, event, name, now);
        }
        self.channels.membership.handle_event(event, &self.parts, &self.gossip);
    }

    fn apply_tables(&mut self, out: &mut DirectorOutputs) {
        let (parts, path) = (&self.parts, &self.parts.packet_path);
        if let Some(policy) = out.policy.take() {
            parts.policy_state.state.store(Arc::new(policy));
            self.channels.membership.must_save = true;
        }
        if out.steps.contains(&DirectorStep::Frontends) {
            // A new endpoint of the DNS Service is trusted before it gets its first query.
            path.shared.learned.set_dns(trusted_dns(parts.kubernetes.receiver.lock().tables()));
        }
        if let Some(table) = out.services.take() {
            path.apply_services(table);
        }
        if let Some(snapshot) = out.snapshot.take() {
            let has_same_rules = path.shared.snapshot.load().tables.policy.shares_source_with(&snapshot.tables.policy);
            let filter = FilterState {
                revision: snapshot.tables.revision,
                has_request_rules: snapshot.tables.policy.has_request_rules(),
            };
            path.shared.learned.set_rules(&snapshot.tables.policy);
            path.apply(snapshot);
            parts.mesh.filter.send_if_modified(|known| std::mem::replace(known, filter) != filter);
            if !has_same_rules {
                parts.tell_fast_path_the_rules();
            }
        }
        self.io.plumbing.push(out.plumbing.take(), &parts.plumbing);
        if let Some(trial) = out.trial.take() {
            self.try_policy(trial);
        }
        if let Some(view) = out.view.take() {
            parts.policy_state.names.save(&view.memory);
            path.end_flows_of(&view.devices.closed_since(&parts.gossip_view.view.load().devices));
            parts.gossip_view.view.store(view);
        }
        if let Some(statuses) = out.policy_statuses.take() {
            parts.policy_state.member_statuses.store(statuses);
        }
        if let Some(pod_stats) = out.census.take() {
            *parts.kubernetes.pod_stats.lock() = pod_stats;
        }
    }

    fn try_policy(&self, trial: PolicyValidation) {
        let (plumbing, changes) = (self.parts.plumbing.clone(), self.parts.director.changes.clone());
        tokio::spawn(async move {
            let policy = Arc::clone(&trial.host_policy);
            let outcome = plumbing.change(async move |plumber| plumber.apply_host_policy(&policy)).await;
            let outcome = outcome.map_err(|error| PolicyRefusal::System(error.to_string()));
            // The driver may have ended meanwhile.
            let _ = changes.send(DirectorRequest::Input(Box::new(DirectorInput::PolicyTried(trial, outcome)))).await;
        });
    }

    fn apply_services(&self, out: &mut DirectorOutputs) {
        let (parts, state, own) = (&self.parts, &self.parts.service_state, self.gossip.host_id());
        if out.steps.contains(&DirectorStep::Catalogue) {
            state.may_define.store(self.gossip.may_define_services(own), Relaxed);
            state.grant.store(self.gossip.service_patterns(own).map(|text| Arc::new(text.to_owned())));
        }
        if let Some(catalogue) = out.catalogue.take() {
            state.registry.note_index(catalogue.index(&WatchScope::All));
            state.catalogue.store(catalogue);
        }
        if let Some(zone) = out.zone.take() {
            parts.name_state.zone.store(Arc::new(zone));
        }
        if let Some(gateway) = out.dns_gateway.take() {
            let dns = gateway.and_then(|it| Some(Arc::new(ClusterDns { server: it.dns?, domain: it.domain })));
            parts.name_state.upstreams.cluster.store(dns);
        }
        if let Some(refused) = out.service_problems.take() {
            parts.coordinator.notify(coordinator::CoordinatorInput::MembersHeard);
            let away = instances::problems(&state.registry);
            parts.report(ProblemSource::Services, &[("service-refused", refused), ("instance-away", away)]);
        }
    }

    fn apply_edge(&mut self, out: &mut DirectorOutputs, now: Instant) {
        if let Some(orders) = out.elections.take() {
            self.update_elections(orders);
        }
        if !out.prompts.is_empty() {
            self.prompt_egress_clients(&out.prompts, now);
        }
        let state = &self.parts.edge;
        if let Some((report, problems)) = out.edge.take() {
            self.parts.report(ProblemSource::Edge, &[("edge-problem", problems)]);
            state.takeovers.fetch_add(out.takeovers, Relaxed);
            state.report.store(Arc::new(report));
        }
    }

    pub(super) fn update_elections(&mut self, orders: ElectionOrders) {
        if self.io.take_over_state.is_muted {
            self.io.take_over_state.pending_orders = Some(orders);
            return;
        }
        let (neighbours, outcomes) = (&mut self.io.election_threads, &self.feeds.outcome_sender);
        if neighbours.take_if(|it| orders.addresses.is_empty() || !it.is_running()).is_some() {
            outcomes.send_replace(ElectionOutcomes::new());
        }
        if neighbours.is_none() && !orders.addresses.is_empty() {
            let mark = self.parts.settings.config.load().plumbing.mark_socket;
            let failed = |error: &_| tracing::warn!(cause = %error, "this host cannot announce edge addresses yet");
            let terms = self.io.take_over_state.take_announced();
            *neighbours =
                ElectionThreads::start(self.gossip.host_id(), mark, outcomes.clone(), terms).inspect_err(failed).ok();
        }
        if let Some(neighbours) = neighbours {
            neighbours.order(orders);
        }
    }

    fn prompt_egress_clients(&self, addresses: &BTreeSet<IpAddr>, now: Instant) {
        let path = &self.parts.packet_path;
        let tables = &path.shared.snapshot.load().tables;
        let is_meant = |client, server| {
            tables.egress.egress_route(client, server).is_some_and(|egress| addresses.contains(&egress.address))
                && tables.is_own_container(client)
                && tables.is_outside(server)
        };
        path.workers.deliver(path.conntrack.prompts(is_meant, MAX_PROMPTS, now));
    }
}
