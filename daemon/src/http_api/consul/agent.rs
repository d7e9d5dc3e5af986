//! `/v1/agent`: what is registered on this host, and its health.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use overlay_control::ApiError;
use overlay_control::api::CheckInfo;
use overlay_routing::gossip::DownReason;
use overlay_services::catalogue::HostPresence;
use overlay_services::consul::{self, ConsulCheck, ConsulView, HOST_CHECK, check_of, host_check, service_of};
use overlay_services::{Catalogue, WatchScope};
use overlay_wire::service::{CheckProbe, Health, Instance};
use serde_json::{Value, json};

use super::super::HttpState;
use super::super::consul_query::{ConsulQuery, QueryParams};
use super::super::container_access::RequestClient;
use super::super::refusal::{HttpError, json as answer};
use crate::changes::director_handle::DirectorRequest;
use crate::discovery::services::{RegistryError, UnnamedChecks};

type ConsulResult = Result<Response, HttpError>;

/// The release of Consul whose API is spoken. Clients compare it: Nomad places no service where it is below 1.8.0.
const API_VERSION: &str = "1.19.0";

pub(super) async fn own(State(http): State<Arc<HttpState>>, query: ConsulQuery) -> ConsulResult {
    let parts = &http.parts;
    let config = parts.settings.config.load_full();
    let (name, id, dns) = (&config.node.name, parts.host_info.id.to_string(), config.services.consul_dns);
    let render = |reader: &ConsulView<'_>| {
        let address = parts.host_info.addresses.first().map(IpAddr::to_string).unwrap_or_default();
        let body = json!({
            "Config": {
                "Datacenter": reader.datacenter,
                "PrimaryDatacenter": reader.datacenter,
                "NodeName": name,
                "NodeID": id,
                "Server": true,
                "Revision": concat!("overlayd-", env!("CARGO_PKG_VERSION")),
                "Version": API_VERSION,
            },
            // Nomad looks here for a mesh. Consul writes -1 for a port that is off.
            "DebugConfig": {
                "ConnectEnabled": false,
                "GRPCPort": -1,
                "GRPCTLSPort": -1,
                "DNSPort": dns.map_or(-1, |at| i32::from(at.port())),
                "DNSAddrs": dns.iter().map(|at| format!("udp://{at}")).collect::<Vec<_>>(),
            },
            "Member": member(name, &address, &id, reader.datacenter, 1),
            "Meta": reader.catalogue.nodes.get(name.as_str()).map(|node| consul::meta(node)).unwrap_or_default(),
        });
        answer(StatusCode::OK, &body)
    };
    http.read_own(&query, WatchScope::Nodes, render).await
}

fn member(name: &str, address: &str, id: &str, datacenter: &str, status: u8) -> Value {
    json!({
        "Name": name,
        "Addr": address,
        "Port": 8301,
        "Tags": { "dc": datacenter, "id": id, "role": "consul", "build": format!("{API_VERSION}:overlayd"), "segment": "" },
        "Status": status,
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    })
}

pub(super) async fn members(State(http): State<Arc<HttpState>>, query: ConsulQuery) -> ConsulResult {
    let view = http.parts.gossip_view.view.load_full();
    let has_left = |name: &str| {
        let member = view.members.iter().find(|member| member.name == name);
        member.is_some_and(|member| member.down_reason == Some(DownReason::Left))
    };
    let render = |reader: &ConsulView<'_>| {
        let one = |node: &Arc<overlay_services::catalogue::CatalogueNode>| {
            let status = match node.presence {
                HostPresence::Gone if has_left(&node.name) => 3,
                HostPresence::Gone => 4,
                HostPresence::Here | HostPresence::Doubted => 1,
            };
            let address = node.addresses.first().map(IpAddr::to_string).unwrap_or_default();
            member(&node.name, &address, &node.id, reader.datacenter, status)
        };
        answer(StatusCode::OK, &reader.catalogue.nodes.values().map(one).collect::<Vec<_>>())
    };
    http.read_own(&query, WatchScope::Nodes, render).await
}

/// The port of an instance, as the rest of the cluster sees it.
fn port(catalogue: &Catalogue, instance: &Instance) -> u16 {
    let defined = || catalogue.services.get(instance.service.as_str())?.ports.first().map(|port| port.target());
    Some(instance.port).filter(|port| *port != 0).or_else(defined).unwrap_or(0)
}

