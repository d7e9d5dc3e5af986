//! This host's registry of instances and their checks. It is saved on disk, so a restart loses neither a registration nor the
//! remaining time of a TTL check.
//!
//! Its file also dates the services of the configuration.

mod attached;
mod causes;
mod container_limits;
mod home;
mod host;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use overlay_config::ServicesConfig;
use overlay_control::api::CheckInfo;
use overlay_services::Catalogue;
use overlay_services::consul::NODE_MAINTENANCE;
use overlay_services::health::HealthChange;
use overlay_wire::gossip::services::{TimedDefinition, next_definition_time};
use overlay_wire::service::{CheckProbe, CheckSpec, Health, Instance, Registration, SpecError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::entry::{HomeContainer, MAINTENANCE, OwningEndpoint, RegistrationSource, RegistryEntry, SavedEntry};
use crate::health::events::EventLog;
use crate::storage::{StateDir, StateFileError, TwoSlotFile};

pub(crate) use container_limits::RegistryActor;
pub(crate) use home::OrphanedInstance;
pub(crate) use host::UnreachableReason;
pub(super) use runs::DueCheck;

pub(crate) const FILE: &str = "services";
pub(crate) const VERSION: u16 = 2;
/// The key of the entry that holds the checks of the host. No instance has an empty id.
const HOST: &str = "";
/// The most instances of one host.
const MAX_INSTANCES: usize = 4096;

/// Why something was not registered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// A value is invalid.
    #[error("{0}")]
    Spec(#[from] SpecError),
    /// There is nothing of this name.
    #[error("there is no {what} `{name}` on this host")]
    Unknown {
        /// An instance, a check, a service.
        what: &'static str,
        /// Its name.
        name: String,
    },
    /// The configuration file owns the entry.
    #[error("{what} `{name}` is set by the configuration file")]
    OfFile {
        /// An instance or a service.
        what: &'static str,
        /// Its name.
        name: String,
    },
    /// The host has too many instances.
    #[error("this host has {MAX_INSTANCES} instances already")]
    Full,
    /// A container asked to change an instance that is somewhere else.
    #[error("instance `{0}` is not in your container")]
    NotOwn(String),
    /// A container has registered as many as it may.
    #[error("a container has {} instances at most", container_limits::MAX_PER_CONTAINER)]
    ShareUsed,
    /// A result was reported for a check without a TTL.
    #[error("check `{0}` runs by itself: only a TTL check accepts status updates")]
    NotTtl(String),
    /// The change could not be saved, and was rolled back.
    #[error("{0}")]
    State(#[from] StateFileError),
}

/// The treatment of existing checks that a new registration of their instance omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnnamedChecks {
    /// They stay if they fit, because they were registered separately.
    Stay,
    /// They are removed: the registration is complete.
    Go,
}

/// The contents of the state file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct SavedRegistry {
    instances: Vec<SavedEntry>,
    /// The checks of the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<SavedEntry>,
    /// The host's addresses on the overlay.
    addresses: Vec<IpAddr>,
    /// The services of the configuration when it was read last, and those that have left it.
    configured: BTreeMap<String, TimedDefinition>,
    maintenance: Option<String>,
    index: u64,
}

#[derive(Debug, Default)]
struct RegistryState {
    /// Instances by id, and the checks of the host under [`HOST`].
    entries: BTreeMap<String, RegistryEntry>,
    addresses: Vec<IpAddr>,
    /// Entries that the change being saved has replaced or removed, for rollback. They too are removed with their containers.
    displaced: BTreeMap<String, RegistryEntry>,
    configured: BTreeMap<String, TimedDefinition>,
    maintenance: Option<String>,
    index: u64,
}

/// Everything registered here.
#[derive(Debug)]
pub(crate) struct ServiceRegistry {
    state: Mutex<RegistryState>,
    directory: Arc<StateDir>,
    file: Mutex<TwoSlotFile>,
    /// Whether something changed that is not on disk.
    is_unsaved: AtomicBool,
    changed: watch::Sender<u64>,
    events: EventLog,
}

