//! The routes whose parent is a Service (GEP-1294). They put its ports into the mesh.
//!
//! A port is in the mesh for all its clients or for none. So only the Service's own namespace can declare that it speaks HTTP, by a route
//! or by `appProtocol`, and a route of another namespace can attach only to such a port.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::MESH_NAME;
use overlay_routes::gateway::SiteRules;
use overlay_routes::kubernetes::service::{AppProtocol, PortRef, TransportProtocol};
use overlay_routes::kubernetes::{InstanceSource, ObjectKey};
use overlay_routes::matching::RegexOrder;
use overlay_wire::kubernetes::{MeshPort, MeshRoutes};

use super::backends::{BackendResolver, MeshRole};
use super::pass::TranslationPass;
use super::rules::{InheritedSettings, TranslatedRoute};
use crate::gateway::kind::Kind;
use crate::gateway::object::Route;
use crate::gateway::objects::Objects;
use crate::gateway::outcome::{ConditionFault, ParentVerdict};
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::resources::reference::ObjectRef;
use crate::tables::reduce::mesh::config_map_of;

/// The most translated rules of one Service, in KiB. Quoting at most doubles them, and they must fit into one request to overlayd.
const MAX_SERVICE_KIB: usize = 256;
/// The same for the routes of one namespace, and for all. Every node keeps them in memory.
const MAX_NAMESPACE_KIB: usize = 2048;
const MAX_CLUSTER_KIB: usize = 16_384;
/// The most bytes that a port's plan takes besides its rules.
const PORT_OVERHEAD_BYTES: usize = 512;
/// The most bytes that a pool takes.
const POOL_BYTES: usize = 384;
/// The namespace that stands for all clients without routes of their own.
const ALL_CLIENTS: &str = "";

/// One reference of a route to a Service.
struct MeshAttachment<'a> {
    route: &'a Route,
    /// Its position in `parentRefs`.
    index: usize,
    service: ObjectKey,
    role: MeshRole,
}

/// The routes of one port by the namespace of their clients, the oldest first.
type PortRoutes<'a> = BTreeMap<&'a str, Vec<Arc<TranslatedRoute>>>;

#[derive(Default)]
struct MeshBuilder<'a> {
    services: BTreeMap<ObjectKey, BTreeMap<u16, PortRoutes<'a>>>,
    used_bytes: BTreeMap<BudgetScope<'a>, usize>,
}

/// A scope in which the size of routes is limited.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum BudgetScope<'a> {
    Service(ObjectKey),
    Namespace(&'a str),
    Cluster,
}

impl BudgetScope<'_> {
    fn check(&self, bytes: usize) -> Result<(), ConditionFault> {
        let (max_kib, scope) = match self {
            Self::Service(_) => (MAX_SERVICE_KIB, "a Service"),
            Self::Namespace(_) => (MAX_NAMESPACE_KIB, "a namespace"),
            Self::Cluster => (MAX_CLUSTER_KIB, "the mesh"),
        };
        if bytes > max_kib * 1024 {
            let why = format!("the routes of {scope} may take {max_kib} KiB once translated");
            return Err(ConditionFault::new(ConditionReason::TooManyRules, why));
        }
        Ok(())
    }
}

pub(super) fn translate(pass: &mut TranslationPass<'_>) {
    let own_namespace = pass.settings.namespace.as_str();
    let is_enabled = pass.objects.config_maps.get(&ObjectKey::new(own_namespace, MESH_NAME)).is_some();
    if !is_enabled {
        return;
    }
    let config_map =
        |service: &ObjectKey| ObjectKey::new(own_namespace, &config_map_of(&service.namespace, &service.name));

    let mut mesh = MeshBuilder::default();
    for attachment in attachments(pass.objects) {
        let translated = pass.route(attachment.route, &InheritedSettings::from_service(attachment.role));
        let mut verdict = ParentVerdict {
            index: attachment.index,
            unresolved: translated.unresolved.clone(),
            ..ParentVerdict::default()
        };
        match mesh.attach(pass.objects, &attachment, &translated) {
            Ok(()) => {
                verdict.config_map = Some(config_map(&attachment.service));
                verdict.invalid_rule = translated.invalid_rule.clone();
            }
            Err(fault) => verdict.refusal = Some(fault),
        }
        pass.outcome.add_parent(attachment.route.meta.id(), verdict);
    }

    for (service, ports) in mesh.services {
        let ports = ports.into_iter().map(|(number, routes)| mesh_port(&pass.backends, &service, number, routes));
        let text = serde_json::json!(MeshRoutes { ports: ports.collect() }).to_string();
        pass.outcome.mesh.insert(config_map(&service), text);
    }
}

/// Producers come first and then the oldest routes, so that another namespace's route cannot use up an owner's budget.
fn attachments(objects: &Objects) -> Vec<MeshAttachment<'_>> {
    let mut attachments = Vec::new();
    for route in objects.all_routes() {
        for (index, parent) in route.spec.parent_refs.iter().enumerate().filter(|(_, parent)| is_service(parent)) {
            let service = parent.key(route.namespace());
            let role = if service.namespace == route.namespace() { MeshRole::Producer } else { MeshRole::Consumer };
            attachments.push(MeshAttachment { route, index, service, role });
        }
    }

    attachments.sort_by_key(|attachment| (attachment.role, attachment.route.meta.age()));
    attachments
}

