//! Step 6: gets the response from the cache or from an instance, unless a fault or the size of the body prevents it.
//!
//! [`fetch`] is the step itself. The pipeline calls the other entry points before step 5, to inject the rule's
//! fault, prepare the body and take the cache key.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::body::Body as _;
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use overlay_routes::cache::{self, CacheAudience};
use overlay_routes::normalise;
use overlay_routes::rewrite::Scheme;
use overlay_routes::rule::FaultInjection;
use overlay_routes::{Reason, Rule};

use super::context::{MatchedRoute, RequestContext};
use super::destination::ChosenBackend;
use super::mode::ProxyMode;
use super::{mirror, transform, tunnel};
use crate::filters::{CacheKey, CacheLookup, CacheStatus, must_ask_for_whole};
use crate::observe::{ProxyEvent, RequestRecord};
use crate::protocol::{RequestBody, Requester};
use crate::response::{BodySource, EarlyResponse, ProxyResponse, local_response};
use crate::tables::CompiledBackend;
use crate::upstream::{
    AttemptSummary, DownloadBody, InstancePool, RequestContent, SpoolFailure, Upload, UploadSpool, UpstreamCall,
};

/// Gets the response to a request that has its final form. An affinity cookie for the client is added to `cookies`.
pub(super) async fn fetch(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    destination: &ChosenBackend<'_>,
    requester: &Arc<Requester>,
    content: &RequestContent,
    cache_key: Option<CacheKey>,
    cookies: &mut Vec<HeaderValue>,
) -> Result<ProxyResponse, EarlyResponse> {
    let mut cache_use = CacheUse::of(context, route, content, cache_key);
    if let CacheUse::Lookup(lookup) = &mut cache_use
        && let Some(response) = lookup.fresh_response(&mut context.head.headers)
    {
        record_cache_status(&mut context.record, CacheStatus::Hit);
        return Ok(response);
    }

    admit_to_service(context, route, destination.backend, requester)?;

    // `upstream` retries failures by itself. This loop only replaces a response that the proxy cannot use.
    let mut attempts = AttemptSummary { instance: destination.sticky.clone(), ..AttemptSummary::default() };
    let result = loop {
        let result = upstream_call(context, route, destination.backend, content)
            .exchange_for(Some(requester), &mut attempts)
            .await;
        if let Ok(response) = &result
            && prepare_to_ask_again(context, route, content, &mut cache_use, response)
        {
            continue;
        }
        break result;
    };
    record_attempts(context, route, destination.backend, &attempts);
    mirror::send_copies(context, route, content);

    let mut response = match result {
        Ok(response) => response.map(BodySource::Backend),
        Err(reason) => return Err(failure_response(reason, &attempts).into()),
    };
    if let Some(instance) = &attempts.instance {
        cookies.extend(destination.affinity_cookie(route, instance, context.client.scheme));
        transform::location(context, route, destination.backend, instance.address, response.headers_mut());
    }
    cache_use.finish(context, &mut response);
    Ok(response)
}

/// Returns whether the response is unusable, so that the request must be sent again.
///
/// If so, it removes the headers that led to this response. Each case can therefore occur only once.
#[inline]
fn prepare_to_ask_again(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    content: &RequestContent,
    cache_use: &mut CacheUse,
    response: &Response<Box<DownloadBody>>,
) -> bool {
    // The cache asked to validate its copy, but the 304 is about another version.
    if let CacheUse::Lookup(lookup) = cache_use
        && lookup.must_ask_again(&mut context.head.headers, response.status(), response.headers())
    {
        return true;
    }

    // The client may be resuming a download that the proxy compressed, and the instance's range would not fit that.
    route.rule().compress
        && context.head.method.is_safe()
        && content.upload().is_none()
        && must_ask_for_whole(&mut context.head.headers, response.status(), response.headers())
}

/// Enforces the rule's `max_requests`. At the limit, a request gets in only if another can fairly be evicted.
fn admit_to_service(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    backend: &CompiledBackend,
    requester: &Requester,
) -> Result<(), Reason> {
    let Some(max_requests) = route.rule().max_requests else { return Ok(()) };
    let pool = instance_pool(route, backend);
    let permit = &requester.permit;

    // Requests with the same `pool_id` compete for the service's places.
    permit.pool_id.store(Arc::as_ptr(pool).addr(), Relaxed);

    if pool.in_flight.load(Relaxed) < max_requests.get()
        || context.shared.clients.try_evict_at_service(permit, &backend.name, max_requests.get())
    {
        return Ok(());
    }

    // A refused request holds no place, so evicting it would free none.
    permit.pool_id.store(0, Relaxed);
    Err(Reason::BackendBusy)
}

