//! Configures the container's end of a link inside its network namespace.
//!
//! The daemon has already created the veth pair and configured the host's end. Here the other end is moved into the
//! namespace and gets its name, addresses and routes. No program is started for it. A failure is reported as the `ip`
//! command that would do the same, with the kernel's reason; the caller then aborts the lease, which removes the pair.

mod lock;
mod sharing;

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use overlay_control::api::{ApiError, EndpointInfo, EndpointLease, EndpointState};
use overlay_control::codes::Code;
use overlay_wire::gossip::LabelSet;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::netlink::{IpRuleSelector, NamespaceChange, NamespaceRoute, RtnetlinkClient, everything};
pub use lock::NamespaceLock;
pub(crate) use sharing::OtherDefaultRoutes;
pub use sharing::{RoutePlan, RouteQuery};

/// The priority of routing rules inside containers. Any value ahead of the main table's rule would do.
const RULE_PRIORITY: u32 = 4242;

/// The root-only directory for locks and the claims of links. Like containers, they do not survive a reboot.
pub(crate) const RUN_DIRECTORY: &str = "/run/overlay-cni";

/// Where `ip netns` keeps named namespaces.
const NETNS_DIRECTORY: &str = "/run/netns";

/// The sysctl that excludes ports from ephemeral allocation, in both families.
const RESERVED_PORTS: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

/// A network namespace, identified by its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace(PathBuf);

impl Namespace {
    /// A name below `/run/netns`, or a path when it holds a slash.
    #[must_use]
    pub fn named(text: &str) -> Self {
        if text.contains('/') { Self(text.into()) } else { Self(Path::new(NETNS_DIRECTORY).join(text)) }
    }

    /// The namespace of a process.
    #[must_use]
    pub fn of_process(pid: u32) -> Self {
        Self(format!("/proc/{pid}/ns/net").into())
    }

    /// The file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Whether a name or path refers to this namespace.
    #[must_use]
    pub fn is(&self, text: &str) -> bool {
        let identity = |path: &Path| std::fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        identity(&self.0).is_some_and(|own| identity(&Self::named(text).0) == Some(own))
    }

    /// Keeps only the endpoints that are in this namespace.
    pub(crate) fn links(&self, mut endpoints: Vec<EndpointInfo>) -> Vec<EndpointInfo> {
        endpoints.retain(|one| self.is(&one.netns));
        endpoints
    }

    /// Whether the namespace is gone or has only the loopback device.
    pub(crate) fn is_bare(&self) -> bool {
        // Two lines of headings come first.
        let is_bare =
            || std::fs::read_to_string("/proc/thread-self/net/dev").is_ok_and(|list| list.lines().count() == 3);
        self.enter(is_bare).unwrap_or(true)
    }

    /// Runs `work` on a thread inside the namespace. Any program that it starts runs inside too.
    ///
    /// # Errors
    /// When it cannot be entered.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let file = File::open(&self.0)?;
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
                Ok(work())
            })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Opens a connection to the kernel that acts inside the namespace.
    pub(crate) fn kernel(&self) -> io::Result<RtnetlinkClient> {
        self.enter(RtnetlinkClient::open).flatten()
    }

    /// Checks that the namespace's file exists, so that a mistyped name fails before any work starts.
    ///
    /// # Errors
    /// When the file does not exist.
    pub fn check(&self) -> Result<(), ApiError> {
        std::fs::metadata(&self.0).map(drop).map_err(|error| {
            ApiError::new(
                Code::NotFound,
                format!("no network namespace at {}", self.0.display()),
                error.to_string(),
                "`ip netns list` shows named ones; --pid takes the namespace of a process",
            )
        })
    }
}

/// Describes the endpoint that a lease is about to become. The caller fills in its namespace, owner and labels.
pub(crate) fn endpoint_of(lease: &EndpointLease) -> EndpointInfo {
    EndpointInfo {
        name: lease.name.clone(),
        state: EndpointState::Prepared,
        addresses: lease.addresses.clone(),
        host_interface: lease.host_interface.clone(),
        interface: lease.interface.clone(),
        netns: String::new(),
        owner: None,
        network: lease.network.clone(),
        labels: LabelSet::new(),
        weak_labels: None,
        names: Vec::new(),
    }
}

/// The last part of a namespace's name or path.
#[must_use]
pub fn base_name(text: &str) -> String {
    text.rsplit('/').next().unwrap_or(text).to_owned()
}