pub(super) async fn services(State(http): State<Arc<HttpState>>, query: ConsulQuery) -> ConsulResult {
    let render = |reader: &ConsulView<'_>| {
        let own = http.local_instances_for(&query.client);
        let one = |instance| service_of(instance, port(reader.catalogue, instance), reader.datacenter, reader.index);
        let all: BTreeMap<&String, consul::ConsulService<'_>> = own.iter().map(|(id, it)| (id, one(it))).collect();
        answer(StatusCode::OK, &all)
    };
    http.read_own(&query, WatchScope::All, render).await
}

pub(super) async fn service(
    State(http): State<Arc<HttpState>>,
    Path(id): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    let render = |reader: &ConsulView<'_>| match http.local_instances_for(&query.client).get(&id) {
        Some(own) => {
            let port = port(reader.catalogue, own);
            answer(StatusCode::OK, &service_of(own, port, reader.datacenter, reader.index))
        }
        None => unknown_service(&id).into_response(),
    };
    http.read_own(&query, WatchScope::All, render).await
}

/// Details of local checks that gossip does not carry, limited to those that the caller may see.
struct LocalChecks {
    checks: BTreeMap<String, CheckInfo>,
    /// Reasons for maintenance, by the id of its check.
    reasons: BTreeMap<String, String>,
}

impl LocalChecks {
    fn new(http: &HttpState, by: &RequestClient) -> Self {
        let registry = &http.parts.service_state.registry;
        let checks = registry.checks_for(by.actor()).into_iter().map(|check| (check.id.clone(), check)).collect();
        Self { checks, reasons: registry.reasons_for(by.actor()) }
    }

    fn add_to<'a>(&self, check: ConsulCheck<'a>) -> ConsulCheck<'a> {
        let Some(info) = self.checks.get(check.id()) else {
            let reason = self.reasons.get(check.id()).cloned().unwrap_or_default();
            return check.with("maintenance", String::new(), reason);
        };
        let kind = match info.spec.probe {
            CheckProbe::Tcp(_) => "tcp",
            CheckProbe::Http(_) => "http",
            CheckProbe::Ttl(_) => "ttl",
        };
        check.with(kind, info.output.clone(), info.spec.notes.clone())
    }

    fn checks_of<'a>(&self, node: &'a str, instance: &'a Instance, index: u64) -> Vec<ConsulCheck<'a>> {
        instance.checks.iter().map(|check| self.add_to(check_of(node, instance, check, index))).collect()
    }
}

pub(super) async fn checks(State(http): State<Arc<HttpState>>, by: RequestClient, query: ConsulQuery) -> ConsulResult {
    let node = http.parts.settings.config.load().node.name.clone();
    let render = |reader: &ConsulView<'_>| {
        let registry = &http.parts.service_state.registry;
        let (own, of_host, known) =
            (http.local_instances_for(&by), registry.host_checks(), LocalChecks::new(&http, &by));
        // The host has its checks even without an instance.
        let of_host = of_host.iter().map(|check| {
            let id = check.id.strip_prefix(HOST_CHECK).unwrap_or(&check.id).to_owned();
            known.add_to(host_check(&node, id, &check.name, check.health, reader.index))
        });
        let all = own.values().flat_map(|instance| known.checks_of(&node, instance, reader.index)).chain(of_host);
        answer(StatusCode::OK, &all.map(|check| (check.id().to_owned(), check)).collect::<BTreeMap<_, _>>())
    };
    http.read_own(&query, WatchScope::All, render).await
}

pub(super) async fn health_by_name(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(name): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    health_of(&http, &by, &query, |instance| instance.service == name, true).await
}

pub(super) async fn health_by_id(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    health_of(&http, &by, &query, |instance| instance.id == id, false).await
}