/// The proxy's own response to a failed call. It carries the instance's reset code, which HTTP/2 can pass on.
fn failure_response(reason: Reason, attempts: &AttemptSummary) -> ProxyResponse {
    let mut response = local_response(reason);
    if let Some(code) = attempts.reset {
        response.extensions_mut().insert(code);
    }
    response
}

/// The rule's fault, if it hits this request.
pub(super) fn draw_fault(rule: &Rule) -> Option<&FaultInjection> {
    let fault = rule.fault.as_deref()?;
    let is_hit = fastrand::f64() * 100.0 < fault.percent.unwrap_or(100.0);
    is_hit.then_some(fault)
}

/// Delays a request, fails it, or both.
pub(super) async fn inject_fault(
    context: &RequestContext<'_>,
    rule: &Rule,
    fault: &FaultInjection,
) -> Result<(), EarlyResponse> {
    context.record.series().count(ProxyEvent::Fault);

    // A delay that reaches the rule's timeout ends as it would with a slow instance.
    let delay = fault.delay.map_or(Duration::ZERO, |delay| delay.duration());
    tokio::time::sleep(delay.min(rule.timeout())).await;
    if delay >= rule.timeout() {
        return Err(Reason::Timeout.into());
    }

    let Some(status) = fault.status.and_then(|code| StatusCode::from_u16(code).ok()) else { return Ok(()) };
    let mut response = local_response(Reason::Injected);
    *response.status_mut() = status;
    Err(response.into())
}

/// Prepares a body for streaming, unless it is declared too large. One of unknown length fails at the limit.
pub(super) fn accept_body(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    body: RequestBody,
) -> Result<RequestContent, Reason> {
    let max_bytes = max_body_bytes(route.rule());
    if body.size_hint().lower() > max_bytes {
        return Err(Reason::BodyTooLarge);
    }
    if body.is_end_stream() {
        return Ok(RequestContent::NONE);
    }

    let upload = Upload::new(body, Box::new(route.trailer_filter()), max_bytes, context.record.started);
    Ok(RequestContent::Upload(upload))
}

/// Whether the body must be received whole first, because an Ingress wants a length and the client has given none.
pub(super) fn must_buffer(context: &RequestContext<'_>, route: &MatchedRoute, body: &RequestBody) -> bool {
    route.plan().nginx.as_ref().is_some_and(|extras| extras.buffers_uploads)
        && body.size_hint().exact().is_none()
        && !tunnel::is_requested(context, route)
}

/// Receives a whole body, and gives the request its length.
pub(super) async fn buffer_body(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    body: RequestBody,
) -> Result<RequestContent, Reason> {
    let rule = route.rule();
    let spool = match UploadSpool::receive(body, max_body_bytes(rule), rule.timeout()).await {
        Ok(spool) => spool,
        Err(failure) => {
            if let SpoolFailure::Disk(error) = &failure {
                context.record.describe(|line| line.cause = Some(format!("cannot store the upload: {error}")));
            }
            return Err(failure.reason());
        }
    };

    // The whole body is here, so a plain length replaces the headers of a streamed upload.
    let headers = &mut context.head.headers;
    headers.remove(header::EXPECT);
    headers.remove(header::TRANSFER_ENCODING);
    headers.remove(header::TRAILER);
    headers.insert(header::CONTENT_LENGTH, spool.size_hint().lower().into());

    Ok(if spool.is_end_stream() { RequestContent::NONE } else { RequestContent::Upload(Upload::of_spool(spool)) })
}

fn max_body_bytes(rule: &Rule) -> u64 {
    rule.max_body.as_ref().map_or(u64::MAX, |size| size.0)
}

/// The request's key, if any rule of its site caches. It must be taken before the rule changes URL or credentials.
pub(super) fn cache_key(context: &RequestContext<'_>, route: &MatchedRoute) -> Option<CacheKey> {
    // A rule without `cache` needs a key too, because its requests can invalidate what another rule has stored.
    if !route.compiled.has_cache {
        return None;
    }

    // A change to a URL outdates all its spellings. Each still has its own response, because servers may tell them apart.
    let sent_target = &context.head.uri;
    let normal_target = normalise::target(sent_target).unwrap_or_else(|_| sent_target.clone());
    let spelling =
        if normal_target == *sent_target { 0 } else { context.shared.limiter_hasher.hash_one(sent_target.path()) };

    let url = format!("{}{normal_target}", String::from_utf8_lossy(route.checked.authority.as_bytes()));
    let is_https = context.client.scheme == Scheme::Https;
    let rule_id = route.compiled.id ^ spelling ^ ((route.rule_index as u64) << 1 | u64::from(is_https));
    let audience =
        if route.rule().cache && has_user(context, route) { CacheAudience::User } else { CacheAudience::Anybody };
    Some(CacheKey { url, rule_id, audience })
}

