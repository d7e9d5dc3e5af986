//! The containers that belong to overlay networks, running or not.
//!
//! A starting dockerd answers no queries until its containers run, so the plugin keeps on disk what it needs to recognise them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{
    self,
    ErrorKind::{ConnectionRefused, NotConnected, NotFound, TimedOut, WouldBlock},
};

use serde_json::Value;

use super::barrier::{BarrierFile, WatchedContainer};
use super::container::refers_to;
use super::dockerd::{BACKGROUND_TIMEOUT, StorageLayout, bad, read};
use super::driver::DockerDriver;
use super::inventory_entry::{InventoryEntry, StalePart, identity_of};
use super::state::{NetworkRecord, PluginState};
use super::store::is_id;

/// The release of Docker that asks for a container's addresses only after it has created its task.
const RELEASE_WITH_LATE_NETWORKING: u32 = 28;
/// The first release whose requests for addresses name the container.
const RELEASE_WITH_NAMES: u32 = 29;

impl DockerDriver {
    pub(super) fn request_inventory_refresh(&self, stale: StalePart) {
        self.stale_inventory.lock().insert(stale);
        self.wake_inventory.notify_one();
    }

    /// Keeps the inventory up to date. It has a thread of its own, because dockerd is slow to answer about a container that is starting.
    pub(super) fn run_inventory(&self) {
        let mut overdue = Vec::new();
        loop {
            let mut pending = self.stale_inventory.lock();
            // A container that hangs is asked about again only when all others are done.
            if pending.is_empty() {
                pending.extend(overdue.drain(..));
            }
            self.wake_inventory.wait_while(&mut pending, |pending| pending.is_empty());
            let Some(stale) = pending.pop_first() else { continue };
            drop(pending);

            let refreshed = match &stale {
                StalePart::All => self.record_all(),
                StalePart::New(id) => self.record_new(id),
                StalePart::One(id) => self.refresh_entry(id),
            };
            match refreshed {
                Err(error) if matches!(error.kind(), TimedOut | WouldBlock) => {
                    overdue.push(stale);
                }
                // dockerd is gone, and everything is read again when it returns.
                Err(error) if matches!(error.kind(), NotConnected | NotFound | ConnectionRefused) => {}
                Err(error) => eprintln!("a container was not read from dockerd: {error}"),
                Ok(()) => {}
            }
        }
    }

    /// Watches a container that was just created. It may be started at any moment, so there is no time to ask for its networks.
    pub(super) fn watch_new_container(&self, id: String) -> io::Result<()> {
        let layout = self.dockerd.layout();
        if let Some(barrier_file) = layout.as_ref().ok().and_then(|layout| barrier_file_of(&id, layout)) {
            self.barrier.watch_new(&id, barrier_file);
        }
        self.request_inventory_refresh(StalePart::New(id));
        layout.map(drop)
    }

    /// Records a new container from a list, which dockerd gives even while the container waits at the barrier.
    fn record_new(&self, id: &str) -> io::Result<()> {
        // It names its networks, which may be just as new.
        self.bind_all();
        // {"id":["ID"]}
        let listed = self.record_listed(&format!("/containers/json?all=1&filters=%7B%22id%22%3A%5B%22{id}%22%5D%7D"));

        let state = self.state.lock();
        self.barrier.set_networks(id, state.inventory.get(id).map(|entry| entry.networks.clone()).unwrap_or_default());
        self.barrier.watch(state.containers_to_watch());
        drop(state);
        listed.and_then(|_| self.remember_image_of(id))
    }

    /// Records all containers, and removes those that are gone.
    fn record_all(&self) -> io::Result<()> {
        let known: BTreeSet<String> = self.state.lock().inventory.iter().map(|(id, _)| id.clone()).collect();
        let listed = self.record_listed("/containers/json?all=1")?;
        self.stale_inventory.lock().extend(known.difference(&listed).cloned().map(StalePart::One));
        Ok(())
    }

    /// Returns the ids in the list.
    fn record_listed(&self, path: &str) -> io::Result<BTreeSet<String>> {
        let list = read(&self.dockerd.get(path, BACKGROUND_TIMEOUT)?)?;
        let list = list.as_ref().and_then(Value::as_array).ok_or_else(|| bad("no list"))?;
        let reported: Vec<ReportedContainer<'_>> = list.iter().filter_map(ReportedContainer::in_list).collect();
        self.record(&reported)?;
        Ok(reported.iter().map(|one| one.id.to_owned()).collect())
    }

    /// Reads one container again. A list would not do: it shows a change of networks only some time after the event.
    fn refresh_entry(&self, id: &str) -> io::Result<()> {
        let Some(container) = read(&self.dockerd.get(&format!("/containers/{id}/json"), BACKGROUND_TIMEOUT)?)? else {
            let engine = self.dockerd.engine()?;
            let mut state = self.state.lock();
            if state
                .inventory
                .get(id)
                .is_some_and(|entry| state.all_networks_match(entry, |it| it.is_of_another(engine.as_deref())))
            {
                return Ok(());
            }
            state.inventory.remove(id)?;
            self.barrier.watch(state.containers_to_watch());
            self.barrier.forget(id);
            return Ok(());
        };
        let settings = &container["NetworkSettings"];
        // Drivers do not hear of a container's other networks, which may take the default route.
        self.sandboxes.refresh_routes(|path| settings["SandboxKey"] == path);

        let name = &container["Name"];
        self.record(&[ReportedContainer {
            id,
            name,
            labels: &container["Config"]["Labels"],
            networks: &settings["Networks"],
        }])
    }