/// The health of local instances. The status code reflects the worst one.
async fn health_of(
    http: &HttpState,
    by: &RequestClient,
    query: &ConsulQuery,
    is_asked: impl Fn(&Instance) -> bool,
    as_list: bool,
) -> ConsulResult {
    let node = http.parts.settings.config.load().node.name.clone();
    let render = |reader: &ConsulView<'_>| {
        let (own, known) = (http.local_instances_for(by), LocalChecks::new(http, by));
        let asked: Vec<&Instance> = own.values().filter(|instance| is_asked(instance)).collect();
        let worst = asked.iter().map(|instance| instance.health).max();
        let status = match worst {
            None => StatusCode::NOT_FOUND,
            Some(Health::Passing) => StatusCode::OK,
            Some(Health::Warning) => StatusCode::TOO_MANY_REQUESTS,
            Some(Health::Critical) => StatusCode::SERVICE_UNAVAILABLE,
        };
        if query.pairs.get("format") == Some("text") {
            let word = worst.map_or("critical", Health::name);
            return (status, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], word).into_response();
        }
        let one = |instance: &&Instance| {
            let port = port(reader.catalogue, instance);
            json!({
                "AggregatedStatus": instance.health.name(),
                "Service": service_of(instance, port, reader.datacenter, reader.index),
                "Checks": known.checks_of(&node, instance, reader.index),
            })
        };
        let mut all: Vec<Value> = asked.iter().map(one).collect();
        if as_list { answer(status, &all) } else { answer(status, &all.pop()) }
    };
    http.read_own(query, WatchScope::All, render).await
}

pub(super) async fn register(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    pairs: QueryParams,
    body: Bytes,
) -> ConsulResult {
    let registration = http.read_body(&by, move |by| consul::service(&body, by)).await?;
    let replaces = pairs.is_set("replace-existing-checks");
    let unnamed = if replaces { UnnamedChecks::Go } else { UnnamedChecks::Stay };
    http.register_client(&by, registration, unnamed).await?;
    Ok(StatusCode::OK.into_response())
}

fn unknown_service(id: &str) -> HttpError {
    let id: String = id.chars().take(128).flat_map(char::escape_debug).collect();
    let message = format!("Unknown service ID \"{id}\". Ensure that the service ID is passed, not the service name.");
    HttpError::new(StatusCode::NOT_FOUND, message)
}

impl HttpState {
    /// Removes an instance of this host.
    pub(in super::super) async fn deregister(&self, by: &RequestClient, id: &str) -> Result<(), HttpError> {
        let (by, own) = (by.actor(), id.to_owned());
        match self.parts.service_requests.in_registry(move |registry| Ok(registry.deregister(by, &own))).await? {
            Err(RegistryError::Unknown { .. }) => return Err(unknown_service(id)),
            outcome => outcome.map_err(ApiError::from)?,
        }
        Ok(self.parts.director.call(DirectorRequest::Services).await?)
    }

    /// Starts or ends maintenance of an instance, or of the whole host.
    pub(in super::super) async fn maintain(
        &self,
        by: &RequestClient,
        id: Option<&str>,
        reason: Option<String>,
    ) -> Result<(), HttpError> {
        let (by, own) = (by.actor(), id.map(str::to_owned));
        match self
            .parts
            .service_requests
            .in_registry(move |registry| Ok(registry.set_maintenance(by, own.as_deref(), reason)))
            .await?
        {
            Err(RegistryError::Unknown { name, .. }) => return Err(unknown_service(&name)),
            outcome => outcome.map_err(ApiError::from)?,
        }
        Ok(self.parts.director.call(DirectorRequest::Services).await?)
    }
}

pub(super) async fn deregister(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
) -> ConsulResult {
    http.deregister(&by, &id).await?;
    Ok(StatusCode::OK.into_response())
}

/// The reason for maintenance; `None` ends it.
fn reason(pairs: &QueryParams) -> Result<Option<String>, HttpError> {
    match pairs.get("enable").map(str::to_ascii_lowercase).as_deref() {
        Some("true" | "1" | "t") => {
            let reason = pairs.get("reason").filter(|reason| !reason.is_empty());
            Ok(Some(reason.unwrap_or("no reason was given").chars().take(256).collect()))
        }
        Some("false" | "0" | "f") => Ok(None),
        Some(_) => Err(HttpError::field("enable", "Invalid value for enable: it is true or false")),
        None => Err(HttpError::field("enable", "Missing value for enable")),
    }
}

pub(super) async fn service_maintenance(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
    pairs: QueryParams,
) -> ConsulResult {
    http.maintain(&by, Some(&id), reason(&pairs)?).await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn node_maintenance(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    pairs: QueryParams,
) -> ConsulResult {
    http.maintain(&by, None, reason(&pairs)?).await?;
    Ok(StatusCode::OK.into_response())
}
