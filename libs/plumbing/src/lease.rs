//! The leases of container endpoints: one fsynced file each, replaced by atomic rename.
//!
//! A lease is `prepared` before anything is created, and `committed` once the container side is done. After a crash,
//! the leases therefore name everything that may exist. A removed lease stays as `cooling` until its addresses may be
//! reused. It gets a separate file, because the name may be attached again meanwhile. One with an assignee stays longer:
//! see `crate::remembered`. The proxy's last lease stays for good.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use overlay_control::api::{CNI_OWNER, EndpointInfo, EndpointLease, EndpointState, PROXY_NAME};
use overlay_wire::Prefix;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use overlay_wire::gossip::{LabelSet, WeakLabels};
use overlay_wire::kubernetes::{POD_NAME_LABEL, POD_NAMESPACE_LABEL};
use serde::{Deserialize, Serialize};

use crate::PlumbingError;
use crate::ipam::IpamOwner;
use crate::remembered::{AddressAssignee, ReleasedAddress};

/// Version of the lease files.
pub const VERSION: u32 = 1;

/// How long a released address stays unused: longer than ARP and ND entries of peers and than a TCP retransmission.
pub const COOLDOWN: Duration = Duration::from_secs(60);

/// How long a caller may take between `prepare` and `commit`.
pub(crate) const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The stage in a lease's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseState {
    /// Saved; the veth may or may not exist.
    Prepared,
    /// The container uses it.
    Committed,
    /// Removed; the addresses are not given again yet.
    Cooling,
}

/// One container endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Version of this file.
    pub version: u32,
    /// Names the lease in commit and abort; never given twice.
    pub id: u64,
    /// The endpoint's name, unique on this host.
    pub name: String,
    /// The interface inside the container.
    pub interface: String,
    /// The namespace as the caller named it, for display.
    pub netns: String,
    /// The host end of the veth.
    pub host_ifname: String,
    /// The container end, before it is moved and renamed.
    pub peer_ifname: String,
    /// The plugin or other caller that requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The container's addresses, at most one per family.
    pub addresses: Vec<IpAddr>,
    /// The container's gateways, one per family of `addresses`.
    pub gateways: Vec<IpAddr>,
    /// Gateways of an engine's network, which the host answers for on this link alone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_gateways: Vec<IpAddr>,
    /// Whether the container reaches the overlay only.
    #[serde(default)]
    pub internal: bool,
    /// The network it is in; absent: the default one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Its labels.
    #[serde(default, skip_serializing_if = "LabelSet::is_empty")]
    pub labels: LabelSet,
    /// Its weak labels, if its engine has reported them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weak_labels: Option<WeakLabels>,
    /// Whether its labels are still pending.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub labels_awaited: bool,
    /// The UID of its Kubernetes pod, if the engine has passed one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_uid: Option<String>,
    /// The container that gets its addresses back, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<AddressAssignee>,
    /// Whether the assignee had these addresses before, and so keeps them even if this attempt to attach it fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_return: bool,
    /// The bridge its host end is a port of, in a network of that mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bridge: Option<String>,
    /// The prefixes that the container reaches on its bridge, without the gateway.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on_link: Vec<Prefix>,
    /// MTU of both ends, in bytes.
    pub mtu: u32,
    /// Its stage.
    pub state: LeaseState,
    /// The boot of the host during which it was made.
    pub boot_id: String,
    /// When the state last changed, seconds since 1970.
    pub changed_unix: u64,
}

