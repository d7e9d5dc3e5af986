//! Configures the container's end of a link inside its network namespace.
//!
//! The daemon has already created the veth pair and configured the host's end. Here one run of `ip` moves the other end
//! into the namespace and names it, and a second run adds its addresses and routes. A thread enters the namespace to do
//! this, because starting programs would otherwise take up most of an attachment's time. A failure is reported with the
//! command and its output; the caller then aborts the lease, which removes the pair.

mod sharing;
mod turn;

use std::io::Write as _;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use overlay_control::api::{ApiError, EndpointInfo, EndpointLease, EndpointState};
use overlay_control::codes::Code;
use overlay_wire::gossip::Labels;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

pub(crate) use sharing::OtherDefaultRoutes;
pub use sharing::{RouteQuery, Sharing};
pub use turn::NamespaceLock;

/// The priority of routing rules inside containers. Any value ahead of the main table's rule would do.
const RULE_PRIORITY: u32 = 4242;

/// The root-only directory for locks and the claims of links. Like containers, they do not survive a reboot.
pub(crate) const RUN_DIRECTORY: &str = "/run/overlay-cni";

/// Where `ip netns` keeps named namespaces.
const NETNS_DIRECTORY: &str = "/run/netns";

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
    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
        let file = std::fs::File::open(&self.0)?;
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
                Ok(work())
            })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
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
        labels: Labels::new(),
    }
}

/// The last part of a namespace's name or path.
#[must_use]
pub fn base_name(text: &str) -> String {
    text.rsplit('/').next().unwrap_or(text).to_owned()
}

/// Moves the container's end of the link into the namespace and configures it, using the given hardware address if
/// there is one. Commands run in order.
///
/// # Errors
/// Stops at the first command that fails.
pub fn configure(
    namespace: &Namespace,
    lease: &EndpointLease,
    mac: Option<&str>,
    sharing: &Sharing,
) -> Result<(), ApiError> {
    let path = namespace.0.display().to_string();
    let (peer, name) = (lease.peer_interface.as_str(), lease.interface.as_str());
    run(&["ip", "link", "set", "dev", peer, "netns", &path, "name", name])
        .map_err(|error| if error.why.contains("File exists") { name_taken(namespace, name) } else { error })?;
    let inside = namespace.enter(|| {
        if lease.addresses.iter().any(IpAddr::is_ipv6) {
            // No router but ours may configure the container.
            for setting in ["disable_ipv6", "accept_ra", "autoconf"] {
                let file = format!("/proc/sys/net/ipv6/conf/{name}/{setting}");
                std::fs::write(&file, "0").map_err(|error| failure(&format!("echo 0 >{file}"), error.to_string()))?;
            }
        }
        batch(&["ip", "-batch", "-"], &commands(lease, mac, sharing))?;
        let rules = rules(sharing);
        if rules.is_empty() { Ok(()) } else { run(&["sh", "-c", &rules.join(" && ")]) }
    });
    inside.map_err(|error| failure(&format!("setns {path}"), error.to_string()))?
}

/// The error for an interface name that is already taken, with a free name to use instead.
fn name_taken(namespace: &Namespace, name: &str) -> ApiError {
    let listed = namespace.enter(|| Command::new("ip").args(["-o", "link", "show"]).output()).flatten();
    let listed = listed.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    let is_free = |name: &String| !listed.contains(&format!(": {name}:")) && !listed.contains(&format!(": {name}@"));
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
    let _ = Command::new("ip")
        .args(["link", "delete", "dev", &lease.host_interface])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .status();
}

/// The `ip` commands to run inside the namespace.
fn commands(lease: &EndpointLease, mac: Option<&str>, sharing: &Sharing) -> Vec<String> {
    let name = lease.interface.as_str();
    let mut commands = Vec::new();
    commands.extend(mac.map(|mac| format!("link set dev {name} address {mac}")));
    commands.push("link set dev lo up".to_owned());
    for address in &lease.addresses {
        commands.push(match address {
            IpAddr::V4(v4) => format!("address replace {v4}/32 dev {name}"),
            IpAddr::V6(v6) => format!("address replace {v6}/128 dev {name} nodad"),
        });
    }
    commands.push(format!("link set dev {name} mtu {} up", lease.mtu));
    commands.extend(sharing.commands.iter().cloned());
    commands.extend(lease.on_link.iter().map(|prefix| format!("route replace {prefix} dev {name} scope link")));
    commands
}

/// The routing table that sends replies out through a link, in a namespace with more than one default route.
fn own_table(host_interface: &str) -> u32 {
    let digits = host_interface.get(host_interface.len().saturating_sub(7)..).unwrap_or_default();
    0x1000_0000 | u32::from_str_radix(digits, 16).unwrap_or_default()
}

/// The command that removes a link's rules in one family, including any left by an earlier link of the same endpoint.
fn without_rules(family: &str, table: u32) -> String {
    format!("while ip {family} rule del table {table} 2>/dev/null; do :; done")
}

/// The commands that route packets from each link's addresses through that link's own table. `ip` does not accept a
/// family within a batch.
fn rules(sharing: &Sharing) -> Vec<String> {
    let asks = |&(address, table): &(IpAddr, u32)| {
        let family = if address.is_ipv4() { "-4" } else { "-6" };
        let add = format!("ip {family} rule add from {address} table {table} priority {RULE_PRIORITY}");
        [without_rules(family, table), add]
    };
    sharing.sources.iter().flat_map(asks).collect()
}

