//! `overlayctl setup`: a host's first steps.
//!
//! It surveys the host, makes a plan, asks, applies the plan, and checks the result. Every step comes from the host's present state, and
//! no progress is stored. So a second run has nothing to do, and one after an interruption does the rest.

mod apply;
mod engines;
mod firewall;
mod plan;
mod pool;
mod programs;
mod report;
mod request;
mod sites;
mod survey;
mod verify;

use std::io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _};

use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};

use self::plan::PlanStep;
use self::report::{PlanReport, StepState};
pub(super) use self::report::{print, print_progress};
use self::request::SetupRequest;
pub(super) use self::sites::{SiteRole, extend_sites, recorded_role, runs_proxy, share_earlier_record};
use self::survey::HostSurvey;
pub(super) use self::verify::print_advice;
use super::Context;
pub(super) use super::plugin::KUBERNETES_PATHS;
use crate::args::{SetupArgs, SetupStepArgs};
use crate::output::{CliError, CliResult, Output};

/// The longest answer that is read, which is a terminal's limit for a line.
const MAX_ANSWER_BYTES: u64 = 4096;

pub(super) fn run(context: &mut Context<'_>, args: SetupArgs) -> CliResult {
    let request = SetupRequest::check(args)?;
    if !rustix::process::geteuid().is_root() {
        let why = "it reads and changes the settings of the firewall and of the container engines";
        return Err(ApiError::new(Code::Permission, "setup needs root", why, "run it with sudo").into());
    }

    let survey = HostSurvey::take(context, &request)?;
    let mut report = PlanReport::new(plan::make(&request, &survey)?, &survey);
    if request.args.steps.no_restart {
        report.decline_restart();
    }

    let outcome = execute(context, &request, &mut report);
    report.print_json(context.output);
    outcome
}

fn execute(context: &mut Context<'_>, request: &SetupRequest, report: &mut PlanReport) -> CliResult {
    let SetupStepArgs { dry_run, yes, .. } = request.args.steps;
    let must_ask = !yes && report.has(StepState::Planned);
    if dry_run || must_ask || !context.output.quiet {
        report.print_plan(context.output);
    }

    if dry_run {
        return Ok(exit::OK);
    }
    if must_ask && !confirm(context.output, report)? {
        report::print_progress(context.output, "nothing was changed");
        return Ok(exit::FAILED);
    }

    // The daemon closes an idle connection, and an answer or a step may take minutes.
    context.disconnect();
    apply::all(context, request, report)?;
    verify::run(context, request, report)
}

/// Asks for the plan, and separately for a restart of Docker. Both prompts come before the first change.
fn confirm(output: &Output, report: &mut PlanReport) -> Result<bool, CliError> {
    if output.json || !io::stdin().is_terminal() {
        let why = "setup asks before it changes the host, and can do so only on a terminal and without --json";
        let next = "read the plan, and add --yes to carry it out";
        return Err(ApiError::new(Code::Usage, "nothing was changed", why, next).into());
    }

    if !ask("Go ahead?") {
        return Ok(false);
    }
    let restarts = report.planned().any(|step| matches!(step, PlanStep::RestartDocker { .. }));
    if restarts && !ask("Restart Docker too?") {
        report.decline_restart();
    }
    Ok(true)
}

/// Anything but a yes is a no, and so is a terminal that has gone.
pub(super) fn ask(prompt: &str) -> bool {
    let mut answer = String::new();
    let answered = write!(io::stderr(), "{prompt} [y/N] ")
        .and_then(|()| io::stdin().lock().take(MAX_ANSWER_BYTES).read_line(&mut answer));
    answered.is_ok() && matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}
