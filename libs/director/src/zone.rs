//! The DNS zone: hosts from their records, containers from the plumbing here and from members' records.

use std::sync::Arc;

use overlay_routing::gossip::GossipEvent;
use overlay_services::DnsZone;
use overlay_wire::gossip::RecordKind;
use serde::{Deserialize, Serialize};

use crate::devices::KnownDevices;
use crate::services::{CatalogueManager, is_restarting};
use crate::step_context::StepContext;
use crate::{DirectorStep, host_addresses};

/// Whether an event may change the zone.
fn concerns(event: &GossipEvent) -> bool {
    match event {
        GossipEvent::RecordChanged { key } => {
            matches!(key.kind, RecordKind::NAMES | RecordKind::DOTTED_NAMES | RecordKind::HOST)
        }
        GossipEvent::MemberUp { .. }
        | GossipEvent::MemberDown { .. }
        | GossipEvent::MemberAdded { .. }
        | GossipEvent::MemberRevoked { .. }
        | GossipEvent::NetworksChanged
        | GossipEvent::RoutesChanged => true,
        _ => false,
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ZoneBuilder {
    /// The number of zones built. The empty zone before the first has the serial 1.
    count: u32,
}

impl ZoneBuilder {
    pub(crate) fn handle_event(event: &GossipEvent, context: &mut StepContext<'_>) {
        if concerns(event) {
            context.scheduler.defer(DirectorStep::Zone);
        }
    }

    pub(crate) fn build(&mut self, context: &mut StepContext<'_>, services: &CatalogueManager, devices: &KnownDevices) {
        let config = &context.host_info.config;
        let prefixes = config.overlay.pool.iter().chain(&config.node.prefixes).chain(&config.services.cidr);
        let prefixes: Vec<_> = prefixes.copied().collect();
        self.count = self.count.wrapping_add(1);
        let serial = self.count.wrapping_add(1);
        let Ok(mut zone) = DnsZone::new(&config.dns.domain, &prefixes, &context.host_info.addresses, serial) else {
            // The configuration was checked.
            return;
        };
        for (name, network) in context.gossip.networks().iter() {
            let name = Arc::from(name);
            network.blocks().for_each(|block| zone.add_block(&name, block));
        }
        context.inputs.linked.iter().for_each(|addresses| zone.add_linked(addresses));
        devices.served_here().for_each(|(_, device)| zone.add_device(&device.addresses, &device.networks));
        zone.add_host(&config.node.name, &context.host_info.addresses);
        let mut published = context.gossip.names();
        let (members, now) = (context.gossip.members(), context.now);
        let own = &context.inputs.names;
        // Unreachable containers are left out, so that another container of the name is found.
        let reachable = || members.iter().filter(|it| it.state.is_reachable()).filter_map(|it| published.get(&it.host));
        reachable().flatten().for_each(|(name, addresses)| zone.add_container(name, addresses));
        for member in &members {
            if let Some(record) = &member.host_record {
                zone.add_host(&member.name, &host_addresses(&record.prefixes));
            }
            // A client would remember that a name does not exist for longer than a restart takes.
            for (name, addresses) in
                published.get(&member.host).filter(|_| is_restarting(member, now)).into_iter().flatten()
            {
                if !own.contains_key(name) && !reachable().any(|names| names.contains_key(name)) {
                    zone.add_container(name, addresses);
                }
            }
        }
        own.iter().for_each(|(name, addresses)| zone.add_local_container(name, addresses));
        zone.add_names_of_host(&config.node.name, own.clone());
        for member in &members {
            zone.add_names_of_host(&member.name, published.remove(&member.host).unwrap_or_default());
        }
        zone.add_outsiders(&context.inputs.proxies.addresses);
        context.inputs.proxies.names.iter().for_each(|(name, addresses)| zone.add_site(name, addresses));
        for (name, site) in &context.inputs.proxies.listed_names {
            let listed = devices.served_here().filter(|(name, _)| site.visitors.iter().any(|it| it.has_device(name)));
            let listed = listed.flat_map(|(_, device)| device.addresses.iter().copied()).collect();
            zone.add_listed_site(name, listed, &site.proxies, site.entrances.as_deref());
        }
        for (name, addresses) in &context.inputs.proxies.private_names {
            zone.add_private_site(name, addresses.as_deref());
        }
        let datacenter = config.services.consul_dns.map(|_| config.services.datacenter.clone());
        zone.set_services(Arc::clone(&services.watched.catalogue), &config.node.name, datacenter);
        context.out.zone = Some(zone);
    }
}
