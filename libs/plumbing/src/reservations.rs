//! Addresses that plugins reserve before there is an endpoint: one fsynced file per address, in the directory `held`.
//!
//! A released address stays as `cooling` until its cooldown is over. Until then, only its owner may ask for it.
//! One with an assignee stays longer: see `crate::remembered`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use overlay_control::api::HeldAddress;
use serde::{Deserialize, Serialize};

use crate::PlumbingError;
use crate::ipam::IpamOwner;
use crate::lease::{COOLDOWN, unix, write_durably};
use crate::remembered::{AddressAssignee, ReleasedAddress};

const VERSION: u32 = 1;
/// The kind of owner under which the addresses of devices are reserved, as in `device/laptop`.
pub const DEVICE_OWNER: &str = "device";

/// Whether an address is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ReservationState {
    /// Its owner has it.
    #[serde(rename = "held")]
    Reserved,
    /// Released, and in its cooldown.
    Cooling,
}

/// One reserved address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddressReservation {
    version: u32,
    /// The address.
    pub address: IpAddr,
    /// Its owner, such as `docker/POOL`.
    pub owner: String,
    /// Whether it is in use.
    pub state: ReservationState,
    /// When the state last changed, seconds since 1970.
    changed_unix: u64,
    /// The network for which its owner was assigned a part of a prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    network: Option<String>,
    /// The container that gets it back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tenant: Option<AddressAssignee>,
}

/// Returns the kind of an owner: the word before the slash.
fn kind(owner: &str) -> &str {
    owner.split('/').next().unwrap_or(owner)
}

/// All addresses that plugins have reserved on this host.
#[derive(Debug)]
pub(crate) struct PluginReservations {
    directory: PathBuf,
    known: BTreeMap<IpAddr, AddressReservation>,
}

impl PluginReservations {
    /// Loads the reservations, and removes half-written files left by a crash.
    ///
    /// # Errors
    /// When the directory cannot be made or read, or a file is damaged or of a newer release.
    pub(crate) fn open(state_dir: &Path) -> Result<Self, PlumbingError> {
        let directory = state_dir.join("held");
        fs::create_dir_all(&directory).map_err(PlumbingError::file("create", &directory))?;
        let mut known = BTreeMap::new();
        for entry in fs::read_dir(&directory).map_err(PlumbingError::file("list", &directory))? {
            let path = entry.map_err(PlumbingError::file("list", &directory))?.path();
            match path.extension().and_then(|e| e.to_str()) {
                Some("json") => {
                    let reservation = read(&path)?;
                    known.insert(reservation.address, reservation);
                }
                // It does no harm if it cannot be removed, as on a read-only disk.
                Some("tmp") => drop(fs::remove_file(&path)),
                _ => {}
            }
        }
        Ok(Self { directory, known })
    }

    /// Lists every address that is reserved or cooling down, with its owner.
    pub(crate) fn taken(&self, now: SystemTime) -> impl Iterator<Item = (IpAddr, IpamOwner)> {
        self.known.values().map(move |entry| {
            let since = unix(now).saturating_sub(entry.changed_unix);
            let owner = match entry.state {
                ReservationState::Reserved => IpamOwner::Plugin(entry.owner.clone()),
                ReservationState::Cooling => {
                    IpamOwner::Cooling(entry.owner.clone(), COOLDOWN.as_secs().saturating_sub(since))
                }
            };
            (entry.address, owner)
        })
    }

    /// Ends the cooldown of an address. A reserved address is left alone.
    ///
    /// # Errors
    /// When its file cannot be removed.
    pub(crate) fn end_cooldown(&mut self, address: IpAddr) -> Result<(), PlumbingError> {
        if self.known.get(&address).is_some_and(|entry| entry.state == ReservationState::Cooling) {
            self.remove(address)?;
        }
        Ok(())
    }

