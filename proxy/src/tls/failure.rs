//! The causes of a failed TLS handshake, and their remedies.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use overlay_control::Timestamp;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage, OtherError};

/// The other end of a handshake. Each kind is configured in another place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsPeer {
    /// An instance behind a rule's `tls`.
    Instance,
    /// The server at a rule's URL.
    UrlServer,
    /// The server at the URL of `forward_auth`.
    AuthServer,
    /// A backend of a route or an Ingress.
    KubernetesBackend,
    /// A server that the proxy calls on its own behalf.
    OutsideServer,
    Client,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TlsFailure {
    #[error("the client presented no certificate, or has only one with an unsupported key such as P-521")]
    NoCertificate,
    #[error("the certificate is self-signed or comes from an unknown authority")]
    UnknownIssuer,
    #[error("the certificate is for {presented}, not for {wanted}")]
    WrongName { presented: String, wanted: String },
    #[error("the certificate or its chain expired at {}", date(*.0))]
    Expired(UnixTime),
    #[error("the certificate or its chain is not valid before {}", date(*.0))]
    NotValidYet(UnixTime),
    #[error("the certificate's authority has expired, or is not valid yet")]
    AuthorityExpired,
    #[error("the certificate's issuer is not allowed to sign it")]
    NoAuthority,
    #[error("the certificate's authority has name constraints, which cannot be checked for this kind of certificate")]
    NameConstraints,
    #[error("the certificate's extended key usage does not allow this use")]
    WrongPurpose,
    #[error("the certificate's chain has too many intermediates")]
    ChainTooLong,
    #[error("the certificate or one of its issuers is revoked")]
    Revoked,
    #[error("the revocation list of one of the certificate's issuers is missing or has expired")]
    NoRevocationList,
    #[error("a signature comes from a key other than the trusted one, or from an RSA key below 2,048 bits")]
    BadSignature,
    #[error("the certificate uses an unsupported algorithm, such as P-521 or SHA-1")]
    UnsupportedAlgorithm,
    #[error("the certificate is not valid ({0})")]
    InvalidCertificate(String),
    #[error("the server does not speak TLS")]
    NoTls,
    #[error("the server has closed the connection during the TLS handshake")]
    Closed,
    #[error("the server has not finished the TLS handshake in time")]
    Timeout,
    #[error("the server shares no TLS version, cipher suite or key type with the proxy, or wants a client certificate")]
    NothingInCommon,
    #[error("the server does not offer this version of HTTP")]
    NoProtocol,
    #[error("the server does not know the name that the proxy has asked for")]
    UnknownName,
    #[error("the server demands a client certificate that it trusts")]
    CertificateRequired,
    #[error("the TLS handshake has failed ({0})")]
    Other(String),
}

impl TlsFailure {
    /// The cause of a failed handshake with a server.
    pub(crate) fn of_server(error: &io::Error) -> Self {
        match tls_error(error) {
            Some(Error::InvalidCertificate(error)) => Self::of_certificate(error),
            Some(Error::AlertReceived(alert)) => Self::of_alert(*alert),
            Some(Error::PeerIncompatible(_)) => Self::NothingInCommon,
            Some(Error::InvalidMessage(
                InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
            )) => Self::NoTls,
            _ => match error.kind() {
                ErrorKind::TimedOut => Self::Timeout,
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Self::Closed,
                _ => Self::Other(error.to_string()),
            },
        }
    }

    /// The cause of a failed handshake with a client, if it lies in the client's certificate.
    pub(crate) fn of_client(error: &io::Error) -> Option<Self> {
        match tls_error(error)? {
            Error::InvalidCertificate(error) => Some(Self::of_certificate(error)),
            Error::NoCertificatesPresented => Some(Self::NoCertificate),
            _ => None,
        }
    }

    /// The cause and the remedy in one line.
    pub(crate) fn explain(&self, peer: TlsPeer) -> String {
        format!("{self}; {}", self.remedy(peer))
    }

