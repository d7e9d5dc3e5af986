//! One registered instance with its checks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_plumbing::attachment::LocalAttachment;
use overlay_services::catalogue::CAUSE_CHECK;
use overlay_services::consul::NODE_MAINTENANCE;
use overlay_services::health::CheckState;
use overlay_wire::service::{CheckSpec, CheckStatus, Health, Instance, Registration};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::listener::{ListenScope, of_family};

/// Id prefix of the synthetic check for maintenance.
pub(super) const MAINTENANCE: &str = "_service_maintenance:";
/// Id prefix of the synthetic check for an absent container.
const AWAY_CHECK_PREFIX: &str = "_service_away:";
/// Id prefix of the synthetic check for an unreachable address.
const UNREACHABLE: &str = "_service_unreachable:";
/// Time after a stop signal at which a healthy container is assumed to keep running. It exceeds the usual timeouts of `docker stop`.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// The source of a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RegistrationSource {
    /// The configuration file.
    File,
    /// The command line.
    Cli,
    /// The HTTP API.
    Http,
    /// A label of a Docker container.
    Docker,
    /// A container's attachment by CNI.
    Cni,
}

/// The endpoint whose removal also removes an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwningEndpoint {
    /// Its name.
    pub endpoint: String,
    /// The number of its lease, which changes when the name is attached again.
    pub lease: u64,
}

/// The container at an instance's address when it was registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HomeContainer {
    /// The number of its lease.
    pub(super) lease: u64,
    network: String,
    pub(super) names: Vec<String>,
}

impl HomeContainer {
    pub(super) fn of(attachment: &LocalAttachment) -> Self {
        Self { lease: attachment.lease, network: attachment.network.clone(), names: attachment.names.clone() }
    }

    /// Whether `attachment` is this container or its replacement.
    pub(super) fn is(&self, attachment: &LocalAttachment) -> bool {
        let shares_name = || attachment.names.iter().any(|name| self.names.contains(name));
        self.lease == attachment.lease || (self.network == attachment.network && shares_name())
    }
}

/// A check as it is kept on disk.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedCheck {
    health: Health,
    left_ms: u64,
    output: String,
    #[serde(default)]
    is_of_guest: bool,
}

/// An instance as it is kept on disk.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedEntry {
    pub(super) registration: Registration,
    origin: RegistrationSource,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    attachment: Option<OwningEndpoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    home: Option<HomeContainer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    listener: Option<ListenScope>,
    /// Used only for rollback. A restart works it out again.
    #[serde(skip)]
    is_away: bool,
    draining: bool,
    #[serde(default)]
    ending: bool,
    maintenance: Option<String>,
    checks: BTreeMap<String, SavedCheck>,
}

/// A check that is being run.
#[derive(Debug)]
pub(super) struct RunningCheck {
    pub(super) spec: CheckSpec,
    pub(super) state: CheckState,
    /// Whether a container added it to its instance.
    pub(super) is_of_container: bool,
    pub(super) due: Instant,
    /// The run under way, which ends when this is dropped.
    pub(super) run: Option<watch::Sender<()>>,
}

#[derive(Debug)]
pub(super) struct RegistryEntry {
    pub(super) registration: Registration,
    pub(super) origin: RegistrationSource,
    /// The endpoint whose removal also removes the instance.
    pub(super) attachment: Option<OwningEndpoint>,
    /// Its container, if the instance outlives that container.
    pub(super) home: Option<HomeContainer>,
    /// Whether the `home` container is absent.
    pub(super) is_away: bool,
    /// The listening address of a host program that registered itself as a Consul or Eureka client.
    pub(super) listener: Option<ListenScope>,
    /// Whether its address is no longer in the host's prefixes.
    pub(super) is_out_of_prefix: bool,
    pub(super) draining: bool,
    /// The time of the container's stop signal, if that is why it drains.
    pub(super) ending: Option<Instant>,
    /// The reason, if it is in maintenance.
    pub(super) maintenance: Option<String>,
    pub(super) checks: BTreeMap<String, RunningCheck>,
    /// The reason for its bad health that other hosts are told.
    pub(super) cause: Option<String>,
    /// The time of its registration, until it has been healthy.
    pub(super) starting_since: Option<Instant>,
}

impl RegistryEntry {
    /// Makes an entry that replaces `before`. At the same address, unchanged checks keep their state. If the origin is the same too, so
    /// do the endpoint, draining and maintenance. At another address it inherits nothing.
    pub(super) fn new(
        registration: Registration,
        origin: RegistrationSource,
        before: Option<Self>,
        now: Instant,
    ) -> Self {
        let before = before.filter(|it| it.registration.address == registration.address);
        let same = before.as_ref().filter(|it| it.origin == origin);
        let attachment = same.and_then(|before| before.attachment.clone());
        let (home, is_away) = same.map_or((None, false), |before| (before.home.clone(), before.is_away));
        let (draining, ending) = same.map_or((false, None), |before| (before.draining, before.ending));
        let maintenance = same.and_then(|before| before.maintenance.clone());
        let listener = same.and_then(|before| before.listener);
        let mut old = before.map(|before| before.checks).unwrap_or_default();
        let checks = registration.checks.iter().map(|spec| {
            let unchanged = old.remove(&spec.id).filter(|check| check.spec == *spec);
            let new = || RunningCheck {
                spec: spec.clone(),
                state: CheckState::new(spec, now),
                is_of_container: false,
                due: now,
                run: None,
            };
            (spec.id.clone(), unchanged.unwrap_or_else(new))
        });
        let checks = checks.collect();
        Self {
            registration,
            origin,
            attachment,
            home,
            is_away,
            listener,
            is_out_of_prefix: false,
            draining,
            ending,
            maintenance,
            checks,
            cause: None,
            starting_since: Some(now),
        }
    }

