//! The sessions of the proxies. Each proves by its token whose proxy it is, and gets only the routes and keys of that Gateway.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use kube::api::PostParams;
use kube::{Api, Client};
use overlay_control::api::{GATEWAY_CONTROLLER, GatewayHello, GatewayNews, GatewayUpdate, MAX_NEWS_BYTES};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;

use super::objects::{Key, Kind, Stale};
use super::state::{Published, Shared};
use crate::admission::tls::{receive, receive_at_most, send};
use crate::api;
use crate::events::Events;

/// The time for the handshake and the review of the token, and for a proxy to put an update in force.
const TIMEOUTS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(30));
/// The longest time between two updates, without and with somebody who watches the requests.
const PULSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(100));
/// The most connections in all, and from one address. Any pod can connect.
const MAX_CONNECTIONS: (usize, usize) = (4096, 4);
/// The minimum time that a connection holds its slot, which limits the token reviews that one address can cause.
const MIN_STAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Feed {
    pub(super) controller: Shared,
    pub(super) client: Client,
    pub(super) events: Events,
    pub(super) acceptor: TlsAcceptor,
}

impl Feed {
    pub(super) async fn serve(self, listener: TcpListener) -> Infallible {
        let (sources, mut id) = (Rc::new(RefCell::new(BTreeMap::<u64, IpAddr>::new())), 0);
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(PULSE.1).await;
                continue;
            };
            let of_source = sources.borrow().values().filter(|other| **other == from.ip()).count();
            if sources.borrow().len() >= MAX_CONNECTIONS.0 || of_source >= MAX_CONNECTIONS.1 {
                continue;
            }
            id += 1;
            sources.borrow_mut().insert(id, from.ip());
            let (feed, sources, stay) = (self.clone(), Rc::clone(&sources), tokio::time::Instant::now() + MIN_STAY);
            tokio::task::spawn_local(async move {
                let Err(error) = feed.session(stream, id).await;
                tracing::debug!(%from, %error, "a proxy's connection has ended");
                feed.controller.change(|state| {
                    let had = state.sessions.values_mut().any(|sessions| sessions.remove(&id).is_some());
                    state.sessions.retain(|_, sessions| !sessions.is_empty());
                    if had { Stale::Writes } else { Stale::Nothing }
                });
                // The kubelet's probes end before they have cost anything.
                if error.kind() != io::ErrorKind::UnexpectedEof {
                    sleep_until(stay).await;
                }
                sources.borrow_mut().remove(&id);
            });
        }
    }

    async fn session(&self, stream: TcpStream, id: u64) -> io::Result<Infallible> {
        stream.set_nodelay(true)?;
        let greeting = async {
            let mut stream = self.acceptor.accept(stream).await?;
            let hello = receive(&mut stream).await?;
            io::Result::Ok((self.authenticate(hello).await, stream))
        };
        let (proxies, mut stream) = timeout(TIMEOUTS.0, greeting).await??;
        let why = match proxies {
            Ok((key, uid)) => self.supply(&mut stream, (&key, &uid), id).await.map_err(io::Error::other)?,
            Err(why) => why,
        };
        timeout(
            TIMEOUTS.0,
            send(&mut stream, &GatewayUpdate { refusal: Some(why.clone()), ..GatewayUpdate::default() }),
        )
        .await??;
        Err(io::Error::other(why))
    }

    /// The ServiceAccount of a token, with its UID.
    async fn authenticate(&self, hello: GatewayHello) -> Result<(Key, String), String> {
        let (audiences, token) = (Some(vec![GATEWAY_CONTROLLER.to_owned()]), Some(hello.token.reveal().to_owned()));
        let review = TokenReview { spec: TokenReviewSpec { audiences, token }, ..TokenReview::default() };
        let reviewed = Api::all(self.client.clone()).create(&PostParams::default(), &review).await;
        let status =
            reviewed.map_err(|error| api::problem("create TokenReviews", &error).what)?.status.unwrap_or_default();
        // An authenticator that ignores audiences accepts the token without naming ours.
        let is_ours = status.audiences.iter().flatten().any(|audience| audience == GATEWAY_CONTROLLER);
        let user = status.user.filter(|_| is_ours && status.authenticated == Some(true)).unwrap_or_default();
        let account =
            user.username.as_ref().and_then(|name| name.strip_prefix("system:serviceaccount:")?.split_once(':'));
        let (namespace, name) = account.ok_or("the API server does not accept the pod's token")?;
        Ok((Key::new(namespace, name), user.uid.unwrap_or_default()))
    }

    /// Sends updates for as long as the account is that of a set of proxies, and then says why not.
    async fn supply(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        (key, uid): (&Key, &str),
        id: u64,
    ) -> io::Result<String> {
        let (controller, mut news) = (&self.controller, self.controller.news.subscribe());
        let (mut has, mut due) = (None::<Published>, Instant::now());
        loop {
            news.mark_unchanged();
            let (now, revision, update) = {
                let mut state = controller.state.borrow_mut();
                // An account of that name which somebody else has made is not the proxies'.
                let is_ours = state.objects.get(Kind::ServiceAccount, key).is_some_and(|account| account.uid == uid);
                let Some(now) = state.published.get(key).filter(|_| is_ours).cloned() else {
                    return Ok(format!("the service account {key} is not that of a Gateway's proxies"));
                };
                state.requests.handle_timeout(Instant::now());
                if state.counted_until.take_if(|until| *until < Instant::now()).is_some() {
                    state.requests.figures.clear();
                }
                state.sessions.entry(key.clone()).or_default().entry(id).or_default();
                let update = GatewayUpdate {
                    settings: has.is_none().then(|| controller.settings.proxy_text()),
                    is_tapped: state.requests.is_tapped(),
                    is_counted: state.counted_until.is_some(),
                    ..difference(has.as_ref(), &now)
                };
                (now, state.revision, update)
            };
            let (is_watched, is_empty) = (
                update.is_tapped || update.is_counted,
                update.listeners.is_none() && update.sites.is_empty() && update.pools.is_empty(),
            );
            if !is_empty || due <= Instant::now() + if is_watched { PULSE.0 - PULSE.1 } else { Duration::ZERO } {
                let exchange = async {
                    send(stream, &{ update }).await?;
                    receive_at_most::<GatewayNews>(stream, MAX_NEWS_BYTES).await
                };
                self.take(key, timeout(TIMEOUTS.1, exchange).await??);
                due = Instant::now() + PULSE.0;
            }
            has = Some(now);
            controller.change(|state| {
                let before = state.sessions.entry(key.clone()).or_default().insert(id, revision);
                if before == Some(revision) { Stale::Nothing } else { Stale::Writes }
            });
            let pause = if is_watched { PULSE.1 } else { due.saturating_duration_since(Instant::now()) };
            tokio::select! {
                _ = timeout(pause, news.changed()) => {}
                // A proxy says nothing unasked, so this is its end.
                _ = tokio::io::AsyncReadExt::read_u8(stream) => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        }
    }

    fn take(&self, key: &Key, news: GatewayNews) {
        let mut state = self.controller.state.borrow_mut();
        if state.counted_until.is_some() {
            state.requests.add_figures(&news.figures);
        }
        if !news.lines.is_empty() {
            self.controller.has_lines.notify_waiters();
        }
        state.requests.add_lines(news.lines, news.lost_lines);
        let owner = state.outcome.proxies.get(key).map(|proxies| &proxies.owner);
        if let Some(owner) = owner.and_then(|(kind, key)| Some(state.objects.get(*kind, key)?.reference(*kind))) {
            for problem in news.problems.iter().take(10) {
                self.events.warning(
                    &owner,
                    "OverlayProxyFault",
                    &format!("{}. Why: {}. Next: {}", problem.what, problem.why, problem.next),
                );
            }
        }
    }
}

