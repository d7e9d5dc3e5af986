//! The sessions of the proxies. Each proves by its token whose proxy it is, and gets only the routes and keys of that Gateway.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use kube::api::PostParams;
use kube::{Api, Client};
use overlay_control::api::{
    GATEWAY_CONTROLLER, GatewayHello, GatewayProxyReport, GatewayUpdate, MAX_PROXY_REPORT_BYTES, UpstreamFailure,
};
use overlay_routes::kubernetes::ObjectKey;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::timeout;

use super::objects::Staleness;
use super::state::{ProxySnapshot, SharedController};
use crate::admission::tls::{receive_at_most, send};
use crate::api;
use crate::events::EventRecorder;
use crate::problems::shortened;

/// The time for the review of the token.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a proxy to apply an update.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time between two updates.
const HEARTBEAT: Duration = Duration::from_millis(500);
/// The same while somebody watches the requests.
const WATCHED_HEARTBEAT: Duration = Duration::from_millis(100);
/// The most problems in one report of a proxy that become events.
const MAX_PROBLEMS: usize = 10;

pub(super) struct ProxyFeed {
    pub(super) controller: SharedController,
    pub(super) client: Client,
    pub(super) events: EventRecorder,
}

/// The ServiceAccount that a proxy's token belongs to.
struct ProxyAccount {
    key: ObjectKey,
    uid: String,
}

/// The reason why a proxy gets no routes.
#[derive(Debug, thiserror::Error)]
enum FeedRefusal {
    #[error("{0}")]
    ReviewFailed(String),
    #[error("the API server does not accept the pod's token")]
    InvalidToken,
    #[error("the service account {0} is not that of a Gateway's proxies")]
    UnknownAccount(ObjectKey),
}

/// An update, and the state that a proxy has after it.
struct PendingUpdate {
    update: GatewayUpdate,
    snapshot: ProxySnapshot,
    revision: u64,
}

impl ProxyFeed {
    /// Feeds one proxy. [`Self::end_session`] must follow.
    pub(super) async fn session(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        hello: GatewayHello,
        id: u64,
    ) -> io::Result<()> {
        let refusal = match timeout(REVIEW_TIMEOUT, self.authenticate(hello)).await? {
            Ok(account) => self.send_updates(&mut stream, &account, id).await?,
            Err(refusal) => refusal,
        };

        let last_update = GatewayUpdate { refusal: Some(refusal.to_string()), ..GatewayUpdate::default() };
        timeout(REVIEW_TIMEOUT, send(&mut stream, &last_update)).await??;
        Err(io::Error::other(refusal))
    }

    pub(super) fn end_session(&self, id: u64) {
        self.controller.change(|state| {
            state.failures.remove(&id);
            state.proxy_problems.remove(&id);
            let proxies =
                state.sessions.iter_mut().find_map(|(key, sessions)| sessions.remove(&id).map(|_| key.clone()));
            let Some(proxies) = proxies else { return Staleness::Nothing };

            state.sessions.retain(|_, sessions| !sessions.is_empty());
            state.reconnecting.insert(proxies, Instant::now());
            Staleness::Writes
        });
    }

    async fn authenticate(&self, hello: GatewayHello) -> Result<ProxyAccount, FeedRefusal> {
        let spec = TokenReviewSpec {
            audiences: Some(vec![GATEWAY_CONTROLLER.to_owned()]),
            token: Some(hello.token.reveal().to_owned()),
        };
        let review = TokenReview { spec, ..TokenReview::default() };
        let status = match Api::all(self.client.clone()).create(&PostParams::default(), &review).await {
            Ok(review) => review.status.unwrap_or_default(),
            Err(error) => return Err(FeedRefusal::ReviewFailed(api::problem("create TokenReviews", &error).what)),
        };

        // An authenticator that ignores audiences accepts the token without naming ours.
        let is_for_us = status.audiences.iter().flatten().any(|audience| audience == GATEWAY_CONTROLLER);
        if !is_for_us || status.authenticated != Some(true) {
            return Err(FeedRefusal::InvalidToken);
        }

        let user = status.user.unwrap_or_default();
        let account = user.username.as_ref().and_then(|name| name.strip_prefix("system:serviceaccount:"));
        let (namespace, name) = account.and_then(|account| account.split_once(':')).ok_or(FeedRefusal::InvalidToken)?;
        Ok(ProxyAccount { key: ObjectKey::new(namespace, name), uid: user.uid.unwrap_or_default() })
    }