    pub(crate) fn remedy(&self, peer: TlsPeer) -> &'static str {
        match self {
            Self::UnknownIssuer | Self::BadSignature | Self::NoAuthority => match peer {
                TlsPeer::AuthServer => "add its authority to the system's, and reload the proxy",
                TlsPeer::Instance | TlsPeer::UrlServer => {
                    "put the certificate or its authority into `tls.ca`, or set `tls.verify = false`"
                }
                TlsPeer::KubernetesBackend => "name its authority in the BackendTLSPolicy, or in `proxy-ssl-secret`",
                TlsPeer::OutsideServer => "add its authority to the system's, or to `jwt.ca` or `acme.ca`",
                TlsPeer::Client => {
                    "add the certificate or its authority to `client_ca`, or to the Gateway's authorities"
                }
            },
            Self::WrongName { .. } | Self::UnknownName => match peer {
                TlsPeer::Instance => "set `tls.name` to a name of the certificate",
                TlsPeer::KubernetesBackend => "correct the names in the BackendTLSPolicy, or `proxy-ssl-name`",
                TlsPeer::UrlServer => "set `tls.name` to a name of the certificate, or set `tls.verify = false`",
                TlsPeer::AuthServer | TlsPeer::OutsideServer | TlsPeer::Client => {
                    "use a name of the certificate in the URL"
                }
            },
            Self::NoTls | Self::Closed | Self::Timeout => match peer {
                TlsPeer::Instance => "check the port, and remove `tls` if it speaks plain HTTP",
                TlsPeer::KubernetesBackend => "check the port, and the BackendTLSPolicy or `backend-protocol`",
                TlsPeer::UrlServer | TlsPeer::AuthServer | TlsPeer::OutsideServer | TlsPeer::Client => {
                    "check the URL's scheme and port"
                }
            },
            Self::NoProtocol => match peer {
                TlsPeer::Instance | TlsPeer::UrlServer => "change the rule's `protocol`",
                TlsPeer::KubernetesBackend => "change the port's `appProtocol`, or `backend-protocol`",
                TlsPeer::AuthServer | TlsPeer::OutsideServer | TlsPeer::Client => "enable HTTP/1.1 there",
            },
            Self::CertificateRequired if peer == TlsPeer::KubernetesBackend => {
                "name one in the Gateway's `clientCertificateRef`, or in `proxy-ssl-secret`"
            }
            Self::CertificateRequired => "turn that off, because the proxy presents none",
            Self::Expired(_) | Self::AuthorityExpired => "renew it",
            Self::NotValidYet(_) => "check the clocks of this host and of the issuer",
            Self::WrongPurpose if peer == TlsPeer::Client => "issue one with `extendedKeyUsage=clientAuth`",
            Self::WrongPurpose => "issue one with `extendedKeyUsage=serverAuth`",
            Self::ChainTooLong => "raise `auth-tls-verify-depth`",
            Self::Revoked => "issue a new one",
            Self::NoRevocationList => "put a current list of each authority into `ca.crl`",
            Self::NameConstraints => "issue one with `basicConstraints=CA:FALSE` and a `subjectAltName`",
            Self::NoCertificate | Self::UnsupportedAlgorithm => {
                "use a certificate with RSA, P-256, P-384 or Ed25519, signed with SHA-256 or SHA-384"
            }
            Self::NothingInCommon => {
                "it needs TLS 1.3, or 1.2 with ECDHE and AES-GCM or ChaCha20, and a key of RSA, P-256, P-384 or Ed25519"
            }
            Self::InvalidCertificate(_) => "examine it with `openssl verify`",
            Self::Other(_) => "read the server's log",
        }
    }

    pub(super) fn of_certificate(error: &CertificateError) -> Self {
        match error {
            CertificateError::UnknownIssuer => Self::UnknownIssuer,
            CertificateError::ExpiredContext { not_after, .. } => Self::Expired(*not_after),
            CertificateError::NotValidYetContext { not_before, .. } => Self::NotValidYet(*not_before),
            CertificateError::BadSignature => Self::BadSignature,
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => Self::WrongPurpose,
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => Self::UnsupportedAlgorithm,
            CertificateError::Other(OtherError(inner)) => {
                inner.downcast_ref().cloned().unwrap_or_else(|| Self::InvalidCertificate(inner.to_string()))
            }
            other => Self::InvalidCertificate(other.to_string()),
        }
    }

    fn of_alert(alert: AlertDescription) -> Self {
        match alert {
            AlertDescription::HandshakeFailure
            | AlertDescription::ProtocolVersion
            | AlertDescription::InsufficientSecurity => Self::NothingInCommon,
            AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::UnknownCA => Self::CertificateRequired,
            AlertDescription::NoApplicationProtocol => Self::NoProtocol,
            AlertDescription::UnrecognisedName => Self::UnknownName,
            other => Self::Other(format!("the server has sent the alert {other:?}")),
        }
    }
}

/// Lets a verifier return a cause for which rustls has no variant.
impl From<TlsFailure> for Error {
    fn from(failure: TlsFailure) -> Self {
        CertificateError::Other(OtherError(Arc::new(failure))).into()
    }
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

fn date(time: UnixTime) -> String {
    Timestamp::from_unix_ms(time.as_secs().saturating_mul(1000)).to_short_string()
}