impl Lease {
    /// The settings with which the caller configures the container. `listen_port` is the daemon's UDP port.
    #[must_use]
    pub fn to_api(&self, listen_port: u16) -> EndpointLease {
        EndpointLease {
            lease: self.id,
            name: self.name.clone(),
            host_interface: self.host_ifname.clone(),
            peer_interface: self.peer_ifname.clone(),
            interface: self.interface.clone(),
            addresses: self.addresses.clone(),
            gateways: self.gateways.clone(),
            network: self.network.clone(),
            on_link: self.on_link.clone(),
            mtu: u16::try_from(self.mtu).unwrap_or(u16::MAX),
            reserved_port: Some(listen_port),
            expires_ms: u64::try_from(PREPARE_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// The row of `endpoint list`, without the names, which are stored separately.
    #[must_use]
    pub fn to_info(&self) -> EndpointInfo {
        let state = match self.state {
            LeaseState::Prepared => EndpointState::Prepared,
            LeaseState::Committed => EndpointState::Attached,
            LeaseState::Cooling => EndpointState::Gone,
        };
        EndpointInfo {
            name: self.name.clone(),
            state,
            addresses: self.addresses.clone(),
            host_interface: self.host_ifname.clone(),
            interface: self.interface.clone(),
            netns: self.netns.clone(),
            owner: self.owner.clone(),
            network: self.network.clone(),
            labels: self.labels.clone(),
            weak_labels: self.weak_labels.clone(),
            names: Vec::new(),
        }
    }

    /// The network it is in.
    #[must_use]
    pub fn network_name(&self) -> &str {
        self.network.as_deref().unwrap_or(DEFAULT_NETWORK)
    }

    /// The interface by which the host reaches the container.
    #[must_use]
    pub fn interface_on_host(&self) -> &str {
        self.bridge.as_deref().unwrap_or(&self.host_ifname)
    }

    /// Returns why its addresses are not free.
    #[must_use]
    pub fn ipam_owner(&self, now: SystemTime) -> IpamOwner {
        match self.state {
            LeaseState::Prepared | LeaseState::Committed => IpamOwner::Endpoint(self.name.clone()),
            LeaseState::Cooling => {
                let since = unix(now).saturating_sub(self.changed_unix);
                IpamOwner::Cooling(self.name.clone(), COOLDOWN.as_secs().saturating_sub(since))
            }
        }
    }

    /// Whether the state is older than `age`; a clock that was set back counts as young.
    #[must_use]
    pub(crate) fn older_than(&self, age: Duration, now: SystemTime) -> bool {
        unix(now).saturating_sub(self.changed_unix) >= age.as_secs()
    }
}

/// Seconds since 1970; 0 for a clock before that.
#[must_use]
pub fn unix(now: SystemTime) -> u64 {
    now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The labels of this host's containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnLabels {
    /// The real and the weak ones by address, also for containers that have none.
    pub known: BTreeMap<IpAddr, Arc<LabelSet>>,
    /// Addresses whose labels are still pending.
    pub awaited: BTreeSet<IpAddr>,
    /// The leases that belong to Kubernetes pods, by their numbers, with their addresses.
    pub pods: BTreeMap<u64, (PodClaim, Vec<IpAddr>)>,
    /// The addresses of all leases, by their numbers.
    pub leases: BTreeMap<u64, Vec<IpAddr>>,
}

impl OwnLabels {
    fn insert(&mut self, lease: &Lease) {
        self.leases.insert(lease.id, lease.addresses.clone());
        if let Some(claim) = PodClaim::of(lease.pod_uid.as_deref(), lease.owner.as_deref(), &lease.labels) {
            self.pods.insert(lease.id, (claim, lease.addresses.clone()));
        }
        if lease.labels_awaited {
            self.awaited.extend(&lease.addresses);
        } else {
            let labels = Arc::new(lease.weak_labels.clone().unwrap_or_default().joined_with(lease.labels.clone()));
            self.known.extend(lease.addresses.iter().map(|address| (*address, Arc::clone(&labels))));
        }
    }
}

/// The Kubernetes pod that an endpoint is for, as the container engine has named it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodClaim {
    /// Its UID, if the engine has passed it.
    pub uid: Option<String>,
    /// Its namespace.
    pub namespace: String,
    /// Its name, as [`pod_name_label`](overlay_wire::kubernetes::pod_name_label) shortens it.
    pub name_label: String,
}

impl PodClaim {
    /// The pod of an endpoint with this UID, owner and labels; `None` if it is not a pod's.
    #[must_use]
    pub fn of(uid: Option<&str>, owner: Option<&str>, labels: &LabelSet) -> Option<Self> {
        let [namespace, name] = [POD_NAMESPACE_LABEL, POD_NAME_LABEL].map(|key| labels.get(key));
        let is_named = owner.is_some_and(|it| it.starts_with(CNI_OWNER)) && namespace.is_some() && name.is_some();
        (uid.is_some() || is_named).then(|| Self {
            uid: uid.map(str::to_owned),
            namespace: namespace.cloned().unwrap_or_default(),
            name_label: name.cloned().unwrap_or_default(),
        })
    }
}

impl fmt::Display for PodClaim {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.uid {
            Some(uid) if self.name_label.is_empty() => write!(out, "with UID {uid}"),
            _ => write!(out, "{}/{}", self.namespace, self.name_label),
        }
    }
}

/// All leases of this host.
#[derive(Debug)]
pub struct LeaseStore {
    directory: PathBuf,
    /// Prepared and committed ones, by name.
    live: BTreeMap<String, Lease>,
    /// Cooling ones, by number.
    cooling: BTreeMap<u64, Lease>,
    /// The files that still show an ended lease as live, by its number.
    unsaved_ends: BTreeMap<u64, PathBuf>,
    /// The result of [`Self::labels`], until a lease ends or changes more than its state.
    labels: OnceLock<Arc<OwnLabels>>,
}

impl LeaseStore {
    /// Loads the leases, and removes half-written files left by a crash.
    ///
    /// # Errors
    /// When the directory cannot be made or read, or a file is damaged or of a newer release.
    pub fn open(state_dir: &Path) -> Result<Self, PlumbingError> {
        let directory = state_dir.join("leases");
        fs::create_dir_all(&directory).map_err(PlumbingError::file("create", &directory))?;
        let mut store = Self {
            directory,
            live: BTreeMap::new(),
            cooling: BTreeMap::new(),
            unsaved_ends: BTreeMap::new(),
            labels: OnceLock::new(),
        };
        let directory = &store.directory;
        let entries = fs::read_dir(directory).map_err(PlumbingError::file("list", directory))?;
        for entry in entries {
            let path = entry.map_err(PlumbingError::file("list", directory))?.path();
            match path.extension().and_then(|e| e.to_str()) {
                Some("json") => {
                    let lease = read_lease(&path)?;
                    if lease.state == LeaseState::Cooling {
                        store.cooling.insert(lease.id, lease);
                    } else {
                        store.live.insert(lease.name.clone(), lease);
                    }
                }
                // It does no harm if it cannot be removed, as on a read-only disk.
                Some("tmp") => drop(fs::remove_file(&path)),
                _ => {}
            }
        }
        // A crash while a lease ends can leave both of its files. The cooling one was written later, so it counts.
        let ended: Vec<String> = store
            .live
            .values()
            .filter(|lease| store.cooling.get(&lease.id).is_some_and(|ended| ended.name == lease.name))
            .map(|lease| lease.name.clone())
            .collect();
        for name in ended {
            if let Some(lease) = store.live.remove(&name) {
                // If this fails, the next start tries again.
                let _ = store.delete(&store.path(&lease));
            }
        }
        Ok(store)
    }

