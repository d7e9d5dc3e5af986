//! Domain names learned from pods' DNS answers: the trusted servers, the table's clock, and `domain-names.json` in the state directory.
//!
//! The file is a cache. Without it, a restart would end the connections that a policy allows by a domain name. Its times are those
//! of the boot's clock, so a file of another boot is not used; the pods of that boot are gone anyway. It says where
//! containers have been, so it exists only while the policy or a recording depends on it.

use std::collections::BTreeSet;
use std::io::{BufWriter, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::learned::{LearnedAddress, LearnedStats, LearnedTable, LocalPod, NameRenewal, TrustedDns};
use overlay_plumbing::lease::OwnLabels;
use overlay_services::kubernetes::KubernetesTables;
use overlay_wire::HostId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::discovery::names::OwnLookups;
use crate::health::events::EventLog;
use crate::process::clock::aligned_tick;
use crate::state::packet_path::PacketPath;
use crate::storage::flows::BootTime;
use crate::storage::{StateDir, StateFileError};

/// The Service of the cluster's DNS. CoreDNS kept the name of its predecessor.
const DNS_SERVICE: &str = "kube-system/kube-dns";
const DNS_PORT: u16 = 53;

const NAME: &str = "domain-names.json";
const VERSION: u32 = 1;
/// The largest file that is read: a full table with the longest names, all of them escaped.
const MAX_BYTES: u64 = 96 << 20;

/// How often the table's time advances, and the shortest pause between two saves.
const TICK: Duration = Duration::from_secs(1);
/// The most lookups that this host begins in that time to renew addresses.
const RENEWALS_PER_TICK: usize = 16;
/// How often the table is compared with the tracked flows.
const SWEEP_EVERY: Duration = Duration::from_secs(15);
/// How often the table is saved while answers only renew its entries. The grace after a TTL is much longer.
const RENEW_EVERY: Duration = Duration::from_secs(60);
/// A pause is at least this many times as long as the save before it.
const PAUSE_FACTOR: u32 = 50;

/// The endpoints behind port 53 of the DNS Service. Those that are not ready count too, because they may still have a query to answer.
pub(crate) fn trusted_dns(tables: &KubernetesTables) -> TrustedDns {
    let mut dns = TrustedDns { service_ranges: tables.service_ranges().to_vec(), ..TrustedDns::default() };
    let ports = tables.service(DNS_SERVICE).into_iter().flat_map(|service| &service.ports);
    for port in ports.filter(|port| port.port == DNS_PORT) {
        for slice in tables.slices(DNS_SERVICE) {
            let Some(target) = slice.ports.iter().find(|it| it.name == port.name && it.protocol == port.protocol)
            else {
                continue;
            };
            let servers = slice.endpoints.iter().map(|endpoint| SocketAddr::new(endpoint.address, target.port));
            dns.servers.extend(servers.map(|server| (port.protocol.number(), server)));
        }
    }
    dns
}

/// The containers that have leases here, whether or not their labels are known. A lease's number is never given twice.
pub(crate) fn local_pods(leases: &OwnLabels) -> BTreeSet<LocalPod> {
    let all = leases.leases.iter();
    all.map(|(number, addresses)| LocalPod { id: number.to_string(), addresses: addresses.clone() }).collect()
}

/// The task that advances the table's time, renews its entries, sweeps it and saves it.
pub(crate) struct LearnedTask {
    /// The table and the tracked flows.
    pub(crate) packet_path: Arc<PacketPath>,
    /// Where the table is saved.
    pub(crate) file: LearnedFile,
    /// Where a failure to save is logged.
    pub(crate) events: EventLog,
    pub(crate) lookups: OwnLookups,
}

impl LearnedTask {
    /// Runs until `stop` is set. Answers pass until the workers have ended, so the last save is the caller's.
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        let table = &self.packet_path.shared.learned;
        let upkeep = async {
            tokio::join!(self.run_timers(table), self.sweep_periodically());
        };
        tokio::select! {
            () = upkeep => {}
            () = self.save_periodically(table, &mut stop) => {}
        }
    }

    async fn run_timers(&self, table: &Arc<LearnedTable>) {
        let mut renewals = JoinSet::new();
        loop {
            table.handle_timeout(Instant::now());
            while renewals.try_join_next().is_some() {}
            let due = table.poll_renewals(
                &self.packet_path.shared.snapshot.load().tables.policy,
                RENEWALS_PER_TICK,
                Instant::now(),
            );
            for NameRenewal { pod, name, is_ipv4 } in due {
                let (table, lookups) = (Arc::clone(table), self.lookups.clone());
                renewals.spawn(async move {
                    let response = lookups.ask(*pod.addresses.first()?, &name, is_ipv4).await?;
                    table.handle_renewal(&pod, &response, Instant::now());
                    Some(())
                });
            }
            aligned_tick(TICK).await;
        }
    }

    async fn sweep_periodically(&self) {
        loop {
            let path = Arc::clone(&self.packet_path);
            let _ =
                tokio::task::spawn_blocking(move || path.shared.learned.sweep(&path.conntrack, Instant::now())).await;
            aligned_tick(SWEEP_EVERY).await;
        }
    }

    /// Returns only between two saves.
    async fn save_periodically(&self, table: &Arc<LearnedTable>, stop: &mut watch::Receiver<bool>) {
        let (mut saved, mut saved_at) = (LearnedStats::default(), Instant::now());
        let (mut pause, mut has_failed, mut is_first) = (TICK, false, true);
        loop {
            tokio::select! {
                _ = stop.changed() => return,
                () = async { if pause > TICK { tokio::time::sleep(pause).await } else { aligned_tick(TICK).await } } => {}
            }
            let (stats, start) = (table.stats(), Instant::now());
            if !self.packet_path.needs_learned_names() {
                // An earlier run may have left one.
                if (std::mem::take(&mut saved) != LearnedStats::default()) | std::mem::take(&mut is_first) {
                    self.file.remove();
                }
            } else if stats != saved || stats.entries > 0 && start >= saved_at + RENEW_EVERY {
                match self.file.save_in_background(table).await {
                    Ok(()) => (saved, saved_at, has_failed) = (stats, start, false),
                    Err(error) if !std::mem::replace(&mut has_failed, true) => warn_unsaved(&self.events, &error),
                    Err(_) => {}
                }
            }
            pause = (start.elapsed() * PAUSE_FACTOR).clamp(TICK, RENEW_EVERY);
        }
    }
}

