//! Installs the nft table for the external ports of Kubernetes Services, and moves flows when a port comes, goes or changes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_wire::kubernetes::ServiceProtocol;

use super::outcome::{ReconcileOutcome, ReconcileScope};
use crate::PlumbingConfig;
use crate::nft::NftTableSet;
use crate::ports::{KernelFlow, forget, forget_of_any_protocol};
use crate::tables::external_ports::{self, ExternalPort, ExternalPortTarget, ExternalPorts};

/// The external ports and their nft table.
#[derive(Debug)]
pub(super) struct ExternalPortReconciler {
    config: Arc<PlumbingConfig>,
    table: NftTableSet,
    /// The ports and their script. Until they are set, the table of an earlier run stays as it is.
    desired: Option<(Arc<ExternalPorts>, String)>,
    /// The bridges that the script was written for.
    outward: BTreeSet<String>,
    active: Arc<ExternalPorts>,
}

impl ExternalPortReconciler {
    pub(super) fn new(config: Arc<PlumbingConfig>) -> Self {
        let table = NftTableSet::new("install the ports of Services", vec![("inet", external_ports::table(&config))]);
        Self { config, table, desired: None, outward: BTreeSet::new(), active: Arc::default() }
    }

    /// Sets the ports for the next reconcile; `None` on a host that has none.
    pub(super) fn set(&mut self, ports: Option<&Arc<ExternalPorts>>) {
        if ports != self.desired.as_ref().map(|(ports, _)| ports) {
            self.desired =
                ports.map(|ports| (Arc::clone(ports), external_ports::script(&self.config, ports, &self.outward)));
        }
    }

    /// Sets the bridges that are not those of other engines.
    pub(super) fn set_outward(&mut self, bridges: &BTreeSet<String>) {
        if *bridges != self.outward {
            self.outward.clone_from(bridges);
            let ports = self.desired.take().map(|(ports, _)| ports);
            self.set(ports.as_ref());
        }
    }

    /// Returns the destination of an external port that is active.
    pub(super) fn destination(
        &self,
        protocol: ServiceProtocol,
        to: SocketAddr,
        host_addresses: &[IpAddr],
    ) -> Option<ExternalPortTarget> {
        self.active.destination(protocol, to, host_addresses).cloned()
    }

    pub(super) fn active(&self) -> Arc<ExternalPorts> {
        Arc::clone(&self.active)
    }

    /// Says whether the table has been installed but not listed yet.
    pub(super) fn needs_listing(&self) -> bool {
        self.table.needs_listing()
    }

    /// Lists the table if it is newly installed, for later comparison.
    pub(super) fn cache_listing(&mut self) {
        // A table that cannot be listed is installed again by the next full reconcile.
        let _ = self.table.cache_listing();
    }

    /// Installs the table, or removes it from a host that no longer has external ports.
    pub(super) fn reconcile(
        &mut self,
        scope: ReconcileScope,
        host_addresses: &[IpAddr],
        outcome: &mut ReconcileOutcome,
    ) {
        let name = external_ports::table(&self.config);
        let Some((ports, script)) = &self.desired else {
            if self.table.is_installed() {
                outcome.note(self.table.remove(), || format!("removed the nft table {name}"));
            }
            return;
        };
        let result = self.table.ensure(script, scope.verification());
        if result.is_ok() && !Arc::ptr_eq(ports, &self.active) {
            forget_stale_flows(&self.active, ports, host_addresses);
            forget_early_attempts(&self.active, ports);
            self.active = Arc::clone(ports);
        }
        outcome.note_if_changed(result, || format!("installed the ports of Services in {name}"));
    }
}

/// The kernel translates a flow as it did its first packet, and a UDP client that keeps sending would never get to the new target.
fn forget_stale_flows(before: &ExternalPorts, now: &ExternalPorts, host_addresses: &[IpAddr]) {
    let is_udp = |((protocol, _), _): &(&(ServiceProtocol, _), _)| *protocol == ServiceProtocol::Udp;
    let (had, has) = (before.entrances.iter().filter(is_udp), now.entrances.iter().filter(is_udp));
    if had.eq(has) && before.node_port_ranges == now.node_port_ranges {
        return;
    }
    // Flows that kube-proxy has translated have neither target, and stay.
    let is_stale = |flow: &KernelFlow| {
        let [old, new] =
            [before, now].map(|it| it.target(ServiceProtocol::Udp, flow.to, host_addresses).unwrap_or(flow.to));
        old != new && (flow.answers == old || flow.answers == flow.to && new != flow.to)
    };
    for ipv4 in [true, false] {
        if let Err(error) = forget(ipv4, overlay_control::api::PortProtocol::Udp, is_stale) {
            tracing::warn!(cause = %error, "UDP flows to changed Service ports remain until they expire");
        }
    }
}

/// A client that called an address before its Service existed has an untranslated entry, which its retries from the same port keep alive.
fn forget_early_attempts(before: &ExternalPorts, now: &ExternalPorts) {
    let mut added = BTreeSet::new();
    for key @ (protocol, external_port) in now.entrances.keys() {
        if let ExternalPort::Address(address) = external_port
            && *protocol != ServiceProtocol::Udp
            && !before.entrances.contains_key(key)
        {
            added.insert((protocol.number(), *address));
        }
    }

    let is_early =
        |flow: &KernelFlow| !flow.has_reply && flow.answers == flow.to && added.contains(&(flow.protocol, flow.to));
    for ipv4 in added.iter().map(|(_, address)| address.is_ipv4()).collect::<BTreeSet<bool>>() {
        if let Err(error) = forget_of_any_protocol(ipv4, is_early) {
            tracing::warn!(cause = %error, "clients that contacted a Service too early get no response until they change their source port");
        }
    }
}
