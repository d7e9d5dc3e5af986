//! Schedules checks, and updates instances as results arrive and time passes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_services::eureka;
use overlay_services::health::HealthChange;
use overlay_wire::service::{CheckProbe, Health};
use tokio::sync::watch;

use super::{RegistrationSource, ServiceRegistry};

/// Upper limit on a check's timeout: six times the default of Consul's clients.
const MAX_RUN: Duration = Duration::from_secs(60);

/// A check that is due to run.
#[derive(Debug)]
pub(crate) struct DueCheck {
    pub(crate) check: String,
    /// The id of its instance.
    pub(crate) instance: String,
    /// The lease of the container whose share of the slots it uses; `None` for a check of the host.
    pub(crate) share: Option<u64>,
    /// Closed once the check is replaced or removed.
    pub(crate) cancellation: watch::Receiver<()>,
    pub(crate) service: String,
    pub(crate) probe: CheckProbe,
    pub(crate) timeout: Duration,
}

impl ServiceRegistry {
    pub(crate) fn handle_result(&self, run: &DueCheck, health: Health, output: String) {
        let mut state = self.state.lock();
        let check = state.entries.get_mut(&run.instance).and_then(|entry| entry.checks.get_mut(&run.check));
        // The check may have been removed or replaced meanwhile.
        let Some(check) = check.filter(|_| run.cancellation.has_changed().is_ok()) else { return };
        check.run = None;
        let change = check.state.handle_result(health, output, Instant::now());
        drop(state);
        self.note(&run.check, change);
    }

    pub(super) fn note(&self, id: &str, change: HealthChange) {
        match change {
            HealthChange::None => return,
            HealthChange::Turned(health) => self.events.info("check", Some(id), format!("it is {}", health.name())),
            HealthChange::Flapping(hold) => {
                let message = format!("it is flapping and counts as critical for {} s", hold.as_secs());
                self.events.warn("check-flapping", Some(id), message);
            }
        }
        self.is_unsaved.store(true, Relaxed);
        self.notify_changed();
    }

    /// Advances the timers. Returns the checks that are due, and the next deadline.
    pub(crate) fn handle_timeout(&self, now: Instant, mut jitter: impl FnMut() -> f64) -> (Vec<DueCheck>, Instant) {
        let mut next = now + Duration::from_secs(10);
        let (mut due, mut changes, mut ended, mut back) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut state = self.state.lock();
        for (instance, entry) in &mut state.entries {
            if entry.expire_stop_signal(now) {
                back.push(instance.clone());
            }
            for (id, check) in &mut entry.checks {
                let change = check.state.handle_timeout(now);
                if change != HealthChange::None {
                    changes.push((id.clone(), change));
                }
                let timeout = check.spec.deregister_after;
                let is_over = |past: Duration| !timeout.is_zero() && past >= timeout.duration();
                // A Eureka client that still sends heartbeats is alive, even if they report it as down.
                let is_heard = *id == eureka::heartbeat(instance) && !check.state.left(now).is_zero();
                if entry.origin != RegistrationSource::File
                    && !is_heard
                    && check.state.critical_for(now).is_some_and(is_over)
                {
                    ended.push(instance.clone());
                }
                if !matches!(check.spec.probe, CheckProbe::Ttl(_)) {
                    if check.due <= now {
                        // Jitter spreads the checks out. Runs of one check never overlap.
                        let interval = check.spec.interval.duration();
                        check.due = now + interval.mul_f64(0.9 + 0.2 * jitter());
                        if check.run.is_none() {
                            let home = entry.home.as_ref().filter(|_| check.is_of_container).map(|home| home.lease);
                            due.push(DueCheck {
                                check: id.clone(),
                                instance: instance.clone(),
                                share: entry.attachment.as_ref().map(|it| it.lease).or(home),
                                cancellation: check.run.insert(watch::Sender::new(())).subscribe(),
                                service: entry.registration.service.clone(),
                                probe: check.spec.probe.clone(),
                                timeout: check.spec.timeout.duration().min(MAX_RUN),
                            });
                        }
                    }
                    next = next.min(check.due);
                }
                next = check.state.poll_timeout().map_or(next, |at| next.min(at.max(now)));
            }
        }
        // Saving can wait: after a restart, these instances would just time out again.
        let ended: BTreeSet<String> = ended.into_iter().filter(|id| state.entries.remove(id).is_some()).collect();
        drop(state);
        for (id, change) in changes {
            self.note(&id, change);
        }
        if !ended.is_empty() || !back.is_empty() {
            self.is_unsaved.store(true, Relaxed);
            self.notify_changed();
        }
        for id in back {
            self.events.info("instance", Some(&id), "its container is still running: it gets connections again");
        }
        for id in ended {
            self.events.warn("instance-removed", Some(&id), "it was critical for longer than its check allows");
        }
        (due, next)
    }
}
