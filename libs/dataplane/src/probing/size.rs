//! The search for the largest packet that a path carries.

use overlay_wire::Mtu;

use super::{OutstandingProbe, PROOFS, ProbeRole};

/// Each round divides the range that is still open into this many parts.
const PARTS: u32 = 7;
/// Rounds in which larger packets must pass before a narrow path counts as wider. One alone may have been fragmented, because
/// workers share a socket and take DF off it now and then.
const WIDENINGS: usize = 3;
/// The number of control answers needed to confirm the last check's result.
const CONFIRMATIONS: usize = 2;

/// A size within the bounds of a search.
pub(super) fn bounded(size: u16, ceiling: u16) -> u16 {
    size.max(Mtu::MIN.get()).min(ceiling)
}

/// The largest size that was answered. The smallest MTU is taken for granted, and a stray answer above `known` does not count.
fn largest_answered(sent: &[OutstandingProbe], ceiling: u16, known: Option<u16>) -> u16 {
    let limit = known.filter(|known| rounds_above(sent, *known) < WIDENINGS).unwrap_or(u16::MAX);
    let answered = sent.iter().filter(|sent| sent.is_answered).map(|sent| sent.probe.size);
    bounded(answered.filter(|size| *size <= limit).max().unwrap_or(0), ceiling)
}

/// The number of rounds in which a probe larger than `size` was answered.
fn rounds_above(sent: &[OutstandingProbe], size: u16) -> usize {
    let has_larger = |round: &&[OutstandingProbe]| round.iter().any(|sent| sent.is_answered && sent.probe.size > size);
    sent.chunk_by(|a, b| a.round == b.round).filter(has_larger).count()
}

/// The next round, every probe by itself. `known` is what the last check found.
pub(super) fn round(sent: &[OutstandingProbe], ceiling: u16, known: Option<u16>) -> Vec<Vec<(u16, ProbeRole)>> {
    let (good, bad) = match known {
        // On a healthy path this is all that is ever sent.
        None if sent.is_empty() => return vec![vec![(ceiling, ProbeRole::Test(0))]],
        Some(known) if sent.is_empty() => (known, 0),
        _ => {
            let good = largest_answered(sent, ceiling, known);
            (good, sent.iter().map(|sent| sent.probe.size).filter(|size| *size > good).min().unwrap_or(ceiling))
        }
    };
    let gap = u32::from(bad.saturating_sub(good));
    let between = (1..PARTS).rev().map(|part| good + (gap * part / PARTS) as u16);
    let mut sizes: Vec<u16> = [ceiling].into_iter().chain(between).chain([good.saturating_add(1)]).collect();
    sizes.retain(|size| *size > good && *size <= ceiling);
    sizes.dedup();
    let tests = sizes.into_iter().zip(0..).map(|(size, index)| (size, ProbeRole::Test(index)));
    // The control goes last: a queue that overflows drops it too.
    tests.chain([(good, ProbeRole::Control)]).map(|probe| vec![probe]).collect()
}

/// The largest size that passes, once that is certain.
pub(super) fn verdict(sent: &[OutstandingProbe], ceiling: u16, known: Option<u16>) -> Option<u16> {
    let good = largest_answered(sent, ceiling, known);
    let is_proof =
        |sent: &&OutstandingProbe| sent.role == ProbeRole::Control && sent.is_answered && sent.probe.size == good;
    let has_passed = good == ceiling && sent.iter().any(|sent| sent.is_answered && sent.probe.size == ceiling);
    let needed = if known == Some(good) && rounds_above(sent, good) == 0 { CONFIRMATIONS } else { PROOFS };
    (has_passed || sent.iter().filter(is_proof).count() >= needed).then_some(good)
}
