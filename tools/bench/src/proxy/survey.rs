//! Small responses through every proxy, and through ours with thousands of sites.

use anyhow::Result;
use overlay_lab::table::Table;
use overlay_netns_harness::Binaries;
use overlay_netns_harness::figure::{Bound, Figure};
use serde::Serialize;
use std::fmt;

use super::backend::SMALL_PATH;
use super::h2load::{Load, Protocol};
use super::rivals;
use super::testbed::{Contender, MANY_SITES, OURS, Testbed};
use crate::Options;
use crate::idle::resident_mib;
use crate::origin::Origin;
use crate::spread::Spread;

/// Ours again, with [`MANY_SITES`] sites.
const CROWDED: &str = "overlay-proxy, 5,000 sites";
/// All keep 32 requests in flight.
const CASES: [Case; 3] = [
    Case { name: "HTTP/1.1", protocol: Protocol::Plain, connections: 32 },
    Case { name: "TLS", protocol: Protocol::Http1, connections: 32 },
    Case { name: "HTTP/2", protocol: Protocol::Http2 { streams: 8 }, connections: 4 },
];
/// The headers of a browser's request.
const HEADERS: &[&str] = &[
    "user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "accept: application/json",
    "accept-language: en-US,en;q=0.5",
    "accept-encoding: gzip",
    "cookie: session=5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a",
];
/// The processor time of a proxy in one measurement, in microseconds.
const TURN_US: f64 = 400_000.0;

struct Case {
    name: &'static str,
    protocol: Protocol,
    connections: u32,
}

struct Measured {
    proxy: Contender,
    /// The turns of each case.
    us_per_request: [Spread; 3],
}

#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    /// The medians for HTTP/1.1, TLS and HTTP/2.
    us_per_request: [f64; 3],
    idle_mib: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    origin: Origin,
    turns: u32,
    rows: Vec<Row>,
    figures: Vec<Figure>,
    pub(super) held: bool,
}

pub(super) fn measure(options: &Options, binaries: &Binaries) -> Result<Report> {
    let origin = Origin::of(binaries, OURS)?;
    let testbed = Testbed::create("s", 2, binaries)?;
    let ours = testbed.start_ours("h1", OURS, 1)?;
    let crowded = testbed.start_ours("h2", CROWDED, MANY_SITES)?;
    let rivals = testbed.start_rivals(&options.wanted_peers(&rivals::NAMES), &ours)?;

    let proxies = [ours, crowded].into_iter().chain(rivals);
    let mut all: Vec<_> = proxies.map(|proxy| Measured { proxy, us_per_request: Default::default() }).collect();
    let turns = if options.quick { 2 } else { options.rounds * 5 };

    for (index, case) in CASES.iter().enumerate() {
        println!("{}, {turns} turns", case.name);
        let load = Load::new(case.protocol, case.connections, SMALL_PATH).with_headers(HEADERS);

        let mut counts = Vec::new();
        for measured in &all {
            let trial = testbed.measure(&measured.proxy, &load, 2000)?;
            counts.push((TURN_US / trial.us_per_request).max(1000.0) as u32);
        }

        for _ in 0..turns {
            for (measured, count) in all.iter_mut().zip(&counts) {
                let sample = testbed.measure(&measured.proxy, &load, *count)?;
                measured.us_per_request[index].push(sample.us_per_request);
            }
        }
    }

    let figures = judge(&all[0], &all[1], &all[2..]);
    let held = figures.iter().all(Figure::holds);
    Ok(Report { origin, turns, rows: all.iter().map(Measured::row).collect(), figures, held })
}

impl Measured {
    fn row(&self) -> Row {
        Row {
            name: self.proxy.name,
            us_per_request: self.us_per_request.each_ref().map(Spread::median),
            idle_mib: self.proxy.idle_mib,
        }
    }

    fn ratios(&self, other: &Self, case: usize) -> impl Iterator<Item = f64> {
        self.us_per_request[case].ratios(&other.us_per_request[case])
    }
}

/// The most processor time that ours may take, relative to a rival.
fn target(rival: &str) -> Bound {
    match rival {
        "nginx" => Bound::AtMost(1.1),
        "envoy" => Bound::AtMost(0.5),
        "traefik" => Bound::AtMost(0.4),
        _ => Bound::None,
    }
}

fn judge(ours: &Measured, crowded: &Measured, rivals: &[Measured]) -> Vec<Figure> {
    let mut figures = Vec::new();

    for rival in rivals {
        let name = rival.proxy.name;
        for (index, case) in CASES.iter().enumerate() {
            let ratios: Spread = ours.ratios(rival, index).collect();
            figures.push(Figure::rate(
                format!("{}, against {name}", case.name),
                ratios.median(),
                "times",
                target(name),
            ));
        }
        if name == "envoy" {
            let ratio = ours.proxy.idle_mib / rival.proxy.idle_mib;
            figures.push(Figure::rate("idle memory, against envoy", ratio, "times", Bound::AtMost(0.25)));
        }
    }

    let slowdown: Spread = (0..CASES.len()).flat_map(|case| crowded.ratios(ours, case)).collect();
    figures.push(Figure::rate("5,000 sites, against one", slowdown.median(), "times", Bound::AtMost(1.1)));

    let memory = resident_mib(&[crowded.proxy.pid]).unwrap_or(f64::NAN).max(crowded.proxy.idle_mib);
    figures.push(Figure::rate("memory with 5,000 sites", memory, "MiB", Bound::AtMost(50.0)));
    figures
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new(&["µs per request", CASES[0].name, CASES[1].name, CASES[2].name, "idle MiB"]);
        for row in &self.rows {
            let [plain, tls, http2] = row.us_per_request.map(|us| format!("{us:.1}"));
            table.row([row.name.to_owned(), plain, tls, http2, format!("{:.0}", row.idle_mib)]);
        }
        write!(f, "{table}")?;
        self.figures.iter().try_for_each(|figure| write!(f, "\n{figure}"))
    }
}
