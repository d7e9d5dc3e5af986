//! Connects from every place to every port, and lists what answers.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_netns_harness::netns;
use socket2::{Domain, Socket, Type};

/// Long enough for a second SYN.
const PATIENCE: Duration = Duration::from_millis(1200);
/// podman listens on these to reserve them, from before the container has a network. A call that ends there reaches nobody, so only
/// the container's answer counts.
const PUBLISHED: [u16; 4] = [8001, 5441, 8080, 5442];
/// How long a container on a busy machine may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Each place holds a socket for every port of every target.
const PLACES_AT_ONCE: usize = 4;

/// A machine, a container or an interface of the host.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) name: String,
    /// Its network namespace, if connections are opened from there.
    pub(super) namespace: Option<String>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) ports: Vec<u16>,
}

/// A connection that was answered.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Way {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) is_ipv4: bool,
    pub(super) port: u16,
}

impl fmt::Debug for Way {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} -> {}:{} ({})", self.from, self.to, self.port, if self.is_ipv4 { "IPv4" } else { "IPv6" })
    }
}

pub(super) fn scan(places: &[Place]) -> Result<BTreeSet<Way>> {
    let callers: Vec<(&Place, &str)> =
        places.iter().filter_map(|place| Some((place, place.namespace.as_deref()?))).collect();
    let mut ways = BTreeSet::new();
    for batch in callers.chunks(PLACES_AT_ONCE) {
        let mut attempts = Vec::new();
        for (from, namespace) in batch {
            attempts.extend(netns::within(namespace, || call_all(from, places))?);
        }
        std::thread::sleep(PATIENCE);
        attempts.retain(|(_, socket)| socket.peer_addr().is_ok());
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        for (_, socket) in attempts.iter().filter(|(way, _)| PUBLISHED.contains(&way.port)) {
            let _ = socket.send(b"GET / HTTP/1.0\r\n\r\n");
        }
        attempts.retain(|(way, socket)| !PUBLISHED.contains(&way.port) || answers(socket, deadline));
        ways.extend(attempts.into_iter().map(|(way, _)| way));
    }
    Ok(ways)
}

fn answers(mut socket: &Socket, deadline: Instant) -> bool {
    let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    let waits = socket.set_nonblocking(false).and_then(|()| socket.set_read_timeout(Some(left)));
    waits.and_then(|()| socket.read(&mut [0])).is_ok_and(|length| length > 0)
}

fn call_all(from: &Place, places: &[Place]) -> Result<Vec<(Way, Socket)>> {
    let mut attempts = Vec::new();
    for to in places.iter().filter(|to| to.name != from.name) {
        for target in
            to.addresses.iter().flat_map(|address| to.ports.iter().map(|port| SocketAddr::new(*address, *port)))
        {
            let socket = Socket::new(Domain::for_address(target), Type::STREAM.nonblocking(), None)?;
            // It is in progress, or there is no route.
            let _ = socket.connect(&target.into());
            attempts.push((
                Way { from: from.name.clone(), to: to.name.clone(), is_ipv4: target.is_ipv4(), port: target.port() },
                socket,
            ));
        }
    }
    Ok(attempts)
}
