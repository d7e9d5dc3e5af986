//! The native API for services, hosts, flows and events: `/v1/overlay`. The bodies are those of `overlayctl --json`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use overlay_control::api::{
    Event, FlowSelector, InstanceInfo, MeshRequest, Request, Response as ControlResponse, ServiceInfo, ServiceRequest,
    ServiceResponse, WAIT_BOUNDS_MS,
};
use overlay_services::Catalogue;
use overlay_services::catalogue::HostPresence;
use overlay_wire::service::{Registration, ServiceDefinition};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::broadcast::error::RecvError;

use super::consul_query::QueryParams;
use super::container_access::RequestClient;
use super::refusal::{HttpError, NativeError, json as answer};
use super::{HttpState, WaitSlot};
use crate::control_socket::{PeerCredentials, RequestHandler as _};
use crate::discovery::services::UnnamedChecks;

/// Placeholder credentials for requests that come over HTTP.
const CALLER: PeerCredentials = PeerCredentials { uid: u32::MAX, gid: u32::MAX, pid: None };
/// The default limit of a flow listing.
const DEFAULT_FLOW_LIMIT: u32 = 500;
/// Keep-alive interval of an event stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

pub(super) type NativeResult = Result<Response, NativeError>;

pub(super) fn routes() -> Router<Arc<HttpState>> {
    Router::new()
        .route("/v1/overlay/status", get(status))
        .route("/v1/overlay/nodes", get(nodes))
        .route("/v1/overlay/flows", get(flows))
        .route("/v1/overlay/mesh", get(mesh))
        .route("/v1/overlay/events", get(events))
        .route("/v1/overlay/lb/{service}", get(explain))
        .route("/v1/overlay/checks", get(checks))
        .route("/v1/overlay/services", get(services))
        .route("/v1/overlay/services/{name}", get(service).put(define).delete(remove))
        .route("/v1/overlay/services/{name}/instances", get(instances_of))
        .route("/v1/overlay/instances", get(instances).put(register))
        .route("/v1/overlay/instances/{id}", get(instance).delete(deregister))
        .route("/v1/overlay/instances/{id}/drain", put(drain))
        .route("/v1/overlay/instances/{id}/weight", put(set_weight))
}

impl HttpState {
    /// Makes a control request, as the command line does.
    pub(super) async fn ask(&self, request: Request) -> Result<ControlResponse, HttpError> {
        Ok(self.parts.api.handle(CALLER, request).await?)
    }

    async fn ask_services(&self, request: ServiceRequest) -> Result<ControlResponse, HttpError> {
        self.ask(Request::Service(request)).await
    }

    /// The services that a client may see: all, or the one with a name.
    async fn services(&self, by: &RequestClient, name: Option<String>) -> Result<Vec<ServiceInfo>, HttpError> {
        let visible = by.container().map(|_| self.catalogue_for(by));
        // A hidden service must look like one that does not exist.
        if let Some((visible, name)) = visible.as_ref().zip(name.as_deref())
            && !visible.catalogue.services.contains_key(name)
        {
            let message = "there is no such service, or this container may not call it; see /v1/overlay/services";
            return Err(HttpError::new(StatusCode::NOT_FOUND, message));
        }

        let request = name.map_or(ServiceRequest::List, |name| ServiceRequest::Show { name });
        let ControlResponse::Service(response) = self.ask_services(request).await? else { return Err(unexpected()) };
        let ServiceResponse::Services(services) = *response else { return Err(unexpected()) };
        let Some(visible) = visible else { return Ok(services) };
        Ok(services.into_iter().filter_map(|service| visible_part(service, &visible.catalogue)).collect())
    }

    async fn change(&self, request: ServiceRequest) -> NativeResult {
        self.ask_services(request).await?;
        Ok(answer(StatusCode::OK, &json!({ "changed": true })))
    }
}

/// Narrows a service to what a container's view of the catalogue has of it.
fn visible_part(service: ServiceInfo, view: &Catalogue) -> Option<ServiceInfo> {
    let visible = view.services.get(service.name.as_str())?;
    let instances = service.instances.into_iter().filter_map(|info| {
        let mut members = visible.members.iter();
        let member = members.find(|member| *member.node == *info.host && member.instance.id == info.instance.id)?;
        Some(InstanceInfo { instance: member.instance.clone(), ..info })
    });
    Some(ServiceInfo { instances: instances.collect(), ports: visible.ports.clone(), ..service })
}

pub(super) fn unexpected() -> HttpError {
    HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, "the daemon sent an unexpected response")
}

