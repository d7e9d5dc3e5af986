//! The tables in force. They are immutable, and a request keeps the site with which it began.

mod compiler;
mod served;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use overlay_control::api::ProxyPeer;
use overlay_routes::ProxyDefinition;
use overlay_routes::names::Names;

pub(crate) use compiler::Compiler;
pub(crate) use served::{Backend, RulePlan, Served};

#[derive(Debug, Default)]
pub(crate) struct Tables {
    /// The proxy's name.
    pub(crate) name: String,
    pub(crate) settings: ProxyDefinition,
    /// This host's name.
    pub(crate) host: String,
    pub(crate) domain: String,
    pub(crate) sites: Arc<Names<Arc<Served>>>,
    /// All hosts of the proxy, this one included.
    pub(crate) peers: Vec<ProxyPeer>,
    pub(crate) revoked: BTreeSet<String>,
    pub(crate) streams: Option<SocketAddr>,
    pub(crate) is_tapped: bool,
}

impl Tables {
    /// The other hosts of the proxy.
    pub(crate) fn others(&self) -> impl Iterator<Item = &ProxyPeer> {
        self.peers.iter().filter(|peer| peer.host.name != self.host)
    }
}
