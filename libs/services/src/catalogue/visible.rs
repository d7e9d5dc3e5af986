//! The part of the catalogue that one client may see.

use std::sync::Arc;

use overlay_wire::service::Instance;

use super::{CatalogueService, ServiceMember};

/// The start of the keys of the overlay's own metadata, which names sites and their guards.
const OWN_META_PREFIX: &str = "overlay-";

/// Whether a key of an instance's metadata is the overlay's own.
#[must_use]
pub fn is_own_meta(key: &str) -> bool {
    key.starts_with(OWN_META_PREFIX)
}

impl CatalogueService {
    /// The service with only the visible instances, and without the overlay's own metadata; `None` if no instance is visible.
    #[must_use]
    pub fn visible_part(self: &Arc<Self>, is_visible: impl Fn(&Instance) -> bool) -> Option<Arc<Self>> {
        let visible: Vec<&ServiceMember> = self.members.iter().filter(|member| is_visible(&member.instance)).collect();
        if visible.is_empty() {
            return None;
        }
        let has_own_meta = visible.iter().flat_map(|member| member.instance.meta.keys()).any(|key| is_own_meta(key));
        if visible.len() == self.members.len() && !has_own_meta {
            return Some(Arc::clone(self));
        }

        let mut part = Self {
            name: Arc::clone(&self.name),
            definition: self.definition.clone(),
            author: self.author.clone(),
            rivals: self.rivals.clone(),
            vips: self.vips.clone(),
            ports: self.ports.clone(),
            members: visible.into_iter().cloned().collect(),
        };
        // The metadata says which ports are UDP, so it goes last.
        if part.definition.ports.is_empty() {
            let own_ports = part.ports_of_instances();
            part.ports.retain(|port| own_ports.contains(port));
        }
        for member in &mut part.members {
            member.instance.meta.retain(|key, _| !is_own_meta(key));
        }
        Some(Arc::new(part))
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::service::{Health, PortProtocol, UDP_META};

    use crate::Catalogue;
    use crate::catalogue::tests::{instance, report};

    #[test]
    fn visible_part_has_nothing_of_hidden_instances_and_none_of_our_metadata() {
        let mut shown = instance("log", "10.42.1.4", 514, Health::Passing);
        shown.meta = [UDP_META, ("version", "2")].map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let hidden = instance("log", "10.42.1.5", 6514, Health::Passing);
        let catalogue = Catalogue::new(&[report("h1", vec![shown, hidden])], &[], &Catalogue::default());
        let service = &catalogue.services["log"];

        let part = service.visible_part(|instance| instance.port == 514).unwrap();
        let ports: Vec<_> = part.ports.iter().map(|port| (port.port, port.protocol)).collect();
        let keys: Vec<_> = part.members.iter().flat_map(|member| member.instance.meta.keys()).collect();
        assert_eq!(ports, [(514, PortProtocol::Udp)]);
        assert_eq!(keys, ["version"]);
        assert_eq!(part.members.len(), 1);
        assert_eq!(service.visible_part(|_| false), None);
    }
}
