//! The turns in which all contenders are measured over one underlay.
//!
//! Contenders are measured right after each other, while the machine is equally fast. One that fails is dropped, and the others go on.

use anyhow::{Context as _, Result};
use serde::Serialize;
use std::time::Duration;

use super::absent::Absent;
use super::contenders::Rig;
use super::measured::{HOSTS, Measured};
use super::stream::Load;
use super::underlay::Underlay;
use super::{idle, rate, stream};

/// Turns in which each contender is asked for answers, and in which its rate of small datagrams is looked for.
const SMALL_TURNS: u32 = 3;

/// The number of rounds, and the length of each stream.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Schedule {
    pub(super) rounds: u32,
    pub(super) seconds: u32,
}

/// One contender over one underlay.
struct Run<'a> {
    rig: &'a Rig,
    /// `None` once the contender has failed.
    measured: Option<Measured>,
    /// Whether streams between its hosts are measured: those may fail alone.
    has_hosts: bool,
}

impl<'a> Run<'a> {
    fn new(rig: &'a Rig, underlay: Underlay) -> Self {
        let new = Measured::new(rig.contender, underlay);
        let has_hosts = underlay.is_full() && (rig.contender.is_ours() || rig.contender.is_peer());
        Self { rig, measured: Some(Measured { idle_mib: rig.idle_mib, ..new }), has_hosts }
    }

    /// Measures one stream between the hosts.
    fn hosts(&mut self, absent: &mut Absent, seconds: u32) {
        let Some(measured) = self.measured.as_mut().filter(|_| self.has_hosts) else { return };
        let what = format!("hosts over {}", measured.underlay.description());
        match absent.note(self.rig.contender, &what, stream::hosts(self.rig, seconds)) {
            Some(rate) => {
                println!("{HOSTS:<20} {:<17} {rate:>8.0} Mbit/s", measured.name);
                measured.mbit_per_s.entry(HOSTS).or_default().push(rate);
            }
            None => self.has_hosts = false,
        }
    }

    /// Takes the next measurement, unless an earlier one failed.
    fn measure_next(&mut self, absent: &mut Absent, work: impl FnOnce(&Rig, &mut Measured) -> Result<()>) {
        let Some(measured) = &mut self.measured else { return };
        let over = format!("over {}", measured.underlay.description());
        let outcome = work(self.rig, measured);
        if absent.note(self.rig.contender, &over, outcome).is_none() {
            self.measured = None;
        }
    }
}

/// Measures all contenders; those that fail are taken out of `rigs` too.
pub(super) fn measure(
    rigs: &mut Vec<Rig>,
    underlay: Underlay,
    schedule: Schedule,
    absent: &mut Absent,
) -> Vec<Measured> {
    let Schedule { rounds, seconds } = schedule;
    let of_it = rigs.iter().filter(|rig| rig.contender.is_measured_over(underlay));
    let mut runs: Vec<Run<'_>> = of_it.map(|rig| Run::new(rig, underlay)).collect();
    for run in &mut runs {
        run.measure_next(absent, |rig, _| {
            idle::reset_peaks(&rig.processes());
            rig.set_underlay(underlay)
        });
    }
    for round in 1..=rounds {
        for load in Load::ALL {
            for run in &mut runs {
                run.measure_next(absent, |rig, measured| {
                    let result = stream::containers(rig, load, seconds).context(load.name())?;
                    let (name, rate) = (measured.name, result.mbit_per_s);
                    println!("round {round}: {:<11} {name:<17} {rate:>8.0} Mbit/s", load.name());
                    measured.add(load, &result);
                    Ok(())
                });
            }
        }
        runs.iter_mut().for_each(|run| run.hosts(absent, seconds));
    }
    // A contender's latency can change by half within a second, so several short turns say more than one long one.
    let small_turns = if underlay.is_full() { SMALL_TURNS } else { 0 };
    for turn in 1..=small_turns {
        println!("answers and small datagrams, turn {turn} of {small_turns}");
        for run in &mut runs {
            run.measure_next(absent, small);
        }
    }
    let (mut all, mut failed) = (Vec::new(), Vec::new());
    for Run { rig, measured, .. } in runs {
        let Some(mut measured) = measured else {
            failed.push(rig.contender);
            continue;
        };
        measured.peak_mib = idle::peak_mib(&rig.processes());
        if measured.packets_per_s.median() == 0.0 {
            let what = format!("small datagrams over {}", underlay.description());
            absent.add(rig.contender, &what, "no rate held in most turns");
        }
        all.push(measured);
    }
    rigs.retain(|rig| !failed.contains(&rig.contender));
    all
}

/// How long answers take, and how many small datagrams arrive.
fn small(rig: &Rig, measured: &mut Measured) -> Result<()> {
    let ask = |ms| rate::round_trips(rig.near(), rig.far(), Duration::from_millis(ms));
    measured.idle_us.push(ask(500).context("answers")?);
    // Next to a stream they take ten times as long, and the 99th percentile is what counts.
    measured.loaded_us.push(stream::while_loaded(rig, || ask(2000)).context("answers beside a stream")?);
    let rate = rate::delivered(rig.near(), rig.far()).context("small datagrams")?;
    println!("{:<17} {rate:>8.0} datagrams a second", measured.name);
    measured.packets_per_s.push(rate);
    Ok(())
}
