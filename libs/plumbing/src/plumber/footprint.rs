//! Footprints: the names and numbers that identify our plumbing. They are saved before anything is made and stay until it is removed.
//!
//! The plumbing stays on the host while no daemon runs. The saved footprints let a later start find what an earlier configuration
//! left under other names, and let a removal work without any configuration.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rtnetlink::packet_route::link::InfoKind;
use serde::{Deserialize, Serialize};

use super::links::host_length;
use crate::desired::IpFamily;
use crate::fail_closed::{link_filters, policies};
use crate::lease::write_durably;
use crate::netlink::{HostLink, RouteNetlink};
use crate::sysctl::Sysctl;
use crate::tables::{external_ports, host_policy, shortcut};
use crate::{PlumbingConfig, PlumbingError, TeardownErrors, nft, ports};

const VERSION: u32 = 1;
/// The most footprints that are saved; the oldest go first.
const MAX_FOOTPRINTS: usize = 16;

/// The names and numbers that identify the plumbing of one configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Footprint {
    interface: String,
    addresses: Vec<IpAddr>,
    tables: [u32; 3],
    route_protocol: u8,
    group: u32,
    /// Tables that filter packets of containers: they outlast every link that is up.
    guards: Vec<(String, String)>,
    /// All other nft tables.
    others: Vec<(String, String)>,
}

impl Footprint {
    pub(crate) fn of(config: &PlumbingConfig) -> Self {
        let table = |family: &str, name: &str| (family.to_owned(), name.to_owned());
        let name = &config.nft_table;
        let tables = config.tables;
        Self {
            interface: config.interface.clone(),
            addresses: config.host_addresses.clone(),
            tables: [tables.egress, tables.overlay, tables.local],
            route_protocol: config.route_protocol,
            group: config.group,
            guards: vec![
                table("inet", name),
                table("arp", name),
                table("bridge", name),
                table("inet", &host_policy::table(config)),
            ],
            others: vec![
                table("netdev", &shortcut::table(config)),
                table("inet", &ports::table::table(config)),
                table("inet", &external_ports::table(config)),
                table("inet", &crate::tables::edge::table(config)),
            ],
        }
    }

