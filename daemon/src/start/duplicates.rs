//! Decides whether this daemon runs, when another machine has its identity too.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_routing::gossip::PresenceReport;

use crate::driver::{own_endpoints, static_members};
use crate::membership::MembershipStore;
use crate::membership::copies::{CHECK_INTERVAL, CopyCheck};
use crate::state::gossip_view::GossipView;

/// A host that is displaced again within this time yields. Two exact copies would otherwise take turns for ever.
const RECLAIM_GAP: Duration = Duration::from_secs(600);
/// The distance of a new boot epoch from the duplicate's. It exceeds the number of record changes in one run.
const EPOCH_MARGIN: u64 = 1 << 20;

/// The daemon's knowledge of other machines with its identity.
#[derive(Debug, Default)]
pub(super) struct DuplicateGuard {
    check: Option<Arc<CopyCheck>>,
    /// Whether the identity is left to another machine.
    has_yielded: bool,
    reclaimed_at: Option<Instant>,
    /// The newest boot epoch that members have shown.
    newest_epoch: u64,
}

impl DuplicateGuard {
    /// Refuses a start while another machine runs the identity.
    pub(super) async fn check_start(&mut self, config: &Config, store: &MembershipStore) -> Result<(), ApiError> {
        let endpoints = own_endpoints(config, &[], &[]);
        self.check = CopyCheck::new(config, store.clone(), static_members(config), endpoints).map(Arc::new);
        self.has_yielded = false;
        let Some(check) = self.check.as_ref().filter(|check| check.is_new_boot()) else { return Ok(()) };
        let presence = check.query_presence(0).await;
        self.newest_epoch = presence.newest_epoch;
        self.has_yielded = presence.running_at.is_some();
        presence.running_at.map_or(Ok(()), |other| Err(check.refusal(other)))
    }

    /// The lowest boot epoch that members accept, given the clock.
    pub(super) fn least_epoch(&self, clock_ms: u64) -> u64 {
        if clock_ms > self.newest_epoch { clock_ms } else { self.newest_epoch.saturating_add(EPOCH_MARGIN) }
    }

    /// Notes that this machine runs the identity.
    pub(super) fn note_started(&self) {
        self.check.iter().for_each(|check| check.save());
    }

    /// Completes when members ignore this run because they know a newer one.
    pub(super) fn displaced(
        &self,
        view: Arc<GossipView>,
        boot_epoch: u64,
    ) -> impl Future<Output = PresenceReport> + use<> {
        let check = self.check.clone();
        async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let is_alone = !view.view.load().members.iter().any(|member| member.state.is_reachable());
                if let Some(check) = check.as_ref().filter(|_| is_alone) {
                    let presence = check.query_presence(boot_epoch).await;
                    if presence.newest_epoch > boot_epoch {
                        return presence;
                    }
                }
            }
        }
    }

    /// Decides whether a displaced host starts a new run. A machine that began as a copy yields to a duplicate that is running.
    pub(super) fn reclaim(&mut self, presence: PresenceReport) -> Result<(), ApiError> {
        self.newest_epoch = presence.newest_epoch;
        let Some((check, other)) = self.check.as_ref().zip(presence.running_at) else { return Ok(()) };
        if check.has_moved() || self.reclaimed_at.is_some_and(|at| at.elapsed() < RECLAIM_GAP) {
            check.undo_save();
            self.has_yielded = true;
            return Err(check.refusal(other));
        }
        self.reclaimed_at = Some(Instant::now());
        Ok(())
    }

    /// Completes when an original that has yielded may start. A copy never starts by itself, or it would use the original's next reboot.
    /// It goes on asking, because its queries show in the original's `status`.
    pub(super) fn may_start<F: Fn() -> bool>(&self, is_waiting: F) -> impl Future<Output = ()> + use<F> {
        let check = self.check.clone().filter(|_| self.has_yielded);
        async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let Some(check) = check.as_ref().filter(|_| is_waiting()) else { return std::future::pending().await };
                if check.query_presence(0).await.running_at.is_none() && !check.has_moved() && is_waiting() {
                    return;
                }
            }
        }
    }
}
