//! `doctor`: what is wrong around the daemon, why it matters, the exact fix and its undo.
//!
//! Three parts: [`context`] looks (and changes nothing), [`checks`] and [`peer_findings`] are pure functions from that state to findings, [`remedy`]
//! applies fixes and journals how to take them back before it does so.

pub(crate) mod checks;
pub(crate) mod context;
pub(crate) mod networkd;
mod outcome;
pub(crate) mod peer_findings;
pub(crate) mod remedy;
#[cfg(test)]
mod tests;

use std::path::Path;

use overlay_control::api::{DoctorMode, Finding, FindingStatus};
use parking_lot::Mutex;

pub(crate) use context::{CheckContext, DaemonInputs, ReachResult, UnderlayTransport, gather};
pub(crate) use context::{describe_route, outgoing_interfaces};
pub(crate) use outcome::{CheckOutcome, DoctorCheck};
pub(crate) use peer_findings::{
    CarrierProtocol, EchoResult, NoPath, NoPathCause, PathSizes, PeerFindings, UdpProbeResult,
};
pub(crate) use remedy::AppliedFixes;
pub(crate) use remedy::FixAction;

use overlay_plumbing::interfaces::interfaces;
use overlay_plumbing::{PlumbingConfig, foreign_rules};

/// The overhead of the largest encapsulation, WireGuard over IPv6 with padding, in bytes.
pub(crate) const OVERHEAD_BYTES: u32 = 80;

/// Serialises runs, which share one undo log.
static RUNNING: Mutex<()> = Mutex::new(());

/// Runs `doctor`. Needs a tokio runtime; external programs run on a blocking thread.
pub(crate) async fn run(mode: DoctorMode, config: &PlumbingConfig, inputs: DaemonInputs) -> Vec<Finding> {
    let interfaces = interfaces().await.unwrap_or_default();
    let rule_conflicts = Some(foreign_rules::conflicts(config).await.map_err(|error| error.to_string()));
    let (config, known) =
        (config.clone(), CheckContext { interfaces, rule_conflicts, inputs, ..CheckContext::default() });
    let found = tokio::task::spawn_blocking(move || examine(mode, &config, known)).await;
    found.unwrap_or_else(|error| {
        let why = format!("it stopped before finishing all checks: {error}");
        vec![Finding { check: "doctor".to_owned(), status: FindingStatus::Bad, why, fix: None, undo: None }]
    })
}

fn examine(mode: DoctorMode, config: &PlumbingConfig, known: CheckContext) -> Vec<Finding> {
    let _running = RUNNING.lock();
    let mut remedies = AppliedFixes::open(&config.state_dir);
    if mode == DoctorMode::Undo {
        return undo(&mut remedies);
    }
    let context = gather(config, known);
    let found = checks::all(config, &context);
    if mode == DoctorMode::Check {
        return found.into_iter().map(|check| finding(&check, check.status())).collect();
    }
    let applied: Vec<(DoctorCheck, Result<(), String>)> = found
        .into_iter()
        .map(|check| {
            let result = fix(&check, &mut remedies);
            (check, result)
        })
        .collect();
    applied
        .into_iter()
        .map(|(check, result)| match result {
            Ok(()) if check.outcome == CheckOutcome::Bad && !check.actions.is_empty() => {
                finding(&check, FindingStatus::Fixed)
            }
            Ok(()) => finding(&check, check.status()),
            Err(why) => {
                let mut finding = finding(&check, FindingStatus::Bad);
                finding.why = format!("{}; it could not be fixed from here: {why}", finding.why);
                finding
            }
        })
        .collect()
}

fn fix(check: &DoctorCheck, remedies: &mut Result<AppliedFixes, String>) -> Result<(), String> {
    if check.outcome != CheckOutcome::Bad {
        return Ok(());
    }
    let remedies = remedies.as_mut().map_err(|why| why.clone())?;
    check.actions.iter().try_for_each(|action| remedies.apply(check.name, action))
}

fn undo(remedies: &mut Result<AppliedFixes, String>) -> Vec<Finding> {
    let done = match remedies {
        Ok(remedies) => remedies.undo_all(),
        Err(why) => vec![("undo".to_owned(), String::new(), Err(why.clone()))],
    };
    done.into_iter()
        .map(|(check, command, result)| Finding {
            check,
            status: if result.is_ok() { FindingStatus::Undone } else { FindingStatus::Bad },
            why: result.err().unwrap_or_else(|| command.clone()),
            fix: (!command.is_empty()).then_some(command),
            undo: None,
        })
        .collect()
}

fn finding(check: &DoctorCheck, status: FindingStatus) -> Finding {
    let joined = |commands: Vec<String>| (!commands.is_empty()).then(|| commands.join(" && "));
    let bad = check.outcome == CheckOutcome::Bad;
    let advice = check.advice.clone().filter(|_| bad);
    Finding {
        check: check.name.to_owned(),
        status,
        why: check.why.clone(),
        fix: joined(check.actions.iter().map(FixAction::command).collect()).or(advice),
        undo: joined(check.actions.iter().rev().map(FixAction::undo_command).collect()),
    }
}

/// The path of the undo log in a state directory.
#[must_use]
pub(crate) fn undo_log_path(state_dir: &Path) -> std::path::PathBuf {
    state_dir.join("doctor-undo.json")
}