    /// Sends updates for as long as the account is that of a set of proxies.
    async fn send_updates(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        account: &ProxyAccount,
        id: u64,
    ) -> io::Result<FeedRefusal> {
        let mut has_updates = self.controller.wake_sessions.subscribe();
        let mut active = None;
        let mut last_exchange = Instant::now();
        loop {
            has_updates.mark_unchanged();
            let Some(PendingUpdate { update, snapshot, revision }) = self.next_update(account, id, active.as_ref())
            else {
                return Ok(FeedRefusal::UnknownAccount(account.key.clone()));
            };

            let heartbeat = if update.is_tapped || update.is_counted { WATCHED_HEARTBEAT } else { HEARTBEAT };
            let has_changes = update.listeners.is_some() || !update.sites.is_empty() || !update.pools.is_empty();
            if has_changes || last_exchange.elapsed() >= heartbeat {
                let report = timeout(UPDATE_TIMEOUT, exchange(stream, update)).await??;
                self.handle_report(&account.key, id, report);
                last_exchange = Instant::now();
            }

            active = Some(snapshot);
            self.controller.change(|state| {
                let before = state.sessions.entry(account.key.clone()).or_default().insert(id, revision);
                if before == Some(revision) { Staleness::Nothing } else { Staleness::Writes }
            });

            tokio::select! {
                _ = timeout(heartbeat.saturating_sub(last_exchange.elapsed()), has_updates.changed()) => {}
                // A proxy says nothing unasked, so this is its end.
                _ = stream.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        }
    }

    /// Returns `None` if the account is not that of a set of proxies.
    fn next_update(&self, account: &ProxyAccount, id: u64, active: Option<&ProxySnapshot>) -> Option<PendingUpdate> {
        let mut state = self.controller.state.borrow_mut();
        // Somebody else may have made an account of the same name.
        if state.objects.service_accounts.get(&account.key)?.meta.uid != account.uid {
            return None;
        }
        let snapshot = state.published.get(&account.key)?.clone();
        state.sessions.entry(account.key.clone()).or_default().entry(id).or_default();

        state.requests.handle_timeout(Instant::now());
        if state.report_metrics_until.take_if(|until| *until < Instant::now()).is_some() {
            state.requests.figures.clear();
        }

        let update = GatewayUpdate {
            settings: active.is_none().then(|| self.controller.settings.proxy_text(&account.key)),
            is_tapped: state.requests.is_tapped(),
            is_counted: state.report_metrics_until.is_some(),
            max_silence_ms: state.role.silence.limit(Instant::now()).as_millis().try_into().ok(),
            ..difference(active, &snapshot)
        };
        Some(PendingUpdate { update, snapshot, revision: state.revision })
    }

    fn handle_report(&self, proxies: &ObjectKey, id: u64, report: GatewayProxyReport) {
        let mut state = self.controller.state.borrow_mut();
        if state.report_metrics_until.is_some() {
            state.requests.add_stats(&report.figures);
        }
        if !report.lines.is_empty() {
            self.controller.wake_tap.notify_waiters();
        }
        state.requests.add_lines(report.lines, report.lost_lines);
        state.failures.insert(id, UpstreamFailure::bounded(&report.failures));
        state.proxy_problems.insert(id, report.problems.iter().take(MAX_PROBLEMS).cloned().map(shortened).collect());

        if !state.is_leader {
            return;
        }
        let Some(proxies) = state.outcome.proxies.get(proxies) else { return };
        let Some(owner) = state.objects.metadata(proxies.owner.kind, &proxies.owner.key) else { return };
        for problem in report.problems.iter().take(MAX_PROBLEMS) {
            let message = format!("{}. Why: {}. Next: {}", problem.what, problem.why, problem.next);
            self.events.warning(&owner.reference(), "OverlayProxyFault", &message);
        }
    }
}

async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    update: GatewayUpdate,
) -> io::Result<GatewayProxyReport> {
    send(stream, &update).await?;
    // A full snapshot is large, and the proxy may take long to respond.
    drop(update);
    receive_at_most(stream, MAX_PROXY_REPORT_BYTES).await
}

/// The update that takes a proxy from one snapshot to another. This is where rules become text.
pub(super) fn difference(active: Option<&ProxySnapshot>, now: &ProxySnapshot) -> GatewayUpdate {
    let nothing = ProxySnapshot::default();
    let before = active.unwrap_or(&nothing);
    let mut update = GatewayUpdate::default();

    if active.is_none() || before.plan.listeners != now.plan.listeners {
        update.listeners = serde_json::to_string(&now.plan.listeners).ok();
    }

    if !Arc::ptr_eq(&before.plan, &now.plan) {
        let no_sites = BTreeMap::new();
        let removed = before.plan.sites.keys().filter(|listener| !now.plan.sites.contains_key(*listener));
        for listener in now.plan.sites.keys().chain(removed) {
            let old_sites = before.plan.sites.get(listener).unwrap_or(&no_sites);
            let new_sites = now.plan.sites.get(listener).unwrap_or(&no_sites);
            for (name, site) in changes(old_sites, new_sites) {
                update.sites.push((listener.clone(), name.clone(), site.map(|site| site.text().to_owned())));
            }
        }
    }

    if !Arc::ptr_eq(&before.instances, &now.instances) {
        for (pool, instances) in changes(&before.instances, &now.instances) {
            update.pools.insert(pool.clone(), instances.cloned());
        }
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
