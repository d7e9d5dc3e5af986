//! Compares Docker's side with the host's membership, and reports the differences for `status`.
//!
//! The daemon may read neither dockerd's socket nor always its configuration, so the plugin does that for it.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_control::api::{AddressInventory, DnsStatus, EndpointInfo, EngineReport, Problem};
use overlay_control::{ControlError, ProblemCode, first_names};
use overlay_wire::ShellWord;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use serde_json::Value;

use super::dns::DaemonDns;
use super::dockerd::{BACKGROUND_TIMEOUT, bad, pairs, read};
use super::driver::{CallDeadline, DockerDriver, endpoint_name};
use super::firewall;
use super::inventory_entry::InventoryEntry;
use super::refusal::CallRefusal;
use super::state::NetworkRecord;
use crate::container_labels::remove_image_labels;

const INTERVAL: Duration = Duration::from_secs(3);
/// The interval while the daemon does not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of inspections between two that also look into every container and list dockerd's networks.
const THOROUGH_ROUNDS: usize = 5;
/// The daemon takes a plugin that is slow to report for one that has stopped.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1);
/// {"driver":["overlayd"]}
const OWN_NETWORKS_PATH: &str = "/networks?filters=%7B%22driver%22%3A%5B%22overlayd%22%5D%7D";
const CREATE_AGAIN: &str =
    "remove the network and create it again; for a compose project, run `docker compose down` and then `up`";

impl DockerDriver {
    /// Keeps the daemon informed, and learns the address of its DNS server. Runs forever.
    pub(super) fn run_inspections(&self) {
        let mut ignored = Vec::new();
        let mut damage = None;
        for round in (0..THOROUGH_ROUNDS).cycle() {
            if round == 0 || damage.is_some() {
                damage = self.unknown_networks().or_else(|| self.without_routes());
            }
            let reported = self.inspect(&mut ignored, damage.clone());
            std::thread::sleep(if matches!(reported, Err(ControlError::NotRunning { .. })) {
                RETRY_INTERVAL
            } else {
                INTERVAL
            });
        }
    }

    /// Asks for the daemon's DNS server, unless the known one fits this membership.
    pub(super) fn ensure_dns_server(&self, book: &AddressInventory) {
        let known = *self.sandboxes.overlay.server.lock();
        if !matches!(known, DaemonDns::At(server) if book.own.iter().any(|own| own.contains(server))) {
            // The next inspection asks again.
            let _ = self.learn_dns_server();
        }
    }

    /// The refusal of a container, if its network is from an earlier membership.
    pub(super) fn refusal_as_stale(&self, network: &str, deadline: &CallDeadline) -> Option<CallRefusal> {
        let book = self.daemon(deadline).ok()?.addresses().ok()?;
        let why = staleness(self.state.lock().network(network)?, &book)?;
        Some(CallRefusal::new(format!("overlayd: this network is from an earlier membership: {why}; {CREATE_AGAIN}")))
    }

    fn learn_dns_server(&self) -> Result<DnsStatus, ControlError> {
        let status = self.daemon(&CallDeadline::for_attempt())?.dns();
        if let Ok(status) = &status {
            *self.sandboxes.overlay.unfiltered_addresses.lock() =
                status.has_domain_rules.then(|| status.unjudged.clone());
        }
        *self.sandboxes.overlay.server.lock() = match &status {
            Ok(status) => status.servers.first().copied().map_or(DaemonDns::Off, DaemonDns::At),
            Err(ControlError::Api(_)) => DaemonDns::Off,
            Err(_) => return status,
        };
        status
    }

    /// Makes one report. `ignored` has the containers whose labels had no effect at the last look.
    fn inspect(&self, ignored: &mut Vec<String>, damage: Option<Problem>) -> Result<(), ControlError> {
        let dns = self.learn_dns_server()?;
        if self.have_containers_changed.swap(false, Relaxed) || !ignored.is_empty() {
            match self.labelled_outside() {
                Ok(containers) => *ignored = containers,
                Err(error) if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) => {
                    self.have_containers_changed.store(true, Relaxed)
                }
                // dockerd is down, and its return is an event.
                Err(_) => ignored.clear(),
            }
        }

