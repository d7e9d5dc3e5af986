//! The request pipeline. Sites, Gateways and the mesh share it, and [`ProxyMode`] tells them apart.
//!
//! Each step of "Request processing" in `docs/reference/proxy.md` is a function on the [`RequestContext`]:
//!
//! | Step | Function |
//! | --- | --- |
//! | 1. Check the framing, and choose the site | [`routing::route`], then the mode's `choose_site` or listener |
//! | 2. Check the connection | the mode's `check_connection`, or in the mesh `check_policy` |
//! | 3. Choose the rule | the mode's `choose_rule` |
//! | 4. Apply the guards | [`guard::check`] |
//! | 5. Change the request | [`transform::request`] |
//! | 6. Ask the cache or an instance | [`forward::fetch`] |
//! | 7. Change the response | [`transform::response`] |
//!
//! A step ends the request by returning an [`EarlyResponse`]. Rare steps that wait are boxed, which keeps the future of
//! every other request small.
//!
//! # Invariants
//!
//! - Steps 1 to 3 never wait, and see one snapshot of the tables. Then the [`MatchedRoute`] keeps the site alive.
//! - Every wait runs under [`RequestPermit::unless_evicted`], so a request can give way to another at any time.
//! - Every response passes [`finish_response`] once, whether it is the proxy's own or an instance's.

pub(crate) mod admission;
mod caller;
mod context;
mod destination;
mod forward;
mod guard;
mod ingress;
mod mirror;
mod mode;
mod routing;
mod transform;
mod tunnel;
mod variables;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Response, StatusCode, Version};
use overlay_routes::{ProxyDefinition, Reason};
use tokio::time::Instant;

pub(crate) use self::caller::{CallerConnection, TlsSession};
use self::context::{MatchedRoute, RequestContext};
use self::destination::ChosenBackend;
pub(crate) use self::mode::{ClientNetwork, ProxyMode};
pub(crate) use self::tunnel::{ByteTunnel, HALF_CLOSED_TIMEOUT};
use crate::clients::RequestPermit;
use crate::clock::ms_at;
use crate::filters::AuthPermission;
use crate::protocol::{ClientRequest, RequestBody, grpc};
use crate::response::{
    BodySource, EarlyResponse, ProxyResponse, ResponseBody, append_cookies, convert_for_grpc, local_response,
};
use crate::shared::{ProcessStage, SharedState};

/// Takes a request through all steps, and returns its response.
pub(crate) async fn handle(
    shared: &'static SharedState,
    caller: &CallerConnection,
    request: ClientRequest,
) -> Response<Box<ResponseBody>> {
    let started = Instant::now();
    let ClientRequest { head, body } = request;
    let permit = Arc::clone(&body.requester.permit);
    permit.active_ms.store(ms_at(started), Relaxed);

    // In the mesh, each request resolves the connection's ticket anew, and may have to wait for the daemon.
    let mode = match &caller.mode {
        ProxyMode::Site(network) => Ok(ProxyMode::Site(*network)),
        ProxyMode::Gateway { port } => Ok(ProxyMode::Gateway { port: *port }),
        ProxyMode::Mesh(ticket) => {
            let identifying = pin!(routing::mesh::identify(shared, caller, ticket));
            let identified = permit.unless_evicted(identifying).await;
            identified.unwrap_or(Err(Reason::ProxyBusy)).map(ProxyMode::Mesh)
        }
    };

    let tables = shared.tables.load();
    let mut context = RequestContext::new(shared, &tables, caller, mode.as_ref().ok(), head, started);
    let routed = routing::route(&mut context, &tables, mode);
    let admission = admit(&context, &permit, routed.as_ref().ok(), &tables.settings);

    // Only the snapshot's address is kept. It shows later whether the tables were swapped while the guards ran.
    let tables_id = Arc::as_ptr(&tables).addr();
    drop(tables);

    // If both have refused the request, the client gets routing's response.
    let route = match (routed, admission) {
        (Ok(route), Ok(())) => route,
        (Err(early), _) => return deliver(context, permit, early.into_response()),
        (_, Err(reason)) => return deliver(context, permit, local_response(reason)),
    };

    // The rule may change `Origin` on the way to the instance.
    let allowed_origin = route.rule().cors.as_ref().and_then(|cors| cors.allowed(&context.head.headers));

    let outcome = {
        let responding = pin!(respond(&mut context, &route, body, tables_id));
        permit.unless_evicted(responding).await
    };
    let mut response = match outcome {
        Some(Ok(response)) => response,
        Some(Err(early)) => early.into_response(),
        // The request was evicted while it waited.
        None => local_response(Reason::ProxyBusy),
    };
    transform::response(&context, &route, allowed_origin, &mut response);

    if tunnel::is_granted(&context, response.status()) && tunnel::is_requested(&context, &route) {
        finish_response(&mut context, &mut response);
        return tunnel::open(context, &route, response);
    }
    deliver(context, permit, response)
}

/// Finds room for a request within the proxy's limits. A request without a route needs room too, for its response.
fn admit(
    context: &RequestContext<'_>,
    permit: &Arc<RequestPermit>,
    route: Option<&MatchedRoute>,
    limits: &ProxyDefinition,
) -> Result<(), Reason> {
    // Capacity is shared fairly among sites and clients, so the permit must name both before it competes.
    if context.client.address != context.caller.addresses.client.ip() {
        let _ = permit.forwarded_client.set(context.client.address);
    }
    if let Some(route) = route {
        permit.site_id.store(Arc::as_ptr(&route.compiled).addr(), Relaxed);
    }

    let admission = context.shared.clients.admit_request(permit, limits);

    // One HTTP/2 connection could pile up refusals that it never reads. Eviction drops one that cannot be sent at once.
    if admission.is_err() && context.head.version == Version::HTTP_2 {
        permit.evict();
    }
    admission
}

