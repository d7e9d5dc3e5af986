//! A scratch container, and the packets that it sends.
//!
//! A child process holds its namespace, and detaches it once this process closes a pipe. So it also goes when this process is killed.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, EndpointRequest};
use overlay_control::codes::Code;
use overlay_plugins::attach::Namespace;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

use crate::command::deferred::DeferredCommand;
use crate::command::{Context, endpoint};
use crate::output::CliError;

/// How long one attempt waits for its answer.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a check is repeated. The daemon needs a moment to apply a new container's names and service.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ScratchContainer {
    pub(super) name: String,
    /// Its first address, which is IPv4 if the host has that.
    pub(super) address: IpAddr,
    namespace: Namespace,
    _owner: DeferredCommand,
}

impl ScratchContainer {
    pub(super) fn attach(context: &mut Context<'_>, name: String) -> Result<Self, CliError> {
        let owner = hold(context, &name).map_err(|error| {
            let next = "run this as root with CAP_SYS_ADMIN, on a host that has the program `unshare`";
            ApiError::new(Code::Namespace, "cannot make a scratch container", error.to_string(), next)
        })?;
        let namespace = Namespace::of_process(owner.process_id());
        let (interface, netns) = ("eth0".to_owned(), namespace.path().display().to_string());
        let request = EndpointRequest { name: name.clone(), interface, netns, ..EndpointRequest::default() };
        let address = endpoint::link(context, &namespace, request)?.addresses.into_iter().min();
        let none = || {
            ApiError::new(
                Code::Namespace,
                "the scratch container has no address",
                "this host has no subnet",
                "see `overlayctl status`",
            )
        };
        Ok(Self { name, address: address.ok_or_else(none)?, namespace, _owner: owner })
    }

    /// Serves a port until this process ends.
    pub(super) fn serve(&self, port: u16) -> io::Result<()> {
        self.namespace.enter(|| TcpListener::bind((self.address, port))).flatten().map(echo)
    }

    /// Connects, and has a byte echoed.
    pub(super) fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let mut stream = self.namespace.enter(|| TcpStream::connect_timeout(&to, ATTEMPT_TIMEOUT)).flatten()?;
        stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
        exchange(&mut stream).map(|()| stream)
    }

    /// Asks a DNS server for a name, and checks that the answer ends with the address (RFC 1035, section 4.1).
    pub(super) fn resolves(&self, server: IpAddr, name: &str, expected: IpAddr) -> io::Result<()> {
        let (kind, octets) = match expected {
            IpAddr::V4(v4) => (1, v4.octets().to_vec()),
            IpAddr::V6(v6) => (28, v6.octets().to_vec()),
        };
        let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.').filter(|label| !label.is_empty()) {
            query.push(label.len() as u8);
            query.extend(label.bytes());
        }
        query.extend([0, 0, kind, 0, 1]);
        let socket = self.namespace.enter(|| UdpSocket::bind((self.address, 0))).flatten()?;
        socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
        socket.connect((server, 53))?;
        socket.send(&query)?;
        let mut answer = [0; 512];
        let len = socket.recv(&mut answer)?;
        let has_it =
            answer.get(query.len()..len).is_some_and(|records| records.windows(octets.len()).any(|it| it == octets));
        if has_it { Ok(()) } else { Err(io::Error::other(format!("the answer lacks {expected}"))) }
    }

    /// Sends an echo request of its size to each address, and returns those that answer.
    pub(super) fn ping(&self, targets: &[(IpAddr, u16)]) -> io::Result<BTreeSet<IpAddr>> {
        let (family, protocol, request, header) = match self.address {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, 8, 20),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, 128, 40),
        };
        // With such a socket the kernel writes identifier and checksum (icmp(7)).
        let open = || {
            std::fs::write(
                "/proc/sys/net/ipv4/ping_group_range",
                format!("{0} {0}", rustix::process::getegid().as_raw()),
            )?;
            io::Result::Ok(UdpSocket::from(socket_with(
                family,
                SocketType::DGRAM,
                SocketFlags::CLOEXEC,
                Some(protocol),
            )?))
        };
        let (socket, mut answered) = (self.namespace.enter(open).flatten()?, BTreeSet::new());
        socket.set_read_timeout(Some(ATTEMPT_TIMEOUT / 10))?;
        // The answers of one round must fit the socket's buffer.
        for round in targets.chunks(16) {
            for (address, size) in round {
                let mut packet = vec![0; usize::from(*size).saturating_sub(header).max(8)];
                packet[0] = request;
                // One that cannot be sent stays unanswered.
                let _ = socket.send_to(&packet, (*address, 0));
            }
            let deadline = Instant::now() + ATTEMPT_TIMEOUT;
            while Instant::now() < deadline && round.iter().any(|(address, _)| !answered.contains(address)) {
                answered.extend(socket.recv_from(&mut [0; 8]).map(|(_, from)| from.ip()));
            }
        }
        Ok(answered)
    }
}

fn hold(context: &Context<'_>, name: &str) -> io::Result<DeferredCommand> {
    let mut command = Command::new("unshare");
    command.args(["--net", "sh"]).args(DeferredCommand::SCRIPT).arg(std::env::current_exe()?);
    DeferredCommand::start(command.arg("--socket").arg(&context.socket).args(["endpoint", "rm", name]))
}

/// Echoes on every connection until this process ends.
pub(crate) fn echo(listener: TcpListener) {
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
}

/// Has one byte echoed.
pub(crate) fn exchange(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(&[1])?;
    stream.read_exact(&mut [0])
}

/// Repeats an attempt until it succeeds or the time is up.
pub(crate) fn repeat<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(ATTEMPT_TIMEOUT / 10),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(io::Error::other("no answer")),
            outcome => return outcome,
        }
    }
}
