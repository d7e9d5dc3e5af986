//! The channel between the hosts of a proxy: one question and one answer in JSON, over TLS with both keys pinned.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arc_swap::ArcSwap;
use overlay_control::api::ProxyPeer;
use rcgen::{CertificateParams, KeyPair};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, SignatureScheme, crypto,
};

use super::inner;
use super::store::{Proof, Store};
use crate::socket::Socket;
use crate::storage::Storage;
use crate::stream::Stream;
use crate::tables::Tables;
use crate::tls::certificate::{Bundle, Certificate};
use crate::upstream::{dial, secure};
use crate::{digest, tls};

/// The port of this channel, in the proxy's own namespace.
pub(crate) const PEER_PORT: u16 = 7443;
/// The most names in one question.
pub(super) const MAX_NAMES: usize = 64;
const MAX_MESSAGE_BYTES: u32 = 2 << 20;
const TIMEOUT: Duration = Duration::from_secs(8);
/// The questions that are answered at a time.
static ROOM: Semaphore = Semaphore::const_new(64);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Question {
    /// The names whose certificates are wanted.
    pub(super) names: Vec<String>,
    /// The answer to a challenge, which the peer must give if the authority asks there.
    pub(super) proof: Option<Proof>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reply {
    pub(super) bundles: Vec<Bundle>,
    /// The names among those for which the peer is ordering.
    pub(super) ordering: BTreeSet<String>,
}

/// This proxy's key for the channel.
#[derive(Debug)]
pub(super) struct Identity {
    key: Arc<CertifiedKey>,
    pub(super) fingerprint: String,
}

impl Identity {
    pub(super) fn open(storage: &Storage) -> Result<Self> {
        let held = storage.load("identity").and_then(|bundle| Certificate::new(bundle).ok()).map_or_else(
            || {
                let key = KeyPair::generate()?;
                let bundle = inner::bundle("identity", &CertificateParams::default().self_signed(&key)?, &key);
                storage
                    .save("identity", &bundle)
                    .with_context(|| format!("cannot write to {}", storage.0.display()))?;
                Certificate::new(bundle)
            },
            Ok,
        )?;
        Ok(Self { fingerprint: digest::fingerprint(held.key.end_entity_cert()?), key: held.key })
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(Arc::clone(&self.key).into())
    }

    pub(super) async fn ask(&self, peer: &ProxyPeer, question: &Question) -> Result<Reply> {
        let asked = async {
            let address = *peer.host.addresses.first().context("it has no address yet")?;
            let verifier =
                tls::client_builder().dangerous().with_custom_certificate_verifier(Arc::new(Pinned(peer.key.clone())));
            let config = Arc::new(verifier.with_client_cert_resolver(self.resolver()));
            let mut stream =
                secure(dial((address, PEER_PORT).into()).await?, &config, ServerName::from(address)).await?;
            send(&mut stream, question).await?;
            receive(&mut stream).await
        };
        timeout(TIMEOUT, asked).await.context("it does not answer")?
    }

    /// Answers the other hosts of the proxy.
    pub(super) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        store: &'static Store,
        tables: &'static ArcSwap<Tables>,
    ) {
        loop {
            let Ok((tcp, from)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            // The overlay has verified the source, so no container can use up the room.
            let known = tables
                .load()
                .others()
                .find(|peer| peer.host.addresses.contains(&from.ip().to_canonical()))
                .map(|peer| peer.key.clone());
            let (Some(key), Ok(room)) = (known, ROOM.try_acquire()) else { continue };
            let identity = Arc::clone(&self);
            tokio::spawn(async move { (timeout(TIMEOUT, identity.answer(tcp, key, store)).await, room) });
        }
    }

    async fn answer(&self, tcp: TcpStream, key: String, store: &Store) -> Result<()> {
        let config =
            tls::server_builder().with_client_cert_verifier(Arc::new(Pinned(key))).with_cert_resolver(self.resolver());
        let mut stream =
            Stream::Tls(Box::new(TlsAcceptor::from(Arc::new(config)).accept(Socket::Tcp(tcp)).await?.into()));
        let Question { names, proof } = receive(&mut stream).await?;
        proof
            .into_iter()
            .filter(|it| it.name.len() + it.key_authorization.len() < 1024)
            .for_each(|proof| store.add_proof(proof));
        let names = names.into_iter().take(MAX_NAMES);
        // In this order, an order that ends meanwhile shows in one of the two.
        let ordering = names.clone().filter(|name| store.ordering.lock().contains(name)).collect();
        let bundles = names.filter_map(|name| Some(store.get(&name)?.bundle.clone())).collect();
        send(&mut stream, &Reply { bundles, ordering }).await
    }
}

async fn send(stream: &mut Stream, message: &impl Serialize) -> Result<()> {
    let bytes = serde_json::to_vec(message)?;
    stream.write_all(&[&(bytes.len() as u32).to_be_bytes(), &bytes[..]].concat()).await?;
    Ok(stream.flush().await?)
}

async fn receive<T: DeserializeOwned>(stream: &mut Stream) -> Result<T> {
    let length = stream.read_u32().await?;
    ensure!(length <= MAX_MESSAGE_BYTES, "its message is too large");
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    serde_json::from_slice(&bytes).ok().context("its message cannot be read")
}

/// Accepts the certificate with this fingerprint, over TLS 1.3.
#[derive(Debug)]
struct Pinned(String);

impl Pinned {
    fn check(&self, shown: &CertificateDer<'_>) -> Result<(), Error> {
        (digest::fingerprint(shown) == self.0)
            .then_some(())
            .ok_or(CertificateError::ApplicationVerificationFailure.into())
    }
}

/// The methods that both kinds of verifier have.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            shown: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls13_signature(message, shown, signature, &tls::PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            tls::PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(shown).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for Pinned {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(shown).map(|()| ClientCertVerified::assertion())
    }

    signatures!();
}
