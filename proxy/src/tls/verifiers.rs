//! Decides whether a peer's certificate passes. webpki judges first, and [`super::private_pki`] the kinds that it cannot.

use std::sync::{Arc, LazyLock};

use overlay_routes::values::CertificateList;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_parser::extensions::GeneralName;

use super::failure::TlsFailure;
use super::private_pki::{CertificatePurpose, ChainVerification, is_end_entity};
use super::{PROVIDER, is_current, names, parse, roots, signatures};

/// The methods that check that the peer has the key of its certificate.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            signatures::verify_tls12(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            signatures::verify_tls13(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

/// The same methods for a peer that may show any certificate. Its signature proves nothing then, so any key will do.
macro_rules! unchecked_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn verify_tls13_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            let mut schemes = PROVIDER.signature_verification_algorithms.supported_schemes();
            schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
            schemes
        }
    };
}

/// The methods that ask a client for a certificate, and take any chain or none.
macro_rules! any_client_chain {
    () => {
        fn client_auth_mandatory(&self) -> bool {
            false
        }

        fn root_hint_subjects(&self) -> &[DistinguishedName] {
            &self.0
        }

        fn verify_client_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: UnixTime,
        ) -> Result<ClientCertVerified, Error> {
            Ok(ClientCertVerified::assertion())
        }
    };
}

/// The certificates by which servers are trusted.
#[derive(Debug)]
pub(super) struct TrustStore {
    roots: Arc<RootCertStore>,
    pinned: Vec<Vec<u8>>,
    /// Empty for the system's store, so that public authorities are held to the rules of the web.
    private_authorities: Vec<Vec<u8>>,
}

impl TrustStore {
    /// The store of the listed certificates, or else the system's.
    pub(super) fn of(listed: Option<&CertificateList>) -> anyhow::Result<Arc<Self>> {
        static SYSTEM: LazyLock<Arc<TrustStore>> = LazyLock::new(|| Arc::new(TrustStore::load_system()));

        let Some(listed) = listed else { return Ok(Arc::clone(&SYSTEM)) };
        let authorities = CertificateList(listed.0.iter().filter(|der| !is_end_entity(der)).cloned().collect());
        Ok(Arc::new(Self {
            roots: roots(&authorities)?,
            pinned: listed.0.clone(),
            private_authorities: listed.0.clone(),
        }))
    }

    fn load_system() -> Self {
        let certificates = rustls_native_certs::load_native_certs().certs;
        let pinned = certificates.iter().map(|der| der.to_vec()).collect();

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            tracing::warn!("this system has no trusted certificates; install the package ca-certificates");
        }
        Self { roots: Arc::new(roots), pinned, private_authorities: Vec::new() }
    }
}

/// Accepts a server whose certificate is trusted and has the right name.
#[derive(Debug)]
pub(super) struct TrustedServer {
    pub(super) store: Arc<TrustStore>,
    /// The DNS names and URIs of which it needs one; the server name that was sent if absent.
    pub(super) names: Option<Vec<String>>,
}

impl TrustedServer {
    fn verify_by_webpki(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        expected: &[String],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(own)?;
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.store.roots, intermediates, now, algorithms)?;

        let has_name = |name: &String| match ServerName::try_from(name.as_str()) {
            Ok(name) => verify_server_name(&parsed, &name).is_ok(),
            Err(_) => parse(own).is_ok_and(|leaf| {
                let listed = names::alternative_names(&leaf);
                listed.contains(&GeneralName::URI(name)) || listed.contains(&GeneralName::DNSName(name))
            }),
        };
        if !expected.iter().any(has_name) {
            return Err(names::mismatch(&parse(own)?, expected).into());
        }
        Ok(())
    }
}

impl ServerCertVerifier for TrustedServer {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let sent = [server_name.to_str().into_owned()];
        let expected = self.names.as_deref().unwrap_or(&sent);
        let Err(refusal) = self.verify_by_webpki(own, intermediates, expected, now) else {
            return Ok(ServerCertVerified::assertion());
        };

        let leaf = parse(own)?;
        let verification = ChainVerification {
            pinned: &self.store.pinned,
            authorities: &self.store.private_authorities,
            purpose: CertificatePurpose::Server,
            now,
        };
        if !verification.applies_to(&leaf) {
            return Err(refusal);
        }

        verification.verify(&leaf, intermediates)?;
        if !expected.iter().any(|name| names::covers(&leaf, name)) {
            return Err(names::mismatch(&leaf, expected).into());
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

/// Accepts every server.
#[derive(Debug)]
pub(super) struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    unchecked_signatures!();
}

/// Asks clients for a certificate from these authorities, and accepts any or none.
#[derive(Debug)]
pub(super) struct AnyClient(pub(super) Vec<DistinguishedName>);

impl ClientCertVerifier for AnyClient {
    any_client_chain!();
    unchecked_signatures!();
}

/// The same, but a client must prove that it has the key, so that its chain can be judged later.
#[derive(Debug)]
pub(super) struct AnyClientWithKey(pub(super) Vec<DistinguishedName>);

impl ClientCertVerifier for AnyClientWithKey {
    any_client_chain!();
    signatures!();
}

/// Requires a client's certificate that is listed, or comes from a listed authority that is valid itself.
#[derive(Debug)]
pub(super) struct TrustedClient {
    /// The issuers by which a client chooses its certificate.
    hints: Vec<DistinguishedName>,
    listed: Vec<Vec<u8>>,
    /// One for each listed certificate, because webpki neither checks the dates of a trust anchor nor names it.
    verifiers: Vec<Arc<dyn ClientCertVerifier>>,
}

impl TrustedClient {
    pub(super) fn new(listed: &CertificateList) -> anyhow::Result<Self> {
        let mut hints = roots(listed)?.subjects();
        let mut verifiers = Vec::new();

        for der in &listed.0 {
            let root = roots(&CertificateList(vec![der.clone()]))?;
            verifiers.push(WebPkiClientVerifier::builder_with_provider(root, Arc::clone(&PROVIDER)).build()?);

            // Browsers offer a pinned certificate only if its issuer is named.
            if let Ok(pinned) = parse(der)
                && !pinned.is_ca()
                && !hints.iter().any(|hint| hint.as_ref() == pinned.issuer().as_raw())
            {
                hints.push(pinned.issuer().as_raw().to_vec().into());
            }
        }
        Ok(Self { hints, listed: listed.0.clone(), verifiers })
    }

    fn verify_by_webpki(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let mut refusal = CertificateError::UnknownIssuer.into();
        for (authority, verifier) in self.listed.iter().zip(&self.verifiers) {
            match verifier.verify_client_cert(own, intermediates, now) {
                Ok(_) if is_end_entity(authority) => {}
                Ok(_) if is_current(authority, now.as_secs()) => return Ok(()),
                Ok(_) => refusal = TlsFailure::AuthorityExpired.into(),
                Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
                Err(other) => refusal = other,
            }
        }
        Err(refusal)
    }
}

impl ClientCertVerifier for TrustedClient {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Err(refusal) = self.verify_by_webpki(own, intermediates, now) else {
            return Ok(ClientCertVerified::assertion());
        };

        let leaf = parse(own)?;
        let verification = ChainVerification {
            pinned: &self.listed,
            authorities: &self.listed,
            purpose: CertificatePurpose::Client,
            now,
        };
        if !verification.applies_to(&leaf) {
            return Err(refusal);
        }

        verification.verify(&leaf, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