    /// Every lease, in order of their names, then cooling ones.
    pub fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.live.values().chain(self.cooling.values())
    }

    /// Every lease that is not cooling, in order of their names.
    pub(crate) fn all_live(&self) -> impl Iterator<Item = &Lease> {
        self.live.values()
    }

    /// The addresses of each container, by link and over all its links.
    #[must_use]
    pub fn containers(&self) -> Vec<Vec<IpAddr>> {
        let links = self.all_live().map(|lease| (lease.netns.as_str(), &lease.addresses[..]));
        let whole = crate::attachment::shared_namespaces(links).into_values().map(|links| links.concat());
        self.all_live().map(|lease| lease.addresses.clone()).chain(whole).collect()
    }

    /// The labels of this host's containers.
    #[must_use]
    pub fn labels(&self) -> Arc<OwnLabels> {
        Arc::clone(self.labels.get_or_init(|| Arc::new(self.collect_labels())))
    }

    fn collect_labels(&self) -> OwnLabels {
        let mut labels = OwnLabels::default();
        self.all_live().for_each(|lease| labels.insert(lease));
        labels
    }

    /// The lease of a name, unless it is cooling.
    #[must_use]
    pub fn live(&self, name: &str) -> Option<&Lease> {
        self.live.get(name)
    }