/// Reads a body, and names the field that is wrong.
pub(super) fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    let mut reader = serde_json::Deserializer::from_slice(body);
    let value = serde_path_to_error::deserialize(&mut reader).map_err(|error| {
        let path = error.path().to_string();
        HttpError::field(if path == "." { "body" } else { &path }, error.inner().to_string())
    })?;
    reader.end().map_err(|error| HttpError::field("body", error.to_string()))?;
    Ok(value)
}

async fn status(State(http): State<Arc<HttpState>>) -> NativeResult {
    match http.ask(Request::Status).await? {
        ControlResponse::Status(status) => Ok(answer(StatusCode::OK, &status)),
        _ => Err(unexpected().into()),
    }
}

async fn nodes(State(http): State<Arc<HttpState>>) -> Response {
    let watched = http.parts.service_state.catalogue.load();
    let one = |node: &Arc<overlay_services::catalogue::CatalogueNode>| {
        let state = match node.presence {
            HostPresence::Here => "up",
            HostPresence::Doubted => "doubted",
            HostPresence::Gone => "down",
        };
        json!({
            "name": &*node.name,
            "id": &*node.id,
            "addresses": node.addresses,
            "state": state,
            "zone": node.place.zone,
            "region": node.place.region,
        })
    };
    answer(StatusCode::OK, &watched.catalogue.nodes.values().map(one).collect::<Vec<_>>())
}

/// Parses a query parameter.
pub(super) fn value<T: std::str::FromStr>(pairs: &QueryParams, name: &str) -> Result<Option<T>, HttpError> {
    let refuse = |text: &str| HttpError::field(name, format!("`{}` cannot be read", text.escape_debug()));
    pairs.get(name).map(|text| text.parse().map_err(|_| refuse(text))).transpose()
}

async fn flows(State(http): State<Arc<HttpState>>, pairs: QueryParams) -> NativeResult {
    let selector = FlowSelector {
        from: value(&pairs, "from")?,
        to: value(&pairs, "to")?,
        protocol: value(&pairs, "protocol")?,
        port: value(&pairs, "port")?,
        peer: value(&pairs, "peer")?,
    };
    let limit = value(&pairs, "limit")?.unwrap_or(DEFAULT_FLOW_LIMIT);
    match http.ask(Request::FlowList { selector, limit }).await? {
        ControlResponse::Flows { flows, more } => Ok(answer(StatusCode::OK, &json!({ "flows": flows, "more": more }))),
        _ => Err(unexpected().into()),
    }
}

async fn mesh(State(http): State<Arc<HttpState>>) -> NativeResult {
    match http.ask(Request::Mesh(MeshRequest::Figures)).await? {
        ControlResponse::MeshFigures(pairs) => {
            Ok(answer(StatusCode::OK, &json!({ "pairs": pairs, "wait_bounds_ms": WAIT_BOUNDS_MS })))
        }
        _ => Err(unexpected().into()),
    }
}

async fn explain(State(http): State<Arc<HttpState>>, Path(name): Path<String>, pairs: QueryParams) -> NativeResult {
    let client = value(&pairs, "client")?.ok_or_else(|| HttpError::field("client", "name the address of a client"))?;
    match http.ask_services(ServiceRequest::Explain { name, client }).await? {
        ControlResponse::Service(response) => match *response {
            ServiceResponse::Choice(choices) => Ok(answer(StatusCode::OK, &choices)),
            _ => Err(unexpected().into()),
        },
        _ => Err(unexpected().into()),
    }
}

async fn checks(State(http): State<Arc<HttpState>>) -> Response {
    answer(StatusCode::OK, &http.parts.service_state.registry.checks())
}

async fn services(State(http): State<Arc<HttpState>>, by: RequestClient) -> NativeResult {
    Ok(answer(StatusCode::OK, &http.services(&by, None).await?))
}

async fn service(State(http): State<Arc<HttpState>>, by: RequestClient, Path(name): Path<String>) -> NativeResult {
    Ok(answer(StatusCode::OK, &http.services(&by, Some(name)).await?.first()))
}

async fn define(State(http): State<Arc<HttpState>>, Path(name): Path<String>, body: Bytes) -> NativeResult {
    let definition: ServiceDefinition = read(&body)?;
    definition.check().map_err(HttpError::from)?;
    http.change(ServiceRequest::Define { name, definition: Box::new(definition) }).await
}

