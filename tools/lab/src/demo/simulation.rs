//! The demonstration on a machine that cannot run a cluster.

use anyhow::{Context as _, Result};
use overlay_lab::rights::Obstacle;
use overlay_netns_harness::{Binaries, Profile, run};
use std::process::{Command, ExitCode};

const SIMULATOR: &str = "overlay-sim";
/// Scenarios of the simulator, each with its heading.
const SCENARIOS: [(&str, &str); 3] = [
    ("convergence", "A host announces a route:"),
    ("true-death", "A host dies:"),
    ("partition-heal", "The network splits in two, and heals:"),
];
const INTRODUCTION: &str = "
This is a SIMULATION. Twenty hosts run the real gossip and cryptography in one
process, under virtual time, and lose a tenth of their datagrams. No daemon
runs, and no packet is sent.";

pub(super) fn show(obstacle: &Obstacle, profile: Profile) -> Result<ExitCode> {
    println!("No real cluster can start: {obstacle}\n");
    println!("Building the simulator instead.");
    let simulator = Binaries::build_only(profile, &[SIMULATOR])?.path(SIMULATOR);

    println!("{INTRODUCTION}");
    for (scenario, heading) in SCENARIOS {
        let words = ["--nodes", "20", "--loss", "10", "--runs", "3", "--scenario", scenario];
        let figures = run(Command::new(&simulator).args(words)).context("the simulation failed")?;
        println!("\n{heading}\n{}", figures.trim_end());
    }

    println!("\nThat was only a simulation: {obstacle}");
    Ok(ExitCode::SUCCESS)
}
