//! Seven kinds of work over TLS against nginx and HAProxy, and the cost of an idle proxy.

use anyhow::{Context as _, Result, ensure};
use overlay_lab::table::Table;
use overlay_netns_harness::Binaries;
use overlay_netns_harness::figure::{Bound, Figure};
use serde::Serialize;
use std::fmt;
use std::time::Duration;

use super::backend::{JSON_BYTES, JSON_PATH, LARGE_BYTES, LARGE_FILE, LARGE_PATH, SMALL_PATH, UPLOAD_PATH};
use super::h2load::Load;
use super::h2load::Protocol::{Http1, Http2};
use super::testbed::{Contender, OURS, Sample, Testbed};
use super::{certificates, rivals};
use crate::Options;
use crate::origin::Origin;
use crate::servers::SMALL_BODY_BYTES;
use crate::spread::Spread;

const TURNS_PER_ROUND: u32 = 3;
const IDLE_WINDOW: Duration = Duration::from_secs(20);
const QUICK_IDLE_WINDOW: Duration = Duration::from_secs(2);

const WORKLOADS: [Workload; 7] = [
    Workload {
        name: "1 KiB, HTTP/1.1",
        load: Load::new(Http1, 32, SMALL_PATH),
        requests: 6400,
        body: Body::Bytes(SMALL_BODY_BYTES),
    },
    Workload {
        name: "1 KiB, HTTP/2",
        load: Load::new(Http2 { streams: 8 }, 4, SMALL_PATH),
        requests: 6400,
        body: Body::Bytes(SMALL_BODY_BYTES),
    },
    Workload {
        name: "a new connection each",
        load: Load::new(Http1, 200, SMALL_PATH),
        requests: 200,
        body: Body::Bytes(SMALL_BODY_BYTES),
    },
    Workload {
        name: "1 MiB down, HTTP/1.1",
        load: Load::new(Http1, 8, LARGE_PATH),
        requests: 160,
        body: Body::Bytes(LARGE_BYTES),
    },
    Workload {
        name: "1 MiB down, HTTP/2",
        load: Load::new(Http2 { streams: 2 }, 4, LARGE_PATH),
        requests: 160,
        body: Body::Bytes(LARGE_BYTES),
    },
    Workload {
        name: "1 MiB up, HTTP/2",
        load: Load::new(Http2 { streams: 1 }, 4, UPLOAD_PATH).with_body(LARGE_FILE),
        requests: 120,
        body: Body::Bytes(0),
    },
    Workload {
        name: "100 KiB of JSON with gzip",
        load: Load::new(Http2 { streams: 2 }, 4, JSON_PATH).with_headers(&["accept-encoding: gzip"]),
        requests: 200,
        body: Body::CompressedJson,
    },
];

struct Workload {
    name: &'static str,
    load: Load,
    /// The requests of one turn. They take a proxy less than half a second.
    requests: u32,
    body: Body,
}

/// The body that each response must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Body {
    Bytes(usize),
    CompressedJson,
}

/// The turns of one proxy under one workload.
#[derive(Debug, Serialize)]
struct Row {
    workload: &'static str,
    name: &'static str,
    us_per_request: Spread,
    body_bytes: Spread,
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
    let older = std::env::var_os("OVERLAY_OLDER_BIN_DIR");
    let testbed = Testbed::create("w", 1 + usize::from(older.is_some()), binaries)?;
    let ours = testbed.start_ours("h1", OURS, 1)?;
    let rivals = testbed.start_rivals(&options.wanted_peers(&rivals::FOR_WORKLOADS), &ours)?;
    let mut proxies = [vec![ours], rivals].concat();
    if let Some(directory) = older {
        testbed.lab.install("h2", Binaries::at(directory.into()))?;
        proxies.push(testbed.start_ours("h2", "the older build", 1)?);
    }

    let turns = if options.quick { 1 } else { TURNS_PER_ROUND * options.rounds };
    let mut rows = Vec::new();
    let mut figures = Vec::new();
    for workload in &WORKLOADS {
        println!("{}, {turns} turns", workload.name);
        let measured = workload.take_turns(&testbed, &proxies, turns).context(workload.name)?;
        figures.extend(workload.judge(&measured[0], &measured[1..]));
        rows.extend(measured);
    }
    drop(testbed);

    let window = if options.quick { QUICK_IDLE_WINDOW } else { IDLE_WINDOW };
    match certificates::idle_cost(binaries, window) {
        Ok(idle) => figures.extend(idle),
        Err(error) => {
            println!("not measured: {error:#}");
            figures.push(Figure::failed("idle cost", "", &error));
        }
    }