    fn remove(&mut self, address: IpAddr) -> Result<(), PlumbingError> {
        let path = self.path(address);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(PlumbingError::file("remove", &path)(error)),
            _ => {
                self.known.remove(&address);
                Ok(())
            }
        }
    }

    /// Says whether an address is reserved for an owner of the same kind, who may give it to an endpoint.
    #[must_use]
    pub(crate) fn is_reserved_by(&self, address: IpAddr, owner: Option<&str>) -> bool {
        let entry = self.known.get(&address).filter(|entry| entry.state == ReservationState::Reserved);
        entry.is_some_and(|entry| owner.is_some_and(|owner| kind(owner) == kind(&entry.owner)))
    }

    /// Says whether an address is reserved or cooling down.
    #[must_use]
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.known.contains_key(&address)
    }

    /// Says whether an address is cooling down after this owner released it.
    #[must_use]
    pub(crate) fn may_reuse(&self, address: IpAddr, owner: &str) -> bool {
        self.known.get(&address).is_some_and(|entry| entry.state == ReservationState::Cooling && entry.owner == owner)
    }

    /// Says whether an address is cooling down after an owner of the same kind released it. Engines recreate a network with its old gateway.
    #[must_use]
    pub(crate) fn may_reuse_as_same_kind(&self, address: IpAddr, owner: &str) -> bool {
        let known = self.known.get(&address).filter(|entry| entry.state == ReservationState::Cooling);
        known.is_some_and(|entry| kind(&entry.owner) == kind(owner))
    }

    /// Reserves an address and saves the reservation.
    ///
    /// # Errors
    /// When the file cannot be written; then nothing has changed.
    #[cfg(test)]
    pub(crate) fn reserve(
        &mut self,
        address: IpAddr,
        owner: &str,
        now: SystemTime,
    ) -> Result<HeldAddress, PlumbingError> {
        self.reserve_for(address, owner, None, now)
    }

    /// Like [`Self::reserve`], for a container that is known.
    pub(crate) fn reserve_for(
        &mut self,
        address: IpAddr,
        owner: &str,
        tenant: Option<AddressAssignee>,
        now: SystemTime,
    ) -> Result<HeldAddress, PlumbingError> {
        self.save(AddressReservation {
            version: VERSION,
            address,
            owner: owner.to_owned(),
            state: ReservationState::Reserved,
            changed_unix: unix(now),
            network: None,
            tenant,
        })?;
        Ok(HeldAddress { address, owner: owner.to_owned(), age_s: 0 })
    }

    /// Saves for which network an owner was assigned a part of a prefix. This lasts as long as the owner's current reservations: in practice
    /// a gateway, which an engine releases together with its network.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub(crate) fn assign_network(&mut self, owner: &str, network: &str) -> Result<(), PlumbingError> {
        let owned =
            self.known.values().filter(|entry| entry.state == ReservationState::Reserved && entry.owner == owner);
        let owned: Vec<AddressReservation> = owned.cloned().collect();
        if owned.iter().any(|entry| entry.network.is_some()) {
            return Ok(());
        }
        owned
            .into_iter()
            .try_for_each(|entry| self.save(AddressReservation { network: Some(network.to_owned()), ..entry }))
    }

    /// Returns the networks for which owners were assigned parts of prefixes. They keep their blocks, because containers return to
    /// addresses in them.
    #[must_use]
    pub(crate) fn assigned_networks(&self) -> BTreeSet<String> {
        let reserved = self.known.values().filter(|entry| entry.state == ReservationState::Reserved);
        reserved.filter_map(|entry| entry.network.clone()).collect()
    }

    /// Releases an address, which then cools down. Returns whether its owner had it.
    ///
    /// # Errors
    /// When the file cannot be written; then it is still reserved.
    #[cfg(test)]
    pub(crate) fn release(&mut self, address: IpAddr, owner: &str, now: SystemTime) -> Result<bool, PlumbingError> {
        self.release_for(address, owner, None, now)
    }

    /// Like [`Self::release`]. `user` replaces the assignee that the address was reserved for, if it is another container.
    pub(crate) fn release_for(
        &mut self,
        address: IpAddr,
        owner: &str,
        user: Option<AddressAssignee>,
        now: SystemTime,
    ) -> Result<bool, PlumbingError> {
        let entry =
            self.known.get(&address).filter(|entry| entry.state == ReservationState::Reserved && entry.owner == owner);
        let Some(mut entry) = entry.cloned() else { return Ok(false) };
        if let Some(user) =
            user.filter(|user| !entry.tenant.as_ref().is_some_and(|assignee| assignee.is_same_container(user)))
        {
            entry.tenant = Some(AddressAssignee { since_unix: entry.changed_unix, ..user });
        }
        self.save(AddressReservation { state: ReservationState::Cooling, changed_unix: unix(now), ..entry })?;
        Ok(true)
    }

    /// Removes and returns the addresses whose cooldown is over and that have no assignee. Timestamps in the future, as after the clock was set back, become `now`.
    ///
    /// # Errors
    /// When a file cannot be removed or written.
    pub(crate) fn expire(&mut self, now: SystemTime) -> Result<Vec<IpAddr>, PlumbingError> {
        let ahead: Vec<AddressReservation> =
            self.known.values().filter(|entry| entry.changed_unix > unix(now)).cloned().collect();
        for entry in ahead {
            self.save(AddressReservation { changed_unix: unix(now), ..entry })?;
        }
        let age = |entry: &AddressReservation| unix(now).saturating_sub(entry.changed_unix);
        let is_over = |entry: &&AddressReservation| {
            entry.state == ReservationState::Cooling && entry.tenant.is_none() && age(entry) >= COOLDOWN.as_secs()
        };
        let over: Vec<IpAddr> = self.known.values().filter(is_over).map(|entry| entry.address).collect();
        for address in &over {
            self.remove(*address)?;
        }
        Ok(over)
    }

    /// Lists the released addresses that have an assignee.
    pub(crate) fn remembered(&self) -> impl Iterator<Item = ReleasedAddress> {
        self.known.values().filter(|entry| entry.state == ReservationState::Cooling).filter_map(|entry| {
            Some(ReleasedAddress {
                address: entry.address,
                assignee: entry.tenant.clone()?,
                released_unix: entry.changed_unix,
            })
        })
    }

    /// Returns the name of the device for each address that is reserved for one.
    pub(crate) fn of_devices(&self) -> BTreeMap<IpAddr, String> {
        let device = |entry: &AddressReservation| match entry.owner.split_once('/') {
            Some((DEVICE_OWNER, name)) => Some((entry.address, name.to_owned())),
            _ => None,
        };
        self.known.values().filter(|entry| entry.state == ReservationState::Reserved).filter_map(device).collect()
    }

    /// Lists the addresses that are reserved now.
    #[must_use]
    pub(crate) fn list(&self, now: SystemTime) -> Vec<HeldAddress> {
        let reserved = self.known.values().filter(|entry| entry.state == ReservationState::Reserved);
        reserved
            .map(|entry| HeldAddress {
                address: entry.address,
                owner: entry.owner.clone(),
                age_s: unix(now).saturating_sub(entry.changed_unix),
            })
            .collect()
    }

    fn save(&mut self, entry: AddressReservation) -> Result<(), PlumbingError> {
        let bytes = serde_json::to_vec_pretty(&entry).expect("a reservation serialises");
        write_durably(&self.path(entry.address), &bytes)?;
        self.known.insert(entry.address, entry);
        Ok(())
    }

    fn path(&self, address: IpAddr) -> PathBuf {
        self.directory.join(format!("{}.json", address.to_string().replace(':', "_")))
    }
}

