//! Queries dockerd's own API for what it does not tell drivers: the names of networks and containers, and each
//! network's endpoints.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use overlay_wire::gossip::WeakLabels;
use parking_lot::Mutex;
use serde_json::Value;

use super::DOCKER_SOCKET;
use super::bridge_options::{BridgeDefaults, HOST_BINDING};
use super::refusal::CallRefusal;
use crate::docker_dns::DockerDns;
use crate::dockerd_process;
use crate::implied_service::{ContainerOrigin, ServiceDefaults, tcp_ports};

/// Signals that images name, with their numbers.
const SIGNAL_NAMES: [(&str, u8); 8] =
    [("HUP", 1), ("INT", 2), ("QUIT", 3), ("KILL", 9), ("USR1", 10), ("USR2", 12), ("TERM", 15), ("WINCH", 28)];
/// The number of `SIGRTMIN` as dockerd counts.
const FIRST_REALTIME: u8 = 34;
/// The timeout for dockerd when no caller is waiting on the result.
pub(super) const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a ping to a running dockerd.
const PING_TIMEOUT: Duration = Duration::from_millis(300);
/// The longest answer read, in bytes.
const MAX_ANSWER_BYTES: u64 = 16 << 20;
/// The maximum number of aliases read from a container.
const MAX_ALIASES: usize = 64;
/// Exists when the host runs systemd.
const SYSTEMD: &str = "/run/systemd/system";
/// How long dockerd's state from systemd is cached, since queries come in bursts.
const STATE_CACHE_TTL: Duration = Duration::from_millis(100);

/// A client for dockerd's API.
#[derive(Debug)]
pub(crate) struct Dockerd {
    socket: PathBuf,
    /// Whether a connection would start dockerd, and when that was checked.
    asleep: Mutex<Option<(bool, Instant)>>,
    layout: Mutex<Option<StorageLayout>>,
    settings: Mutex<Option<DockerDns>>,
    arguments: Mutex<Option<Vec<String>>>,
}

/// The settings that decide where dockerd keeps a container's files.
#[derive(Debug, Clone)]
pub(super) struct StorageLayout {
    pub(super) root: PathBuf,
    pub(super) storage_driver: String,
    /// Its major version.
    pub(super) release: u32,
}

/// A query about a container, which dockerd answers as soon as nothing has the container locked.
#[derive(Debug)]
pub(super) struct LockProbe(UnixStream);

impl LockProbe {
    /// Whether an answer arrives in this time. The end of the connection counts as one.
    pub(super) fn is_answered_within(&self, timeout: Duration) -> bool {
        let limited = match timeout {
            Duration::ZERO => self.0.set_nonblocking(true),
            _ => self.0.set_read_timeout(Some(timeout)),
        };
        limited.and_then(|()| (&self.0).read(&mut [0])).is_ok()
    }
}

/// A network as dockerd reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DockerNetwork {
    pub(super) name: String,
    /// The address for ports that name none.
    pub(super) host_binding: Option<IpAddr>,
    /// By the endpoint's id.
    pub(super) endpoints: BTreeMap<String, DockerEndpoint>,
}

/// A container's place in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DockerEndpoint {
    /// The container's name.
    pub(super) name: String,
    /// The container's id; absent while it is being created.
    pub(super) container: Option<String>,
}

/// A container as dockerd reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DockerContainer {
    pub(super) id: String,
    /// See [`crate::identity`].
    pub(super) identity: String,
    /// The labels it was run with; `None` if they cannot be distinguished from its image's.
    pub(super) labels: Option<BTreeMap<String, String>>,
    /// Those that its image has too.
    pub(super) weak_labels: WeakLabels,
    /// All its networks, joined yet or not, by the name or id that the user gave, each with its `gw-priority`.
    pub(super) networks: BTreeMap<String, i64>,
}

/// The labels of an image.
pub(super) type ImageLabels = BTreeMap<String, String>;

/// A running container as dockerd reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RunningContainer {
    /// The aliases of one of its endpoints, and its host name.
    pub(super) aliases: Vec<String>,
    /// The number of its stop signal, if it has a custom one.
    pub(super) stop_signal: Option<String>,
    /// Why it should get no new connections: it is paused, or its `HEALTHCHECK` fails.
    pub(super) fault: Option<&'static str>,
    pub(super) defaults: ServiceDefaults,
}

