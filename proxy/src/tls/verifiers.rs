//! The checks of certificates that rustls does not have.

use std::sync::Arc;

use overlay_routes::values::Certificates;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_parser::extensions::GeneralName;

use super::{PROVIDER, is_current, roots};

/// The methods that check that the peer has the key of its certificate.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

/// Accepts a server whose certificate has one of some DNS names and URIs, whichever name was sent. Without roots it accepts any.
#[derive(Debug)]
pub(super) struct OneOfNames {
    pub(super) roots: Option<Arc<RootCertStore>>,
    pub(super) names: Vec<String>,
}

impl ServerCertVerifier for OneOfNames {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let (parsed, algorithms) = (ParsedCertificate::try_from(own)?, PROVIDER.signature_verification_algorithms.all);
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)?;
        let (_, whole) = x509_parser::parse_x509_certificate(own).map_err(|_| CertificateError::BadEncoding)?;
        let listed = whole.subject_alternative_name().ok().flatten().map_or(&[][..], |it| &it.value.general_names);
        let has = |name: &String| match ServerName::try_from(name.as_str()) {
            Ok(name) => verify_server_name(&parsed, &name).is_ok(),
            Err(_) => listed.contains(&GeneralName::URI(name)) || listed.contains(&GeneralName::DNSName(name)),
        };
        self.names.iter().any(has).then(ServerCertVerified::assertion).ok_or(CertificateError::NotValidForName.into())
    }

    signatures!();
}

/// Asks clients for a certificate from these authorities, and accepts any or none.
#[derive(Debug)]
pub(super) struct AnyClient(pub(super) Vec<DistinguishedName>);

impl ClientCertVerifier for AnyClient {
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

    signatures!();
}

/// Demands a client's certificate from an authority that is valid itself. webpki ignores the dates of trust anchors.
#[derive(Debug)]
pub(super) struct CurrentAuthorities {
    subjects: Vec<DistinguishedName>,
    /// Each authority in DER, with a verifier that trusts it alone.
    authorities: Vec<(Vec<u8>, Arc<dyn ClientCertVerifier>)>,
}

impl CurrentAuthorities {
    pub(super) fn new(given: &Certificates) -> anyhow::Result<Self> {
        let mut authorities = Vec::new();
        for der in &given.0 {
            let root = roots(&Certificates(vec![der.clone()]))?;
            authorities
                .push((der.clone(), WebPkiClientVerifier::builder_with_provider(root, Arc::clone(&PROVIDER)).build()?));
        }
        Ok(Self { subjects: roots(given)?.subjects(), authorities })
    }
}

impl ClientCertVerifier for CurrentAuthorities {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let mut refusal = CertificateError::UnknownIssuer.into();
        for (authority, verifier) in &self.authorities {
            match verifier.verify_client_cert(own, intermediates, now) {
                Ok(verified) if is_current(authority, now.as_secs()) => return Ok(verified),
                Ok(_) => refusal = CertificateError::Expired.into(),
                Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
                Err(other) => refusal = other,
            }
        }
        Err(refusal)
    }

    signatures!();
}