/// Why the file is not read or written.
#[derive(Debug, thiserror::Error)]
enum LearnedFileError {
    #[error(transparent)]
    State(#[from] StateFileError),
    #[error("the boot's id cannot be read: {0}")]
    Boot(#[from] std::io::Error),
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
    #[error("it is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
    #[error("it has format {0}, and this release reads format {VERSION}")]
    Version(u32),
    #[error("host {0} wrote it")]
    OtherHost(HostId),
}

#[derive(Serialize, Deserialize)]
struct LearnedFileContents {
    version: u32,
    host: HostId,
    boot: [u8; 16],
    pods: Vec<SavedPod>,
}

/// The names that one pod has learned, in the file and for a successor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedPod {
    id: String,
    addresses: Vec<IpAddr>,
    /// An address, its name, and the second of the boot's clock in which the entry expires.
    entries: Vec<(IpAddr, String, u32)>,
}

impl SavedPod {
    pub(crate) fn all_of(table: &LearnedTable) -> Vec<Self> {
        let pods = table.save().into_iter().map(|(LocalPod { id, addresses }, entries)| {
            let entries = entries.into_iter().map(|it| (it.address, it.name.to_string(), it.expires_s)).collect();
            Self { id, addresses, entries }
        });
        pods.collect()
    }

    pub(crate) fn into_entries(self) -> (LocalPod, Vec<LearnedAddress>) {
        let entry = |(address, name, expires_s)| LearnedAddress { address, name: Arc::from(name), expires_s };
        (LocalPod { id: self.id, addresses: self.addresses }, self.entries.into_iter().map(entry).collect())
    }
}

/// The file of one host.
#[derive(Debug, Clone)]
pub(crate) struct LearnedFile {
    directory: Arc<StateDir>,
    host: HostId,
}

impl LearnedFile {
    /// Names the file; nothing is read yet.
    pub(crate) fn new(directory: &Arc<StateDir>, host: HostId) -> Self {
        Self { directory: Arc::clone(directory), host }
    }

    /// Fills a new table from the file. A file that cannot be used is logged and removed.
    pub(crate) fn restore(&self, table: &LearnedTable, events: &EventLog) {
        if let Err(error) = self.load(table) {
            let message = format!("{NAME} is not used, so rules with domain names wait for pods to ask again: {error}");
            events.warn("names-not-restored", None, message);
            self.remove();
        }
    }

    /// Saves the table once the workers have ended. A host that has learned nothing gets no file.
    pub(crate) async fn finish(&self, packet_path: &PacketPath, events: &EventLog) {
        let table = &packet_path.shared.learned;
        if table.stats() != LearnedStats::default()
            && packet_path.needs_learned_names()
            && let Err(error) = self.save_in_background(table).await
        {
            warn_unsaved(events, &error);
        }
    }

