//! `overlayctl doctor`.

use std::time::Duration;

use overlay_control::api::{DoctorMode, Finding, FindingStatus, Problem, call};
use overlay_control::codes::exit;

use super::{Context, status};
use crate::output::{CliError, CliResult, Output};

/// Longer than for other requests, because the daemon queries a peer while the command waits.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The mode that the flags select.
pub(super) fn mode(fix: bool, undo: bool) -> DoctorMode {
    match (fix, undo) {
        (true, _) => DoctorMode::Fix,
        (false, true) => DoctorMode::Undo,
        (false, false) => DoctorMode::Check,
    }
}

pub(super) fn run(context: &mut Context<'_>, mode: DoctorMode, peer: Option<String>) -> CliResult {
    context.client()?.set_timeout(TIMEOUT)?;
    let mut findings = context.call(call::Doctor { mode, peer })?;
    if context.uses_default_socket() {
        findings.extend(overlay_plugins::podman::check_labels());
    }
    if mode != DoctorMode::Undo {
        findings.extend(engine_findings(context));
    }
    print(context.output, "doctor", &findings, "`overlayctl doctor --fix` fixes what it can")
}

/// The engines that have overlay networks and cannot use them.
pub(super) fn engine_findings(context: &Context<'_>) -> Vec<Finding> {
    let finding = |problem: Problem| Finding {
        check: "engines".to_owned(),
        status: FindingStatus::Bad,
        why: format!("{}: {}", problem.what, problem.why),
        fix: Some(problem.next),
        undo: None,
    };
    status::engines::problems(context).into_iter().map(finding).collect()
}

/// Prints findings under a JSON schema, or as text that ends with the advice if any is bad.
pub(super) fn print(output: &mut Output, schema: &str, findings: &[Finding], advice: &str) -> CliResult {
    let bad = findings.iter().filter(|finding| finding.status == FindingStatus::Bad).count();
    if output.json {
        output.object(schema, &serde_json::json!({ "findings": findings }))?;
    } else {
        show(output, findings)?;
    }
    match bad {
        0 => output.note("nothing is wrong").map(|()| exit::OK),
        _ => output.note(&format!("{bad} of {} checks are bad; {advice}", findings.len())).map(|()| exit::FAILED),
    }
}

pub(super) fn show(output: &mut Output, findings: &[Finding]) -> Result<(), CliError> {
    let width = findings.iter().map(|finding| finding.check.chars().count()).max().unwrap_or(0);
    for finding in findings {
        let status = match finding.status {
            FindingStatus::Ok => "ok",
            FindingStatus::Bad => "bad",
            FindingStatus::Fixed => "fixed",
            FindingStatus::Undone => "undone",
            FindingStatus::Skipped => "skipped",
        };
        output.line(&format!("{:<width$}  {status:<7}  {}", finding.check, finding.why))?;
        if finding.status == FindingStatus::Bad
            && let Some(fix) = &finding.fix
        {
            output.line(&format!("{:<width$}  fix:     {fix}", ""))?;
        }
        if matches!(finding.status, FindingStatus::Bad | FindingStatus::Fixed)
            && let Some(undo) = &finding.undo
        {
            output.line(&format!("{:<width$}  undo:    {undo}", ""))?;
        }
    }
    Ok(())
}