impl Dockerd {
    /// Creates a client for the API at this socket.
    #[must_use]
    pub(crate) fn at(socket: &Path) -> Self {
        Self {
            socket: socket.to_owned(),
            asleep: Mutex::new(None),
            layout: Mutex::new(None),
            settings: Mutex::new(None),
            arguments: Mutex::new(None),
        }
    }

    /// A network; `None` when dockerd has none of that id.
    pub(super) fn network(&self, network: &str, timeout: Duration) -> io::Result<Option<DockerNetwork>> {
        // The network's id passed the allow-list.
        read_network(&self.get(&format!("/networks/{network}"), timeout)?)
    }

    /// Identifies the state that dockerd runs on: the id of its network `none`, which it makes once for each data root. The `ID` in
    /// `/info` would not do, because Docker 20.10 keeps that in `/etc`.
    pub(super) fn engine(&self) -> io::Result<Option<String>> {
        let network = read(&self.get("/networks/none", BACKGROUND_TIMEOUT)?)?;
        Ok(network.and_then(|network| Some(network["Id"].as_str().filter(|id| super::store::is_id(id))?.to_owned())))
    }

    /// A container with its endpoint's aliases; `None` if dockerd has no such container or endpoint. dockerd does not
    /// answer while the container is starting.
    pub(super) fn running(
        &self,
        container: &str,
        endpoint: &str,
        timeout: Duration,
    ) -> io::Result<Option<RunningContainer>> {
        if !super::store::is_id(container) {
            return Err(bad("an invalid container id"));
        }
        parse_running_container(&self.get(&format!("/containers/{container}/json"), timeout)?, endpoint)
    }

    /// Asks for a container's processes. Unlike an inspection, that opens none of its files.
    pub(super) fn probe(&self, container: &str) -> io::Result<LockProbe> {
        self.ask(&format!("/containers/{container}/top")).map(LockProbe)
    }

    /// Asking is slow, so the answer is kept until [`Self::forget_layout`].
    pub(super) fn layout(&self) -> io::Result<StorageLayout> {
        let mut known = self.layout.lock();
        if let Some(layout) = &*known {
            return Ok(layout.clone());
        }
        let info = read(&self.get("/info", BACKGROUND_TIMEOUT)?)?.unwrap_or_default();
        let text = |key: &str| info[key].as_str().unwrap_or_default();
        let release = text("ServerVersion").split('.').next().and_then(|major| major.parse().ok()).unwrap_or_default();
        let layout =
            StorageLayout { root: text("DockerRootDir").into(), storage_driver: text("Driver").to_owned(), release };
        Ok(known.insert(layout).clone())
    }

    /// Its configuration file. Finding that reads all of `/proc`, so the answer is kept as long as the layout.
    pub(super) fn settings(&self) -> DockerDns {
        self.settings.lock().get_or_insert_with(DockerDns::of_host).clone()
    }

    /// Its settings for its own bridges.
    pub(super) fn bridge_defaults(&self) -> Result<BridgeDefaults, CallRefusal> {
        let file = self
            .settings()
            .object()
            .map_err(|error| CallRefusal::new(format!("overlayd: {}: {}", error.what, error.why)))?;
        Ok(BridgeDefaults::of(&file, self.arguments.lock().get_or_insert_with(dockerd_process::arguments)))
    }

    pub(super) fn forget_layout(&self) {
        *self.arguments.lock() = None;
        *self.settings.lock() = None;
        *self.layout.lock() = None;
    }

    /// Sends a request and returns the stream to read the answer from. Never starts a stopped dockerd.
    pub(super) fn ask(&self, path: &str) -> io::Result<UnixStream> {
        if self.is_asleep() {
            return Err(io::Error::new(ErrorKind::NotConnected, "dockerd is not running"));
        }
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.set_write_timeout(Some(BACKGROUND_TIMEOUT))?;
        // HTTP/1.0: the answer ends with the connection, in one piece.
        write!(stream, "GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n")?;
        Ok(stream)
    }

    /// Whether dockerd is starting: it listens then, but does not answer before its containers run.
    pub(super) fn is_starting(&self) -> bool {
        match self.get("/_ping", PING_TIMEOUT).map_err(|error| error.kind()) {
            Err(ErrorKind::TimedOut | ErrorKind::WouldBlock) => true,
            // During a busy boot, systemd may be too slow to say. A wrong "no" would leave containers stopped.
            Err(ErrorKind::NotConnected) => states().lines().nth(1).is_none_or(|state| state == "activating"),
            _ => false,
        }
    }

