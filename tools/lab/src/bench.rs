//! Builds and starts `overlay-bench`, so that no other command has to compile the benchmarks.

use anyhow::{Context as _, Result};
use clap::Args;
use overlay_netns_harness::{cargo, target_directory};
use overlay_packaging::binaries::{Binaries, Profile};
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

const PROGRAM: &str = "overlay-bench";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The options of the benchmarks, which `cargo lab bench --help` lists.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with the benchmarks. They are built even where `OVERLAY_BIN_DIR` names the programs to measure.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let target = target_directory()?;
    let mut build = cargo();
    build.args(["build", "--target-dir"]).arg(&target);
    let program = Binaries::compile(build, Profile::Dev, &[PROGRAM], &target)?.path(PROGRAM);

    let error = Command::new(&program).args(&options.arguments).exec();
    Err(error).with_context(|| format!("starting {program}"))
}
