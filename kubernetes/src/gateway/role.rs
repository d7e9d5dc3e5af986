//! This controller's role: whether it writes to the API server, and which controller is the *feeder*, the one that sends the proxies
//! their routes and keys. It does no input or output.
//!
//! Writing follows the Lease, which changes hands slowly and safely. Feeding cannot wait for that, and two feeders do no harm, so it
//! follows the link between the controllers. `docs/adr/0042-two-gateway-controllers.md` has the reasons.

mod election;
mod progress;
mod silence;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

pub(super) use self::election::{LEASE_DURATION, LeaderElection, LeaseHolder, LeaseRecord, LeaseWrite};
use self::progress::WatchLag;
pub(super) use self::progress::WatchProgress;
pub(super) use self::silence::SilenceLimit;

/// The silence of the API server after which a controller counts as cut off. It asks for the Lease every second.
const MAX_API_SILENCE: Duration = Duration::from_secs(4);
/// The time for which a lagging leader keeps the Lease. Nobody writes meanwhile, so its last writes can finish.
const HAND_OVER_AFTER: Duration = Duration::from_secs(5);
/// The time that the standby then gets to take the Lease.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that the proxies of a newly linked standby get to connect again.
const PROXIES_MOVE_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct ControllerRole {
    pub(super) election: LeaderElection,
    pub(super) progress: WatchProgress,
    pub(super) silence: SilenceLimit,
    /// The feeder that the leader has named, for as long as the leader answers.
    pub(super) named_feeder: Option<Feeder>,
    /// The number of controllers that the chart asks for.
    replicas: u32,
    last_api_response: Option<Instant>,
    /// The standbys that report to this controller, by their connection.
    standbys: BTreeMap<u64, StandbyController>,
    /// The standby that feeds while this controller abstains, because the link ends with the Lease.
    successor: Option<SocketAddr>,
}

/// The controller that feeds the proxies which connect to this one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Feeder {
    #[default]
    Here,
    Peer(SocketAddr),
    /// This controller is cut off from everybody, so proxies should try another.
    Nobody,
}

/// A standby's message to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StandbyReport {
    pub(super) address: SocketAddr,
    pub(super) progress: WatchProgress,
    /// The digest of its host name owners.
    pub(super) holders_digest: u64,
    pub(super) translation_time: Duration,
}

#[derive(Debug)]
struct StandbyController {
    address: SocketAddr,
    our_lag: WatchLag,
    its_lag: WatchLag,
    /// The time since which only this controller lags.
    ahead_since: Option<Instant>,
    first_report: Instant,
    last_report: Instant,
}

impl ControllerRole {
    pub(super) fn new(pod_name: String, replicas: u32) -> Self {
        Self { election: LeaderElection::new(pod_name), replicas, ..Self::default() }
    }

    pub(super) fn handle_api_response(&mut self, now: Instant) {
        self.last_api_response = Some(now);
    }

    /// `tolerance` is the time for which one controller may lack a change that the other has.
    pub(super) fn handle_report(&mut self, connection: u64, report: &StandbyReport, tolerance: Duration, now: Instant) {
        let standby = self.standbys.entry(connection).or_insert_with(|| StandbyController {
            address: report.address,
            our_lag: WatchLag::default(),
            its_lag: WatchLag::default(),
            ahead_since: None,
            first_report: now,
            last_report: now,
        });
        standby.last_report = now;
        standby.our_lag.compare(&self.progress, &report.progress, tolerance, now);
        standby.its_lag.compare(&report.progress, &self.progress, tolerance, now);

        let is_ahead = standby.our_lag.is_overdue() && !standby.its_lag.is_overdue();
        standby.ahead_since = is_ahead.then_some(standby.ahead_since.unwrap_or(now));
        if standby.ahead_since.is_some_and(|since| now >= since + HAND_OVER_AFTER) {
            self.successor = Some(standby.address);
            self.election.abstain(now + HAND_OVER_TIMEOUT);
        }
    }

    pub(super) fn handle_standby_lost(&mut self, connection: u64) {
        self.standbys.remove(&connection);
    }

    pub(super) fn feeder(&self, now: Instant) -> Feeder {
        match (self.election.holder(), self.named_feeder) {
            (LeaseHolder::Peer(_), Some(feeder)) => feeder,
            _ if self.election.abstains(now) => self.successor.map_or(Feeder::Here, Feeder::Peer),
            (LeaseHolder::Here, _) if !self.standbys.is_empty() => {
                let ahead = self.standbys.values().find(|standby| standby.ahead_since.is_some());
                ahead.map_or(Feeder::Here, |standby| Feeder::Peer(standby.address))
            }
            _ if self.replicas > 1 && self.is_cut_off(now) => Feeder::Nobody,
            _ => Feeder::Here,
        }
    }

    /// Whether another controller holds the Lease, and does not answer this one.
    pub(super) fn is_leader_unreachable(&self) -> bool {
        matches!(self.election.holder(), LeaseHolder::Peer(_)) && self.named_feeder.is_none()
    }

    /// Whether a standby may feed proxies of which the leader hears nothing.
    pub(super) fn is_standby_missing(&self) -> bool {
        let relays_all =
            |standby: &&StandbyController| standby.last_report >= standby.first_report + PROXIES_MOVE_WITHIN;
        self.standbys.values().filter(relays_all).count() + 1 < self.replicas as usize
    }

    /// A leader that does not feed has stale objects, and hears no proxy's acknowledgement.
    pub(super) fn may_write(&self, now: Instant) -> bool {
        self.election.is_leader(now) && self.feeder(now) == Feeder::Here
    }

    fn is_cut_off(&self, now: Instant) -> bool {
        self.last_api_response.is_some_and(|heard| now >= heard + MAX_API_SILENCE)
    }
}
