//! Connects the certificate manager to the real network, and runs it beside the server for its peers.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use arc_swap::ArcSwap;
use overlay_control::api::ProxyPeer;
use overlay_routes::proxy::Acme;
use tokio::net::TcpListener;

use super::acme::AcmeClient;
use super::manager::Manager;
use super::peers::{PeerChannel, PeerRequest, PeerResponse};
use super::remote::Remote;
use super::store::Store;
use crate::board::Board;
use crate::storage::Storage;
use crate::tables::Tables;
use crate::upstream::Fetcher;

/// The parts of the proxy that the service uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parts {
    pub(crate) store: &'static Store,
    pub(crate) tables: &'static ArcSwap<Tables>,
    pub(crate) fetcher: &'static Fetcher,
    pub(crate) board: &'static Board,
}

/// All background work on certificates.
pub(crate) struct CertificateService {
    parts: Parts,
    channel: Arc<PeerChannel>,
    manager: Manager<Network>,
}

impl CertificateService {
    /// Loads the saved certificates and those in `directory`, so that they are in force before the first connection.
    pub(crate) fn open(parts: Parts, storage: Storage, directory: PathBuf) -> Result<Self> {
        let channel = Arc::new(PeerChannel::open(&storage)?);
        let network = Network { channel: Arc::clone(&channel), fetcher: parts.fetcher, storage: storage.clone() };
        let manager = Manager::open(network, parts.store, parts.tables, parts.board, storage, directory);

        Ok(Self { parts, channel, manager })
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self, peer_listener: TcpListener) {
        let peer_server = self.channel.serve(peer_listener, self.parts.store, self.parts.tables);
        tokio::join!(peer_server, self.manager.run());
    }
}

struct Network {
    channel: Arc<PeerChannel>,
    fetcher: &'static Fetcher,
    storage: Storage,
}

impl Remote for Network {
    type Authority = AcmeClient;

    fn authority(&self, settings: Acme) -> AcmeClient {
        AcmeClient::new(settings, self.fetcher, self.storage.clone())
    }

    fn fingerprint(&self) -> &str {
        &self.channel.fingerprint
    }

    async fn call_peer(&self, peer: &ProxyPeer, request: &PeerRequest) -> Result<PeerResponse> {
        self.channel.call(peer, request).await
    }
}
