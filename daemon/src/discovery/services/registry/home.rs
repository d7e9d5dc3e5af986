//! Tracks the container of an instance that someone else registered for it. Such an instance outlives its container,
//! which may come back at the same address. Until then the instance is not published, because the address may go to a
//! different container.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{HomeContainer, RegistryEntry, ServiceRegistry};
use overlay_plumbing::attachment::LocalAttachment;

/// An instance whose container is not there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OrphanedInstance {
    pub(crate) id: String,
    pub(crate) address: IpAddr,
    pub(crate) container: String,
}

/// Matches instances with their containers. Returns whether there is a change to publish, and whether there is one to save.
pub(super) fn locate(
    entries: &mut BTreeMap<String, RegistryEntry>,
    attachments: &BTreeMap<String, LocalAttachment>,
) -> (bool, bool) {
    let addresses = attachments.values().flat_map(|one| one.addresses.iter().map(move |ip| (*ip, one)));
    let at = LazyCell::new(|| addresses.collect::<BTreeMap<IpAddr, &LocalAttachment>>());
    let (mut has_changed, mut is_unsaved) = (false, false);
    for entry in entries.values_mut().filter(|entry| entry.attachment.is_none()) {
        let there = at.get(&entry.registration.address).copied();
        let is_home = |there: &&LocalAttachment| entry.home.as_ref().is_none_or(|home| home.is(there));
        let host = there.filter(is_home);
        let is_away = entry.home.is_some() && host.is_none();
        has_changed |= std::mem::replace(&mut entry.is_away, is_away) != is_away;
        // Its names may have come later.
        if let Some(home) = host.map(HomeContainer::of).filter(|home| entry.home.as_ref() != Some(home)) {
            entry.home = Some(home);
            is_unsaved = true;
        }
    }
    (has_changed, is_unsaved)
}

impl ServiceRegistry {
    /// Instances that are unpublished because their container is absent.
    pub(crate) fn orphaned(&self) -> Vec<OrphanedInstance> {
        let state = self.state.lock();
        let away = state.entries.iter().filter(|(_, entry)| entry.is_away);
        let orphaned = |(id, entry): (&String, &RegistryEntry)| {
            let name = entry.home.as_ref().and_then(|home| home.names.first());
            let container = name.cloned().unwrap_or_default();
            OrphanedInstance { id: id.clone(), address: entry.registration.address, container }
        };
        away.map(orphaned).collect()
    }
}
