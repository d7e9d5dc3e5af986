//! The state of a client's connection that all its requests share.

use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use overlay_routes::names::covers;
use overlay_routes::site::TlsVersion;

use super::mode::ProxyMode;
use crate::clients::ConnectionPermit;
use crate::tickets::Ticket;
use crate::tls::ClientChain;
use crate::tls::certificate::TlsCertificate;
use crate::upstream::{BoundLogins, SocketAddresses};

#[derive(Debug)]
pub(crate) struct CallerConnection {
    pub(crate) mode: ProxyMode<Arc<Ticket>>,
    /// In the mesh, these are the client behind the ticket and the address that it has called.
    pub(crate) addresses: SocketAddresses,
    /// The client's address, as text.
    pub(crate) address: HeaderValue,
    pub(crate) tls: Option<TlsSession>,
    pub(crate) permit: Arc<ConnectionPermit>,
    pub(crate) logins: BoundLogins,
}

impl CallerConnection {
    pub(crate) fn new(
        mode: ProxyMode<Arc<Ticket>>,
        addresses: SocketAddresses,
        tls: Option<TlsSession>,
        permit: Arc<ConnectionPermit>,
    ) -> Self {
        let address = HeaderValue::try_from(addresses.client.ip().to_string()).expect("an address is printable ASCII");
        Self { mode, addresses, address, tls, permit, logins: BoundLogins::default() }
    }

    pub(crate) fn is_in_mesh(&self) -> bool {
        matches!(self.mode, ProxyMode::Mesh(_))
    }
}

/// The outcome of a TLS handshake.
#[derive(Debug)]
pub(crate) struct TlsSession {
    pub(crate) version: TlsVersion,
    /// The name that the client has asked for.
    pub(crate) server_name: Option<String>,
    /// The certificate that it was shown.
    pub(crate) server_certificate: Arc<TlsCertificate>,
    /// The hash of the authorities against which its own was verified.
    pub(crate) client_auth: Option<u64>,
    /// The headers that describe that certificate.
    pub(crate) client_cert_headers: HeaderMap,
    /// The client's certificates, if its host has asked for them. The handshake has not verified them.
    pub(crate) client_chain: Option<Box<ClientChain>>,
}

impl TlsSession {
    /// Whether the connection may be used for a host. One without a server name has got the default certificate.
    pub(super) fn covers(&self, host: &str) -> bool {
        self.server_name.as_deref().is_none_or(|name| name == host)
            || self.server_certificate.names.iter().any(|name| covers(name, host))
    }
}
