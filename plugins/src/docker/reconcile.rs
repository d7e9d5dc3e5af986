//! Sends pending updates to the daemon, and brings dockerd, the daemon and the plugin back into agreement.
//!
//! dockerd ignores errors from calls that release something, and then forgets the resource. So each release is saved
//! first and sent to the daemon once it answers. A full comparison works in both directions: it removes Docker
//! resources that the daemon has but the plugin does not know, and releases those that the plugin remembers but dockerd
//! no longer has.

use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_control::ControlError;
use overlay_control::api::{AddressHold, AddressInventory};
use overlay_wire::Prefix;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;

use super::dockerd::BACKGROUND_TIMEOUT;
use super::driver::{CallDeadline, DockerDriver, OWNER_PREFIX, endpoint_name};
use super::firewall;
use super::inventory_entry::StalePart;
use super::ipam::owner;
use super::ports;
use super::refusal::CallRefusal;
use super::state::{AllocatedAddress, NetworkRecord, PluginState, PoolRecord, now_unix};
use crate::daemon::DaemonSession;

/// The interval between retries of pending work.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of these intervals between full comparisons.
const FULL_COMPARISON_TICKS: u32 = 30;
/// The number of intervals between attempts to query dockerd.
const DOCKERD_QUERY_TICKS: u32 = 3;
/// The number of intervals between two clean-ups of the remembered images.
const IMAGE_COMPARISON_TICKS: u32 = 3600;
/// Anything younger than this, in seconds, may belong to a call in progress.
const GRACE_PERIOD_S: u64 = 30;
/// dockerd creates a pool's network immediately, so a pool still unused after this many seconds has been forgotten.
const UNUSED_POOL_TIMEOUT_S: u64 = 120;
/// How long the networks of an absent engine wait for its return, in seconds.
const DORMANT_TIMEOUT_S: u64 = 30 * 24 * 3600;