    /// Whether systemd holds the socket and would start dockerd on a connection.
    fn is_asleep(&self) -> bool {
        if self.socket != Path::new(DOCKER_SOCKET) || !Path::new(SYSTEMD).exists() {
            return false;
        }
        let mut known = self.asleep.lock();
        if let Some((asleep, since)) = *known
            && since.elapsed() < STATE_CACHE_TTL
        {
            return asleep;
        }
        let asleep = would_start(&states());
        *known = Some((asleep, Instant::now()));
        asleep
    }

    pub(super) fn get(&self, path: &str, timeout: Duration) -> io::Result<Vec<u8>> {
        let end = Instant::now() + timeout;
        let mut stream = self.ask(path)?;
        let (mut answer, mut chunk) = (Vec::new(), [0; 8192]);
        loop {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() || answer.len() as u64 > MAX_ANSWER_BYTES {
                return Err(io::Error::new(ErrorKind::TimedOut, "dockerd did not respond in time"));
            }
            stream.set_read_timeout(Some(left))?;
            match stream.read(&mut chunk)? {
                0 => return Ok(answer),
                length => answer.extend(&chunk[..length]),
            }
        }
    }
}

/// The states of Docker's socket and service units, one per line. Looking for the process is not enough: dockerd stops
/// listening long before it exits, and a connection in that window starts it again. We do not wait for a busy systemd,
/// because containers are starting in the meantime.
fn states() -> String {
    let mut command = Command::new("timeout");
    command.args(["0.3", "systemctl", "is-active", "docker.socket", "docker.service"]);
    command.stdin(Stdio::null()).stderr(Stdio::null());
    command.output().map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// Whether only systemd is listening on dockerd's socket. If the socket unit is inactive, dockerd created the socket
/// itself.
fn would_start(states: &str) -> bool {
    let mut states = states.lines();
    let (socket, service) = (states.next(), states.next());
    socket == Some("active") && service.is_some_and(|state| !matches!(state, "active" | "reloading"))
}

pub(super) fn bad(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("dockerd answered {what}"))
}

/// The body of an answer, or `None` for "not found".
pub(super) fn read(answer: &[u8]) -> io::Result<Option<Value>> {
    let head = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n").ok_or_else(|| bad("no head"))?;
    let status = answer[..head].split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    match status {
        b"404" => Ok(None),
        b"200" => serde_json::from_slice(&answer[head + 4..]).map(Some).map_err(|_| bad("no JSON")),
        _ => Err(bad("an error")),
    }
}

pub(super) fn read_network(answer: &[u8]) -> io::Result<Option<DockerNetwork>> {
    let Some(body) = read(answer)? else { return Ok(None) };
    let containers = body.get("Containers").ok_or_else(|| bad("no containers"))?;
    let endpoint = |(key, one): (&String, &Value)| {
        // An endpoint with no container yet is listed under `ep-` and its own id.
        let container = Some(key).filter(|key| !key.starts_with("ep-")).cloned();
        let name = one["Name"].as_str().unwrap_or_default().to_owned();
        Some((one["EndpointID"].as_str()?.to_owned(), DockerEndpoint { name, container }))
    };
    let endpoints = containers.as_object().into_iter().flatten().filter_map(endpoint).collect();
    let host_binding = body["Options"][HOST_BINDING].as_str().and_then(|text| text.parse().ok());
    Ok(Some(DockerNetwork { name: body["Name"].as_str().unwrap_or_default().to_owned(), host_binding, endpoints }))
}

