//! Keeps the addresses that the plumbing holds for `device/NAME` equal to those of this host's devices.
//!
//! The definitions decide. A reservation without one, as a crash leaves it, is released.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::ApiError;
use overlay_control::api::AddressHold;
use overlay_director::StoredText as _;
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::reservations::DEVICE_OWNER;
use overlay_routing::definitions::{Definitions, Entry};
use overlay_wire::Prefix;
use overlay_wire::definition::{Key, Kind};
use overlay_wire::device::Device;
use tokio::sync::Mutex;

use crate::changes::director_handle::{Change, DirectorHandle};
use crate::process::clock::unix_ms;
use crate::state::definitions::DefinitionState;
use crate::state::host_facts::HostFacts;

#[derive(Debug)]
pub(crate) struct Reservations {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) host_facts: Arc<HostFacts>,
    pub(crate) plumbing: PlumbingHandle,
    /// Held during a correction, and from an allocation until its definition is stored.
    pub(crate) changing: Mutex<()>,
}

impl Reservations {
    /// Reserves a free address of each family. The caller holds `changing`.
    pub(super) async fn allocate(&self, name: &str) -> Result<Vec<IpAddr>, ApiError> {
        let subnets = self.plumbing.read(|plumber| plumber.address_book().own).await?;
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = subnets.into_iter().partition(Prefix::is_ipv4);

        let mut addresses = Vec::new();
        for family in [ipv4, ipv6] {
            let mut outcome = None;
            for subnet in family {
                if outcome.insert(self.reserve(name, subnet, None).await).is_ok() {
                    break;
                }
            }
            addresses.extend(outcome.transpose()?);
        }

        self.director.call(Change::Rebuild).await?;
        Ok(addresses)
    }

    /// Corrects the reservations, and returns the failures by device. The caller holds `changing`.
    pub(super) async fn correct(&self) -> Result<BTreeMap<String, ApiError>, ApiError> {
        let held = self.plumbing.read(|plumber| plumber.address_book().held).await?;
        let current = self.definitions.current();
        let mut missing = self.wanted(&current);
        let mut failures = BTreeMap::new();
        let mut has_changed = false;

        for reservation in held {
            let Some(name) = device_of(&reservation.owner).map(str::to_owned) else { continue };
            let address = reservation.address;
            let stays = match missing.get(&address) {
                Some(wanted_by) => *wanted_by == name,
                None => may_return(&current, &name, address),
            };
            if stays {
                missing.remove(&address);
                continue;
            }

            match self
                .plumbing
                .change(async move |plumber| plumber.release_for_plugin(address, &reservation.owner))
                .await
            {
                Ok(_) => has_changed = true,
                Err(error) => _ = failures.insert(name, error.into()),
            }
        }

        for (address, name) in missing {
            match self.reserve(&name, Prefix::host(address), Some(address)).await {
                Ok(_) => has_changed = true,
                Err(error) => _ = failures.insert(name, error),
            }
        }

        if has_changed {
            self.director.call(Change::Rebuild).await?;
        }
        Ok(failures)
    }

    /// Returns the addresses of this host's devices. If two have the same, the first name gets it, as in the director.
    fn wanted(&self, current: &Definitions) -> BTreeMap<IpAddr, String> {
        let mut wanted = BTreeMap::new();
        for key in current.of_kind(Kind::DEVICE).map(|entry| entry.key()) {
            let device = Device::in_force(current, key, unix_ms()).filter(|device| device.host == self.host_facts.id);
            for address in device.into_iter().flat_map(|device| device.addresses) {
                wanted.entry(address).or_insert_with(|| key.name.clone());
            }
        }
        wanted
    }

    async fn reserve(&self, name: &str, within: Prefix, address: Option<IpAddr>) -> Result<IpAddr, ApiError> {
        let wanted =
            AddressHold { owner: format!("{DEVICE_OWNER}/{name}"), within, address, network: None, part: None };
        let networks = self.plumbing.own_networks();
        let held = self.plumbing.change(async move |plumber| plumber.reserve_for_plugin(&wanted)).await;

        // In a full subnet, the address is cut out of a network's block.
        if !Arc::ptr_eq(&networks, &self.plumbing.own_networks()) {
            self.director.call(Change::Networks).await??;
        }
        Ok(held?.address)
    }
}

/// Returns the name of the device, if one is the owner of a reservation.
pub(super) fn device_of(owner: &str) -> Option<&str> {
    owner.strip_prefix(DEVICE_OWNER)?.strip_prefix('/')
}

/// Returns a definition's text in force, and the one to which its trial may go back.
pub(super) fn possible_texts(entry: &Entry, now_ms: u64) -> impl Iterator<Item = &str> {
    let before = entry.version().content.trial_at(now_ms).and_then(|trial| trial.before.as_deref());
    entry.text_at(now_ms).into_iter().chain(before)
}

/// Whether a device may need an address again: after a trial, or under a release that can read its definition.
fn may_return(current: &Definitions, name: &str, address: IpAddr) -> bool {
    let key = Key::new(Kind::DEVICE, name);
    let mut texts = current.current(&key).into_iter().flat_map(|entry| possible_texts(entry, unix_ms()));
    texts.any(|text| Device::parse(&key, text).ok().is_none_or(|device| device.addresses.contains(&address)))
}
