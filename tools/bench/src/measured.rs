//! The measurements of one contender over one underlay.

use serde::Serialize;
use std::collections::BTreeMap;

use super::contenders::Contender;
use super::rate::ANSWER_TIMEOUT;
use super::spread::Spread;
use super::stream::{Load, StreamResult};
use super::underlay::Underlay;

/// The name of one stream between the hosts themselves, beside those of loads between containers.
pub(super) const HOSTS: &str = "hosts, 1 stream";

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
    /// The release of another program.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<&'static str>,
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
            version: contender.version(),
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
            if let Some(cost) = result.cpu_s_per_gb {
                self.cpu_s_per_gb.push(cost);
            }
            self.machine_cpu_s_per_gb.push(result.machine_cpu_s_per_gb);
        }
    }

    pub(super) fn rate(&self, load: Load) -> f64 {
        self.mbit_per_s.get(load.name()).map_or(f64::NAN, Spread::median)
    }
}
