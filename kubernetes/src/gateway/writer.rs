//! Writes to the API server whatever differs from what it should be: statuses, the objects of the proxies, the mesh's ConfigMaps, and the
//! GatewayClass.
//!
//! Only the leader writes. A status is written only over the version that it was worked out from. No write is sent twice for the same version.

pub(super) mod changes;
mod notices;
mod request;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kube::Client;
use tokio::time::{sleep, timeout};

use self::changes::{ObjectChange, WriteAction};
use self::request::{ApiWrite, WriteError};
use super::kind::{Kind, ObjectId};
use super::objects::Objects;
use super::outcome::ObjectVerdict;
use super::state::{ControllerState, GatewayController};
use super::status::GracePeriod;
use super::workload;
use crate::events::EventRecorder;

/// The time that proxies get to connect to a new leader or after a lost session, before a status says that there are none.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The pause before a write that has failed is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(3);
/// The pause before a status that has had no effect is written again.
const REPEAT_AFTER: Duration = Duration::from_secs(300);
/// The shortest time between two writes over the same version, and between two statuses of a Gateway, which every new route changes.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time between two comparisons.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The most writes that one comparison finds.
const MAX_BATCH: usize = 256;
const MAX_IN_FLIGHT: usize = 8;
/// The most Ingresses that get a lesser warning: about as many events as can be written before they are due again.
const MAX_WARNINGS: usize = 512;

pub(super) struct ApiWriter<'a> {
    pub(super) controller: &'a GatewayController,
    pub(super) client: Client,
    /// The events about refused Ingresses. They have their own queue, so that many warnings delay no refusal.
    pub(super) refusals: EventRecorder,
    pub(super) warnings: EventRecorder,
    /// The controller's certificate, in PEM.
    pub(super) certificate: &'a str,
}

impl ApiWriter<'_> {
    pub(super) async fn run(self) -> Infallible {
        loop {
            self.write_while_leading().await;
            self.expire_reconnecting();
            self.wait_for_change(MIN_INTERVAL).await;
        }
    }

    async fn write_while_leading(&self) {
        let started = Instant::now();
        let mut recent = RecentWrites::default();
        while self.may_write() {
            self.expire_reconnecting();
            let grace_period = if started.elapsed() < GRACE_PERIOD { GracePeriod::Running } else { GracePeriod::Over };
            let comparison_started = Instant::now();
            self.report_ingresses();
            let writes = self.due_writes(&mut recent, grace_period);
            let comparison_time = comparison_started.elapsed();

            for batch in writes.chunks(MAX_IN_FLIGHT) {
                if !self.may_write() {
                    return;
                }
                let results = join_all(batch.iter().map(|write| write.send(&self.client))).await;
                for (write, result) in batch.iter().zip(results) {
                    self.handle_result(&write.change, result, &mut recent);
                }
            }

            // Comparing takes at most a fifth of the time, so that routes do not wait for it.
            sleep(comparison_time * 4 + Duration::from_millis(20)).await;
            if writes.is_empty() {
                let awaits_proxies = !self.controller.state.borrow().reconnecting.is_empty();
                let expects_work = awaits_proxies || recent.may_hold_back() || started.elapsed() < GRACE_PERIOD * 2;
                self.wait_for_change(if expects_work { MIN_INTERVAL } else { IDLE_INTERVAL }).await;
            }
        }
    }

    /// Reads the clock itself, because the process may have been frozen since anybody else did.
    fn may_write(&self) -> bool {
        let state = self.controller.state.borrow();
        state.revision > 0 && state.role.may_write(Instant::now())
    }

    fn expire_reconnecting(&self) {
        self.controller.state.borrow_mut().reconnecting.retain(|_, since| since.elapsed() < GRACE_PERIOD);
    }

    async fn wait_for_change(&self, at_most: Duration) {
        let _ = timeout(at_most, self.controller.wake_writer.notified()).await;
    }

    fn due_writes(&self, recent: &mut RecentWrites, grace_period: GracePeriod) -> Vec<ApiWrite> {
        let mut state = self.controller.state.borrow_mut();
        recent.remove_expired();

        let mut writes = Vec::new();
        let mut still_failing = BTreeSet::new();
        for change in changes::all(&state, &self.controller.settings, self.certificate, grace_period) {
            let Some(version) = state.objects.version(change.object.kind) else { continue };
            if state.write_errors.contains_key(&change.object) {
                still_failing.insert(change.object.clone());
            }
            if recent.admit(&change, &state.objects) {
                writes.push(ApiWrite { change, version });
            }
            if writes.len() == MAX_BATCH {
                return writes;
            }
        }

        // A write that is no longer needed will never succeed, and must not stay a problem.
        state.write_errors.retain(|object, _| still_failing.contains(object));
        writes
    }

    /// An Ingress has no conditions, so events say what is wrong with it.
    fn report_ingresses(&self) {
        let state = self.controller.state.borrow();
        notices::report(&state, &self.refusals);

        let mut warned = 0;
        for ingress in state.objects.ingresses.iter() {
            let Some(ObjectVerdict::Ingress { verdict, .. }) = state.outcome.verdicts.get(&ingress.meta.id()) else {
                continue;
            };

            if verdict.is_refused() {
                let refusals: Vec<_> = verdict.refusals.iter().map(ToString::to_string).collect();
                let message = format!("It is not served: {}", refusals.join("; "));
                self.refusals.warning(&ingress.meta.reference(), "OverlayIngressRefused", &message);
            } else if verdict.differences().next().is_some() && warned < MAX_WARNINGS {
                let warnings: Vec<_> = verdict.differences().map(ToString::to_string).collect();
                let message = format!("It is served, but {}", warnings.join("; "));
                self.warnings.warning(&ingress.meta.reference(), "OverlayIngressIncomplete", &message);
                warned += 1;
            }
        }
    }

    fn handle_result(&self, change: &ObjectChange, result: Result<(), WriteError>, recent: &mut RecentWrites) {
        // One of our own objects may be deleted again before the watch has shown it.
        let is_own_object = !matches!(change.action, WriteAction::PatchStatus(_));
        if result.is_err() || is_own_object {
            recent.allow_retry(&change.object);
        }

        let ControllerState { write_errors, outcome, .. } = &mut *self.controller.state.borrow_mut();
        let Err(error) = result else {
            write_errors.remove(&change.object);
            return;
        };

        let why = error.to_string();
        if write_errors.get(&change.object) != Some(&why) {
            tracing::warn!(why, "a write has failed, and is tried again");
        }
        write_errors
            .retain(|object, _| outcome.proxies.contains_key(&object.key) || outcome.mesh.contains_key(&object.key));
        write_errors.insert(change.object.clone(), why);
    }
}

