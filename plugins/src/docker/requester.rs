//! Finds the container that dockerd wants an address for ([ADR 43](../../../docs/adr/0043-containers-keep-their-addresses.md)).
//!
//! Docker 29 names it. Before that, the plugin rules the others out: dockerd keeps a container locked while it starts or connects it,
//! so one about which it answers is not the requester, and neither is one that has not passed the [barrier](super::barrier).
//! If several remain, the plugin does not guess.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::barrier::DockerdPhase;
use super::dockerd::{BACKGROUND_TIMEOUT, LockProbe, bad, read};
use super::driver::DockerDriver;
use super::inventory_entry::identity_of;
use super::message::AddressRequest;
use super::state::{OwningContainer, PluginState};
use super::store::is_id;

/// The option in which Docker 29 passes the container's name.
const NAME_OPTION: &str = "com.docker.network.endpoint.name";
/// How long several containers may stay locked before the plugin gives up. One that is only being stopped is free again by then.
const ELIMINATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The bounds of the time without an answer from which the last candidate counts as locked.
const MIN_SILENCE: Duration = Duration::from_millis(8);
const MAX_SILENCE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The most containers asked about for one request.
const MAX_PROBES: usize = 256;

impl DockerDriver {
    /// The container behind a request for an address in a network, if that can be told.
    pub(super) fn requester(&self, network: &str, request: &AddressRequest) -> Option<OwningContainer> {
        if let Some(owner) = self.state.lock().owner_awaiting_ipv6(network, &request.pool) {
            return Some(owner);
        }
        if let Some(name) = request.options.get(NAME_OPTION) {
            return match self.ask_unless_starting(|timeout| self.container(name, timeout)) {
                Some(found) => {
                    found.ok()?.map(|found| OwningContainer { container: found.id, identity: found.identity })
                }
                None => self.requester_from_inventory(network, Some(name)),
            };
        }
        let began = Instant::now();
        let Some(listed) = self.ask_unless_starting(|timeout| self.list_network(network, timeout)) else {
            return self.requester_from_inventory(network, None);
        };
        let listed = listed.inspect_err(|error| eprintln!("a container is not recognised: {error}")).ok()?;
        // A busy dockerd is slow to answer about a container that is not locked, too.
        let silence = (began.elapsed() * 2).clamp(MIN_SILENCE, MAX_SILENCE);

        let mut candidates = self.state.lock().candidates(network);
        candidates.extend(listed);
        let attached: Vec<String> =
            self.state.lock().attached_containers(Some(network)).into_iter().map(str::to_owned).collect();
        candidates.retain(|id, _| !attached.contains(id));

        let is_held_back = |id: &str| self.barrier.holds_back(id, network);
        let (held_back, free): (Vec<&String>, Vec<&String>) = candidates.keys().partition(|id| is_held_back(id));
        // One with an old permit loses it when it reaches the barrier again.
        let mut locked = self.locked(&free, silence, is_held_back)?;
        if locked.is_empty() {
            // A container that was started just as the plugin began to watch it has no permit.
            locked = self.locked(&held_back, silence, |_| false)?;
        }
        let container = sole_candidate(locked)?;
        Some(OwningContainer { identity: candidates.remove(&container)?, container })
    }

    /// Asks dockerd; `None` if it is starting. One that sends events is at worst slow, and may be starting a container that is new.
    fn ask_unless_starting<T>(&self, ask: impl FnOnce(Duration) -> io::Result<T>) -> Option<io::Result<T>> {
        if self.barrier.phase() == DockerdPhase::Running {
            Some(ask(BACKGROUND_TIMEOUT))
        } else {
            self.ask_briefly(ask).map(Ok)
        }
    }

    /// The requester while dockerd is starting, when it starts only containers that are in the inventory.
    fn requester_from_inventory(&self, network: &str, name: Option<&str>) -> Option<OwningContainer> {
        let state = self.state.lock();
        let attached = state.attached_containers(Some(network));
        let possible = state.inventory.iter().filter(|(id, entry)| match name {
            Some(name) => {
                // The containers of another engine may have the same names.
                let engine = state.network(network).and_then(|network| network.engine.as_deref());
                entry.name == name
                    && !(engine.is_some() && state.all_networks_match(entry, |it| it.is_of_another(engine)))
            }
            None => {
                let is_held_back = self.barrier.holds_back(id, network);
                entry.networks.contains(network) && !attached.contains(id.as_str()) && !is_held_back
            }
        });
        let (id, entry) = sole_candidate(possible.collect())?;
        Some(OwningContainer { container: id.clone(), identity: entry.identity.clone() })
    }

    /// The identities of the containers that are in a network or will join it when they start, by their ids.
    fn list_network(&self, network: &str, timeout: Duration) -> io::Result<BTreeMap<String, String>> {
        let mut name = self.state.lock().network(network).and_then(|known| known.name.clone());
        // Until its first start, a container has only the network's name. The inventory may not have asked for that yet.
        if name.is_none() {
            name = self.dockerd.network(network, timeout)?.map(|known| known.name);
        }
        let keys: String = name.iter().map(|name| format!("%2C%22{}%22", escape(name))).collect();
        // {"network":["ID","NAME"]}
        let path = format!("/containers/json?all=1&filters=%7B%22network%22%3A%5B%22{network}%22{keys}%5D%7D");
        let list = read(&self.dockerd.get(&path, timeout)?)?;
        let list = list.as_ref().and_then(Value::as_array).ok_or_else(|| bad("no list"))?;
        let entry = |one: &Value| {
            let id = one["Id"].as_str().filter(|id| is_id(id))?;
            Some((id.to_owned(), identity_of(id, &one["Names"][0], &one["Labels"])))
        };
        Ok(list.iter().filter_map(entry).collect())
    }

