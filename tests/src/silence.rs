//! Silence that counts, for traffic whose loss no single counter shows: a cut link, a missing route, or any of several firewalls.
//!
//! A daemon that has not had its turn is silent too. So the wait for an answer begins only after every daemon of the lab has handled
//! what it was sent. Where the counter is known, [`crate::refusal`] is the stronger check.

use anyhow::Result;
use overlay_netns_harness::{Lab, WaitError, netns, wait_at_most};
use socket2::{Domain, Protocol, Socket, Type};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use crate::refusal::{Answer, Attempt};

/// How long an answer is waited for once the daemons have caught up.
const SILENCE: Duration = Duration::from_millis(300);
/// A packet and its answer pass the client's daemon, the server's, and the client's again.
const HOPS: usize = 3;

/// Whether an echo request from a network namespace gets no reply.
pub fn misses(lab: &Lab, network: &str, to: IpAddr) -> Result<bool> {
    // Type, code, checksum, identifier and number (RFC 792, RFC 4443). The kernel fills in the checksum of IPv6, and shows the IP
    // header only in IPv4.
    let (protocol, request, reply_at, reply) = match to {
        IpAddr::V4(_) => (Protocol::ICMPV4, [8, 0, 0xa7, 0xfe, 0x50, 0, 0, 1], 20, 0),
        IpAddr::V6(_) => (Protocol::ICMPV6, [128, 0, 0, 0, 0x50, 0, 0, 1], 0, 129),
    };
    let to = SocketAddr::new(to, 0);
    let open = || Ok(Socket::new(Domain::for_address(to), Type::RAW.nonblocking(), Some(protocol))?);
    let socket = UdpSocket::from(netns::within(network, open)?);
    // Sending fails if the sender's own kernel has no route or drops the packet.
    if socket.connect(to).and_then(|()| socket.send(&request)).is_err() {
        return Ok(true);
    }
    let (mut packet, mut is_answered) = ([0; 128], false);
    wait_out(lab, || {
        while let Ok(length) = socket.recv(&mut packet) {
            is_answered |= length > reply_at && packet[reply_at] == reply;
        }
        is_answered
    })?;
    Ok(!is_answered)
}

/// Whether a new TCP connection from a network namespace is dropped or refused.
pub fn is_closed(lab: &Lab, network: &str, to: SocketAddr) -> Result<bool> {
    let (attempt, mut answer) = (Attempt::start(network, None, to)?, Ok(None));
    wait_out(lab, || {
        answer = attempt.answer();
        !matches!(answer, Ok(None))
    })?;
    Ok(answer? != Some(Answer::Open))
}

/// Waits until the outcome is known, or until the lack of one shows that the packets were dropped.
pub(crate) fn wait_out(lab: &Lab, mut is_decided: impl FnMut() -> bool) -> Result<()> {
    if !is_decided() {
        catch_up(lab)?;
        wait_at_most(SILENCE, is_decided);
    }
    Ok(())
}

/// Returns when the daemons have handled the packets that are under way. A worker reports its counters between two turns.
pub(crate) fn catch_up(lab: &Lab) -> Result<()> {
    for host in lab.hosts().iter().cycle().take(HOPS * lab.hosts().len()) {
        // A daemon that does not run, or is not a member, fails at once and has no packets to handle.
        if let Some(Ok(waited)) = lab.status(host.name()).err().map(anyhow::Error::downcast::<WaitError>) {
            return Err(waited.into());
        }
    }
    Ok(())
}
