//! The part of `kubernetes selftest` that runs inside its scratch pods, without privileges.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};
use serde::{Deserialize, Serialize};

use crate::command::selftest::{ATTEMPT_TIMEOUT, echo, exchange, repeat};
use crate::output::{CliResult, Output};

/// The port that echoes TCP and UDP.
pub(super) const OPEN_PORT: u16 = 7007;
/// The port that would echo TCP, if the NetworkPolicy let anybody in.
pub(super) const CLOSED_PORT: u16 = 7008;
/// The other pods are tried for this long at most. With the other checks, that is within the time that a node may take.
const PEERS_TIMEOUT: Duration = Duration::from_secs(8);
/// Datagrams that are sent at once. Their answers must fit the socket's buffer.
const BATCH_SIZE: usize = 32;

/// The things that each pod tries to reach.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SelftestTargets {
    /// The name of the scratch Service, and its addresses.
    pub(super) name: String,
    pub(super) service: Vec<IpAddr>,
    /// The addresses of all scratch pods.
    pub(super) pods: Vec<IpAddr>,
}

/// One pod's results.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SelftestResults {
    /// Why the name was not resolved.
    pub(super) name_error: Option<String>,
    /// The Service's addresses that could not be reached, with the reason.
    pub(super) service_errors: Vec<(IpAddr, String)>,
    pub(super) mtu: u16,
    /// The pods that did not answer packets of that size.
    pub(super) silent: Vec<IpAddr>,
    /// Those of them that answer small packets.
    pub(super) narrow: Vec<IpAddr>,
    /// The pod whose closed port was tried, and whether it refused.
    pub(super) refusal: Option<(IpAddr, bool)>,
}

fn failed(what: &str, error: impl ToString) -> ApiError {
    ApiError::new(Code::Io, what, error.to_string(), "this command is only for `overlayctl kubernetes selftest`")
}

/// Binds a port for both families, or for IPv4 on a kernel without IPv6.
fn bind<T>(open: impl Fn(SocketAddr) -> io::Result<T>, port: u16) -> io::Result<T> {
    open((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|_| open((Ipv4Addr::UNSPECIFIED, port).into()))
}

/// Echoes until the pod is deleted. The open TCP port comes last, because the pod counts as ready once it answers.
pub(in crate::command::kubernetes) fn serve() -> CliResult {
    let open = || {
        let socket = bind(UdpSocket::bind, OPEN_PORT)?;
        [CLOSED_PORT, OPEN_PORT].into_iter().try_for_each(|port| bind(TcpListener::bind, port).map(echo))?;
        io::Result::Ok(socket)
    };
    let (socket, mut buffer) = (open().map_err(|error| failed("cannot listen", error))?, vec![0; 65_535]);
    loop {
        // A lost answer is what the other pod finds out.
        let _ = socket.recv_from(&mut buffer).and_then(|(len, from)| socket.send_to(&buffer[..len], from));
    }
}

/// Tries the targets on standard input, and prints the results.
pub(in crate::command::kubernetes) fn probe(output: &mut Output) -> CliResult {
    let targets: SelftestTargets =
        serde_json::from_reader(io::stdin()).map_err(|error| failed("the targets cannot be read", error))?;
    let mtu = std::fs::read_to_string("/sys/class/net/eth0/mtu").ok().and_then(|text| text.trim().parse().ok());
    let mtu = mtu.ok_or_else(|| failed("the pod's MTU is not known", "it has no interface eth0"))?;
    // An address that can be bound is this pod's own.
    let others: Vec<IpAddr> = targets.pods.iter().copied().filter(|it| UdpSocket::bind((*it, 0)).is_err()).collect();
    let results = std::thread::scope(|scope| {
        let name = scope.spawn(|| repeat(|| resolves(&targets)).err().map(|error| error.to_string()));
        let failure = |at: &IpAddr| Some((*at, repeat(|| connect(*at, OPEN_PORT)).err()?.to_string()));
        let service_errors = targets.service.iter().filter_map(failure).collect();
        let silent = unanswered(&others, mtu, PEERS_TIMEOUT);
        let lost = unanswered(&silent, 0, 2 * ATTEMPT_TIMEOUT);
        let narrow = silent.iter().copied().filter(|it| !lost.contains(it)).collect();
        // Only a pod whose open port answers can show a refusal.
        let reachable = others.iter().find(|it| !silent.contains(it)).filter(|it| connect(**it, OPEN_PORT).is_ok());
        let refusal = reachable.map(|it| (*it, connect(*it, CLOSED_PORT).is_err()));
        SelftestResults {
            name_error: name.join().expect("a look-up does not panic"),
            service_errors,
            mtu,
            silent,
            narrow,
            refusal,
        }
    });
    output.object("kubernetes-selftest-pod", &results)?;
    Ok(exit::OK)
}

fn resolves(targets: &SelftestTargets) -> io::Result<()> {
    let found = overlay_resolver::lookup(&targets.name, OPEN_PORT).map_err(io::Error::other)?;
    let is_right = found.iter().any(|it| targets.service.contains(&it.ip()));
    if is_right { Ok(()) } else { Err(io::Error::other("the answer lacks the Service's address")) }
}

fn connect(address: IpAddr, port: u16) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&(address, port).into(), ATTEMPT_TIMEOUT)?;
    stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    exchange(&mut stream)
}

/// Sends packets of this size until all addresses have answered or the time is up, and returns those that have not.
fn unanswered(addresses: &[IpAddr], size: u16, limit: Duration) -> Vec<IpAddr> {
    let (mut silent, deadline) = (BTreeSet::from_iter(addresses.iter().copied()), Instant::now() + limit);
    let Ok(socket) = bind(UdpSocket::bind, 0) else { return addresses.to_vec() };
    let _ = socket.set_read_timeout(Some(ATTEMPT_TIMEOUT / 20));
    while !silent.is_empty() && Instant::now() < deadline {
        for round in Vec::from_iter(silent.iter().copied()).chunks(BATCH_SIZE) {
            for address in round {
                let headers = if address.is_ipv4() { 28 } else { 48 };
                // One that cannot be sent stays unanswered.
                let _ = socket.send_to(&vec![0; usize::from(size).saturating_sub(headers)], (*address, OPEN_PORT));
            }
            while round.iter().any(|address| silent.contains(address))
                && let Ok((_, from)) = socket.recv_from(&mut [0])
            {
                silent.remove(&from.ip().to_canonical());
            }
        }
    }
    silent.into_iter().collect()
}
