//! Breaks one part of README's cluster after another, and holds `status` and `trace` against real requests.
//!
//! `OVERLAY_SEED` chooses the order and the hosts, and `OVERLAY_STEPS` the number of breaks. Every round has each break once.
//! `OVERLAY_BREAKS` keeps only the breaks whose names contain one of its words.

mod breaks;
mod cluster;
mod report;

use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::{timing, wait_for};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use self::breaks::{BREAKS, Break, Place, Remedy};
use self::cluster::{Caller, Cluster, Scene};
use self::report::Report;

const SAMPLE_STEPS: u64 = 4;
/// The time in which `status` must name the cause.
const NAMED_WITHIN: Duration = Duration::from_secs(30);
/// How long any wait lasts before its condition counts as never coming true.
const PATIENCE: Duration = Duration::from_secs(75);
/// The shortest time between two attempts. Each starts several programs, and several seeds may share the machine.
const POLL: Duration = Duration::from_millis(600);

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn status_names_each_break_trace_stops_and_the_advice_mends_it() -> Result<()> {
    let seed = number("OVERLAY_SEED", 1)?;
    let steps = number("OVERLAY_STEPS", SAMPLE_STEPS)?;
    println!("OVERLAY_SEED={seed} OVERLAY_STEPS={steps}");
    let began = Instant::now();
    let Some(cluster) = Cluster::start()? else { return Ok(()) };
    await_health(&cluster, &Caller::USUAL, Scene::default())?;
    for caller in Caller::USUAL {
        let (passes, said) = cluster.trace(caller, Scene::default())?;
        ensure!(passes, "{caller:?} gets an answer, but `trace` says:\n{said}");
    }
    println!("the cluster took {:.1?}", began.elapsed());

    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut round = Vec::new();
    let mut failures = Vec::new();
    for step in 0..steps {
        if round.is_empty() {
            round = chosen_breaks()?;
        }
        let broken = round.swap_remove(random.next_u32() as usize % round.len());
        let host = if broken.place == Place::First { 0 } else { random.next_u32() as usize % 2 };
        let scene = Scene { host, step };

        let began = Instant::now();
        let title = format!("step {step}, {} on h{}", broken.name, host + 1);
        match play(&cluster, broken, scene) {
            Ok(named) => println!("{title}: named after {named:.1?}, over after {:.1?}", began.elapsed()),
            Err(error) => {
                println!("{title}: FAILED: {error:#}");
                failures.push(title.clone());
            }
        }

        cluster.run(broken.place, scene, broken.undo).context(title.clone())?;
        await_health(&cluster, &Caller::USUAL, scene).with_context(|| format!("after {title}"))?;
    }

    println!("{steps} steps ended after {:.0?}", began.elapsed());
    ensure!(failures.is_empty(), "OVERLAY_SEED={seed}: {failures:#?}");
    Ok(())
}

fn number(variable: &str, default: u64) -> Result<u64> {
    env::var(variable).map_or(Ok(default), |text| text.parse().with_context(|| format!("{variable} is not a number")))
}

fn chosen_breaks() -> Result<Vec<&'static Break>> {
    let words = env::var("OVERLAY_BREAKS").unwrap_or_default();
    let is_chosen = |broken: &&Break| words.split(',').any(|word| broken.name.contains(word));
    let chosen: Vec<_> = BREAKS.iter().filter(is_chosen).collect();
    ensure!(!chosen.is_empty(), "OVERLAY_BREAKS fits no break");
    Ok(chosen)
}

/// Breaks a part, judges what the commands say, and follows the advice. Returns the time until `status` named the cause.
fn play(cluster: &Cluster, broken: &Break, scene: Scene) -> Result<Duration> {
    let victims = broken.victims(scene.host);
    cluster.run(broken.place, scene, broken.damage)?;
    let began = Instant::now();

    // Some faults show only to a proxy that has requests.
    let advice = eventually("`status` to name the cause", || {
        if broken.needs_requests {
            cluster.failing(&victims, scene);
        }
        Report::of(cluster.host(scene.host))?.advice_for(broken.cause)
    })?;
    let named = began.elapsed();
    timing::within(&format!("naming the break `{}`", broken.name), NAMED_WITHIN, named);

    let mut callers = Caller::USUAL.to_vec();
    callers.extend(victims.iter().filter(|victim| !Caller::USUAL.contains(victim)));
    eventually("the victims to fail, and `trace` to stop for each caller that fails", || {
        let failing = cluster.failing(&callers, scene);
        if let Some(spared) = victims.iter().find(|victim| failing.iter().all(|(caller, _)| caller != *victim)) {
            bail!("{spared:?} still gets an answer");
        }
        for (caller, error) in failing {
            let (passes, said) = cluster.trace(caller, scene)?;
            ensure!(!passes, "{caller:?} gets no answer: {error}\nbut `trace` says:\n{said}");
        }
        Ok(())
    })?;
    timing::within(&format!("tracing the break `{}`", broken.name), NAMED_WITHIN, began.elapsed());

    match broken.remedy {
        // Its effect counts: `doctor --fix` also fails for faults of the machine that runs the test.
        Remedy::Command => cluster.run(broken.place, scene, &format!("{} || true", report::command_in(&advice)))?,
        Remedy::Described { words, script } => {
            ensure!(advice.contains(words), "the advice lacks `{words}`: {advice}");
            cluster.run(broken.place, scene, script)?;
        }
    }
    await_health(cluster, &callers, scene).with_context(|| format!("the advice was: {advice}"))?;
    Ok(named)
}

/// Waits until all callers get their answer, and both hosts are healthy.
fn await_health(cluster: &Cluster, callers: &[Caller], scene: Scene) -> Result<()> {
    eventually("the cluster to work", || {
        let failing = cluster.failing(callers, scene);
        let reports = [Report::of(cluster.host(0))?, Report::of(cluster.host(1))?];
        ensure!(
            failing.is_empty() && reports.iter().all(Report::is_healthy),
            "{failing:?}\n{}\n{}",
            reports[0],
            reports[1]
        );
        Ok(())
    })
}

/// Repeats an attempt until it succeeds. The error is that of the last one.
fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last_error = String::new();
    let mut poll = || {
        let began = Instant::now();
        let outcome = attempt().map_err(|error| last_error = format!("{error:#}")).ok();
        if outcome.is_none() {
            thread::sleep(POLL.saturating_sub(began.elapsed()));
        }
        outcome
    };
    wait_for(what, PATIENCE, &mut poll).map(|(value, _)| value).context(last_error)
}
