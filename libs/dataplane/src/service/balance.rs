//! Backend selection for new flows.

use std::sync::atomic::Ordering;

use overlay_wire::service::BalancingAlgorithm;

use super::table::{Backend, Frontend};

/// When two backends are compared by latency, the slower one still gets one connect in this many. Otherwise we would
/// never notice that it has recovered.
const SLOWER_ONE_IN: u64 = 50;

/// The inputs to the choice of a backend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PickInputs {
    /// A hash of the flow, or of the client alone under session affinity; the same on every host.
    pub(crate) flow_hash: u64,
    /// A hash of the client's address.
    pub(crate) client_hash: u64,
    pub(crate) random: u64,
    /// Now, in milliseconds of the flow table's clock.
    pub(crate) now_ms: u64,
    /// The flow only finds out whether the client may use the mesh's proxy. Any backend will do, so no table is built for it.
    pub(crate) is_admission_probe: bool,
}

impl Frontend {
    /// Chooses a backend for a new flow among those that `may_have` accepts; an ejected one only if no other is left.
    pub(crate) fn pick(&self, inputs: &PickInputs, may_have: impl Fn(&Backend) -> bool) -> Option<&Backend> {
        let fits = |backend: &Backend| backend.share() > 0 && may_have(backend);
        if !self.slow_start.is_zero()
            && let Some(found) = self.choose(inputs, &|backend| {
                fits(backend) && !backend.state.is_ejected_for_all(inputs.now_ms) && self.is_warm(backend, inputs)
            })
        {
            return Some(found);
        }
        let open = |backend: &Backend| fits(backend) && !backend.state.is_ejected_for_all(inputs.now_ms);
        self.choose(inputs, &open).or_else(|| self.choose(inputs, &fits))
    }

    /// Whether a new backend takes this flow. The chance is the fraction of its slow start that has passed, at least a
    /// tenth.
    fn is_warm(&self, backend: &Backend, inputs: &PickInputs) -> bool {
        let age = inputs.now_ms.saturating_sub(backend.state.since_ms.load(Ordering::Relaxed));
        let whole = u64::try_from(self.slow_start.as_millis()).unwrap_or(u64::MAX).max(1);
        age >= whole || inputs.random % whole < age.max(whole / 10)
    }

    fn choose(&self, inputs: &PickInputs, fits: &dyn Fn(&Backend) -> bool) -> Option<&Backend> {
        let first = match self.algorithm {
            BalancingAlgorithm::RoundRobin => {
                for _ in 0..self.round.len() {
                    let position = self.state.round_position.fetch_add(1, Ordering::Relaxed);
                    let at = self.round[(position % self.round.len() as u64) as usize];
                    let backend = &self.backends()[usize::from(at)];
                    if fits(backend) {
                        return Some(backend);
                    }
                }
                return None;
            }
            BalancingAlgorithm::Random => self.weighted(inputs.random),
            BalancingAlgorithm::LeastConnections | BalancingAlgorithm::Ewma => {
                // Draw two different backends, or a slow one would get every flow for which it is drawn twice.
                let a = self.weighted(inputs.random)?;
                let b = self.weighted(inputs.random.rotate_left(32))?;
                let b = if std::ptr::eq(a, b) { self.after(a, fits).unwrap_or(a) } else { b };
                let burden = |backend: &Backend| {
                    if self.algorithm == BalancingAlgorithm::Ewma { backend.delay() } else { backend.load() }
                };
                let is_measured =
                    self.algorithm == BalancingAlgorithm::Ewma && inputs.random.is_multiple_of(SLOWER_ONE_IN);
                match (fits(a), fits(b)) {
                    (true, true) => return Some(if (burden(a) <= burden(b)) != is_measured { a } else { b }),
                    (true, false) => Some(a),
                    _ => Some(b),
                }
            }
            BalancingAlgorithm::Maglev | BalancingAlgorithm::SourceHash if inputs.is_admission_probe => {
                self.weighted(inputs.random)
            }
            BalancingAlgorithm::Maglev => self.maglev().map(|table| &self.backends()[table.pick(inputs.flow_hash)]),
            BalancingAlgorithm::SourceHash => {
                self.maglev().map(|table| &self.backends()[table.pick(inputs.client_hash)])
            }
        }?;
        if fits(first) {
            return Some(first);
        }
        // Take the next eligible backend from a position given by the hash, so that the flows of an excluded one are
        // spread out.
        let count = self.backends().len();
        let start = (inputs.flow_hash.rotate_left(17) % count as u64) as usize;
        (0..count).map(|step| &self.backends()[(start + step) % count]).find(|backend| fits(backend))
    }

