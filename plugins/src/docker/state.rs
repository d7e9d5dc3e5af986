//! The plugin's record of dockerd's pools, networks and endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use serde::{Deserialize, Serialize};

use super::dockerd::{DockerContainer, ImageLabels};
use super::inventory_entry::InventoryEntry;
use super::message::PortBinding;
use super::store::ObjectStore;
use crate::service_labels;

/// Seconds since 1970.
pub(super) fn now_unix() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// An address allocated to dockerd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AllocatedAddress {
    /// When it was asked for, seconds since 1970.
    pub(super) since: u64,
    /// Whether it belongs to the network itself: a gateway or an auxiliary address.
    pub(super) fixed: bool,
}

/// The container that has an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OwningContainer {
    /// Its id.
    pub(super) container: String,
    /// See [`crate::identity`].
    pub(super) identity: String,
}

/// A pool allocated by `RequestPool`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PoolRecord {
    /// The prefix dockerd knows.
    pub(super) prefix: Prefix,
    /// The range for automatically allocated addresses (`--ip-range`).
    #[serde(default)]
    pub(super) range: Option<Prefix>,
    /// Whether dockerd named the prefix (`--subnet`): such pools do not overlap.
    #[serde(default)]
    pub(super) named: bool,
    /// When it was asked for, seconds since 1970.
    #[serde(default)]
    pub(super) since: u64,
    /// The network of the cluster asked for (`--ipam-opt network=NAME`).
    #[serde(default)]
    pub(super) cluster: Option<String>,
    /// The Docker network that uses it, once there is one.
    #[serde(default)]
    pub(super) network: Option<String>,
    /// Addresses that dockerd has.
    #[serde(default)]
    pub(super) addresses: BTreeMap<IpAddr, AllocatedAddress>,
    /// Addresses that dockerd released but the daemon has not released yet.
    #[serde(default)]
    pub(super) releasing: BTreeSet<IpAddr>,
    /// The containers of both kinds of address, as far as they are known.
    #[serde(default)]
    pub(super) users: BTreeMap<IpAddr, OwningContainer>,
    /// Whether dockerd released the pool.
    #[serde(default)]
    pub(super) released: bool,
}

impl PoolRecord {
    /// Releases every address.
    pub(super) fn release_all(&mut self) {
        self.released = true;
        self.releasing.extend(std::mem::take(&mut self.addresses).into_keys());
    }
}

/// The cluster network that a Docker network maps to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ClusterMapping {
    /// The default network.
    #[default]
    Default,
    /// The network with the same name as the Docker network. Drivers do not get that name, so it is looked up later.
    OfItsName,
    /// The named network, which the daemon knows about.
    Named(String),
}

/// A network, as described by `CreateNetwork`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct NetworkRecord {
    /// Its name in Docker, once dockerd has reported it.
    #[serde(default)]
    pub(super) name: Option<String>,
    /// Each pool with the gateway in it.
    pub(super) gateways: Vec<(Prefix, IpAddr)>,
    /// `--internal`.
    pub(super) internal: bool,
    /// `-o com.docker.network.driver.mtu=N`.
    #[serde(default)]
    pub(super) mtu: Option<u16>,
    /// The host's address for ports that name none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) host_binding: Option<IpAddr>,
    /// The start of the names of its containers' interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) interface_prefix: Option<String>,
    /// The network of the cluster that its containers are in.
    #[serde(default)]
    pub(super) cluster: ClusterMapping,
    /// Whether this host joined the cluster network for this network, and so leaves when it is removed.
    #[serde(default)]
    pub(super) joined: bool,
    /// Whether dockerd removed it; the daemon does not know yet.
    #[serde(default)]
    pub(super) deleted: bool,
    /// The [engine](super::dockerd::Dockerd::engine) that has it, once that has been seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) engine: Option<String>,
    /// Since when another engine has answered at dockerd's socket, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) dormant_since: Option<u64>,
    /// The time of its creation, if this run of the plugin saw that.
    #[serde(skip)]
    pub(super) created: Option<std::time::Instant>,
}

impl NetworkRecord {
    /// Whether it is known to belong to another engine than this one.
    pub(super) fn is_of_another(&self, engine: Option<&str>) -> bool {
        self.engine.as_deref().is_some_and(|own| Some(own) != engine)
    }

    /// The gateway for an address.
    pub(super) fn gateway(&self, address: IpAddr) -> Option<IpAddr> {
        self.gateways.iter().find(|(pool, _)| pool.contains(address)).map(|(_, gateway)| *gateway)
    }
}