impl ServiceRegistry {
    /// Loads the saved registry.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>, events: EventLog, now: Instant) -> Result<Self, StateFileError> {
        let (file, loaded) = TwoSlotFile::open(directory, FILE, VERSION)?;
        let saved: SavedRegistry = loaded.map_or_else(SavedRegistry::default, |loaded| {
            serde_json::from_slice(&loaded.payload).unwrap_or_else(|error| {
                tracing::error!(cause = %error, "the services that were kept cannot be read; register them again");
                SavedRegistry::default()
            })
        });
        let SavedRegistry { instances, host, addresses, configured, maintenance, index } = saved;
        let entries = instances.into_iter().take(MAX_INSTANCES).chain(host);
        let entries =
            entries.map(|saved| (saved.registration.id.clone(), RegistryEntry::restore(saved, now))).collect();
        let state = RegistryState { entries, addresses, displaced: BTreeMap::new(), configured, maintenance, index };
        let changed = watch::Sender::new(0);
        Ok(Self {
            state: Mutex::new(state),
            directory: Arc::clone(directory),
            file: Mutex::new(file),
            is_unsaved: AtomicBool::new(false),
            changed,
            events,
        })
    }

    /// Subscribes to changes that must be published.
    #[must_use]
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// The highest catalogue index that an earlier run may have given to clients.
    #[must_use]
    pub(crate) fn index(&self) -> u64 {
        self.state.lock().index
    }

    /// Records the latest catalogue index.
    pub(crate) fn note_index(&self, index: u64) {
        self.state.lock().index = index;
        self.is_unsaved.store(true, Relaxed);
    }

    /// Applies a change, saves it and notifies subscribers. Rolls it back if saving fails.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut RegistryState) -> Result<T, RegistryError>,
    ) -> Result<T, RegistryError> {
        self.change_with(change, write)
    }

    /// Like [`Self::change`], for a change that takes traffic away from an instance if `is_closing`. That may be needed to stop an
    /// attack, so a failing disk leaves it to [`Self::flush`].
    fn change_or_close<T>(
        &self,
        is_closing: bool,
        change: impl FnOnce(&mut RegistryState) -> Result<T, RegistryError>,
    ) -> Result<T, RegistryError> {
        self.change_with(change, |file, saved| match write(file, saved) {
            Err(_) if is_closing => {
                self.is_unsaved.store(true, Relaxed);
                Ok(())
            }
            outcome => outcome,
        })
    }

    fn change_with<T>(
        &self,
        change: impl FnOnce(&mut RegistryState) -> Result<T, RegistryError>,
        write: impl FnOnce(&mut TwoSlotFile, &SavedRegistry) -> Result<(), StateFileError>,
    ) -> Result<T, RegistryError> {
        self.directory.await_release();

        // The file lock serialises changes. The state is unlocked during the write, because gossip reads it constantly.
        let mut file = self.file.lock();
        let mut state = self.state.lock();
        let now = Instant::now();
        let before = save(&state, now);
        let outcome = change(&mut state)?;
        let after = save(&state, now);
        let restored = |old: &SavedEntry| (old.registration.id.clone(), RegistryEntry::restore(old.clone(), now));
        state.displaced = only_in(&before, &after).map(restored).collect();
        drop(state);
        let written = write(&mut file, &after);
        let mut state = self.state.lock();
        let displaced = std::mem::take(&mut state.displaced);
        if let Err(error) = written {
            // Roll back only this change, and keep concurrent changes to other instances.
            for new in only_in(&after, &before) {
                state.entries.remove(&new.registration.id);
            }
            state.entries.extend(displaced);
            state.maintenance = before.maintenance;
            drop(state);
            // A reader may have seen the change.
            self.notify_changed();
            return Err(error.into());
        }
        drop((state, file));
        self.notify_changed();
        Ok(outcome)
    }

    fn notify_changed(&self) {
        self.changed.send_modify(|count| *count += 1);
    }

    /// Saves changes that were not written at once, such as check results. Returns whether the disk has them all.
    pub(crate) fn flush(&self) -> bool {
        let mut file = self.file.lock();
        if self.is_unsaved.swap(false, Relaxed) {
            let saved = save(&self.state.lock(), Instant::now());
            if let Err(error) = write(&mut file, &saved) {
                self.is_unsaved.store(true, Relaxed);
                tracing::debug!(cause = %error, "the state of checks is not kept for now");
                return false;
            }
        }
        true
    }

    /// Registers or replaces an instance, and returns whether it is new.
    ///
    /// # Errors
    /// When a value is invalid, the host has too many instances, or saving fails.
    pub(crate) fn register(
        &self,
        registration: Registration,
        origin: RegistrationSource,
        unnamed: UnnamedChecks,
    ) -> Result<bool, RegistryError> {
        let registration = registration.complete()?;
        self.change(|state| {
            let whole = with_retained_checks(state, &registration, unnamed)?;
            let is_new = insert(state, whole, origin, RegistryActor::Host)?;
            if let Some(entry) = state.entries.get_mut(&registration.id) {
                // The registration refers to the container that has the address now.
                (entry.home, entry.is_away, entry.listener) = (None, false, None);
            }
            Ok(is_new)
        })
    }

    /// Removes an instance.
    ///
    /// # Errors
    /// When it is unknown or set by the configuration file.
    pub(crate) fn deregister(&self, by: RegistryActor, id: &str) -> Result<(), RegistryError> {
        self.change_or_close(true, |state| {
            let entry = state.entries.get(id).filter(|_| id != HOST).ok_or_else(|| unknown("instance", id))?;
            by.may_change(entry)?;
            if entry.origin == RegistrationSource::File {
                return Err(RegistryError::OfFile { what: "instance", name: id.to_owned() });
            }
            state.entries.remove(id);
            Ok(())
        })
    }

    fn with<T>(
        &self,
        id: &str,
        change: impl FnOnce(&mut RegistryEntry) -> Result<T, RegistryError>,
    ) -> Result<T, RegistryError> {
        self.change(|state| change(instance_mut(state, id)?))
    }

    /// Adds a check to an instance, replacing any with the same id.
    ///
    /// # Errors
    /// When the instance is unknown or set by the configuration file, a value is invalid, or saving fails.
    pub(crate) fn set_check(&self, by: RegistryActor, instance: &str, check: CheckSpec) -> Result<(), RegistryError> {
        self.change(|state| {
            let id = check.id.clone();
            change_checks(state, by, instance, |checks| {
                checks.retain(|known| known.id != id);
                checks.push(check);
            })?;
            if let Some(check) = state.entries.get_mut(instance).and_then(|entry| entry.checks.get_mut(&id)) {
                check.is_of_container = by != RegistryActor::Host;
            }
            Ok(())
        })
    }

    /// Removes a check from its instance.
    ///
    /// # Errors
    /// When the check is unknown, its instance is set by the configuration file, or saving fails.
    pub(crate) fn remove_check(&self, by: RegistryActor, id: &str) -> Result<(), RegistryError> {
        self.change(|state| {
            let owner = by.owner_of_check(state, id)?.registration.id.clone();
            let without = |checks: &mut Vec<CheckSpec>| checks.retain(|known| known.id != id);
            if owner == HOST { host::change_checks(state, without) } else { change_checks(state, by, &owner, without) }
        })
    }

    /// Adds metadata to an instance, overwriting existing keys.
    ///
    /// # Errors
    /// When the instance is unknown or set by the configuration file, a value is invalid, or saving fails.
    pub(crate) fn add_meta(
        &self,
        by: RegistryActor,
        id: &str,
        pairs: BTreeMap<String, String>,
    ) -> Result<(), RegistryError> {
        self.with(id, |entry| {
            by.may_change(entry)?;
            if entry.origin == RegistrationSource::File {
                return Err(RegistryError::OfFile { what: "instance", name: id.to_owned() });
            }
            let mut next = entry.registration.clone();
            next.meta.extend(pairs);
            entry.registration = next.complete()?;
            Ok(())
        })
    }

    /// Sets the share of new connections of an instance.
    ///
    /// # Errors
    /// When the instance is unknown, the weight is invalid, or saving fails.
    pub(crate) fn set_weight(&self, id: &str, weight: u16) -> Result<(), RegistryError> {
        self.with(id, |entry| {
            let next = Registration { weight, ..entry.registration.clone() };
            entry.registration = next.complete()?;
            Ok(())
        })
    }

    /// Starts or stops draining an instance.
    ///
    /// # Errors
    /// When the instance is unknown, or saving fails.
    pub(crate) fn set_draining(&self, id: &str, draining: bool) -> Result<(), RegistryError> {
        self.change_or_close(draining, |state| {
            let entry = instance_mut(state, id)?;
            (entry.draining, entry.ending) = (draining, None);
            Ok(())
        })
    }

    /// Starts maintenance of an instance, or of the host if `id` is `None`. Without a reason, ends it.
    ///
    /// # Errors
    /// When the instance is unknown, or saving fails.
    pub(crate) fn set_maintenance(
        &self,
        by: RegistryActor,
        id: Option<&str>,
        reason: Option<String>,
    ) -> Result<(), RegistryError> {
        self.change_or_close(reason.is_some(), |state| {
            match id {
                Some(id) => {
                    let entry = instance_mut(state, id)?;
                    by.may_change(entry)?;
                    entry.maintenance = reason;
                }
                None => state.maintenance = reason,
            }
            Ok(())
        })
    }

    /// Forgets the services that have left the configuration, so that their removal does not reach another cluster.
    pub(crate) fn erase_removals(&self) {
        let erased = self.change(|state| {
            state.configured.retain(|_, version| version.definition.is_some());
            Ok(())
        });
        if let Err(error) = erased {
            tracing::error!(cause = %error, "the saved services remain; remove them before this host joins again");
        }
    }

    /// Applies the configuration file. Changed definitions supersede those in `heard`.
    ///
    /// # Errors
    /// When saving fails. The change still applies and is saved later; a restart would read it from the file again.
    pub(crate) fn apply(
        &self,
        services: &ServicesConfig,
        heard: &Catalogue,
        now_ms: u64,
    ) -> Result<(), StateFileError> {
        let mut file = self.file.lock();
        let mut state = self.state.lock();
        state.apply_file(services, heard, now_ms);
        let saved = save(&state, Instant::now());
        drop(state);
        let written = write(&mut file, &saved);
        if written.is_err() {
            self.is_unsaved.store(true, Relaxed);
        }
        drop(file);
        self.notify_changed();
        written
    }

    /// The instances to publish, by id: all except those with an absent container or an address outside the prefixes.
    #[must_use]
    pub(crate) fn published(&self) -> BTreeMap<String, Instance> {
        let state = self.state.lock();
        let of_host = state.host_checks();
        let visible = state.instances().filter(|(_, entry)| !entry.is_away && !entry.is_out_of_prefix);
        visible.filter_map(|(id, entry)| Some((id.clone(), entry.published(&of_host, &state.addresses)?))).collect()
    }

    /// All instances, by id.
    #[must_use]
    pub(crate) fn instances(&self) -> BTreeMap<String, Instance> {
        let state = self.state.lock();
        let of_host = state.host_checks();
        state.instances().map(|(id, entry)| (id.clone(), entry.instance(&of_host))).collect()
    }

    /// The services of the configuration and those that have left it, each with the time of its last change.
    #[must_use]
    pub(crate) fn configured(&self) -> BTreeMap<String, TimedDefinition> {
        self.state.lock().configured.clone()
    }

    /// All registrations with their origins.
    #[must_use]
    pub(crate) fn registrations(&self) -> Vec<(Registration, RegistrationSource)> {
        self.state.lock().instances().map(|(_, entry)| (entry.registration.clone(), entry.origin)).collect()
    }

    /// The maintenance reasons that `by` may see, by the id of their synthetic check.
    pub(crate) fn reasons_for(&self, by: RegistryActor) -> BTreeMap<String, String> {
        let state = self.state.lock();
        let own = state.instances().filter(|(_, entry)| by.owns(entry));
        let own = own.filter_map(|(id, entry)| Some((format!("{MAINTENANCE}{id}"), entry.maintenance.clone()?)));
        let of_host = state.maintenance.clone().filter(|_| by == RegistryActor::Host);
        own.chain(of_host.map(|reason| (NODE_MAINTENANCE.to_owned(), reason))).collect()
    }

    /// Every check.
    #[must_use]
    pub(crate) fn checks(&self) -> Vec<CheckInfo> {
        self.checks_for(RegistryActor::Host)
    }

    /// The checks whose details `by` may see. A container sees only its own.
    #[must_use]
    pub(crate) fn checks_for(&self, by: RegistryActor) -> Vec<CheckInfo> {
        let state = self.state.lock();
        let all = state
            .entries
            .values()
            .filter(|entry| by.owns(entry))
            .flat_map(|entry| entry.checks.values().map(move |check| (entry, check)));
        all.map(|(entry, check)| CheckInfo {
            id: check.spec.id.clone(),
            name: check.spec.title(),
            instance: entry.registration.id.clone(),
            service: entry.registration.service.clone(),
            health: check.state.health(),
            output: check.state.output().to_owned(),
            spec: check.spec.clone(),
        })
        .collect()
    }

    /// Records a result for a TTL check, and returns whether there is a change to publish.
    ///
    /// # Errors
    /// When the check is unknown or has no TTL.
    pub(crate) fn report_check(
        &self,
        by: RegistryActor,
        id: &str,
        health: Health,
        output: String,
    ) -> Result<bool, RegistryError> {
        let mut state = self.state.lock();
        let check = by.owner_of_check(&mut state, id)?.checks.get_mut(id).ok_or_else(|| unknown("check", id))?;
        if !matches!(check.spec.probe, CheckProbe::Ttl(_)) {
            return Err(RegistryError::NotTtl(id.to_owned()));
        }
        let change = check.state.handle_result(health, output, Instant::now());
        drop(state);
        // Save the renewed TTL, so that it survives a restart.
        self.is_unsaved.store(true, Relaxed);
        self.note(id, change);
        Ok(change != HealthChange::None)
    }
}