    /// The next eligible backend.
    fn after(&self, backend: &Backend, fits: &dyn Fn(&Backend) -> bool) -> Option<&Backend> {
        let at = self.backends().iter().position(|other| std::ptr::eq(other, backend))?;
        self.backends()[at + 1..].iter().chain(&self.backends()[..at]).find(|other| fits(other))
    }

    /// Picks a backend at random, by weight.
    fn weighted(&self, random: u64) -> Option<&Backend> {
        let sum = u64::from(*self.cumulative.last().filter(|sum| **sum > 0)?);
        // The upper half times the sum, which is uniform to one part in four billion.
        let point = (((random >> 32) * sum) >> 32) as u32;
        let at = self.cumulative.partition_point(|sum| *sum <= point);
        self.backends().get(at)
    }
}

impl Backend {
    /// Flows relative to the backend's weight. The value is only good for comparison.
    fn load(&self) -> u64 {
        (u64::from(self.state.active.load(Ordering::Relaxed)) + 1) * 65_536 / u64::from(self.share().max(1))
    }

    /// The backend's connect latency, scaled up by its unanswered connects, relative to its weight.
    fn delay(&self) -> u64 {
        let (state, share) = (&self.state, u64::from(self.share().max(1)));
        let pending = u64::from(state.pending.load(Ordering::Relaxed)) + 1;
        (u64::from(state.latency_us.load(Ordering::Relaxed)) + 1) * pending * 4096 / share
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::service::table::{BackendState, FrontendOptions, FrontendState};
    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::{Rng, SeedableRng};

    fn frontend(algorithm: BalancingAlgorithm, weights: &[u16]) -> Frontend {
        let backends = weights.iter().enumerate().map(|(at, weight)| Backend {
            id: format!("web-{at}").into(),
            address: format!("10.42.2.{}:8080", at + 1).parse().expect("an address"),
            weight: *weight,
            draining: false,
            drained_at: 0,
            bridged: None,
            host: None,
            state: Arc::new(BackendState::default()),
        });
        let options = FrontendOptions { algorithm, ..FrontendOptions::default() };
        let vip = "10.96.0.1:80".parse().expect("an address");
        Frontend::new("web".into(), vip, 6, &options, backends.collect(), Arc::new(FrontendState::default()))
    }

    fn picks(frontend: &Frontend, count: usize, seed: u64) -> Vec<usize> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        (0..count)
            .map(|_| {
                let [flow_hash, client_hash, random] = std::array::from_fn(|_| rng.next_u64());
                let inputs = PickInputs { flow_hash, client_hash, random, now_ms: 0, is_admission_probe: false };
                let picked = frontend.pick(&inputs, |_| true).expect("a backend");
                frontend.backends().iter().position(|backend| backend.id == picked.id).expect("one of them")
            })
            .collect()
    }

    fn shares(picks: &[usize], backends: usize) -> Vec<usize> {
        let mut shares = vec![0; backends];
        picks.iter().for_each(|at| shares[*at] += 1);
        shares
    }

    #[test]
    fn round_robin_differs_by_at_most_one_and_weights_are_exact_in_every_window() {
        let even = shares(&picks(&frontend(BalancingAlgorithm::RoundRobin, &[1; 7]), 10_000, 1), 7);
        assert!(even.iter().max().unwrap() - even.iter().min().unwrap() <= 1, "{even:?}");
        let weighted = picks(&frontend(BalancingAlgorithm::RoundRobin, &[5, 1, 1]), 700, 1);
        for window in weighted.windows(7) {
            assert_eq!(shares(window, 3), [5, 1, 1]);
        }
        // Smooth: the heavy one does not get its five picks in a row.
        assert!(!weighted.windows(5).any(|window| window.iter().all(|at| *at == 0)));
    }

