//! Both ciphers against wireguard-go and the kernel's VXLAN. Each figure is the median of the ratios within a turn.

use anyhow::Result;
use overlay_lab::machine::Machine;
use overlay_lab::statistics::median;
use overlay_lab::table::Table;
use overlay_lab::{packages, record, rights, signals};
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::{Binaries, Profile};
use serde::Serialize;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use super::contenders::{Contender, Rig};
use super::report::{WIREGUARD_GO_LEAD, cells, entry, figure};
use super::spread::Spread;
use super::stream::{self, Load};
use super::{Options, idle, rate, set_up};

const CONTENDERS: [Contender; 4] =
    [Contender::WireguardGo, Contender::Ours("wireguard"), Contender::Ours("aes"), Contender::Vxlan];
const GO: usize = 0;
const WIREGUARD: usize = 1;
const AES: usize = 2;
const VXLAN: usize = 3;

/// One contender in one turn.
#[derive(Debug, Clone, Copy)]
struct Sample {
    mbit_per_s: f64,
    cpu_s_per_gb: f64,
    round_trip_us: f64,
}

#[derive(Debug, Serialize)]
struct Row {
    version: Option<&'static str>,
    mbit_per_s: Spread,
    cpu_s_per_gb: Spread,
    round_trip_us: Spread,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    rights::demand_root(packages::BENCH)?;
    signals::clean_on_interrupt();
    println!("building overlayd and overlayctl (release)");
    let binaries = Binaries::build(Profile::Release)?;
    let rigs = CONTENDERS.into_iter().enumerate().map(|(index, contender)| set_up(contender, index, &binaries));
    let rigs: Vec<Rig> = rigs.collect::<Result<_>>()?;
    let (mut turns, mut shares) = (Vec::new(), Vec::new());
    for turn in 1..=if options.quick { 1 } else { 3 * options.rounds } {
        let samples = rigs.iter().map(|rig| sample(rig, options.seconds)).collect::<Result<Vec<_>>>()?;
        shares.push(busier_share(&rigs[AES])?);
        let shown = |it: &Sample| format!("{:.0} Mbit/s {:.0} us", it.mbit_per_s, it.round_trip_us);
        println!("turn {turn}: {}", samples.iter().map(shown).collect::<Vec<_>>().join(", "));
        turns.push(samples);
    }
    let ours = [rigs[WIREGUARD].processes(), rigs[AES].processes()].concat();
    let mut figures = ratios(&turns);
    figures.extend([
        figure("aes, the busier worker's share of 16 streams", median(&shares), Bound::AtMost(0.7)),
        figure("most memory under load, MiB", idle::peak_mib(&ours).unwrap_or(f64::NAN), Bound::AtMost(64.0)),
    ]);
    let mut table = Table::new(&["figure", "value", "target", "result"]);
    figures.iter().for_each(|figure| table.row(cells(figure)));
    println!("\n{table}");
    if let Some(path) = &options.json {
        let rows: BTreeMap<_, _> = CONTENDERS.iter().enumerate().map(|(at, it)| (it.name(), row(&turns, at))).collect();
        let figures: Vec<_> = figures.iter().map(entry).collect();
        let (machine, turns, seconds) = (Machine::here(), turns.len(), options.seconds);
        let report = serde_json::json!({
            "machine": machine, "turns": turns, "seconds": seconds, "measured": rows, "figures": figures,
        });
        record::write(path, &report)?;
    }
    Ok(if figures.iter().all(Figure::holds) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn sample(rig: &Rig, seconds: u32) -> Result<Sample> {
    let round_trip_us = median(&rate::round_trips(rig.near(), rig.far(), Duration::from_millis(400))?);
    let stream = stream::containers(rig, Load::One, seconds)?;
    Ok(Sample { mbit_per_s: stream.mbit_per_s, cpu_s_per_gb: stream.cpu_s_per_gb.unwrap_or(0.0), round_trip_us })
}

/// The busier worker's share of its daemon's processor time during 16 streams, on the host where that is larger.
fn busier_share(rig: &Rig) -> Result<f64> {
    let read =
        || rig.processes().into_iter().map(|pid| idle::thread_seconds(pid, "worker-")).collect::<Result<Vec<_>>>();
    let before = read()?;
    rig.stream(Load::Sixteen, 1)?;
    let share = |(after, before): (&Vec<f64>, &Vec<f64>)| {
        let spent = after.iter().zip(before).map(|(after, before)| after - before);
        spent.clone().fold(0.0, f64::max) / spent.sum::<f64>()
    };
    Ok(read()?.iter().zip(&before).map(share).fold(0.0, f64::max))
}

fn ratios(turns: &[Vec<Sample>]) -> Vec<Figure> {
    use Bound::{AtLeast, AtMost};
    let ratio = |of: usize, to: usize, value: fn(&Sample) -> f64| {
        median(&turns.iter().map(|turn| value(&turn[of]) / value(&turn[to])).collect::<Vec<_>>())
    };
    let (rate, trip) = (|it: &Sample| it.mbit_per_s, |it: &Sample| it.round_trip_us);
    vec![
        figure("wireguard / wireguard-go, 1 stream", ratio(WIREGUARD, GO, rate), AtLeast(WIREGUARD_GO_LEAD)),
        figure("aes / wireguard-go, 1 stream", ratio(AES, GO, rate), AtLeast(3.0)),
        figure("aes / kernel vxlan, 1 stream", ratio(AES, VXLAN, rate), AtLeast(0.42)),
        figure("aes / wireguard, processor time per GB", ratio(AES, WIREGUARD, |it| it.cpu_s_per_gb), AtMost(0.6)),
        figure("wireguard / kernel vxlan, round trip", ratio(WIREGUARD, VXLAN, trip), AtMost(2.0)),
        figure("aes / kernel vxlan, round trip", ratio(AES, VXLAN, trip), AtMost(2.0)),
    ]
}

fn row(turns: &[Vec<Sample>], at: usize) -> Row {
    let of = |value: fn(&Sample) -> f64| turns.iter().map(|turn| value(&turn[at])).collect();
    Row {
        version: CONTENDERS[at].version(),
        mbit_per_s: of(|it| it.mbit_per_s),
        cpu_s_per_gb: of(|it| it.cpu_s_per_gb),
        round_trip_us: of(|it| it.round_trip_us),
    }
}
