//! `overlayctl policy shadow`. Each host judges its own flows under the candidate, and this collects their findings.

use std::time::Duration;

use overlay_control::api::{ApiError, Done, ShadowPolicy, call};
use overlay_control::codes::{Code, exit};
use overlay_dataplane::history::{self, ReplayReport};
use overlay_wire::policy::PolicySet;

use super::recording::{self, ClusterRecordings};
use super::{Context, cluster_policy};
use crate::output::{CliError, CliResult};

/// Starts a shadow policy, or without a text ends it.
pub(super) fn replace(context: &mut Context<'_>, text: Option<String>) -> CliResult {
    let is_starting = text.is_some();
    let Done { changed, notes } = context.call(call::cluster_policy::Shadow { text })?;
    if context.output.json {
        context.output.object("change", &serde_json::json!({ "changed": changed, "notes": notes }))?;
        return Ok(exit::OK);
    }

    context.output.note(match (is_starting, changed) {
        (true, true) => "the shadow policy runs, and refuses nothing; `overlayctl policy shadow` lists what it would",
        (true, false) => "unchanged: this shadow policy is already running",
        (false, true) => "the shadow policy has ended",
        (false, false) => "unchanged: no shadow policy runs",
    })?;
    notes.iter().try_for_each(|note| context.output.note(&format!("  {note}")))?;
    Ok(exit::OK)
}

pub(super) fn list(context: &mut Context<'_>) -> CliResult {
    let (shadow, mut fetched, replay) = findings(context)?;
    fetched.gaps.extend(cluster_policy::outdated_warning(&shadow));
    recording::report(context, "policy-shadow", replay, &fetched, "no flow would have been refused")
}

pub(super) fn enforce(context: &mut Context<'_>, confirm: Option<Duration>) -> CliResult {
    let (shadow, fetched, replay) = findings(context)?;
    let code = cluster_policy::enforce_shadow(context, shadow.revision, confirm)?;

    context.output.flush()?;
    let breaks = replay.changed.iter().filter(|flow| flow.fate.should_be_allowed()).count();
    if breaks > 0 {
        context.output.warn(&format!("working flows that are refused from now on: {breaks}"));
    }
    fetched.gaps.iter().for_each(|gap| context.output.warn(gap));
    Ok(code)
}

fn findings(context: &mut Context<'_>) -> Result<(ShadowPolicy, ClusterRecordings, ReplayReport), CliError> {
    let none = || {
        ApiError::new(
            Code::NotFound,
            "no shadow policy runs",
            "none was started, or it has ended",
            "run `overlayctl policy shadow FILE`",
        )
    };
    let shadow = cluster_policy::shadow(context)?.ok_or_else(none)?;
    let rules = shadow.text.parse::<PolicySet>().map_err(|error| {
        let next = "use the overlayctl of the release of the host that started it";
        ApiError::new(Code::Policy, "the shadow policy cannot be read", error.to_string(), next)
    })?;

    let fetched = recording::fetch(context, Some(shadow.revision))?;
    let replay = ReplayReport { changed: history::findings(&fetched.recordings, &rules), unknown: Vec::new() };
    Ok((shadow, fetched, replay))
}
