//! Running the system's tools inside a network namespace.

use anyhow::{Context as _, Result};
use overlay_packaging::process::feed;
pub use overlay_packaging::process::run;
use std::process::Command;

pub use crate::netns::ip;
use crate::netns::{self, View};

/// Runs a program inside a namespace to its end and returns what it printed.
pub fn run_in(view: &View, argv: &[&str]) -> Result<String> {
    let mut command = netns::command(view, argv)?;
    run(&mut command)
}

/// Runs many `ip` lines in one namespace by one process.
pub fn ip_batch(namespace: &str, lines: &[String]) -> Result<()> {
    let mut command = Command::new("ip");
    command.args(["-n", namespace, "-batch", "-"]);
    feed(&mut command, &lines.join("\n")).with_context(|| format!("ip batch:\n{}", lines.join("\n")))?;
    Ok(())
}

/// Applies an nft script in one namespace, whole or not at all.
pub fn nft(namespace: &str, script: &str) -> Result<()> {
    let mut command = netns::command(&View::of(namespace), &["nft", "-f", "-"])?;
    feed(&mut command, script).with_context(|| format!("nft script:\n{script}"))?;
    Ok(())
}
