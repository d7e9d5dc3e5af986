//! The director's part in the cluster-wide policy: it tries the newest revision in the kernel, swaps it in, informs the
//! other members, and rolls back if nobody confirms.

mod change;
mod file;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::ServedPorts;
use overlay_routing::gossip::GossipEvent;
use overlay_routing::policy::{PolicyRefusal, PolicyTracker, read_rules, stored};
use overlay_wire::gossip::RecordKind;
use overlay_wire::membership::RevisionOrigin;
use overlay_wire::policy::PolicySet;

pub use self::change::{PolicyChange, PolicyEdit, RevisionId, no_policy_right, policy_edit};
pub use self::file::{plain_policy, review_policy};
use crate::inputs::LocalHostInfo;
use crate::pod_policy::PodPolicyManager;
use crate::rules::{OverlayState, PolicyNames, host_policy};
use crate::scheduler::StepScheduler;
use crate::services::CatalogueManager;
use crate::step_context::StepContext;
use crate::{
    ClockReading, ClusterView, DirectorOutputs, DirectorStep, HostKind, PolicyState, PolicyStatuses, PolicyValidation,
};

/// The shortest pause before the step runs again by itself.
const MIN_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(crate) struct PolicyRollout {
    tracker: PolicyTracker,
    /// The active rules, if they are the cluster's.
    rules: Option<Arc<PolicySet>>,
    statuses: Arc<PolicyStatuses>,
    /// Whether rules are being tried in the kernel.
    is_validating: bool,
}

impl PolicyRollout {
    pub(crate) fn new(state: PolicyState) -> Self {
        Self { tracker: state.tracker, rules: state.rules, ..Self::default() }
    }

    /// The cluster's rules, or else this host's own.
    pub(crate) fn active(&self, host_info: &LocalHostInfo) -> Arc<PolicySet> {
        Arc::clone(self.rules.as_ref().unwrap_or(&host_info.config.policy))
    }

    pub(crate) fn handle_event(&mut self, event: &GossipEvent, context: &mut StepContext<'_>, view: &ClusterView) {
        match event {
            GossipEvent::PolicyChanged(_) => self.sync_from_store(context, view),
            // The store may have ended the trial.
            GossipEvent::DefinitionsChanged if self.tracker.deadline().is_some() => self.sync_from_store(context, view),
            GossipEvent::RecordChanged { key } if key.kind == RecordKind::POLICY_STATUS => {
                return self.read_statuses(context);
            }
            GossipEvent::MemberRevoked { .. } => self.read_statuses(context),
            _ => return,
        }
        context.scheduler.mark(&[DirectorStep::Policy]);
    }

    /// Takes the current version. That of the event may be outdated, as when the saved store was loaded after it.
    fn sync_from_store(&mut self, context: &mut StepContext<'_>, view: &ClusterView) {
        let Some(policy) = context.gossip.policy() else { return };
        let Some(entry) = context.gossip.definitions().current(&stored::key()) else { return };
        if !self.tracker.sync_from_entry(policy, entry, context.unix_ms, context.now) {
            return;
        }

        let by = if policy.author == context.gossip.host_id() {
            context.host_info.config.node.name.clone()
        } else {
            view.name_of(policy.author, context.host.peers())
        };
        let made = self.tracker.document().map_or_else(String::new, |document| {
            let trial = document.trial.as_ref().map(|trial| format!(", for {} s unless confirmed", trial.seconds));
            format!(": {}{}", describe_origin(document.made), trial.unwrap_or_default())
        });
        context.out.info("policy-published", None, format!("{by} published revision {}{made}", policy.revision));
    }

    fn read_statuses(&mut self, context: &mut StepContext<'_>) {
        let statuses = context.gossip.policy_statuses().into_iter().map(|(host, status)| {
            let since = self.statuses.get(&host).filter(|(old, _)| *old == status).map_or(context.now, |it| it.1);
            (host, (status, since))
        });
        self.statuses = Arc::new(statuses.collect());
        context.out.policy_statuses = Some(Arc::clone(&self.statuses));
    }