/// Whether the instance may know who the user is, so that its response could be personal.
fn has_user(context: &RequestContext<'_>, route: &MatchedRoute) -> bool {
    route.rule().authenticates()
        || route.compiled.client_auth.is_some()
        || context.head.headers.contains_key(header::AUTHORIZATION)
        || context.session().has_login()
}

/// The cache's part in a request.
enum CacheUse {
    Bypass,
    /// The response may come from the cache, and may be stored there.
    Lookup(Box<CacheLookup>),
    /// The request changes this URL if it succeeds.
    Invalidate(String),
}

impl CacheUse {
    fn of(context: &RequestContext<'_>, route: &MatchedRoute, content: &RequestContent, key: Option<CacheKey>) -> Self {
        let Some(key) = key else { return Self::Bypass };
        let head = &context.head;
        let is_cacheable = route.rule().cache
            && content.upload().is_none()
            && route.checked.upgrade.is_none()
            && cache::is_cacheable(&head.method, &head.headers);

        if is_cacheable {
            Self::Lookup(Box::new(CacheLookup::new(&context.shared.cache, key, &head.headers)))
        } else if head.method.is_safe() {
            Self::Bypass
        } else {
            Self::Invalidate(key.url)
        }
    }

    /// Updates the cache from an instance's response.
    fn finish(self, context: &mut RequestContext<'_>, response: &mut ProxyResponse) {
        match self {
            Self::Lookup(lookup) => {
                let status = lookup.finish(&context.head.headers, response);
                record_cache_status(&mut context.record, status);
            }
            Self::Invalidate(url) if response.status().as_u16() < 400 => {
                context.shared.cache.invalidate(&url, response.headers())
            }
            Self::Invalidate(_) | Self::Bypass => {}
        }
    }
}

fn upstream_call<'a>(
    context: &'a RequestContext<'_>,
    route: &'a MatchedRoute,
    backend: &'a CompiledBackend,
    content: &'a RequestContent,
) -> UpstreamCall<'a> {
    UpstreamCall {
        pool: instance_pool(route, backend),
        transport: &backend.transport,
        rule: route.rule(),
        head: &context.head,
        content,
        downstream: context.downstream(route),
        is_tunnel: tunnel::is_requested(context, route),
        started: context.record.started,
    }
}

/// The instances that may get the request. On the server's side of the mesh, that is only the one that was called.
fn instance_pool<'a>(route: &'a MatchedRoute, backend: &'a CompiledBackend) -> &'a Arc<InstancePool> {
    match &route.mode {
        ProxyMode::Mesh(resolved) => resolved.own_pool().unwrap_or(&backend.pool),
        ProxyMode::Site(_) | ProxyMode::Gateway { .. } => &backend.pool,
    }
}

/// Adds a call's attempts to the metrics and to the request's log line.
fn record_attempts(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    backend: &CompiledBackend,
    attempts: &AttemptSummary,
) {
    let RequestContext { shared, record, .. } = context;

    // While `top` watches a Gateway, requests are counted by instance.
    if let ProxyMode::Gateway { .. } = route.mode
        && let Some(instance) = &attempts.instance
        && shared.tables.load().is_counted
    {
        let name = format!("{}: {}", backend.name, instance.name);
        record.count_under(&shared.observers.metrics.series(&route.compiled.name, &name));
    }

    record.series().add(ProxyEvent::Retry, attempts.count.saturating_sub(1).into());
    record.series().add(ProxyEvent::Ejection, attempts.ejections.into());
    record.describe(|line| {
        line.attempts = attempts.count;
        line.cause.clone_from(&attempts.cause);
        line.instance = attempts.instance.as_ref().map(|instance| instance.name.clone());
        line.instance_address = attempts.instance.as_ref().map(|instance| instance.address);
    });
}

fn record_cache_status(record: &mut RequestRecord, status: CacheStatus) {
    let event = match status {
        CacheStatus::Hit | CacheStatus::Revalidated => ProxyEvent::CacheHit,
        CacheStatus::Miss => ProxyEvent::CacheMiss,
    };
    record.series().count(event);
    record.describe(|line| line.cache = Some(status.name().to_owned()));
}