impl DockerDriver {
    /// Keeps sending pending updates to the daemon and comparing state. Runs forever.
    pub(super) fn run_reconciler(&self) {
        let (mut tick, mut asked, mut is_due) = (0, false, false);
        loop {
            self.state.lock().catch_up();
            if self.state.lock().is_pending() {
                self.try_flush_pending();
            }
            if tick % FULL_COMPARISON_TICKS == 0 {
                if let Err(error) = self.compare_with_daemon() {
                    eprintln!("not compared with the daemon: {error}");
                }
                asked = false;
            }
            // After its start dockerd takes a while to answer.
            if !asked && tick % DOCKERD_QUERY_TICKS == 0 {
                asked = self.compare_with_dockerd();
            }
            if tick % DOCKERD_QUERY_TICKS == 0 {
                // dockerd records the error just after the refusal, so check one round later.
                is_due = (is_due && self.report_stopped().unwrap_or(true)) | self.has_refused.swap(false, Relaxed);
            }
            if tick % IMAGE_COMPARISON_TICKS == IMAGE_COMPARISON_TICKS - 1 {
                // It is repeated when dockerd is back.
                let _ = self.remember_images();
            }
            tick = tick.wrapping_add(1);
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// One attempt at everything pending.
    pub(super) fn try_flush_pending(&self) {
        if let Err(error) = self.flush_pending(&CallDeadline::for_attempt()) {
            eprintln!("the daemon will be notified later: {error}");
        }
    }

    /// Sends pending updates to the daemon before any new request, because a restarted container needs its previous
    /// address and ports.
    pub(super) fn flush_pending_first(&self, deadline: &CallDeadline) {
        let is_pending = self.state.lock().is_pending();
        if is_pending && let Err(error) = self.flush_pending(&deadline.half()) {
            eprintln!("the daemon will be notified later: {error}");
        }
    }

    pub(super) fn flush_pending(&self, deadline: &CallDeadline) -> Result<(), CallRefusal> {
        let Some(_guard) = self.lock_pending(deadline) else { return Ok(()) };
        let (unpublishing, deleted, pools, networks): (Vec<String>, Vec<String>, Vec<String>, Vec<String>) = {
            let state = self.state.lock();
            let unpublishing = state.endpoints.iter().filter(|(_, endpoint)| endpoint.unpublishing);
            let deleted = state.endpoints.iter().filter(|(_, endpoint)| endpoint.deleted).map(|(id, _)| id.clone());
            let pools = state.pools.iter().filter(|(_, pool)| pool.released || !pool.releasing.is_empty());
            let networks = state.networks.iter().filter(|(_, network)| network.deleted);
            (
                unpublishing.map(|(id, _)| id.clone()).collect(),
                deleted.collect(),
                pools.map(|(id, _)| id.clone()).collect(),
                networks.map(|(id, _)| id.clone()).collect(),
            )
        };
        if unpublishing.is_empty() && deleted.is_empty() && pools.is_empty() && networks.is_empty() {
            return Ok(());
        }
        let mut daemon = self.daemon(deadline)?;
        for id in unpublishing {
            daemon.unpublish(&ports::owner(&id))?;
            self.state.lock().endpoints.change(&id, |endpoint| endpoint.unpublishing = false)?;
        }
        // Remove links first: an address is free only once no link uses it.
        for id in deleted {
            daemon.remove(&endpoint_name(&id))?;
            self.state.lock().endpoints.remove(&id)?;
        }
        pools.iter().try_for_each(|pool| self.release_of_pool(&mut daemon, pool))?;
        networks.iter().try_for_each(|network| self.leave_cluster(&mut daemon, network))
    }

    /// Releases the addresses in one pool that dockerd has released.
    pub(super) fn flush_pool(&self, pool: &str, deadline: &CallDeadline) -> Result<(), CallRefusal> {
        let Some(_guard) = self.lock_pending(deadline) else { return Ok(()) };
        let mut daemon = self.daemon(deadline)?;
        self.release_of_pool(&mut daemon, pool)
    }

    fn release_of_pool(&self, daemon: &mut DaemonSession, pool: &str) -> Result<(), CallRefusal> {
        let known = self.state.lock().pools.get(pool).cloned();
        for address in known.iter().flat_map(|known| &known.releasing).copied() {
            let container = known.as_ref().and_then(|known| known.users.get(&address));
            daemon.release(&owner(pool), address, container.map(|container| container.identity.as_str()))?;
            self.state.lock().pools.change(pool, |pool| {
                pool.releasing.remove(&address);
                pool.users.remove(&address);
            })?;
        }
        let mut state = self.state.lock();
        if state.pools.get(pool).is_some_and(|pool| pool.released && pool.releasing.is_empty()) {
            state.pools.remove(pool)?;
        }
        Ok(())
    }

    /// Makes daemon and plugin agree.
    fn compare_with_daemon(&self) -> Result<(), CallRefusal> {
        if self.state.lock().is_pending() {
            // A comparison now would report work that is still in progress.
            return Ok(());
        }
        let mut daemon = match self.daemon(&CallDeadline::for_attempt()) {
            Err(ControlError::NotRunning { .. }) => return Ok(()),
            other => other?,
        };
        // Read this before the plugin's state, which will then include anything created in between.
        let endpoints = daemon.endpoints()?;
        for stale in
            endpoints.iter().filter(|one| one.owner.as_ref().is_some_and(|owner| owner.starts_with(OWNER_PREFIX)))
        {
            let id = stale.name.strip_prefix(&endpoint_name("")).unwrap_or_default();
            if self.state.lock().endpoints.get(id).is_none() {
                eprintln!("endpoint {} belongs to no container that dockerd reported; removed", stale.name);
                daemon.remove(&stale.name)?;
            }
        }
        self.hold_published_ports(&mut daemon)?;
        let book = daemon.addresses()?;
        self.sandboxes.set_ranges(&book);
        let AddressInventory { held, interface, .. } = book;
        firewall::set_device(&interface);
        for one in held.iter().filter(|one| one.owner.starts_with(OWNER_PREFIX) && one.age_s >= GRACE_PERIOD_S) {
            let pool = one.owner.strip_prefix(OWNER_PREFIX).unwrap_or_default();
            let state = self.state.lock();
            let is_known = state
                .pools
                .get(pool)
                .is_some_and(|pool| pool.addresses.contains_key(&one.address) || pool.releasing.contains(&one.address));
            drop(state);
            if !is_known {
                eprintln!("{} is not used by anything in dockerd; released", one.address);
                daemon.release(&one.owner, one.address, None)?;
            }
        }
        self.restore_reservations(&mut daemon, |pool, address| {
            held.iter().any(|one| one.address == address && one.owner == owner(pool))
        })?;
        self.release_unused()?;

        let mut without_weak_labels = endpoints.iter().filter(|one| one.weak_labels.is_none());
        without_weak_labels.try_for_each(|one| self.supply_weak_labels(&mut daemon, one))
    }

    /// Reserves again the addresses that dockerd uses but the daemon has lost, so that no one else gets them.
    fn restore_reservations(
        &self,
        daemon: &mut DaemonSession,
        is_held: impl Fn(&str, IpAddr) -> bool,
    ) -> Result<(), CallRefusal> {
        let missing: Vec<(String, AddressHold)> = {
            let state = self.state.lock();
            let all = state.pools.iter().flat_map(|(id, pool)| pool.addresses.iter().map(move |one| (id, pool, one)));
            all.filter(|(id, _, (address, allocated))| is_old(allocated) && !is_held(id, **address))
                .map(|(id, pool, (address, allocated))| {
                    let of = pool.network.as_ref().filter(|_| !allocated.fixed).and_then(|id| state.network(id));
                    let network = of.map(|network| network.cluster.name().unwrap_or(DEFAULT_NETWORK).to_owned());
                    let (within, part) = (pool.prefix, pool.named.then_some(pool.prefix));
                    let hold = AddressHold { owner: owner(id), within, address: Some(*address), network, part };
                    (id.clone(), hold)
                })
                .collect()
        };
        for (pool, hold) in missing {
            if let Err(error) = daemon.hold(hold.clone(), None) {
                eprintln!("address {:?} of pool {pool} cannot be held again: {error}", hold.address);
            }
        }
        Ok(())
    }

    /// Releases pools that never got a network and addresses that never got a container, because the next call was
    /// lost.
    fn release_unused(&self) -> Result<(), CallRefusal> {
        let mut state = self.state.lock();
        let is_forgotten = |pool: &PoolRecord| {
            pool.network.is_none() && !pool.released && now_unix().saturating_sub(pool.since) >= UNUSED_POOL_TIMEOUT_S
        };
        let forgotten: Vec<String> =
            state.pools.iter().filter(|(_, pool)| is_forgotten(pool)).map(|(id, _)| id.clone()).collect();
        for id in forgotten {
            eprintln!("pool {id} was asked for and never used; released");
            state.pools.change(&id, PoolRecord::release_all)?;
        }
        state.release_addresses_without_endpoint(is_old);
        Ok(())
    }

    /// Finishes what the former dockerd left half done. One that exits while it stops containers has dropped their endpoints, so
    /// the next one never releases their addresses, and starts the containers before it answers any query.
    pub(super) fn finish_releases(&self) {
        let mut state = self.state.lock();
        let left = state.endpoints.iter().filter(|(_, one)| !one.deleted && one.sandbox.is_none());
        for id in left.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.forget_endpoint(&mut state, &id);
        }
        state.release_addresses_without_endpoint(|_| true);
    }

    /// Forgets networks and endpoints that dockerd removed while the plugin was unreachable. Returns whether dockerd
    /// answered.
    fn compare_with_dockerd(&self) -> bool {
        let networks: Vec<String> = {
            let state = self.state.lock();
            // dockerd lists a network only some time after the plugin has created it.
            let is_new = |network: &NetworkRecord| {
                network.name.is_none() && network.created.is_some_and(|at| at.elapsed().as_secs() < GRACE_PERIOD_S)
            };
            state
                .networks
                .iter()
                .filter(|(_, network)| !network.deleted && !is_new(network))
                .map(|(id, _)| id.clone())
                .collect()
        };
        let Ok(engine) = self.dockerd.engine() else { return false };
        let dormant = || self.state.lock().networks.iter().filter(|(_, it)| it.dormant_since.is_some()).count();
        let dormant_before = dormant();
        for network in networks {
            // Read first: an endpoint made after the answer is not in it.
            let endpoints: Vec<String> = {
                let state = self.state.lock();
                let old = state.endpoints.iter().filter(|(_, one)| {
                    one.network == network && !one.deleted && now_unix().saturating_sub(one.since) >= GRACE_PERIOD_S
                });
                old.map(|(id, _)| id.clone()).collect()
            };
            // dockerd is down, or is starting and has not reported anything yet.
            let Ok(known) = self.dockerd.network(&network, BACKGROUND_TIMEOUT) else { return false };
            // The two answers must come from one engine.
            if known.is_none() && self.dockerd.engine().ok().as_ref() != Some(&engine) {
                return false;
            }

            let mut state = self.state.lock();
            for id in
                endpoints.iter().filter(|id| known.as_ref().is_none_or(|known| !known.endpoints.contains_key(*id)))
            {
                eprintln!("endpoint {id} no longer exists in dockerd; forgotten");
                self.forget_endpoint(&mut state, id);
            }
            if let Some(known) = known {
                state.note_engine(&network, engine.as_deref());
                // The record of a network from 0.6.0 lacks it.
                if known.host_binding.is_some() && state.network(&network).is_some_and(|it| it.host_binding.is_none()) {
                    state.networks.change_anyway(&network, |network| network.host_binding = known.host_binding);
                }
                if let Err(error) = state.name_renamed(&known) {
                    eprintln!("{error}");
                }
            } else if !state.keep_dormant(&network, engine.as_deref()) {
                drop(state);
                eprintln!("network {network} no longer exists in dockerd; forgotten");
                self.forget_network(&network);
            }
        }
        if dormant() != dormant_before {
            // Containers name their networks, so they may have been enrolled in another engine's.
            self.request_inventory_refresh(StalePart::All);
        }
        self.request_name_lookup();
        true
    }

    /// Forgets the networks of an absent engine whose subnet the present one asks for.
    pub(super) fn forget_dormant_in(&self, subnet: Prefix, deadline: &CallDeadline) -> Result<(), CallRefusal> {
        let overlapping: Vec<String> = {
            let state = self.state.lock();
            let pools = state.pools.iter().filter(|(_, pool)| pool.named && pool.prefix.overlaps(&subnet));
            let networks = pools.filter_map(|(_, pool)| pool.network.clone());
            networks.filter(|id| state.network(id).is_some_and(|network| network.dormant_since.is_some())).collect()
        };
        for network in &overlapping {
            eprintln!("network {network} belongs to an engine that is gone, and its subnet is needed; forgotten");
            self.forget_network(network);
        }
        if overlapping.is_empty() { Ok(()) } else { self.flush_pending(deadline) }
    }
}

impl PluginState {
    /// Notes the engine that has a network.
    fn note_engine(&mut self, id: &str, engine: Option<&str>) {
        if self.network(id).is_some_and(|known| known.engine.as_deref() != engine || known.dormant_since.is_some()) {
            self.networks.change_anyway(id, |network| {
                network.engine = engine.map(str::to_owned);
                network.dormant_since = None;
            });
        }
    }

