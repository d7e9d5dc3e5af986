//! Connects the certificate manager to the real network, and runs it beside the server for its peers.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use arc_swap::ArcSwap;
use bytes::Bytes;
use hyper::{Request, Response};
use instant_acme::ExternalAccountKey;
use overlay_control::api::ProxyPeer;
use overlay_routes::proxy::AcmeSettings;
use tokio::net::TcpListener;

use super::challenges::ChallengeResponse;
use super::dns::{DnsError, DnsSolver, TxtRecordGuard};
use super::error::{ErrorKind, OrderError};
use super::manager::CertificateManager;
use super::peers::{PeerChannel, PeerRequest, PeerResponse};
use super::remote::{PublishedRecord, RemoteAccess};
use super::store::CertificateStore;
use crate::status::SharedStatus;
use crate::storage::StateDirectory;
use crate::tables::ActiveTables;
use crate::upstream::{FetchTrust, HttpFetcher};

/// The parts of the proxy that the service uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServiceDependencies {
    pub(crate) store: &'static CertificateStore,
    pub(crate) tables: &'static ArcSwap<ActiveTables>,
    pub(crate) fetcher: &'static HttpFetcher,
    pub(crate) status: &'static SharedStatus,
}

/// All background work on certificates.
pub(crate) struct CertificateService {
    dependencies: ServiceDependencies,
    channel: Arc<PeerChannel>,
    solver: Arc<DnsSolver>,
    manager: CertificateManager<RealNetwork>,
}

impl CertificateService {
    /// Loads the saved certificates and those in `directory`, so that they are active before the first connection.
    pub(crate) fn open(dependencies: ServiceDependencies, storage: StateDirectory, directory: PathBuf) -> Result<Self> {
        let channel = Arc::new(PeerChannel::open(&storage)?);
        let solver = Arc::new(DnsSolver::open(&directory, &storage, dependencies.fetcher));
        let network =
            RealNetwork { channel: Arc::clone(&channel), fetcher: dependencies.fetcher, solver: Arc::clone(&solver) };
        let manager = CertificateManager::open(
            network,
            dependencies.store,
            dependencies.tables,
            dependencies.status,
            storage,
            directory,
        );

        Ok(Self { dependencies, channel, solver, manager })
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self, peer_listener: TcpListener) {
        let peer_server = self.channel.serve(peer_listener, self.dependencies.store, self.dependencies.tables);
        let solver = self.solver.run(self.dependencies.tables, self.dependencies.status);
        tokio::join!(peer_server, solver, self.manager.run());
    }
}

struct RealNetwork {
    channel: Arc<PeerChannel>,
    fetcher: &'static HttpFetcher,
    solver: Arc<DnsSolver>,
}

impl RemoteAccess for RealNetwork {
    type TxtRecord = TxtRecordGuard;

    fn fingerprint(&self) -> &str {
        &self.channel.fingerprint
    }

    async fn call_peer(&self, peer: &ProxyPeer, request: &PeerRequest) -> Result<PeerResponse> {
        self.channel.call(peer, request).await
    }

    async fn call_authority(&self, settings: &AcmeSettings, request: Request<Bytes>) -> Result<Response<Bytes>> {
        self.fetcher.fetch(request, &FetchTrust::new(settings.ca.as_ref(), None)).await
    }

    async fn publish_record(
        &self,
        settings: &AcmeSettings,
        response: &ChallengeResponse,
    ) -> Result<PublishedRecord<TxtRecordGuard>, OrderError> {
        Ok(self.solver.present(settings, &response.name, &response.key_authorization).await?)
    }

    fn can_order(&self, settings: &AcmeSettings) -> bool {
        self.solver.can_order(settings)
    }

    fn credentials_revision(&self) -> u64 {
        self.solver.credentials_revision()
    }

    fn external_account(&self, settings: &AcmeSettings) -> Result<Option<ExternalAccountKey>, OrderError> {
        Ok(self.solver.external_account(settings)?)
    }

    fn redact(&self, text: &str) -> String {
        self.solver.redact(text)
    }
}

impl From<DnsError> for OrderError {
    fn from(error: DnsError) -> Self {
        Self { advice: Some(error.advice()), ..Self::new(ErrorKind::DnsProvider, &error) }
    }
}
