//! The saved list of published ports, and the checks before one is added.
//!
//! One file in the state directory holds all of them, replaced by atomic rename. A port that leads to a container of
//! this host carries the number of its lease and ends with it; one that leads elsewhere stays until it is unpublished.

pub mod listeners;
pub mod own;
mod recent;
pub mod table;
pub(crate) mod tracked;

pub(crate) use recent::{EndedPort, RecentPorts};
pub(crate) use tracked::forget_of_any_protocol;
pub use tracked::{KernelFlow, forget, visit_flows};

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use overlay_control::api::{
    DOCKER_OWNER, MAX_PUBLISHED_PORTS, PortProtocol, PortSelector, PublishRequest, PublishedPort,
};
use overlay_dataplane::{OpenPort, PublishedPortTable};
use serde::{Deserialize, Serialize};

use crate::desired::{VethAttachment, service_addresses};
use crate::lease::write_durably;
use crate::{PlumbingConfig, PlumbingError};

const VERSION: u32 = 1;

/// The range searched when the caller names no port: the kernel's default ephemeral range.
const FREE: std::ops::RangeInclusive<u16> = 32_768..=60_999;

/// A published port with the lease it ends with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PortPublication {
    /// The port as the API shows it.
    #[serde(flatten)]
    pub port: PublishedPort,
    /// The lease of the container it leads to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct PortsFile {
    version: u32,
    ports: Vec<PortPublication>,
}

/// The published ports of this host.
#[derive(Debug, Clone)]
pub(crate) struct PortStore {
    path: PathBuf,
    ports: Vec<PortPublication>,
    /// The positions in `ports` of each port number.
    by_number: BTreeMap<u16, Vec<usize>>,
    /// Whether the file still has ports that were removed.
    pub is_unsaved: bool,
    /// Those that ended with their link; not kept on disk.
    pub recent: RecentPorts,
}

impl PortStore {
    /// Reads the file; a host without one has published nothing.
    ///
    /// # Errors
    /// When the file cannot be read, is damaged or of a newer release.
    pub(crate) fn open(state_dir: &Path) -> Result<Self, PlumbingError> {
        let path = state_dir.join("ports.json");
        let ports = match std::fs::read(&path) {
            Ok(bytes) => parse(&path, &bytes)?,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(PlumbingError::file("read", &path)(error)),
        };
        Ok(Self { path, by_number: index(&ports), ports, is_unsaved: false, recent: RecentPorts::default() })
    }