    /// Returns every leased address with its owner. A live lease takes precedence over a cooling one.
    #[must_use]
    pub fn taken(&self, now: SystemTime) -> BTreeMap<IpAddr, IpamOwner> {
        let leases = self.cooling.values().chain(self.live.values());
        let mut taken: BTreeMap<IpAddr, IpamOwner> = leases
            .flat_map(|lease| lease.addresses.iter().map(move |address| (*address, lease.ipam_owner(now))))
            .collect();
        let kept = self.of_absent_proxy().into_iter().flat_map(|lease| &lease.addresses);
        taken.extend(kept.map(|address| (*address, IpamOwner::Proxy)));
        taken
    }

    /// The last lease of this host's proxy, unless the proxy is attached.
    pub(crate) fn of_absent_proxy(&self) -> Option<&Lease> {
        let last = self.cooling.values().rfind(|lease| lease.name == PROXY_NAME && lease.owner.is_none());
        last.filter(|_| !self.live.contains_key(PROXY_NAME))
    }

    /// Lists the addresses of ended leases that have an assignee.
    pub(crate) fn remembered(&self) -> impl Iterator<Item = ReleasedAddress> {
        let ended = self.cooling.values().filter_map(|lease| Some((lease, lease.tenant.as_ref()?)));
        ended.flat_map(|(lease, assignee)| {
            let of =
                |&address| ReleasedAddress { address, assignee: assignee.clone(), released_unix: lease.changed_unix };
            lease.addresses.iter().map(of)
        })
    }

    /// Says whether an address is cooling down after this caller had it. An engine is recognised by the owner alone, because a recreated
    /// container has a new id. An endpoint that a person made is recognised by its name.
    #[must_use]
    pub(crate) fn may_reuse(&self, address: IpAddr, name: &str, owner: Option<&str>) -> bool {
        let had: Vec<&Lease> = self.iter().filter(|lease| lease.addresses.contains(&address)).collect();
        let is_its = |lease: &&Lease| {
            lease.state == LeaseState::Cooling
                && lease.owner.as_deref() == owner
                && (owner.is_some() || lease.name == name)
        };
        !had.is_empty() && had.iter().all(is_its)
    }

    /// A number that no lease of this host has had: never below the clock, never one in use.
    #[must_use]
    pub(crate) fn next_id(&self, now: SystemTime) -> u64 {
        let used = self.iter().map(|lease| lease.id).max().unwrap_or(0);
        (unix(now) << 16).max(used + 1)
    }

    /// Saves a lease. A lease that starts its cooldown frees its name.
    ///
    /// # Errors
    /// When the file cannot be written; then the old lease stands. A lease ends even then, because removing a container may stop an
    /// attack or free the disk.
    pub fn save(&mut self, lease: Lease) -> Result<(), PlumbingError> {
        let is_ending = |live: &&Lease| live.id == lease.id && lease.state == LeaseState::Cooling;
        if let Some(live_file) = self.live.get(&lease.name).filter(is_ending).map(|live| self.path(live)) {
            self.labels.take();
            self.live.remove(&lease.name);
            self.unsaved_ends.insert(lease.id, live_file);
            self.cooling.insert(lease.id, lease);
            // The next round tries again, and reports the failure.
            let _ = self.save_ends();
            return Ok(());
        }

        // A new lease may take the file or the addresses of an ended one.
        self.save_ends()?;
        self.write(&lease)?;
        if lease.state != LeaseState::Cooling {
            let before = self.live.insert(lease.name.clone(), lease.clone());
            if let (None, Some(labels)) = (&before, self.labels.get_mut()) {
                Arc::make_mut(labels).insert(&lease);
            } else if before.map(|it| Lease { state: lease.state, changed_unix: lease.changed_unix, ..it })
                != Some(lease)
            {
                self.labels.take();
            }
            return Ok(());
        }
        self.cooling.insert(lease.id, lease);
        Ok(())
    }