    /// Removes all of it and continues after failures. Containers' links are set down, and the guards stay unless that worked for
    /// every link. The links in `leased` count as containers' links whatever their group is.
    pub(crate) async fn remove(&self, kernel: &RouteNetlink, leased: &BTreeSet<String>) -> Vec<PlumbingError> {
        let mut errors = self.set_links_down(kernel, leased).await;
        let are_links_down = errors.is_empty();
        errors.extend(self.remove_routing(kernel, |_, _| true).await);
        match kernel.link(&self.interface).await {
            Ok(Some(device)) => errors.extend(remove_addresses(kernel, &device, &self.addresses).await),
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
        errors.extend(self.remove_device(kernel).await.err());
        errors.extend(remove_tables(self.others.iter()).err());
        if are_links_down {
            errors.extend(policies::remove_all(self.group).map_err(PlumbingError::FailClosed).err());
            errors.extend(remove_tables(self.guards.iter()).err());
        }
        errors
    }

    /// Removes what `now` does not use. The plumbing of `now` must be active.
    async fn remove_unused(&self, kernel: &RouteNetlink, now: &Footprint) -> Vec<PlumbingError> {
        let is_stale = |protocol: u8, table: u32| protocol != now.route_protocol || !now.tables.contains(&table);
        let mut errors = self.remove_routing(kernel, is_stale).await;
        if self.group != now.group {
            errors.extend(policies::remove_all(self.group).map_err(PlumbingError::FailClosed).err());
        }
        if self.interface != now.interface {
            errors.extend(self.remove_device(kernel).await.err());
        } else if let Ok(Some(device)) = kernel.link(&self.interface).await {
            let stale: Vec<IpAddr> =
                self.addresses.iter().filter(|address| !now.addresses.contains(address)).copied().collect();
            errors.extend(remove_addresses(kernel, &device, &stale).await);
        }
        let all_now: BTreeSet<_> = now.guards.iter().chain(&now.others).collect();
        let tables = self.guards.iter().chain(&self.others).filter(|table| !all_now.contains(table));
        errors.extend(remove_tables(tables).err());
        errors
    }

    /// Sets the links of containers down, so that nothing is reachable unfiltered, and removes their filters.
    async fn set_links_down(&self, kernel: &RouteNetlink, leased: &BTreeSet<String>) -> Vec<PlumbingError> {
        let links = match kernel.links().await {
            Ok(links) => links,
            Err(error) => return vec![error],
        };
        let mut errors = Vec::new();
        for link in links.iter().filter(|link| leased.contains(&link.name) || self.is_of_container(link)) {
            match kernel.set_down(link.index).await {
                Ok(()) => errors.extend(link_filters::remove(link.index).map_err(PlumbingError::FailClosed).err()),
                Err(error) => errors.push(error),
            }
        }
        errors
    }

    fn is_of_container(&self, link: &HostLink) -> bool {
        let is_named = link.name.strip_prefix("ov").is_some_and(|rest| rest.len() == 10);
        is_named && link.group == self.group && link.kind == Some(InfoKind::Veth)
    }

    /// Removes our rules, then our routes, for the protocols and tables that match.
    async fn remove_routing(&self, kernel: &RouteNetlink, matches: impl Fn(u8, u32) -> bool) -> Vec<PlumbingError> {
        let mut errors = Vec::new();
        let is_ours = |protocol: u8, table: u32| {
            protocol == self.route_protocol && self.tables.contains(&table) && matches(protocol, table)
        };
        for family in IpFamily::ALL {
            match kernel.rules(family).await {
                Ok(rules) => {
                    for rule in rules.iter().filter(|rule| is_ours(rule.protocol, rule.table)) {
                        errors.extend(kernel.delete_rule(rule).await.err());
                    }
                }
                Err(error) => errors.push(error),
            }
        }
        for family in IpFamily::ALL {
            for table in self.tables {
                match kernel.routes(family, table).await {
                    Ok(routes) => {
                        for route in routes.iter().filter(|route| is_ours(route.protocol, table)) {
                            errors.extend(kernel.delete_route(route).await.err());
                        }
                    }
                    Err(error) => errors.push(error),
                }
            }
        }
        errors
    }

    /// Removes the TUN device, unless a process has it open.
    async fn remove_device(&self, kernel: &RouteNetlink) -> Result<(), PlumbingError> {
        let is_left = |link: &HostLink| link.kind == Some(InfoKind::Tun) && !link.carrier;
        match kernel.link(&self.interface).await? {
            Some(link) if is_left(&link) => kernel.delete_link(&link.name).await,
            _ => Ok(()),
        }
    }
}

async fn remove_addresses(kernel: &RouteNetlink, device: &HostLink, addresses: &[IpAddr]) -> Vec<PlumbingError> {
    let mut errors = Vec::new();
    for address in addresses {
        errors.extend(kernel.delete_address(device.index, *address, host_length(*address)).await.err());
    }
    errors
}

/// Removes those of the tables that exist, in one transaction.
fn remove_tables<'a>(tables: impl Iterator<Item = &'a (String, String)>) -> Result<(), PlumbingError> {
    let refused = |what, output: &std::process::Output| PlumbingError::Nft {
        what,
        stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    };
    let listed = nft::run(&["list", "tables"], "")?;
    if !listed.status.success() {
        return Err(refused("list its tables", &listed));
    }
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    let mut script = String::new();
    for (family, name) in tables {
        if listed.lines().any(|line| line.strip_prefix("table ") == Some(&format!("{family} {name}"))) {
            nft::line(&mut script, 0, format_args!("delete table {family} {name}"));
        }
    }
    if script.is_empty() {
        return Ok(());
    }
    let output = nft::run(&["-f", "-"], &script)?;
    if output.status.success() { Ok(()) } else { Err(refused("remove its tables", &output)) }
}

