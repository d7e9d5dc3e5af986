//! Evidence that traffic was refused. Silence is none, because a busy machine is silent too.
//!
//! A test sends, waits for a sign that the packet's fate is decided, and only then checks that nothing arrived. The sign is a
//! drop counter that rises ([`counted`], [`Denial`]) or a marker that was sent later on the same path ([`received_before`]).

use crate::Conversation;
use anyhow::{Context as _, Result, bail, ensure};
use overlay_control::api::{Request, Response};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::PATIENCE;
use overlay_netns_harness::{Lab, Pings, wait_for};
use socket2::{Domain, Socket, Type};
use std::io::ErrorKind;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;

/// The reasons under which the policy drops a packet without an answer.
pub const POLICY_DROPS: &[&str] = &["policy_deny", "policy_default", "policy_revoked"];

/// Runs `act`, waits until `counter` has risen, and returns the result of `act`.
pub fn counted<T>(mut counter: impl FnMut() -> Result<u64>, act: impl FnOnce() -> Result<T>) -> Result<T> {
    let before = counter()?;
    let result = act()?;
    let has_risen = || counter().map(|now| (now > before).then_some(())).transpose();
    wait_for("a drop to be counted", PATIENCE, has_risen)?.0?;
    Ok(result)
}

/// The drop counters that a refusal must show in. No other traffic of the test may raise them meanwhile.
#[derive(Debug, Clone, Copy)]
pub struct Denial<'a> {
    lab: &'a Lab,
    hosts: &'a [&'a str],
    reasons: &'a [&'a str],
}

impl<'a> Denial<'a> {
    /// Expects the daemon of one of the hosts to drop for one of the reasons.
    pub fn new(lab: &'a Lab, hosts: &'a [&'a str], reasons: &'a [&'a str]) -> Denial<'a> {
        Denial { lab, hosts, reasons }
    }

    /// The sum of the counters.
    pub fn count(&self) -> Result<u64> {
        let mut sum = 0;
        for host in self.hosts {
            let Response::Status(status) = self.lab.control(host)?.call(Request::Status)? else {
                bail!("{host} did not answer with its status");
            };
            sum += self.reasons.iter().filter_map(|reason| status.drops.get(*reason)).sum::<u64>();
        }
        Ok(sum)
    }

    /// Runs `act`, waits until a drop is counted, and returns the result of `act`.
    pub fn of<T>(&self, act: impl FnOnce() -> Result<T>) -> Result<T> {
        counted(|| self.count(), act).with_context(|| format!("expecting {:?} on {:?}", self.reasons, self.hosts))
    }

    /// Checks that a new TCP connection from a namespace is dropped and gets no answer.
    pub fn of_connection(&self, namespace: &str, to: SocketAddr) -> Result<()> {
        let answer = self.of(|| Attempt::start(namespace, None, to))?.answer()?;
        ensure!(answer.is_none(), "a connection from {namespace} to {to} was answered: {answer:?}");
        Ok(())
    }

    /// Checks that an echo request is dropped and gets no reply.
    pub fn of_ping(&self, from: &View, to: IpAddr) -> Result<()> {
        let report = self.of(|| Pings::start(from, "-c 1 -W 60", &to.to_string()))?.cancel();
        ensure!(report.received == 0, "{to} replied: {}", report.text);
        Ok(())
    }

    /// Checks that the next message of a conversation is dropped and gets no echo.
    pub fn of_exchange(&self, conversation: &mut Conversation) -> Result<()> {
        self.of(|| conversation.say())?;
        ensure!(!conversation.has_echo(), "the conversation goes on");
        Ok(())
    }
}

/// The answer to a TCP connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The connection is established.
    Open,
    /// A reset or an ICMP error ended the attempt.
    Failed(ErrorKind),
}

/// A TCP connection attempt that does not block. The kernel repeats its SYN until it is answered or dropped.
#[derive(Debug)]
pub struct Attempt {
    socket: Socket,
}

impl Attempt {
    /// Sends the first SYN from a namespace, from the given address or from one that the kernel picks.
    pub fn start(namespace: &str, from: Option<IpAddr>, to: SocketAddr) -> Result<Attempt> {
        let socket = netns::within(namespace, || Ok(Socket::new(Domain::for_address(to), Type::STREAM, None)?))?;
        socket.set_nonblocking(true)?;
        if let Some(from) = from {
            socket.bind(&SocketAddr::new(from, 0).into())?;
        }
        match socket.connect(&to.into()) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => bail!("connecting to {to}: {error}"),
            _ => Ok(Attempt { socket }),
        }
    }

    /// The answer, if one has arrived. A failure is reported only once.
    pub fn answer(&self) -> Result<Option<Answer>> {
        let failure = self.socket.take_error()?.map(|error| Answer::Failed(error.kind()));
        Ok(failure.or_else(|| self.socket.peer_addr().is_ok().then_some(Answer::Open)))
    }
}

/// Whether data is waiting on a socket. It neither blocks nor takes the data.
pub fn has_arrived(socket: &impl AsFd) -> bool {
    let peeked = socket2::SockRef::from(socket)
        .recv_with_flags(&mut [MaybeUninit::uninit()], libc::MSG_PEEK | libc::MSG_DONTWAIT);
    peeked.is_ok_and(|length| length > 0)
}

/// Waits for a datagram equal to `marker`, and returns those that arrived before it. Sets the socket's read timeout.
pub fn received_before(socket: &UdpSocket, marker: &[u8]) -> Result<Vec<Vec<u8>>> {
    socket.set_read_timeout(Some(PATIENCE))?;
    let (mut buffer, mut earlier) = (vec![0; 65536], Vec::new());
    loop {
        let length = socket.recv(&mut buffer).context("waiting for the marker")?;
        if buffer[..length] == *marker {
            return Ok(earlier);
        }
        earlier.push(buffer[..length].to_vec());
    }
}