fn is_service(parent: &ObjectRef) -> bool {
    parent.kind_name() == Kind::Service.name() && matches!(parent.group.as_deref(), Some("" | "core"))
}

impl<'a> MeshBuilder<'a> {
    fn attach(
        &mut self,
        objects: &Objects,
        attachment: &MeshAttachment<'a>,
        translated: &Arc<TranslatedRoute>,
    ) -> Result<(), ConditionFault> {
        if attachment.route.meta.kind.is_stream_route() {
            let why = "a Service can be the parent only of HTTPRoutes and GRPCRoutes";
            return Err(ConditionFault::new(ConditionReason::UnsupportedValue, why));
        }
        let ports = self.ports(objects, attachment)?;
        if translated.rules.is_empty()
            && let Some(fault) = &translated.invalid_rule
        {
            return Err(fault.clone());
        }

        let bytes_per_port = translated.encoded_len() + PORT_OVERHEAD_BYTES + translated.pools.len() * POOL_BYTES;
        self.reserve(attachment, ports.len() * bytes_per_port)?;

        let clients = match attachment.role {
            MeshRole::Producer => ALL_CLIENTS,
            MeshRole::Consumer => attachment.route.namespace(),
        };
        let service = self.services.entry(attachment.service.clone()).or_default();
        for port in ports {
            let routes = service.entry(port).or_default().entry(clients).or_default();
            // Several references of one route may select the same port.
            if !routes.last().is_some_and(|last| Arc::ptr_eq(last, translated)) {
                routes.push(Arc::clone(translated));
            }
        }
        Ok(())
    }

    /// The ports that a route attaches to.
    fn ports(&self, objects: &Objects, attachment: &MeshAttachment<'_>) -> Result<Vec<u16>, ConditionFault> {
        let key = &attachment.service;
        let Some(service) = objects.services.get(key).filter(|service| service.spec.has_cluster_ip()) else {
            let why = format!("the Service {key} does not exist, or has no ClusterIP");
            return Err(ConditionFault::new(ConditionReason::NoMatchingParent, why));
        };

        let parent = &attachment.route.spec.parent_refs[attachment.index];
        let names_port = parent.port.is_some() || parent.section_name.is_some();
        let mut selects_any = false;
        let mut allowed = Vec::new();
        for port in service.spec.ports.iter().filter(|port| port.transport() == TransportProtocol::Tcp) {
            let Some(number) = port.port else { continue };
            let may_be_http = names_port || port.app_protocol != Some(AppProtocol::Other);
            if !may_be_http || !parent.selects(&port.name, number) {
                continue;
            }
            selects_any = true;

            let declares_http = matches!(port.app_protocol, Some(AppProtocol::Http1 | AppProtocol::Http2));
            let has_route = self.services.get(key).is_some_and(|ports| ports.contains_key(&number));
            if attachment.role == MeshRole::Producer || declares_http || has_route {
                allowed.push(number);
            }
        }

        if !selects_any {
            let lacking = if names_port { "of this name and number" } else { "that may speak HTTP" };
            return Err(ConditionFault::new(
                ConditionReason::NoMatchingParent,
                format!("the Service {key} has no TCP port {lacking}"),
            ));
        }
        if allowed.is_empty() {
            let why =
                format!("the owner of the Service {key} must first give the port a route, or the appProtocol http");
            return Err(ConditionFault::new(ConditionReason::NotAllowedByListeners, why));
        }
        Ok(allowed)
    }

    /// Counts a route against all its budgets, unless it exceeds one.
    fn reserve(&mut self, attachment: &MeshAttachment<'a>, bytes: usize) -> Result<(), ConditionFault> {
        let budgets = [
            BudgetScope::Service(attachment.service.clone()),
            BudgetScope::Namespace(attachment.route.namespace()),
            BudgetScope::Cluster,
        ];
        for budget in &budgets {
            budget.check(self.used_bytes.get(budget).unwrap_or(&0) + bytes)?;
        }

        for budget in budgets {
            *self.used_bytes.entry(budget).or_default() += bytes;
        }
        Ok(())
    }
}

/// A port as it is sent to the nodes.
fn mesh_port(
    backends: &BackendResolver<'_>,
    service: &ObjectKey,
    number: u16,
    mut by_clients: PortRoutes<'_>,
) -> MeshPort {
    if !by_clients.contains_key(ALL_CLIENTS)
        && let Ok(itself) = backends.service(service, &PortRef::Number(number), TransportProtocol::Tcp)
    {
        by_clients.insert(ALL_CLIENTS, vec![Arc::new(TranslatedRoute::straight_to(itself))]);
    }

    let mut port = MeshPort { port: number, ..MeshPort::default() };
    for (clients, routes) in by_clients {
        let site = SiteRules::new(RegexOrder::Ranked, routes.iter().map(|route| Arc::clone(&route.rules)).collect());
        port.plans.insert(clients.to_owned(), site.text().to_owned());

        for pool in routes.iter().flat_map(|route| &route.pools) {
            if let InstanceSource::Service(key, port_name) = &pool.source {
                port.pools.insert(pool.key.clone(), (key.to_string(), port_name.clone()));
            }
        }
    }
    port
}
