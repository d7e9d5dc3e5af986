//! The state of the membership that tasks share.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use overlay_config::Config;
use overlay_control::{ApiError, Code};
use overlay_routing::gossip::AuthorityView;
use overlay_routing::identity::IdentityPublic;
use overlay_wire::membership::SignedCertificate;
use overlay_wire::{HostId, Prefix};
use tokio::sync::{Mutex, mpsc, oneshot, watch};

use super::messages::{IssuerReply, RightsWork};
use super::{IssuerView, IssuerWork, MembershipStore, issuer_state};
use crate::changes::director_handle::{DirectorHandle, DirectorRequest, MembershipChange, RecoveryChange};
use crate::process::errors::ended;
use crate::state::gossip_view::GossipView;

const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const SAVE_POLL: Duration = Duration::from_millis(20);

/// This host's certificate, trusted keys and issuer.
#[derive(Debug)]
pub(crate) struct MembershipState {
    pub(crate) own_certificate: ArcSwapOption<SignedCertificate>,
    /// The authorities that are trusted.
    pub(crate) trusted: ArcSwap<Vec<IdentityPublic>>,
    /// Every host known to be revoked.
    pub(crate) revoked: ArcSwap<BTreeSet<HostId>>,
    /// Conflicting keys, and the recovery key.
    pub(crate) authority: ArcSwap<AuthorityView>,
    /// Whether this host's clock must be wrong.
    pub(crate) is_clock_suspect: AtomicBool,
    /// The latest time at which it trusted its clock, in Unix seconds.
    pub(crate) time_floor: std::sync::atomic::AtomicU64,
    /// Whether this host is short-lived and was removed.
    pub(crate) is_removed: AtomicBool,
    /// The issuer, where this host is one.
    pub(crate) issuer: ArcSwapOption<IssuerView>,
    /// Whether gossip has caught up with the members; marked as changed whenever it has updates for an issuer.
    pub(crate) issuer_updates: watch::Sender<bool>,
    /// The queue of the issuer's task.
    pub(crate) work: mpsc::Sender<IssuerWork>,
    /// Held while this host promotes or demotes a member.
    pub(crate) rights_change: Mutex<()>,
    pub(crate) store: MembershipStore,
    /// Set when this host leaves the cluster.
    pub(crate) leave: watch::Sender<bool>,
    pub(crate) host: HostId,
}

impl MembershipState {
    /// This host's certificate, if it has one.
    #[must_use]
    pub(crate) fn certificate(&self) -> Option<SignedCertificate> {
        self.own_certificate.load().as_deref().cloned()
    }

    /// The certificate in effect for a member, which may be this host.
    #[must_use]
    pub(crate) fn certificate_of(&self, host: HostId, gossip_view: &GossipView) -> Option<SignedCertificate> {
        if host == self.host {
            return self.certificate();
        }
        gossip_view.view.load().member(host)?.authority.certificate().cloned()
    }

    /// Has the issuer's task take one step of a promotion or demotion.
    pub(crate) async fn change_rights<T>(
        &self,
        step: impl FnOnce(IssuerReply<T>) -> RightsWork,
    ) -> Result<T, ApiError> {
        let (reply, outcome) = oneshot::channel();
        self.work.send(IssuerWork::Rights(step(reply))).await.map_err(|_| ended("issuer"))?;
        outcome.await.map_err(|_| ended("issuer"))?
    }

    /// Has gossip apply a change about recovery, and waits until it is on disk.
    pub(crate) async fn change_recovery(
        &self,
        director: &DirectorHandle,
        change: RecoveryChange,
    ) -> Result<(), ApiError> {
        let number = director
            .call(|done| DirectorRequest::Membership(MembershipChange::Recovery(Box::new(change), done)))
            .await?;
        let saved = async {
            while self.store.saved_recovery_changes() < number {
                tokio::time::sleep(SAVE_POLL).await;
            }
        };
        tokio::time::timeout(SAVE_TIMEOUT, saved).await.map_err(|_| {
            let why = "this host's membership could not be written in time, so a restart would undo it here";
            let next = "see `overlayctl status --problems`; the daemon keeps trying";
            ApiError::new(Code::Timeout, "the change is active, but not saved", why, next)
        })
    }

    /// Gives up this node's membership for one with these subnets, and sends the daemon to standby.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub(crate) fn leave_to_rejoin(&self, config: &Config, next_subnets: &[Prefix]) -> Result<(), ApiError> {
        let outcome = issuer_state::leave_to_rejoin(&self.store, config, next_subnets);
        if self.store.saved_membership().is_none() {
            self.leave.send_replace(true);
        }
        outcome
    }

    /// Whether an authority of this key is trusted.
    #[must_use]
    pub(crate) fn trusts(&self, key: &IdentityPublic) -> bool {
        self.trusted.load().contains(key)
    }
}