/// The last write to each object, which holds back repetitions.
#[derive(Default)]
struct RecentWrites(BTreeMap<ObjectId, LastWrite>);

struct LastWrite {
    /// The object's `resourceVersion` at that time.
    version: String,
    digest: String,
    sent: Instant,
    expires_after: Duration,
}

impl RecentWrites {
    /// Records a change as sent, unless it repeats the last one or comes too soon after it.
    fn admit(&mut self, change: &ObjectChange, objects: &Objects) -> bool {
        let existing = objects.metadata(change.object.kind, &change.object.key);
        let version = existing.map(|object| object.resource_version.clone()).unwrap_or_default();
        let digest = match &change.action {
            WriteAction::PatchStatus(body) | WriteAction::Create(body) | WriteAction::Apply(body) => {
                workload::hash(&body.to_string())
            }
            WriteAction::ApplyUnlessForeign(manifest) => manifest.hash.clone(),
            WriteAction::Delete { uid } => uid.clone(),
        };

        if let Some(last) = self.0.get(&change.object) {
            let is_repetition = last.version == version && last.digest == digest;
            let is_throttled = last.version == version || change.object.kind == Kind::Gateway;
            if is_repetition || is_throttled && last.sent.elapsed() < MIN_INTERVAL {
                return false;
            }
        }

        let write = LastWrite { version, digest, sent: Instant::now(), expires_after: REPEAT_AFTER };
        self.0.insert(change.object.clone(), write);
        true
    }

    fn allow_retry(&mut self, object: &ObjectId) {
        if let Some(last) = self.0.get_mut(object) {
            last.sent = Instant::now();
            last.expires_after = RETRY_AFTER;
        }
    }

    fn remove_expired(&mut self) {
        self.0.retain(|_, last| last.sent.elapsed() < last.expires_after);
    }

    /// Whether a write may become due soon, without any change in the cluster.
    fn may_hold_back(&self) -> bool {
        self.0.values().any(|last| last.sent.elapsed() < RETRY_AFTER * 2)
    }
}