    /// Every published port, in the order they were added.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PortPublication> + Clone {
        self.ports.iter()
    }

    /// The published ports with a number.
    pub(crate) fn numbered(&self, number: u16) -> impl Iterator<Item = &PublishedPort> {
        self.by_number.get(&number).into_iter().flatten().map(|at| &self.ports[*at].port)
    }

    /// The published port that equals a request, if any.
    #[must_use]
    pub(crate) fn same(&self, request: &PublishRequest, host_ip: Option<IpAddr>) -> Option<&PublishedPort> {
        let is_same = |port: &&PublishedPort| {
            port.owner == request.owner
                && port.host_ip == host_ip
                && port.protocol == request.protocol
                && port.target == request.target
        };
        self.numbered(request.host_port).find(is_same)
    }

    /// The published port that conflicts with a new one.
    #[must_use]
    pub(crate) fn conflicting_port(
        &self,
        host_ip: Option<IpAddr>,
        ipv4: bool,
        protocol: PortProtocol,
        number: u16,
    ) -> Option<&PublishedPort> {
        let overlaps = |port: &&PublishedPort| match host_ip.filter(|ip| !ip.is_unspecified()) {
            Some(ip) => port.listens_at(ip),
            None => port.listen_address().is_ipv4() == ipv4,
        };
        self.numbered(number).filter(|port| port.protocol == protocol).find(overlaps)
    }

    /// A free ephemeral port. The start of the search depends on the target.
    ///
    /// # Errors
    /// When none is free.
    pub(crate) fn free(
        &self,
        request: &PublishRequest,
        host_ip: Option<IpAddr>,
        is_taken: impl Fn(u16) -> bool,
    ) -> Result<u16, PlumbingError> {
        let (first, count) = (*FREE.start(), u32::from(*FREE.end() - *FREE.start()) + 1);
        let begin =
            u32::try_from(self.ports.len()).unwrap_or_default().wrapping_mul(7919) + u32::from(request.target.port());
        let candidates = (0..count).map(|step| first + ((begin + step) % count) as u16);
        let is_unpublished = |number: &u16| {
            self.conflicting_port(host_ip, host_ip.unwrap_or(request.target.ip()).is_ipv4(), request.protocol, *number)
                .is_none()
        };
        candidates
            .filter(is_unpublished)
            .find(|number| !is_taken(*number))
            .ok_or(PlumbingError::TooManyPorts(MAX_PUBLISHED_PORTS))
    }

    /// Adds a port to this list, not to the file.
    ///
    /// # Errors
    /// When there are too many.
    pub(crate) fn add(&mut self, publication: PortPublication) -> Result<(), PlumbingError> {
        if self.ports.len() >= MAX_PUBLISHED_PORTS {
            return Err(PlumbingError::TooManyPorts(MAX_PUBLISHED_PORTS));
        }
        self.by_number.entry(publication.port.host_port).or_default().push(self.ports.len());
        self.ports.push(publication);
        Ok(())
    }

    /// Removes ports with a number from this list without saving it. Returns whether there were any.
    pub(crate) fn withdraw(&mut self, number: u16, is_selected: impl Fn(&PublishedPort) -> bool) -> bool {
        if !self.numbered(number).any(&is_selected) {
            return false;
        }
        self.ports.retain(|one| one.port.host_port != number || !is_selected(&one.port));
        self.by_number = index(&self.ports);
        true
    }

    /// Replaces the ports with those of another list, and saves them.
    ///
    /// # Errors
    /// When the file cannot be written; then nothing has changed.
    pub(crate) fn adopt(&mut self, other: Self) -> Result<(), PlumbingError> {
        self.replace(other.ports)
    }

    /// Removes the ports that a selector matches, and returns them.
    ///
    /// That may be needed to stop an attack, so a failing disk does not prevent it. The next [`Self::retain`] saves it again.
    pub(crate) fn remove(&mut self, selector: &PortSelector) -> Vec<PublishedPort> {
        let gone: Vec<_> = self.ports.extract_if(.., |one| selector.matches(&one.port)).map(|one| one.port).collect();
        if !gone.is_empty() {
            self.by_number = index(&self.ports);
            self.is_unsaved = self.replace(self.ports.clone()).is_err();
        }
        gone
    }

    /// Keeps and saves the ports for which `keep` is true. Returns the others.
    ///
    /// # Errors
    /// When the file cannot be written; then nothing has changed.
    pub(crate) fn retain(
        &mut self,
        keep: impl Fn(&PortPublication) -> bool,
    ) -> Result<Vec<PublishedPort>, PlumbingError> {
        if !self.is_unsaved && self.ports.iter().all(&keep) {
            return Ok(Vec::new());
        }
        let (retained, gone): (Vec<_>, Vec<_>) = self.ports.iter().cloned().partition(keep);
        self.replace(retained)?;
        Ok(gone.into_iter().map(|one| one.port).collect())
    }

    fn replace(&mut self, ports: Vec<PortPublication>) -> Result<(), PlumbingError> {
        let file = PortsFile { version: VERSION, ports };
        let bytes = serde_json::to_vec_pretty(&file).expect("a list of ports serialises");
        write_durably(&self.path, &bytes)?;
        self.by_number = index(&file.ports);
        self.ports = file.ports;
        self.is_unsaved = false;
        Ok(())
    }

    /// The packet path's view of the published ports.
    #[must_use]
    pub(crate) fn published_port_table(&self, config: &PlumbingConfig) -> PublishedPortTable {
        published(self.ports.iter().map(|one| &one.port), &config.host_addresses, service_addresses(config))
    }

    /// The interfaces that must accept replies to the host's loopback addresses.
    #[must_use]
    pub(crate) fn loopback_interfaces(&self, config: &PlumbingConfig, attachments: &[VethAttachment]) -> Vec<String> {
        let reached = self
            .ports
            .iter()
            .map(|one| &one.port)
            .filter(|port| port.listen_address().is_ipv4() && port.host_ip.is_none_or(|ip| ip.is_loopback()));
        let targets: BTreeSet<IpAddr> = reached.map(|port| port.target.ip()).collect();
        let mut names: Vec<String> = targets
            .iter()
            .flat_map(|target| {
                // The path to a container of this host leads through the TUN too, if a rule is about its requests.
                let own = attachments.iter().find(|one| one.addresses.contains(target));
                own.map(|own| own.interface().to_owned()).into_iter().chain([config.interface.clone()])
            })
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

fn index(ports: &[PortPublication]) -> BTreeMap<u16, Vec<usize>> {
    let mut by_number: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
    for (at, one) in ports.iter().enumerate() {
        by_number.entry(one.port.host_port).or_default().push(at);
    }
    by_number
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Vec<PortPublication>, PlumbingError> {
    let format = |why: String| PlumbingError::StateFormat { path: path.to_owned(), why };
    let file: PortsFile = serde_json::from_slice(bytes).map_err(|error| format(error.to_string()))?;
    if file.version > VERSION {
        return Err(format(format!("version {} is newer than {VERSION}", file.version)));
    }
    Ok(file.ports)
}

/// The packet filter's view of the ports of a host with these overlay and placeholder addresses.
pub fn published<'a>(
    ports: impl Iterator<Item = &'a PublishedPort>,
    host_addresses: &[IpAddr],
    placeholders: Vec<IpAddr>,
) -> PublishedPortTable {
    let mut targets: Vec<(OpenPort, bool)> = Vec::new();
    let mut leads = BTreeMap::new();
    let mut underlay_leads = BTreeMap::new();
    for port in ports.filter(|port| !port.is_relayed()) {
        let own = host_addresses.iter().find(|own| own.is_ipv4() == port.target.is_ipv4());
        let key = own.map(|own| ((port.protocol.number(), *own, port.host_port), port.host_ip));
        underlay_leads.extend(key.map(|key| (key, port.target)));
        if port.endpoint.is_none() {
            continue;
        }
        let target = (port.protocol.number(), port.target.ip(), port.target.port());
        targets.push((target, port.host_ip.is_none_or(|ip| !ip.is_loopback())));
        let reached = host_addresses
            .iter()
            .filter(|own| own.is_ipv4() == port.target.is_ipv4() && port.host_ip.is_none_or(|ip| ip == **own));
        leads.extend(reached.map(|own| ((port.protocol.number(), *own, port.host_port), port.target)));
    }
    PublishedPortTable::new(targets, leads.keys().copied().collect(), placeholders)
        .with_leads(leads)
        .with_underlay_leads(underlay_leads)
}

/// The host address of a request, checked: `None` for every address of the target's family.
///
/// # Errors
/// When the address cannot be published on.
pub fn host_address(request: &PublishRequest) -> Result<Option<IpAddr>, PlumbingError> {
    let refuse = |address, why| PlumbingError::PortAddress { address, why };
    let Some(ip) = request.host_ip else { return Ok(None) };
    // Only the Docker plugin relays between the families.
    if ip.is_ipv6() && request.target.is_ipv4() && request.owner.starts_with(DOCKER_OWNER) && !ip.is_multicast() {
        return Ok(Some(ip));
    }
    if ip.is_ipv4() != request.target.is_ipv4() {
        return Err(refuse(ip, "its family is not that of the target"));
    }
    if ip.is_unspecified() {
        return Ok(None);
    }
    if ip.is_multicast() || matches!(ip, IpAddr::V4(v4) if v4.is_broadcast()) {
        return Err(refuse(ip, "it is not the address of one host"));
    }
    if ip.is_ipv6() && ip.is_loopback() {
        return Err(refuse(ip, "the kernel does not translate from ::1; use an address of an interface"));
    }
    Ok(Some(ip))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    pub(super) fn publication(
        host_ip: Option<&str>,
        host_port: u16,
        target: &str,
        endpoint: Option<&str>,
    ) -> PortPublication {
        PortPublication {
            port: PublishedPort {
                owner: "cli".into(),
                host_ip: host_ip.map(|ip| ip.parse().unwrap()),
                host_port,
                protocol: PortProtocol::Tcp,
                target: target.parse().unwrap(),
                endpoint: endpoint.map(str::to_owned),
            },
            lease: endpoint.map(|_| 7),
        }
    }

    #[test]
    fn reopened_file_holds_what_was_added_and_a_torn_write_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut ports = PortStore::open(dir.path()).unwrap();
        let mut more = ports.clone();
        more.add(publication(None, 8080, "10.42.1.4:80", Some("web"))).unwrap();
        more.add(publication(None, 8081, "10.42.2.4:80", None)).unwrap();
        assert_eq!(PortStore::open(dir.path()).unwrap().iter().count(), 0);
        ports.adopt(more).unwrap();
        std::fs::write(dir.path().join("ports.tmp"), b"{\"ver").unwrap();
        let again = PortStore::open(dir.path()).unwrap();
        assert_eq!(again.ports, ports.ports);
        assert_eq!(ports.retain(|one| one.lease.is_none()).unwrap().len(), 1);
        assert_eq!(PortStore::open(dir.path()).unwrap().iter().count(), 1);
        for bad in [&b"{}"[..], b"{\"version\":2,\"ports\":[]}", b"garbage"] {
            std::fs::write(dir.path().join("ports.json"), bad).unwrap();
            assert!(matches!(PortStore::open(dir.path()), Err(PlumbingError::StateFormat { .. })));
        }
    }

    #[test]
    fn port_after_the_65536th_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut ports = PortStore::open(dir.path()).unwrap();
        let mut add = |port| ports.add(publication(None, port, "10.42.1.4:80", None));
        (0..=u16::MAX).for_each(|port| add(port).unwrap());
        assert!(matches!(add(1), Err(PlumbingError::TooManyPorts(65_536))));
    }

    #[test]
    fn holder_is_found_where_addresses_overlap() {
        let dir = tempfile::tempdir().unwrap();
        let mut ports = PortStore::open(dir.path()).unwrap();
        ports.add(publication(Some("192.0.2.1"), 80, "10.42.1.4:80", None)).unwrap();
        ports.add(publication(None, 81, "10.42.1.4:80", None)).unwrap();
        let ip = |text: &str| Some(text.parse().unwrap());
        let held = |host_ip, ipv4, protocol, port| ports.conflicting_port(host_ip, ipv4, protocol, port).is_some();
        assert!(held(ip("192.0.2.1"), true, PortProtocol::Tcp, 80) && held(None, true, PortProtocol::Tcp, 80));
        assert!(held(ip("192.0.2.9"), true, PortProtocol::Tcp, 81));
        assert!(!held(ip("192.0.2.2"), true, PortProtocol::Tcp, 80));
        assert!(!held(None, true, PortProtocol::Udp, 80) && !held(None, false, PortProtocol::Tcp, 80));
    }

    #[test]
    fn packet_path_learns_of_local_targets_only() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let (local, remote) =
            (publication(None, 8080, "10.42.1.4:80", Some("web")), publication(None, 8081, "10.42.2.4:80", None));
        let found =
            published([&local.port, &remote.port].into_iter(), &config.host_addresses, service_addresses(&config));
        let keep = PublishedPortTable::new(
            vec![((6, ip("10.42.1.4"), 80), true)],
            vec![(6, ip("10.42.1.1"), 8080)],
            vec![ip("10.42.1.2"), ip("fd42:0:0:1::2")],
        );
        let at_host = |port| (6, ip("10.42.1.1"), port);
        let on_underlay = [((at_host(8080), None), local.port.target), ((at_host(8081), None), remote.port.target)];
        let keep = keep.with_leads([(at_host(8080), local.port.target)].into());
        assert_eq!(found, keep.with_underlay_leads(on_underlay.into()));
        let bound_to = |address| [((at_host(8080), Some(ip(address))), local.port.target)].into();
        let elsewhere = publication(Some("192.0.2.1"), 8080, "10.42.1.4:80", Some("web"));
        let found = published([&elsewhere.port].into_iter(), &config.host_addresses, service_addresses(&config));
        let sources = vec![ip("10.42.1.2"), ip("fd42:0:0:1::2")];
        let keep = PublishedPortTable::new(vec![((6, ip("10.42.1.4"), 80), true)], vec![], sources.clone());
        assert_eq!(found, keep.with_underlay_leads(bound_to("192.0.2.1")));
        let at_home = publication(Some("127.0.0.1"), 8080, "10.42.1.4:80", Some("web"));
        let found = published([&at_home.port].into_iter(), &config.host_addresses, service_addresses(&config));
        let keep = PublishedPortTable::new(vec![((6, ip("10.42.1.4"), 80), false)], vec![], sources);
        assert_eq!(found, keep.with_underlay_leads(bound_to("127.0.0.1")));
    }

    #[test]
    fn addresses_that_cannot_be_published_on_are_refused() {
        let request = |host_ip: &str, target: &str| PublishRequest {
            awaits_address: false,
            owner: "cli".into(),
            host_ip: Some(host_ip.parse().unwrap()),
            host_port: 1,
            protocol: PortProtocol::Tcp,
            target: target.parse().unwrap(),
        };
        let (v4, v6) = ("10.42.1.4:80", "[fd42::4]:80");
        assert_eq!(host_address(&request("0.0.0.0", v4)).unwrap(), None);
        assert_eq!(host_address(&request("127.0.0.1", v4)).unwrap(), Some("127.0.0.1".parse().unwrap()));
        for (ip, target) in [("::", v4), ("192.0.2.1", v6), ("224.0.0.1", v4), ("255.255.255.255", v4), ("::1", v6)] {
            assert!(host_address(&request(ip, target)).is_err(), "{ip} {target}");
        }
    }

    #[test]
    fn free_port_is_one_that_nobody_holds() {
        let dir = tempfile::tempdir().unwrap();
        let mut ports = PortStore::open(dir.path()).unwrap();
        let request = PublishRequest {
            awaits_address: false,
            owner: "cli".into(),
            host_ip: None,
            host_port: 0,
            protocol: PortProtocol::Tcp,
            target: "10.42.1.4:80".parse().unwrap(),
        };
        let first = ports.free(&request, None, |_| false).unwrap();
        assert!(FREE.contains(&first));
        let second = ports.free(&request, None, |number| number == first).unwrap();
        assert_ne!(first, second);
        ports.add(publication(None, second, "10.42.1.4:81", None)).unwrap();
        let third = ports.free(&request, None, |number| number == first).unwrap();
        assert!(third != first && third != second);
        assert!(ports.free(&request, None, |_| true).is_err());
    }
}
