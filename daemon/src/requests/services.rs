//! Handles `overlay_control::api::ServiceRequest`.

pub(super) mod definitions;
pub(super) mod edge;
pub(super) mod mesh;
pub(super) mod sites;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::api::{
    BalancerCandidate, BalancerChoice, DefinitionAuthor, EndpointServices, EngineKind, InstanceInfo, Response,
    ServiceInfo, ServiceRequest, ServiceResponse,
};
use overlay_control::{ApiError, Code};
use overlay_dataplane::service::{Frontend, ServiceTable};
use overlay_definitions::stored::{StoredText as _, edge_key};
use overlay_plumbing::PlumbingHandle;
use overlay_services::catalogue::{CatalogueService, HostPresence, ServiceAuthor, ServiceMember};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose};
use overlay_wire::service::Registration;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::discovery::services::{
    OwningEndpoint, RegistrationSource, RegistryActor, RegistryError, ServiceRegistry, ServiceState, UnnamedChecks,
};
use crate::health::events::EventLog;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::requests::services::definitions::ServiceDefinitions;
use crate::requests::services::edge::EdgeRequests;
use crate::requests::{done, not_found};
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;
use crate::storage::UNSAVED_NOTE;

/// The most instances, and the most reported refusals, per container.
const MAX_ATTACHED: usize = 16;
/// The most characters of a reason that a caller gives.
const MAX_REASON: usize = 300;

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        let (code, next) = match &error {
            RegistryError::State(error) => return error.to_api(),
            RegistryError::Spec(_) => (Code::Invalid, "correct the value and try again"),
            RegistryError::Unknown { .. } => (Code::NotFound, "list them with `overlayctl instance list`"),
            RegistryError::OfFile { .. } => (Code::ReadOnly, "change the file and run `overlayctl config reload`"),
            RegistryError::Full => (Code::Busy, "remove unused instances"),
            RegistryError::NotOwn(_) => (Code::Permission, "use ids that no other instance on this host has"),
            RegistryError::ShareUsed => (Code::Permission, "remove one first"),
            RegistryError::NotTtl(_) => (Code::Invalid, "register the check with a TTL to set its status"),
        };
        Self::new(code, "nothing was changed", error.to_string(), next)
    }
}

#[derive(Debug)]
pub(crate) struct ServiceRequests {
    pub(super) edge_requests: Arc<EdgeRequests>,
    pub(super) director: Arc<DirectorHandle>,
    pub(super) events: EventLog,
    pub(super) packet_path: Arc<PacketPath>,
    pub(super) plumbing: PlumbingHandle,
    pub(super) service_definitions: Arc<ServiceDefinitions>,
    pub(super) service_state: Arc<ServiceState>,
    pub(super) settings: Arc<DaemonSettings>,
}

impl ServiceRequests {
    pub(super) async fn service(&self, request: ServiceRequest) -> Result<Response, ApiError> {
        let services = |list| Ok(Response::Service(Box::new(ServiceResponse::Services(list))));
        let may_close = matches!(
            request,
            ServiceRequest::Deregister { .. } | ServiceRequest::Drain { .. } | ServiceRequest::Maintenance { .. }
        );
        match request {
            ServiceRequest::List => {
                let watched = self.service_state.catalogue.load();
                return services(self.service_infos(watched.catalogue.services.values()));
            }
            ServiceRequest::Show { name } => {
                let watched = self.service_state.catalogue.load();
                let service = watched.catalogue.services.get(name.as_str());
                let service = service.ok_or_else(|| not_found("service", &name, "overlayctl service list"))?;
                return services(self.service_infos([service]));
            }
            ServiceRequest::Checks => {
                return Ok(Response::Service(Box::new(ServiceResponse::Checks(self.service_state.registry.checks()))));
            }
            ServiceRequest::Explain { name, client } => {
                return Ok(Response::Service(Box::new(ServiceResponse::Choice(self.explain(&name, client)?))));
            }
            ServiceRequest::Define { name, definition } => {
                return self.service_definitions.define(&name, &definition).await;
            }
            ServiceRequest::Remove { name } => return self.service_definitions.remove(&name).await,
            ServiceRequest::Register(registration) => {
                self.may_register(&registration)?;
                let whole = move |registry: &ServiceRegistry| {
                    registry.register(*registration, RegistrationSource::Cli, UnnamedChecks::Go)
                };
                self.in_registry(whole).await?;
            }
            ServiceRequest::Attach(services) => return self.attach_services(*services).await,
            ServiceRequest::DrainEndpoint { endpoint } => {
                if !self.in_registry(move |registry| registry.drain_endpoint(&endpoint)).await? {
                    return Ok(done(false, Vec::new()));
                }
            }
            ServiceRequest::EndpointFitness { endpoint, fault } => {
                let fault = fault.map(|fault| fault.chars().take(MAX_REASON).collect::<String>());
                if !self.in_registry(move |registry| registry.set_fitness(&endpoint, fault.as_deref())).await? {
                    return Ok(done(false, Vec::new()));
                }
            }
            ServiceRequest::Deregister { id } => {
                self.in_registry(move |registry| registry.deregister(RegistryActor::Host, &id)).await?
            }
            ServiceRequest::Weight { id, weight } => {
                self.in_registry(move |registry| registry.set_weight(&id, weight)).await?;
            }
            ServiceRequest::Drain { id, draining } => {
                self.in_registry(move |registry| registry.set_draining(&id, draining)).await?;
            }
            ServiceRequest::Maintenance { id, reason } => {
                self.in_registry(move |registry| registry.set_maintenance(RegistryActor::Host, id.as_deref(), reason))
                    .await?;
            }
            ServiceRequest::TellCheck { id, health, note } => {
                self.service_state.registry.report_check(RegistryActor::Host, &id, health, note)?;
            }
        }
        self.director.call(DirectorRequest::Services).await?;
        let is_unsaved = may_close && !self.in_registry(|registry| Ok(registry.flush())).await?;
        Ok(done(true, is_unsaved.then(|| UNSAVED_NOTE.to_owned()).into_iter().collect()))
    }

