//! `overlay-lab soak newest`: the tests with other host software, against Debian's testing suite.
//!
//! That suite changes from day to day, so its verdict can change without any change here. The test suite uses a stable release.

use anyhow::{Result, ensure};
use overlay_netns_harness::cache;
use overlay_netns_harness::figure::Figure;
use overlay_netns_harness::newest::{SUITE_VARIABLE, entry_name, unpacked_from};
use std::process::Command;

use crate::measurement::measured;

const SUITE: &str = "testing";

/// Fetches today's programs, runs the tests, and returns how many passed.
pub(crate) fn run() -> Result<Figure> {
    cache::forget(&entry_name(SUITE))?;
    let mut tests = Command::new(std::env::current_exe()?);
    // With `CI`, a failed download cannot pass as a skipped test.
    tests.args(["test", "coexistence"]).env(SUITE_VARIABLE, SUITE).env("CI", "true");
    let printed = overlay_netns_harness::run(&mut tests);
    let nft = unpacked_from(SUITE)
        .and_then(|root| overlay_netns_harness::run(Command::new("chroot").arg(root).args(["nft", "--version"])));
    let nft = nft.unwrap_or_else(|_| "no nft".to_owned());
    Ok(measured(format!("passed with Debian {SUITE} and {}", nft.trim()), "tests", || {
        let printed = printed?;
        let count = printed.lines().last().and_then(|line| line.split_once(" passed")?.0.parse().ok());
        ensure!(count > Some(0.0), "no test ran:\n{printed}");
        Ok(count.unwrap_or_default())
    }))
}
