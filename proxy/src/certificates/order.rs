//! Gets one shared certificate: from a peer that has it, or else from its authority.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};

use super::challenges::ChallengeResponse;
use super::peers::{self, PeerRequest};
use super::remote::{Authority as _, ChallengeSolver, Remote};
use super::store::Store;
use super::{inner, ranking, renewal};
use crate::clock::unix_ms;
use crate::tables::Tables;
use crate::tls::certificate::{Bundle, Certificate};

pub(super) struct Order<R: Remote> {
    pub(super) name: String,
    pub(super) issuer: Issuer<R::Authority>,
    pub(super) store: &'static Store,
    pub(super) remote: Arc<R>,
    pub(super) tables: Arc<Tables>,
}

/// The signer of a shared certificate.
pub(super) enum Issuer<A> {
    Acme(Arc<A>),
    /// The certificate is that of the inner authority.
    SelfSigned,
}

pub(super) enum OrderOutcome {
    Obtained(Bundle),
    /// Another host is ordering the certificate.
    LeftToPeer,
}

impl<R: Remote> Order<R> {
    pub(super) async fn run(&self) -> Result<OrderOutcome> {
        let current = self.store.shared_certificate(&self.name);

        // Peers come first, because an authority allows only a few duplicates.
        if let Some(outcome) = self.ask_peers(current.as_deref()).await {
            return Ok(outcome);
        }

        let bundle = match &self.issuer {
            Issuer::Acme(authority) => self.order_from(authority, current.as_deref()).await?,
            Issuer::SelfSigned => inner::create_authority(&self.tables.domain)?,
        };
        Ok(OrderOutcome::Obtained(bundle))
    }

    /// Looks for a peer that has a better certificate, or is ordering one.
    async fn ask_peers(&self, current: Option<&Certificate>) -> Option<OrderOutcome> {
        let request = PeerRequest { names: vec![self.name.clone()], challenge: None };

        for peer in peers::running(&self.tables) {
            let Ok(response) = self.remote.call_peer(peer, &request).await else { continue };

            for theirs in response.bundles.into_iter().flat_map(Certificate::new) {
                if theirs.bundle.name == self.name && ranking::is_better(&theirs, current, &self.tables) {
                    return Some(OrderOutcome::Obtained(theirs.bundle));
                }
            }
            if response.ordering.contains(&self.name) {
                return Some(OrderOutcome::LeftToPeer);
            }
        }

        None
    }

    async fn order_from(&self, authority: &R::Authority, current: Option<&Certificate>) -> Result<Bundle> {
        tracing::info!(name = self.name, "a certificate is ordered");
        let bundle = authority.order(&self.name, current, self).await?;

        // A certificate that is due on arrival would be ordered again and again.
        let certificate = Certificate::new(bundle).context("the authority's certificate is refused")?;
        ensure!(
            certificate.names.contains(&self.name) && unix_ms() < renewal::default_time_ms(&certificate),
            "the authority's certificate has another name, or this host's clock is far ahead"
        );

        Ok(certificate.bundle)
    }
}

impl<R: Remote> ChallengeSolver for Order<R> {
    /// Gives the response to every host of the proxy, because the authority may connect to any of them.
    async fn present(&self, response: ChallengeResponse) {
        self.store.challenges.insert(response.clone());

        let request = PeerRequest { names: Vec::new(), challenge: Some(response) };
        for peer in peers::running(&self.tables) {
            if let Err(why) = self.remote.call_peer(peer, &request).await {
                tracing::warn!(host = peer.host.name, %why, "a proxy cannot be told the answer to a challenge");
            }
        }
    }
}
