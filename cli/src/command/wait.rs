//! `overlayctl wait`.

use std::thread;
use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, Ready, call};
use overlay_control::codes::{Code, exit};

use super::Context;
use crate::args::WaitCommand;
use crate::output::{CliError, CliResult};

/// How often to poll the daemon.
const POLL: Duration = Duration::from_millis(50);

pub(super) fn run(context: &mut Context<'_>, verb: WaitCommand) -> CliResult {
    let WaitCommand::Ready { timeout } = verb;
    let end = Instant::now() + timeout;
    loop {
        // A daemon that is still starting has no socket yet, which is not a failure until the time is up.
        let failure = match context.call(call::WaitReady) {
            Ok(Ready { ready: true, .. }) => break,
            Ok(Ready { ready: false, missing }) => CliError::Api(ApiError::new(
                Code::NotReady,
                format!("not ready after {timeout:?}"),
                if missing.is_empty() { "still starting".to_owned() } else { missing.join("; ") },
                "`overlayctl status` shows the state of every peer",
            )),
            Err(CliError::Api(error))
                if matches!(Code::from_name(&error.code), Some(Code::NotRunning | Code::Timeout)) =>
            {
                context.disconnect();
                CliError::Api(error)
            }
            Err(other) => return Err(other),
        };
        if Instant::now() >= end {
            return Err(failure);
        }
        thread::sleep(POLL);
    }
    if context.output.json {
        context.output.object("ready", &serde_json::json!({ "ready": true }))?;
    } else {
        context.output.note("ready")?;
    }
    Ok(exit::OK)
}