    /// Removes the file. One that stays does no harm, because it names the identity that wrote it.
    pub(crate) fn remove(&self) {
        let _ = self.directory.remove(NAME);
    }

    fn load(&self, table: &LearnedTable) -> Result<(), LearnedFileError> {
        let Some(bytes) = self.directory.read(NAME, MAX_BYTES)? else { return Ok(()) };
        let content: LearnedFileContents = serde_json::from_slice(&bytes)?;
        if content.version != VERSION {
            return Err(LearnedFileError::Version(content.version));
        }
        if content.host != self.host {
            return Err(LearnedFileError::OtherHost(content.host));
        }
        if content.boot == BootTime::now()?.boot {
            table.restore(content.pods.into_iter().map(SavedPod::into_entries).collect());
        }
        Ok(())
    }

    async fn save_in_background(&self, table: &Arc<LearnedTable>) -> Result<(), LearnedFileError> {
        let (file, table) = (self.clone(), Arc::clone(table));
        tokio::task::spawn_blocking(move || file.save(&table)).await?
    }

    fn save(&self, table: &LearnedTable) -> Result<(), LearnedFileError> {
        let content = LearnedFileContents {
            version: VERSION,
            host: self.host,
            boot: BootTime::now()?.boot,
            pods: SavedPod::all_of(table),
        };
        Ok(self.directory.replace_with(NAME, |file| {
            let mut writer = BufWriter::new(file);
            serde_json::to_writer(&mut writer, &content)?;
            writer.flush()
        })?)
    }
}

fn warn_unsaved(events: &EventLog, error: &LearnedFileError) {
    let message = format!("{NAME} cannot be saved, so a restart may end connections that domain names allow: {error}");
    events.warn("names-not-saved", None, message);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_endpoints_behind_port_53_of_kube_dns_are_trusted() {
        let port = |name, protocol, port: u16| json!({ "name": name, "protocol": protocol, "port": port });
        let ports = |dns| [port("dns", "udp", dns), port("dns-tcp", "tcp", dns), port("metrics", "tcp", 9153)];
        let service = json!({ "addresses": ["10.96.0.10"], "ports": ports(53) });
        let slice = |service, address| json!({ "service": service, "ports": ports(1053), "endpoints": [{ "address": address, "state": "terminating" }] });
        let changes = json!({
            "services": { DNS_SERVICE: service, "shop/kube-dns": service },
            "slices": { "kube-system/a": slice(DNS_SERVICE, "10.42.1.4"), "shop/a": slice("shop/kube-dns", "10.42.1.5") },
        });
        let mut tables = KubernetesTables::default();
        tables.apply(serde_json::from_value(changes).unwrap());
        let server = "10.42.1.4:1053".parse().unwrap();
        assert_eq!(trusted_dns(&tables).servers, [(6, server), (17, server)].into());
    }

    #[test]
    fn names_come_back_from_a_whole_file_of_this_host_and_boot_only() {
        let place = tempfile::tempdir().unwrap();
        let directory = Arc::new(StateDir::open(place.path()).unwrap());
        let [file, other] = [1, 2].map(|number| LearnedFile::new(&directory, HostId([number; 16])));
        let empty = || LearnedTable::new(Instant::now(), Duration::ZERO);
        let load = |file: &LearnedFile| {
            let table = empty();
            file.load(&table).map(|()| table.save())
        };
        assert!(load(&file).unwrap().is_empty());
        let pod = LocalPod { id: "7".to_owned(), addresses: vec![[10, 42, 1, 5].into()] };
        let entry = LearnedAddress { address: [192, 0, 2, 1].into(), name: "web.example".into(), expires_s: 330 };
        let (table, saved) = (empty(), BTreeMap::from([(pod, vec![entry])]));
        table.restore(saved.clone());
        file.save(&table).unwrap();
        assert_eq!(load(&file).unwrap(), saved);
        assert!(matches!(load(&other), Err(LearnedFileError::OtherHost(_))));

        let whole: serde_json::Value =
            serde_json::from_slice(&std::fs::read(place.path().join(NAME)).unwrap()).unwrap();
        let with = |key: &str, value| {
            let mut content = whole.clone();
            content[key] = value;
            directory.replace(NAME, content.to_string().as_bytes()).unwrap();
            load(&file)
        };
        assert!(with("boot", json!(vec![0; 16])).unwrap().is_empty());
        assert!(matches!(with("version", json!(2)), Err(LearnedFileError::Version(2))));
        assert!(matches!(with("pods", json!([7])), Err(LearnedFileError::Damaged(_))));
        file.restore(&empty(), &EventLog::default());
        assert!(!place.path().join(NAME).exists());
    }
}