impl RegistryState {
    /// See [`ServiceRegistry::apply`].
    fn apply_file(&mut self, services: &ServicesConfig, heard: &Catalogue, now_ms: u64) {
        let now = Instant::now();
        let ids: BTreeSet<&String> = services.instances.iter().map(|instance| &instance.id).collect();
        self.entries.retain(|id, entry| entry.origin != RegistrationSource::File || ids.contains(id));
        for instance in &services.instances {
            container_limits::free_check_ids(self, instance);
            let before = self.entries.remove(&instance.id);
            let entry = RegistryEntry::new(instance.clone(), RegistrationSource::File, before, now);
            self.entries.insert(instance.id.clone(), entry);
        }

        self.configured.retain(|_, version| !version.is_expired(now_ms));
        let names: BTreeSet<String> = self.configured.keys().chain(services.definitions.keys()).cloned().collect();
        for name in names {
            let definition = services.definitions.get(&name).cloned();
            let known = self.configured.get(&name);
            // An unchanged definition keeps its timestamp, so that a restart overrides no other host.
            if known.is_some_and(|known| known.definition == definition) {
                continue;
            }

            // The new one must exceed the local one too, because `heard` is empty at the start.
            let newest_ms = known.map_or(0, |known| known.at_ms).max(heard.said_at(&name));
            let at_ms = next_definition_time(newest_ms, now_ms);
            self.configured.insert(name, TimedDefinition { at_ms, definition });
        }
    }
}

