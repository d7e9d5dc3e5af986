//! The successor is killed at each step of a hand-over.

use anyhow::{Result, ensure};
use overlay_control::ProblemCode;

use super::relay::Relay;
use super::site::Site;
use super::take_overs::interval;
use crate::figures::{Bound, Figure, Run};

/// The messages up to the switch and from it on, each with the number of its occurrence.
const BEFORE: [&str; 7] = ["hello:1", "descriptors:1", "offer:1", "state:1", "ask_flows:1", "state:2", "ask_flows:2"];
const AFTER: [&str; 5] = ["switch:1", "state:3", "alive:1", "proven:1", "alive:4"];

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let site = Site::start("rfail", run.binaries.clone(), "wireguard")?;
    let lab = site.lab();
    lab.expect_problems(&[ProblemCode::TakeOverFailed.name()]);
    let _logs = lab.logs_on_failure();
    let hosts = &["h1", "h2"][..run.count(2, 1) as usize];
    let kill_at = |steps: &[&str]| {
        site.under_load(interval(run), || {
            for (host, step) in hosts.iter().flat_map(|host| steps.iter().map(move |step| (host, step))) {
                let why = Relay::fail(lab, host, "kill", step)?;
                ensure!(why.contains("it ended"), "at {step}: {why}");
            }
            Ok(())
        })
    };
    let mut all = kill_at(&BEFORE)?.figures("killed before the switch");
    let after = kill_at(&AFTER)?;
    after.broken.iter().take(20).for_each(|why| eprintln!("{why}"));
    let what = |name| format!("killed from the switch on: {name}");
    all.extend([
        Figure::new(what("connections refused or reset"), after.broken.len() as f64, "", Bound::AtMost(0.0)),
        Figure::new(
            what("lost pings for each kill"),
            after.lost_pings as f64 / (AFTER.len() * hosts.len()) as f64,
            "",
            Bound::None,
        ),
    ]);
    let then = site.under_load(interval(run), || hosts.iter().try_for_each(|host| lab.take_over(host).map(drop)))?;
    all.extend(then.figures("a sound successor afterwards"));
    Ok(all)
}
