//! In Kubernetes the issuer's state lives in a Secret, and the issuer's pod lends it to the daemon. This hands each change back
//! to the pod, and waits until it is in the Secret.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_control::api::NodeMembershipResponse;
use overlay_control::{ApiError, Code};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How long a poll waits for a change. It is less than a stopping control socket waits for its requests.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// How long the pod may be silent, which includes one slow write to the Secret.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(8);

/// One loan. The issuer's task and the pod's polls meet here.
#[derive(Debug)]
pub(crate) struct IssuerLoan {
    /// The pod's number for this loan.
    pub(crate) session: u64,
    /// This host's endpoints according to its Node object.
    pub(crate) endpoints: Vec<SocketAddr>,
    /// The state that waits to be saved.
    unsaved: watch::Sender<Option<NodeMembershipResponse>>,
    /// The number of the last state that the pod has saved.
    saved: watch::Sender<u64>,
    polled: Mutex<Instant>,
}

impl IssuerLoan {
    /// A loan that begins now.
    pub(crate) fn new(session: u64, endpoints: Vec<SocketAddr>) -> Self {
        let (unsaved, saved) = (watch::Sender::new(None), watch::Sender::new(0));
        Self { session, endpoints, unsaved, saved, polled: Mutex::new(Instant::now()) }
    }

    /// Whether the pod has been silent for too long.
    pub(crate) fn has_lapsed(&self) -> bool {
        self.polled.lock().elapsed() > SILENCE_TIMEOUT
    }

    /// The number for the next state.
    pub(crate) fn next_number(&self) -> u64 {
        self.saved.borrow().saturating_add(1)
    }

    /// Answers a poll of the pod.
    pub(crate) async fn poll(&self, saved: u64) -> NodeMembershipResponse {
        *self.polled.lock() = Instant::now();
        self.saved.send_if_modified(|known| std::mem::replace(known, saved.max(*known)) < saved);
        let mut unsaved = self.unsaved.subscribe();
        let is_new = |waiting: &Option<NodeMembershipResponse>| matches!(waiting, Some(NodeMembershipResponse::Save { number, .. }) if *number > saved);
        let waiting = timeout(POLL_WAIT, unsaved.wait_for(is_new)).await;
        waiting.ok().and_then(|waiting| waiting.ok()?.clone()).unwrap_or(NodeMembershipResponse::Pending)
    }

    /// Hands a `Save` with [`Self::next_number`] to the pod and waits for its confirmation.
    ///
    /// # Errors
    /// When none comes. The Secret may then hold either state, so the loan must end.
    pub(crate) async fn save(&self, state: NodeMembershipResponse) -> Result<(), ApiError> {
        let (number, mut saved) = (self.next_number(), self.saved.subscribe());
        self.unsaved.send_replace(Some(state));
        let is_saved = timeout(SILENCE_TIMEOUT, saved.wait_for(|saved| *saved >= number)).await.is_ok();
        self.unsaved.send_replace(None);
        if is_saved {
            return Ok(());
        }
        Err(ApiError::new(
            Code::Timeout,
            "the change was not confirmed",
            "the issuer's pod could not write it to the Secret overlay-authority",
            "see `kubectl -n overlay-system logs deployment/overlay-issuer`, and try again",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::issuer_state::to_save;

    #[tokio::test]
    async fn change_is_saved_only_once_a_poll_confirms_its_number() {
        let loan = IssuerLoan::new(1, Vec::new());
        let state = to_save(loan.next_number(), b"state").expect("small");
        let mut saving = std::pin::pin!(loan.save(state.clone()));
        for _ in 0..2 {
            tokio::select! {
                biased;
                _ = &mut saving => panic!("nothing was confirmed"),
                handed = loan.poll(0) => assert_eq!(handed, state),
            }
        }
        tokio::select! {
            saved = saving => saved.expect("confirmed"),
            handed = loan.poll(1) => panic!("{handed:?} came first"),
        }
        assert_eq!(loan.next_number(), 2);
    }

    #[tokio::test]
    async fn loan_lapses_without_polls() {
        let loan = IssuerLoan::new(1, Vec::new());
        assert!(!loan.has_lapsed());
        *loan.polled.lock() -= SILENCE_TIMEOUT * 2;
        assert!(loan.has_lapsed());
    }
}
