//! Sends copies of requests to a rule's mirrors. The client never waits for one, and their responses are discarded.

use std::sync::Arc;

use http_body_util::BodyExt as _;
use hyper::http::request::Parts;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::context::{MatchedRoute, RequestContext};
use super::mode::ProxyMode;
use super::tunnel;
use crate::observe::ProxyEvent;
use crate::tables::CompiledSite;
use crate::tickets::Ticket;
use crate::upstream::{
    AttemptSummary, BoundLogins, Downstream, LoginSession, RequestContent, SocketAddresses, UpstreamCall,
};

/// The copies that may be in flight. A slow mirror loses the further ones.
static IN_FLIGHT: Semaphore = Semaphore::const_new(256);

/// Copies a request to each mirror whose share it falls into, if its whole body was kept.
pub(super) fn send_copies(context: &RequestContext<'_>, route: &MatchedRoute, content: &RequestContent) {
    if tunnel::is_requested(context, route) {
        return;
    }

    for (mirror_index, mirror) in route.plan().mirrors.iter().enumerate() {
        if fastrand::f64() * 100.0 >= mirror.percent {
            continue;
        }
        let Some((body, permit)) = content.whole().zip(IN_FLIGHT.try_acquire().ok()) else {
            context.record.series().count(ProxyEvent::MirrorSkipped);
            continue;
        };

        let ticket = match &route.mode {
            ProxyMode::Mesh(resolved) => Some(Arc::clone(&resolved.ticket)),
            ProxyMode::Site(_) | ProxyMode::Gateway { .. } => None,
        };
        let copy = MirrorRequest {
            compiled: Arc::clone(&route.compiled),
            rule_index: route.rule_index,
            mirror_index,
            head: Parts::clone(&context.head),
            content: RequestContent::Whole(body),
            addresses: context.caller.addresses,
            ticket,
            _permit: permit,
        };
        tokio::spawn(copy.send());
    }
}

/// A copy, which may outlive the original request and its connection.
struct MirrorRequest {
    compiled: Arc<CompiledSite>,
    rule_index: usize,
    mirror_index: usize,
    head: Parts,
    content: RequestContent,
    addresses: SocketAddresses,
    ticket: Option<Arc<Ticket>>,
    _permit: SemaphorePermit<'static>,
}

impl MirrorRequest {
    async fn send(self) {
        let rule = &self.compiled.site.rules[self.rule_index];
        let backend = &self.compiled.plans[self.rule_index].mirrors[self.mirror_index].backend;
        let downstream = Downstream {
            addresses: self.addresses,
            client_pool: self.ticket.as_ref().map(|ticket| &ticket.client_pool),
            session: LoginSession { logins: &BoundLogins::default(), client: self.addresses.client.ip() },
        };
        let call = UpstreamCall {
            pool: &backend.pool,
            transport: &backend.transport,
            rule,
            head: &self.head,
            content: &self.content,
            downstream,
            is_tunnel: false,
            started: Instant::now(),
        };
        let Ok(response) = call.exchange(&mut AttemptSummary::default()).await else { return };

        // Reading the body to its end keeps the connection.
        let mut body = response.into_body();
        let drain = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(rule.timeout(), drain).await;
    }
}
