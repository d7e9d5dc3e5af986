//! The failures of a DNS challenge, each with its advice. None holds a credential or the provider's address.

use std::io;

use domain::base::iana::Rcode;
use hyper::StatusCode;

use crate::certificates::credentials::{CredentialsFault, FILE_NAME};

#[derive(Debug, thiserror::Error)]
pub(crate) enum DnsError {
    #[error("{FILE_NAME}: {0}")]
    Credentials(CredentialsFault),
    #[error("the challenge's record cannot be saved to disk: {0}")]
    Journal(io::Error),
    #[error("{0} is too long for the DNS")]
    InvalidName(String),
    #[error("no resolver answers for {name}: {cause}")]
    NoResolver { name: String, cause: String },
    #[error("the resolver knows no name servers for {0}")]
    NoServers(String),
    #[error("no name server of the zone answers for {name}: {cause}")]
    ServersUnreachable { name: String, cause: String },
    #[error("the CNAMEs of {0} form a loop, or are too many")]
    CnameLoop(String),
    #[error("the provider has accepted the record {name}, but {servers} did not show it within {seconds} s")]
    NotVisible { name: String, servers: String, seconds: u64 },
    #[error("the DNS provider does not answer: {0}")]
    ProviderUnreachable(String),
    #[error("the DNS provider has no zone for {0}")]
    NoZone(String),
    #[error("Cloudflare has answered {status}: {errors}")]
    Cloudflare { status: StatusCode, errors: String },
    #[error("the webhook has answered {0}")]
    Webhook(StatusCode),
    #[error("the DNS server refuses the TSIG key ({0})")]
    KeyRefused(&'static str),
    #[error("the DNS server's response ({0}) has no valid TSIG signature")]
    BadSignature(Rcode),
    #[error("the DNS server has answered {code} to the update of {name}")]
    UpdateRefused { name: String, code: Rcode },
}

impl DnsError {
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Self::Credentials(fault) => fault.advice(),
            Self::Journal(_) => "free up space in the proxy's state directory",
            Self::InvalidName(_) => "give the site a shorter name",
            Self::NoResolver { .. } | Self::NoServers(_) => {
                "check the name, and set the proxy's `acme.resolvers` to public resolvers that the policy lets it reach"
            }
            Self::ServersUnreachable { .. } => {
                "if your network blocks or intercepts port 53, set the proxy's `acme.dns_delay` to a fixed wait such \
                 as 90s; if it has its own copy of the zone, set `acme.resolvers` to public ones"
            }
            Self::CnameLoop(_) => "correct the CNAME records",
            Self::NotVisible { .. } => {
                "if these are not the zone's public servers, set the proxy's `acme.resolvers` to public resolvers; \
                 if they are slow, raise `acme.dns_timeout`"
            }
            Self::ProviderUnreachable(_) => {
                "check its address in acme.env, and that the policy lets the proxy reach it"
            }
            Self::NoZone(_) => {
                "check that the provider hosts this domain, and that the credentials in acme.env cover it"
            }
            Self::Cloudflare { status, .. } if status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS => {
                "wait; the request is retried automatically"
            }
            Self::Cloudflare { .. } => "check the token in acme.env; it needs Zone:Read and DNS:Edit for the zone",
            Self::Webhook(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                "check HTTPREQ_USERNAME and HTTPREQ_PASSWORD in acme.env"
            }
            Self::Webhook(_) => "see the webhook's log, and check HTTPREQ_ENDPOINT and HTTPREQ_MODE in acme.env",
            Self::KeyRefused(_) | Self::BadSignature(_) => {
                "check the key's name, secret and algorithm (hmac-sha1 unless set) in acme.env, and both clocks"
            }
            Self::UpdateRefused { .. } => {
                "name the zone's primary server in acme.env, and let the key update TXT records there"
            }
        }
    }

    /// Whether the provider has certainly not acted.
    pub(super) fn has_changed_nothing(&self) -> bool {
        match self {
            Self::Cloudflare { status, .. } | Self::Webhook(status) => {
                status.is_client_error() || status.is_redirection()
            }
            Self::UpdateRefused { code, .. } => *code != Rcode::SERVFAIL,
            Self::ProviderUnreachable(_) | Self::BadSignature(_) => false,
            _ => true,
        }
    }
}

impl From<CredentialsFault> for DnsError {
    fn from(fault: CredentialsFault) -> Self {
        Self::Credentials(fault)
    }
}