/// A registration together with the checks that stay from the one before.
fn with_retained_checks(
    state: &RegistryState,
    registration: &Registration,
    unnamed: UnnamedChecks,
) -> Result<Registration, SpecError> {
    let before = state.entries.get(&registration.id).filter(|_| unnamed == UnnamedChecks::Stay);
    let known = before.into_iter().flat_map(|entry| {
        // A container's checks do not follow the id to another address.
        let is_there = entry.registration.address == registration.address;
        entry.registration.checks.iter().filter(move |check| is_there || !entry.is_container_check(&check.id))
    });
    // Some programs generate a new id at every start, so checks that differ only in their id are the same.
    let is_named = |check: &CheckSpec| {
        let is_it = |own: &CheckSpec| own.id == check.id || *own == CheckSpec { id: own.id.clone(), ..check.clone() };
        registration.checks.iter().any(is_it)
    };
    let mut staying: Vec<CheckSpec> = known.filter(|check| !is_named(check)).cloned().collect();
    loop {
        let checks = [&staying[..], &registration.checks[..]].concat();
        match (Registration { checks, ..registration.clone() }).complete() {
            // Too many or too large: drop the oldest check rather than refuse the registration.
            Err(_) if !staying.is_empty() => drop(staying.remove(0)),
            outcome => return outcome,
        }
    }
}