    let held = figures.iter().all(Figure::holds);
    Ok(Report { origin, turns, rows, figures, held })
}

impl Workload {
    /// Returns a row for each proxy. Every other turn runs backwards, so that none is always the first.
    fn take_turns(&self, testbed: &Testbed, proxies: &[Contender], turns: u32) -> Result<Vec<Row>> {
        let mut rows: Vec<Row> = proxies.iter().map(|proxy| Row::new(self.name, proxy.name)).collect();
        let mut order: Vec<_> = proxies.iter().zip(&mut rows).collect();

        for _ in 0..turns {
            for (proxy, row) in &mut order {
                let sample = testbed.measure(proxy, &self.load, self.requests)?;
                self.body.check(sample.body_bytes).context(proxy.name)?;
                row.push(sample);
            }
            order.reverse();
        }
        Ok(rows)
    }

    /// Ours may take no more time than nginx, and compress no worse.
    fn judge(&self, ours: &Row, rivals: &[Row]) -> Vec<Figure> {
        let mut figures = Vec::new();

        for rival in rivals {
            let target = if rival.name == "nginx" { Bound::AtMost(1.0) } else { Bound::None };
            let figure = |name: &str, own: &Spread, other: &Spread| {
                let ratios: Spread = own.ratios(other).collect();
                Figure::rate(format!("{name}, against {}", rival.name), ratios.median(), "times", target)
            };

            figures.push(figure(self.name, &ours.us_per_request, &rival.us_per_request));
            if self.body == Body::CompressedJson {
                figures.push(figure("size of gzip", &ours.body_bytes, &rival.body_bytes));
            }
        }
        figures
    }
}

impl Body {
    /// Refuses a mean length which shows that the proxy has not done the work.
    fn check(self, bytes: f64) -> Result<()> {
        match self {
            Self::Bytes(expected) => ensure!(bytes == expected as f64, "a body has {bytes} bytes, not {expected}"),
            Self::CompressedJson => {
                ensure!(bytes > 0.0 && bytes < JSON_BYTES as f64, "a body of {bytes} bytes is not the compressed JSON");
            }
        }
        Ok(())
    }
}

impl Row {
    fn new(workload: &'static str, name: &'static str) -> Self {
        Self { workload, name, us_per_request: Spread::default(), body_bytes: Spread::default() }
    }

    fn push(&mut self, sample: Sample) {
        self.us_per_request.push(sample.us_per_request);
        self.body_bytes.push(sample.body_bytes);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new(&["workload", "proxy", "µs per request (min-max)", "bytes per response"]);
        for row in &self.rows {
            let bytes = format!("{:.0}", row.body_bytes.median());
            table.row([row.workload.to_owned(), row.name.to_owned(), row.us_per_request.cell(1.0, 0), bytes]);
        }
        write!(f, "{table}")?;
        self.figures.iter().try_for_each(|figure| write!(f, "\n{figure}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &'static str, turns_us: [f64; 3], body_bytes: f64) -> Row {
        let mut row = Row::new("", name);
        for us_per_request in turns_us {
            row.push(Sample { us_per_request, body_bytes });
        }
        row
    }

    fn missed(workload: &Workload, ours: &Row) -> Vec<String> {
        let rivals = [row("nginx", [10.0, 20.0, 30.0], 500.0), row("haproxy", [1.0; 3], 1.0)];
        let figures = workload.judge(ours, &rivals).into_iter();
        figures.filter(|figure| !figure.holds()).map(|figure| figure.what).collect()
    }

    #[test]
    fn more_time_than_nginx_in_most_turns_is_missed() {
        for workload in &WORKLOADS {
            // The medians alone would give the opposite verdicts.
            let slower = row(OURS, [11.0, 19.0, 31.0], 500.0);
            let faster = row(OURS, [9.0, 21.0, 29.0], 500.0);

            assert_eq!(missed(workload, &slower), [format!("{}, against nginx", workload.name)]);
            assert!(missed(workload, &faster).is_empty());
        }
    }

    #[test]
    fn faster_but_larger_gzip_is_missed() {
        let gzip = WORKLOADS.iter().find(|workload| workload.body == Body::CompressedJson).unwrap();

        assert_eq!(missed(gzip, &row(OURS, [5.0; 3], 501.0)), ["size of gzip, against nginx"]);
    }

    #[test]
    fn truncated_or_uncompressed_body_is_refused() {
        assert!(Body::Bytes(1024).check(1024.0).is_ok());
        assert!(Body::Bytes(1024).check(1023.5).is_err());
        assert!(Body::CompressedJson.check(20_000.0).is_ok());
        assert!(Body::CompressedJson.check(JSON_BYTES as f64).is_err());
    }
}
