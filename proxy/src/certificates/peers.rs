//! The channel between the hosts of a proxy: one request and one response in JSON, over TLS with both keys pinned.

mod pinned;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arc_swap::ArcSwap;
use overlay_control::api::{ProxyPeer, ProxyRunState};
use rcgen::{CertificateParams, KeyPair};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use self::pinned::PinnedVerifier;
use super::challenges::ChallengeResponse;
use super::journal::OrderStage;
use super::limits::OrderLimit;
use super::store::CertificateStore;
use crate::clock::unix_ms;
use crate::socket::Socket;
use crate::storage::StateDirectory;
use crate::stream::MaybeTlsStream;
use crate::tables::ActiveTables;
use crate::tls::certificate::{PemBundle, TlsCertificate};
use crate::upstream::{dial, secure};
use crate::{digest, tls};

/// The port of this channel, in the proxy's own namespace.
pub(crate) const PEER_PORT: u16 = 7443;
/// The most names in one request.
pub(super) const MAX_NAMES: usize = 64;
const MAX_MESSAGE_BYTES: u32 = 2 << 20;
const MAX_CHALLENGE_BYTES: usize = 1024;
/// The most certificates of one name in a response.
const MAX_BUNDLES_PER_NAME: usize = 3;
/// How long peers leave a name to a running host that cannot collect its certificate.
const COLLECTION_MS: u64 = 3_600_000;
const TIMEOUT: Duration = Duration::from_secs(8);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The state file with this host's key for the channel.
const IDENTITY_FILE: &str = "identity";

/// Limits the requests that are served at a time.
static PERMITS: Semaphore = Semaphore::const_new(64);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PeerRequest {
    /// The names whose certificates are requested.
    pub(super) names: Vec<String>,
    /// The response to a challenge, which the peer must give if the authority asks there.
    #[serde(rename = "proof")]
    pub(super) challenge: Option<ChallengeResponse>,
    /// The directory from which the caller is about to order, if it is.
    pub(super) directory: Option<String>,
    /// New limits, which the peer must obey too.
    pub(super) limits: Vec<OrderLimit>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PeerResponse {
    pub(super) bundles: Vec<PemBundle>,
    /// The requested names that the caller should leave to the peer.
    pub(super) ordering: BTreeSet<String>,
    /// The limits on the order that the caller is about to place.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) limits: Vec<OrderLimit>,
}

/// The other hosts whose proxy runs.
pub(super) fn running(tables: &ActiveTables) -> impl Iterator<Item = &ProxyPeer> {
    tables.other_peers().filter(|peer| peer.host.state == ProxyRunState::Running)
}

/// Handles the request of an authenticated peer.
pub(super) fn respond(mut request: PeerRequest, store: &CertificateStore) -> PeerResponse {
    if let Some(challenge) = request.challenge
        && challenge.name.len() + challenge.key_authorization.len() < MAX_CHALLENGE_BYTES
    {
        store.challenges.insert(challenge);
    }

    store.limits.lock().extend(request.limits);
    request.names.truncate(MAX_NAMES);
    let directory = request.directory.as_deref();

    // Orders are read first, so that one that ends meanwhile shows in at least one of the two lists.
    let ordering = request.names.iter().filter(|name| is_taken(name, directory, store)).cloned().collect();
    let certificates =
        request.names.iter().flat_map(|name| store.all_for_name(name).into_iter().take(MAX_BUNDLES_PER_NAME));
    let bundles = certificates.map(|certificate| certificate.bundle.clone()).collect();

    let limits = match (directory, request.names.first()) {
        (Some(_), Some(name)) => store.limits.lock().relevant_to(name),
        _ => Vec::new(),
    };
    PeerResponse { bundles, ordering, limits }
}

/// Whether a peer should leave the order for a name to this host.
fn is_taken(name: &str, directory: Option<&str>, store: &CertificateStore) -> bool {
    let is_collecting = store.journal.lock().open_orders(name).any(|order| {
        let is_recent =
            matches!(order.stage, OrderStage::Finalizing { since_ms } if unix_ms() < since_ms + COLLECTION_MS);
        is_recent && directory.is_none_or(|directory| directory == order.directory)
    });

    is_collecting || store.orders_in_flight.lock().contains(name)
}

/// This host's end of the channel, as client and as server.
#[derive(Debug)]
pub(super) struct PeerChannel {
    key: Arc<CertifiedKey>,
    pub(super) fingerprint: String,
}

impl PeerChannel {
    /// Loads this host's key, or creates one.
    pub(super) fn open(storage: &StateDirectory) -> Result<Self> {
        let identity = match storage.load(IDENTITY_FILE).map(TlsCertificate::new) {
            Some(Ok(saved)) => saved,
            Some(Err(_)) | None => create_identity(storage)?,
        };

        let fingerprint = digest::fingerprint(identity.key.end_entity_cert()?);
        Ok(Self { key: identity.key, fingerprint })
    }

    pub(super) async fn call(&self, peer: &ProxyPeer, request: &PeerRequest) -> Result<PeerResponse> {
        let address = *peer.host.addresses.first().context("it has no address yet")?;

        let exchange = self.exchange(SocketAddr::new(address, PEER_PORT), &peer.key, request);
        timeout(TIMEOUT, exchange).await.context("it does not answer")?
    }

    /// Serves the other hosts of the proxy.
    pub(super) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        store: &'static CertificateStore,
        tables: &'static ArcSwap<ActiveTables>,
    ) {
        loop {
            let Ok((tcp, source)) = listener.accept().await else {
                sleep(ACCEPT_RETRY).await;
                continue;
            };

            // The overlay has verified the source, so no container can use up the permits.
            let Some(fingerprint) = fingerprint_at(source.ip().to_canonical(), &tables.load()) else { continue };
            let Ok(permit) = PERMITS.try_acquire() else { continue };

            let channel = Arc::clone(&self);
            tokio::spawn(async move {
                // The calling host reports failures.
                let _ = timeout(TIMEOUT, channel.serve_connection(Socket::Tcp(tcp), &fingerprint, store)).await;
                drop(permit);
            });
        }
    }

    async fn exchange(&self, address: SocketAddr, fingerprint: &str, request: &PeerRequest) -> Result<PeerResponse> {
        let verifier = Arc::new(PinnedVerifier { fingerprint: fingerprint.to_owned() });
        let config = tls::client_builder()
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(self.resolver());

        let socket = dial(address).await?;
        let mut stream = secure(socket, &Arc::new(config), ServerName::from(address.ip())).await?;

        send(&mut stream, request).await?;
        receive(&mut stream).await
    }

    async fn serve_connection(&self, socket: Socket, fingerprint: &str, store: &CertificateStore) -> Result<()> {
        let verifier = Arc::new(PinnedVerifier { fingerprint: fingerprint.to_owned() });
        let config = tls::server_builder().with_client_cert_verifier(verifier).with_cert_resolver(self.resolver());

        let session = TlsAcceptor::from(Arc::new(config)).accept(socket).await?;
        let mut stream = MaybeTlsStream::Tls(Box::new(session.into()));

        let request = receive(&mut stream).await?;
        send(&mut stream, &respond(request, store)).await
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(Arc::clone(&self.key).into())
    }
}