/// Moves the container's end of the link into the namespace and configures it, using the given hardware address if
/// there is one.
///
/// # Errors
/// Stops at the first change that fails.
pub fn configure(
    namespace: &Namespace,
    lease: &EndpointLease,
    mac: Option<&str>,
    sharing: &RoutePlan,
) -> Result<(), ApiError> {
    let path = namespace.0.display().to_string();
    let (peer, name) = (lease.peer_interface.as_str(), lease.interface.as_str());
    let moved = File::open(&namespace.0).and_then(|file| RtnetlinkClient::open()?.move_link(peer, file.as_fd(), name));
    moved.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => name_taken(namespace, name),
        _ => failure(&format!("ip link set dev {peer} netns {path} name {name}"), error.to_string()),
    })?;
    let inside = namespace.enter(|| {
        if lease.addresses.iter().any(IpAddr::is_ipv6) {
            // No router but ours may configure the container.
            for setting in ["disable_ipv6", "accept_ra", "autoconf"] {
                let file = format!("/proc/sys/net/ipv6/conf/{name}/{setting}");
                std::fs::write(&file, "0").map_err(|error| failure(&format!("echo 0 >{file}"), error.to_string()))?;
            }
        }
        // A new namespace inherits this from the host. With 2, an address without a subnet would answer nobody, not even its gateway.
        for file in ["all", name].map(|link| format!("/proc/sys/net/ipv4/conf/{link}/arp_ignore")) {
            if std::fs::read_to_string(&file).is_ok_and(|value| value.trim() == "2") {
                std::fs::write(&file, "1").map_err(|error| failure(&format!("echo 1 >{file}"), error.to_string()))?;
            }
        }
        if let Some(port) = lease.reserved_port {
            // The container works without it, except for one UDP socket in about 28,000.
            let _ = reserve_port(Path::new(RESERVED_PORTS), port);
        }
        let kernel = RtnetlinkClient::open().map_err(|error| failure("socket(AF_NETLINK)", error.to_string()))?;
        let apply = |change| kernel.apply(&change).map_err(|error| failure(&format!("ip {change}"), error.to_string()));
        changes(lease, mac, sharing).into_iter().try_for_each(apply)
    });
    inside.map_err(|error| failure(&format!("setns {path}"), error.to_string()))?
}

/// Adds a port to the kernel's list of reserved ones. A write replaces the whole list, and the engine may have set one.
fn reserve_port(list: &Path, port: u16) -> io::Result<()> {
    match std::fs::read_to_string(list)?.trim() {
        "" => std::fs::write(list, port.to_string()),
        others => std::fs::write(list, format!("{others},{port}")),
    }
}

/// The error for an interface name that is already taken, with a free name to use instead.
fn name_taken(namespace: &Namespace, name: &str) -> ApiError {
    let links = namespace.kernel().and_then(|kernel| kernel.links()).unwrap_or_default();
    let is_free = |name: &String| links.iter().all(|link| link.name != *name);
    let free = (0..100).map(|number| format!("eth{number}")).find(is_free).unwrap_or_else(|| "overlay0".to_owned());
    ApiError::new(
        Code::Namespace,
        format!("the namespace has an interface {name} already"),
        "the new link needs a name of its own there; everything done so far was undone",
        format!("give it another one: --interface {free}"),
    )
}

/// Removes the veth pair through its host end, for when the daemon could not be asked to. A missing link is fine.
pub fn remove_link(lease: &EndpointLease) {
    let _ = RtnetlinkClient::open().and_then(|kernel| kernel.remove_link(&lease.host_interface));
}

/// The changes to make inside the namespace, in order.
fn changes(lease: &EndpointLease, mac: Option<&str>, sharing: &RoutePlan) -> Vec<NamespaceChange> {
    let link = || lease.interface.clone();
    let mut changes = Vec::new();
    changes.extend(mac.map(|mac| NamespaceChange::SetMac { link: link(), mac: mac.to_owned() }));
    changes.push(NamespaceChange::SetUp { link: "lo".to_owned(), mtu: None });
    changes.extend(lease.addresses.iter().map(|&address| NamespaceChange::ReplaceAddress { link: link(), address }));
    changes.push(NamespaceChange::SetUp { link: link(), mtu: Some(lease.mtu.into()) });
    changes.extend(sharing.changes.iter().cloned());
    changes
        .extend(lease.on_link.iter().map(|&near| NamespaceChange::ReplaceRoute(NamespaceRoute::direct(near, link()))));
    // Packets from each link's addresses use that link's own table. An earlier link of the same endpoint may have left rules.
    for &(from, table) in &sharing.sources {
        changes.push(NamespaceChange::RemoveRules { family_of: from, table });
        changes.push(NamespaceChange::AddRule { selector: IpRuleSelector::From(from), table, priority: RULE_PRIORITY });
    }
    changes
}