    /// Those of the containers that dockerd keeps locked; `None` if it cannot be asked.
    fn locked(
        &self,
        containers: &[&String],
        silence: Duration,
        is_ruled_out: impl Fn(&str) -> bool,
    ) -> Option<Vec<String>> {
        if containers.len() > MAX_PROBES {
            return None;
        }
        let probe = |id: &&String| Some(((*id).clone(), self.dockerd.probe(id).ok()?));
        let mut open: Vec<(String, LockProbe)> = containers.iter().map(probe).collect::<Option<_>>()?;
        let began = Instant::now();
        loop {
            open.retain(|(id, probe)| !is_ruled_out(id) && !probe.is_answered_within(Duration::ZERO));
            let limit = if open.len() > 1 { ELIMINATION_TIMEOUT + silence * 4 } else { silence };
            if open.is_empty() || began.elapsed() >= limit {
                return Some(open.into_iter().map(|(id, _)| id).collect());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl PluginState {
    /// The identities of the containers in the inventory that are or were in a network, by their ids.
    fn candidates(&self, network: &str) -> BTreeMap<String, String> {
        let known = self.inventory.iter();
        let known = known.filter(|(_, one)| one.networks.contains(network) || one.former_networks.contains(network));
        known.map(|(id, one)| (id.clone(), one.identity.clone())).collect()
    }

    /// The container that has just got its IPv4 address, if `pool` is the network's IPv6 pool. dockerd serves one container of a
    /// network at a time.
    fn owner_awaiting_ipv6(&self, network: &str, pool: &str) -> Option<OwningContainer> {
        self.pools.get(pool).filter(|pool| !pool.prefix.is_ipv4())?;
        let pools =
            self.pools.iter().filter(|(_, pool)| pool.prefix.is_ipv4() && pool.network.as_deref() == Some(network));
        let used: BTreeSet<_> =
            self.endpoints.iter().filter(|(_, one)| !one.deleted).flat_map(|(_, one)| &one.addresses).collect();
        let mut unused = pools.flat_map(|(_, pool)| {
            let unused =
                pool.addresses.iter().filter(|(address, allocated)| !allocated.fixed && !used.contains(address));
            unused.map(|(address, _)| pool.users.get(address))
        });
        unused.next().filter(|_| unused.next().is_none())?.cloned()
    }
}

fn sole_candidate<T>(candidates: Vec<T>) -> Option<T> {
    let unclear = |all: &Vec<T>| eprintln!("a container is not recognised: {} may be starting", all.len());
    <[T; 1]>::try_from(candidates).inspect_err(unclear).ok().map(|[sole_candidate]| sole_candidate)
}

/// Writes a text inside a JSON string inside a URL.
fn escape(text: &str) -> String {
    let quoted = Value::from(text).to_string();
    quoted[1..quoted.len() - 1].bytes().map(|byte| format!("%{byte:02X}")).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::os::unix::net::UnixListener;

    use super::super::dockerd::Dockerd;
    use super::super::inventory_entry::InventoryEntry;
    use super::super::state::NetworkRecord;
    use super::*;

    #[test]
    fn first_container_of_a_new_network_is_recognised_before_the_roster_knows_either() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker");
        let listener = UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || {
            let mut unanswered = Vec::new();
            for mut stream in listener.incoming().flatten() {
                let head: String =
                    BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
                let body = match head {
                    _ if head.contains("/top") => {
                        unanswered.push(stream);
                        continue;
                    }
                    _ if head.contains("/networks/") => r#"{"Id":"n1","Name":"shop","Containers":{}}"#,
                    _ if head.contains(&escape("shop")) => r#"[{"Id":"c1","Names":["/web"]}]"#,
                    _ => "[]",
                };
                write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}").unwrap();
            }
        });
        let driver =
            DockerDriver::open(directory.path(), &directory.path().join("nobody"), Dockerd::at(&socket)).unwrap();
        driver.barrier.note_running();
        driver.state.lock().networks.put("n1", NetworkRecord::default()).unwrap();

        let owner = driver.requester("n1", &AddressRequest::default());
        assert_eq!(owner.map(|owner| owner.container).as_deref(), Some("c1"));
    }

    #[test]
    fn silent_dockerd_leaves_the_name_or_the_only_member_and_no_guess() {
        let directory = tempfile::tempdir().unwrap();
        let nobody = directory.path().join("nobody");
        let driver = DockerDriver::open(directory.path(), &nobody, Dockerd::at(&nobody)).unwrap();
        for (name, network) in [("web", "front"), ("api", "front"), ("db", "back")] {
            let networks = BTreeSet::from([network.to_owned()]);
            let entry = InventoryEntry {
                name: name.into(),
                identity: format!("docker/{name}"),
                networks,
                ..InventoryEntry::default()
            };
            driver.state.lock().inventory.put(name, entry).unwrap();
        }
        let identity = |network: &str, name: Option<&str>| {
            let options = name.map(|name| (NAME_OPTION.to_owned(), name.to_owned())).into_iter().collect();
            driver
                .requester(network, &AddressRequest { options, ..AddressRequest::default() })
                .map(|owner| owner.identity)
        };

        assert_eq!(identity("front", Some("api")).as_deref(), Some("docker/api"));
        assert_eq!(identity("back", None).as_deref(), Some("docker/db"));
        assert_eq!((identity("front", None), identity("back", Some("new"))), (None, None));
    }
}