fn read(path: &Path) -> Result<AddressReservation, PlumbingError> {
    let bytes = fs::read(path).map_err(PlumbingError::file("read", path))?;
    let format = |why: String| PlumbingError::StateFormat { path: path.to_owned(), why };
    let entry: AddressReservation = serde_json::from_slice(&bytes).map_err(|error| format(error.to_string()))?;
    if entry.version > VERSION {
        return Err(format(format!("version {} is newer than {VERSION}", entry.version)));
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn reservation_outlives_a_restart_and_cools_down() {
        let dir = tempfile::tempdir().unwrap();
        let (address, now): (IpAddr, _) = ("10.42.1.9".parse().unwrap(), SystemTime::now());
        let mut reservations = PluginReservations::open(dir.path()).unwrap();
        reservations.reserve(address, "docker/a", now).unwrap();
        let mut reservations = PluginReservations::open(dir.path()).unwrap();
        assert!(
            reservations.is_reserved_by(address, Some("docker/net"))
                && !reservations.is_reserved_by(address, Some("cni/net"))
        );
        assert!(!reservations.is_reserved_by(address, None));
        // Another owner's release changes nothing, and again is fine.
        assert!(!reservations.release(address, "docker/b", now).unwrap());
        assert!(reservations.release(address, "docker/a", now).unwrap());
        assert!(!reservations.release(address, "docker/a", now).unwrap());
        assert!(reservations.may_reuse(address, "docker/a") && !reservations.may_reuse(address, "docker/b"));
        assert!(
            reservations.may_reuse_as_same_kind(address, "docker/b")
                && !reservations.may_reuse_as_same_kind(address, "cni/a")
        );
        assert!(!reservations.is_reserved_by(address, Some("docker/net")) && reservations.list(now).is_empty());
        assert_eq!(reservations.expire(now).unwrap(), Vec::<IpAddr>::new());
        assert_eq!(reservations.taken(now).collect::<Vec<_>>(), [(address, IpamOwner::Cooling("docker/a".into(), 60))]);
        assert_eq!(reservations.expire(now + Duration::from_secs(61)).unwrap(), [address]);
        assert_eq!(PluginReservations::open(dir.path()).unwrap().taken(now).count(), 0);
    }

    #[test]
    fn cooldown_that_starts_in_the_future_starts_now() {
        let dir = tempfile::tempdir().unwrap();
        let (address, now): (IpAddr, _) = ("10.42.1.9".parse().unwrap(), SystemTime::now());
        let mut reservations = PluginReservations::open(dir.path()).unwrap();
        reservations.reserve(address, "docker/a", now).unwrap();
        reservations.release(address, "docker/a", now).unwrap();
        let set_back = now - Duration::from_secs(3600);
        assert_eq!(reservations.expire(set_back).unwrap(), Vec::<IpAddr>::new());
        assert_eq!(reservations.expire(set_back + Duration::from_secs(61)).unwrap(), [address]);
    }

    #[test]
    fn network_stays_assigned_until_its_gateway_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let (gateway, container): (IpAddr, IpAddr) = ("10.42.1.8".parse().unwrap(), "10.42.1.9".parse().unwrap());
        let now = SystemTime::now();
        let mut reservations = PluginReservations::open(dir.path()).unwrap();
        reservations.reserve(gateway, "docker/a", now).unwrap();
        reservations.assign_network("docker/a", "web").unwrap();
        reservations.reserve(container, "docker/a", now).unwrap();
        reservations.release(container, "docker/a", now).unwrap();
        let mut reservations = PluginReservations::open(dir.path()).unwrap();
        assert_eq!(reservations.assigned_networks(), BTreeSet::from(["web".to_owned()]));
        reservations.release(gateway, "docker/a", now).unwrap();
        assert!(reservations.assigned_networks().is_empty());
    }

    #[test]
    fn reservation_is_saved_with_the_state_held() {
        let dir = tempfile::tempdir().unwrap();
        let mut reservations = PluginReservations::open(dir.path()).unwrap();
        reservations.reserve("10.42.1.9".parse().unwrap(), "docker/a", SystemTime::UNIX_EPOCH).unwrap();
        let saved: serde_json::Value =
            serde_json::from_slice(&fs::read(dir.path().join("held/10.42.1.9.json")).unwrap()).unwrap();
        let expected = serde_json::json!({"version": 1, "address": "10.42.1.9", "owner": "docker/a", "state": "held", "changed_unix": 0});
        assert_eq!(saved, expected);
    }

    #[test]
    fn damaged_and_torn_files_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let mut reservations = PluginReservations::open(dir.path()).unwrap();
        reservations.reserve("fd42::9".parse().unwrap(), "docker/a", SystemTime::now()).unwrap();
        fs::write(dir.path().join("held/torn.tmp"), b"{").unwrap();
        assert_eq!(PluginReservations::open(dir.path()).unwrap().taken(SystemTime::now()).count(), 1);
        fs::write(dir.path().join("held/bad.json"), b"{").unwrap();
        assert!(matches!(PluginReservations::open(dir.path()), Err(PlumbingError::StateFormat { .. })));
    }
}
