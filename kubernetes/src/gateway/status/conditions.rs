//! Builds a list of conditions. Each keeps its `lastTransitionTime` for as long as its status stays.

use std::time::SystemTime;

use overlay_control::Timestamp;

use crate::gateway::object::KubeMetadata;
use crate::gateway::outcome::ConditionFault;
use crate::gateway::resources::condition::{Condition, ConditionReason, ConditionStatus, ConditionType};
use crate::problems::printable;

const MAX_MESSAGE_BYTES: usize = 1000;

pub(super) struct ConditionsBuilder<'a> {
    old: &'a [Condition],
    generation: i64,
    new: Vec<Condition>,
}

impl<'a> ConditionsBuilder<'a> {
    pub(super) fn new(object: &KubeMetadata, old: &'a [Condition]) -> Self {
        Self { old, generation: object.generation, new: Vec::new() }
    }

    pub(super) fn accepted_unless(&mut self, fault: Option<&ConditionFault>) {
        self.true_unless(ConditionType::Accepted, ConditionReason::Accepted, fault);
    }

    pub(super) fn resolved_unless(&mut self, fault: Option<&ConditionFault>) {
        self.true_unless(ConditionType::ResolvedRefs, ConditionReason::ResolvedRefs, fault);
    }

    pub(super) fn programmed_unless(&mut self, fault: Option<&ConditionFault>) {
        self.true_unless(ConditionType::Programmed, ConditionReason::Programmed, fault);
    }

    /// Adds a condition that is true, and that reports a fault.
    pub(super) fn true_with(&mut self, r#type: ConditionType, fault: &ConditionFault) {
        self.push(r#type, ConditionStatus::True, fault.reason, &fault.message);
    }

    pub(super) fn acceptance_pending(&mut self, message: &str) {
        self.push(ConditionType::Accepted, ConditionStatus::Unknown, ConditionReason::Pending, message);
    }

    pub(super) fn conflicted_if(&mut self, conflict: Option<&ConditionFault>) {
        match conflict {
            Some(fault) => self.true_with(ConditionType::Conflicted, fault),
            None => self.push(ConditionType::Conflicted, ConditionStatus::False, ConditionReason::NoConflicts, ""),
        }
    }

    pub(super) fn finish(self) -> Vec<Condition> {
        self.new
    }

    fn true_unless(&mut self, r#type: ConditionType, success: ConditionReason, fault: Option<&ConditionFault>) {
        match fault {
            Some(fault) => self.push(r#type, ConditionStatus::False, fault.reason, &fault.message),
            None => self.push(r#type, ConditionStatus::True, success, ""),
        }
    }

    fn push(&mut self, r#type: ConditionType, status: ConditionStatus, reason: ConditionReason, message: &str) {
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
