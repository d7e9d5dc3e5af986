//! The director's part in the cluster-wide policy: it tries the newest revision in the kernel, swaps it in, informs the
//! other members, rolls back if nobody confirms, and publishes changes requested on this host.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::{ApiError, Code};
use overlay_dataplane::Served;
use overlay_routing::gossip::{Gossip, GossipError, GossipEvent};
use overlay_routing::policy::{HISTORY, PolicyRefusal, PolicyTracker, read_rules};
use overlay_wire::gossip::RecordKind;
use overlay_wire::membership::PolicyMade;
use overlay_wire::policy::PolicySet;

use crate::agenda::Agenda;
use crate::gates::PodGates;
use crate::inputs::Facts;
use crate::rules::{Known, Names, host_policy};
use crate::services::Services;
use crate::turn::Turn;
use crate::{HostKind, Now, Outputs, PolicyState, PolicyStatuses, PolicyTrial, Step, View};

/// The shortest pause before the step runs again by itself.
const MIN_PAUSE: Duration = Duration::from_millis(10);

/// The number and the hash of a revision.
pub type Revision = (u64, [u8; 32]);

/// A change to the cluster's policy. With a number of seconds, it lapses after them unless it is confirmed.
#[derive(Debug)]
pub enum PolicyChange {
    /// Publish these rules, which have been checked.
    Apply(String, Option<u32>),
    /// Keep the rules on trial.
    Confirm,
    /// Put this revision in force again; 0 stands for no policy of the cluster.
    Rollback(u64, Option<u32>),
}

#[derive(Debug, Default)]
pub(crate) struct Policy {
    tracker: PolicyTracker,
    /// The rules in force, if they are the cluster's.
    rules: Option<Arc<PolicySet>>,
    statuses: Arc<PolicyStatuses>,
    /// Whether rules are being tried in the kernel.
    is_trying: bool,
}

impl Policy {
    pub(crate) fn new(state: PolicyState) -> Self {
        Self { tracker: state.tracker, rules: state.rules, ..Self::default() }
    }

    /// The cluster's rules, or else this host's own.
    pub(crate) fn in_force(&self, facts: &Facts) -> Arc<PolicySet> {
        Arc::clone(self.rules.as_ref().unwrap_or(&facts.config.policy))
    }

    pub(crate) fn handle_event(&mut self, event: &GossipEvent, turn: &mut Turn<'_>, view: &View) {
        match event {
            GossipEvent::PolicyChanged(policy) => {
                let by = view.name_of(policy.author, turn.host.peers());
                self.tracker.handle_policy((**policy).clone(), turn.unix_ms / 1000, turn.now);
                let made = self.tracker.document().map_or_else(String::new, |document| {
                    let trial = document.trial.as_ref().map(|it| format!(", for {} s unless confirmed", it.seconds));
                    format!(": {}{}", describe_origin(document.made), trial.unwrap_or_default())
                });
                turn.out.info("policy-published", None, format!("{by} published revision {}{made}", policy.revision));
            }
            GossipEvent::RecordChanged { key } if key.kind == RecordKind::POLICY_STATUS => {
                return self.read_statuses(turn);
            }
            GossipEvent::MemberRevoked { .. } => self.read_statuses(turn),
            GossipEvent::StandingChanged { .. } => {}
            _ => return,
        }
        turn.agenda.mark(&[Step::Policy]);
    }

    fn read_statuses(&mut self, turn: &mut Turn<'_>) {
        let statuses = turn.gossip.policy_statuses().into_iter().map(|(host, status)| {
            let since = self.statuses.get(&host).filter(|(old, _)| *old == status).map_or(turn.now, |it| it.1);
            (host, (status, since))
        });
        self.statuses = Arc::new(statuses.collect());
        turn.out.policy_statuses = Some(Arc::clone(&self.statuses));
    }

