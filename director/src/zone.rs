//! What is known by name: hosts from their records, containers from the plumbing here and from members' records.

use std::sync::Arc;
use std::time::Instant;

use overlay_plumbing::resident::linked;
use overlay_routing::gossip::GossipEvent;
use overlay_services::Zone;
use overlay_wire::gossip::RecordKind;

use super::Director;
use super::services::is_restarting;
use crate::state::host_facts::host_addresses;

/// Whether an event may change what is known by name.
pub(super) fn concerns(event: &GossipEvent) -> bool {
    match event {
        GossipEvent::RecordChanged { key } => matches!(key.kind, RecordKind::NAMES | RecordKind::HOST),
        GossipEvent::MemberUp { .. }
        | GossipEvent::MemberDown { .. }
        | GossipEvent::MemberAdded { .. }
        | GossipEvent::MemberRevoked { .. }
        | GossipEvent::NetworksChanged
        | GossipEvent::RoutesChanged => true,
        _ => false,
    }
}

impl Director {
    /// Publishes the names of this host's containers.
    pub(super) fn publish_names(&mut self) {
        let names = self.parts.plumbing.names().borrow().clone();
        self.gossip.publish_names(names, Instant::now());
        self.stale.outdated.zone = true;
    }

    /// Builds the zone that the server of names answers from.
    pub(super) fn rebuild_zone(&mut self) {
        let config = self.parts.settings.config.load();
        let prefixes = config.overlay.pool.iter().chain(&config.node.prefixes).chain(&config.services.cidr);
        let prefixes: Vec<_> = prefixes.copied().collect();
        let serial = self.parts.name_state.zone.load().serial().wrapping_add(1);
        let Ok(mut zone) = Zone::new(&config.dns.domain, &prefixes, &self.parts.host_facts.addresses, serial) else {
            // The configuration was checked.
            return;
        };
        for (name, network) in self.gossip.networks().iter() {
            let name = Arc::from(name);
            network.blocks().for_each(|block| zone.add_block(&name, block));
        }
        linked(&self.parts.plumbing.residents().borrow()).for_each(|addresses| zone.add_linked(&addresses));
        zone.add_host(&config.node.name, &self.parts.host_facts.addresses);
        let published = self.gossip.names();
        let (members, now) = (self.gossip.members(), Instant::now());
        let own = self.parts.plumbing.names();
        // What cannot be reached is not named, so that another container of the name is found.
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
                if !own.borrow().contains_key(name) && !reachable().any(|names| names.contains_key(name)) {
                    zone.add_container(name, addresses);
                }
            }
        }
        own.borrow().iter().for_each(|(name, addresses)| zone.add_container(name, addresses));
        let datacenter = config.services.consul_dns.map(|_| config.services.datacenter.clone());
        zone.set_services(
            Arc::clone(&self.parts.service_state.catalogue.load().catalogue),
            &config.node.name,
            datacenter,
        );
        self.parts.name_state.zone.store(Arc::new(zone));
    }
}
