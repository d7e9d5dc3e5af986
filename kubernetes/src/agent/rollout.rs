//! Tracks which pod is active. During a rollout a node has two pods, and each agent supplies only the overlayd of its own.

use overlay_control::api::KubernetesStatus;
use overlay_control::{ApiError, Code};
use parking_lot::Mutex;

/// This pod's stage in a rollout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum RolloutStage {
    /// Another pod's overlayd has the node, or none has answered yet.
    Waiting,
    /// The other pod's overlayd cannot hand over, so that pod has to end first.
    AwaitingOldPodExit,
    /// This pod's overlayd has the node, but could still lose it.
    OnProbation,
    #[default]
    Active,
    /// This pod's overlayd has handed over.
    HandedOver,
}

/// This pod's part in a rollout. Without an id it is always active, as in a manifest that does not surge.
#[derive(Debug, Default)]
pub(super) struct PodRollout {
    pod: Option<String>,
    stage: Mutex<RolloutStage>,
}

impl PodRollout {
    pub(super) fn of(pod: Option<String>) -> Self {
        Self { stage: Mutex::new(if pod.is_some() { RolloutStage::Waiting } else { RolloutStage::Active }), pod }
    }

    /// Takes note of whose overlayd has answered.
    pub(super) fn handle_status(&self, answer: &Result<KubernetesStatus, ApiError>) {
        let Some(own) = &self.pod else { return };
        let mut stage = self.stage.lock();
        let has_been_active = matches!(*stage, RolloutStage::Active | RolloutStage::HandedOver);
        *stage = match answer.as_ref().map(|status| status.pod.as_ref()) {
            Ok(Some(pod)) if pod == own && has_been_active => RolloutStage::Active,
            Ok(Some(pod)) if pod == own => RolloutStage::OnProbation,
            Ok(_) if has_been_active => RolloutStage::HandedOver,
            Ok(Some(_)) => RolloutStage::Waiting,
            Ok(None) => RolloutStage::AwaitingOldPodExit,
            // A daemon in standby does not say whose it is, and needs the reports that explain why it has not joined.
            Err(error) if error.code == Code::NotMember.name() && !has_been_active => RolloutStage::OnProbation,
            Err(_) => *stage,
        };
    }

    pub(super) fn is_on_probation(&self) -> bool {
        *self.stage.lock() == RolloutStage::OnProbation
    }

    /// Takes note that no other daemon can take the node back.
    pub(super) fn end_probation(&self) {
        *self.stage.lock() = RolloutStage::Active;
    }

    /// Whether this agent sends tables, reports and events.
    pub(super) fn should_report(&self) -> bool {
        matches!(*self.stage.lock(), RolloutStage::OnProbation | RolloutStage::Active)
    }

    /// Whether the node's other pod may end, which it does once this one is ready.
    pub(super) fn readiness(&self) -> Result<(), ApiError> {
        let why = match *self.stage.lock() {
            RolloutStage::AwaitingOldPodExit | RolloutStage::Active | RolloutStage::HandedOver => return Ok(()),
            RolloutStage::Waiting => "the overlayd in the node's other pod still carries the traffic",
            RolloutStage::OnProbation => "the overlayd in the node's other pod monitors it for ten seconds",
        };
        let next = "if this lasts, see `kubectl -n overlay-system logs POD`, and `overlayctl status` in the other pod";
        Err(ApiError::new(Code::NotReady, "this pod's overlayd has not taken over yet", why, next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the agent supplies, and whether it is ready, after an answer from the daemon of this pod.
    fn after(rollout: &PodRollout, pod: Option<&str>) -> (bool, bool) {
        rollout.handle_status(&Ok(KubernetesStatus { pod: pod.map(str::to_owned), ..KubernetesStatus::default() }));
        (rollout.should_report(), rollout.readiness().is_ok())
    }

    #[test]
    fn pod_is_ready_only_after_its_trial_and_stays_so_when_it_hands_over() {
        let rollout = PodRollout::of(Some("b".to_owned()));
        assert_eq!(after(&rollout, Some("a")), (false, false));
        assert_eq!(after(&rollout, Some("b")), (true, false));
        assert_eq!(after(&rollout, Some("a")), (false, false), "the trial has failed");
        after(&rollout, Some("b"));
        rollout.end_probation();
        assert_eq!(after(&rollout, Some("b")), (true, true));
        assert_eq!(after(&rollout, Some("c")), (false, true));
        assert_eq!(after(&rollout, Some("b")), (true, true), "its own successor has failed");
    }

    #[test]
    fn pod_beside_a_release_that_cannot_hand_over_is_ready_at_once() {
        assert_eq!(after(&PodRollout::of(Some("b".to_owned())), None), (false, true));
        assert_eq!(after(&PodRollout::of(None), Some("a")), (true, true));
    }
}
