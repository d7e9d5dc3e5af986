//! `overlayctl policy` for the whole cluster: publish, wait for the hosts, confirm, roll back, compare.

use std::time::{Duration, Instant};

use overlay_control::Call;
use overlay_control::api::{
    ApiError, ClusterPolicyStatus, PolicyHost, PolicyHostState, PolicyStage, PolicyTexts, PublishedRevision,
    ShadowPolicy, call,
};
use overlay_control::codes::{Code, exit};
use overlay_wire::policy::PolicySet;
use serde::Serialize;

use super::Context;
use crate::difference::{self, DiffSign};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

/// How long to wait for the reachable hosts after a change.
const WAIT: Duration = Duration::from_secs(5);
/// The polling interval during that wait.
const POLL: Duration = Duration::from_millis(100);

/// The outcome of a change.
#[derive(Serialize)]
struct PolicyChangeOutput<'a> {
    notes: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    trial: Option<String>,
    #[serde(flatten)]
    status: &'a ClusterPolicyStatus,
}

pub(super) fn apply(context: &mut Context<'_>, text: String, confirm: Option<Duration>) -> CliResult {
    write(context, call::cluster_policy::Apply { text, confirm_s: confirm.map(seconds) })
}

pub(super) fn enforce_shadow(context: &mut Context<'_>, revision: u64, confirm: Option<Duration>) -> CliResult {
    write(context, call::cluster_policy::EnforceShadow { revision, confirm_s: confirm.map(seconds) })
}

pub(super) fn confirm(context: &mut Context<'_>) -> CliResult {
    write(context, call::cluster_policy::Confirm)
}

pub(super) fn roll_back(context: &mut Context<'_>, revision: u64, confirm: Option<Duration>) -> CliResult {
    write(context, call::cluster_policy::Rollback { revision, confirm_s: confirm.map(seconds) })
}

pub(super) fn status(context: &mut Context<'_>) -> CliResult {
    let status = ask(context)?;
    if context.output.json {
        context.output.object("policy-status", &status)?;
        return Ok(exit::OK);
    }
    let output = &mut *context.output;
    output.line(&headline(&status))?;
    let active = match status.in_force {
        0 => "this host's own policy".to_owned(),
        revision => format!("revision {revision}"),
    };
    output.line(&format!("active here: {active}"))?;
    show_hosts(context, &status.hosts)?;
    if !status.history.is_empty() {
        let mut table = TextTable::new(&["REVISION", "BY", "WHAT", "RULES", "SEEN"]);
        for past in &status.history {
            table.row(vec![
                past.revision.to_string(),
                past.author.clone(),
                past.made.clone(),
                units::or_dash(past.rules),
                past.seen.to_short_string(),
            ]);
        }
        context.output.line("")?;
        context.output.table(&table, "")?;
    }
    Ok(exit::OK)
}

/// Compares two policies, marking lines only in the first with `-` and lines only in the second with `+`.
pub(super) fn diff(context: &mut Context<'_>, file: Option<PolicySet>) -> CliResult {
    let texts = *context.call(call::cluster_policy::Texts)?;
    let PolicyTexts { revision, cluster, local, .. } = texts;
    let (with, desired) = match file {
        Some(policy) => ("file", policy),
        None => ("local", local),
    };
    let cluster = match cluster.map(|text| text.parse::<PolicySet>()) {
        Some(Ok(policy)) => policy.to_string(),
        Some(Err(error)) => {
            let next = "use the overlayctl of the release of the host that published it";
            return Err(
                ApiError::new(Code::Policy, "the cluster's policy cannot be read", error.to_string(), next).into()
            );
        }
        None => String::new(),
    };
    let changes = difference::of_texts(&cluster, &desired.to_string());
    if context.output.json {
        let object = serde_json::json!({ "revision": revision, "with": with, "lines": changes });
        context.output.object("policy-diff", &object)?;
        return Ok(exit::OK);
    }
    if changes.iter().all(|line| line.sign == DiffSign::Same) {
        context.output.note("no difference")?;
        return Ok(exit::OK);
    }
    let other = if with == "file" { "the file" } else { "this host's own policy" };
    context.output.line(&format!("--- the cluster's policy, revision {revision}"))?;
    context.output.line(&format!("+++ {other}"))?;
    changes.iter().try_for_each(|line| context.output.line(&line.to_string()))?;
    Ok(exit::OK)
}

/// The shadow policy. A cluster without certificates can have none.
pub(super) fn shadow(context: &mut Context<'_>) -> Result<Option<ShadowPolicy>, CliError> {
    match context.call(call::cluster_policy::Texts) {
        Err(CliError::Api(error)) if Code::from_name(&error.code) == Some(Code::Unsupported) => Ok(None),
        texts => Ok(texts?.shadow),
    }
}

