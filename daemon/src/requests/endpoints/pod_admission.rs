//! Holds back the attachment of a pod until this node knows its labels, so that its first packet meets its policies.

use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{EndpointRequest, MAX_POD_WAIT};
use overlay_control::{ApiError, Code};
use overlay_plumbing::lease::PodClaim;
use tokio::sync::Semaphore;

use crate::kubernetes::KubernetesState;

/// The wait if the caller specifies none. It is below every plugin's timeout.
const DEFAULT_WAIT: Duration = Duration::from_secs(1);
/// How many pods wait at a time. Each holds a connection to the control socket, and the agent needs one to send their labels.
const MAX_WAITING: usize = 40;

/// Decides when a pod may be attached on a node.
#[derive(Debug)]
pub(crate) struct PodAdmission {
    state: Arc<KubernetesState>,
    permits: Semaphore,
}

impl PodAdmission {
    pub(crate) fn new(state: Arc<KubernetesState>) -> Self {
        Self { state, permits: Semaphore::new(MAX_WAITING) }
    }

    /// Returns once the endpoint may be attached, which is at once if it is not a pod's.
    pub(crate) async fn wait(&self, request: &EndpointRequest) -> Result<(), ApiError> {
        let Some(claim) = PodClaim::of(request.pod_uid.as_deref(), request.owner.as_deref(), &request.labels) else {
            return Ok(());
        };
        let mut policies = self.state.policies.subscribe();
        if policies.borrow().admits(&claim) {
            return Ok(());
        }
        let Ok(_place) = self.permits.try_acquire() else {
            return Err(refusal(&claim, &format!("{MAX_WAITING} other pods are waiting for theirs already")));
        };
        let wait = request.pod_wait_ms.map_or(DEFAULT_WAIT, Duration::from_millis).min(MAX_POD_WAIT);
        let is_admitted = async { policies.wait_for(|policies| policies.admits(&claim)).await.is_ok() };
        if tokio::time::timeout(wait, is_admitted).await == Ok(true) {
            return Ok(());
        }
        let cause = if policies.borrow().is_current {
            format!("overlay-kubernetes has not sent them within {} s", wait.as_secs_f32())
        } else {
            "overlay-kubernetes has sent nothing since overlayd started".to_owned()
        };
        Err(refusal(&claim, &cause))
    }
}

fn refusal(claim: &PodClaim, cause: &str) -> ApiError {
    ApiError::new(
        Code::NotReady,
        format!("pod {claim} cannot start before this node knows its network policies"),
        format!("they depend on the pod's labels, and {cause}"),
        "the kubelet tries again; if it keeps failing, check that the agent reaches the API server: \
         `kubectl -n overlay-system logs POD -c agent`, with this node's pod from `kubectl -n overlay-system get pods -o wide`",
    )
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use futures_util::FutureExt as _;
    use overlay_wire::kubernetes::SyncPosition;

    use super::*;
    use crate::kubernetes::RestoredTables;

    fn admission() -> PodAdmission {
        PodAdmission::new(Arc::new(KubernetesState::new(RestoredTables::default(), Instant::now())))
    }

    fn pod(wait_ms: u64) -> EndpointRequest {
        EndpointRequest { pod_uid: Some("1".to_owned()), pod_wait_ms: Some(wait_ms), ..EndpointRequest::default() }
    }

    async fn send(state: &KubernetesState, tables: &str) {
        let tables = serde_json::from_str(tables).unwrap();
        state.receiver.lock().handle_last_chunk(SyncPosition { session: 1, number: 0 }, tables).unwrap();
        assert!(state.are_policies_behind());
        state.update_policies(async {}).await.unwrap();
        assert!(!state.are_policies_behind());
    }

    #[tokio::test]
    async fn pod_waits_for_its_labels_and_other_containers_do_not() {
        let (admission, request) = (admission(), pod(10_000));
        assert!(matches!(admission.wait(&EndpointRequest::default()).now_or_never(), Some(Ok(()))));
        let mut waiting = Box::pin(admission.wait(&request));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(admission.wait(&pod(1)).await.unwrap_err().why.contains("has sent nothing"));
        send(&admission.state, r#"{"policy":{}}"#).await;
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(admission.wait(&pod(1)).await.unwrap_err().why.contains("within 0.001 s"));
        send(&admission.state, r#"{"policy":{"pods":{"1":{"namespace":"a","name":"b"}}}}"#).await;
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn waiting_pods_leave_connections_for_the_agent() {
        let (admission, request) = (admission(), pod(10_000));
        let mut waiting: Vec<_> = (0..MAX_WAITING).map(|_| Box::pin(admission.wait(&request))).collect();
        assert!(waiting.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        assert_eq!(admission.wait(&request).now_or_never().unwrap().unwrap_err().code, "NOT_READY");
    }
}
