//! `overlay-lab soak life-cycle` and `soak breaks`: the long forms of the two tests that draw their steps from a seed.

use std::process::Command;

use anyhow::Result;
use overlay_netns_harness::figure::Figure;
use overlay_netns_harness::run;

use crate::measurement::measured;

pub(crate) const LIFE_CYCLE: &str = "projects::life_cycle::sample";
pub(crate) const BREAKS: &str = "fresh_hosts::one_break";
const SEEDS: u64 = 5;
const STEPS: u64 = 200;

/// Runs a test with each seed from `first_seed` on. `size` is a percentage of the steps.
pub(crate) fn run_test(test: &str, first_seed: u64, size: u64) -> Result<Vec<Figure>> {
    let program = std::env::current_exe()?;
    let steps = (STEPS * size).div_ceil(100);
    let one = |seed: u64| {
        let mut command = Command::new(&program);
        // With `CI`, a failed download cannot pass as a skipped test.
        command.args(["test", "--timing", test]).env("CI", "true");
        command.env("OVERLAY_SEED", seed.to_string()).env("OVERLAY_STEPS", steps.to_string());
        measured(format!("passed with seed {seed}"), "steps", || run(&mut command).map(|_| steps as f64))
    };
    Ok((0..SEEDS).map(|offset| one(first_seed.wrapping_add(offset))).collect())
}
