//! Keeps the addresses that the plumbing holds for `device/NAME` equal to those of this host's devices.
//!
//! The definitions decide. A reservation without one, as a crash leaves it, is released.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::ApiError;
use overlay_control::api::{AddressHold, HeldAddress};
use overlay_definitions::trial::possible_texts;
use overlay_director::StoredText as _;
use overlay_plumbing::reservations::DEVICE_OWNER;
use overlay_plumbing::{Plumber, PlumbingError, PlumbingHandle};
use overlay_routing::definitions::Definitions;
use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;
use tokio::sync::Mutex;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::process::clock::unix_ms;
use crate::state::definitions::DefinitionState;
use crate::state::host_info::StaticHostInfo;

/// Corrections per call to the plumbing. Each call rebuilds the routes, and new containers wait while it writes its files.
const BATCH_SIZE: usize = 128;

#[derive(Debug)]
pub(crate) struct DeviceReservations {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) plumbing: PlumbingHandle,
    /// Held during a correction, and from an allocation until its definition is stored.
    pub(crate) change_lock: Mutex<()>,
}

impl DeviceReservations {
    /// Reserves a free address of each family. The caller holds `change_lock`.
    pub(crate) async fn allocate(&self, name: &str) -> Result<Vec<IpAddr>, ApiError> {
        let name = name.to_owned();
        self.change(move |plumber| {
            let (ipv4, ipv6): (Vec<_>, Vec<_>) = plumber.address_book().own.into_iter().partition(Prefix::is_ipv4);
            let addresses = [ipv4, ipv6].into_iter().filter_map(|subnets| reserve_in_any(plumber, &name, &subnets));
            addresses.collect()
        })
        .await
    }

    /// Corrects the reservations, and returns the failures by device. The caller holds `change_lock`.
    pub(crate) async fn reconcile(&self) -> Result<BTreeMap<String, ApiError>, ApiError> {
        let held = self.plumbing.read(|plumber| plumber.address_book().held).await?;
        let mut failures = BTreeMap::new();

        for batch in self.corrections(&held).chunks(BATCH_SIZE).map(<[ReservationFix]>::to_vec) {
            let failed = self.change(move |plumber| {
                let attempt = |correction: ReservationFix| {
                    correction.apply(plumber).err().map(|error| (correction.name, error.into()))
                };
                Ok(Vec::from_iter(batch.into_iter().filter_map(attempt)))
            });
            failures.extend(failed.await?);
        }
        Ok(failures)
    }

    /// Compares the reservations with the definitions. Releases come first, because an address may change hands.
    fn corrections(&self, held: &[HeldAddress]) -> Vec<ReservationFix> {
        let current = self.definitions.current();
        let mut missing = self.desired(&current);
        let mut corrections = Vec::new();

        for HeldAddress { address, owner, .. } in held {
            let Some(name) = device_of(owner) else { continue };
            match missing.get(address) {
                Some(device) if device == name => _ = missing.remove(address),
                None if may_need_address_again(&current, name, *address) => {}
                _ => corrections.push(ReservationFix {
                    action: ReservationAction::Release,
                    name: name.to_owned(),
                    address: *address,
                }),
            }
        }

        corrections.extend(missing.into_iter().map(|(address, name)| ReservationFix {
            action: ReservationAction::Reserve,
            name,
            address,
        }));
        corrections
    }

    /// Returns the addresses of this host's devices. If two have the same, the first name gets it, as in the director.
    fn desired(&self, current: &Definitions) -> BTreeMap<IpAddr, String> {
        let mut desired = BTreeMap::new();
        for key in current.of_kind(DefinitionKind::DEVICE).map(|entry| entry.key()) {
            let device =
                DeviceSpec::in_force(current, key, unix_ms()).filter(|device| device.host == self.host_info.id);
            for address in device.into_iter().flat_map(|device| device.addresses) {
                desired.entry(address).or_insert_with(|| key.name.clone());
            }
        }
        desired
    }

    /// Changes reservations, and waits until the director has acted on them.
    async fn change<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Plumber) -> Result<T, PlumbingError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let networks = self.plumbing.own_networks();
        let outcome = self.plumbing.change(async move |plumber| work(plumber)).await;

        // In a full subnet, an address is cut out of a network's block.
        if !Arc::ptr_eq(&networks, &self.plumbing.own_networks()) {
            self.director.call(DirectorRequest::Networks).await??;
        }
        self.director.call(DirectorRequest::Turn).await?;
        Ok(outcome?)
    }
}

#[derive(Clone)]
struct ReservationFix {
    action: ReservationAction,
    name: String,
    address: IpAddr,
}

#[derive(Clone, Copy)]
enum ReservationAction {
    Reserve,
    Release,
}

impl ReservationFix {
    fn apply(&self, plumber: &mut Plumber) -> Result<(), PlumbingError> {
        let desired = AddressHold { address: Some(self.address), ..hold(&self.name, Prefix::host(self.address)) };
        match self.action {
            ReservationAction::Reserve => plumber.reserve_for_plugin(&desired).map(drop),
            ReservationAction::Release => plumber.release_for_plugin(self.address, &desired.owner).map(drop),
        }
    }
}

/// Reserves an address in the first subnet that has a free one. Returns `None` if there is no subnet.
fn reserve_in_any(plumber: &mut Plumber, name: &str, subnets: &[Prefix]) -> Option<Result<IpAddr, PlumbingError>> {
    let mut failure = None;
    for subnet in subnets {
        match plumber.reserve_for_plugin(&hold(name, *subnet)) {
            Ok(held) => return Some(Ok(held.address)),
            Err(error) => failure = Some(error),
        }
    }
    failure.map(Err)
}

fn hold(name: &str, within: Prefix) -> AddressHold {
    AddressHold { owner: format!("{DEVICE_OWNER}/{name}"), within, address: None, network: None, part: None }
}

/// Returns the name of the device, if one is the owner of a reservation.
pub(crate) fn device_of(owner: &str) -> Option<&str> {
    owner.strip_prefix(DEVICE_OWNER)?.strip_prefix('/')
}

/// Whether a device may need an address again: after a trial, or under a release that can read its definition.
fn may_need_address_again(current: &Definitions, name: &str, address: IpAddr) -> bool {
    let key = DefinitionId::new(DefinitionKind::DEVICE, name);
    let mut texts = possible_texts(current, &key, unix_ms());
    texts.any(|text| DeviceSpec::parse(&key, text).ok().is_none_or(|device| device.addresses.contains(&address)))
}