    /// Says whether a network that the present engine lacks is another's, such as that of a disk which is not mounted yet.
    fn keep_dormant(&mut self, id: &str, engine: Option<&str>) -> bool {
        let Some(network) = self.network(id).filter(|network| network.is_of_another(engine)) else { return false };
        let Some(since) = network.dormant_since else {
            eprintln!(
                "dockerd is running with a different state than the one with network {id}; the network is kept until that returns"
            );
            self.networks.change_anyway(id, |network| network.dormant_since = Some(now_unix()));
            return true;
        };
        now_unix().saturating_sub(since) < DORMANT_TIMEOUT_S
    }
}

impl PluginState {
    fn release_addresses_without_endpoint(&mut self, is_overdue: impl Fn(&AllocatedAddress) -> bool) {
        let all = self.pools.iter().flat_map(|(id, pool)| pool.addresses.iter().map(move |one| (id, pool, one)));
        let unused: Vec<(String, IpAddr)> = all
            .filter(|(_, pool, (address, allocated))| {
                pool.network.is_some()
                    && !allocated.fixed
                    && is_overdue(allocated)
                    && self.endpoint_of(**address).is_none()
            })
            .map(|(id, _, (address, _))| (id.clone(), *address))
            .collect();
        for (pool, address) in unused {
            eprintln!("{address} belongs to no container; released");
            self.pools.change_anyway(&pool, |pool| {
                pool.addresses.remove(&address);
                pool.releasing.insert(address);
            });
        }
    }
}

fn is_old(allocated: &AllocatedAddress) -> bool {
    now_unix().saturating_sub(allocated.since) >= GRACE_PERIOD_S
}

#[cfg(test)]
mod tests {
    use overlay_control::api::{Request, Response};
    use serde_json::json;
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::os::unix::net::UnixListener;
    use std::time::Instant;

