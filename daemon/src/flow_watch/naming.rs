//! The names of a flow's ends and of its service. Each takes one look-up, however large the cluster is.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::{EndKind, WatchedEnd};
use overlay_dataplane::service::ServiceTable;
use overlay_dataplane::{FlowTuple, PacketTables};
use overlay_forwarder::shared::ForwarderState;
use overlay_routing::address_labels::AddressLabels;
use overlay_services::DnsZone;
use overlay_wire::kubernetes::pod_of;
use overlay_wire::packet::protocol::has_ports;
use overlay_wire::policy::{domain, project};

/// The names that this host knows at one moment.
pub(super) struct FlowNamer<'a> {
    pub(super) zone: Arc<DnsZone>,
    pub(super) identities: Arc<AddressLabels>,
    pub(super) services: Arc<ServiceTable>,
    pub(super) shared: &'a ForwarderState,
}

impl FlowNamer<'_> {
    /// The kind and name of an address. A device has no kind; its name begins with `device:`.
    pub(super) fn name(&self, address: IpAddr) -> Option<(Option<EndKind>, String)> {
        if let Some(device) = self.shared.snapshot.load().tables.policy.device_name(address) {
            return Some((None, format!("device:{device}")));
        }

        let pod = self.identities.labels(address).and_then(|labels| pod_of(&labels));
        pod.map(|name| (EndKind::Pod, name))
            .or_else(|| Some((EndKind::Container, self.zone.container_at(address)?.to_owned())))
            .or_else(|| Some((EndKind::Host, self.zone.host_at(address)?.to_owned())))
            .map(|(kind, name)| (Some(kind), name))
    }

    /// The compose project of a container, with its service.
    pub(super) fn project(&self, address: IpAddr) -> Option<String> {
        let labels = self.identities.labels(address)?;
        let name = labels.get(project::KEY)?;
        let service = labels.get(&format!("{}.{name}", project::KEY));
        Some(service.map_or_else(|| name.clone(), |service| format!("{name}/{service}")))
    }

    /// The name that the source has last looked up for the destination. It has no kind either.
    pub(super) fn domain(tables: &PacketTables, tuple: &FlowTuple) -> Option<(Option<EndKind>, String)> {
        let name = tables.policy.asked_names(tuple.src, tuple.dst).into_iter().find(|name| domain::is_name(name))?;
        Some((None, format!("domain:{name}")))
    }

    /// The service that a client of this host has called, with its port. A packet that no instance got still has its address.
    pub(super) fn service(&self, tuple: &FlowTuple) -> Option<(Arc<str>, u16)> {
        if self.services.is_empty() {
            return None;
        }
        let (client, to) = (SocketAddr::new(tuple.src, tuple.src_port), SocketAddr::new(tuple.dst, tuple.dst_port));
        let vip = self.shared.translator.vip_of(tuple.protocol, client, to, Instant::now()).unwrap_or(to);
        Some((Arc::clone(&self.services.find_for(tuple.src, vip, tuple.protocol)?.service), vip.port()))
    }

    pub(super) fn end(
        &self,
        address: IpAddr,
        (protocol, port): (u8, u16),
        name: Option<(Option<EndKind>, String)>,
    ) -> WatchedEnd {
        let (kind, name) = name.unzip();
        let kind = kind.flatten();
        let network = (kind == Some(EndKind::Container)).then(|| self.zone.network_of(address).to_owned());
        WatchedEnd { address, port: has_ports(protocol).then_some(port), name, kind, network, project: None }
    }
}
