//! Kernel faults with joined packets, as found by experiment. The workers avoid them, and `status` shows them.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use overlay_wire::offload::coalesce::CoalesceMode;

use crate::kernel::KernelRelease;
use crate::underlay::socket::pose_as_tunnel;
use crate::underlay::{OuterDestination, OuterFragments, SendBatch};

/// How long nothing is joined after the device refused a joined packet, in milliseconds. Trying again costs one system call.
const PAUSE_MS: u64 = 10_000;
/// How long a fault counts as present after it last showed, in milliseconds.
const RECENT_MS: u64 = 60_000;
/// How long the probe waits for its own datagrams on the loopback interface.
const LOOPBACK: Duration = Duration::from_millis(200);

/// When something last happened, in milliseconds since the daemon's start.
#[derive(Debug, Default)]
pub struct LastSeen(AtomicU64);

impl LastSeen {
    /// Notes that it happens now.
    pub fn note(&self, now_ms: u64) {
        self.0.store(now_ms.max(1), Relaxed);
    }

    /// Whether it happened within the last minute.
    #[must_use]
    pub fn is_recent(&self, now_ms: u64) -> bool {
        self.is_within(RECENT_MS, || now_ms)
    }

    #[inline]
    fn is_within(&self, span_ms: u64, now_ms: impl FnOnce() -> u64) -> bool {
        let at = self.0.load(Relaxed);
        at != 0 && now_ms().saturating_sub(at) < span_ms
    }
}

/// The faults of this kernel.
#[derive(Debug, Default)]
pub struct OffloadFaults {
    /// Joined UDP datagrams are dropped where they end in a tunnel device, such as VXLAN or WireGuard in a container.
    pub tunnels_lose_joined_udp: bool,
    /// The TUN device refused a joined packet and took its segments.
    pub refused: LastSeen,
    /// UDP came joined inside GRE or IPIP, and there is no way to learn the size of its datagrams.
    pub inseparable: LastSeen,
}

impl OffloadFaults {
    /// Probes what can be known before any packet comes, for a device that offers `offered`.
    #[must_use]
    pub fn probe(offered: CoalesceMode) -> Self {
        let by_release = |error: io::Error| {
            tracing::debug!(cause = %error, "UDP coalescing in tunnels cannot be probed; the kernel version decides");
            KernelRelease::running().is_some_and(KernelRelease::loses_joined_udp_in_tunnels)
        };
        let loses = offered == CoalesceMode::TcpAndUdp && tunnel_gets_joined_udp().unwrap_or_else(by_release);
        Self { tunnels_lose_joined_udp: loses, ..Self::default() }
    }

    /// The kinds of packet that may be written joined right now, out of those `offered`.
    #[inline]
    #[must_use]
    pub fn allow(&self, offered: CoalesceMode, now_ms: impl FnOnce() -> u64) -> CoalesceMode {
        match offered {
            _ if self.refused.is_within(PAUSE_MS, now_ms) => CoalesceMode::Off,
            CoalesceMode::TcpAndUdp if self.tunnels_lose_joined_udp => CoalesceMode::Tcp,
            offered => offered,
        }
    }
}

/// Sends two datagrams joined to a socket that poses as a tunnel's. A sound kernel cuts them apart first, because a tunnel would
/// take them for one and drop it.
fn tunnel_gets_joined_udp() -> io::Result<bool> {
    // Zeros in front mean "not ESP" (RFC 3948, section 2.2), so the datagram goes on to the socket.
    const DATAGRAM: [u8; 32] = [0; 32];
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let to = OuterDestination { to: socket.local_addr()?, source: None, tos: 0 };
    socket.connect(to.to)?;
    socket.set_read_timeout(Some(LOOPBACK))?;
    pose_as_tunnel(&socket)?;
    let mut batch = SendBatch::new(2 * DATAGRAM.len(), true);
    for _ in 0..2 {
        batch.push(&DATAGRAM, &to, OuterFragments::Never);
    }
    if batch.flush(socket.as_raw_fd()) != Default::default() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(socket.recv(&mut [0; 2 * DATAGRAM.len()])? > DATAGRAM.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_stops_joining_for_a_while_and_is_shown_for_longer() {
        let faults = OffloadFaults::default();
        assert_eq!(faults.allow(CoalesceMode::TcpAndUdp, || 0), CoalesceMode::TcpAndUdp);
        assert!(!faults.refused.is_recent(0));
        faults.refused.note(500);
        assert_eq!(faults.allow(CoalesceMode::TcpAndUdp, || 499 + PAUSE_MS), CoalesceMode::Off);
        assert_eq!(faults.allow(CoalesceMode::TcpAndUdp, || 500 + PAUSE_MS), CoalesceMode::TcpAndUdp);
        assert!(faults.refused.is_recent(500 + PAUSE_MS) && !faults.refused.is_recent(500 + RECENT_MS));
    }
}