    /// Saves the ends of leases that the disk lacks. Until then a restart ends them again, because their links are gone.
    ///
    /// # Errors
    /// When a file cannot be written or removed.
    pub(crate) fn save_ends(&mut self) -> Result<(), PlumbingError> {
        while let Some((id, live_file)) = self.unsaved_ends.first_key_value() {
            self.cooling.get(id).map_or(Ok(()), |lease| self.write(lease))?;
            self.delete(live_file)?;
            self.unsaved_ends.pop_first();
        }
        Ok(())
    }

    fn write(&self, lease: &Lease) -> Result<(), PlumbingError> {
        write_durably(&self.path(lease), &serde_json::to_vec_pretty(lease).expect("a lease serialises"))
    }

    /// Moves timestamps that lie in the future, as after the clock was set back, to `now`. Otherwise cooldowns and timeouts would not end
    /// until the clock has caught up.
    ///
    /// # Errors
    /// When a file cannot be written; then that lease stands as it was.
    pub(crate) fn clamp_timestamps(&mut self, now: SystemTime) -> Result<(), PlumbingError> {
        let is_ahead = |lease: &&Lease| lease.state != LeaseState::Committed && lease.changed_unix > unix(now);
        let ahead: Vec<Lease> = self.iter().filter(is_ahead).cloned().collect();
        ahead.into_iter().try_for_each(|lease| self.save(Lease { changed_unix: unix(now), ..lease }))
    }

    /// Removes a lease.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub fn remove(&mut self, lease: &Lease) -> Result<(), PlumbingError> {
        self.delete(&self.path(lease))?;
        self.labels.take();
        if lease.state == LeaseState::Cooling {
            self.cooling.remove(&lease.id);
        } else {
            self.live.remove(&lease.name);
        }
        Ok(())
    }

    fn delete(&self, path: &Path) -> Result<(), PlumbingError> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(PlumbingError::file("remove", path)(error)),
            _ => Ok(()),
        }
    }

    fn path(&self, lease: &Lease) -> PathBuf {
        match lease.state {
            LeaseState::Cooling => self.directory.join(format!("cooling-{:016x}.json", lease.id)),
            _ => self.directory.join(format!("{}.json", lease.host_ifname)),
        }
    }
}

fn read_lease(path: &Path) -> Result<Lease, PlumbingError> {
    let bytes = fs::read(path).map_err(PlumbingError::file("read", path))?;
    let format = |why: String| PlumbingError::StateFormat { path: path.to_owned(), why };
    let lease: Lease = serde_json::from_slice(&bytes).map_err(|error| format(error.to_string()))?;
    if lease.version > VERSION {
        return Err(format(format!("version {} is newer than {VERSION}", lease.version)));
    }
    Ok(lease)
}