pub(super) fn parse_running_container(answer: &[u8], endpoint: &str) -> io::Result<Option<RunningContainer>> {
    let Some(body) = read(answer)? else { return Ok(None) };
    let networks = body["NetworkSettings"]["Networks"].as_object().ok_or_else(|| bad("no networks"))?;
    let Some(place) = networks.values().find(|place| place["EndpointID"] == endpoint) else { return Ok(None) };
    let aliases = place["Aliases"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let aliases = aliases.take(MAX_ALIASES).chain(body["Config"]["Hostname"].as_str()).map(str::to_owned).collect();
    let fault = match (body["State"]["Paused"] == true, body["State"]["Health"]["Status"] == "unhealthy") {
        (true, _) => Some("paused"),
        (_, is_unhealthy) => is_unhealthy.then_some("unhealthy"),
    };
    let stop_signal = body["Config"]["StopSignal"].as_str().and_then(signal_number);
    Ok(Some(RunningContainer { aliases, fault, stop_signal, defaults: service_defaults(&body) }))
}

fn service_defaults(container: &Value) -> ServiceDefaults {
    let name = container["Name"].as_str().unwrap_or_default().trim_start_matches('/');
    let origin = ContainerOrigin::of(name, &pairs(&container["Config"]["Labels"]));
    // Published ports are among these.
    let exposed = container["Config"]["ExposedPorts"].as_object().into_iter().flat_map(|ports| ports.keys());
    ServiceDefaults { origin, ports: tcp_ports(exposed), ..ServiceDefaults::default() }
}

/// Converts an image's name for a signal (`SIGQUIT`, `quit`, `3`, `SIGRTMIN+3`) to the number used in events.
pub(super) fn signal_number(signal: &str) -> Option<String> {
    let name = signal.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let named = || SIGNAL_NAMES.iter().find(|(known, _)| *known == name).map(|(_, number)| *number);
    let realtime = || name.strip_prefix("RTMIN+")?.parse().ok().and_then(|more| FIRST_REALTIME.checked_add(more));
    name.parse().ok().or_else(named).or_else(realtime).map(|number: u8| number.to_string())
}

/// Reads all labels in an answer. With a limit, an image's labels could crowd out the container's own.
pub(super) fn pairs(labels: &Value) -> BTreeMap<String, String> {
    let pair = |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
    labels.as_object().into_iter().flatten().filter_map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_read_and_anything_else_is_an_error() {
        let answer = b"HTTP/1.0 200 OK\r\nA: b\r\n\r\n{\"Name\":\"web\",\"Containers\":{\
            \"c1\":{\"EndpointID\":\"e1\",\"Name\":\"shop\"},\"ep-2\":{\"EndpointID\":\"e2\",\"Name\":\"new\"}}}";
        let known = read_network(answer).unwrap().unwrap();
        assert_eq!(known.name, "web");
        assert_eq!(known.endpoints["e1"], DockerEndpoint { name: "shop".into(), container: Some("c1".into()) });
        assert_eq!(known.endpoints["e2"], DockerEndpoint { name: "new".into(), container: None });
        assert_eq!(read_network(b"HTTP/1.0 404 Not Found\r\n\r\n{\"message\":\"no\"}").unwrap(), None);
        assert!(read_network(b"HTTP/1.0 200 OK\r\n\r\n{\"Containers\":{}}").unwrap().unwrap().endpoints.is_empty());
        for bad in [&b""[..], b"HTTP/1.0 500 X\r\n\r\n{}", b"HTTP/1.0 200 OK\r\n\r\n{", b"HTTP/1.0 200 OK\r\n\r\n{}"] {
            assert!(read_network(bad).is_err());
        }
    }

    #[test]
    fn only_a_dockerd_that_runs_or_that_nobody_starts_is_asked() {
        for state in ["inactive", "failed", "activating", "deactivating"] {
            assert!(would_start(&format!("active\n{state}\n")), "{state}");
        }
        for asked in ["active\nactive\n", "active\nreloading\n", "inactive\nactive\n", "inactive\ninactive\n", ""] {
            assert!(!would_start(asked), "{asked:?}");
        }
    }

    #[test]
    fn aliases_are_those_of_the_endpoint() {
        let answer = |networks: &str| {
            let settings = format!("\"NetworkSettings\":{{\"Networks\":{networks}}}");
            format!("HTTP/1.0 200 OK\r\n\r\n{{{settings},\"Config\":{{\"StopSignal\":\"SIGQUIT\"}}}}").into_bytes()
        };
        let both = answer(
            r#"{"a":{"EndpointID":"e1","Aliases":["web","c0ffee"]},"b":{"EndpointID":"e2","Aliases":null},"c":{}}"#,
        );
        let running = |aliases: &[&str]| {
            let aliases = aliases.iter().map(|&alias| alias.to_owned()).collect();
            Some(RunningContainer { aliases, stop_signal: Some("3".to_owned()), ..RunningContainer::default() })
        };
        assert_eq!(parse_running_container(&both, "e1").unwrap(), running(&["web", "c0ffee"]));
        assert_eq!(parse_running_container(&both, "e2").unwrap(), running(&[]));
        assert_eq!(parse_running_container(&both, "e3").unwrap(), None);
        assert!(parse_running_container(&answer("7"), "e1").is_err());
    }
}
