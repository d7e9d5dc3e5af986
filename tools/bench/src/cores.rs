//! How the packet path uses several cores: one flow through each end alone, and the spread over the receiver's queues.
//!
//! Two cores that carry both hosts cannot show a gain from threads. So one daemon has the machine here, and the other end costs next to
//! nothing. This build and the last release take turns.

mod ends;
mod queues;

use anyhow::Result;
use overlay_lab::table::Table;
use overlay_lab::{packages, record, rights, signals};
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::{Binaries, Profile, run_in};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::process::ExitCode;

use super::Options;
use super::contenders::{Contender, Rig};
use super::idle;
use super::origin::Origin;
use super::report::{cells, figure, serialize_figures};
use super::spread::Spread;
use ends::OneFlow;

const CONTENDERS: [Contender; 2] = [Contender::Ours("wireguard"), Contender::Baseline];
const TURNS_PER_ROUND: u32 = 3;

#[derive(Debug, Default, Serialize)]
struct Row {
    sender_mbit_per_s: Spread,
    receiver_mbit_per_s: Spread,
    peak_mib: Option<f64>,
    /// The share of one peer's bytes that the busiest processor receives.
    busiest_processor_share: f64,
}

#[derive(Debug, Serialize)]
struct Report {
    #[serde(flatten)]
    origin: Origin,
    turns: u32,
    measured: BTreeMap<&'static str, Row>,
    #[serde(serialize_with = "serialize_figures")]
    figures: Vec<Figure>,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    rights::demand_root(packages::BENCH)?;
    signals::clean_on_interrupt();
    println!("building overlayd and overlayctl (release)");
    let binaries = Binaries::build_only(Profile::Release, &["overlayd", "overlayctl"])?;
    let origin = Origin::of(&binaries, "overlayd")?;

    let turns = if options.quick { 1 } else { TURNS_PER_ROUND * options.rounds };
    let mut rows = measure_ends(turns, &binaries)?;
    for (contender, row) in CONTENDERS.into_iter().zip(&mut rows) {
        let rig = set_up(contender, &format!("workers = {}\n", queues::WORKERS), &binaries)?;
        row.busiest_processor_share = queues::busiest_processor_share(&rig)?;
    }

    let figures = judge(&rows);
    let measured = CONTENDERS.map(Contender::name).into_iter().zip(rows).collect();
    let report = Report { origin, turns, measured, figures };
    print!("\n{report}");
    if let Some(path) = &options.json {
        record::write(path, &report)?;
    }
    Ok(if report.figures.iter().all(Figure::holds) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn set_up(contender: Contender, settings: &str, binaries: &Binaries) -> Result<Rig> {
    let tag = if contender.is_ours() { "new" } else { "old" };
    let rig = Rig::of_release(contender, settings, tag, binaries)?;

    // The rules that divert and count datagrams are for IPv4.
    for host in rig.lab.hosts() {
        run_in(host.view(), &["ip", "-6", "address", "flush", "dev", "eth0"])?;
    }
    rig.wait_for_ping()?;
    Ok(rig)
}

fn measure_ends(turns: u32, binaries: &Binaries) -> Result<[Row; 2]> {
    let rigs = [set_up(CONTENDERS[0], "", binaries)?, set_up(CONTENDERS[1], "", binaries)?];
    let mut flows = [OneFlow::new(&rigs[0])?, OneFlow::new(&rigs[1])?];
    let mut rows = [Row::default(), Row::default()];

    for turn in 1..=turns {
        for index in if turn % 2 == 0 { [1, 0] } else { [0, 1] } {
            let sender = flows[index].sender_mbit_per_s()?;
            let receiver = flows[index].receiver_mbit_per_s()?;
            println!(
                "turn {turn}: {:<15} sends {sender:>6.0} and receives {receiver:>6.0} Mbit/s",
                CONTENDERS[index].name()
            );
            rows[index].sender_mbit_per_s.push(sender);
            rows[index].receiver_mbit_per_s.push(receiver);
        }
    }

    for (rig, row) in rigs.iter().zip(&mut rows) {
        row.peak_mib = idle::peak_mib(&rig.processes());
    }
    Ok(rows)
}

fn judge([ours, baseline]: &[Row; 2]) -> Vec<Figure> {
    let gain = |end: &str, ours: &Spread, theirs: &Spread| {
        let name = format!("{end} alone, one flow, against {}", Contender::Baseline.name());
        figure(&name, ours.ratios(theirs).collect::<Spread>().median(), Bound::None)
    };
    vec![
        gain("sender", &ours.sender_mbit_per_s, &baseline.sender_mbit_per_s),
        gain("receiver", &ours.receiver_mbit_per_s, &baseline.receiver_mbit_per_s),
        figure("the busiest processor's share of one peer's bytes", ours.busiest_processor_share, Bound::AtMost(0.99)),
        figure("most memory under load, MiB", ours.peak_mib.unwrap_or(f64::NAN), Bound::AtMost(64.0)),
    ]
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rates = Table::new(&["", "sender, Mbit/s", "receiver, Mbit/s", "busiest processor"]);
        for (name, row) in &self.measured {
            rates.row([
                (*name).to_owned(),
                row.sender_mbit_per_s.cell(1.0, 0),
                row.receiver_mbit_per_s.cell(1.0, 0),
                format!("{:.0} %", row.busiest_processor_share * 100.0),
            ]);
        }

        let mut figures = Table::new(&["figure", "value", "target", "result"]);
        for figure in &self.figures {
            figures.row(cells(figure));
        }
        write!(f, "{rates}\n{figures}")
    }
}
