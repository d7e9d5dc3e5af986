//! The certificate manager's view of the network: an ACME authority, a DNS provider, and the other hosts of the proxy.

use anyhow::Result;
use bytes::Bytes;
use hyper::{Request, Response};
use instant_acme::ExternalAccountKey;
use overlay_control::api::ProxyPeer;
use overlay_routes::proxy::AcmeSettings;

use super::challenges::ChallengeResponse;
use super::error::OrderError;
use super::peers::{PeerRequest, PeerResponse};

/// A record that the authority can see.
#[derive(Debug)]
pub(super) struct PublishedRecord<Guard> {
    /// Keeps it in the DNS.
    pub(super) _guard: Guard,
    /// Its name after any CNAMEs.
    pub(super) name: String,
    pub(super) ttl_s: u32,
}

/// Access to other machines, and the credentials for it.
pub(super) trait RemoteAccess: Send + Sync + 'static {
    /// A record of the DNS challenge, which is removed when this is dropped.
    type TxtRecord: Send + Sync;

    /// The fingerprint by which peers recognise this host.
    fn fingerprint(&self) -> &str;

    fn call_peer(&self, peer: &ProxyPeer, request: &PeerRequest) -> impl Future<Output = Result<PeerResponse>> + Send;

    fn call_authority(
        &self,
        settings: &AcmeSettings,
        request: Request<Bytes>,
    ) -> impl Future<Output = Result<Response<Bytes>>> + Send;

    /// Creates the record for a challenge, and waits until the authority can see it.
    fn publish_record(
        &self,
        settings: &AcmeSettings,
        response: &ChallengeResponse,
    ) -> impl Future<Output = Result<PublishedRecord<Self::TxtRecord>, OrderError>> + Send;

    /// Whether this host has the credentials that the kind of challenge needs.
    fn can_order(&self, settings: &AcmeSettings) -> bool;

    /// A number that changes with the credentials.
    fn credentials_revision(&self) -> u64;

    fn external_account(&self, settings: &AcmeSettings) -> Result<Option<ExternalAccountKey>, OrderError>;

    /// Takes the credentials out of a text.
    fn redact(&self, text: &str) -> String;
}