async fn remove(State(http): State<Arc<HttpState>>, Path(name): Path<String>) -> NativeResult {
    http.change(ServiceRequest::Remove { name }).await
}

async fn instances_of(State(http): State<Arc<HttpState>>, by: RequestClient, Path(name): Path<String>) -> NativeResult {
    let services = http.services(&by, Some(name)).await?;
    Ok(answer(StatusCode::OK, &services.iter().flat_map(|service| &service.instances).collect::<Vec<_>>()))
}

async fn instances(State(http): State<Arc<HttpState>>, by: RequestClient) -> NativeResult {
    let services = http.services(&by, None).await?;
    Ok(answer(StatusCode::OK, &services.iter().flat_map(|service| &service.instances).collect::<Vec<_>>()))
}

/// An instance of this host as it was registered. A container is shown only its own checks.
async fn instance(State(http): State<Arc<HttpState>>, by: RequestClient, Path(id): Path<String>) -> NativeResult {
    let own = http.parts.service_state.registry.registrations();
    let found = own.into_iter().find(|(registration, _)| registration.id == id);
    let visible = http.local_instances_for(&by).remove(&id);
    let ((mut registration, origin), visible) = found.zip(visible).ok_or_else(|| {
        HttpError::new(StatusCode::NOT_FOUND, "there is no such instance on this host; see /v1/overlay/instances")
    })?;
    registration.meta.retain(|key, _| visible.meta.contains_key(key));
    let open = http.parts.service_state.registry.checks_for(by.actor());
    registration.checks.retain(|check| open.iter().any(|known| known.spec == *check));
    Ok(answer(StatusCode::OK, &json!({ "registration": registration, "origin": origin })))
}

async fn register(State(http): State<Arc<HttpState>>, by: RequestClient, body: Bytes) -> NativeResult {
    let registration = read::<Registration>(&body)?.complete().map_err(HttpError::from)?;
    let id = registration.id.clone();
    http.register(&by, registration, UnnamedChecks::Go).await?;
    Ok(answer(StatusCode::OK, &json!({ "changed": true, "id": id })))
}

async fn deregister(State(http): State<Arc<HttpState>>, Path(id): Path<String>) -> NativeResult {
    http.change(ServiceRequest::Deregister { id }).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DrainBody {
    draining: bool,
}

/// An empty body means drain.
async fn drain(State(http): State<Arc<HttpState>>, Path(id): Path<String>, body: Bytes) -> NativeResult {
    let DrainBody { draining } = if body.is_empty() { DrainBody { draining: true } } else { read(&body)? };
    http.change(ServiceRequest::Drain { id, draining }).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WeightBody {
    weight: u16,
}

async fn set_weight(State(http): State<Arc<HttpState>>, Path(id): Path<String>, body: Bytes) -> NativeResult {
    let WeightBody { weight } = read(&body)?;
    http.change(ServiceRequest::Weight { id, weight }).await
}

struct EventStream {
    events: tokio::sync::broadcast::Receiver<Event>,
    ready: VecDeque<Bytes>,
    _slot: WaitSlot,
    http: Arc<HttpState>,
}

/// Events as they come (server-sent events), until the client goes.
async fn events(State(http): State<Arc<HttpState>>) -> NativeResult {
    let hello = Bytes::from_static(b": events of this host follow\n\n");
    let stream = EventStream { events: http.parts.api.events(), ready: [hello].into(), _slot: http.wait_slot()?, http };
    let next = async |mut stream: EventStream| {
        let text = match stream.ready.pop_front() {
            Some(text) => text,
            None => match stream
                .http
                .unless_shut_down(tokio::time::timeout(KEEP_ALIVE_INTERVAL, stream.events.recv()))
                .await?
            {
                Ok(Ok(event)) => event_bytes(&event),
                Ok(Err(RecvError::Lagged(count))) => format!("event: lost\ndata: {{\"count\":{count}}}\n\n").into(),
                Ok(Err(RecvError::Closed)) => return None,
                Err(_) => Bytes::from_static(b":\n\n"),
            },
        };
        Some((Ok::<_, std::convert::Infallible>(text), stream))
    };
    let body = Body::from_stream(futures_util::stream::unfold(stream, next));
    Ok((StatusCode::OK, [(header::CONTENT_TYPE, "text/event-stream")], body).into_response())
}

/// Formats one event. Compact JSON contains no newlines.
fn event_bytes(event: &Event) -> Bytes {
    format!("event: {}\ndata: {}\n\n", event.kind, serde_json::to_string(event).unwrap_or_default()).into()
}