    /// Changes this host's registry. The change waits for the disk, without blocking gossip.
    pub(crate) async fn in_registry<T: Send + 'static>(
        &self,
        change: impl FnOnce(&ServiceRegistry) -> Result<T, RegistryError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let registry = Arc::clone(&self.service_state.registry);
        let changed = tokio::task::spawn_blocking(move || change(&registry)).await;
        Ok(changed.map_err(|_| ended("registry of services"))??)
    }

    /// Registers the instances that run in a container. A refused one becomes an event, and affects neither the others nor
    /// the container.
    async fn attach_services(&self, services: EndpointServices) -> Result<Response, ApiError> {
        let EndpointServices { endpoint, engine, instances, mut refused } = services;
        let lease = self.plumbing.local_attachments().borrow().get(&endpoint).map(|container| container.lease);
        let lease = lease.ok_or_else(|| not_found("endpoint", &endpoint, "overlayctl endpoint list"))?;
        let mut allowed = Vec::new();
        for instance in instances {
            match self.may_register(&instance) {
                _ if allowed.len() >= MAX_ATTACHED => refused.push(format!("more than {MAX_ATTACHED} services")),
                Ok(()) => allowed.push(instance),
                Err(error) => refused.push(error.why),
            }
        }
        let origin = match engine {
            EngineKind::Docker => RegistrationSource::Docker,
            EngineKind::Cni => RegistrationSource::Cni,
        };
        let attachment = OwningEndpoint { endpoint, lease };
        let attached = attachment.clone();
        refused.extend(self.in_registry(move |registry| registry.attach(&attached, allowed, origin)).await?);
        refused.truncate(MAX_ATTACHED);
        for why in &mut refused {
            *why = why.chars().take(MAX_REASON).collect();
            self.events.warn("service-refused", Some(&attachment.endpoint), why.as_str());
        }
        // The endpoint may have been removed meanwhile, and no later request would clean up.
        let attachments = self.plumbing.local_attachments().borrow().clone();
        self.service_state.registry.retain_attached(&attachments);
        self.director.call(DirectorRequest::Services).await?;
        Ok(done(true, refused))
    }

    /// Checks that this host may register an instance.
    pub(crate) fn may_register(&self, registration: &Registration) -> Result<(), ApiError> {
        let refuse =
            |why: String, next: &str| Err(ApiError::new(Code::Invalid, "the instance was not registered", why, next));
        let prefixes = &self.settings.config.load().node.prefixes;
        if !registration.external && !prefixes.iter().any(|prefix| prefix.contains(registration.address)) {
            let why = format!("address: {} is outside this host's prefixes", registration.address);
            return refuse(why, "register it on its own host, or as external");
        }
        let mut characters = registration.meta.values().flat_map(|value| value.chars());
        if let Some(bad) = characters.find(|character| overlay_services::eureka::is_forbidden(*character)) {
            return refuse(format!("meta: a value holds U+{:04X}, which XML forbids", u32::from(bad)), "leave it out");
        }
        let granted = self.service_state.grant.load();
        let granted = granted.as_deref().map(String::as_str);
        if let Some(name) = overlay_routing::gossip::ungranted_name(granted, &registration.service, &registration.meta)
        {
            let field =
                if name == registration.service { "service".to_owned() } else { format!("virtual host name {name:?}") };
            let why = format!("{field}: this host's certificate grants it only {}", granted.unwrap_or_default());
            return refuse(
                why,
                "register it on a host that may, or invite this one again with a different `services` label",
            );
        }
        Ok(())
    }

    fn service_infos<'a>(&self, services: impl IntoIterator<Item = &'a Arc<CatalogueService>>) -> Vec<ServiceInfo> {
        let table = self.packet_path.shared.services.load();
        let mut frontends: HashMap<&str, Vec<&Frontend>> = HashMap::new();
        for frontend in table.all_frontends() {
            frontends.entry(&frontend.service).or_default().push(frontend);
        }

        let info = |service: &Arc<CatalogueService>| {
            self.service_info(service, frontends.get(&*service.name).map_or(&[], Vec::as_slice))
        };
        services.into_iter().map(info).collect()
    }

    fn service_info(&self, service: &CatalogueService, frontends: &[&Frontend]) -> ServiceInfo {
        let now_ms = self.packet_path.shared.translator.now_ms(std::time::Instant::now());
        // All ports of a service share its cumulative counters.
        let counts = frontends.first().map(|frontend| Arc::clone(&frontend.state.counts)).unwrap_or_default();
        let instance = |member: &ServiceMember| {
            let id = format!("{}/{}", member.node, member.instance.id);
            let found = frontends.iter().flat_map(|frontend| frontend.backends()).find(|backend| *backend.id == *id);
            let state = found.map(|backend| &backend.state);
            InstanceInfo {
                host: member.node.to_string(),
                instance: member.instance.clone(),
                reachable: member.presence == HostPresence::Here,
                picked: state.map_or(0, |state| state.picked.load(Relaxed)),
                active: state.map_or(0, |state| state.active.load(Relaxed).into()),
                ejected: state.is_some_and(|state| state.is_ejected(now_ms)),
            }
        };
        let to_author =
            |author: &ServiceAuthor| DefinitionAuthor { host: author.node.to_string(), at_ms: author.at_ms };
        let key = edge_key(EdgePurpose::Public, &service.name);
        let public = match EdgeDefinition::in_force(&self.edge_requests.writer.current(), &key, unix_ms()) {
            Some(EdgeDefinition::Public(public)) => Some(public),
            _ => None,
        };
        ServiceInfo {
            public,
            name: service.name.to_string(),
            vips: service.vips.clone(),
            ports: service.ports.clone(),
            definition: service.definition.clone(),
            defined_by: service.author.as_ref().map(to_author),
            conflicts: service.rivals.iter().map(to_author).collect(),
            instances: service.members.iter().map(instance).collect(),
            opened: counts.opened.load(Relaxed),
            active: frontends.iter().map(|frontend| u64::from(frontend.state.active.load(Relaxed))).sum(),
            retried: counts.retried.load(Relaxed),
            limited: counts.limited.load(Relaxed),
            refused: counts.empty.load(Relaxed),
        }
    }

    /// The instance of a service that a client would get.
    pub(crate) fn explain(&self, name: &str, client: IpAddr) -> Result<Vec<BalancerChoice>, ApiError> {
        let shared = &self.packet_path.shared;
        let watched = self.service_state.catalogue.load();
        let service = watched.catalogue.services.get(name);
        let service = service.ok_or_else(|| not_found("service", name, "overlayctl service list"))?;
        let (table, now_ms) = (shared.services.load(), shared.translator.now_ms(std::time::Instant::now()));
        let choice = |frontend: &Arc<Frontend>| {
            let all: u64 = frontend.backends().iter().map(|backend| u64::from(backend.weight)).sum();
            let candidate = |backend: &overlay_dataplane::service::Backend| {
                let note = match () {
                    () if backend.draining && backend.drained_at > 0 => "draining",
                    () if backend.weight == 0 => "gets no new connections",
                    () if backend.state.is_ejected(now_ms) => "connections to it failed; it is temporarily ejected",
                    () => "",
                };
                let share = (u64::from(backend.weight) * 1000).checked_div(all).unwrap_or(0) as u32;
                BalancerCandidate { id: backend.id.to_string(), address: backend.address, share, note: note.to_owned() }
            };
            BalancerChoice {
                vip: frontend.vip,
                algorithm: frontend.algorithm.to_string(),
                chosen: shared.translator.foresee(frontend, client, now_ms),
                candidates: frontend.backends().iter().map(candidate).collect(),
            }
        };
        Ok(frontends(&table, service).iter().filter(|it| it.vip.is_ipv4() == client.is_ipv4()).map(choice).collect())
    }
}

/// The frontends of a service, by address.
fn frontends(table: &ServiceTable, service: &CatalogueService) -> Vec<Arc<Frontend>> {
    let is_its = |it: &&Arc<Frontend>| it.service == service.name && table.is_virtual(it.vip.ip());
    let mut found: Vec<Arc<Frontend>> = table.frontends().filter(is_its).cloned().collect();
    found.sort_by_key(|frontend| (frontend.vip, frontend.protocol));
    found
}
