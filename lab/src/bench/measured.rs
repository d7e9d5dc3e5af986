//! The measurements of one contender over one underlay.

use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

use super::contenders::Contender;
use super::rate::ANSWER_TIMEOUT;
use super::stream::{Load, StreamResult};
use super::underlay::Underlay;

/// The name of one stream between the hosts themselves, beside those of loads between containers.
pub(super) const HOSTS: &str = "hosts, 1 stream";

/// The values of repeated runs.
#[derive(Debug, Clone, Default)]
pub(super) struct Spread(Vec<f64>);

impl Spread {
    pub(super) fn push(&mut self, value: f64) {
        self.0.push(value);
    }

    /// NaN if nothing was measured.
    pub(super) fn median(&self) -> f64 {
        median(&self.0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn ends(&self) -> (f64, f64) {
        (self.0.iter().copied().fold(f64::MAX, f64::min), self.0.iter().copied().fold(0.0, f64::max))
    }

    /// The median, minimum and maximum, in multiples of `unit` with the given number of decimals.
    pub(super) fn cell(&self, unit: f64, digits: usize) -> String {
        if self.is_empty() {
            return "-".to_owned();
        }
        let (min, max) = self.ends();
        let [median, min, max] = [self.median(), min, max].map(|value| format!("{:.digits$}", value / unit));
        format!("{median} ({min}-{max})")
    }
}

impl FromIterator<f64> for Spread {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Self {
        Self(values.into_iter().collect())
    }
}

impl Serialize for Spread {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (min, max) = self.ends();
        BTreeMap::from([("median", self.median()), ("min", min), ("max", max)]).serialize(serializer)
    }
}

/// The median and the 99th percentile of each turn, in microseconds.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Latency {
    pub(super) p50: Spread,
    pub(super) p99: Spread,
    /// Answers that timed out.
    missing: usize,
}

impl Latency {
    fn is_empty(&self) -> bool {
        self.p50.is_empty()
    }

    /// The answers of one turn.
    pub(super) fn push(&mut self, mut times: Vec<f64>) {
        times.sort_by(f64::total_cmp);
        let at = |part: f64| times.get((times.len() as f64 * part) as usize).copied().unwrap_or(f64::NAN);
        self.p50.push(at(0.5));
        self.p99.push(at(0.99));
        self.missing += times.iter().filter(|time| **time >= ANSWER_TIMEOUT.as_secs_f64() * 1e6).count();
    }
}

/// Everything about one contender over one underlay.
#[derive(Debug, Serialize)]
pub(super) struct Measured {
    pub(super) name: &'static str,
    pub(super) underlay: Underlay,
    pub(super) mbit_per_s: BTreeMap<&'static str, Spread>,
    /// The rate at which datagrams of 64 bytes arrive with at most 1% loss.
    #[serde(skip_serializing_if = "Spread::is_empty")]
    pub(super) packets_per_s: Spread,
    #[serde(skip_serializing_if = "Latency::is_empty")]
    pub(super) idle_us: Latency,
    #[serde(skip_serializing_if = "Latency::is_empty")]
    pub(super) loaded_us: Latency,
    /// Processor time of the programs on both hosts, for one stream; none where the kernel carries it.
    #[serde(skip_serializing_if = "Spread::is_empty")]
    pub(super) cpu_s_per_gb: Spread,
    /// Processor time of the whole machine, with the kernel and the load generator, for one stream.
    pub(super) machine_cpu_s_per_gb: Spread,
    /// Memory of the larger program before the first load of all; none where the kernel carries the packets.
    pub(super) idle_mib: Option<f64>,
    /// Peak memory under any load over this underlay.
    pub(super) peak_mib: Option<f64>,
    #[serde(skip)]
    pub(super) is_peer: bool,
}

impl Measured {
    pub(super) fn new(contender: Contender, underlay: Underlay) -> Self {
        Self {
            name: contender.name(),
            underlay,
            mbit_per_s: BTreeMap::new(),
            packets_per_s: Spread::default(),
            idle_us: Latency::default(),
            loaded_us: Latency::default(),
            cpu_s_per_gb: Spread::default(),
            machine_cpu_s_per_gb: Spread::default(),
            idle_mib: None,
            peak_mib: None,
            is_peer: contender.is_peer(),
        }
    }

    pub(super) fn add(&mut self, load: Load, result: &StreamResult) {
        self.mbit_per_s.entry(load.name()).or_default().push(result.mbit_per_s);
        if load == Load::One {
            self.cpu_s_per_gb.0.extend(result.cpu_s_per_gb);
            self.machine_cpu_s_per_gb.push(result.machine_cpu_s_per_gb);
        }
    }

    pub(super) fn rate(&self, load: Load) -> f64 {
        self.mbit_per_s.get(load.name()).map_or(f64::NAN, Spread::median)
    }
}

pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        length if length % 2 == 1 => sorted[middle],
        _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_is_the_middle_or_between_the_two() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
    }
}