/// Inserts a complete registration, replacing any with its id. Returns whether it is new.
fn insert(
    state: &mut RegistryState,
    registration: Registration,
    origin: RegistrationSource,
    by: RegistryActor,
) -> Result<bool, RegistryError> {
    let id = registration.id.clone();
    by.may_use_check_ids(state, &registration)?;
    let before = state.entries.get(&id);
    if before.is_some_and(|before| before.origin == RegistrationSource::File && origin != RegistrationSource::File) {
        return Err(RegistryError::OfFile { what: "instance", name: id });
    }
    let is_new = before.is_none();
    if is_new && id != HOST && state.entries.len() - usize::from(state.entries.contains_key(HOST)) >= MAX_INSTANCES {
        return Err(RegistryError::Full);
    }
    container_limits::free_check_ids(state, &registration);
    // Many programs re-register periodically, so unchanged parts keep their state.
    let before = state.entries.remove(&id);
    state.entries.insert(id, RegistryEntry::new(registration, origin, before, Instant::now()));
    Ok(is_new)
}

/// Changes the checks of an instance. Unchanged ones keep their state.
fn change_checks(
    state: &mut RegistryState,
    by: RegistryActor,
    instance: &str,
    change: impl FnOnce(&mut Vec<CheckSpec>),
) -> Result<(), RegistryError> {
    let entry =
        state.entries.get(instance).filter(|_| instance != HOST).ok_or_else(|| unknown("instance", instance))?;
    by.may_change(entry)?;
    if entry.origin == RegistrationSource::File {
        return Err(RegistryError::OfFile { what: "instance", name: instance.to_owned() });
    }
    let mut next = entry.registration.clone();
    change(&mut next.checks);
    let (next, origin) = (next.complete()?, entry.origin);
    insert(state, next, origin, by).map(drop)
}

