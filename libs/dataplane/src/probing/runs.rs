//! The test of runs: datagrams of one size that are handed to the kernel together.

use super::{OutstandingProbe, PROOFS, ProbeRole, RunDelivery};

/// Datagrams in each of the two runs of a round, and in its control.
const LENGTH: u8 = 4;
/// How many rounds in a row must arrive intact before runs are used again on a path that corrupted them.
const CLEAN_ROUNDS: u8 = 3;

/// One round: a run of equal datagrams, one with a shorter last datagram, and as many single ones as the control. Kernels and cards
/// cut the two shapes by different code. The short one has half the size, because a tail of a few bytes crashes some cards.
pub(super) fn round(size: u16) -> Vec<Vec<(u16, ProbeRole)>> {
    let probe = |index| (if index == 2 * LENGTH - 1 { size / 2 } else { size }, ProbeRole::Test(index));
    let runs = [(0..LENGTH).map(probe).collect(), (LENGTH..2 * LENGTH).map(probe).collect()];
    runs.into_iter().chain((0..LENGTH).map(|_| vec![(size, ProbeRole::Control)])).collect()
}

/// Evaluates the answers; [`RunDelivery::Untested`] while they are inconclusive. `before` is the last check's result.
pub(super) fn verdict(sent: &[OutstandingProbe], before: RunDelivery) -> RunDelivery {
    let rounds: Vec<&[OutstandingProbe]> = sent.chunks(usize::from(3 * LENGTH)).collect();
    let is_whole = |probes: &[OutstandingProbe]| probes.iter().all(|sent| sent.is_answered);
    // How often each run, and the control, arrived whole. A lossy path or a full queue treats the three alike.
    let [equal, tailed, proofs] = [0, 1, 2]
        .map(|part| rounds.iter().filter(|round| round.chunks(LENGTH.into()).nth(part).is_some_and(is_whole)).count());
    let worse = equal.min(tailed);
    let has_arrived = |index| sent.iter().any(|sent| sent.role == ProbeRole::Test(index) && sent.is_answered);
    let is_intact = match before {
        RunDelivery::Spoiled => {
            rounds.windows(CLEAN_ROUNDS.into()).any(|rounds| rounds.iter().all(|round| is_whole(round)))
        }
        RunDelivery::Untested | RunDelivery::Intact => {
            rounds.first().is_some_and(|first| is_whole(first)) || worse >= PROOFS / 2 && 3 * worse >= 2 * proofs
        }
    };
    let is_always_lost = proofs >= PROOFS && !(0..2 * LENGTH).all(has_arrived);
    let is_mostly_lost = proofs >= 3 * PROOFS && 3 * worse < proofs;
    if is_intact {
        RunDelivery::Intact
    } else if is_always_lost || is_mostly_lost {
        RunDelivery::Spoiled
    } else {
        RunDelivery::Untested
    }
}
