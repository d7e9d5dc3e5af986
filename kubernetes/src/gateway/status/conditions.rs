//! Builds a list of conditions. Each keeps its `lastTransitionTime` for as long as its status stays.

use std::time::SystemTime;

use overlay_control::Timestamp;

use crate::gateway::object::Metadata;
use crate::gateway::outcome::Fault;
use crate::gateway::resources::condition::{Condition, ConditionStatus, ConditionType, Reason};
use crate::problems::printable;

const MAX_MESSAGE_BYTES: usize = 1000;

pub(super) struct Conditions<'a> {
    old: &'a [Condition],
    generation: i64,
    new: Vec<Condition>,
}

impl<'a> Conditions<'a> {
    pub(super) fn new(object: &Metadata, old: &'a [Condition]) -> Self {
        Self { old, generation: object.generation, new: Vec::new() }
    }

    pub(super) fn accepted_unless(&mut self, fault: Option<&Fault>) {
        self.true_unless(ConditionType::Accepted, Reason::Accepted, fault);
    }

    pub(super) fn resolved_unless(&mut self, fault: Option<&Fault>) {
        self.true_unless(ConditionType::ResolvedRefs, Reason::ResolvedRefs, fault);
    }

    pub(super) fn programmed_unless(&mut self, fault: Option<&Fault>) {
        self.true_unless(ConditionType::Programmed, Reason::Programmed, fault);
    }

    /// Adds a condition that is true, and that reports a fault.
    pub(super) fn true_with(&mut self, r#type: ConditionType, fault: &Fault) {
        self.push(r#type, ConditionStatus::True, fault.reason, &fault.message);
    }

    pub(super) fn acceptance_pending(&mut self, message: &str) {
        self.push(ConditionType::Accepted, ConditionStatus::Unknown, Reason::Pending, message);
    }

    pub(super) fn conflicted_if(&mut self, conflict: Option<&Fault>) {
        match conflict {
            Some(fault) => self.true_with(ConditionType::Conflicted, fault),
            None => self.push(ConditionType::Conflicted, ConditionStatus::False, Reason::NoConflicts, ""),
        }
    }

    pub(super) fn finish(self) -> Vec<Condition> {
        self.new
    }

    fn true_unless(&mut self, r#type: ConditionType, success: Reason, fault: Option<&Fault>) {
        match fault {
            Some(fault) => self.push(r#type, ConditionStatus::False, fault.reason, &fault.message),
            None => self.push(r#type, ConditionStatus::True, success, ""),
        }
    }

    fn push(&mut self, r#type: ConditionType, status: ConditionStatus, reason: Reason, message: &str) {
        let last_transition_time = match self.old.iter().find(|old| old.r#type == r#type) {
            Some(old) if old.status == status => old.last_transition_time.clone(),
            _ => Some(now()),
        };

        self.new.push(Condition {
            r#type,
            status,
            reason,
            message: printable(message, MAX_MESSAGE_BYTES),
            observed_generation: Some(self.generation),
            last_transition_time,
        });
    }
}

/// The time in whole seconds, as Kubernetes writes it.
fn now() -> String {
    let precise = Timestamp::from(SystemTime::now()).to_string();
    format!("{}Z", &precise[.."YYYY-MM-DDThh:mm:ss".len()])
}
