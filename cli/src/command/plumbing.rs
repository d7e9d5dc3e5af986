//! `overlayctl plumbing`: cleans up the host. No daemon is running at that point, so it runs `overlayd` to do the work.

use std::process::Command;

use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};

use super::Context;
use crate::args::PlumbingSubcommand;
use crate::output::CliResult;

const DAEMON: &str = "overlayd";

pub(super) fn run(context: &mut Context<'_>, verb: PlumbingSubcommand) -> CliResult {
    let PlumbingSubcommand::Remove { config } = verb;
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(DAEMON)).filter(|path| path.exists());
    let program = beside.unwrap_or_else(|| DAEMON.into());
    let failed = |why: String| {
        let next = "install overlayd of this release beside overlayctl, or use the commands in docs/guide/firewalls.md";
        ApiError::new(Code::Plumbing, format!("{} could not clear the host", program.display()), why, next)
    };
    let output = Command::new(&program).args(["--remove-plumbing", "--config"]).arg(config).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    let outcome: Result<bool, ApiError> = serde_json::from_slice(&output.stdout)
        .map_err(|_| failed(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim())))?;
    let changed = outcome?;
    if context.output.json {
        context.output.object("change", &serde_json::json!({ "changed": changed, "notes": [] }))?;
    } else if changed {
        context.output.note("the host is cleared; links of containers stay down until overlayd starts again")?;
    } else {
        context.output.note("unchanged")?;
    }
    Ok(exit::OK)
}
