//! The result of `--ciphers`, and its targets.

use overlay_lab::table::Table;
use overlay_netns_harness::figure::Bound::{self, AtLeast, AtMost};
use overlay_netns_harness::figure::Figure;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

use super::requests::Requests;
use super::samples::{Quantity, Samples};
use super::{AES, CONTENDERS, WIREGUARD};
use crate::absent::Absent;
use crate::contenders::Contender::{self, Baseline, KernelWireguard, Nebula, Tailscale, Vxlan, WireguardGo};
use crate::origin::Origin;
use crate::report::{NEBULA_LEAD, WIREGUARD_GO_LEAD, cells, figure, serialize_figures};
use crate::spread::Spread;

#[derive(Debug, Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    origin: Origin,
    turns: u32,
    seconds: u32,
    measured: BTreeMap<&'static str, Row>,
    absent: Absent,
    #[serde(serialize_with = "serialize_figures")]
    figures: Vec<Figure>,
}

#[derive(Debug, Serialize)]
struct Row {
    version: Option<&'static str>,
    mbit_per_s: Spread,
    four_streams_mbit_per_s: Spread,
    sequential_requests_per_s: Spread,
    concurrent_requests_per_s: Spread,
    new_connections_per_s: Spread,
    cpu_s_per_gb: Spread,
    round_trip_us: Spread,
    /// NaN, and so `null` in JSON, for a tunnel in the kernel.
    idle_percent_of_one_core: f64,
    /// Likewise.
    peak_mib: f64,
}

impl Report {
    pub(super) fn new(origin: Origin, turns: u32, seconds: u32, samples: &Samples, absent: Absent) -> Self {
        let mut measured = BTreeMap::new();
        for contender in CONTENDERS {
            let row = Row::new(contender, samples);
            if !row.mbit_per_s.is_empty() {
                measured.insert(contender.name(), row);
            }
        }

        Self { origin, turns, seconds, measured, absent, figures: judge(samples) }
    }

    /// Whether every target is met and nothing required is missing.
    pub(super) fn holds(&self) -> bool {
        self.absent.is_allowed() && self.figures.iter().all(Figure::holds)
    }
}

impl Row {
    fn new(contender: Contender, samples: &Samples) -> Self {
        let spread = |quantity| samples.spread(contender, quantity);
        Self {
            version: contender.version(),
            mbit_per_s: spread(Quantity::OneStream),
            four_streams_mbit_per_s: spread(Quantity::FourStreams),
            sequential_requests_per_s: spread(Quantity::Requests(Requests::Sequential)),
            concurrent_requests_per_s: spread(Quantity::Requests(Requests::Concurrent)),
            new_connections_per_s: spread(Quantity::Requests(Requests::NewConnections)),
            cpu_s_per_gb: spread(Quantity::StreamCost),
            round_trip_us: spread(Quantity::RoundTrip),
            idle_percent_of_one_core: spread(Quantity::IdleCost).median(),
            peak_mib: spread(Quantity::PeakMemory).median(),
        }
    }
}