    /// Ends a trial (an unconfirmed change) whose time is over. The wall clock can jump, so this is asked in every iteration.
    pub(crate) fn handle_timeout(
        &mut self,
        scheduler: &mut StepScheduler,
        out: &mut DirectorOutputs,
        now: ClockReading,
    ) {
        if self.tracker.handle_timeout(now.unix_ms / 1000, now.instant) {
            out.warn("policy-lapsed", None, "nobody confirmed the policy on trial: the previous one is active again");
            scheduler.mark(&[DirectorStep::Policy]);
        }
    }

    /// Begins to apply the desired revision, and publishes this host's progress.
    pub(crate) fn advance(
        &mut self,
        context: &mut StepContext<'_>,
        services: &CatalogueManager,
        pod_policy: &PodPolicyManager,
        view: &ClusterView,
    ) {
        // A trial may have arrived in this iteration, after its end.
        self.handle_timeout(
            context.scheduler,
            context.out,
            ClockReading { instant: context.now, unix_ms: context.unix_ms },
        );
        if !self.is_validating {
            self.validate_in_kernel(context, services, pod_policy, view);
        }
        if let Some(status) = self.tracker.status() {
            context.gossip.publish_policy_status(status, context.now);
            self.read_statuses(context);
        }
        context.out.policy = Some(PolicyState { tracker: self.tracker.clone(), rules: self.rules.clone() });
        if let Some(due) = self.tracker.poll_timeout() {
            context.scheduler.mark_at(DirectorStep::Policy, due.max(context.now + MIN_PAUSE));
        }
    }

    /// The kernel comes first, because only it can refuse. The packet path follows with one swap.
    fn validate_in_kernel(
        &mut self,
        context: &mut StepContext<'_>,
        services: &CatalogueManager,
        pod_policy: &PodPolicyManager,
        view: &ClusterView,
    ) {
        let Some(rules) = self.tracker.poll_rules() else { return };
        let parsed = match rules.text.as_deref().map(read_rules).transpose() {
            Ok(parsed) => parsed.map(Arc::new),
            Err(refusal) => return self.tracker.handle_outcome(rules, Err(refusal), context.now),
        };
        let (config, gossip) = (&context.host_info.config, &*context.gossip);
        let (rib, networks, identities) = (&gossip.rib(), &gossip.networks(), &gossip.address_labels());
        let kind = HostKind::in_gossip(gossip);
        let known = OverlayState { rib, networks, identities, services: &services.watched.catalogue, kind };
        let set = parsed.as_ref().unwrap_or(&config.policy);
        let names = PolicyNames::new(config, known)
            .with_containers(set, &context.inputs.containers)
            .with_withheld_names(view.withheld.clone());
        let policy = host_policy(
            config,
            set,
            &names,
            &ServedPorts::new(services.served.clone(), set, &names),
            &context.inputs.proxies,
        );
        self.is_validating = true;
        context.out.trial = Some(PolicyValidation {
            host_policy: Arc::new(pod_policy.candidate_host_policy(context, policy)),
            rules,
            parsed,
        });
    }

    pub(crate) fn handle_outcome(
        &mut self,
        trial: PolicyValidation,
        outcome: Result<(), PolicyRefusal>,
        out: &mut DirectorOutputs,
        now: Instant,
    ) {
        self.is_validating = false;
        let revision = trial.rules.revision;
        if let Err(refusal) = &outcome {
            out.warn("policy-refused", None, format!("revision {revision} is not active here: {refusal}"));
        } else {
            let cause = match trial.parsed {
                Some(_) => format!("revision {revision} of the cluster's policy is active"),
                None => "no cluster policy: this host's own policy applies".to_owned(),
            };
            out.info("policy-in-force", None, cause);
            self.rules = trial.parsed;
        }
        self.tracker.handle_outcome(trial.rules, outcome, now);
    }
}

/// Describes how a revision came to be.
#[must_use]
pub fn describe_origin(made: RevisionOrigin) -> String {
    match made {
        RevisionOrigin::Applied => "applied from a file".to_owned(),
        RevisionOrigin::Confirmed(of) => format!("confirms {of}"),
        RevisionOrigin::RolledBack(0) => "no policy of the cluster".to_owned(),
        RevisionOrigin::RolledBack(to) => format!("back to {to}"),
    }
}
