//! The layer of the client that honours `Retry-After`, and counts requests.
//!
//! The wait applies to the path that was asked for. A server that has just started refuses each kind until its cache is filled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::header::RETRY_AFTER;
use hyper::{Method, Request, Response};
use overlay_control::api::ProgramMetrics;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tower::Service;

/// The longest wait that a server can ask for.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The requests of this process by verb, and how many have failed.
static COUNTS: Mutex<(BTreeMap<&str, u64>, u64)> = Mutex::new((BTreeMap::new(), 0));

/// The metrics of this process, as far as they are about the API server.
pub(crate) fn metrics() -> ProgramMetrics {
    let (counted, failures) = &*COUNTS.lock();
    let count = |verb: &str| (verb.to_owned(), counted.get(verb).copied().unwrap_or(0));
    let requests = ["list", "stream", "watch", "get", "write"].map(count).into();
    ProgramMetrics { requests, failures: *failures, ..ProgramMetrics::default() }
}

/// A client that waits as it was told.
pub(super) struct RetryAfterClient<S> {
    inner: S,
    /// The earliest time for the next request, by path.
    not_before: Arc<Mutex<BTreeMap<String, Instant>>>,
}

impl<S> RetryAfterClient<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner, not_before: Arc::default() }
    }
}

impl<S, Sent, Received> Service<Request<Sent>> for RetryAfterClient<S>
where
    S: Service<Request<Sent>, Response = Response<Received>, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Sent>) -> Self::Future {
        let (path, verb, not_before) =
            (request.uri().path().to_owned(), verb_of(&request), Arc::clone(&self.not_before));
        // Nothing is sent before this is awaited.
        let answer = self.inner.call(request);
        Box::pin(async move {
            let due = not_before.lock().get(&path).copied();
            if let Some(due) = due {
                sleep_until(due).await;
            }
            let answer = answer.await;
            let refusal = answer.as_ref().map(|it| it.status()).map(|it| it.as_u16() == 429 || it.is_server_error());
            let mut counts = COUNTS.lock();
            // A request that never reached a server is not a load on it.
            *counts.0.entry(verb).or_default() += u64::from(answer.is_ok());
            counts.1 += u64::from(refusal.unwrap_or(true));
            let seconds =
                answer.as_ref().ok().and_then(|it| it.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok());
            let (mut not_before, now) = (not_before.lock(), Instant::now());
            not_before.retain(|_, due| *due > now);
            if let Some(wait) = seconds.map(|seconds| Duration::from_secs(seconds).min(MAX_WAIT)) {
                // All nodes were told the same, and must not return together.
                not_before.insert(path, now + wait + super::spread(wait / 2));
            }
            answer
        })
    }
}

/// The verb as Kubernetes names it, except that a list which is sent as a watch is a `stream`.
fn verb_of<T>(request: &Request<T>) -> &'static str {
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
    // After the group and the version, kinds and names alternate.
    let is_collection = (path.split('/').count() + usize::from(path.starts_with("/apis/"))) % 2 == 0;
    match () {
        () if request.method() != Method::GET => "write",
        () if query.contains("sendInitialEvents=true") => "stream",
        () if query.contains("watch=true") => "watch",
        () if is_collection && path.starts_with("/api") => "list",
        () => "get",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_told_apart_as_the_server_does() {
        for (target, verb) in [
            ("/api/v1/nodes?limit=1", "list"),
            ("/api/v1/nodes/n1", "get"),
            ("/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies", "list"),
            ("/api/v1/namespaces/shop/configmaps/a", "get"),
            ("/api/v1/pods?watch=true", "watch"),
            ("/api/v1/pods?watch=true&sendInitialEvents=true", "stream"),
            ("/version", "get"),
        ] {
            assert_eq!(verb_of(&Request::get(target).body(()).unwrap()), verb, "{target}");
        }
    }
}