    use super::super::dockerd::Dockerd;
    use super::super::message::EndpointCall;
    use super::*;
    use crate::fake_daemon;

    #[test]
    fn network_that_dockerd_does_not_list_is_forgotten_unless_it_is_new_or_another_engines() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker");
        let listener = UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let head: Vec<String> =
                    BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
                let status = if head[0].contains("/networks/none") { "200 OK" } else { "404 Not Found" };
                write!(stream, "HTTP/1.0 {status}\r\n\r\n{{\"Id\":\"present\"}}").unwrap();
            }
        });
        let driver =
            DockerDriver::open(directory.path(), &directory.path().join("nobody"), Dockerd::at(&socket)).unwrap();
        let of = |engine: &str| NetworkRecord { engine: Some(engine.to_owned()), ..NetworkRecord::default() };
        let networks = [
            ("new", NetworkRecord { created: Some(Instant::now()), ..NetworkRecord::default() }, true),
            ("unseen", NetworkRecord::default(), false),
            ("removed", of("present"), false),
            ("unmounted", of("absent"), true),
            ("erased", NetworkRecord { dormant_since: Some(1), ..of("absent") }, false),
        ];
        for (id, network, _) in &networks {
            driver.state.lock().networks.put(id, network.clone()).unwrap();
        }
        assert!(driver.compare_with_dockerd());
        for (id, _, is_kept) in networks {
            assert_eq!(driver.state.lock().network(id).is_some(), is_kept, "{id}");
        }
    }

    #[test]
    fn new_dockerd_finds_the_addresses_free_that_the_former_one_did_not_release() {
        let directory = tempfile::tempdir().unwrap();
        let nobody = directory.path().join("nobody");
        let driver = DockerDriver::open(directory.path(), &nobody, Dockerd::at(&nobody)).unwrap();
        let (gateway, running, left, dropped) = ("10.42.1.1", "10.42.1.2", "10.42.1.3", "10.42.1.4");
        {
            let mut state = driver.state.lock();
            let allocated = |fixed: bool| json!({ "since": now_unix(), "fixed": fixed });
            let addresses = json!({ gateway: allocated(true), running: allocated(false), left: allocated(false), dropped: allocated(false) });
            let pool = json!({ "prefix": "10.42.1.0/24", "network": "net", "addresses": addresses });
            state.pools.put("pool", serde_json::from_value(pool).unwrap()).unwrap();
            for (id, address, sandbox) in [("running", running, Some("/run/netns/a")), ("left", left, None)] {
                let endpoint = json!({ "network": "net", "addresses": [address], "since": 0, "sandbox": sandbox });
                state.endpoints.put(id, serde_json::from_value(endpoint).unwrap()).unwrap();
            }
        }
        let released_by_a_greeting = || {
            driver.answer("/Plugin.Activate", b"").unwrap();
            let state = driver.state.lock();
            state.pools.get("pool").unwrap().releasing.iter().map(IpAddr::to_string).collect::<Vec<_>>()
        };

        driver.barrier.note_running();
        assert!(released_by_a_greeting().is_empty(), "a running dockerd may be about to use them");
        driver.barrier.note_events_ended();
        assert_eq!(released_by_a_greeting(), [left, dropped]);
    }

    #[test]
    fn daemon_hears_of_the_former_container_before_the_next_is_joined() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("control");
        let driver =
            DockerDriver::open(directory.path(), &socket, Dockerd::at(&directory.path().join("nobody"))).unwrap();
        {
            let mut state = driver.state.lock();
            state.networks.put("net", NetworkRecord::default()).unwrap();
            for (id, deleted) in [("former", true), ("next", false)] {
                let endpoint = json!({ "network": "net", "addresses": ["10.42.1.9"], "since": 0, "deleted": deleted });
                state.endpoints.put(id, serde_json::from_value(endpoint).unwrap()).unwrap();
            }
        }
        let removed = |request: &Request| {
            let is_removal = matches!(request, Request::EndpointRemove { .. });
            is_removal.then(|| Response::Done { changed: true, notes: Vec::new() })
        };
        let asked = fake_daemon::daemon(&socket, removed);
        let call = EndpointCall { network: "net".into(), endpoint: "next".into(), ..EndpointCall::default() };
        assert!(driver.join(&call, &CallDeadline::for_attempt()).is_err(), "the daemon refuses all else");
        assert_eq!(asked.try_iter().next(), Some(Request::EndpointRemove { name: endpoint_name("former") }));
        assert!(driver.state.lock().endpoints.get("former").is_none());
    }
}