/// Removes what earlier runs have left. Returns whether there was anything. If no footprint is saved, that of `otherwise` is used.
pub(super) async fn clear(state_dir: &Path, otherwise: Option<&PlumbingConfig>) -> Result<bool, TeardownErrors> {
    let mut footprints = FootprintStore::open(state_dir);
    let kernel = RouteNetlink::open().map_err(|error| TeardownErrors(vec![error]))?;
    if footprints.all.is_empty()
        && let Some(config) = otherwise
        && kernel.link(&config.interface).await.is_ok_and(|link| link.is_some())
    {
        footprints.all.push(Footprint::of(config));
    }
    if footprints.all.is_empty() {
        return Ok(false);
    }
    // Forwarding ends before the guard does.
    let mut errors = Sysctl::open(state_dir).map_or_else(|error| vec![error], |mut sysctl| sysctl.restore());
    errors.extend(footprints.remove_all(&kernel, &BTreeSet::new()).await);
    if errors.is_empty() { Ok(true) } else { Err(TeardownErrors(errors)) }
}

#[derive(Debug, Serialize, Deserialize)]
struct FootprintFile {
    version: u32,
    footprints: Vec<Footprint>,
}

/// The footprints of all configurations that may have plumbing on the host.
#[derive(Debug)]
pub(super) struct FootprintStore {
    path: PathBuf,
    now: Option<Footprint>,
    all: Vec<Footprint>,
}

impl FootprintStore {
    /// Loads the footprints of earlier runs. If the file is unreadable, leftovers under other names stay on the host.
    pub(super) fn open(state_dir: &Path) -> Self {
        let path = state_dir.join("plumbing.json");
        let all = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice::<FootprintFile>(&bytes).map(|file| file.footprints).unwrap_or_else(|error| {
                tracing::warn!(file = %path.display(), cause = %error, "what an earlier run left on the host is not known");
                Vec::new()
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(file = %path.display(), cause = %error, "what an earlier run left on the host is not known");
                Vec::new()
            }
        };
        Self { path, now: None, all }
    }

    /// Saves the footprint of the running configuration, once.
    pub(super) fn register(&mut self, config: &PlumbingConfig) {
        if self.now.is_some() {
            return;
        }
        let now = Footprint::of(config);
        if !self.all.contains(&now) {
            self.all.push(now.clone());
            let surplus = self.all.len().saturating_sub(MAX_FOOTPRINTS);
            self.all.drain(..surplus);
            self.save();
        }
        self.now = Some(now);
    }

    /// Whether something of another configuration may be left.
    pub(super) fn has_former(&self) -> bool {
        self.now.is_some() && self.all.len() > 1
    }

    /// Removes what other configurations have left; what fails is tried again at the next call.
    pub(super) async fn remove_former(&mut self, kernel: &RouteNetlink) -> Vec<PlumbingError> {
        let Some(now) = &self.now else { return Vec::new() };
        let (mut errors, mut left) = (Vec::new(), vec![now.clone()]);
        for former in self.all.iter().filter(|former| *former != now) {
            let failed = former.remove_unused(kernel, now).await;
            if !failed.is_empty() {
                left.insert(0, former.clone());
            }
            errors.extend(failed);
        }
        self.all = left;
        self.save();
        errors
    }

    /// Removes everything. A footprint whose removal fails stays saved for the next start.
    pub(super) async fn remove_all(&mut self, kernel: &RouteNetlink, leased: &BTreeSet<String>) -> Vec<PlumbingError> {
        let mut errors = Vec::new();
        let mut left = Vec::new();
        for footprint in std::mem::take(&mut self.all) {
            let mut failed = footprint.remove(kernel, leased).await;
            failed.extend(crate::firewall::opening::close(&footprint.interface).err());
            if !failed.is_empty() {
                left.push(footprint);
            }
            errors.extend(failed);
        }
        self.all = left;
        self.now = None;
        self.save();
        errors
    }

    /// Saves the footprints. A failure is only logged, because a full disk must not stop traffic.
    fn save(&self) {
        let result = if self.all.is_empty() {
            match std::fs::remove_file(&self.path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(PlumbingError::file("remove", &self.path)(error))
                }
                _ => Ok(()),
            }
        } else {
            let file = FootprintFile { version: VERSION, footprints: self.all.clone() };
            write_durably(&self.path, &serde_json::to_vec_pretty(&file).expect("names and numbers serialise"))
        };
        if let Err(error) = result {
            tracing::warn!(cause = %error, "what is on the host is not written down");
        }
    }
}