fn instance_mut<'a>(state: &'a mut RegistryState, id: &str) -> Result<&'a mut RegistryEntry, RegistryError> {
    state.entries.get_mut(id).filter(|_| id != HOST).ok_or_else(|| unknown("instance", id))
}

fn unknown(what: &'static str, name: &str) -> RegistryError {
    RegistryError::Unknown { what, name: name.chars().take(128).collect() }
}

/// The instances of `one` that `other` lacks or has in another form. Both are sorted by id.
fn only_in<'s>(one: &'s SavedRegistry, other: &'s SavedRegistry) -> impl Iterator<Item = &'s SavedEntry> {
    let host = one.host.iter().filter(|_| one.host != other.host);
    host.chain(one.instances.iter().filter(|entry| {
        let found = other.instances.binary_search_by_key(&&entry.registration.id, |it| &it.registration.id);
        found.ok().and_then(|at| other.instances.get(at)) != Some(entry)
    }))
}

fn write(file: &mut TwoSlotFile, saved: &SavedRegistry) -> Result<(), StateFileError> {
    file.store(&serde_json::to_vec(saved).unwrap_or_default())
}

fn save(state: &RegistryState, now: Instant) -> SavedRegistry {
    SavedRegistry {
        instances: state.instances().map(|(_, entry)| entry.save(now)).collect(),
        host: state.entries.get(HOST).map(|entry| entry.save(now)),
        addresses: state.addresses.clone(),
        configured: state.configured.clone(),
        maintenance: state.maintenance.clone(),
        index: state.index,
    }
}

#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod tests;
