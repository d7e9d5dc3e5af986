//! Sends a request to an instance and waits for the head of its answer, with timeouts and retries.
//!
//! A request that no instance has received is always sent again. So is an idempotent one whose instance went away without answering,
//! within the service's budget. All other retries are the rule's choice.

use std::error::Error as _;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, Scheme};
use hyper::{Request, Response, StatusCode, Uri, Version};
use overlay_routes::balance::Outcome;
use overlay_routes::normalise::strip_hop_by_hop;
use overlay_routes::rule::Protocol;
use overlay_routes::{Reason, Rule};
use overlay_wire::service::Span;
use tokio::time::{sleep, sleep_until};

use super::connect::{self, Ends, Transport};
use super::download::Download;
use super::logins::{self, Session};
use super::pool::{ClientPool, Instance, Lease, Pool};
use super::upload::{Content, Payload};
use crate::clock::{ms_at, now_ms};

/// The most attempts that reach no instance.
const MAX_UNSENT: u8 = 4;
/// The retries of a request that an instance has received, unless the rule says otherwise.
const RETRIES: u8 = 2;
/// The pause before an instance is tried again, times the number of attempts. A new rule of the policy needs that long to arrive.
const PAUSE: Duration = Duration::from_millis(60);
/// How often a waiting request looks whether its instance still exists.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The requests under way to one service, unless the rule says otherwise. The rest of the proxy's room stays for the others.
const MAX_REQUESTS: u32 = 4096;

/// A request to a service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) pool: &'a Arc<Pool>,
    pub(crate) transport: &'a Transport,
    pub(crate) rule: &'a Rule,
    pub(crate) head: &'a Parts,
    pub(crate) content: &'a Content,
    pub(crate) ends: Ends,
    /// In the mesh, the client for which it is made.
    pub(crate) client_pool: Option<&'a ClientPool>,
    pub(crate) session: Session<'a>,
    pub(crate) is_websocket: bool,
    pub(crate) started: Instant,
}

/// The attempts that a call has made.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// The instance to try first; afterwards the one that was tried last.
    pub(crate) instance: Option<Arc<Instance>>,
    pub(crate) attempts: u8,
    pub(crate) ejections: u8,
}

/// The end of an attempt without an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// No connection could be opened.
    Unreachable(Reason),
    /// The connection has ended, and the instance has not begun the request.
    Unsent,
    /// It has ended later.
    Broken {
        was_idle: bool,
    },
    /// The attempt has used up its own time.
    Slow,
    /// The request has.
    Timeout,
    Invalid,
    /// The client's body is at fault.
    Client(Reason),
}

impl Failure {
    fn reason(self) -> Reason {
        match self {
            Self::Unreachable(reason) | Self::Client(reason) => reason,
            Self::Unsent | Self::Broken { .. } => Reason::BackendClosed,
            Self::Slow | Self::Timeout => Reason::Timeout,
            Self::Invalid => Reason::BackendInvalid,
        }
    }

    /// How it counts for the instance's health. Servers may close idle connections.
    fn outcome(self) -> Option<Outcome> {
        match self {
            // One rule's wrong TLS settings must not take the instance from the others.
            Self::Unreachable(Reason::BackendTls) => Some(Outcome::Failed),
            Self::Unreachable(_) => Some(Outcome::Unreachable),
            Self::Unsent | Self::Broken { was_idle: true } | Self::Client(_) => None,
            _ => Some(Outcome::Failed),
        }
    }
}

