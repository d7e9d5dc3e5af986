//! Both ciphers under streams and requests, against the last release, Nebula, wireguard-go, Tailscale's fork and the kernel.
//!
//! All contenders run one workload right after each other, and every other turn runs backwards. Each ratio is the median of the
//! ratios within a turn.

mod report;
mod requests;
mod samples;

use anyhow::{Context as _, Result};
use overlay_lab::statistics::median;
use overlay_lab::{packages, record, rights, signals};
use overlay_netns_harness::{Binaries, Profile};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use super::absent::Absent;
use super::contenders::{Contender, Rig};
use super::idle::{self, CpuMeter};
use super::origin::Origin;
use super::stream::{self, Ends, Load, StreamResult};
use super::{Options, rate, set_up};
use report::Report;
use requests::Requests;
use samples::{Quantity, Samples};

const WIREGUARD: Contender = Contender::Ours("wireguard");
const AES: Contender = Contender::Ours("aes");
/// The order within a turn. Our default runs between the two that most of its targets refer to.
const CONTENDERS: [Contender; 8] = [
    Contender::WireguardGo,
    Contender::Tailscale,
    Contender::Nebula,
    WIREGUARD,
    Contender::Baseline,
    AES,
    Contender::KernelWireguard,
    Contender::Vxlan,
];

/// One turn forwards and one backwards. Three rounds take about six minutes.
const TURNS_PER_ROUND: u32 = 2;
const ROUND_TRIP_WINDOW: Duration = Duration::from_millis(200);
const IDLE_WINDOW: Duration = Duration::from_secs(15);
const QUICK_IDLE_WINDOW: Duration = Duration::from_secs(2);

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    rights::demand_root(&[packages::BENCH, packages::REQUEST_BENCH].concat())?;
    signals::clean_on_interrupt();
    println!("building overlayd and overlayctl (release)");
    let binaries = Binaries::build_only(Profile::Release, &["overlayd", "overlayctl"])?;
    let origin = Origin::of(&binaries, "overlayd")?;

    let mut bench = Bench::set_up(&binaries)?;
    bench.measure_idle_cost(if options.quick { QUICK_IDLE_WINDOW } else { IDLE_WINDOW })?;

    let turns = if options.quick { 1 } else { TURNS_PER_ROUND * options.rounds };
    for turn in 1..=turns {
        println!("turn {turn} of {turns}");
        bench.take_turn(options.seconds);
    }
    bench.read_peak_memory();

    let report = Report::new(origin, turns, options.seconds, &bench.samples, bench.absent);
    print!("\n{report}");
    if let Some(path) = &options.json {
        record::write(path, &report)?;
    }
    Ok(if report.holds() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The running contenders, and their results so far.
#[derive(Default)]
struct Bench {
    rigs: Vec<Rig>,
    samples: Samples,
    absent: Absent,
}

impl Bench {
    fn set_up(binaries: &Binaries) -> Result<Self> {
        let mut bench = Self::default();

        for (index, contender) in CONTENDERS.into_iter().filter(|contender| contender.is_possible()).enumerate() {
            println!("setting up {}", contender.name());
            let rig = set_up(contender, index, binaries);
            if contender.is_ours() {
                bench.rigs.push(rig.with_context(|| format!("setting up {}", contender.name()))?);
            } else {
                bench.rigs.extend(bench.absent.note(contender, "set-up", rig));
            }
        }

        bench.rigs.iter().try_for_each(requests::start_server)?;
        Ok(bench)
    }

    /// Measures the programs of all contenders during the same window.
    fn measure_idle_cost(&mut self, window: Duration) -> Result<()> {
        println!("measuring the idle cost");
        // A daemon probes more often after its start.
        sleep(window);

        let mut meters = Vec::new();
        for rig in self.rigs.iter().filter(|rig| rig.contender.is_in_user_space()) {
            meters.push((rig.contender, CpuMeter::start(&rig.processes())?));
        }
        sleep(window);

        for (contender, meter) in meters {
            self.samples.insert(contender, Quantity::IdleCost, meter.percent_of_one_core()?);
        }
        Ok(())
    }

    fn take_turn(&mut self, seconds: u32) {
        self.samples.start_turn();

        self.measure_all(Quantity::RoundTrip, round_trip_us);
        self.measure_one_stream(seconds);
        self.measure_all(Quantity::FourStreams, |rig| Ok(streams(rig, Load::Four, seconds)?.mbit_per_s));
        for requests in Requests::ALL {
            self.measure_all(Quantity::Requests(requests), |rig| requests.per_second(rig));
        }
        self.measure_workers();

        self.rigs.reverse();
    }

    fn measure_all(&mut self, quantity: Quantity, measure: impl Fn(&Rig) -> Result<f64>) {
        for rig in &self.rigs {
            if let Some(value) = self.absent.note(rig.contender, quantity.name(), measure(rig)) {
                self.samples.insert(rig.contender, quantity, value);
            }
        }
    }

    fn measure_one_stream(&mut self, seconds: u32) {
        for rig in &self.rigs {
            if let Some(stream) = self.absent.note(rig.contender, Load::One.name(), streams(rig, Load::One, seconds)) {
                self.samples.insert(rig.contender, Quantity::OneStream, stream.mbit_per_s);
                self.samples.insert(rig.contender, Quantity::StreamCost, stream.cpu_s_per_gb.unwrap_or(0.0));
            }
        }
    }

    fn measure_workers(&mut self) {
        for rig in self.rigs.iter().filter(|rig| rig.contender.is_ours()) {
            if let Some(share) = self.absent.note(rig.contender, Load::Sixteen.name(), busier_share(rig)) {
                self.samples.insert(rig.contender, Quantity::BusierWorker, share);
            }
        }
    }

    fn read_peak_memory(&mut self) {
        for rig in &self.rigs {
            if let Some(mib) = idle::peak_mib(&rig.processes()) {
                self.samples.insert(rig.contender, Quantity::PeakMemory, mib);
            }
        }
    }
}

fn round_trip_us(rig: &Rig) -> Result<f64> {
    Ok(median(&rate::round_trips(rig.near(), rig.far(), ROUND_TRIP_WINDOW)?))
}

/// Runs streams that count from their first byte, as the requests do.
fn streams(rig: &Rig, load: Load, seconds: u32) -> Result<StreamResult> {
    stream::measure(rig, Ends::between(&rig.from, &rig.to).without_warm_up(), load, seconds)
}

/// The busier worker's share of its daemon's processor time during 16 streams, on the host where that is larger.
fn busier_share(rig: &Rig) -> Result<f64> {
    let read =
        || rig.processes().into_iter().map(|pid| idle::thread_seconds(pid, "worker-")).collect::<Result<Vec<_>>>();

    let before = read()?;
    streams(rig, Load::Sixteen, 1)?;
    let after = read()?;

    let shares = before.iter().zip(&after).map(|(before, after)| largest_share(before, after));
    Ok(shares.fold(f64::NAN, f64::max))
}

/// The largest share of one thread in the time that all have spent between two readings. NaN if none has run.
fn largest_share(before: &[f64], after: &[f64]) -> f64 {
    let spent = before.iter().zip(after).map(|(before, after)| after - before);
    spent.clone().fold(0.0, f64::max) / spent.sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_before_the_load_does_not_count_towards_a_share() {
        assert_eq!(largest_share(&[50.0, 1.0], &[51.0, 4.0]), 0.75);
        assert!(largest_share(&[], &[]).is_nan());
    }
}
