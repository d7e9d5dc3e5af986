//! `overlayctl version`.

use overlay_control::api::call;
use overlay_control::codes::exit;
use overlay_control::frame::PROTOCOL_VERSION;

use super::Context;
use crate::output::{CliError, CliResult};

/// The placeholder for an unknown commit.
const UNKNOWN: &str = "unknown";

pub(super) fn run(context: &mut Context<'_>) -> CliResult {
    let (own, commit) = (env!("CARGO_PKG_VERSION"), overlay_commit::commit!());
    // Print this program's version even when the daemon is not running.
    let daemon = match context.call(call::Version) {
        Ok(version) => Ok(version),
        Err(CliError::Api(error)) => Err(error),
        Err(other) => return Err(other),
    };
    if context.output.json {
        let program = serde_json::json!({ "version": own, "commit": commit, "protocol": PROTOCOL_VERSION });
        let value = serde_json::json!({ "program": program, "daemon": daemon.as_ref().ok() });
        context.output.object("version", &value)?;
        return Ok(exit::OK);
    }
    let commit = commit.unwrap_or(UNKNOWN);
    context.output.line(&format!("overlayctl {own} (commit {commit}, control protocol {PROTOCOL_VERSION})"))?;
    match daemon {
        Ok(daemon) => context.output.line(&format!(
            "overlayd   {} (commit {}, control protocol {}), process {}, since {}",
            daemon.version,
            daemon.commit.as_deref().unwrap_or(UNKNOWN),
            daemon.protocol,
            daemon.pid,
            daemon.started.to_short_string()
        ))?,
        Err(error) => context.output.line(&format!("overlayd   -: {}", error.what))?,
    }
    Ok(exit::OK)
}