/// Compares the samples with their targets. A target that could not be measured counts as missed.
fn judge(samples: &Samples) -> Vec<Figure> {
    let ratio = |one: Contender, other: Contender, quantity: Quantity, target| {
        let name = format!("{} / {}, {}", one.name(), other.name(), quantity.name());
        figure(&name, samples.ratio(one, other, quantity), target)
    };

    let mut figures = vec![
        ratio(WIREGUARD, Baseline, Quantity::OneStream, AtLeast(1.0)),
        ratio(WIREGUARD, Baseline, Quantity::FourStreams, AtLeast(1.0)),
        ratio(WIREGUARD, Baseline, Quantity::Requests(Requests::Sequential), AtLeast(1.0)),
        ratio(WIREGUARD, Baseline, Quantity::Requests(Requests::Concurrent), AtLeast(1.0)),
        ratio(WIREGUARD, Baseline, Quantity::Requests(Requests::NewConnections), AtLeast(1.0)),
        ratio(WIREGUARD, Baseline, Quantity::IdleCost, AtMost(1.0)),
    ];
    figures.extend(Quantity::RATES.map(|rate| ratio(WIREGUARD, Nebula, rate, AtLeast(NEBULA_LEAD))));
    figures.extend(Quantity::RATES.map(|rate| ratio(WIREGUARD, Tailscale, rate, Bound::None)));
    if !samples.spread(KernelWireguard, Quantity::OneStream).is_empty() {
        figures.extend(Quantity::RATES.map(|rate| ratio(WIREGUARD, KernelWireguard, rate, Bound::None)));
    }
    figures.extend(Quantity::RATES.map(|rate| ratio(AES, Nebula, rate, Bound::None)));
    figures.extend(Quantity::RATES.map(|rate| ratio(WIREGUARD, Vxlan, rate, Bound::None)));
    figures.extend([
        ratio(WIREGUARD, WireguardGo, Quantity::OneStream, AtLeast(WIREGUARD_GO_LEAD)),
        ratio(AES, WireguardGo, Quantity::OneStream, AtLeast(3.0)),
        ratio(AES, Vxlan, Quantity::OneStream, AtLeast(0.42)),
        ratio(AES, WIREGUARD, Quantity::StreamCost, AtMost(0.6)),
        ratio(WIREGUARD, Vxlan, Quantity::RoundTrip, AtMost(2.0)),
        ratio(AES, Vxlan, Quantity::RoundTrip, AtMost(2.0)),
    ]);

    for ours in [WIREGUARD, AES] {
        let name = format!("{}, {}", ours.name(), Quantity::BusierWorker.name());
        figures.push(figure(&name, samples.spread(ours, Quantity::BusierWorker).median(), AtMost(0.7)));
    }

    let peak_mib = |ours| samples.spread(ours, Quantity::PeakMemory).median();
    figures.push(figure(Quantity::PeakMemory.name(), peak_mib(WIREGUARD).max(peak_mib(AES)), AtMost(32.0)));
    figures
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rates = Table::new(&[&[""][..], &Quantity::RATES.map(Quantity::name)].concat());
        for (name, row) in &self.measured {
            rates.row([
                (*name).to_owned(),
                row.mbit_per_s.cell(1.0, 0),
                row.four_streams_mbit_per_s.cell(1.0, 0),
                row.sequential_requests_per_s.cell(1.0, 0),
                row.concurrent_requests_per_s.cell(1.0, 0),
                row.new_connections_per_s.cell(1.0, 0),
            ]);
        }
        writeln!(f, "Mbit/s and requests per second, medians (min-max):\n{rates}")?;

        let mut figures = Table::new(&["figure", "value", "target", "result"]);
        for figure in &self.figures {
            figures.row(cells(figure));
        }
        writeln!(f, "{figures}{}", self.absent)?;

        for (name, row) in &self.measured {
            if let Some(version) = row.version {
                writeln!(f, "{name} {version}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on a figure, given only these values of one quantity.
    fn verdict(name: &str, quantity: Quantity, values: &[(Contender, f64)]) -> Option<bool> {
        let mut samples = Samples::default();
        for (contender, value) in values {
            samples.insert(*contender, quantity, *value);
        }
        judge(&samples).iter().find(|figure| figure.what == name).expect(name).verdict()
    }

    #[test]
    fn rate_below_its_lead_over_the_baseline_is_missed() {
        for (rate, needed) in Quantity::RATES.into_iter().zip([100.0, 100.0, 100.0, 100.0, 100.0]) {
            let name = format!("wireguard / overlayd 0.6.0, {}", rate.name());
            let held = |ours| verdict(&name, rate, &[(WIREGUARD, ours), (Baseline, 100.0)]);

            assert_eq!(held(needed + 1.0), Some(true), "{name}");
            assert_eq!(held(needed - 1.0), Some(false), "{name}");
        }
    }

    #[test]
    fn higher_idle_cost_is_missed() {
        let name = "wireguard / overlayd 0.6.0, idle processor time";
        let held = |ours| verdict(name, Quantity::IdleCost, &[(WIREGUARD, ours), (Baseline, 0.5)]);

        assert_eq!([0.4, 0.6].map(held), [Some(true), Some(false)]);
    }

    #[test]
    fn absent_rival_is_not_beaten() {
        let name = "wireguard / nebula, 1 stream";

        assert_eq!(verdict(name, Quantity::OneStream, &[(WIREGUARD, 2.0), (Nebula, 1.0)]), Some(true));
        assert_eq!(verdict(name, Quantity::OneStream, &[(WIREGUARD, 2.0)]), Some(false));
    }

    #[test]
    fn memory_of_either_cipher_counts_and_that_of_rivals_does_not() {
        let name = Quantity::PeakMemory.name();
        let held = |large| verdict(name, Quantity::PeakMemory, &[(WIREGUARD, 30.0), (large, 40.0)]);

        assert_eq!([AES, Nebula].map(held), [Some(false), Some(true)]);
    }

    #[test]
    fn figures_and_fields_on_record_are_still_reported() {
        let mut samples = Samples::default();
        samples.insert(AES, Quantity::OneStream, 1.0);
        let report = Report::new(Origin::without_program(), 1, 1, &samples, Absent::default());
        let json = serde_json::to_value(&report).unwrap();
        let record = crate::tests::recorded("ciphers");
        let without_release = |what: &str| match what.split_once("overlayd ") {
            Some((before, after)) => format!("{before}{}", after.trim_start_matches(|it: char| it != ',')),
            None => what.to_owned(),
        };

        for recorded in record["figures"].as_array().unwrap() {
            // The record may compare with an earlier baseline.
            let what = without_release(recorded["what"].as_str().unwrap());
            assert!(report.figures.iter().any(|figure| what == without_release(&figure.what)), "{recorded}");
        }
        for object in ["", "/measured/aes"] {
            for field in record.pointer(object).unwrap().as_object().unwrap().keys() {
                assert!(json.pointer(&format!("{object}/{field}")).is_some(), "{field}");
            }
        }
    }
}