/// The warning for a shadow policy that cannot be enforced. Its findings do not say what it would allow again.
pub(super) fn outdated_warning(shadow: &ShadowPolicy) -> Option<String> {
    let ApiError { why, next, .. } = shadow.refusal.as_ref()?;
    Some(format!("The shadow policy cannot be enforced, because {why}. To go on, {next}"))
}

fn seconds(span: Duration) -> u32 {
    u32::try_from(span.as_secs()).unwrap_or(u32::MAX)
}

fn ask(context: &mut Context<'_>) -> Result<ClusterPolicyStatus, CliError> {
    Ok(*context.call(call::cluster_policy::Status)?)
}

/// Publishes a policy, then waits until every reachable host has reported its result.
fn write(context: &mut Context<'_>, request: impl Call<Answer = PublishedRevision>) -> CliResult {
    let written = context.call(request)?;
    let until = Instant::now() + WAIT;
    let status = loop {
        let status = ask(context)?;
        if let Err(failure) = check_not_superseded(&written, &status) {
            if !is_beneath_trial(context, &written, &status)? {
                return Err(failure);
            }
            break status;
        }
        let all_reported = status.hosts.iter().all(|host| host.state != PolicyHostState::Waiting);
        if all_reported || Instant::now() >= until {
            break status;
        }
        std::thread::sleep(POLL);
    };
    // The hosts' progress with another revision says nothing about this one.
    let is_everywhere = status.hash != written.hash
        || status
            .hosts
            .iter()
            .all(|host| matches!(host.state, PolicyHostState::InForce | PolicyHostState::Unreachable));
    let code = if is_everywhere { exit::OK } else { exit::DEGRADED };
    if context.output.json {
        let trial = written.trial.map(|id| id.to_string());
        context
            .output
            .object("policy-change", &PolicyChangeOutput { notes: &written.notes, trial, status: &status })?;
        return Ok(code);
    }
    context.output.note(&headline(&status))?;
    written.notes.iter().try_for_each(|note| context.output.note(&format!("  {note}")))?;
    if !context.output.quiet || !is_everywhere {
        show_hosts(context, &status.hosts)?;
    }
    if status.stage == PolicyStage::OnTrial && written.trial.is_none() {
        context.output.note("keep it with: overlayctl policy confirm")?;
    }
    Ok(code)
}

/// Whether a revision is on trial, and only a later trial covers it.
fn is_beneath_trial(
    context: &mut Context<'_>,
    written: &PublishedRevision,
    status: &ClusterPolicyStatus,
) -> Result<bool, CliError> {
    if written.trial.is_none() || status.stage != PolicyStage::OnTrial {
        return Ok(false);
    }
    Ok(context.call(call::definition::Trials)?.iter().any(|trial| trial.id == written.trial))
}

/// When two changes race, every host picks the same winner. This reports the loss to the other.
fn check_not_superseded(written: &PublishedRevision, status: &ClusterPolicyStatus) -> Result<(), CliError> {
    if (status.revision, &status.hash) == (written.revision, &written.hash) {
        return Ok(());
    }
    let author = status.author.as_deref().unwrap_or("another host");
    Err(ApiError::new(
        Code::Conflict,
        format!("revision {} of the policy was superseded", written.revision),
        format!("{author} published revision {} at the same time, and that one applies on all hosts", status.revision),
        "compare with `overlayctl policy diff FILE`, and apply again if that is still wanted",
    )
    .into())
}

fn headline(status: &ClusterPolicyStatus) -> String {
    let by = status.author.as_deref().unwrap_or("?");
    let made = status.made.as_deref().unwrap_or("unreadable here");
    let head = format!("revision {} by {by}: {made}", status.revision);
    let before = match status.previous {
        Some(0) | None => "each host's own policy".to_owned(),
        Some(revision) => format!("revision {revision}"),
    };
    match status.stage {
        PolicyStage::None => "the cluster has no policy: each host's own applies".to_owned(),
        PolicyStage::Settled => head,
        PolicyStage::OnTrial => {
            format!("{head}; back to {before} in {} s unless confirmed", status.left_s.unwrap_or(0))
        }
        PolicyStage::Lapsed => format!("{head}; not confirmed in time, back to {before}"),
    }
}

fn show_hosts(context: &mut Context<'_>, hosts: &[PolicyHost]) -> Result<(), CliError> {
    if hosts.is_empty() {
        return Ok(());
    }
    let mut table = TextTable::new(&["HOST", "STATE", "REVISION", "SINCE", "WHY"]);
    for host in hosts {
        table.row(vec![
            host.name.clone(),
            host.state.name().to_owned(),
            units::or_dash(host.revision),
            host.age_s.map_or_else(|| "-".to_owned(), |age| units::age(age * 1000)),
            units::or_dash(host.why.as_ref()),
        ]);
    }
    context.output.table(&table, "")
}
