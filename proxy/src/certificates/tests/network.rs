//! Everything outside a host, in memory: its peers, the authority and the DNS provider.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use hyper::{Request, Response};
use instant_acme::ExternalAccountKey;
use overlay_control::api::ProxyPeer;
use overlay_routes::proxy::{AcmeChallenge, AcmeSettings};
use parking_lot::Mutex;

use super::authority::{self, AuthorityState, Proof};
use crate::certificates::CertificateStore;
use crate::certificates::challenges::ChallengeResponse;
use crate::certificates::error::{ErrorKind, OrderError};
use crate::certificates::peers::{self, PeerRequest, PeerResponse};
use crate::certificates::remote::{PublishedRecord, RemoteAccess};

#[derive(Default)]
pub(super) struct Network {
    /// Whether all calls between hosts fail. Gossip still works.
    pub(super) is_blocked: bool,
    pub(super) calls: usize,
    pub(super) stores: BTreeMap<String, &'static CertificateStore>,
    /// The DNS provider refuses the names that begin with this.
    pub(super) refused_prefix: Option<&'static str>,
    pub(super) hosts_without_provider: BTreeSet<String>,
    pub(super) has_external_account: bool,
}

pub(super) struct FakeRemote {
    pub(super) host: String,
    pub(super) authority: Arc<Mutex<AuthorityState>>,
    pub(super) network: Arc<Mutex<Network>>,
}

pub(super) struct FakeRecord {
    proof: Proof,
    authority: Arc<Mutex<AuthorityState>>,
}

impl Drop for FakeRecord {
    fn drop(&mut self) {
        self.authority.lock().records.retain(|proof| *proof != self.proof);
    }
}

impl RemoteAccess for FakeRemote {
    type TxtRecord = FakeRecord;

    fn fingerprint(&self) -> &str {
        &self.host
    }

    async fn call_peer(&self, peer: &ProxyPeer, request: &PeerRequest) -> Result<PeerResponse> {
        let mut network = self.network.lock();
        network.calls += 1;
        ensure!(!network.is_blocked, "the port is blocked");

        let store = network.stores.get(&peer.host.name).context("nobody listens")?;
        Ok(peers::respond(request.clone(), store))
    }

    async fn call_authority(&self, _: &AcmeSettings, request: Request<Bytes>) -> Result<Response<Bytes>> {
        authority::respond(&self.authority, request).await
    }

    async fn publish_record(
        &self,
        _: &AcmeSettings,
        response: &ChallengeResponse,
    ) -> Result<PublishedRecord<FakeRecord>, OrderError> {
        if self.network.lock().refused_prefix.is_some_and(|prefix| response.name.starts_with(prefix)) {
            return Err(OrderError::new(ErrorKind::DnsProvider, "the zone is not ours"));
        }

        let proof = (response.name.clone(), response.key_authorization.split('.').next().unwrap().to_owned());
        self.authority.lock().records.push(proof.clone());

        let name = format!("_acme-challenge.{}", response.name.trim_start_matches("*."));
        Ok(PublishedRecord { _guard: FakeRecord { proof, authority: Arc::clone(&self.authority) }, name, ttl_s: 120 })
    }

    fn can_order(&self, settings: &AcmeSettings) -> bool {
        settings.challenge != AcmeChallenge::Dns || !self.network.lock().hosts_without_provider.contains(&self.host)
    }

    fn credentials_revision(&self) -> u64 {
        self.network.lock().has_external_account.into()
    }

    fn external_account(&self, _: &AcmeSettings) -> Result<Option<ExternalAccountKey>, OrderError> {
        Ok(self.network.lock().has_external_account.then(|| ExternalAccountKey::new("id".to_owned(), b"key")))
    }

    fn redact(&self, text: &str) -> String {
        text.to_owned()
    }
}
