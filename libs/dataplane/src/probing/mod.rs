//! Finding out what the path to a member really carries: how large a packet may be (in the manner of RFC 8899), and whether runs
//! of UDP datagrams that the kernel or the network card cuts (`UDP_SEGMENT`) arrive intact.
//!
//! A probe is a small echo request that is padded to the size under test. Its answer is small, so each host measures the direction
//! in which it sends. Loss alone proves nothing: a probe counts as failed only after a control of nearly the same size came back
//! eight times and the probe never did. A check that ends without a result leaves the findings as they were.

mod runs;
mod size;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_wire::Encapsulation;

/// How often the control must be answered before a probe counts as failed. Random loss of a fifth of all packets passes for a
/// fault in fewer than one check of 100,000.
const PROOFS: usize = 8;
/// Rounds after which a check is given up.
const MAX_ROUNDS: u8 = 40;
/// The shortest time between two rounds.
const ROUND: Duration = Duration::from_millis(200);
/// Runs that work are probed again at every sixth check.
const RUNS_EVERY: u8 = 6;
/// A path that corrupts runs is probed again after one check, then after two, four, and so on up to this many.
const MAX_BACKOFF: u8 = 32;

/// The path to a member as the kernel describes it. Any change starts a new check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbedPath {
    /// The underlay address that packets leave from.
    pub from: IpAddr,
    /// The member's underlay address.
    pub to: IpAddr,
    /// The encapsulation in use.
    pub encapsulation: Encapsulation,
    /// The largest inner packet that the route and both devices allow, in bytes.
    pub ceiling: u16,
    /// The encapsulation's overhead, in bytes.
    pub overhead: u16,
    /// Whether datagrams would be sent in runs.
    pub has_runs: bool,
}

/// A path's treatment of runs of datagrams.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RunDelivery {
    /// No probe has determined this yet.
    #[default]
    Untested,
    /// They arrive.
    Intact,
    /// They are lost or damaged, while single datagrams arrive.
    Spoiled,
}

/// The results of probing a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PathFindings {
    /// The largest outer packet that arrives, in bytes, where that is less than the kernel believes.
    pub path_mtu: Option<u16>,
    /// The path's treatment of runs.
    pub runs: RunDelivery,
}

/// One echo request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EchoProbe {
    /// Its sequence number.
    pub sequence: u16,
    /// The size to pad it to, in bytes of an inner packet.
    pub size: u16,
}

/// The probes of one round, in order. Each inner list is sent as one run.
pub type EchoRound = Vec<Vec<EchoProbe>>;

/// The purpose of a probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProbeRole {
    /// It tests something; the number is its index in the round.
    Test(u8),
    /// It should arrive even where the others cannot.
    Control,
}

/// A probe of the check in progress.
#[derive(Clone, Copy, Debug)]
struct OutstandingProbe {
    probe: EchoProbe,
    role: ProbeRole,
    round: u8,
    is_answered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ProberStage {
    #[default]
    Idle,
    Size,
    Runs,
}

/// The pace of probing.
#[derive(Clone, Copy, Debug)]
pub struct ProbePace {
    /// The pause between two checks.
    pub every: Duration,
    /// The usual round trip to the member.
    pub round_trip: Duration,
}

/// Probes one path, again and again.
#[derive(Debug, Default)]
pub struct PathProber {
    path: Option<ProbedPath>,
    findings: PathFindings,
    stage: ProberStage,
    sent: Vec<OutstandingProbe>,
    rounds: u8,
    next_sequence: u16,
    due: Option<Instant>,
    /// The number of checks left before runs are probed again.
    skip_runs: u8,
    backoff: u8,
}

impl PathProber {
    /// A prober that starts from a predecessor's findings.
    #[must_use]
    pub fn with_findings(findings: PathFindings) -> Self {
        Self { findings, ..Self::default() }
    }

    /// The results so far.
    #[must_use]
    pub fn findings(&self) -> PathFindings {
        self.findings
    }