    /// Ends a trial whose time is over. The wall clock can jump, so this is asked in every turn.
    pub(crate) fn handle_timeout(&mut self, agenda: &mut Agenda, out: &mut Outputs, now: Now) {
        if self.tracker.handle_timeout(now.unix_ms / 1000, now.instant) {
            out.warn("policy-lapsed", None, "nobody confirmed the policy on trial: the one before counts again");
            agenda.mark(&[Step::Policy]);
        }
    }

    /// Begins to put the wanted revision in force, and publishes this host's progress.
    pub(crate) fn advance(&mut self, turn: &mut Turn<'_>, services: &Services, gates: &PodGates, view: &View) {
        // A trial may have arrived in this turn, after its end.
        self.handle_timeout(turn.agenda, turn.out, Now { instant: turn.now, unix_ms: turn.unix_ms });
        self.adopt(turn);
        if !self.is_trying {
            self.try_in_kernel(turn, services, gates, view);
        }
        if let Some(status) = self.tracker.status() {
            turn.gossip.publish_policy_status(status, turn.now);
            self.read_statuses(turn);
        }
        turn.out.policy = Some(PolicyState { tracker: self.tracker.clone(), rules: self.rules.clone() });
        if let Some(due) = self.tracker.poll_timeout() {
            turn.agenda.mark_at(Step::Policy, due.max(turn.now + MIN_PAUSE));
        }
    }

    /// Publishes the newest revision as this host's own if its author has lost the right to write. The author's records go with it,
    /// and hosts that join later would have no policy.
    fn adopt(&mut self, turn: &mut Turn<'_>) {
        let Some(newest) = self.tracker.newest() else { return };
        let (author, revision) = (newest.author, newest.revision);
        if turn.gossip.has_policy_right(author) || !turn.gossip.has_policy_right(turn.gossip.host_id()) {
            return;
        }
        let Some(text) = self.tracker.adoption().and_then(|document| document.emit().ok()) else { return };
        // It is refused if a newer one is on its way, which then counts.
        let next = turn.gossip.next_policy_revision(turn.now);
        if turn.gossip.publish_policy(next, &text, turn.now).is_ok() {
            let why = format!("revision {revision} is published again as {next}: its author may not write any more");
            turn.out.info("policy-adopted", None, why);
        }
    }

    /// The kernel comes first, because only it can refuse. The packet path follows with one swap.
    fn try_in_kernel(&mut self, turn: &mut Turn<'_>, services: &Services, gates: &PodGates, view: &View) {
        let Some(rules) = self.tracker.poll_rules() else { return };
        let parsed = match rules.text.as_deref().map(read_rules).transpose() {
            Ok(parsed) => parsed.map(Arc::new),
            Err(refusal) => return self.tracker.handle_outcome(rules, Err(refusal), turn.now),
        };
        let (config, gossip) = (&turn.facts.config, &*turn.gossip);
        let (rib, networks, identities) = (&gossip.rib(), &gossip.networks(), &gossip.identities());
        let kind = HostKind::in_gossip(gossip);
        let known = Known { rib, networks, identities, services: &services.watched.catalogue, kind };
        let set = parsed.as_ref().unwrap_or(&config.policy);
        let names =
            Names::new(config, known).with_containers(set, &turn.inputs.containers).withholding(view.withheld.clone());
        let policy =
            host_policy(config, set, &names, &Served::new(services.served.clone(), set, &names), &turn.inputs.proxies);
        self.is_trying = true;
        turn.out.trial = Some(PolicyTrial { host_policy: Arc::new(gates.added_to(turn, policy)), rules, parsed });
    }

    pub(crate) fn handle_outcome(
        &mut self,
        trial: PolicyTrial,
        outcome: Result<(), PolicyRefusal>,
        out: &mut Outputs,
        now: Instant,
    ) {
        self.is_trying = false;
        let revision = trial.rules.revision;
        if let Err(refusal) = &outcome {
            out.warn("policy-refused", None, format!("revision {revision} is not in force here: {refusal}"));
        } else {
            let cause = match trial.parsed {
                Some(_) => format!("revision {revision} of the cluster's policy is in force"),
                None => "no policy of the cluster: this host's own counts".to_owned(),
            };
            out.info("policy-in-force", None, cause);
            self.rules = trial.parsed;
        }
        self.tracker.handle_outcome(trial.rules, outcome, now);
    }

