//! Evidence that traffic was refused. Silence is none, because a busy machine is silent too.
//!
//! A test sends, waits for a sign that the packet's fate is decided, and only then checks that nothing arrived. The sign is a
//! drop counter that rises ([`counted`], [`Denial`]) or a marker that was sent later on the same path ([`received_before`]).

use crate::Conversation;
pub use crate::traffic::has_arrived;
use crate::traffic::peek;
use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, Pings, run_in, wait_for};
use socket2::{Domain, SockRef, Socket, Type};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

/// The reasons under which the policy drops a packet that no `reject` rule matches.
pub const POLICY_DROPS: &[&str] = &["policy_deny", "policy_default", "policy_revoked"];

/// Runs `act`, waits until `counter` has risen, and returns the result of `act`.
pub fn counted<T>(mut counter: impl FnMut() -> Result<u64>, act: impl FnOnce() -> Result<T>) -> Result<T> {
    let before = counter()?;
    let result = act()?;
    let has_risen = || counter().map(|now| (now > before).then_some(())).transpose();
    wait_for("a drop to be counted", MAX_WAIT, has_risen)?.0?;
    Ok(result)
}

/// The drop counters that a refusal must show in. No other traffic of the test may raise them meanwhile.
#[derive(Debug, Clone, Copy)]
pub struct Denial<'a>(Counters<'a>);

#[derive(Debug, Clone, Copy)]
enum Counters<'a> {
    Daemons { lab: &'a Lab, hosts: &'a [&'a str], reasons: &'a [&'a str] },
    Kernel { view: &'a View, table: &'a str, parts: &'a [&'a str] },
}

/// The fate of a new TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It was established.
    Open,
    /// A reset or an ICMP error ended it.
    Refused,
    /// A drop was counted, and no answer had arrived by then.
    Dropped,
}

