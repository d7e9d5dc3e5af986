//! The election of the leader by a Lease, with the timings of Kubernetes' own controllers.
//!
//! No two clocks are compared. A candidate waits until the Lease has not changed for its whole duration, and the leader stops
//! earlier than that. Each write names the version that was read, so only one of two candidates succeeds.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub(in crate::gateway) const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The time for which one renewal allows writes. The rest of the duration is for writes in flight.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
const RENEW_EVERY: Duration = Duration::from_secs(2);
/// The head start of the others after this pod's container has restarted. They already have the proxies.
const HEAD_START: Duration = Duration::from_secs(2);

/// The Lease as the API server has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::gateway) struct LeaseRecord {
    pub(in crate::gateway) version: String,
    /// The name of the holder's pod.
    pub(in crate::gateway) holder: Option<String>,
    pub(in crate::gateway) address: Option<SocketAddr>,
    pub(in crate::gateway) duration: Duration,
}

/// The last known holder. It stays the same while the API server is away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::gateway) enum LeaseHolder {
    Here,
    Peer(SocketAddr),
    Unknown,
}

/// A write over the version that has just been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::gateway) enum LeaseWrite {
    Claim,
    Release,
}

#[derive(Debug, Default)]
pub(in crate::gateway) struct LeaderElection {
    pod_name: String,
    record: LeaseRecord,
    /// The earliest time at which the Lease may be taken.
    free_at: Option<Instant>,
    /// The time at which the last successful claim was sent.
    renewed: Option<Instant>,
    /// The time of the first claim over the known version. It may have succeeded without a response.
    unconfirmed: Option<Instant>,
    /// The time until which this controller leaves the Lease to the others.
    abstains_until: Option<Instant>,
    /// Whether this process has sent a claim. Otherwise the pod's name in the Lease is from before a restart.
    has_claimed: bool,
    has_resigned: bool,
}

impl LeaderElection {
    pub(super) fn new(pod_name: String) -> Self {
        Self { pod_name, ..Self::default() }
    }

    /// `record` is `None` if there is no Lease.
    pub(in crate::gateway) fn handle_read(&mut self, record: Option<LeaseRecord>, now: Instant) -> Option<LeaseWrite> {
        // The holder of a deleted Lease may have renewed it a moment before.
        let exists = record.is_some();
        let record = record.unwrap_or_else(|| LeaseRecord { version: String::new(), ..self.record.clone() });
        if record != self.record {
            self.free_at = record.holder.is_some().then(|| now + record.duration);
            self.record = record;

            let claimed = self.unconfirmed.take().filter(|_| exists);
            self.renewed = if self.has_own_name() { claimed.or(self.renewed) } else { None };
        }

        let step = self.next_step(now)?;
        match step {
            LeaseWrite::Claim => {
                self.has_claimed = true;
                self.unconfirmed.get_or_insert(now);
            }
            // A release may succeed without a response too.
            LeaseWrite::Release => self.renewed = None,
        }
        Some(step)
    }

    /// Takes the result of a step that was sent at the given time.
    pub(in crate::gateway) fn handle_written(&mut self, record: LeaseRecord, sent: Instant) {
        self.record = record;
        self.unconfirmed = None;
        self.renewed = self.has_own_name().then_some(sent);
        self.free_at = Some(sent + HEAD_START);
    }

    /// Stops leading for good.
    pub(in crate::gateway) fn resign(&mut self) {
        self.has_resigned = true;
    }

    /// Releases the Lease, and does not claim it before the given time.
    pub(super) fn abstain(&mut self, until: Instant) {
        self.abstains_until = Some(until);
    }

    pub(super) fn abstains(&self, now: Instant) -> bool {
        self.abstains_until.is_some_and(|until| now < until)
    }

    pub(in crate::gateway) fn is_leader(&self, now: Instant) -> bool {
        !self.has_resigned && self.renewed.is_some_and(|renewed| now < renewed + RENEW_DEADLINE)
    }

    pub(in crate::gateway) fn holder(&self) -> LeaseHolder {
        match (&self.record.holder, self.record.address) {
            _ if self.has_own_name() && self.has_claimed => LeaseHolder::Here,
            (Some(_), Some(address)) if !self.has_own_name() => LeaseHolder::Peer(address),
            _ => LeaseHolder::Unknown,
        }
    }

    fn next_step(&self, now: Instant) -> Option<LeaseWrite> {
        let is_candidate = !self.has_resigned && !self.abstains(now);
        if !self.has_own_name() {
            let is_free = self.free_at.is_none_or(|free_at| now >= free_at);
            return (is_candidate && is_free).then_some(LeaseWrite::Claim);
        }

        if !is_candidate || !self.has_claimed {
            return Some(LeaseWrite::Release);
        }
        self.renewed.is_none_or(|renewed| now >= renewed + RENEW_EVERY).then_some(LeaseWrite::Claim)
    }

    fn has_own_name(&self) -> bool {
        self.record.holder.as_ref() == Some(&self.pod_name)
    }
}
