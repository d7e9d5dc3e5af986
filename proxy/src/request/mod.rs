//! The request pipeline. Sites, Gateways and the mesh share it, and [`Mode`] tells them apart.
//!
//! Each step of "The way of a request" in `docs/reference/proxy.md` is a function on the [`RequestContext`]:
//!
//! | Step | Function |
//! | --- | --- |
//! | 1. Normalise, and choose the site | `normalise` in [`routing`], then the mode's `choose_site` or listener |
//! | 2. Check the connection | the mode's `check_connection`, or in the mesh `check_policy` |
//! | 3. Choose the rule | the mode's `choose_rule` |
//! | 4. Apply the guards | [`guard::check`] |
//! | 5. Change the request | [`transform::request`] |
//! | 6. Ask the cache or an instance | [`forward::fetch`] |
//! | 7. Change the response | [`transform::response`] |
//!
//! A step ends the request by returning an [`EarlyResponse`]. Rare steps that wait are boxed, which keeps the future of
//! every other request small.

mod caller;
mod context;
mod destination;
mod forward;
mod guard;
mod mirror;
mod mode;
mod routing;
mod transform;
mod tunnel;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Version};
use overlay_routes::Reason;
use tokio::time::Instant;

pub(crate) use self::caller::{Caller, TlsSession};
use self::context::{RequestContext, Route};
use self::destination::Destination;
pub(crate) use self::mode::{Mode, Network};
pub(crate) use self::tunnel::join;
use crate::clients::RequestPermit;
use crate::clock::ms_at;
use crate::filters::Permission;
use crate::response::{EarlyResponse, ProxyResponse, ResponseBody, Source, append_cookies, local_response};
use crate::shared::{Shared, Stage};

/// Takes a request through all steps, and returns its response.
pub(crate) async fn handle(
    shared: &'static Shared,
    caller: Arc<Caller>,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    let started = Instant::now();
    let mode = match &caller.mode {
        Mode::Site(network) => Ok(Mode::Site(*network)),
        Mode::Gateway { port } => Ok(Mode::Gateway { port: *port }),
        Mode::Mesh(ticket) => routing::mesh::identify(shared, &caller, ticket).await.map(Mode::Mesh),
    };

    let (head, body) = request.into_parts();
    let tables = shared.tables.load();
    let (permit, admission) = caller.permit.begin_request(&tables.settings, ms_at(started));
    let mut context = RequestContext::new(shared, &tables, &caller, mode.as_ref().ok(), head, started);
    let route = match routing::route(&mut context, &tables, mode) {
        Ok(route) => route,
        Err(early) => return deliver(context, permit, early.into_response()),
    };
    drop(tables);

    if let Err(reason) = admission {
        return deliver(context, permit, local_response(reason));
    }

    // The rule may change `Origin` on the way to the instance.
    let allowed_origin = route.rule().cors.as_ref().and_then(|cors| cors.allowed(&context.head.headers));
    let mut response = respond(&mut context, &route, body).await.unwrap_or_else(EarlyResponse::into_response);
    transform::response(&context, route.rule(), allowed_origin, &mut response);

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        record_response(&mut context, &mut response);
        return tunnel::open(context, response, route.rule().idle_timeout());
    }
    deliver(context, permit, response)
}

/// Runs steps 4 to 6.
async fn respond(
    context: &mut RequestContext<'_>,
    route: &Route,
    body: Incoming,
) -> Result<ProxyResponse, EarlyResponse> {
    let permission = guard::check(context, route).await.inspect_err(|_| context.count_under_site(route))?;
    let Permission { identity, mut cookies } = permission.map(|boxed| *boxed).unwrap_or_default();

    let destination = Destination::choose(context, route);
    if let Some(fault) = forward::draw_fault(route.rule()) {
        Box::pin(forward::inject_fault(context, route.rule(), fault)).await?;
    }
    if !destination.backend.is_valid {
        return Err(Reason::NoBackend.into());
    }

    let content = forward::accept_body(context, route.rule(), body)?;
    let cache_key = forward::cache_key(context, route);
    transform::request(context, route, destination.backend, identity)?;
    if route.checked.is_websocket {
        tunnel::add_upgrade_headers(&mut context.head.headers);
    }

    let fetched = forward::fetch(context, route, &destination, &content, cache_key, &mut cookies).await;
    let mut response = fetched.unwrap_or_else(local_response);
    if let Some(changes) = &destination.backend.response_headers {
        changes.apply(response.headers_mut());
    }
    append_cookies(&mut response, cookies);
    Ok(response)
}

/// Hands a response to the client's connection. The request stays in flight until the body has been sent.
fn deliver(
    mut context: RequestContext<'_>,
    permit: RequestPermit,
    mut response: ProxyResponse,
) -> Response<ResponseBody> {
    record_response(&mut context, &mut response);
    let reason = context.record.reason;
    let version = context.head.version;

    // After an ambiguous request, the rest of its connection is not trusted either.
    let is_last = context.caller.permit.is_ending.load(Relaxed)
        || context.shared.has_reached(Stage::Replaced)
        || reason.is_some_and(|reason| reason.status() == StatusCode::BAD_REQUEST);
    if is_last && version != Version::HTTP_2 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if context.head.method == Method::HEAD && reason.is_some() {
        *response.body_mut() = Source::default();
    }

    response.map(|source| ResponseBody::new(source, context.record, permit, version))
}

/// Counts a response. If instances are out of reach while the daemon is away, it first makes the response say so.
fn record_response(context: &mut RequestContext<'_>, response: &mut ProxyResponse) {
    let mut reason = response.extensions_mut().remove();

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

    context.record.reason = reason;
    context.record.begin_response(response.status());
}

#[cfg(test)]
mod tests;
