//! The requests about published ports, and about the daemon's own servers that share their table.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::api::{PortSelector, PublishRequest, PublishedPort};
use overlay_dataplane::PublishedPortTable;

use super::publish::{PublishTargets, SourceRestrictions};
use super::{Plumber, ReconcileScope};
use crate::PlumbingError;
use crate::ports::table::OwnServer;
use crate::tables::external_ports::ExternalPort;
use crate::tables::host_policy::{PublishedPortCallers, RelayedPort};

impl Plumber {
    /// Publishes several ports together, and returns each with whether it is new. Repeating a request gives the same answer. If an
    /// engine asks for a port again with another link of the same container, the port moves to that link. `beside` has the inodes of
    /// the caller's own sockets, which are not a conflict.
    ///
    /// # Errors
    /// When a request is invalid, its port is in use, or the kernel refuses; then nothing has changed.
    pub async fn publish(
        &mut self,
        requests: &[PublishRequest],
        beside: &[u64],
    ) -> Result<Vec<(PublishedPort, bool)>, PlumbingError> {
        // The rules on a port's callers come before the port.
        if self.guards.set_callers(self.callers()) {
            self.guards.apply_host_policy(&self.guards.policy().clone())?;
        }
        let restrictions = self.restrictions();
        let targets = PublishTargets {
            leases: self.endpoints.leases(),
            names: self.endpoints.names(),
            learned: self.routing.learned(),
        };
        let ports = self.publisher.publish(requests, beside, targets, &restrictions).await?;
        if ports.iter().any(|(_, is_new)| *is_new) {
            self.reconcile(ReconcileScope::Changes).await;
        }
        // Nothing relays a port before the answer, so its rules are in time. If the kernel refuses them, the caller withdraws it.
        if ports.iter().any(|(port, _)| port.is_relayed()) && !self.guards.has_host_policy() {
            self.guards.apply_host_policy(&self.guards.policy().clone())?;
        }
        Ok(ports)
    }

    /// Removes the ports that a selector matches, and returns them.
    ///
    /// # Errors
    /// When the selector is empty, or the kernel refuses the change.
    pub async fn unpublish(&mut self, selector: &PortSelector) -> Result<Vec<PublishedPort>, PlumbingError> {
        let restrictions = self.restrictions();
        let gone = self.publisher.unpublish(selector, &restrictions)?;
        if !gone.is_empty() {
            self.reconcile(ReconcileScope::Routing).await;
        }
        Ok(gone)
    }

    /// Whether ports were removed that the disk still has.
    #[must_use]
    pub fn has_unsaved_ports(&self) -> bool {
        self.publisher.is_unsaved()
    }

    /// Lists every published port.
    #[must_use]
    pub fn published(&self) -> Vec<PublishedPort> {
        self.publisher.ports().cloned().collect()
    }

    /// Returns where a NodePort or an external address of a Service leads.
    #[must_use]
    pub fn external_port_target(
        &self,
        protocol: overlay_wire::kubernetes::ServiceProtocol,
        to: std::net::SocketAddr,
    ) -> Option<crate::tables::external_ports::ExternalPortTarget> {
        self.external.destination(protocol, to, self.routing.host_addresses())
    }

    /// Returns all external ports of services that the kernel has.
    #[must_use]
    pub fn external_ports(&self) -> Arc<crate::tables::external_ports::ExternalPorts> {
        self.external.active()
    }

    /// Returns the packet path's view of the published ports.
    #[must_use]
    pub fn published_port_table(&self) -> PublishedPortTable {
        self.publisher.openings()
    }

    /// The daemon's own servers that containers' queries are redirected to.
    #[must_use]
    pub fn servers(&self) -> &[OwnServer] {
        self.publisher.servers()
    }

    /// Redirects containers' queries for this host to the daemon's own servers.
    pub(crate) async fn set_servers(&mut self, servers: Vec<OwnServer>) {
        self.publisher.set_servers(servers);
        // DNS queries are dropped until the new rules are in place. After that, one on an old flow would be refused.
        self.publisher.forget_earlier_servers();
        self.reconcile(ReconcileScope::Routing).await;
        self.publisher.forget_earlier_servers();
    }

    pub(crate) fn device_addresses(&self) -> BTreeMap<IpAddr, String> {
        self.addresses.plugin_reservations().of_devices()
    }

    pub(super) fn callers(&self) -> PublishedPortCallers {
        let external_ports = self.routing.learned().external_ports.iter().flat_map(|ports| ports.entrances.keys());
        let public = external_ports.filter_map(|(protocol, external_port)| match external_port {
            ExternalPort::Address(at) if !self.config.is_node => Some((protocol.number(), *at)),
            _ => None,
        });
        let is_behind = |address| self.routing.learned().announced.iter().any(|prefix| prefix.contains(address));
        let behind = self.publisher.ports().filter(|port| is_behind(port.target.ip()));
        PublishedPortCallers {
            unmasked_bridges: self.foreign_bridges.dns_blocked().clone(),
            public: public.collect(),
            relayed: self.publisher.ports().filter(|port| port.is_relayed()).map(RelayedPort::of).collect(),
            to_announced_networks: behind.map(|port| (port.protocol.number(), port.target)).collect(),
        }
    }

    pub(super) fn restrictions(&self) -> SourceRestrictions {
        SourceRestrictions {
            internal: self.addresses.internal_prefixes(&self.endpoints),
            dns_blocked: self.foreign_bridges.dns_blocked().clone(),
            spokes: self.routing.learned().spokes.clone(),
            service_ports: self
                .routing
                .learned()
                .external_ports
                .as_ref()
                .map(|ports| ports.taken_ports())
                .unwrap_or_default(),
        }
    }
}