impl Call<'_> {
    pub(crate) async fn exchange(self, trail: &mut Attempts) -> Result<Response<Download>, Reason> {
        if self.pool.in_flight.load(Relaxed) >= self.rule.max_requests.map_or(MAX_REQUESTS, |most| most.get()) {
            return Err(Reason::BackendBusy);
        }
        self.pool.budget.earn();
        let preferred = self.session.instance(self.pool, ms_at(self.started)).or(trail.instance.take());
        let mut instance = preferred.map_or_else(|| self.choose(&[], ms_at(self.started)), Ok)?;
        let (mut tried, mut unsent, mut began) = (Vec::new(), 0, self.started);
        loop {
            (trail.attempts, trail.instance) = (trail.attempts + 1, Some(Arc::clone(&instance)));
            let (address, mut lease) = (instance.address, Lease::new(self.pool, instance, self.client_pool));
            lease.private = self.session.connections(&lease.instance, &self.head.headers);
            let ended = self.attempt(&mut lease, began).await;
            let outcome = match &ended {
                Ok(answer) if matches!(answer.status().as_u16(), 502..=504) => Some(Outcome::Failed),
                Ok(_) => Some(Outcome::Answered),
                Err(failure) => failure.outcome(),
            };
            // An instance that one request tries again and again has failed once.
            if let Some(outcome) = outcome.filter(|it| *it == Outcome::Answered || !tried.contains(&address)) {
                let now_ms = if outcome == Outcome::Answered { 0 } else { now_ms() };
                trail.ejections += u8::from(lease.note(outcome, now_ms));
            }
            let is_unsent = matches!(ended, Err(Failure::Unreachable(_) | Failure::Unsent));
            unsent += u8::from(is_unsent);
            let may_retry =
                if is_unsent { unsent < MAX_UNSENT } else { self.may_repeat(&ended, trail.attempts - unsent) };
            let next = (may_retry && self.content.progress().is_none_or(|it| it.can_repeat)).then(|| {
                tried.extend(outcome.map(|_| address));
                self.choose(&tried, now_ms())
            });
            let is_futile = |next: &Arc<Instance>| {
                tried.contains(&next.address)
                    && matches!(ended, Err(Failure::Unreachable(Reason::ConnectTimeout | Reason::BackendTls)))
            };
            let next =
                next.and_then(Result::ok).filter(|next| !is_futile(next) && (is_unsent || self.pool.budget.spend()));
            let Some(next) = next else {
                let upload = if let Content::Upload(upload) = self.content { Some(upload.clone()) } else { None };
                let download = |body| Download::new(body, lease, upload, self.rule.idle_timeout());
                return ended.map(|answer| answer.map(download)).map_err(Failure::reason);
            };
            drop((ended, lease));
            let backoff = self.rule.retry.as_ref().and_then(|retry| retry.backoff).filter(|_| !is_unsent);
            let pause = tried.contains(&next.address).then(|| PAUSE * u32::from(trail.attempts));
            if let Some(pause) = pause.max(backoff.map(|it| it.duration().min(self.rule.timeout()))) {
                Box::pin(sleep(pause)).await;
            }
            (instance, began) = (next, Instant::now());
        }
    }

    fn choose(&self, tried: &[SocketAddr], now_ms: u64) -> Result<Arc<Instance>, Reason> {
        match self.client_pool {
            Some(client_pool) => self.pool.choose_for(client_pool, tried, now_ms),
            None => self.pool.choose(tried, now_ms),
        }
    }

    /// Whether a request that `received` instances have got may be sent again.
    fn may_repeat(&self, ended: &Result<Response<Incoming>, Failure>, received: u8) -> bool {
        let retry = self.rule.retry.as_deref();
        let is_wanted = match ended {
            Ok(answer) => retry.is_some_and(|retry| retry.statuses.contains(&answer.status().as_u16())),
            Err(failure) => matches!(failure, Failure::Broken { .. } | Failure::Slow),
        };
        is_wanted
            && (self.head.method.is_idempotent() || retry.is_some_and(|retry| retry.unsafe_methods))
            && received <= retry.and_then(|retry| retry.attempts).unwrap_or(RETRIES)
    }

    async fn attempt(&self, lease: &mut Lease, began: Instant) -> Result<Response<Incoming>, Failure> {
        let (instance, is_sent) = (Arc::clone(&lease.instance), AtomicBool::new(false));
        let each = self.rule.retry.as_ref().and_then(|retry| retry.timeout).map(Span::duration);
        let deadlines = |moved: Instant| {
            let whole = moved.max(self.started) + self.rule.timeout();
            (whole, each.map_or(whole, |each| whole.min(moved.max(began) + each)))
        };
        let (mut sending, mut timer) = (
            pin!(self.send(lease, began, &is_sent)),
            pin!(sleep_until(deadlines(self.started).1.min(began + LOOK_EVERY).into())),
        );
        let ended = loop {
            tokio::select! {
                biased;
                ended = &mut sending => break ended,
                () = &mut timer => {}
            }
            let (now, progress) = (Instant::now(), self.content.progress());
            let (whole, own) = deadlines(progress.map_or(self.started, |it| it.moved));
            break Err(match () {
                () if instance.is_gone.load(Relaxed) && !is_sent.load(Relaxed) => Failure::Unsent,
                () if instance.is_gone.load(Relaxed) => Failure::Broken { was_idle: true },
                () if now >= whole && progress.is_some_and(|it| it.waits_for_client) => {
                    Failure::Client(Reason::ClientSlow)
                }
                () if now >= whole => Failure::Timeout,
                () if now >= own && !progress.is_some_and(|it| it.waits_for_client) => Failure::Slow,
                () => {
                    timer.as_mut().reset((now + LOOK_EVERY).min(if now < own { own } else { whole }).into());
                    continue;
                }
            });
        };
        ended.map_err(|failure| self.content.progress().and_then(|it| it.fault).map_or(failure, Failure::Client))
    }

    async fn send(
        &self,
        lease: &mut Lease,
        began: Instant,
        is_sent: &AtomicBool,
    ) -> Result<Response<Incoming>, Failure> {
        let transport = self.transport;
        let mut answer = if transport.protocol.is_http2_for(self.head.version) && !self.is_websocket {
            Box::pin(self.send_http2(lease, is_sent)).await?
        } else {
            let idle =
                if transport.names_client { None } else { lease.connections().take_idle(transport.id, ms_at(began)) };
            let was_idle = idle.is_some();
            let mut sender = match idle {
                Some(sender) => sender,
                None => Box::pin(self.open_http1(lease.address())).await?,
            };
            sender.ready().await.map_err(|_| Failure::Unsent)?;
            let mut request = self.request();
            // hyper would leave out the body of a GET whose length it does not know.
            if request.body().size_hint().exact().is_none() {
                request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
            }
            is_sent.store(true, Relaxed);
            let answer = sender.try_send_request(request).await.map_err(|mut error| match error.take_message() {
                Some(_) => Failure::Unsent,
                None if error.error().is_parse() => Failure::Invalid,
                None => Failure::Broken { was_idle },
            })?;
            lease.connection = (!transport.names_client && !self.is_websocket).then_some((transport.id, sender));
            answer
        };
        if logins::are_bound(answer.headers()) {
            lease.note_bound_logins();
        }
        let (is_switching, headers) = (answer.status() == StatusCode::SWITCHING_PROTOCOLS, answer.headers_mut());
        let is_websocket =
            || headers.get(header::UPGRADE).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"));
        if is_switching && !(self.is_websocket && is_websocket()) {
            return Err(Failure::Invalid);
        }
        if let Some(coding) = headers.get(header::TRANSFER_ENCODING) {
            if !coding.as_bytes().eq_ignore_ascii_case(b"chunked")
                || headers.get_all(header::TRANSFER_ENCODING).iter().count() > 1
            {
                return Err(Failure::Invalid);
            }
            headers.remove(header::CONTENT_LENGTH);
        }
        strip_hop_by_hop(headers);
        *answer.version_mut() = Version::HTTP_11;
        Ok(answer)
    }

    fn request(&self) -> Request<Payload> {
        let mut request = Request::new(self.content.payload());
        (*request.method_mut(), *request.uri_mut()) = (self.head.method.clone(), self.head.uri.clone());
        *request.headers_mut() = self.head.headers.clone();
        request
    }

    async fn open_http1(
        &self,
        address: SocketAddr,
    ) -> Result<hyper::client::conn::http1::SendRequest<Payload>, Failure> {
        let stream = self.transport.open(address, Protocol::Http1, self.ends).await.map_err(Failure::Unreachable)?;
        connect::speak_http1(stream).await.map_err(|_| Failure::Unsent)
    }

    async fn send_http2(&self, lease: &mut Lease, is_sent: &AtomicBool) -> Result<Response<Incoming>, Failure> {
        let (connections, reach, id) = (lease.connections(), lease.reach(), self.transport.id);
        let mut found = connections.take_stream(id, now_ms());
        if found.is_none() {
            let was_unreachable = reach.is_unreachable(now_ms());
            let _opening = connections.opening.lock().await;
            found = connections.take_stream(id, now_ms());
            if found.is_none() && (was_unreachable || !reach.is_unreachable(now_ms())) {
                let stream = self
                    .transport
                    .open(lease.address(), Protocol::Http2, self.ends)
                    .await
                    .map_err(Failure::Unreachable)?;
                let sender = connect::speak_http2(stream).await.map_err(|_| Failure::Unsent)?;
                found = Some((sender.clone(), connections.add_multiplexed(id, sender)));
            }
        }
        // The requests that have queued behind a failed attempt do not each wait for their own.
        let (mut sender, stream) = found.ok_or(Failure::Unreachable(Reason::ConnectFailed))?;
        let mut request = self.request();
        let host =
            request.headers_mut().remove(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let mut parts = std::mem::take(request.uri_mut()).into_parts();
        (parts.scheme, parts.authority) =
            (Some(if self.transport.is_secure() { Scheme::HTTPS } else { Scheme::HTTP }), host);
        *request.uri_mut() = Uri::from_parts(parts).map_err(|_| Failure::Client(Reason::BadHost))?;
        lease.stream = Some(stream);
        is_sent.store(true, Relaxed);
        sender.try_send_request(request).await.map_err(|mut error| {
            let cause = error.error().source().and_then(|cause| cause.downcast_ref::<h2::Error>());
            let is_closing = cause.is_some_and(|it| it.is_go_away() && it.is_remote());
            let is_refused = cause
                .and_then(h2::Error::reason)
                .is_some_and(|it| it == h2::Reason::REFUSED_STREAM || is_closing && it == h2::Reason::NO_ERROR);
            let is_invalid = cause.is_some_and(h2::Error::is_library);
            if let Some(stream) = lease.stream.as_ref().filter(|_| is_closing) {
                lease.connections().retire(stream);
            }
            match error.take_message().is_some() || is_refused {
                true => Failure::Unsent,
                false if is_invalid => Failure::Invalid,
                false => Failure::Broken { was_idle: false },
            }
        })
    }
}