impl<'a> Denial<'a> {
    /// Expects the daemon of one of the hosts to drop for one of the reasons.
    pub fn new(lab: &'a Lab, hosts: &'a [&'a str], reasons: &'a [&'a str]) -> Denial<'a> {
        Denial(Counters::Daemons { lab, hosts, reasons })
    }

    /// Expects a hit on a rule of an nftables table, such as `inet overlay`, whose listing contains one of the parts.
    pub fn in_kernel(view: &'a View, table: &'a str, parts: &'a [&'a str]) -> Denial<'a> {
        Denial(Counters::Kernel { view, table, parts })
    }

    /// The sum of the counters.
    pub fn count(&self) -> Result<u64> {
        match self.0 {
            Counters::Daemons { lab, hosts, reasons } => hosts.iter().map(|host| drops(lab, host, reasons)).sum(),
            Counters::Kernel { view, table, parts } => {
                let listing = run_in(view, &["nft", &format!("list table {table}")])?;
                let rules = listing.lines().filter(|line| parts.iter().any(|part| line.contains(part)));
                let packets = rules.filter_map(|rule| rule.split_once("counter packets ")?.1.split(' ').next());
                packets.map(|packets| Ok(packets.parse::<u64>()?)).sum()
            }
        }
    }

    /// Runs `act`, waits until a drop is counted, and returns the result of `act`.
    pub fn of<T>(&self, act: impl FnOnce() -> Result<T>) -> Result<T> {
        counted(|| self.count(), act).with_context(|| self.to_string())
    }

    /// Waits until the counters have reached a sum.
    pub fn wait_for_count(&self, sum: u64) -> Result<()> {
        self.wait(sum, || Ok(false))
    }

    fn wait(&self, sum: u64, mut is_answered: impl FnMut() -> Result<bool>) -> Result<()> {
        let mut is_decided = || anyhow::Ok(is_answered()? || self.count()? >= sum);
        let decided = || is_decided().map(|is_decided| is_decided.then_some(())).transpose();
        wait_for("a drop to be counted", MAX_WAIT, decided).with_context(|| self.to_string())?.0
    }

    /// Starts a connection, and waits until it is answered or a drop is counted.
    pub fn fate(&self, start: impl FnOnce() -> Result<Attempt>) -> Result<Fate> {
        let before = self.count()?;
        let (attempt, mut answer) = (start()?, None);
        self.wait(before + 1, || {
            answer = attempt.answer()?;
            Ok(answer.is_some())
        })?;
        Ok(match answer.or(attempt.answer()?) {
            Some(Answer::Open) => Fate::Open,
            Some(Answer::Failed(_)) => Fate::Refused,
            None => Fate::Dropped,
        })
    }

    /// Checks that a new TCP connection from a namespace is dropped and gets no answer.
    pub fn of_connection(&self, namespace: &str, to: SocketAddr) -> Result<()> {
        let fate = self.fate(|| Attempt::start(namespace, None, to))?;
        ensure!(fate == Fate::Dropped, "a connection from {namespace} to {to} was answered: {fate:?}");
        Ok(())
    }

    /// Checks that a new TCP connection from a namespace is dropped or refused.
    pub fn of_access(&self, namespace: &str, to: SocketAddr) -> Result<()> {
        ensure!(self.fate(|| Attempt::start(namespace, None, to))? != Fate::Open, "{to} is open to {namespace}");
        Ok(())
    }

    /// Checks that an echo request is dropped and gets no reply.
    pub fn of_ping(&self, from: &View, to: IpAddr) -> Result<()> {
        let report = self.of(|| Pings::start(from, "-i 1", &to.to_string()));
        let report = report.with_context(|| format!("pinging {to} from {}", from.namespace()))?.cancel();
        ensure!(report.received == 0, "{to} replied: {}", report.text);
        Ok(())
    }

    /// Checks that a datagram from one socket to the other is dropped and does not arrive.
    pub fn of_datagram(&self, from: &UdpSocket, to: &UdpSocket) -> Result<()> {
        let address = to.local_addr()?;
        // Sending fails if the sender's own kernel drops the datagram.
        self.of(|| Ok(from.send_to(b"refused", address).is_ok()))?;
        ensure!(!has_arrived(to), "a datagram reached {address}");
        Ok(())
    }

    /// Checks that a conversation is cut: its next message is dropped or the connection is reset, and no echo comes.
    pub fn of_exchange(&self, conversation: &mut Conversation) -> Result<()> {
        // Once closed, the socket must not go on retransmitting: that would raise the counters during later checks.
        SockRef::from(conversation.stream()).set_linger(Some(Duration::ZERO))?;
        let before = self.count()?;
        if conversation.say().is_ok() {
            let is_silent = || peek(conversation.stream()).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            self.wait(before + 1, || Ok(!is_silent()))?;
        }
        ensure!(!conversation.has_echo(), "the conversation goes on");
        Ok(())
    }
}

impl std::fmt::Display for Denial<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Counters::Daemons { lab, hosts, reasons } => {
                let all: Vec<_> = hosts.iter().map(|host| all_drops(lab, host).ok()).collect();
                write!(f, "expecting {reasons:?} on {hosts:?}, which have dropped {all:?}")
            }
            Counters::Kernel { table, parts, .. } => write!(f, "expecting a hit on {parts:?} in table {table}"),
        }
    }
}

fn all_drops(lab: &Lab, host: &str) -> Result<BTreeMap<String, u64>> {
    Ok(lab.status(host)?.drops)
}

fn drops(lab: &Lab, host: &str, reasons: &[&str]) -> Result<u64> {
    let all = all_drops(lab, host)?;
    Ok(reasons.iter().filter_map(|reason| all.get(*reason)).sum())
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

/// Waits for a datagram equal to `marker`, and returns those that arrived before it. Sets the socket's read timeout.
pub fn received_before(socket: &UdpSocket, marker: &[u8]) -> Result<Vec<Vec<u8>>> {
    socket.set_read_timeout(Some(MAX_WAIT))?;
    let (mut buffer, mut earlier) = (vec![0; 65536], Vec::new());
    loop {
        let length = socket.recv(&mut buffer).context("waiting for the marker")?;
        if buffer[..length] == *marker {
            return Ok(earlier);
        }
        earlier.push(buffer[..length].to_vec());
    }
}
