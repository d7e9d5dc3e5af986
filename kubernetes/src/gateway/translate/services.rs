//! The routes whose parent is a Service (GEP-1294). They put its ports into the mesh.
//!
//! A port is in the mesh for all its clients or for none. So only the Service's own namespace can declare that it speaks HTTP, by a route
//! or by `appProtocol`, and a route of another namespace can attach only to such a port.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::MESH_NAME;
use overlay_routes::gateway::SitePlan;
use overlay_routes::matching::RegexOrder;
use overlay_wire::kubernetes::{MeshPort, MeshRoutes};
use serde_json::{Value, json};

use super::backends::{Backends, has_cluster_ip};
use super::pass::Pass;
use super::rules::{self, Inheritance, Role, Rules};
use crate::gateway::objects::{Key, Kind, Object, list, text};
use crate::gateway::outcome::{Fault, ParentVerdict, Source};
use crate::tables::reduce::mesh::config_map_of;

/// The values of `appProtocol` that declare HTTP without TLS.
const HTTP: [&str; 5] = ["http", "http2", "grpc", "kubernetes.io/h2c", "kubernetes.io/ws"];
/// The most translated rules of one Service, in KiB. Quoting at most doubles them, and they must fit into one request to overlayd.
const MAX_SERVICE_KIB: usize = 256;
/// The same for the routes of one namespace, and for all. Every node keeps them in memory.
const MAX_NAMESPACE_KIB: usize = 2048;
const MAX_CLUSTER_KIB: usize = 16_384;
/// The most bytes that a port's plan and a pool take besides the rules.
const FRAME_BYTES: (usize, usize) = (512, 384);

/// One reference of a route to a Service.
struct Attachment<'a> {
    route: (Kind, &'a Object),
    /// Its position in `parentRefs`.
    at: usize,
    service: Key,
    role: Role,
}

/// The routes of one port by the namespace of their clients, the oldest first. An empty namespace stands for all others.
type Port<'a> = BTreeMap<&'a str, Vec<(&'a Object, Arc<Rules>)>>;

#[derive(Default)]
struct Assembly<'a> {
    services: BTreeMap<Key, BTreeMap<u16, Port<'a>>>,
    /// The bytes of rules so far, by Service, by namespace and in all.
    spent: BTreeMap<Key, usize>,
}

fn is_service(reference: &Value) -> bool {
    reference["kind"] == "Service" && matches!(reference["group"].as_str(), Some("" | "core"))
}

pub(super) fn translate(pass: &mut Pass<'_>) {
    let (objects, own) = (pass.backends.objects, pass.backends.settings.namespace.as_str());
    if objects.get(Kind::ConfigMap, &Key::new(own, MESH_NAME)).is_none() {
        return;
    }
    let (mut attachments, mut assembly) = (Vec::new(), Assembly::default());
    for (kind, route) in Kind::ROUTES.into_iter().flat_map(|kind| objects.all(kind).map(move |route| (kind, route))) {
        for (at, reference) in list(&route.spec["parentRefs"]).iter().enumerate().filter(|(_, it)| is_service(it)) {
            let service = Key::named_by(reference, &route.key.namespace);
            let role = if service.namespace == route.key.namespace { Role::Producer } else { Role::Consumer };
            attachments.push(Attachment { route: (kind, route), at, service, role });
        }
    }
    attachments.sort_by_key(|it| (it.role, it.route.1.age()));
    let config_map = |service: &Key| Key::new(own, &config_map_of(&service.namespace, &service.name));
    for attachment in attachments {
        let Attachment { route, at, .. } = attachment;
        let inherited = Inheritance { mesh: Some(attachment.role), ..Inheritance::default() };
        let rules = pass.rules(route, (&inherited, &inherited.id()));
        let refusal = assembly.attach(&pass.backends, &attachment, &rules).err();
        let verdict = ParentVerdict {
            at,
            proxies: None,
            config_map: refusal.is_none().then(|| config_map(&attachment.service)),
            references: rules.references.clone(),
            flaw: rules.flaw.clone().filter(|_| refusal.is_none()),
            refusal,
        };
        pass.outcome.add_parent((route.0, route.1.key.clone()), verdict);
    }
    for (service, ports) in assembly.services {
        let ports = ports.into_iter().map(|(number, port)| finish(&pass.backends, (&service, number), &port)).collect();
        pass.outcome.mesh.insert(config_map(&service), json!(MeshRoutes { ports }).to_string());
    }
}