/// An endpoint, as described by `CreateEndpoint` and `Join`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct EndpointRecord {
    pub(super) network: String,
    /// At most one address per family.
    pub(super) addresses: Vec<IpAddr>,
    /// The namespace of the container, from Join to Leave.
    #[serde(default)]
    pub(super) sandbox: Option<String>,
    /// The name that its interface should have in the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) interface_name: Option<String>,
    /// Ports to publish.
    #[serde(default)]
    pub(super) ports: Vec<PortBinding>,
    /// Whether its ports should be unpublished and the daemon has not been told yet.
    #[serde(default)]
    pub(super) unpublishing: bool,
    /// When it was made, seconds since 1970.
    pub(super) since: u64,
    /// Whether its link was given routes to other hosts.
    #[serde(default)]
    pub(super) leads: bool,
    /// How often those routes were halved; of a container's links, the one with the most splits carries the traffic.
    #[serde(default)]
    pub(super) splits: u8,
    /// Whether it joined under the rule of [`crate::primary`]. Among joined links without it, the one that `leads` is primary.
    #[serde(default)]
    pub(super) ranked: bool,
    /// Its `gw-priority`.
    #[serde(default)]
    pub(super) priority: i64,
    /// Whether its container has other networks too, as far as dockerd has reported.
    #[serde(default)]
    pub(super) accompanied: bool,
    /// Whether its container's services were last registered at this endpoint.
    #[serde(default)]
    pub(super) serves: bool,
    /// The labels that the driver's options give it.
    #[serde(default)]
    pub(super) labels: LabelSet,
    /// Its container, once dockerd has reported it and the daemon has its labels.
    #[serde(default)]
    pub(super) container: Option<String>,
    /// The container that was taken to have asked for its addresses.
    #[serde(default)]
    pub(super) requester: Option<String>,
    /// The labels of its container that ask for services.
    #[serde(default)]
    pub(super) services: BTreeMap<String, String>,
    /// The number of its container's stop signal, once dockerd has reported it.
    #[serde(default)]
    pub(super) stop_signal: Option<String>,
    /// Whether dockerd deleted it; the daemon may have it still.
    #[serde(default)]
    pub(super) deleted: bool,
    /// The names the daemon has for it.
    #[serde(default)]
    pub(super) names: Vec<String>,
    /// Whether the names are complete and its services are registered. dockerd reports aliases only once the container
    /// is running.
    #[serde(default)]
    pub(super) named: bool,
}

impl EndpointRecord {
    /// Whether everything that dockerd reports about its container is known, and its services are registered.
    pub(super) fn is_complete(&self) -> bool {
        self.named && self.container.is_some()
    }
}

/// All of the plugin's state, backed by disk.
#[derive(Debug)]
pub(super) struct PluginState {
    pub(super) pools: ObjectStore<PoolRecord>,
    pub(super) networks: ObjectStore<NetworkRecord>,
    pub(super) endpoints: ObjectStore<EndpointRecord>,
    pub(super) images: ObjectStore<ImageLabels>,
    pub(super) inventory: ObjectStore<InventoryEntry>,
}

/// A file in a state directory that keeps the plugin from starting.
#[must_use]
pub fn damaged_file(directory: &Path) -> Option<PathBuf> {
    ObjectStore::<PoolRecord>::damaged_file(&directory.join("pools"))
        .or_else(|| ObjectStore::<NetworkRecord>::damaged_file(&directory.join("networks")))
        .or_else(|| ObjectStore::<EndpointRecord>::damaged_file(&directory.join("endpoints")))
        .or_else(|| ObjectStore::<ImageLabels>::damaged_file(&directory.join("images")))
}

