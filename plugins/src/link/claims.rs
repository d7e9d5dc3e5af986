//! The ports and services of a container whose engine attaches each network in a separate call.
//!
//! Engines pass the same ports to each of a container's networks, and several networks may name the same service. Each
//! port and instance goes to the best link that claims it, and moves to the next when that link is detached. A later
//! call needs to know what an earlier one claimed, so claims are saved in `/run`, one file per endpoint. Callers hold
//! the namespace's [`NamespaceLock`].
//!
//! [`NamespaceLock`]: crate::attach::NamespaceLock

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use overlay_control::ControlError;
use overlay_control::api::{EndpointInfo, EndpointServices, EngineKind, PortProtocol, PublishRequest, PublishedPort};
use serde::{Deserialize, Serialize};

use crate::attach::{Namespace, RUN_DIRECTORY};
use crate::daemon::DaemonSession;
use crate::service_labels::{self, DeclaredServices};

/// A host port to publish for the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct HostPortMapping {
    /// The host's address; absent: every address of both families.
    pub(crate) host_ip: Option<IpAddr>,
    pub(crate) host_port: u16,
    pub(crate) container_port: u16,
    pub(crate) protocol: PortProtocol,
}

impl HostPortMapping {
    /// Whether the host's address can lead to this address of the container.
    pub(crate) fn has_family_of(&self, address: IpAddr) -> bool {
        self.host_ip.is_none_or(|host| host.is_ipv4() == address.is_ipv4())
    }

    /// The mapping within one family, where no address and the unspecified one mean the same.
    fn normalised(self) -> Self {
        Self { host_ip: self.host_ip.filter(|ip| !ip.is_unspecified()), ..self }
    }

    /// Whether a published port is this mapping.
    pub(crate) fn matches(&self, port: &PublishedPort) -> bool {
        (port.host_port, port.protocol, port.target.port()) == (self.host_port, self.protocol, self.container_port)
            && port.host_ip == self.normalised().host_ip
            && self.has_family_of(port.target.ip())
    }
}

impl fmt::Display for HostPortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.host_port, self.protocol)
    }
}

/// The ports and services that the engine asked for with one link.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LinkClaims {
    /// The container's namespace.
    pub(crate) netns: String,
    /// The name that makes the ids of the container's instances unique on the host.
    pub(crate) container: String,
    pub(crate) ports: BTreeSet<HostPortMapping>,
    /// The keys and values that declare services.
    pub(crate) services: BTreeMap<String, String>,
    /// The reasons why other services that were asked for are not in `services`.
    #[serde(skip)]
    pub(crate) refused: Vec<String>,
}

impl LinkClaims {
    /// Whether nothing is claimed.
    pub(crate) fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.services.is_empty()
    }

    /// The instances of a link with these addresses.
    pub(crate) fn instances(&self, addresses: &[IpAddr]) -> DeclaredServices {
        let address = addresses.iter().min_by_key(|address| address.is_ipv6());
        let asked = address.map(|address| service_labels::read(&self.services, *address, &self.container));
        let mut asked = asked.unwrap_or_default();
        asked.refused.extend(self.refused.iter().cloned());
        asked
    }
}

/// The claims of all links on this host.
#[derive(Debug)]
pub(crate) struct ClaimFiles(pub(super) PathBuf);

impl Default for ClaimFiles {
    fn default() -> Self {
        Self(RUN_DIRECTORY.into())
    }
}