/// Writes a file so that after any crash it holds either the old or the new bytes.
///
/// # Errors
/// When it cannot be written.
pub fn write_durably(path: &Path, bytes: &[u8]) -> Result<(), PlumbingError> {
    let directory = path.parent().expect("state files live in a directory");
    fs::create_dir_all(directory).map_err(PlumbingError::file("create", directory))?;
    overlay_config::durable::replace(path, "tmp", 0o644, |file| file.write_all(bytes))
        .map_err(PlumbingError::file("write", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(name: &str, state: LeaseState) -> Lease {
        Lease {
            version: VERSION,
            id: 1,
            name: name.into(),
            interface: "eth0".into(),
            netns: name.into(),
            owner: None,
            host_ifname: format!("ov{name}"),
            peer_ifname: format!("op{name}"),
            addresses: vec!["10.42.1.4".parse().unwrap()],
            gateways: vec!["10.42.1.1".parse().unwrap()],
            link_gateways: vec![],
            internal: false,
            tenant: None,
            is_return: false,
            network: None,
            labels: LabelSet::new(),
            weak_labels: None,
            labels_awaited: false,
            pod_uid: None,
            bridge: None,
            on_link: Vec::new(),
            mtu: 1420,
            state,
            boot_id: "b".into(),
            changed_unix: 1000,
        }
    }

    #[test]
    fn reopened_store_holds_what_was_put() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        store.save(lease("a", LeaseState::Prepared)).unwrap();
        store.save(lease("a", LeaseState::Committed)).unwrap();
        store.save(Lease { id: 2, ..lease("b", LeaseState::Cooling) }).unwrap();
        let again = LeaseStore::open(dir.path()).unwrap();
        assert_eq!(again.iter().cloned().collect::<Vec<_>>(), store.iter().cloned().collect::<Vec<_>>());
        assert!(again.live("a").is_some());
        assert!(again.live("b").is_none());
    }

    #[test]
    fn labels_that_are_awaited_are_not_the_same_as_none() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        let address: IpAddr = "10.42.1.4".parse().unwrap();
        store.save(Lease { labels_awaited: true, ..lease("a", LeaseState::Committed) }).unwrap();
        let labels = LeaseStore::open(dir.path()).unwrap().labels();
        assert!(labels.known.is_empty() && labels.awaited.contains(&address));
        store.save(lease("a", LeaseState::Committed)).unwrap();
        let labels = store.labels();
        assert!(labels.known[&address].is_empty() && labels.awaited.is_empty());
    }

    #[test]
    fn weak_labels_are_saved_apart_from_the_real_ones() {
        let dir = tempfile::tempdir().unwrap();
        let weak = WeakLabels::from(vec!["role=agent".to_owned()]);
        let saved = Lease { weak_labels: Some(weak.clone()), ..lease("a", LeaseState::Committed) };
        LeaseStore::open(dir.path()).unwrap().save(saved.clone()).unwrap();

        let labels = LeaseStore::open(dir.path()).unwrap().labels();
        assert_eq!(WeakLabels::split(&labels.known[&saved.addresses[0]]), (LabelSet::new(), weak));
        let file: serde_json::Value =
            serde_json::from_slice(&fs::read(dir.path().join("leases/ova.json")).unwrap()).unwrap();
        assert_eq!((file.get("labels"), &file["weak_labels"]), (None, &serde_json::json!(["role=agent"])));
    }

    #[test]
    fn name_attached_again_leaves_the_old_addresses_cooling() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        let first = lease("a", LeaseState::Committed);
        store.save(first.clone()).unwrap();
        store.save(Lease { state: LeaseState::Cooling, ..first.clone() }).unwrap();
        assert!(store.live("a").is_none());
        let second = Lease { id: 2, addresses: vec!["10.42.1.5".parse().unwrap()], ..first };
        store.save(second.clone()).unwrap();
        for store in [&store, &LeaseStore::open(dir.path()).unwrap()] {
            assert_eq!(store.live("a"), Some(&second));
            let taken = store.taken(UNIX_EPOCH + Duration::from_secs(1010));
            assert_eq!(taken[&"10.42.1.4".parse().unwrap()], IpamOwner::Cooling("a".into(), 50));
            assert_eq!(taken[&"10.42.1.5".parse().unwrap()], IpamOwner::Endpoint("a".into()));
        }
    }

    #[test]
    fn cooling_address_returns_to_whoever_had_it_alone() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        let address: IpAddr = "10.42.1.4".parse().unwrap();
        let (ours, others) = (Some("cni/overlay"), Some("cni/other"));
        let live = Lease { owner: ours.map(str::to_owned), ..lease("a", LeaseState::Committed) };
        assert!(!store.may_reuse(address, "a", ours), "nobody had it");
        store.save(live.clone()).unwrap();
        assert!(!store.may_reuse(address, "a", ours), "it is in use");
        store.save(Lease { state: LeaseState::Cooling, ..live.clone() }).unwrap();
        assert!(store.may_reuse(address, "a", ours));
        assert!(store.may_reuse(address, "b", ours), "a container that was recreated");
        assert!(!store.may_reuse(address, "a", others) && !store.may_reuse(address, "a", None));
        // An endpoint without an owner is recognised by its name.
        store.save(Lease { owner: None, state: LeaseState::Cooling, ..live }).unwrap();
        assert!(store.may_reuse(address, "a", None));
        assert!(!store.may_reuse(address, "b", None) && !store.may_reuse(address, "a", ours));
    }

    #[test]
    fn crash_in_the_middle_of_an_end_is_an_end() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        let live = lease("a", LeaseState::Committed);
        store.save(Lease { state: LeaseState::Cooling, ..live.clone() }).unwrap();
        store.save(live).unwrap();
        let again = LeaseStore::open(dir.path()).unwrap();
        assert!(again.live("a").is_none());
        assert_eq!(again.iter().count(), 1);
        assert!(!dir.path().join("leases/ova.json").exists());
    }

    #[test]
    fn lease_ends_on_a_failing_disk_and_is_saved_before_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        let (first, second) = (lease("a", LeaseState::Committed), Lease { id: 2, ..lease("a", LeaseState::Committed) });
        let ended = Lease { state: LeaseState::Cooling, ..first.clone() };
        store.save(first).unwrap();
        // A directory in the way makes the write fail, even for root.
        let obstacle = store.path(&ended);
        fs::create_dir(&obstacle).unwrap();

        store.save(ended.clone()).unwrap();
        assert!(store.live("a").is_none());
        store.save(second.clone()).unwrap_err();

        fs::remove_dir(obstacle).unwrap();
        store.save(second.clone()).unwrap();
        assert_eq!(LeaseStore::open(dir.path()).unwrap().iter().collect::<Vec<_>>(), [&second, &ended]);
    }

    #[test]
    fn crash_while_writing_keeps_the_old_lease() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        store.save(lease("a", LeaseState::Committed)).unwrap();
        let torn = dir.path().join("leases/ova.tmp");
        fs::write(&torn, b"{\"version\":").unwrap();
        let again = LeaseStore::open(dir.path()).unwrap();
        assert_eq!(again.iter().count(), 1);
        assert!(!torn.exists());
    }

    #[test]
    fn damaged_and_newer_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        let mut newer = lease("a", LeaseState::Committed);
        newer.version = VERSION + 1;
        store.save(newer).unwrap();
        assert!(matches!(LeaseStore::open(dir.path()), Err(PlumbingError::StateFormat { .. })));
        fs::write(dir.path().join("leases/ova.json"), b"{}").unwrap();
        assert!(matches!(LeaseStore::open(dir.path()), Err(PlumbingError::StateFormat { .. })));
    }

    #[test]
    fn cooldown_that_starts_in_the_future_starts_now() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = LeaseStore::open(dir.path()).unwrap();
        store.save(lease("a", LeaseState::Cooling)).unwrap();
        let now = UNIX_EPOCH + Duration::from_secs(500);
        store.clamp_timestamps(now).unwrap();
        for store in [&store, &LeaseStore::open(dir.path()).unwrap()] {
            assert!(store.iter().all(|lease| !lease.older_than(COOLDOWN, now)));
            assert!(store.iter().all(|lease| lease.older_than(COOLDOWN, now + COOLDOWN)));
            assert_eq!(store.iter().count(), 1);
        }
    }

    #[test]
    fn clock_set_back_does_not_age_a_lease() {
        let lease = lease("a", LeaseState::Cooling);
        assert!(!lease.older_than(COOLDOWN, UNIX_EPOCH));
        assert!(lease.older_than(COOLDOWN, UNIX_EPOCH + Duration::from_secs(1060)));
    }
}