/// Runs steps 4 to 6. `tables_id` is the address of the tables that routed the request.
async fn respond(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    body: RequestBody,
    tables_id: usize,
) -> Result<ProxyResponse, EarlyResponse> {
    let permission = match guard::check(context, route).await {
        Ok(permission) => permission,
        Err(early) => {
            context.count_under_site(route);
            return Err(early);
        }
    };
    admission::record_request(context, route, &body.requester.permit, tables_id);

    // The cookies from authentication come first in the list. `fetch` may add an affinity cookie behind them.
    let AuthPermission { identity, mut cookies } = permission.map(|boxed| *boxed).unwrap_or_default();
    let auth_cookie_count = cookies.len();

    // Authentication may have replaced the client's session, so the proxy's own responses carry its cookies too.
    let outcome = pass_on(context, route, body, identity, &mut cookies).await;
    let mut response = outcome.unwrap_or_else(EarlyResponse::into_response);

    // By default, an Ingress passes its authentication service's cookies on only with a success or a redirect.
    if let Some(subrequest) = route.plan().subrequest()
        && !subrequest.sets_cookies_on(response.status())
    {
        cookies.drain(..auth_cookie_count);
    }
    append_cookies(&mut response, cookies);
    Ok(response)
}

/// Runs steps 5 and 6 for a request that has passed the guards. An affinity cookie is added to `cookies`.
async fn pass_on(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    body: RequestBody,
    identity: HeaderMap,
    cookies: &mut Vec<HeaderValue>,
) -> Result<ProxyResponse, EarlyResponse> {
    let destination = ChosenBackend::choose(context, route);
    if let Some(fault) = forward::draw_fault(route.rule()) {
        Box::pin(forward::inject_fault(context, route.rule(), fault)).await?;
    }

    // A route's invalid reference keeps its share of the requests, and the Gateway API demands that they fail.
    if !destination.backend.is_valid {
        return Err(Reason::NoBackend.into());
    }

    let requester = Arc::clone(&body.requester);
    let content = if forward::must_buffer(context, route, &body) {
        Box::pin(forward::buffer_body(context, route, body)).await?
    } else {
        forward::accept_body(context, route, body)?
    };

    // The key describes the request as the client sent it, so it is taken before step 5.
    let cache_key = forward::cache_key(context, route);
    transform::request(context, route, destination.backend, identity)?;
    tunnel::offer_upgrade(&mut context.head.headers, route, destination.backend);

    // A failure to fetch does not return early: its response gets the backend's headers too.
    let fetched = forward::fetch(context, route, &destination, &requester, &content, cache_key, cookies).await;
    let mut response = fetched.unwrap_or_else(EarlyResponse::into_response);
    if let Some(changes) = &destination.backend.response_headers {
        changes.apply(response.headers_mut());
    }
    Ok(response)
}

/// Hands a response to the client's connection. The request stays in flight until the body has been sent.
fn deliver(
    mut context: RequestContext<'_>,
    permit: Arc<RequestPermit>,
    mut response: ProxyResponse,
) -> Response<Box<ResponseBody>> {
    finish_response(&mut context, &mut response);

    // Only the proxy's own responses have a reason.
    let reason = context.record.reason;
    let version = context.head.version;

    // The proxy's own 400 also ends the connection: after an ambiguous request, the bytes that follow are not trusted.
    let is_last_on_connection = context.caller.permit.is_ending.load(Relaxed)
        || permit.evicted.is_raised()
        || context.shared.has_reached(ProcessStage::Leaving)
        || reason.is_some_and(|reason| reason.status() == StatusCode::BAD_REQUEST);
    if is_last_on_connection && version != Version::HTTP_2 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }

    // The proxy's own responses must suit the request: gRPC expects a `grpc-status`, and HEAD expects no body.
    if let Some(reason) = reason
        && response.status().as_u16() >= 400
        && grpc::is_call(&context.head)
    {
        convert_for_grpc(&mut response, reason);
    }
    if context.head.method == Method::HEAD && reason.is_some() {
        *response.body_mut() = BodySource::default();
    }

    response.map(|source| ResponseBody::new(source, context.record, permit))
}

/// Makes the changes that apply to every response, and notes its status and reason in the request's record.
fn finish_response(context: &mut RequestContext<'_>, response: &mut ProxyResponse) {
    let mut reason = response.extensions_mut().remove::<Reason>();

    // The daemon carries the packets to instances. While it is away, the response names that as the cause.
    let is_unreachable = matches!(
        reason,
        Some(
            Reason::NoInstance | Reason::CircuitOpen | Reason::ConnectFailed | Reason::ConnectTimeout | Reason::Timeout
        )
    );
    if is_unreachable && context.shared.is_daemon_away.load(Relaxed) {
        reason = Some(Reason::DaemonAway);
        *response = local_response(Reason::DaemonAway);
    }

    let status = response.status();
    for edit in context.response_edits.drain(..) {
        edit.apply(response.headers_mut(), Some(status));
    }

    context.record.reason = reason;
    context.record.begin_response(response.status());
}

#[cfg(test)]
mod tests;
