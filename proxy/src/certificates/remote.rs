//! The certificate manager's view of the network: an ACME authority, and the other hosts of the proxy.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use overlay_control::api::ProxyPeer;
use overlay_routes::proxy::Acme;

use super::challenges::ChallengeResponse;
use super::peers::{PeerRequest, PeerResponse};
use crate::tls::certificate::{Bundle, Certificate};

/// Access to other machines.
pub(super) trait Remote: Send + Sync + 'static {
    type Authority: Authority;

    /// Creates a client for an authority, without contacting it yet.
    fn authority(&self, settings: Acme) -> Self::Authority;

    /// The fingerprint by which peers recognise this host.
    fn fingerprint(&self) -> &str;

    fn call_peer(&self, peer: &ProxyPeer, request: &PeerRequest) -> impl Future<Output = Result<PeerResponse>> + Send;
}

/// A client of one ACME authority.
pub(super) trait Authority: Send + Sync + 'static {
    fn settings(&self) -> &Acme;

    /// Orders a certificate for a name, with a new key.
    fn order(
        &self,
        name: &str,
        replaces: Option<&Certificate>,
        solver: &impl ChallengeSolver,
    ) -> impl Future<Output = Result<Bundle>> + Send;

    /// Asks when a certificate should be renewed.
    fn renewal_info(&self, certificate: &Certificate) -> impl Future<Output = Result<RenewalInfo>> + Send;
}

/// Proves control of a name during an order.
pub(super) trait ChallengeSolver: Sync {
    /// Puts a response where the authority will look for it. Validation begins when this returns.
    fn present(&self, response: ChallengeResponse) -> impl Future<Output = ()> + Send;
}

/// An authority's renewal information (RFC 9773).
#[derive(Debug, Clone)]
pub(super) struct RenewalInfo {
    /// The suggested window, in Unix seconds.
    pub(super) window_s: Range<i64>,
    pub(super) retry_after: Duration,
}
