//! The state of the membership that tasks share.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use arc_swap::{ArcSwap, ArcSwapOption};
use overlay_config::Config;
use overlay_control::ApiError;
use overlay_routing::identity::IdentityPublic;
use overlay_wire::membership::{Regrant, SignedCertificate};
use overlay_wire::{HostId, Prefix};
use tokio::sync::{Mutex, broadcast, mpsc, oneshot, watch};

use super::messages::{Reply, RightsWork};
use super::{IssuerView, Store, Work, custody};
use crate::process::errors::ended;
use crate::state::gossip_view::GossipView;

/// This host's certificate, trusted keys and issuer.
#[derive(Debug)]
pub(crate) struct MembershipState {
    pub(crate) own_certificate: ArcSwapOption<SignedCertificate>,
    /// The authorities that are trusted.
    pub(crate) trusted: ArcSwap<Vec<IdentityPublic>>,
    /// Every host known to be revoked.
    pub(crate) revoked: ArcSwap<BTreeSet<HostId>>,
    /// Whether this host's clock must be wrong.
    pub(crate) is_clock_suspect: AtomicBool,
    /// Whether this host is short-lived and was removed.
    pub(crate) is_removed: AtomicBool,
    /// The issuer, where this host is one.
    pub(crate) issuer: ArcSwapOption<IssuerView>,
    /// Whether gossip has caught up with the members; marked as changed whenever it has news for an issuer.
    pub(crate) issuer_news: watch::Sender<bool>,
    /// The queue of the issuer's task.
    pub(crate) work: mpsc::Sender<Work>,
    /// Requests of older members to change a grant. The issuer passes them on, because they have to be stored too.
    pub(crate) older_regrants: broadcast::Sender<(HostId, Regrant)>,
    /// Held while this host promotes or demotes a member.
    pub(crate) rights_change: Mutex<()>,
    pub(crate) store: Store,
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

    /// The certificate in force for a member, which may be this host.
    #[must_use]
    pub(crate) fn certificate_of(&self, host: HostId, gossip_view: &GossipView) -> Option<SignedCertificate> {
        if host == self.host {
            return self.certificate();
        }
        gossip_view.view.load().member(host)?.authority.certificate().cloned()
    }

    /// Has the issuer's task take one step of a promotion or demotion.
    pub(crate) async fn change_rights<T>(&self, step: impl FnOnce(Reply<T>) -> RightsWork) -> Result<T, ApiError> {
        let (reply, outcome) = oneshot::channel();
        self.work.send(Work::Rights(step(reply))).await.map_err(|_| ended("issuer"))?;
        outcome.await.map_err(|_| ended("issuer"))?
    }

    /// Gives up this node's membership for one with these subnets, and sends the daemon to standby.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub(crate) fn leave_to_rejoin(&self, config: &Config, next_subnets: &[Prefix]) -> Result<(), ApiError> {
        let outcome = custody::leave_to_rejoin(&self.store, config, next_subnets);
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