impl ClaimFiles {
    /// Loads a link's claims, which are empty if it has no file.
    pub(crate) fn read(&self, endpoint: &str) -> LinkClaims {
        let bytes = fs::read(self.0.join(endpoint)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Saves a link's claims, replacing those of any earlier link with that name.
    pub(crate) fn write(&self, endpoint: &str, claims: &LinkClaims) -> io::Result<()> {
        if claims.is_empty() {
            self.remove(endpoint);
            return Ok(());
        }
        let write = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            fs::write(self.0.join(endpoint), serde_json::to_vec(claims)?)
        };
        write().map_err(|error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", self.0.display())))
    }

    pub(crate) fn remove(&self, endpoint: &str) {
        let _ = fs::remove_file(self.0.join(endpoint));
    }

    /// Removes the files of containers that ended without their engine telling us.
    pub(crate) fn prune(&self, endpoints: &[EndpointInfo]) {
        let known: BTreeSet<&str> = endpoints.iter().map(|one| one.name.as_str()).collect();
        let names = fs::read_dir(&self.0).into_iter().flatten().flatten();
        for name in names.filter_map(|entry| entry.file_name().into_string().ok()) {
            if known.contains(name.as_str()) {
                continue;
            }
            // The file may belong to a call in progress or to another daemon. If so, it is still empty or its namespace
            // exists.
            let claims = self.read(&name);
            if !claims.is_empty() && Namespace::named(&claims.netns).check().is_err() {
                self.remove(&name);
            }
        }
    }
}

/// The links of one container with their claims, the primary one first.
#[derive(Debug)]
pub(crate) struct ContainerClaims(Vec<(EndpointInfo, LinkClaims)>);

/// One link's share of the claims.
#[derive(Debug)]
struct LinkShare<'a> {
    link: &'a EndpointInfo,
    ports: Vec<(HostPortMapping, IpAddr)>,
    services: DeclaredServices,
}

impl ContainerClaims {
    /// Puts the links in order. The daemon is asked only if there are several.
    pub(crate) fn new(
        daemon: &mut DaemonSession,
        mut links: Vec<EndpointInfo>,
        files: &ClaimFiles,
    ) -> Result<Self, ControlError> {
        if links.len() > 1 {
            crate::primary::sort(&mut links, &daemon.networks()?);
        }
        let with_claims = |link: EndpointInfo| {
            let claims = files.read(&link.name);
            (link, claims)
        };
        Ok(Self(links.into_iter().map(with_claims).collect()))
    }

    /// Gives a new link whatever it claims that no better link does. The daemon moves these over from any worse link.
    pub(crate) fn grant_to(&self, daemon: &mut DaemonSession, endpoint: &str) -> Result<(), ControlError> {
        self.shares().into_iter().filter(|share| share.link.name == endpoint).try_for_each(|share| share.grant(daemon))
    }

    /// Passes a departing link's claims to the remaining links. Continues after a failure.
    pub(crate) fn reassign(&self, daemon: &mut DaemonSession, gone: &LinkClaims) -> Result<(), ControlError> {
        let mut outcome = Ok(());
        let freed_ports: BTreeSet<HostPortMapping> = gone.ports.iter().map(|mapping| mapping.normalised()).collect();
        for mut share in self.shares() {
            share.ports.retain(|(mapping, _)| freed_ports.contains(&mapping.normalised()));
            let freed = gone.instances(&share.link.addresses).instances;
            if !share.services.instances.iter().any(|own| freed.iter().any(|other| other.id == own.id)) {
                share.services = DeclaredServices::default();
            }
            outcome = outcome.and(share.grant(daemon));
        }
        outcome
    }

    /// Ports are shared out by family, so that a link without IPv6 leaves that family to the next one.
    fn shares(&self) -> Vec<LinkShare<'_>> {
        let (mut given_ports, mut given_ids) = (BTreeSet::new(), BTreeSet::new());
        let mut shares = Vec::with_capacity(self.0.len());
        for (link, claims) in &self.0 {
            let pairs = claims.ports.iter().flat_map(|mapping| link.addresses.iter().map(|ip| (*mapping, *ip)));
            let ports = pairs.filter(|(mapping, ip)| {
                mapping.has_family_of(*ip) && given_ports.insert((mapping.normalised(), ip.is_ipv4()))
            });
            let ports = ports.collect();
            let mut services = claims.instances(&link.addresses);
            services.instances.retain(|instance| given_ids.insert(instance.id.clone()));
            shares.push(LinkShare { link, ports, services });
        }
        shares
    }
}

