//! The ports of services that are in the mesh now, and the overlay's own among them.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::{
    FormerInstance, MeshRules, MeshService, MeshServiceInfo, PoolInstance, PoolShares, SiteText, pool_key,
};
use overlay_routes::values::RuleTarget;
use overlay_services::Catalogue;
use overlay_services::catalogue::CatalogueService;
use overlay_wire::service::{MESH_META, PortProtocol};

use crate::sites::{MeshDefinitions, ServiceOutline, pool_of};

/// Ports of services, with their instances.
#[derive(Debug, Default)]
pub(crate) struct MeshedPorts {
    /// This host's name, from which locality counts.
    pub host: String,
    /// Each port as the proxy gets it, and as `status` shows it. The planner fills in the number of instances.
    pub ports: Vec<(MeshService, MeshServiceInfo)>,
    /// The instances, by the keys that the ports name.
    pub pools: BTreeMap<String, Vec<PoolInstance>>,
    /// The shares, for the pools in which they differ from the weights.
    pub shares: BTreeMap<String, PoolShares>,
    /// The instances that have left the pools.
    pub former: Vec<FormerInstance>,
    /// The services that were put into the mesh and have no port there, each with the reason.
    pub left_out: Vec<(String, String)>,
    /// The services whose stored rules have guards that a client can get round, each with the keys and the reason.
    pub bypassed_guards: Vec<(String, String)>,
}

impl MeshedPorts {
    /// Adds the overlay's own services that a definition or their labels have put into the mesh.
    pub(crate) fn add_own(&mut self, definitions: &MeshDefinitions, catalogue: &Catalogue) {
        for (name, outline) in &definitions.services {
            self.bypassed_guards.extend(outline.bypassed_guards.clone().map(|why| (name.clone(), why)));
        }

        for (name, service) in &catalogue.services {
            let (outline, source) = match definitions.services.get(&**name) {
                Some(outline) => (Arc::clone(outline), "definition"),
                None if is_labelled(service) => match ServiceOutline::parse(name, "{}") {
                    Ok(outline) => (Arc::new(outline), "label"),
                    Err(_) => continue,
                },
                None => continue,
            };
            let tcp = service.ports.iter().filter(|it| it.protocol == PortProtocol::Tcp).map(|it| it.port);
            let ports: Vec<u16> = tcp.filter(|it| outline.ports.is_empty() || outline.ports.contains(it)).collect();
            let lacking = match outline.ports.iter().find(|it| !ports.contains(it)) {
                _ if service.vips.is_empty() => Some("it has no virtual address".to_owned()),
                Some(port) => Some(format!("it has no TCP port {port}")),
                None => ports.is_empty().then(|| "it has no TCP port".to_owned()),
            };
            self.left_out.extend(lacking.map(|why| (name.to_string(), why)));
            for port in ports.into_iter().filter(|_| !service.vips.is_empty()) {
                self.add_port((service, port), (&outline, source), catalogue);
            }
        }
    }

    fn add_port(
        &mut self,
        (service, port): (&CatalogueService, u16),
        (outline, source): (&ServiceOutline, &str),
        catalogue: &Catalogue,
    ) {
        let (name, scope) = (service.name.to_string(), format!("for port {port}"));
        let mut info = MeshServiceInfo { name: name.clone(), port, source: source.to_owned(), ..Default::default() };
        let mut pools = Vec::new();
        for target in &outline.targets {
            let pool = pool_of(catalogue, &at_port(target, port, catalogue), &self.host);
            // A service that leads only to itself is merely stopped, which `service list` shows.
            if target.service != name || target.port.is_some() {
                info.notes.extend(pool.fault);
            }
            info.to.push(target.to_string());

            let key = pool_key(target, &scope);
            self.shares.extend(pool.shares.map(|shares| (key.clone(), shares)));
            self.pools.insert(key.clone(), pool.instances);
            pools.push(key);
        }
        let rules = MeshRules::Site(SiteText { name: name.clone(), text: outline.site_text.clone(), scope });
        self.ports
            .push((MeshService { name, addresses: service.vips.clone(), port, rules, pools, is_ending: false }, info));
    }
}

/// Whether all instances declare HTTP. One alone must not decide for the others, whose ports may speak something else.
fn is_labelled(service: &CatalogueService) -> bool {
    let mut declared = service.members.iter().map(|it| it.instance.meta.get(MESH_META.0));
    !service.members.is_empty() && declared.all(|it| it.is_some_and(|it| it == MESH_META.1))
}

/// A target that names no port gets the one that the client has called, if its service has that.
fn at_port(target: &RuleTarget, called: u16, catalogue: &Catalogue) -> RuleTarget {
    let ports = catalogue.services.get(target.service.as_str()).map_or(&[][..], |it| &it.ports);
    let has_it = ports.iter().any(|it| it.port == called && it.protocol == PortProtocol::Tcp);
    RuleTarget { service: target.service.clone(), port: target.port.clone().or(has_it.then(|| called.to_string())) }
}
