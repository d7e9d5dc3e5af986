//! The kinds of path to a member, and one member's state while it is reached around a missing direct path.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::relay::StreamId;
use serde::{Deserialize, Serialize};

/// How long the answer to a probe may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most probes that await their answers, for one member.
const MAX_PROBES: usize = 32;

/// A path to a member through a relay or over TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndirectPath {
    /// Through this member.
    Relay(HostId),
    /// Over a TCP stream.
    Stream(StreamId),
}

/// The path that a datagram takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DatagramPath {
    Direct(SocketAddr),
    IndirectPath(IndirectPath),
}

impl DatagramPath {
    /// The path of a datagram that came from this address without a relay.
    pub(super) fn of(address: SocketAddr) -> Self {
        StreamId::at(address).map_or(Self::Direct(address), |stream| Self::IndirectPath(IndirectPath::Stream(stream)))
    }

    pub(super) fn direct(self) -> Option<SocketAddr> {
        match self {
            Self::Direct(address) => Some(address),
            Self::IndirectPath(_) => None,
        }
    }
}

/// The reason for a probe, which decides what its answer does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeGoal {
    /// The path in use does not answer, so the first other one that does is taken.
    Failover,
    /// The relay in use loses packets although gossip passes, or the stream is new.
    Replace,
    /// Another relay is taken if it is clearly faster.
    Compare,
    /// A direct path is taken once it has answered often enough.
    Return,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct CandidateProbe {
    pub(super) nonce: u64,
    pub(super) path: DatagramPath,
    pub(super) sent: Instant,
    pub(super) goal: ProbeGoal,
}

/// The search for a direct path while an indirect path is in use.
#[derive(Debug, Clone, Default)]
pub(super) struct DirectPathSearch {
    /// The address that was in use before.
    pub(super) previous_address: Option<SocketAddr>,
    /// No direct path is tried before this, because the last one soon failed.
    pub(super) cooldown_until: Option<Instant>,
    /// The rounds of punching so far, the step within the current one, and when the next step is due.
    pub(super) round: u32,
    pub(super) step: usize,
    pub(super) next_step: Option<Instant>,
    /// The addresses in the member's last request to punch.
    pub(super) punch_addresses: Vec<SocketAddr>,
    /// The address that answers, how often in a row, and when it did last.
    pub(super) answering: Option<(SocketAddr, u32, Instant)>,
    /// When that address is asked again.
    pub(super) next_check: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct IndirectPathState {
    /// The indirect path in use, and since when there has been one.
    pub(super) in_use: Option<(IndirectPath, Instant)>,
    pub(super) search: DirectPathSearch,
    probes: Vec<CandidateProbe>,
    /// A member that has just reached it, or relayed for it.
    pub(super) helper: Option<HostId>,
    /// The stream on which it has last answered or sent a path probe.
    pub(super) stream: Option<StreamId>,
    /// When indirect paths are next tried.
    pub(super) next_search: Option<Instant>,
    /// When other relays are next compared with the one in use, and the one that was faster last time.
    pub(super) next_compare: Option<Instant>,
    pub(super) faster_relay: Option<HostId>,
    /// When it last answered any probe directly, however late.
    pub(super) answered_directly: Option<Instant>,
    /// When the last indirect path ended, and how long the search's cooldown was.
    pub(super) last_return: Option<(Instant, Duration)>,
}

impl IndirectPathState {
    pub(super) fn current(&self) -> Option<IndirectPath> {
        self.in_use.map(|(indirect, _)| indirect)
    }

    pub(super) fn due(&self) -> Option<Instant> {
        [self.next_search, self.search.next_step, self.search.next_check].into_iter().flatten().min()
    }

    /// Stops using an indirect path. Returns whether there was one.
    pub(super) fn end(&mut self) -> bool {
        (self.search, self.probes, self.next_compare, self.faster_relay) = Default::default();
        self.in_use.take().is_some()
    }

    pub(super) fn forget_probes(&mut self) {
        self.probes.clear();
    }

    pub(super) fn add_probe(&mut self, probe: CandidateProbe) {
        self.probes.retain(|old| probe.sent.saturating_duration_since(old.sent) < PROBE_TIMEOUT);
        if self.probes.len() >= MAX_PROBES {
            self.probes.remove(0);
        }
        self.probes.push(probe);
    }

    /// Whether a probe of this path began less than `gap` ago.
    pub(super) fn is_trying(&self, path: DatagramPath, gap: Duration, now: Instant) -> bool {
        self.probes.iter().any(|probe| probe.path == path && now.saturating_duration_since(probe.sent) < gap)
    }

    /// Removes the probe that an answer on this path belongs to.
    pub(super) fn take_probe(&mut self, nonce: u64, path: DatagramPath, now: Instant) -> Option<CandidateProbe> {
        let at = self.probes.iter().position(|probe| probe.nonce == nonce && probe.path == path)?;
        Some(self.probes.remove(at)).filter(|probe| now.saturating_duration_since(probe.sent) < PROBE_TIMEOUT)
    }
}
