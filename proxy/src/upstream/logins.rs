//! Logins that hold for a whole connection, as those of NTLM and Negotiate do.
//!
//! A connection to an instance that has carried one belongs to that client's connection alone, and ends with it (RFC 4559, section 6).

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::header::{self, HeaderMap};
use parking_lot::Mutex;

use super::connections::ConnectionPool;
use super::pool::{InstancePool, UpstreamInstance};

/// The beginnings of the names of such schemes. `Nego` covers `Negotiate` and `Nego2`.
const SCHEMES: [&[u8]; 3] = [b"ntlm", b"nego", b"kerberos"];
/// The most logins of one client connection. The oldest makes room, and its user is asked again.
const MAX_LOGINS: usize = 16;

/// The logins of one client connection.
#[derive(Debug, Default)]
pub(crate) struct BoundLogins(Mutex<Vec<BoundLogin>>);

#[derive(Debug)]
struct BoundLogin {
    client: IpAddr,
    instance: Arc<UpstreamInstance>,
    connections: Arc<ConnectionPool>,
}

/// One client on a connection. A load balancer in front may send several over the same one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoginSession<'a> {
    pub(crate) logins: &'a BoundLogins,
    pub(crate) client: IpAddr,
}

impl LoginSession<'_> {
    /// Whether an instance may know the user of a request that has no credentials.
    pub(crate) fn has_login(self) -> bool {
        !self.logins.0.lock().is_empty()
    }

    /// The instance of a pool at which the client has logged in, if it is still usable.
    pub(crate) fn instance(self, pool: &InstancePool, now_ms: u64) -> Option<Arc<UpstreamInstance>> {
        let logins = self.logins.0.lock();
        let mut own = logins.iter().rev().filter(|login| login.client == self.client);
        own.find_map(|login| pool.find_by_token(login.instance.affinity_token.as_bytes(), now_ms))
    }

    /// The client's own connections to an instance, if it has logged in there or does so with this request.
    pub(super) fn connections(
        self,
        instance: &Arc<UpstreamInstance>,
        request: &HeaderMap,
    ) -> Option<Arc<ConnectionPool>> {
        let mut logins = self.logins.0.lock();
        if let Some(login) =
            logins.iter().find(|login| login.client == self.client && Arc::ptr_eq(&login.instance, instance))
        {
            return Some(Arc::clone(&login.connections));
        }

        // A server that offers such a scheme may bind a password to the connection too.
        let mut credentials = request.get_all(header::AUTHORIZATION).iter();
        if !credentials.any(|line| has_bound_scheme(line.as_bytes()) || instance.binds_logins.load(Relaxed)) {
            return None;
        }
        if logins.len() == MAX_LOGINS {
            logins.remove(0);
        }
        let connections = Arc::new(ConnectionPool::private());
        logins.push(BoundLogin {
            client: self.client,
            instance: Arc::clone(instance),
            connections: Arc::clone(&connections),
        });
        Some(connections)
    }
}

/// Whether a response shows that its server binds logins to connections.
pub(super) fn are_bound(response: &HeaderMap) -> bool {
    response.iter().any(|(name, line)| match *name {
        header::WWW_AUTHENTICATE => has_bound_scheme(line.as_bytes()),
        _ => name == "persistent-auth" && line != "false",
    })
}

fn has_bound_scheme(line: &[u8]) -> bool {
    line.split(|byte| *byte == b',').map(<[u8]>::trim_ascii_start).any(|item| {
        SCHEMES.iter().any(|scheme| item.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme)))
    })
}
