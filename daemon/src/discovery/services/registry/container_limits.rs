//! The limits on containers' changes to the registry, and the host's precedence over them.
//!
//! Ownership is checked as part of the change, under the registry's lock, because an id may change owner while a
//! request waits for the disk.

use std::net::IpAddr;

use overlay_wire::service::{Registration, SpecError};

use super::{
    HOST, OwningEndpoint, RegistrationSource, RegistryEntry, RegistryError, RegistryState, ServiceRegistry,
    UnnamedChecks, insert, unknown, with_retained_checks,
};

/// The most instances that a container registers: the host has room for 4,096 in all.
pub(super) const MAX_PER_CONTAINER: usize = 16;

/// The requester of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistryActor {
    /// A user of the host or a container engine, who may change every instance.
    Host,
    /// The container at this address, which may change only the instances there.
    Container(IpAddr),
}

impl RegistryActor {
    pub(super) fn owns(self, entry: &RegistryEntry) -> bool {
        match self {
            Self::Host => true,
            // An instance that waits for its container does not belong to the next one at its address.
            Self::Container(own) => entry.registration.address == own && !entry.is_away,
        }
    }

    pub(super) fn may_change(self, entry: &RegistryEntry) -> Result<(), RegistryError> {
        if self.owns(entry) { Ok(()) } else { Err(RegistryError::NotOwn(entry.registration.id.clone())) }
    }

    /// The instance that has a check. The file may repeat an id that is in use: the caller's own comes first, then the file's.
    pub(super) fn owner_of_check<'s>(
        self,
        state: &'s mut RegistryState,
        id: &str,
    ) -> Result<&'s mut RegistryEntry, RegistryError> {
        let owners = state.entries.values_mut().filter(|entry| entry.checks.contains_key(id));
        let owner = owners.min_by_key(|entry| (!self.owns(entry), entry.origin != RegistrationSource::File));
        let owner = owner.ok_or_else(|| unknown("check", id))?;
        self.may_change(owner)?;
        Ok(owner)
    }

    /// Refuses the ids of other instances' checks. The host may take those that a container chose.
    pub(super) fn may_use_check_ids(
        self,
        state: &RegistryState,
        requested: &Registration,
    ) -> Result<(), RegistryError> {
        for other in state.entries.values().filter(|other| other.registration.id != requested.id) {
            let is_taken =
                |id: &&String| other.checks.contains_key(*id) && !(self == Self::Host && other.is_container_check(id));
            if let Some(id) = requested.checks.iter().map(|check| &check.id).find(is_taken) {
                self.may_change(other)?;
                let owner = if other.registration.id == HOST { "the host" } else { &other.registration.id };
                let why = format!("the id `{id}` belongs to a check of {owner}");
                return Err(SpecError { field: "check", why }.into());
            }
        }
        Ok(())
    }
}

/// Frees the ids of checks that containers chose and `requested` needs. An instance that a container registered goes as a whole: without
/// its check it would pass for healthy.
pub(super) fn free_check_ids(state: &mut RegistryState, requested: &Registration) {
    state.entries.retain(|id, other| {
        for check in requested.checks.iter().filter(|_| *id != requested.id) {
            if other.is_container_check(&check.id) {
                tracing::warn!(instance = %id, check = %check.id, "the host takes over the id of a container's check");
                if other.is_of_container() {
                    return false;
                }
                other.checks.remove(&check.id);
                other.registration.checks.retain(|known| known.id != check.id);
            }
        }
        true
    });
}

impl ServiceRegistry {
    /// Registers an instance for the container at its address. The instance ends with that container.
    ///
    /// # Errors
    /// As [`Self::register`], and when the id belongs to somebody else or the container has used up its share.
    pub(crate) fn register_guest(
        &self,
        attachment: OwningEndpoint,
        registration: Registration,
        unnamed: UnnamedChecks,
    ) -> Result<(), RegistryError> {
        let registration = registration.complete()?;
        let by = RegistryActor::Container(registration.address);
        self.change(|state| {
            let is_its =
                |entry: &&RegistryEntry| entry.is_of_container() && entry.attachment.as_ref() == Some(&attachment);
            match state.entries.get(&registration.id) {
                Some(owner) => by.may_change(owner)?,
                None if state.entries.values().filter(is_its).count() >= MAX_PER_CONTAINER => {
                    return Err(RegistryError::ShareUsed);
                }
                None => {}
            }
            let whole = with_retained_checks(state, &registration, unnamed)?;
            insert(state, whole, RegistrationSource::Http, by)?;
            if let Some(entry) = state.entries.get_mut(&registration.id) {
                (entry.attachment, entry.home) = (Some(attachment), None);
            }
            Ok(())
        })
    }
}
