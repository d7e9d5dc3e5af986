//! The keys that all controllers share, and the name and address of this one.
//!
//! The keys last in a Secret, because every proxy's pod is told to trust only this certificate.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blake2::{Blake2s256, Digest as _};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;
use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_routes::gateway::TlsCredential;
use tokio::time::sleep;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::settings::FEED_PORT;
use crate::admission::tls::provider;
use crate::api;

const OWN: StoredPair = StoredPair { subject: GATEWAY_CONTROLLER, chain: "tls.crt", key: "tls.key" };
const FALLBACK: StoredPair = StoredPair { subject: "ingress.invalid", chain: "fallback.crt", key: "fallback.key" };
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The time between two checks for new keys.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// This controller's pod.
pub(super) struct ControllerPod {
    pub(super) name: String,
    /// The address at which other controllers reach it.
    pub(super) address: SocketAddr,
    /// The size of its Deployment.
    pub(super) replicas: u32,
}

impl ControllerPod {
    pub(super) fn from_environment() -> Result<Self> {
        let variable =
            |name| std::env::var(name).with_context(|| format!("{name} is not set; the chart of this release sets it"));
        let ip: IpAddr = variable("POD_IP")?.parse().context("POD_IP is not an address")?;
        let replicas = variable("OVERLAY_CONTROLLERS")?.parse().context("OVERLAY_CONTROLLERS is not a number")?;
        Ok(Self { name: variable("POD_NAME")?, address: SocketAddr::new(ip, FEED_PORT), replicas })
    }
}

pub(super) struct ControllerIdentity {
    /// The controllers' certificate, in PEM.
    pub(super) certificate: String,
    pub(super) acceptor: TlsAcceptor,
    /// Trusts only that certificate.
    pub(super) connector: TlsConnector,
    /// A hash of the private key, by which a controller proves itself to another.
    pub(super) proof: String,
    /// The certificate for the hosts of Ingresses that have none.
    pub(super) fallback: TlsCredential,
}

impl ControllerIdentity {
    /// Reads the keys from their Secret, or makes them there. It tries until it succeeds.
    pub(super) async fn provide(secrets: &Api<Secret>) -> Self {
        loop {
            match Self::read_or_make(secrets).await {
                Ok(identity) => return identity,
                Err(error) => tracing::warn!(why = format!("{error:#}"), "cannot use the Secret {GATEWAY_CONTROLLER}"),
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Compares hashes, so that the time it takes says nothing about the proof.
    pub(super) fn accepts(&self, proof: &str) -> bool {
        Blake2s256::digest(proof) == Blake2s256::digest(&self.proof)
    }

    /// Waits until the Secret has another certificate. Controllers with different ones could not replace each other.
    pub(super) async fn replaced(&self, secrets: &Api<Secret>) -> anyhow::Error {
        loop {
            sleep(CHECK_EVERY).await;
            let Ok(secret) = secrets.get(GATEWAY_CONTROLLER).await else { continue };
            if Self::of(&secret).is_ok_and(|stored| stored.certificate != self.certificate) {
                return anyhow!("the Secret {GATEWAY_CONTROLLER} has new keys, so the controller restarts to use them");
            }
        }
    }

    async fn read_or_make(secrets: &Api<Secret>) -> Result<Self> {
        let stored = secrets.get(GATEWAY_CONTROLLER).await?;
        let mut secret = stored.clone();
        OWN.fill(&mut secret)?;
        FALLBACK.fill(&mut secret)?;

        if secret != stored {
            secret = match secrets.replace(GATEWAY_CONTROLLER, &PostParams::default(), &secret).await {
                // Another controller was faster, and its keys count.
                Err(error) if api::status_code(&error) == Some(409) => secrets.get(GATEWAY_CONTROLLER).await?,
                written => written?,
            };
        }
        Self::of(&secret).context("it is damaged; remove its keys, and the controller makes new ones")
    }

    fn of(secret: &Secret) -> Result<Self> {
        let (own, fallback) = OWN.read(secret).zip(FALLBACK.read(secret)).context("a key is missing")?;
        // The parser's message could quote the key.
        let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).ok().context("tls.key is not PEM")?;
        let certificate = CertificateDer::from_pem_slice(own.chain.as_bytes()).ok().context("tls.crt is not PEM")?;
        let proof = Blake2s256::new_with_prefix("overlay-gateway peer").chain_update(key.secret_der()).finalize();

        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone())?;
        let client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)?;

        Ok(Self {
            certificate: own.chain,
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            proof: STANDARD.encode(proof),
            fallback,
        })
    }
}

/// The place of a certificate and its key in the Secret.
struct StoredPair {
    subject: &'static str,
    chain: &'static str,
    key: &'static str,
}

impl StoredPair {
    fn read(&self, secret: &Secret) -> Option<TlsCredential> {
        let text = |name: &str| Some(String::from_utf8_lossy(&secret.data.as_ref()?.get(name)?.0).into_owned());
        Some(credential(text(self.chain)?, text(self.key)?))
    }

    /// Makes the pair, unless the Secret has it.
    fn fill(&self, secret: &mut Secret) -> Result<()> {
        if self.read(secret).is_none() {
            let made = self_signed(self.subject)?;
            let data = secret.data.get_or_insert_default();
            data.insert(self.chain.to_owned(), ByteString(made.chain.into()));
            data.insert(self.key.to_owned(), ByteString(made.key.into()));
        }
        Ok(())
    }
}

/// Makes a key, and a certificate that it has signed itself.
pub(super) fn self_signed(name: &str) -> Result<TlsCredential> {
    let made = rcgen::generate_simple_self_signed([name.to_owned()])?;
    let pem = |label: &str, der: &[u8]| {
        let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
        format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
    };
    Ok(credential(pem("CERTIFICATE", made.cert.der()), pem("PRIVATE KEY", &made.signing_key.serialize_der())))
}

fn credential(chain: String, key: String) -> TlsCredential {
    TlsCredential { origin: "a self-signed certificate".to_owned(), chain, key, hosts: Some(Vec::new()) }
}
