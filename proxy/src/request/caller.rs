//! The facts about a client's connection that all its requests share.

use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use overlay_routes::names::covers;

use crate::clients::ConnectionPermit;
use crate::held::Held;
use crate::tickets::Ticket;
use crate::upstream::{Ends, Logins};

#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) ends: Ends,
    /// The client's address, as text.
    pub(crate) address: HeaderValue,
    /// Whether it has come through the overlay, and not to a port of the host.
    pub(crate) is_inner: bool,
    /// The port, if it has come to listeners of a Gateway.
    pub(crate) listeners: Option<u16>,
    pub(crate) tls: Option<Secured>,
    /// Its ticket, in the mesh. The ends are then the client and what it has called.
    pub(crate) ticket: Option<Arc<Ticket>>,
    pub(crate) permit: Arc<ConnectionPermit>,
    pub(crate) logins: Logins,
}

/// The outcome of a TLS handshake.
#[derive(Debug)]
pub(crate) struct Secured {
    /// The name that the client has asked for.
    pub(crate) server_name: Option<String>,
    /// The certificate that it was shown.
    pub(crate) shown: Arc<Held>,
    /// The hash of the authorities against which its own was verified.
    pub(crate) client_auth: Option<u64>,
    /// The headers that describe that certificate.
    pub(crate) identity: HeaderMap,
}

impl Secured {
    /// Whether the connection may be used for a host. One without a server name has got the default certificate.
    pub(super) fn covers(&self, host: &str) -> bool {
        self.server_name.as_deref().is_none_or(|name| name == host)
            || self.shown.names.iter().any(|name| covers(name, host))
    }
}
