//! The listeners of a Kubernetes Gateway, each with its certificates and its own sites.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_routes::gateway::ListenerMode as ListenerProtocol;
use overlay_routes::names::{HostNameMap, certificate_names};

use super::site::{ClientAuth, CompiledSite};
use crate::tls::certificate::TlsCertificate;

/// A port with its protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PortKey {
    Tcp(u16),
    Udp(u16),
}

impl PortKey {
    pub(crate) fn port(self) -> u16 {
        let (Self::Tcp(port) | Self::Udp(port)) = self;
        port
    }
}

/// The listeners of each port, by their host names.
#[derive(Debug, Default)]
pub(crate) struct ListenerTable(pub(super) BTreeMap<PortKey, HostNameMap<GatewayListener>>);

#[derive(Debug)]
pub(crate) struct GatewayListener {
    pub(crate) keys: Arc<ListenerKeys>,
    pub(crate) protocol: ListenerProtocol,
    pub(crate) sites: HostNameMap<Arc<CompiledSite>>,
}

/// The TLS side of a listener.
#[derive(Debug, Default)]
pub(crate) struct ListenerKeys {
    /// By each server name for which they are shown.
    pub(super) named: BTreeMap<String, Arc<TlsCertificate>>,
    pub(super) default: Option<Arc<TlsCertificate>>,
    pub(crate) client_auth: Option<ClientAuth>,
}

impl ListenerTable {
    pub(crate) fn ports(&self) -> impl Iterator<Item = PortKey> {
        self.0.keys().copied()
    }

    pub(crate) fn sites(&self) -> impl Iterator<Item = &Arc<CompiledSite>> {
        self.0.values().flat_map(HostNameMap::values).flat_map(|listener| listener.sites.values())
    }

    /// The listener with the narrowest name that covers a host. No other sees the host's requests.
    pub(crate) fn find(&self, port: PortKey, host: &str) -> Option<&GatewayListener> {
        self.0.get(&port)?.find(host)
    }

    /// The site of a TCP or UDP listener, whose clients name no host.
    pub(crate) fn nameless_site(&self, port: PortKey) -> Option<&Arc<CompiledSite>> {
        self.find(port, "")?.sites.find("")
    }

    /// The protocol of one listener of a port. All of them begin alike.
    pub(crate) fn protocol(&self, port: u16) -> Option<ListenerProtocol> {
        self.0.get(&PortKey::Tcp(port))?.values().next().map(|listener| listener.protocol)
    }
}

impl ListenerKeys {
    pub(crate) fn pick(&self, server_name: &str) -> Option<Arc<TlsCertificate>> {
        certificate_names(server_name).find_map(|name| self.named.get(&name)).or(self.default.as_ref()).cloned()
    }

    pub(crate) fn client_auth_id(&self) -> Option<u64> {
        self.client_auth.as_ref().map(|auth| auth.id)
    }
}