    /// Whether a check is in progress.
    #[must_use]
    pub fn is_checking(&self) -> bool {
        self.stage != ProberStage::Idle
    }

    /// Records an answer. Late answers count as long as their check is still in progress.
    pub fn handle_answer(&mut self, sequence: u16) {
        if let Some(sent) = self.sent.iter_mut().find(|sent| sent.probe.sequence == sequence) {
            sent.is_answered = true;
        }
    }

    /// Draws conclusions from the answers so far, and returns the probes that are due. Call it several times a second while the
    /// member answers at all.
    pub fn handle_timeout(&mut self, path: &ProbedPath, pace: ProbePace, now: Instant) -> Option<EchoRound> {
        if self.path != Some(*path) {
            // The findings stay until the new check has its own: a wrong guess costs less than a black hole.
            (self.path, self.due, self.skip_runs, self.backoff) = (Some(*path), None, 0, 0);
            self.enter(ProberStage::Idle);
        }
        if self.due.is_some_and(|due| now < due) {
            return None;
        }
        match self.stage {
            ProberStage::Idle => self.enter(ProberStage::Size),
            ProberStage::Size => self.judge_size(path),
            ProberStage::Runs => self.judge_runs(),
        }
        let known = self.known_size(path);
        let planned = match self.stage {
            ProberStage::Idle => {
                self.due = Some(now + pace.every);
                return None;
            }
            ProberStage::Size => size::round(&self.sent, path.ceiling, known),
            ProberStage::Runs => runs::round(known.unwrap_or(path.ceiling)),
        };
        self.due = Some(now + ROUND.max(pace.round_trip * 2));
        Some(self.number(planned))
    }

    /// The largest inner packet that the last check found, if the path MTU is reduced.
    fn known_size(&self, path: &ProbedPath) -> Option<u16> {
        self.findings.path_mtu.map(|mtu| size::bounded(mtu.saturating_sub(path.overhead), path.ceiling))
    }

    fn enter(&mut self, stage: ProberStage) {
        (self.stage, self.rounds, self.sent) = (stage, 0, Vec::new());
    }

    fn judge_size(&mut self, path: &ProbedPath) {
        match size::verdict(&self.sent, path.ceiling, self.known_size(path)) {
            Some(size) => self.findings.path_mtu = (size < path.ceiling).then(|| size.saturating_add(path.overhead)),
            None if self.rounds < MAX_ROUNDS => return,
            None => {}
        }
        self.skip_runs = self.skip_runs.saturating_sub(1);
        self.enter(if path.has_runs && self.skip_runs == 0 { ProberStage::Runs } else { ProberStage::Idle });
    }

    fn judge_runs(&mut self) {
        match runs::verdict(&self.sent, self.findings.runs) {
            RunDelivery::Untested if self.rounds < MAX_ROUNDS => return,
            RunDelivery::Untested => self.skip_runs = self.backoff.max(RUNS_EVERY),
            RunDelivery::Intact => {
                (self.findings.runs, self.skip_runs, self.backoff) = (RunDelivery::Intact, RUNS_EVERY, 0)
            }
            RunDelivery::Spoiled => {
                self.backoff = (self.backoff * 2).clamp(1, MAX_BACKOFF);
                (self.findings.runs, self.skip_runs) = (RunDelivery::Spoiled, self.backoff);
            }
        }
        self.enter(ProberStage::Idle);
    }

    /// Gives the probes of a round their sequence numbers, and remembers them.
    fn number(&mut self, planned: Vec<Vec<(u16, ProbeRole)>>) -> EchoRound {
        let round = self.rounds;
        self.rounds += 1;
        let mut remember = |(size, role)| {
            let probe = EchoProbe { sequence: self.next_sequence, size };
            self.next_sequence = self.next_sequence.wrapping_add(1);
            self.sent.push(OutstandingProbe { probe, role, round, is_answered: false });
            probe
        };
        planned.into_iter().map(|run| run.into_iter().map(&mut remember).collect()).collect()
    }
}