impl<'a> Assembly<'a> {
    fn attach(
        &mut self,
        backends: &Backends<'_>,
        attachment: &Attachment<'a>,
        rules: &Arc<Rules>,
    ) -> Result<(), Fault> {
        let (ports, route) = (self.ports(backends, attachment)?, attachment.route.1);
        if let Some(flaw) = rules.flaw.as_ref().filter(|_| rules.entries.is_empty()) {
            return Err(flaw.clone());
        }
        self.spend(
            attachment,
            ports.len() * (rules.entries.len() + FRAME_BYTES.0 + rules.pools.len() * FRAME_BYTES.1),
        )?;
        let clients = if attachment.role == Role::Producer { "" } else { &route.key.namespace };
        for port in ports {
            let port = self.services.entry(attachment.service.clone()).or_default().entry(port).or_default();
            let routes = port.entry(clients).or_default();
            if routes.last().is_none_or(|(last, _)| last.uid != route.uid) {
                routes.push((route, Arc::clone(rules)));
            }
        }
        Ok(())
    }

    /// The ports that a route attaches to.
    fn ports(&self, backends: &Backends<'_>, attachment: &Attachment<'_>) -> Result<Vec<u16>, Fault> {
        let Attachment { route: (kind, route), at, service: key, role } = attachment;
        if *kind > Kind::GrpcRoute {
            return Err(Fault::new(
                "UnsupportedValue",
                "a Service can be the parent only of HTTPRoutes and GRPCRoutes",
            ));
        }
        let service = backends.objects.get(Kind::Service, key).filter(|it| has_cluster_ip(it));
        let missing =
            || Fault::new("NoMatchingParent", format!("the Service {key} does not exist, or has no ClusterIP"));
        let (service, reference) = (service.ok_or_else(missing)?, &route.spec["parentRefs"][*at]);
        let is_named = !reference["port"].is_null() || !reference["sectionName"].is_null();
        let declares_http = |port: &Value| HTTP.contains(&text(&port["appProtocol"]));
        let is_meant = |port: &&Value| {
            let fits = |asked: &str, own: &str| reference[asked].is_null() || reference[asked] == port[own];
            let is_tcp = port["protocol"].as_str().is_none_or(|it| it == "TCP");
            let may_be_http = is_named || declares_http(port) || port["appProtocol"].is_null();
            is_tcp && may_be_http && fits("port", "port") && fits("sectionName", "name")
        };
        let numbered = |port: &Value| Some((u16::try_from(port["port"].as_u64()?).ok()?, declares_http(port)));
        let mut ports: Vec<_> = list(&service.spec["ports"]).iter().filter(is_meant).filter_map(numbered).collect();
        if ports.is_empty() {
            let lacking = if is_named { "of this name and number" } else { "that may speak HTTP" };
            return Err(Fault::new("NoMatchingParent", format!("the Service {key} has no TCP port {lacking}")));
        }
        let has_route = |port: &u16| self.services.get(key).is_some_and(|known| known.contains_key(port));
        ports.retain(|(port, is_declared)| *role == Role::Producer || *is_declared || has_route(port));
        if ports.is_empty() {
            let why =
                format!("the owner of the Service {key} must first give the port a route, or the appProtocol http");
            return Err(Fault::new("NotAllowedByListeners", why));
        }
        Ok(ports.into_iter().map(|(port, _)| port).collect())
    }

    /// Counts a route against the limits. Producers come first and then the oldest, so a stranger's route displaces no owner's.
    fn spend(&mut self, attachment: &Attachment<'_>, bytes: usize) -> Result<(), Fault> {
        let limits = [
            (attachment.service.clone(), MAX_SERVICE_KIB, "a Service"),
            (Key::new(&attachment.route.1.key.namespace, ""), MAX_NAMESPACE_KIB, "a namespace"),
            (Key::default(), MAX_CLUSTER_KIB, "the mesh"),
        ];
        let exceeded = limits.iter().find(|(key, kib, _)| self.spent.get(key).unwrap_or(&0) + bytes > kib * 1024);
        if let Some((_, kib, whose)) = exceeded {
            return Err(Fault::new(
                "TooManyRules",
                format!("the routes of {whose} may take {kib} KiB once translated"),
            ));
        }
        limits.into_iter().for_each(|(key, ..)| *self.spent.entry(key).or_default() += bytes);
        Ok(())
    }
}

fn finish(backends: &Backends<'_>, (service, number): (&Key, u16), port: &Port<'_>) -> MeshPort {
    let own = backends.service(service, (&number.into(), "TCP")).ok().filter(|_| !port.contains_key(""));
    let others = own.map(rules::passing_on);
    let routed = port.iter().map(|(clients, routes)| (*clients, routes.iter().map(|(_, rules)| &**rules).collect()));
    let mut finished = MeshPort { port: number, ..MeshPort::default() };
    for (clients, all) in routed.chain(others.iter().map(|rules| ("", vec![rules]))) {
        let entries: Vec<&str> = all.iter().map(|rules| rules.entries.as_str()).collect();
        finished.plans.insert(clients.to_owned(), SitePlan::text(false, RegexOrder::Ranked, &entries));
        for pool in all.iter().flat_map(|rules| &rules.pools) {
            if let Source::Service(key, port_name) = &pool.source {
                finished.pools.insert(pool.key.clone(), (key.to_string(), port_name.clone()));
            }
        }
    }
    finished
}
