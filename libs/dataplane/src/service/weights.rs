//! Tables made from the backends' weights, for round robin and for random choice.

/// Longest round. Weights that would need a longer one are scaled down.
const MAX_ROUND: u64 = 8192;

/// The order of one round: each backend as often as its weight says, and never twice in a row where that can be helped.
pub(crate) fn round(weights: impl Iterator<Item = u16>) -> Vec<u16> {
    let mut weights: Vec<u64> = weights.map(u64::from).collect();
    let divisor = weights.iter().copied().filter(|weight| *weight > 0).reduce(gcd).unwrap_or(1);
    weights.iter_mut().for_each(|weight| *weight /= divisor);
    let sum: u64 = weights.iter().sum();
    if sum > MAX_ROUND {
        weights
            .iter_mut()
            .filter(|weight| **weight > 0)
            .for_each(|weight| *weight = (*weight * MAX_ROUND / sum).max(1));
    }
    let sum: i64 = weights.iter().sum::<u64>() as i64;
    let mut credit = vec![0i64; weights.len()];
    (0..sum)
        .map(|_| {
            let mut best = 0;
            for at in 0..weights.len() {
                credit[at] += weights[at] as i64;
                if credit[at] > credit[best] || weights[best] == 0 {
                    best = at;
                }
            }
            credit[best] -= sum;
            best as u16
        })
        .collect()
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

pub(crate) fn cumulative(weights: impl Iterator<Item = u16>) -> Vec<u32> {
    weights
        .scan(0u32, |sum, weight| {
            *sum += u32::from(weight);
            Some(*sum)
        })
        .collect()
}
