//! The TLS settings towards clients and towards servers.

pub(crate) mod certificate;
mod failure;
mod host_clients;
mod key_exchange;
mod names;
mod private_key;
mod private_pki;
mod refused;
mod signatures;
pub(crate) mod subject;
mod verifiers;

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use overlay_routes::gateway::{BackendTrust, ServiceTls, authorities};
use overlay_routes::site::TlsVersion;
use overlay_routes::values::CertificateList;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoClientAuth, NoServerSessionStorage, ResolvesServerCertUsingSni};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DEFAULT_VERSIONS, RootCertStore, ServerConfig, WantsVerifier,
};
use x509_parser::certificate::X509Certificate;

use self::certificate::TlsCertificate;
pub(crate) use self::failure::{TlsFailure, TlsPeer};
pub(crate) use self::host_clients::{CertificateVerdict, ClientChain, HostClients};
pub(crate) use self::key_exchange::{KeyExchangeGroup, PROVIDER};
pub(crate) use self::private_key::KeyError;
pub(crate) use self::refused::RefusedClients;
use self::verifiers::{AnyServer, TrustStore, TrustedServer};

pub(crate) const HTTP2: &[u8] = b"h2";
pub(crate) const HTTP1: &[u8] = b"http/1.1";
/// The protocol of the challenge TLS-ALPN-01.
pub(crate) const ACME: &[u8] = b"acme-tls/1";

pub(crate) fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER));
    builder.with_safe_default_protocol_versions().expect("the provider has suites for both versions")
}

pub(crate) fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER));
    builder.with_safe_default_protocol_versions().expect("the provider has suites for both versions")
}

fn roots(given: &CertificateList) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    given.0.iter().try_for_each(|der| roots.add(CertificateDer::from(&der[..])))?;
    Ok(Arc::new(roots))
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding),
    }
}

/// Whether a certificate is valid at a time, in Unix seconds.
pub(crate) fn is_current(der: &[u8], unix_seconds: u64) -> bool {
    parse(der).is_ok_and(|parsed| {
        let validity = parsed.validity();
        (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&(unix_seconds as i64))
    })
}

/// The settings for clients, still without a certificate. If clients must show one, no session is resumed, so that it is always verified.
pub(crate) fn for_clients(client_ca: Option<&CertificateList>, lowest: TlsVersion) -> Result<ServerSettings> {
    if let Some(ca) = client_ca {
        return Ok(ServerSettings::new(Arc::new(verifiers::TrustedClient::new(ca)?), lowest));
    }

    let mut settings = ServerSettings::new(Arc::new(NoClientAuth), lowest);
    let ticketer = ring::Ticketer::new()?;
    for config in settings.0.iter_mut() {
        config.ticketer = Arc::clone(&ticketer);
    }
    Ok(settings)
}

/// The settings for asking clients for a certificate, and serving them whatever they show.
pub(crate) fn for_any_client(client_ca: &CertificateList) -> Result<ServerSettings> {
    let verifier = Arc::new(verifiers::AnyClient(roots(client_ca)?.subjects()));
    Ok(ServerSettings::new(verifier, TlsVersion::Tls12))
}

/// The settings towards clients, once for each group.
#[derive(Debug)]
pub(crate) struct ServerSettings(Box<[ServerConfig; KeyExchangeGroup::ALL.len()]>);

impl ServerSettings {
    fn new(verifier: Arc<dyn ClientCertVerifier>, lowest: TlsVersion) -> Self {
        let versions = if lowest == TlsVersion::Tls13 { &[&TLS13][..] } else { DEFAULT_VERSIONS };

        Self(Box::new(KeyExchangeGroup::ALL.map(|group| {
            let builder = ServerConfig::builder_with_provider(Arc::clone(group.provider()));
            let builder = builder.with_protocol_versions(versions).expect("the provider has suites for both versions");
            let builder = builder.with_client_cert_verifier(Arc::clone(&verifier));

            let mut config = builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
            config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec(), b"http/1.0".to_vec()];
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config
        })))
    }

    /// Those for one connection with this certificate.
    pub(crate) fn showing(&self, key: Arc<CertifiedKey>, group: KeyExchangeGroup) -> ServerConfig {
        let mut config = self.0[group as usize].clone();
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
        config
    }
}

/// The settings for calling a server whose certificate comes from these authorities, or from the system's.
pub(crate) fn for_servers(ca: Option<&CertificateList>, protocol: &[u8]) -> Result<Arc<ClientConfig>> {
    let verifier = TrustedServer { store: TrustStore::of(ca)?, names: None };
    Ok(Arc::new(client_config(Arc::new(verifier), protocol)))
}

/// The settings for calling a server without checking its certificate.
pub(crate) fn for_any_server(protocol: &[u8]) -> Arc<ClientConfig> {
    Arc::new(client_config(Arc::new(AnyServer), protocol))
}

/// The settings for calling a Service of Kubernetes.
pub(crate) fn for_backend(settings: &ServiceTls, protocol: &[u8]) -> Result<Arc<ClientConfig>> {
    let names = Some(settings.names.clone());
    let verifier: Arc<dyn ServerCertVerifier> = match &settings.trust {
        BackendTrust::System => Arc::new(TrustedServer { store: TrustStore::of(None)?, names }),
        BackendTrust::Given(pem) => {
            let listed = authorities(pem).map_err(|why| anyhow!(why))?;
            Arc::new(TrustedServer { store: TrustStore::of(Some(&listed))?, names })
        }
        BackendTrust::Anybody => Arc::new(AnyServer),
    };

    let mut config = client_config(verifier, protocol);
    if let Some(own) = &settings.client {
        let certificate = TlsCertificate::of_pem(&own.chain, &own.key).with_context(|| own.origin.clone())?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certificate.key));
    }
    Ok(Arc::new(config))
}

fn client_config(verifier: Arc<dyn ServerCertVerifier>, protocol: &[u8]) -> ClientConfig {
    let mut config = client_builder().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    config
}

#[cfg(test)]
mod tests;
