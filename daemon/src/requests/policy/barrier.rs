//! Waits until the packet path and the kernel enforce a change of labels or policies.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::{ApiError, Code};
use overlay_plumbing::PlumbingHandle;
use tokio::sync::oneshot;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::process::errors::ended;
use crate::state::packet_path::PacketPath;

/// The most attempts while the plumbing lags behind.
const PLUMBING_TRIES: u32 = 5;

/// The kernel's state of the policy between containers and this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KernelPolicyState {
    Applied,
    /// It keeps the policy from before. The plumbing reports why, and tries again.
    Refused,
}

/// Follows a change from the director to the workers and the kernel.
#[derive(Debug)]
pub(crate) struct PolicyBarrier {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
    /// The number of the policy between containers and this host that is known to be active.
    pub(crate) confirmed: AtomicU64,
}

impl PolicyBarrier {
    /// Asks the director for a change, and returns once it applies to the next packet.
    pub(crate) async fn apply(
        &self,
        change: fn(oneshot::Sender<Option<u64>>) -> DirectorRequest,
    ) -> Result<KernelPolicyState, ApiError> {
        for _ in 0..PLUMBING_TRIES {
            let given = self.director.call(change).await?;
            // A worker may still be in an iteration that began before the change. Once it answers, the next packet sees the new
            // tables.
            let _ = self.packet_path.workers.report().await;
            if given.is_some_and(|given| given <= self.confirmed.load(Relaxed)) {
                return Ok(KernelPolicyState::Applied);
            }
            // The plumbing answers only after it has finished all earlier work.
            if !self.plumbing.read(|plumber| plumber.has_host_policy()).await.map_err(|_| ended("host plumbing"))? {
                return Ok(KernelPolicyState::Refused);
            }
            if let Some(given) = given {
                self.confirmed.fetch_max(given, Relaxed);
                return Ok(KernelPolicyState::Applied);
            }
        }
        Err(ApiError::new(Code::Busy, "the change is not active yet", "the host plumbing is behind", "try again"))
    }
}
