//! The curves, and whether they are flat.

use overlay_lab::machine::Machine;
use overlay_lab::statistics::median;
use overlay_lab::table::Table;
use serde::Serialize;
use std::fmt;

use super::dimension::Dimension;
use super::stages::Stage;
use super::traffic::RATE;

/// The most that the largest size may cost, as a multiple of the smallest.
const MAX_RATIO: f64 = 1.3;

/// The cost of one packet to both daemons at one size.
#[derive(Debug, Serialize)]
pub(super) struct Point {
    size: u32,
    /// Nanoseconds of processor time, median of all turns.
    ns: f64,
    /// The part of the threads that carry packets.
    workers_ns: f64,
    /// Of the datagrams sent in the turns that count.
    lost_percent: f64,
    /// Turns that do not count, since too many datagrams were lost; others were taken in their place.
    taken_again: u32,
    /// From the start of the daemons until both are ready.
    ready_after_s: f64,
}

/// The turns of one size, in order.
#[derive(Debug, Default)]
pub(super) struct Turns {
    pub(super) ns: Vec<f64>,
    pub(super) workers_ns: Vec<f64>,
    pub(super) sent: u64,
    pub(super) arrived: u64,
    pub(super) taken_again: u32,
    pub(super) ready_after_s: f64,
}

/// The cost of a packet as one thing grows.
#[derive(Debug, Serialize)]
pub(super) struct Curve {
    what: &'static str,
    points: Vec<Point>,
    /// Largest against smallest, each turn against its neighbour; the median.
    ratio: f64,
    at_most: f64,
    held: bool,
}

impl Curve {
    pub(super) fn new(dimension: Dimension, turns: &[(u32, Turns)]) -> Curve {
        let points = turns.iter().map(|(size, turns)| Point {
            size: *size,
            ns: median(&turns.ns),
            workers_ns: median(&turns.workers_ns),
            lost_percent: (1.0 - turns.arrived as f64 / turns.sent as f64) * 100.0,
            taken_again: turns.taken_again,
            ready_after_s: turns.ready_after_s,
        });
        let ratios: Vec<f64> = match turns {
            [(_, smallest), .., (_, largest)] => largest.ns.iter().zip(&smallest.ns).map(|(a, b)| a / b).collect(),
            _ => Vec::new(),
        };
        let ratio = median(&ratios);
        Curve { what: dimension.name(), points: points.collect(), ratio, at_most: MAX_RATIO, held: ratio <= MAX_RATIO }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    machine: Machine,
    datagrams_per_s: u32,
    turns: u32,
    curves: Vec<Curve>,
    stages: Vec<Stage>,
    held: bool,
}

impl Report {
    pub(super) fn new(turns: u32, curves: Vec<Curve>, stages: Vec<Stage>) -> Report {
        let held = curves.iter().all(|curve| curve.held);
        Report { machine: Machine::here(), datagrams_per_s: RATE, turns, curves, stages, held }
    }

    pub(super) fn holds(&self) -> bool {
        self.held
    }
}

impl fmt::Display for Curve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table =
            Table::new(&[self.what, "ns/packet", "workers alone", "lost %", "turns again", "ready after s"]);
        for point in &self.points {
            table.row([
                point.size.to_string(),
                format!("{:.0}", point.ns),
                format!("{:.0}", point.workers_ns),
                format!("{:.2}", point.lost_percent),
                point.taken_again.to_string(),
                format!("{:.1}", point.ready_after_s),
            ]);
        }
        let word = if self.held { "held" } else { "MISSED" };
        writeln!(f, "{table}{:.2} times the smallest, at most {}: {word}", self.ratio, self.at_most)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.curves.iter().try_for_each(|curve| writeln!(f, "{curve}"))?;
        let mut table = Table::new(&["stage", "ns at each size"]);
        for Stage { stage, ns } in &self.stages {
            let points: Vec<String> = ns.iter().map(|(size, ns)| format!("{size}: {ns:.0}")).collect();
            table.row([(*stage).to_owned(), points.join("   ")]);
        }
        write!(f, "{table}")
    }
}

/// The parts of a full run that the record lacks.
#[cfg(test)]
pub(crate) fn gaps(record: &serde_json::Value) -> Vec<String> {
    let list = |value: &serde_json::Value| value.as_array().cloned().unwrap_or_default();
    let (curves, stages) = (list(&record["curves"]), list(&record["stages"]));
    let mut gaps = Vec::new();
    for dimension in Dimension::ALL {
        let curve = curves.iter().find(|curve| curve["what"] == dimension.name());
        let points = curve.map(|curve| list(&curve["points"])).unwrap_or_default();
        for size in dimension.sizes().iter().filter(|size| !points.iter().any(|point| point["size"] == **size)) {
            gaps.push(format!("{size} {}", dimension.name()));
        }
    }
    let missing = crate::scaling::stages::titles().filter(|title| !stages.iter().any(|stage| stage["stage"] == *title));
    gaps.extend(missing.map(str::to_owned));
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(ns: &[f64]) -> Turns {
        Turns { ns: ns.to_vec(), workers_ns: ns.to_vec(), sent: 10, arrived: 10, ready_after_s: 1.0, taken_again: 0 }
    }

    fn curve(dimension: Dimension, largest: f64) -> Curve {
        let of = |size: &u32| (*size, turns(&[100.0, 200.0, if *size > 1000 { largest } else { 100.0 }]));
        Curve::new(dimension, &dimension.sizes().iter().map(of).collect::<Vec<_>>())
    }

    #[test]
    fn ratio_is_the_median_of_neighbouring_turns() {
        let (slow, fast) = (turns(&[200.0, 390.0, 210.0]), turns(&[100.0, 300.0, 200.0]));
        let curve = Curve::new(Dimension::Rules, &[(10, fast), (10_000, slow)]);
        assert_eq!(curve.ratio, 1.3);
        assert!(curve.held);
    }

    #[test]
    fn full_run_has_no_gaps_and_a_part_is_named() {
        let stages = || crate::scaling::stages::titles().map(|stage| Stage { stage, ns: vec![(1, 1.0)] }).collect();
        let all = Dimension::ALL.map(|dimension| curve(dimension, 100.0));
        let full = serde_json::to_value(Report::new(3, all.into(), stages())).expect("plain data");
        assert_eq!(gaps(&full), Vec::<String>::new());
        let part = Report::new(3, vec![curve(Dimension::Peers, 100.0)], Vec::new());
        assert!(gaps(&serde_json::to_value(part).expect("plain data")).contains(&"1000000 flows".to_owned()));
        assert!(!gaps(&serde_json::Value::Null).is_empty());
    }
}