    #[test]
    fn random_passes_chi_squared_even_and_weighted() {
        for (weights, limit) in [(&[1u16, 1, 1, 1][..], 16.27), (&[3, 2, 1][..], 13.82)] {
            let sum: u16 = weights.iter().sum();
            for seed in 1..4 {
                let shares =
                    shares(&picks(&frontend(BalancingAlgorithm::Random, weights), 10_000, seed), weights.len());
                let chi: f64 = shares
                    .iter()
                    .zip(weights)
                    .map(|(share, weight)| {
                        let expected = 10_000.0 * f64::from(*weight) / f64::from(sum);
                        (*share as f64 - expected).powi(2) / expected
                    })
                    .sum();
                assert!(chi < limit, "{weights:?} seed {seed}: {shares:?}, {chi}");
            }
        }
    }

    #[test]
    fn least_connections_leaves_a_slow_backend_alone() {
        let frontend = frontend(BalancingAlgorithm::LeastConnections, &[1; 4]);
        // Flows end at once, but those of the first stay ten times as long.
        let mut ends: Vec<(u32, usize)> = Vec::new();
        let mut rng = ChaCha8Rng::seed_from_u64(9);
        let mut active = [0u32; 4];
        for step in 0..10_000u32 {
            ends.retain(|(end, at)| {
                let ended = *end <= step;
                if ended {
                    frontend.backends()[*at].state.active.fetch_sub(1, Ordering::Relaxed);
                }
                !ended
            });
            let inputs = PickInputs {
                flow_hash: 0,
                client_hash: 0,
                random: rng.next_u64(),
                now_ms: 0,
                is_admission_probe: false,
            };
            let picked = frontend.pick(&inputs, |_| true).expect("a backend");
            let at = frontend.backends().iter().position(|backend| backend.id == picked.id).expect("one of them");
            picked.state.active.fetch_add(1, Ordering::Relaxed);
            ends.push((step + if at == 0 { 1000 } else { 100 }, at));
            if step > 5000 {
                (0..4).for_each(|at| active[at] += frontend.backends()[at].state.active.load(Ordering::Relaxed));
            }
        }
        let mean = active.iter().sum::<u32>() / 4;
        assert!(active[0] <= mean * 3 / 2, "{active:?}");
    }

    #[test]
    fn slower_backend_is_measured_again_now_and_then() {
        let frontend = frontend(BalancingAlgorithm::Ewma, &[1; 2]);
        frontend.backends()[0].state.note_latency(80_000, 0);
        frontend.backends()[1].state.note_latency(1000, 0);
        let shares = shares(&picks(&frontend, 10_000, 1), 2);
        assert!((100..300).contains(&shares[0]), "{shares:?}");
    }

    #[test]
    fn those_that_may_not_are_passed_over_and_the_last_one_is_kept() {
        for (algorithm, name) in BalancingAlgorithm::NAMES {
            assert_eq!(name.parse(), Ok(algorithm));
            assert_eq!(algorithm.to_string(), name);
            let frontend = frontend(algorithm, &[1, 1, 1, 0]);
            let inputs = |hash| PickInputs {
                flow_hash: hash,
                client_hash: hash,
                random: hash,
                now_ms: 100,
                is_admission_probe: false,
            };
            let eject = |at: usize| frontend.backends()[at].state.ejected_until.store(101, Ordering::Relaxed);
            let picked = |hash: u64| frontend.pick(&inputs(hash), |_| true).map(|it| it.id.to_string());
            let hashes = || (0..1000u64).map(|at| at.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            eject(0);
            assert!(hashes().all(|hash| picked(hash).is_some_and(|id| id != "web-0" && id != "web-3")), "{name}");
            // Spread over the rest, not all to one neighbour.
            assert!(["web-1", "web-2"].iter().all(|id| hashes().any(|hash| picked(hash).as_deref() == Some(*id))));
            eject(1);
            eject(2);
            assert!(hashes().all(|hash| picked(hash).is_some_and(|id| id != "web-3")), "{name}");
            assert!(hashes().all(|hash| frontend.pick(&inputs(hash), |it| &*it.id == "web-3").is_none()), "{name}");
        }
        assert!("fastest".parse::<BalancingAlgorithm>().unwrap_err().to_string().contains("least_conn"));
    }
}
