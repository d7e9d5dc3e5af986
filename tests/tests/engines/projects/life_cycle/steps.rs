//! The things that people do to a running project, and a seeded sequence of them.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

/// The services of each host.
pub(super) const HALVES: [&[&str]; 2] = [&["web", "client", "sentinel", "replica"], &["api", "worker", "db", "master"]];
/// The service with several replicas, and its host.
pub(super) const SCALED: &str = "worker";
pub(super) const SCALED_HOST: usize = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Restart,
    /// The process is killed, and the restart policy brings it back.
    Crash,
    Recreate,
    /// `compose down` and `up`.
    DownAndUp,
    Scale(u32),
    /// It is stopped, and a stranger comes and goes meanwhile.
    Stop,
    /// The same for longer than the cooldown.
    StopForLong,
    Reconnect,
    RestartDocker,
    Reinstall,
    Reboot,
    PowerCut,
}

#[derive(Debug, Clone)]
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) host: usize,
    /// One service, or all of the host's at once.
    pub(super) services: Vec<&'static str>,
}

/// Each action with its share of the steps.
const SHARES: [(Action, u32); 12] = [
    (Action::Restart, 24),
    (Action::Crash, 18),
    (Action::Recreate, 14),
    (Action::DownAndUp, 3),
    (Action::Scale(0), 8),
    (Action::Stop, 10),
    (Action::StopForLong, 1),
    (Action::Reconnect, 12),
    (Action::RestartDocker, 3),
    (Action::Reinstall, 2),
    (Action::Reboot, 2),
    (Action::PowerCut, 3),
];

/// Draws steps without end.
pub(super) fn sequence(seed: u64) -> impl Iterator<Item = Step> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let bag: Vec<Action> = SHARES.iter().flat_map(|(action, share)| (0..*share).map(|_| *action)).collect();
    std::iter::repeat_with(move || {
        let mut below = |count: usize| random.next_u32() as usize % count;
        let action = bag[below(bag.len())];
        let host = below(HALVES.len());
        let one = vec![HALVES[host][below(HALVES[host].len())]];
        match action {
            Action::Scale(_) => {
                Step { action: Action::Scale(1 + below(4) as u32), host: SCALED_HOST, services: vec![SCALED] }
            }
            Action::Reconnect => Step { action, host, services: one },
            Action::Restart | Action::Crash | Action::Recreate | Action::Stop if below(4) > 0 => {
                Step { action, host, services: one }
            }
            _ => Step::of_host(action, host),
        }
    })
}

impl Step {
    pub(super) fn of_host(action: Action, host: usize) -> Self {
        Self { action, host, services: HALVES[host].to_vec() }
    }
}