impl LinkShare<'_> {
    /// Services are registered even if a port is refused.
    fn grant(self, daemon: &mut DaemonSession) -> Result<(), ControlError> {
        let request = |(mapping, address): (HostPortMapping, IpAddr)| PublishRequest {
            awaits_address: false,
            owner: self.link.owner.clone().unwrap_or_default(),
            host_ip: mapping.host_ip,
            host_port: mapping.host_port,
            protocol: mapping.protocol,
            target: SocketAddr::new(address, mapping.container_port),
        };
        let published = daemon.publish(self.ports.into_iter().map(request).collect()).map(drop);
        if self.services.instances.is_empty() {
            return published;
        }
        let served = daemon.serve(EndpointServices {
            endpoint: self.link.name.clone(),
            engine: EngineKind::Cni,
            instances: self.services.instances,
            refused: Vec::new(),
        });
        published.and(served)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    pub(crate) fn link(name: &str, addresses: &[&str]) -> EndpointInfo {
        let link = json!({
            "name": name, "state": "attached", "addresses": addresses, "host_interface": "ov1", "interface": "eth0",
            "netns": "/proc/self/ns/net",
        });
        serde_json::from_value(link).unwrap()
    }

    pub(crate) fn claims(ports: &[(Option<&str>, u16)], service: &str) -> LinkClaims {
        let mapping = |&(host_ip, host_port): &(Option<&str>, u16)| HostPortMapping {
            host_ip: host_ip.map(|ip| ip.parse().unwrap()),
            host_port,
            container_port: 80,
            protocol: PortProtocol::Tcp,
        };
        LinkClaims {
            netns: "/proc/self/ns/net".into(),
            container: "c0ffee".into(),
            ports: ports.iter().map(mapping).collect(),
            services: [("overlay.service.name".to_owned(), service.to_owned())].into(),
            refused: Vec::new(),
        }
    }

    #[test]
    fn each_port_and_instance_goes_to_the_best_link_that_claims_it_and_has_the_family() {
        let both = [(None, 8080), (Some("::"), 8081)];
        let all = ContainerClaims(vec![
            (link("silent", &["10.42.1.4"]), LinkClaims::default()),
            (link("four", &["10.42.1.5"]), claims(&both, "web")),
            (link("dual", &["10.42.1.6", "fd42::6"]), claims(&both, "web")),
            (link("last", &["10.42.1.7", "fd42::7"]), claims(&[(None, 8080), (Some("0.0.0.0"), 8082)], "admin")),
        ]);
        let shown = |share: &LinkShare<'_>| {
            let ports = share.ports.iter().map(|(mapping, address)| format!("{mapping} {address}"));
            ports.chain(share.services.instances.iter().map(|one| one.id.clone())).collect::<Vec<_>>().join(", ")
        };
        let expected = [
            "",
            "8080/tcp 10.42.1.5, web-c0ffee",
            "8080/tcp fd42::6, 8081/tcp fd42::6",
            "8082/tcp 10.42.1.7, admin-c0ffee",
        ];
        assert_eq!(all.shares().iter().map(shown).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn files_go_only_when_endpoint_and_namespace_are_both_gone() {
        let directory = tempfile::tempdir().unwrap();
        let files = ClaimFiles(directory.path().join("claims"));
        let living = claims(&[(None, 8080)], "web");
        let ended = LinkClaims { netns: "/run/netns/no-such-namespace".into(), ..living.clone() };
        for (name, claims) in [("under-way", &living), ("known", &ended), ("ended", &ended)] {
            files.write(name, claims).unwrap();
        }
        files.prune(&[link("known", &[])]);
        assert_eq!([files.read("under-way"), files.read("known")], [living, ended]);
        assert!(!files.0.join("ended").exists());
        files.write("known", &LinkClaims::default()).unwrap();
        assert!(!files.0.join("known").exists());
        fs::write(files.0.join("damaged"), "{\"ports\":").unwrap();
        assert!(files.read("damaged").is_empty());
    }
}