    fn record(&self, reported: &[ReportedContainer<'_>]) -> io::Result<()> {
        let layout = self.dockerd.layout()?;
        let mut state = self.state.lock();
        let entries = reported.iter().map(|one| (one.id, state.entry(one, &layout)));
        let changed: Vec<_> = entries.filter(|(id, entry)| entry.as_ref() != state.inventory.get(id)).collect();

        // Watching comes before the wait for the disk.
        let mut watched = state.containers_to_watch();
        let attached_containers = state.attached_containers(None);
        for (id, entry) in changed.iter().filter(|(id, _)| !attached_containers.contains(id)) {
            watched.remove(*id);
            watched.extend(entry.as_ref().and_then(InventoryEntry::watched).map(|one| ((*id).to_owned(), one)));
        }
        self.barrier.watch(watched);

        changed.into_iter().try_for_each(|(id, entry)| match entry {
            Some(entry) => state.inventory.put(id, entry),
            None => state.inventory.remove(id),
        })
    }
}

/// The parts of dockerd's description of a container that the inventory needs.
struct ReportedContainer<'a> {
    id: &'a str,
    name: &'a Value,
    labels: &'a Value,
    networks: &'a Value,
}

impl<'a> ReportedContainer<'a> {
    fn in_list(one: &'a Value) -> Option<Self> {
        let id = one["Id"].as_str().filter(|id| is_id(id))?;
        // Legacy links add names such as `/other/alias`.
        let is_own = |name: &&Value| name.as_str().is_some_and(|name| name.rfind('/') == Some(0));
        let name = one["Names"].as_array()?.iter().find(is_own)?;
        Some(Self { id, name, labels: &one["Labels"], networks: &one["NetworkSettings"]["Networks"] })
    }
}

impl PluginState {
    /// A container's entry; `None` if it has never been in an overlay network.
    fn entry(&self, reported: &ReportedContainer<'_>, layout: &StorageLayout) -> Option<InventoryEntry> {
        let keys = || reported.networks.as_object().into_iter().flat_map(|all| all.keys());
        let own = self.networks.iter().filter(|(id, one)| !one.deleted && keys().any(|key| refers_to(key, id, one)));
        let networks: BTreeSet<String> = own.map(|(id, _)| id.clone()).collect();

        let known = self.inventory.get(reported.id);
        let earlier = known.iter().flat_map(|known| known.networks.union(&known.former_networks));
        let is_former = |network: &&String| !networks.contains(*network) && self.network(network).is_some();
        let former_networks: BTreeSet<String> = earlier.filter(is_former).cloned().collect();
        (!networks.is_empty() || !former_networks.is_empty()).then(|| InventoryEntry {
            name: reported.name.as_str().unwrap_or_default().trim_start_matches('/').to_owned(),
            identity: identity_of(reported.id, reported.name, reported.labels),
            gate: barrier_file_of(reported.id, layout),
            networks,
            former_networks,
        })
    }

    /// Whether a container has networks, and all of them are of one kind.
    pub(super) fn all_networks_match(
        &self,
        entry: &InventoryEntry,
        is_of_kind: impl Fn(&NetworkRecord) -> bool,
    ) -> bool {
        !entry.networks.is_empty() && entry.networks.iter().all(|id| self.network(id).is_some_and(&is_of_kind))
    }

    /// The containers that would ask for addresses if they were started.
    pub(super) fn containers_to_watch(&self) -> BTreeMap<String, WatchedContainer> {
        let attached_containers = self.attached_containers(None);
        let stopped = self.inventory.iter().filter(|(id, _)| !attached_containers.contains(id.as_str()));
        stopped.filter_map(|(id, entry)| entry.watched().map(|watched| (id.clone(), watched))).collect()
    }

    /// The ids of the containers that have an endpoint, in one network or in any.
    pub(super) fn attached_containers(&self, network: Option<&str>) -> BTreeSet<&str> {
        let live = self.endpoints.iter().filter(|(_, one)| !one.deleted && network.is_none_or(|it| it == one.network));
        live.filter_map(|(_, one)| one.container.as_deref().or(one.requester.as_deref())).collect()
    }
}

/// The barrier file of a container, if it needs one and its storage driver has one.
fn barrier_file_of(id: &str, StorageLayout { root, storage_driver, release }: &StorageLayout) -> Option<BarrierFile> {
    match *release {
        RELEASE_WITH_NAMES.. => None,
        RELEASE_WITH_LATE_NETWORKING => Some(BarrierFile::Hosts(root.join("containers").join(id))),
        _ if storage_driver == "overlay2" => {
            let layer = std::fs::read_to_string(root.join("image/overlay2/layerdb/mounts").join(id).join("mount-id"));
            layer.ok().filter(|layer| is_id(layer)).map(|layer| BarrierFile::Layer(root.join("overlay2").join(layer)))
        }
        _ => None,
    }
}