    pub(crate) fn publish(&self, request: PolicyChange, gossip: &mut Gossip, now: Now) -> Result<Revision, ApiError> {
        let (made, rules, trial_secs) = match request {
            PolicyChange::Apply(text, secs) => (PolicyMade::Applied, Some(text), secs),
            PolicyChange::Rollback(to, secs) => (PolicyMade::RolledBack(to), self.past_rules(to)?, secs),
            PolicyChange::Confirm => {
                let of = self.tracker.newest().map_or(0, |newest| newest.revision);
                (PolicyMade::Confirmed(of), self.rules_on_trial()?, None)
            }
        };
        let text = self.tracker.draft(made, rules, trial_secs, now.unix_ms / 1000).emit().map_err(|error| {
            let next = "shorten the rules: a prefix or a port list in one rule says what many rules do";
            ApiError::new(Code::Invalid, "the policy is too long for the whole cluster", error.to_string(), next)
        })?;
        let revision = gossip.next_policy_revision(now.instant);
        match gossip.publish_policy(revision, &text, now.instant) {
            Ok(hash) => Ok((revision, hash)),
            Err(GossipError::NoPolicyRight) => Err(no_policy_right(gossip)),
            Err(other) => Err(ApiError::new(Code::Conflict, "nothing was changed", other.to_string(), "try again")),
        }
    }

    fn rules_on_trial(&self) -> Result<Option<String>, ApiError> {
        let conflict = |what: &str, why: &str, next: &str| ApiError::new(Code::Conflict, what, why, next);
        let Some(document) = self.tracker.document().filter(|document| document.trial.is_some()) else {
            return Err(conflict(
                "nothing waits for a confirmation",
                "the newest policy is in force for good",
                "see `overlayctl policy status`",
            ));
        };
        if self.tracker.has_lapsed() {
            return Err(conflict(
                "the confirmation comes too late",
                "the time of the trial is over and the policy before it counts again",
                "apply the file again, with a longer time: `overlayctl policy apply FILE --confirm 5m`",
            ));
        }
        Ok(document.rules.clone())
    }

    fn past_rules(&self, revision: u64) -> Result<Option<String>, ApiError> {
        let past = self.tracker.history();
        match past.iter().find(|past| past.revision == revision) {
            Some(past) => Ok(past.rules.clone()),
            None if revision == 0 => Ok(None),
            None => {
                let known: Vec<String> = past.iter().map(|past| past.revision.to_string()).collect();
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                Err(ApiError::new(
                    Code::NotFound,
                    format!("revision {revision} of the policy is not known here"),
                    format!(
                        "a host keeps the last {HISTORY} that it got, and fewer if they are very long; this one has: {known}"
                    ),
                    "roll back to one of these, to 0 for no policy of the cluster, or apply a file",
                ))
            }
        }
    }
}

fn no_policy_right(gossip: &Gossip) -> ApiError {
    let members = gossip.members();
    let writers: Vec<&str> =
        members.iter().filter(|member| gossip.has_policy_right(member.host)).map(|member| &*member.name).collect();
    let next = if writers.is_empty() {
        "invite a host with `overlayctl invite --allow-policy` on an issuer, or import the authority's key here"
            .to_owned()
    } else {
        format!("run it on {}, or invite a host with `overlayctl invite --allow-policy`", writers.join(" or "))
    };
    ApiError::new(
        Code::Permission,
        "this host may not change the cluster's policy",
        "its certificate does not have the right `policy`, or is out of its time",
        next,
    )
}

/// How a revision came to be, in words.
#[must_use]
pub fn describe_origin(made: PolicyMade) -> String {
    match made {
        PolicyMade::Applied => "applied from a file".to_owned(),
        PolicyMade::Confirmed(of) => format!("confirms {of}"),
        PolicyMade::RolledBack(0) => "no policy of the cluster".to_owned(),
        PolicyMade::RolledBack(to) => format!("back to {to}"),
    }
}