fn create_identity(storage: &StateDirectory) -> Result<TlsCertificate> {
    let key = KeyPair::generate()?;
    let certificate = CertificateParams::default().self_signed(&key)?;
    let bundle = PemBundle::generated(IDENTITY_FILE, &certificate, &key);

    storage
        .save(IDENTITY_FILE, &bundle)
        .with_context(|| format!("cannot write to {}", storage.directory().display()))?;
    TlsCertificate::new(bundle)
}

/// The fingerprint of the peer that has an address.
fn fingerprint_at(address: IpAddr, tables: &ActiveTables) -> Option<String> {
    let peer = tables.other_peers().find(|peer| peer.host.addresses.contains(&address))?;
    Some(peer.key.clone())
}

async fn send(stream: &mut MaybeTlsStream, message: &impl Serialize) -> Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = (body.len() as u32).to_be_bytes();

    stream.write_all(&[&length, &body[..]].concat()).await?;
    Ok(stream.flush().await?)
}

async fn receive<T: DeserializeOwned>(stream: &mut MaybeTlsStream) -> Result<T> {
    let length = stream.read_u32().await?;
    ensure!(length <= MAX_MESSAGE_BYTES, "its message is too large");

    let mut body = vec![0; length as usize];
    stream.read_exact(&mut body).await?;

    // The parser's message could quote a key.
    serde_json::from_slice(&body).ok().context("its message cannot be read")
}

#[cfg(test)]
mod tests {
    use overlay_control::api::ProxyHost;

    use super::*;
    use crate::socket::memory;

    fn channel() -> PeerChannel {
        let directory = tempfile::tempdir().unwrap();
        PeerChannel::open(&StateDirectory::new(directory.path().to_owned())).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn exchange_succeeds_only_if_both_keys_are_the_pinned_ones() {
        memory::enable();
        let address = SocketAddr::from(([127, 0, 0, 1], PEER_PORT));
        let client = channel();
        let server = channel();
        let stranger = channel();
        let store = CertificateStore::default();

        let succeeds = async |caller: &PeerChannel, callee: &PeerChannel| {
            let mut listener = memory::listen(address);
            let request = PeerRequest::default();
            let call = caller.exchange(address, &server.fingerprint, &request);
            let serve = async {
                let socket = Socket::Memory(listener.recv().await.unwrap());
                callee.serve_connection(socket, &client.fingerprint, &store).await
            };

            let (response, _) = tokio::join!(call, serve);
            response.is_ok()
        };

        assert!(succeeds(&client, &server).await);
        assert!(!succeeds(&stranger, &server).await);
        assert!(!succeeds(&client, &stranger).await);
    }

    #[test]
    fn only_another_host_of_the_proxy_has_a_key_that_is_accepted() {
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        let peer = |name: &str, last: u8| ProxyPeer {
            host: ProxyHost { name: name.to_owned(), state: ProxyRunState::Running, addresses: vec![address(last)] },
            id: name.to_owned(),
            key: format!("key of {name}"),
            certificates: Vec::new(),
            has_dns_provider: false,
            needs_old_authority: false,
        };
        let peers = vec![peer("own", 1), peer("second", 2), peer("third", 3)];
        let tables = ActiveTables { host: "own".to_owned(), peers, ..ActiveTables::default() };

        assert_eq!(fingerprint_at(address(2), &tables).as_deref(), Some("key of second"));
        assert_eq!(fingerprint_at(address(3), &tables).as_deref(), Some("key of third"));
        assert_eq!(fingerprint_at(address(1), &tables), None, "this host");
        assert_eq!(fingerprint_at(address(4), &tables), None, "a host that does not run the proxy");
    }

    #[test]
    fn request_and_response_keep_their_form_on_the_wire() {
        let store = CertificateStore::default();
        store.orders_in_flight.lock().insert("a.test".to_owned());
        let request = r#"{"names":["a.test"],"proof":{"name":"b.test","key_authorization":"token.key"}}"#;

        let response = respond(serde_json::from_str(request).unwrap(), &store);

        assert_eq!(serde_json::to_string(&response).unwrap(), r#"{"bundles":[],"ordering":["a.test"]}"#);
        assert_eq!(store.challenges.http_response("b.test", "token").unwrap(), "token.key");
    }
}