impl PluginState {
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        Ok(Self {
            pools: ObjectStore::open(directory.join("pools"))?,
            networks: ObjectStore::open(directory.join("networks"))?,
            endpoints: ObjectStore::open(directory.join("endpoints"))?,
            images: ObjectStore::open(directory.join("images"))?,
            inventory: ObjectStore::open_cache(directory.join("containers"))?,
        })
    }

    /// A network that dockerd has.
    pub(super) fn network(&self, id: &str) -> Option<&NetworkRecord> {
        self.networks.get(id).filter(|network| !network.deleted)
    }

    /// Records an endpoint's container, whose labels the daemon already has.
    pub(super) fn set_container(&mut self, id: &str, container: DockerContainer) -> io::Result<()> {
        let network = self.endpoints.get(id).map(|endpoint| &endpoint.network);
        let priority = network.and_then(|id| container.priority_in(id, self.network(id)?));
        self.endpoints.change(id, |endpoint| {
            endpoint.priority = priority.unwrap_or_default();
            endpoint.accompanied = container.networks.len() > 1;
            endpoint.container = Some(container.id);
            endpoint.services = service_labels::select(&container.labels.unwrap_or_default());
        })
    }

    /// Records the container of an endpoint's addresses, if that was not known when dockerd asked for them.
    pub(super) fn note_owner(&mut self, id: &str) {
        let Some(EndpointRecord { container: Some(container), addresses, .. }) = self.endpoints.get(id).cloned() else {
            return;
        };
        let Some(identity) = self.inventory.get(&container).map(|entry| entry.identity.clone()) else { return };
        let owner = OwningContainer { container, identity };
        for address in addresses {
            if let Some(pool) = self.pool_of(address).cloned().filter(|_| self.owner_of(address) != Some(&owner)) {
                self.pools.change_anyway(&pool, |pool| _ = pool.users.insert(address, owner.clone()));
            }
        }
    }

    /// Saves the releases that met a full disk.
    pub(super) fn catch_up(&mut self) {
        self.endpoints.catch_up();
        self.pools.catch_up();
        self.networks.catch_up();
    }

    /// The container that has an address, if it is known.
    pub(super) fn owner_of(&self, address: IpAddr) -> Option<&OwningContainer> {
        self.pools.get(self.pool_of(address)?)?.users.get(&address)
    }

    /// Remembers what Docker calls a network.
    pub(super) fn set_name(&mut self, id: &str, name: &str) -> io::Result<()> {
        if self.networks.get(id).is_some_and(|network| network.name.as_deref() == Some(name)) {
            return Ok(());
        }
        self.networks.change(id, |network| network.name = Some(name.to_owned()))
    }

    /// The pool in which dockerd has an address.
    pub(super) fn pool_of(&self, address: IpAddr) -> Option<&String> {
        self.pools.iter().find(|(_, pool)| pool.addresses.contains_key(&address)).map(|(id, _)| id)
    }

    /// The endpoint that has an address.
    pub(super) fn endpoint_of(&self, address: IpAddr) -> Option<&String> {
        let mut live = self.endpoints.iter().filter(|(_, endpoint)| !endpoint.deleted);
        live.find(|(_, endpoint)| endpoint.addresses.contains(&address)).map(|(id, _)| id)
    }

    /// Whether any update still has to be sent to the daemon.
    pub(super) fn is_pending(&self) -> bool {
        self.endpoints.iter().any(|(_, endpoint)| endpoint.deleted || endpoint.unpublishing)
            || self.pools.iter().any(|(_, pool)| pool.released || !pool.releasing.is_empty())
            || self.networks.iter().any(|(_, network)| network.deleted)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::*;

    /// Asserts that a store has every file of its folder, with every value in it. Returns the number of files.
    fn assert_whole<T: Serialize + DeserializeOwned + Clone>(store: &ObjectStore<T>, folder: &Path) -> usize {
        let files = children(folder);
        for path in &files {
            let stored: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            let loaded = serde_json::to_value(store.get(path.file_stem().unwrap().to_str().unwrap()).unwrap()).unwrap();
            for (key, value) in stored.as_object().unwrap() {
                assert_eq!(&loaded[key], value, "{key} in {}", path.display());
            }
        }
        files.len()
    }

    fn children(folder: &Path) -> Vec<PathBuf> {
        fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn stored_state_of_every_release_opens_whole() {
        let releases = children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures"));
        let hosts = releases.iter().flat_map(|release| children(release));
        let mut files = 0;
        for fixture in hosts.filter(|folder| folder.join("pools").exists()) {
            let copy = tempfile::tempdir().unwrap();
            assert!(Command::new("cp").arg("-rT").arg(&fixture).arg(copy.path()).status().unwrap().success());

            let state = PluginState::open(copy.path()).unwrap();
            files += assert_whole(&state.pools, &fixture.join("pools"));
            files += assert_whole(&state.networks, &fixture.join("networks"));
            files += assert_whole(&state.endpoints, &fixture.join("endpoints"));
            files += assert_whole(&state.images, &fixture.join("images"));
            files += assert_whole(&state.inventory, &fixture.join("containers"));
        }
        assert!(files >= 9, "only {files} files were found");
    }
}
