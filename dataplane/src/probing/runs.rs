//! The test of runs: datagrams of one size that are handed to the kernel together.

use super::{PROOFS, Role, Runs, Sent};

/// Datagrams in each of the two runs of a round.
const LENGTH: u8 = 4;
/// Rounds in a row that must arrive whole before runs that were spoiled are used again.
const CLEAN_ROUNDS: u8 = 3;

/// One round: a run of equal datagrams, one with a shorter last datagram, and a single one as the control. Kernels and cards cut
/// the two shapes by different code. The short one has half the size, because a tail of a few bytes crashes some cards.
pub(super) fn round(size: u16) -> Vec<Vec<(u16, Role)>> {
    let probe = |place| (if place == 2 * LENGTH - 1 { size / 2 } else { size }, Role::Test(place));
    vec![(0..LENGTH).map(probe).collect(), (LENGTH..2 * LENGTH).map(probe).collect(), vec![(size, Role::Control)]]
}

/// What the answers say; [`Runs::Untested`] while that is open. `before` is what the last check found.
pub(super) fn verdict(sent: &[Sent], before: Runs) -> Runs {
    let has_arrived = |place| sent.iter().any(|sent| sent.role == Role::Test(place) && sent.is_answered);
    let all_have_arrived = (0..2 * LENGTH).all(has_arrived);
    let proofs = sent.iter().filter(|sent| sent.role == Role::Control && sent.is_answered).count();
    let rounds = sent.last().map_or(0, |last| last.round + 1);
    let is_clean = |round| sent.iter().all(|sent| sent.round != round || sent.is_answered);
    let has_recovered = || (CLEAN_ROUNDS..=rounds).any(|end| (end - CLEAN_ROUNDS..end).all(is_clean));
    match before {
        Runs::Spoiled if has_recovered() => Runs::Intact,
        Runs::Untested | Runs::Intact if all_have_arrived => Runs::Intact,
        _ if proofs >= PROOFS && !all_have_arrived => Runs::Spoiled,
        _ => Runs::Untested,
    }
}