/// The routing table that sends replies out through a link, in a namespace with more than one default route.
fn own_table(host_interface: &str) -> u32 {
    let digits = host_interface.get(host_interface.len().saturating_sub(7)..).unwrap_or_default();
    0x1000_0000 | u32::from_str_radix(digits, 16).unwrap_or_default()
}

/// Cleans up what a removed link left in its namespace; its routes disappeared with it. A missing namespace is fine.
///
/// If one of the `known` endpoints now has the only default route in a family, its rule is removed too and it uses the
/// main table again.
pub fn clean(endpoint: &EndpointInfo, known: &[EndpointInfo]) {
    let namespace = Namespace::named(&endpoint.netns);
    let Ok(kernel) = namespace.kernel() else { return };
    let families = [true, false].map(|is_ipv4| everything(is_ipv4).addr());
    let table = own_table(&endpoint.host_interface);
    let mut changes = families.map(|family_of| NamespaceChange::RemoveRules { family_of, table }).to_vec();
    let may_be_alone =
        |one: &&EndpointInfo| OtherDefaultRoutes::of(one.owner.as_deref()) == OtherDefaultRoutes::AsFound;
    let left =
        namespace.links(known.iter().filter(|one| one.name != endpoint.name).filter(may_be_alone).cloned().collect());
    if !left.is_empty() {
        for (family_of, interface) in families.into_iter().zip(RouteQuery::run(&namespace).sole_default_interfaces()) {
            for link in left.iter().filter(|link| Some(&link.interface) == interface.as_ref()) {
                let table = own_table(&link.host_interface);
                let routes = kernel.routes(table).unwrap_or_default().into_iter();
                changes.push(NamespaceChange::RemoveRules { family_of, table });
                changes.extend(routes.filter(|route| route.is_of_family(family_of)).map(NamespaceChange::RemoveRoute));
            }
        }
    }
    for change in &changes {
        let _ = kernel.apply(change);
    }
}

fn failure(command: &str, why: String) -> ApiError {
    ApiError::new(
        Code::Namespace,
        format!("`{command}` failed"),
        why,
        "run as root, and check that the namespace still exists; everything done so far was undone",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(gateways: &[&str]) -> EndpointLease {
        EndpointLease {
            lease: 1,
            name: "web".into(),
            host_interface: "ov1".into(),
            peer_interface: "op1".into(),
            interface: "eth0".into(),
            addresses: vec!["10.42.1.5".parse().expect("address"), "fd42::5".parse().expect("address")],
            gateways: gateways.iter().map(|text| text.parse().expect("address")).collect(),
            network: None,
            on_link: Vec::new(),
            mtu: 1420,
            reserved_port: None,
            expires_ms: 1000,
        }
    }

    #[test]
    fn lease_becomes_changes_in_working_order() {
        let lease = lease(&["10.42.1.1", "fe80::1"]);
        let changes = changes(&lease, Some("02:00:00:00:00:01"), &RoutePlan::for_only_link(&lease));
        let expected = [
            "link set dev eth0 address 02:00:00:00:00:01",
            "link set dev lo up",
            "address replace 10.42.1.5/32 dev eth0",
            "address replace fd42::5/128 dev eth0 nodad",
            "link set dev eth0 mtu 1420 up",
            "route replace 10.42.1.1/32 dev eth0 scope link",
            "route replace 0.0.0.0/0 via 10.42.1.1 dev eth0",
            "route replace ::/0 via fe80::1 dev eth0",
        ];
        assert_eq!(changes.iter().map(NamespaceChange::to_string).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn reserved_port_joins_those_of_the_engine() {
        let list = tempfile::NamedTempFile::new().expect("a file");
        for (before, after) in [("\n", "51821"), ("80,9000-9100\n", "80,9000-9100,51821")] {
            std::fs::write(&list, before).expect("a file");
            reserve_port(list.path(), 51821).expect("a file");
            assert_eq!(std::fs::read_to_string(&list).expect("a file"), after);
        }
    }

    #[test]
    fn names_paths_and_processes_name_a_file() {
        assert_eq!(Namespace::named("web").path(), Path::new("/run/netns/web"));
        assert_eq!(Namespace::named("/tmp/ns").path(), Path::new("/tmp/ns"));
        assert_eq!(Namespace::of_process(7).path(), Path::new("/proc/7/ns/net"));
        assert_eq!([base_name("web"), base_name("/run/netns/web")], ["web", "web"]);
        let own = Namespace::of_process(std::process::id());
        assert!(own.is("/proc/self/ns/net") && !own.is("/proc/self/ns/mnt") && !own.is("/no/such/file"));
    }
}
