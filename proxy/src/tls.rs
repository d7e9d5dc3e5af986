//! The TLS settings towards clients and towards servers.

pub(crate) mod certificate;
pub(crate) mod subject;
mod verifiers;

use std::sync::{Arc, LazyLock};

use anyhow::{Result, anyhow};
use overlay_routes::gateway::{BackendTls, Trust, authorities};
use overlay_routes::values::Certificates;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{NoServerSessionStorage, ResolvesServerCertUsingSni, WantsServerCert};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};

pub(crate) const HTTP2: &[u8] = b"h2";
pub(crate) const HTTP1: &[u8] = b"http/1.1";
/// The protocol of the challenge TLS-ALPN-01.
pub(crate) const ACME: &[u8] = b"acme-tls/1";

#[allow(deprecated, reason = "the other provider has post-quantum keys, but needs CMake and a second library in C")]
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring::default_provider()));

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    if roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs).0 == 0 {
        tracing::warn!("this system has no trusted certificates; install the package ca-certificates");
    }
    Arc::new(roots)
});

pub(crate) fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER));
    builder.with_safe_default_protocol_versions().expect("the provider has suites for both versions")
}

pub(crate) fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER));
    builder.with_safe_default_protocol_versions().expect("the provider has suites for both versions")
}

fn roots(given: &Certificates) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    given.0.iter().try_for_each(|der| roots.add(CertificateDer::from(&der[..])))?;
    Ok(Arc::new(roots))
}

/// Whether a certificate is valid at a time, in Unix seconds.
pub(crate) fn is_current(der: &[u8], unix_seconds: u64) -> bool {
    x509_parser::parse_x509_certificate(der).is_ok_and(|(_, parsed)| {
        let validity = parsed.validity();
        (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&(unix_seconds as i64))
    })
}

/// The settings for clients, still without a certificate. If clients must show one, no session is resumed, so that it is always verified.
pub(crate) fn for_clients(client_ca: Option<&Certificates>) -> Result<ServerConfig> {
    let builder = match client_ca {
        None => server_builder().with_no_client_auth(),
        Some(ca) => server_builder().with_client_cert_verifier(Arc::new(verifiers::CurrentAuthorities::new(ca)?)),
    };
    let mut config = finish(builder);
    if client_ca.is_none() {
        config.ticketer = ring::Ticketer::new()?;
    }
    Ok(config)
}

/// The settings for asking clients for a certificate, and serving them whatever they show.
pub(crate) fn for_any_client(client_ca: &Certificates) -> Result<ServerConfig> {
    let verifier = Arc::new(verifiers::AnyClient(roots(client_ca)?.subjects()));
    Ok(finish(server_builder().with_client_cert_verifier(verifier)))
}

fn finish(builder: ConfigBuilder<ServerConfig, WantsServerCert>) -> ServerConfig {
    let mut config = builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec(), b"http/1.0".to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config
}

/// Such settings, for one connection with this certificate.
pub(crate) fn showing(base: &ServerConfig, key: Arc<CertifiedKey>) -> ServerConfig {
    let mut config = base.clone();
    config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
    config
}

/// The settings for calling a server whose certificate comes from these authorities, or from the system's.
pub(crate) fn for_servers(ca: Option<&Certificates>, protocol: &[u8]) -> Result<Arc<ClientConfig>> {
    let roots = ca.map_or_else(|| Ok(Arc::clone(&SYSTEM_ROOTS)), roots)?;
    let mut config = client_builder().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(config))
}

/// The settings for calling a Service of Kubernetes.
pub(crate) fn for_backend(wanted: &BackendTls, protocol: &[u8]) -> Result<Arc<ClientConfig>> {
    let roots = match &wanted.trust {
        Trust::System => Some(Arc::clone(&SYSTEM_ROOTS)),
        Trust::Given(pem) => Some(roots(&authorities(pem).map_err(|why| anyhow!(why))?)?),
        Trust::Anybody => None,
    };
    let verifier = Arc::new(verifiers::OneOfNames { roots, names: wanted.names.clone() });
    let builder = client_builder().dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match &wanted.client {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let chain = CertificateDer::pem_slice_iter(own.chain.as_bytes()).collect::<Result<_, _>>();
            let pair = chain.ok().zip(PrivateKeyDer::from_pem_slice(own.key.as_bytes()).ok());
            let (chain, key) = pair.ok_or_else(|| anyhow!("{} is not valid PEM", own.origin))?;
            builder.with_client_auth_cert(chain, key)?
        }
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(config))
}
