//! The active tables: the proxy's settings, sites, listeners and mesh services, compiled for serving requests.
//! They are immutable, and a request keeps the site with which it began.

pub(crate) mod admission;
mod compiler;
mod devices;
mod failure_report;
mod gateway;
mod listeners;
mod mesh;
mod site;
#[cfg(test)]
mod url_tests;
mod visitors;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_control::api::ProxyPeer;
use overlay_routes::admission::{ClientDirectory, ClientRefusal, PolicyDemand, admit};
pub(crate) use overlay_routes::admission::{ClientNetwork, ClientOrigin, SiteClient};
use overlay_routes::names::HostNameMap;
use overlay_routes::values::is_in;
use overlay_routes::{ProxyDefinition, Reason};
use overlay_wire::service::visitor::VisitorEntry;

use crate::observe::{EnabledSinks, OtlpCollector};
use crate::upstream::FetchTrust;

pub(crate) use compiler::TablesCompiler;
pub(crate) use devices::DeviceTable;
pub(crate) use failure_report::FailureReport;
pub(crate) use gateway::GatewayCompiler;
pub(crate) use listeners::{GatewayListener, ListenerTable, PortKey};
pub(crate) use mesh::{CompiledMesh, MeshCompiler};
pub(crate) use site::{ClientAuth, CompiledBackend, CompiledSite, RulePlan};
pub(crate) use visitors::VisitorTable;

#[derive(Debug, Default)]
pub(crate) struct ActiveTables {
    /// The proxy's name.
    pub(crate) name: String,
    pub(crate) settings: ProxyDefinition,
    /// This host's name.
    pub(crate) host: String,
    pub(crate) domain: String,
    pub(crate) sites: Arc<HostNameMap<Arc<CompiledSite>>>,
    pub(crate) devices: DeviceTable,
    pub(crate) visitors: VisitorTable,
    /// All hosts of the proxy, this one included.
    pub(crate) peers: Vec<ProxyPeer>,
    /// The sites for which another of them has a certificate file.
    pub(crate) certified_elsewhere: BTreeSet<String>,
    /// The delegations whose sites may use ACME, each with its claimed names.
    pub(crate) delegations: BTreeMap<String, BTreeSet<String>>,
    /// The hosts whose instances may receive spans.
    pub(crate) collector_hosts: Option<Vec<String>>,
    pub(crate) revoked: BTreeSet<String>,
    pub(crate) streams: Option<SocketAddr>,
    pub(crate) is_tapped: bool,
    /// A Gateway's listeners, each with its own sites. Empty in the other modes.
    pub(crate) listeners: Arc<ListenerTable>,
    /// Whether requests are counted by instance, for `top`.
    pub(crate) is_counted: bool,
    /// The services of the mesh. Empty in the other modes.
    pub(crate) mesh: CompiledMesh,
}

impl ActiveTables {
    /// The sinks that want the details of every request.
    pub(crate) fn enabled_sinks(&self) -> EnabledSinks {
        EnabledSinks { is_logged: self.settings.access_log, is_tapped: self.is_tapped, ..EnabledSinks::default() }
    }

    pub(crate) fn collector(&self) -> Option<OtlpCollector> {
        let trust = FetchTrust::new(None, self.collector_hosts.as_deref());
        Some(OtlpCollector { url: self.settings.otlp.clone()?.0, host: self.host.clone(), trust })
    }

    /// Whether the daemon can say which servers are on trusted hosts. The mesh and Gateways name no hosts.
    pub(crate) fn can_check_server_hosts(&self) -> bool {
        self.collector_hosts.is_some()
    }

    /// Whether a connection may speak for somebody outside the overlay. A tunnel's container in `trusted` does.
    pub(crate) fn is_intermediary(&self, peer: IpAddr) -> bool {
        is_in(&self.settings.trusted, peer) && !self.devices.contains(peer)
    }

    /// The site for a host, as far as it exists for a client.
    pub(crate) fn site_for(&self, host: &str, client: &SiteClient) -> Option<&Arc<CompiledSite>> {
        for compiled in self.sites.covering(host) {
            match admit(&compiled.site, compiled.scope(), None, client, self) {
                Ok(_) => return Some(compiled),
                Err(ClientRefusal::Absent) => {}
                Err(_) => return None,
            }
        }
        None
    }

    /// Refuses a client that a rule's lists keep out, or that the policy keeps from its instances.
    pub(crate) fn check_client(
        &self,
        compiled: &CompiledSite,
        index: usize,
        client: &SiteClient,
    ) -> Result<(), Reason> {
        let (site, plan) = (&compiled.site, &compiled.plans[index]);
        match admit(site, compiled.scope(), Some(&site.rules[index]), client, self)? {
            PolicyDemand::Nothing => Ok(()),
            PolicyDemand::NotRefused => self.visitors.check_listed(client.peer, plan),
            PolicyDemand::Allowed if self.is_device(client.peer) => self.devices.check(client.peer, plan),
            PolicyDemand::Allowed => self.visitors.check_container(client.peer, plan),
        }
    }

    /// Whether the proxy's own authority signs a site's certificate.
    pub(crate) fn is_signed_by_own_ca(&self, site: &CompiledSite) -> bool {
        site.is_inner || self.settings.is_local(&site.name)
    }

    /// The other hosts of the proxy.
    pub(crate) fn other_peers(&self) -> impl Iterator<Item = &ProxyPeer> {
        self.peers.iter().filter(|peer| peer.host.name != self.host)
    }
}

impl ClientDirectory for ActiveTables {
    fn is_device(&self, peer: IpAddr) -> bool {
        self.devices.contains(peer)
    }

    fn is_member(&self, entry: &VisitorEntry, peer: IpAddr) -> bool {
        self.visitors.is_member(entry, peer)
    }
}
