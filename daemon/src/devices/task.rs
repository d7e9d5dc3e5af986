//! The task that looks after devices: their reservations, their last contacts, and their problems in `status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_control::api::Problem;
use overlay_control::{ApiError, ProblemCode, first_names};
use overlay_director::devices::{DeviceState, KnownDevice};
use overlay_wire::definition::DefinitionKind;
use tokio::sync::{Notify, watch};

use super::contacts::{DeviceContacts, SAVE_INTERVAL};
use super::reservations::DeviceReservations;
use crate::discovery::services::ServiceState;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::process::clock::unix_ms;
use crate::state::gossip_view::GossipView;

/// The interval at which this host notices that an address has become free, or that a device has moved.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct DeviceTask {
    pub(crate) contacts: Arc<DeviceContacts>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) reservations: Arc<DeviceReservations>,
    pub(crate) service_state: Arc<ServiceState>,
    /// Notified when there may be reservations without a definition.
    pub(crate) wake: Notify,
}

/// The reason why a device cannot connect.
pub(crate) struct DeviceFault {
    pub(crate) why: String,
    next: &'static str,
}

impl DeviceTask {
    /// Runs until `stop` is set. In a cluster without devices it sleeps.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut changes = self.reservations.definitions.latest.subscribe();
        self.contacts.load();

        loop {
            let has_devices = self.has_devices();
            let faults = tokio::select! {
                faults = self.follow_store() => faults,
                _ = stop.changed() => break,
            };
            self.contacts.restart_handshakes();
            self.contacts.save(SAVE_INTERVAL).await;

            tokio::select! {
                _ = stop.changed() => break,
                _ = changes.changed() => {}
                () = self.wake.notified() => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if has_devices || !faults.is_empty() => {}
            }
        }

        self.contacts.save(Duration::ZERO).await;
    }

    /// Corrects the reservations, reports the devices that cannot connect, and returns their faults by name.
    pub(crate) async fn follow_store(&self) -> BTreeMap<String, DeviceFault> {
        let _changing = self.reservations.change_lock.lock().await;
        // This fails only while the daemon stops.
        let failures = self.reservations.reconcile().await.unwrap_or_default();

        let devices = &self.gossip_view.view.load().devices;
        let mut faults = BTreeMap::new();
        for (name, error) in failures.iter().filter(|(name, _)| !devices.by_name.contains_key(*name)) {
            let why = format!("it was removed, but its addresses are not free yet: {}", error.why);
            faults.insert(name.clone(), DeviceFault { why, next: "make the state directory writable" });
        }
        for (name, known) in &devices.by_name {
            faults.extend(self.fault_of(known, failures.get(name)).map(|fault| (name.clone(), fault)));
        }
        for (key, error) in &devices.unreadable {
            let why = format!("this release cannot read its definition: {error}");
            faults.insert(
                key.name.clone(),
                DeviceFault { why, next: "upgrade this host, or run `overlayctl device rm NAME`" },
            );
        }

        self.problem_table.set(ProblemSource::Devices, problems(&faults));
        faults
    }

    fn has_devices(&self) -> bool {
        let current = self.reservations.definitions.current();
        !self.gossip_view.view.load().devices.by_name.is_empty()
            || current.of_kind(DefinitionKind::DEVICE).any(|entry| {
                overlay_definitions::trial::possible_texts(&current, entry.key(), unix_ms()).next().is_some()
            })
    }

    /// Only a device's own host reports it, and the hosts that can remove it.
    fn fault_of(&self, known: &KnownDevice, failure: Option<&ApiError>) -> Option<DeviceFault> {
        // Even an expired device keeps a container that has its address from connecting.
        let is_harmless = known.device.is_expired(unix_ms()) && known.state != DeviceState::Unreserved;
        if is_harmless || !known.is_here && !self.service_state.may_define.load(Relaxed) {
            return None;
        }

        let why = match (known.state, &known.host_name, failure) {
            (DeviceState::Active | DeviceState::Expired, ..) => return None,
            (DeviceState::Banned, ..) => "an earlier `device rm` has banned its key".to_owned(),
            (DeviceState::HostGone, None, _) => "its host is no longer a member".to_owned(),
            (DeviceState::HostGone, Some(host), _) if known.is_here => format!("{host} has another subnet now"),
            // A member that is down has no routes, and is reported by itself.
            (DeviceState::HostGone, Some(_), _) => return None,
            (DeviceState::Unreserved, _, Some(error)) => format!("{}: {}", error.what, error.why),
            (DeviceState::Unreserved, _, None) => "another device has its address or its key".to_owned(),
        };
        Some(DeviceFault { why, next: "run `overlayctl device rm NAME`, and add it again to get a new file" })
    }
}

/// Makes one problem of all faults with the same remedy.
fn problems(faults: &BTreeMap<String, DeviceFault>) -> Vec<Problem> {
    let mut by_remedy: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for (name, fault) in faults {
        by_remedy.entry(fault.next).or_default().push(name);
    }

    let problems = by_remedy.into_iter().map(|(next, names)| Problem {
        code: ProblemCode::DeviceUnusable.into(),
        what: format!("these devices cannot connect: {}", first_names(&names)),
        why: format!("{}: {}", names[0], faults[names[0]].why),
        next: next.to_owned(),
    });
    problems.collect()
}