        let mut daemon = self.daemon(&CallDeadline::for_attempt())?;
        let settings = self.dockerd.settings();
        let mut problems = Vec::from_iter(settings.problem(&dns));
        let book = daemon.addresses()?;
        firewall::set_device(&book.interface);
        // Read first: an endpoint that is made after the answer is not in it.
        let running = self.running_endpoints();
        let attached = if running.is_empty() { Vec::new() } else { daemon.endpoints()? };
        problems.extend(self.stale_networks(&book).or_else(|| self.detached(&running, &attached)).or(damage));
        problems.extend(self.changed_addresses());
        problems.extend(self.without_names().filter(|_| dns.enabled && !settings.is_installed()));
        problems.extend((!ignored.is_empty()).then(|| Problem {
            code: ProblemCode::LabelsIgnored.into(),
            what: format!(
                "the `overlay.*` labels of {} have no effect",
                first_names(ignored.iter().map(String::as_str))
            ),
            why: "the container has no overlay network of its own; Compose keeps an existing network even if its driver has changed".to_owned(),
            next: "give the network the driver `overlayd`, and run `docker compose down` before `up`; with `network_mode`, move the labels to the container that has the network".to_owned(),
        }));
        daemon.report(EngineReport::Docker(problems))
    }

    fn stale_networks(&self, book: &AddressInventory) -> Option<Problem> {
        let state = self.state.lock();
        let present =
            || state.networks.iter().filter(|(_, network)| !network.deleted && network.dormant_since.is_none());
        let stale = || present().filter(|(_, network)| staleness(network, book).is_some());
        let names = first_names(stale().map(|(id, network)| network.name.as_ref().unwrap_or(id).as_str()));
        Some(Problem {
            code: ProblemCode::DockerNetworkStale.into(),
            what: format!(
                "these Docker networks are from an earlier membership, and no container can start on them: {names}"
            ),
            why: staleness(stale().next()?.1, book)?,
            next: CREATE_AGAIN.to_owned(),
        })
    }

    /// The overlay networks of dockerd that the plugin has no record of.
    fn unknown_networks(&self) -> Option<Problem> {
        // Read first: a network that is removed after the answer is still in it.
        let before: Vec<String> = self.state.lock().networks.iter().map(|(id, _)| id.clone()).collect();
        let list = read(&self.dockerd.get(OWN_NETWORKS_PATH, LISTING_TIMEOUT).ok()?).ok()??;
        let is_known =
            |id: &str| before.iter().any(|known| known == id) || self.state.lock().networks.get(id).is_some();
        let unknown = list
            .as_array()?
            .iter()
            .filter(|one| one["Driver"] == "overlayd" && !one["Id"].as_str().is_none_or(is_known));
        let names = first_names(unknown.filter_map(|one| one["Name"].as_str()));
        (!names.is_empty()).then(|| Problem {
            code: ProblemCode::DockerNetworkStale.into(),
            what: format!(
                "these Docker networks are from an earlier installation, and no container can start on them: {names}"
            ),
            why: "the plugin's record of them is gone, as after a purge".to_owned(),
            next: CREATE_AGAIN.to_owned(),
        })
    }

    /// The running containers in which somebody has removed the overlay's routes.
    fn without_routes(&self) -> Option<Problem> {
        let sandboxes = self.sandboxes.without_routes();
        let state = self.state.lock();
        let affected =
            state.endpoints.iter().filter(|(_, one)| one.sandbox.as_ref().is_some_and(|path| sandboxes.contains(path)));
        let names: BTreeSet<&str> =
            affected.filter_map(|(_, endpoint)| endpoint.names.first()).map(String::as_str).collect();
        Some(Problem {
            code: ProblemCode::DockerDetached.into(),
            next: format!("run `docker restart {}`", ShellWord(names.first()?)),
            what: format!("these containers have lost their routes to the overlay: {}", first_names(names)),
            why: "they were removed inside the container".to_owned(),
        })
    }

    /// The endpoints of running containers, each with the container's name.
    fn running_endpoints(&self) -> Vec<(String, String)> {
        let state = self.state.lock();
        let running = state
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.named && endpoint.sandbox.is_some() && !endpoint.deleted);
        running.map(|(id, endpoint)| (endpoint_name(id), endpoint.names.first().unwrap_or(id).clone())).collect()
    }

    /// The containers that were running before and after the daemon listed its endpoints, and are not among them.
    fn detached(&self, before: &[(String, String)], attached: &[EndpointInfo]) -> Option<Problem> {
        let mut lost = self.running_endpoints();
        lost.retain(|endpoint| before.contains(endpoint) && attached.iter().all(|known| known.name != endpoint.0));
        Some(Problem {
            code: ProblemCode::DockerDetached.into(),
            what: format!(
                "these containers have lost their link to the overlay: {}",
                first_names(lost.iter().map(|(_, name)| name.as_str()))
            ),
            why: "it was removed while they ran, as happens when the host leaves its cluster".to_owned(),
            next: format!("run `docker restart {}`", ShellWord(&lost.first()?.1)),
        })
    }

    /// The running containers that were not recognised when they started, and whose former address still waits for them.
    fn changed_addresses(&self) -> Option<Problem> {
        let unrecognised: Vec<(InventoryEntry, String)> = {
            let state = self.state.lock();
            let running =
                state.endpoints.iter().filter(|(_, one)| one.named && !one.deleted && one.requester.is_none());
            let described = running.filter_map(|(_, one)| {
                let network = state.network(&one.network)?.cluster.name().unwrap_or(DEFAULT_NETWORK);
                Some((state.inventory.get(one.container.as_ref()?)?.clone(), network.to_owned()))
            });
            described.collect()
        };
        if unrecognised.is_empty() {
            return None;
        }

        let remembered = self.daemon(&CallDeadline::for_attempt()).and_then(|mut daemon| daemon.remembered()).ok()?;
        let changed = unrecognised.iter().filter_map(|(entry, network)| {
            let own = remembered.iter().filter(|known| known.identity == entry.identity && known.network == *network);
            let former = own.min_by_key(|known| known.age_s)?;
            Some(format!("{} (was {})", entry.name, former.address))
        });
        let changed: Vec<String> = changed.collect();
        (!changed.is_empty()).then(|| Problem {
            code: ProblemCode::AddressChanged.into(),
            what: format!("these containers have a new address: {}", first_names(changed.iter().map(String::as_str))),
            why: "Docker before 29 does not say which container is starting, and several were starting at once"
                .to_owned(),
            next: "restart any client that still calls a former address".to_owned(),
        })
    }

    fn without_names(&self) -> Option<Problem> {
        let failures = self.sandboxes.failures();
        let (sandbox, cause) = failures.first_key_value()?;
        let state = self.state.lock();
        let affected = state
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.sandbox.as_ref().is_some_and(|path| failures.contains_key(path)));
        let names = first_names(affected.filter_map(|(_, endpoint)| endpoint.names.first()).map(String::as_str));
        Some(Problem {
            code: ProblemCode::DockerDns.into(),
            what: format!("these containers cannot resolve names on other hosts: {names}"),
            why: format!(
                "the plugin cannot intercept their queries in {sandbox}: {cause}; it needs CAP_SYS_ADMIN, CAP_SYS_PTRACE and Linux 5.12"
            ),
            next: "run `overlayctl plugin docker install --dns`, and restart Docker".to_owned(),
        })
    }

    /// The running containers that have `overlay.*` labels and no overlay network.
    fn labelled_outside(&self) -> io::Result<Vec<String>> {
        let list = read(&self.dockerd.get("/containers/json", BACKGROUND_TIMEOUT)?)?;
        let mut names = Vec::new();
        for container in list.as_ref().and_then(Value::as_array).ok_or_else(|| bad("no list"))? {
            let mut labels = pairs(&container["Labels"]);
            labels.retain(|key, _| key.starts_with("overlay."));
            let mut networks = container["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
            let is_ours =
                |place: &Value| place["NetworkID"].as_str().is_some_and(|id| self.state.lock().network(id).is_some());
            if labels.is_empty() || networks.any(|(_, place)| is_ours(place)) {
                continue;
            }
            let image = self.image_labels(container["ImageID"].as_str().unwrap_or_default(), BACKGROUND_TIMEOUT)?;
            remove_image_labels(&mut labels, &image.unwrap_or_default());
            if let Some(name) = container["Names"][0].as_str().filter(|_| !labels.is_empty()) {
                names.push(name.trim_start_matches('/').to_owned());
            }
        }
        Ok(names)
    }
}

/// Why a network does not fit this host's subnets, if it does not.
fn staleness(network: &NetworkRecord, book: &AddressInventory) -> Option<String> {
    let (pool, _) = network.gateways.iter().find(|(pool, _)| !book.own.iter().any(|own| own.covers(pool)))?;
    Some(format!(
        "its addresses are in {pool}, and this host now has {}",
        first_names(book.own.iter().map(ToString::to_string))
    ))
}