/// The changes from what a proxy has.
pub(super) fn difference(has: Option<&Published>, now: &Published) -> GatewayUpdate {
    let (nothing, mut update) = (Published::default(), GatewayUpdate::default());
    let before = has.unwrap_or(&nothing);
    if has.is_none() || before.plan.listeners != now.plan.listeners {
        update.listeners = serde_json::to_string(&now.plan.listeners).ok();
    }
    if !Arc::ptr_eq(&before.plan, &now.plan) {
        let none = BTreeMap::new();
        for listener in
            now.plan.sites.keys().chain(before.plan.sites.keys().filter(|it| !now.plan.sites.contains_key(*it)))
        {
            let [before, now] = [before, now].map(|it| it.plan.sites.get(listener).unwrap_or(&none));
            let sites = changes(before, now)
                .map(|(name, text)| (listener.clone(), name.clone(), text.map(|it| it.to_string())));
            update.sites.extend(sites);
        }
    }
    if !Arc::ptr_eq(&before.instances, &now.instances) {
        update.pools =
            changes(&before.instances, &now.instances).map(|(key, all)| (key.clone(), all.cloned())).collect();
    }
    update
}

/// The keys whose values differ, each with its new one.
fn changes<'a, V: PartialEq>(
    before: &'a BTreeMap<String, V>,
    now: &'a BTreeMap<String, V>,
) -> impl Iterator<Item = (&'a String, Option<&'a V>)> {
    let gone = before.keys().filter(|key| !now.contains_key(*key)).map(|key| (key, None));
    now.iter().filter(|(key, value)| before.get(*key) != Some(value)).map(|(key, value)| (key, Some(value))).chain(gone)
}