    pub(super) fn restore(saved: SavedEntry, now: Instant) -> Self {
        let SavedEntry {
            registration,
            origin,
            attachment,
            home,
            listener,
            is_away,
            draining,
            ending,
            maintenance,
            checks: known,
        } = saved;
        let mut entry = Self::new(registration, origin, None, now);
        (entry.attachment, entry.home, entry.is_away) = (attachment, home, is_away);
        (entry.draining, entry.maintenance, entry.listener) = (draining, maintenance, listener);
        entry.ending = ending.then_some(now);
        for (id, check) in &mut entry.checks {
            if let Some(SavedCheck { health, left_ms, output, is_of_guest }) = known.get(id).cloned() {
                check.is_of_container = is_of_guest;
                check.state.resume(health, output, Duration::from_millis(left_ms), now);
            }
        }
        entry
    }

    pub(super) fn save(&self, now: Instant) -> SavedEntry {
        let saved = |check: &RunningCheck| SavedCheck {
            health: check.state.health(),
            left_ms: check.state.left(now).as_millis() as u64,
            output: check.state.output().to_owned(),
            is_of_guest: check.is_of_container,
        };
        SavedEntry {
            registration: self.registration.clone(),
            origin: self.origin,
            attachment: self.attachment.clone(),
            home: self.home.clone(),
            listener: self.listener,
            is_away: self.is_away,
            draining: self.draining,
            ending: self.ending.is_some(),
            maintenance: self.maintenance.clone(),
            checks: self.checks.iter().map(|(id, check)| (id.clone(), saved(check))).collect(),
        }
    }

    /// Whether a container registered it by itself.
    pub(super) fn is_of_container(&self) -> bool {
        self.origin == RegistrationSource::Http && self.attachment.is_some()
    }

    /// Whether it has this check, and a container chose it.
    pub(super) fn is_container_check(&self, id: &str) -> bool {
        self.checks.get(id).is_some_and(|check| check.is_of_container || self.is_of_container())
    }

    /// Starts draining because the container got a stop signal. A drain that a user requested earlier stays as it is.
    pub(super) fn end(&mut self, now: Instant) {
        if !self.draining || self.ending.is_some() {
            (self.draining, self.ending) = (true, Some(now));
        }
    }

    /// Stops draining if the container has survived its stop signal for [`STOP_TIMEOUT`]. Returns whether it did.
    pub(super) fn expire_stop_signal(&mut self, now: Instant) -> bool {
        let is_late = self.ending.is_some_and(|since| now.saturating_duration_since(since) >= STOP_TIMEOUT);
        let outlasts = is_late && self.instance(&[]).health != Health::Critical;
        if outlasts {
            (self.draining, self.ending) = (false, None);
        }
        outlasts
    }

    /// The instance as it was registered, with its own checks and those of the host.
    pub(super) fn instance(&self, of_host: &[CheckStatus]) -> Instance {
        let health = |id: &str| self.checks.get(id).map_or(Health::Critical, |check| check.state.health());
        let mut instance = self.registration.instance(health);
        // Maintenance lets open connections finish.
        instance.draining =
            self.draining || self.maintenance.is_some() || of_host.iter().any(|check| check.id == NODE_MAINTENANCE);
        let synthetic_checks = [
            (self.is_away, AWAY_CHECK_PREFIX, "Container Not There"),
            (self.is_out_of_prefix, UNREACHABLE, "Address Outside The Host's Prefixes"),
            (self.listener == Some(ListenScope::Loopback), UNREACHABLE, "Listens On Loopback Only"),
            (self.maintenance.is_some(), MAINTENANCE, "Service Maintenance Mode"),
        ];
        for (_, kind, name) in synthetic_checks.into_iter().filter(|(applies, ..)| *applies) {
            let id = format!("{kind}{}", self.registration.id);
            instance.checks.push(CheckStatus { id, name: name.to_owned(), health: Health::Critical });
        }
        instance.checks.extend_from_slice(of_host);
        instance.health = instance.checks.iter().map(|check| check.health).max().unwrap_or(Health::Passing);
        instance
    }

    /// The address published to other hosts. `overlay` holds this host's overlay addresses.
    pub(super) fn published_address(&self, overlay: &[IpAddr]) -> IpAddr {
        let registered = self.registration.address;
        let is_moved = self.listener == Some(ListenScope::Overlay) && !overlay.contains(&registered);
        of_family(overlay, registered).filter(|_| is_moved).unwrap_or(registered)
    }

    /// The instance as published; `None` if other hosts would reject it, and the whole record with it.
    pub(super) fn published(&self, of_host: &[CheckStatus], overlay: &[IpAddr]) -> Option<Instance> {
        let mut instance = self.instance(of_host);
        instance.address = self.published_address(overlay);
        instance.external &= instance.address == self.registration.address;
        if let Some(cause) = self.cause.clone().filter(|_| instance.health == Health::Critical) {
            // It comes last, so it is the first to go if there is no room.
            let id = format!("{CAUSE_CHECK}{}", self.registration.id);
            instance.checks.push(CheckStatus { id, name: cause, health: Health::Critical });
        }
        // Added checks can make it too large, and so can a longer address in its checks' names.
        while instance.check().is_err() {
            instance.checks.pop()?;
        }
        // Consul clients see the checks, not the health, so the remaining checks must imply the same health.
        if instance.checks.iter().all(|check| check.health < instance.health) {
            match instance.checks.last_mut() {
                Some(check) => check.health = instance.health,
                None => instance.draining |= instance.health == Health::Critical,
            }
        }
        Some(instance)
    }
}