/// Cleans up what a removed link left in its namespace; its routes disappeared with it. A missing namespace is fine.
///
/// If one of the `known` endpoints now has the only default route in a family, its rule is removed too and it uses the
/// main table again.
pub fn clean(endpoint: &EndpointInfo, known: &[EndpointInfo]) {
    let namespace = Namespace::named(&endpoint.netns);
    let table = own_table(&endpoint.host_interface);
    let mut script = ["-4", "-6"].map(|family| without_rules(family, table)).to_vec();
    let may_be_alone =
        |one: &&EndpointInfo| OtherDefaultRoutes::of(one.owner.as_deref()) == OtherDefaultRoutes::AsFound;
    let left =
        namespace.links(known.iter().filter(|one| one.name != endpoint.name).filter(may_be_alone).cloned().collect());
    if !left.is_empty() {
        for (family, interface) in ["-4", "-6"].into_iter().zip(RouteQuery::start(&namespace).sole_default_interfaces())
        {
            for link in left.iter().filter(|link| Some(&link.interface) == interface.as_ref()) {
                let table = own_table(&link.host_interface);
                script.extend([without_rules(family, table), format!("ip {family} route flush table {table}")]);
            }
        }
    }
    let _ = namespace.enter(|| run(&["sh", "-c", &script.join("; ")]));
}

fn failure(command: &str, why: String) -> ApiError {
    ApiError::new(
        Code::Namespace,
        format!("`{command}` failed"),
        why,
        "run as root, and check that the namespace still exists; everything done so far was undone",
    )
}

/// A program's output, as one line.
fn output_line(output: &Output) -> String {
    let output_line = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    if output_line.is_empty() { output.status.to_string() } else { output_line }
}

fn run(command: &[&str]) -> Result<(), ApiError> {
    let text = command.join(" ");
    let Some((program, arguments)) = command.split_first() else { return Ok(()) };
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| failure(&text, format!("{program}: {error}")))?;
    if output.status.success() { Ok(()) } else { Err(failure(&text, output_line(&output))) }
}

/// Runs a program such as `ip -batch -` and feeds it the lines.
fn batch(program: &[&str], lines: &[String]) -> Result<(), ApiError> {
    let not_run = |error: std::io::Error| failure(&program.join(" "), format!("{}: {error}", program[0]));
    let mut child = Command::new(program[0])
        .args(&program[1..])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(not_run)?;
    // If the program exited early, its own output explains why.
    if let Some(mut input) = child.stdin.take() {
        let _ = input.write_all((lines.join("\n") + "\n").as_bytes());
    }
    let output = child.wait_with_output().map_err(not_run)?;
    if output.status.success() {
        return Ok(());
    }
    let output_line = output_line(&output);
    // `ip` names the line that failed.
    let Some((why, line)) = output_line.split_once("Command failed -:") else {
        return Err(failure(&program.join(" "), output_line));
    };
    let digits: String = line.chars().take_while(char::is_ascii_digit).collect();
    let line = digits.parse::<usize>().ok().and_then(|number| lines.get(number.checked_sub(1)?));
    let command = format!("ip {}", line.map_or("-batch -", String::as_str));
    Err(failure(&command, why.trim_end_matches([' ', ';']).to_owned()))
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
            expires_ms: 1000,
        }
    }

    #[test]
    fn lease_becomes_commands_in_working_order() {
        let lease = lease(&["10.42.1.1", "fe80::1"]);
        let commands = commands(&lease, Some("02:00:00:00:00:01"), &Sharing::alone(&lease));
        let wanted = [
            "link set dev eth0 address 02:00:00:00:00:01",
            "link set dev lo up",
            "address replace 10.42.1.5/32 dev eth0",
            "address replace fd42::5/128 dev eth0 nodad",
            "link set dev eth0 mtu 1420 up",
            "route replace 10.42.1.1/32 dev eth0 scope link",
            "route replace 0.0.0.0/0 via 10.42.1.1 dev eth0",
            "route replace ::/0 via fe80::1 dev eth0",
        ];
        assert_eq!(commands, wanted);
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

    #[test]
    fn failing_command_is_quoted_with_what_it_said() {
        let error = run(&["sh", "-c", "echo no such thing >&2; exit 3"]).expect_err("it fails");
        assert_eq!((error.code.as_str(), error.why.as_str()), ("NAMESPACE", "no such thing"));
        assert!(error.what.contains("exit 3"));
    }

    #[test]
    fn failing_line_of_a_batch_is_quoted() {
        let lines = ["link set dev lo up".to_owned(), "route replace 10.0.0.0/8 dev none".to_owned()];
        let script =
            "cat >/dev/null; echo 'RTNETLINK answers: Operation not permitted\nCommand failed -:2' >&2; exit 1";
        let error = batch(&["sh", "-c", script], &lines).expect_err("it fails");
        assert!(error.what.contains(&lines[1]), "{}", error.what);
        assert_eq!(error.why, "RTNETLINK answers: Operation not permitted");
        let error = batch(&["sh", "-c", "echo no such file >&2; exit 1"], &lines).expect_err("it fails");
        assert!(error.what.contains("`sh -c") && error.why == "no such file", "{error:?}");
    }
}
