//! `overlayctl policy record`, `suggest` and `try`. The hosts only record; rules are made and tried here.

use std::time::{Duration, SystemTime};

use overlay_control::api::{ApiError, PeerKind, RecordingAction, RecordingAnswer, RecordingRequest, call};
use overlay_control::codes::{Code, exit};
use overlay_control::{Timestamp, first_names};
use overlay_dataplane::history::{
    self, ChangeEffect, HostRecording, ReplayReport, ReplayedFlows, SuggestionContext, SuggestionScope,
};
use overlay_dataplane::policy::RecordedFilter;
use overlay_wire::Prefix;
use overlay_wire::membership::document::MAX_RULES_BYTES;
use overlay_wire::policy::recorded::{MAX_SECONDS, RecordedOutcome, RecordingCoverage};
use overlay_wire::policy::{PolicySet, project};
use serde_json::json;

use super::Context;
use crate::output::{CliError, CliResult};
use crate::table::TextTable;

/// The hosts whose parts are fetched by one request.
const HOSTS_PER_REQUEST: usize = 64;
/// The most ends and flows that are taken from one host. No genuine recording has so many.
const MAX_ITEMS: usize = 200_000;
/// Hosts that were told to start at once may differ by this many seconds.
const MAX_START_SKEW_SECONDS: u64 = 60;

fn ask_all(context: &mut Context<'_>, action: RecordingAction) -> Result<Vec<RecordingAnswer>, CliError> {
    context.call(call::Recording(RecordingRequest { hosts: Vec::new(), others: Some(action) }))
}

fn time(seconds: u64) -> String {
    Timestamp::from_unix_ms(seconds.saturating_mul(1000)).to_short_string()
}

pub(super) fn record(context: &mut Context<'_>, length: Option<Duration>, stop: bool, delete: bool) -> CliResult {
    let action = match length.map(|length| length.as_secs()) {
        Some(seconds) if seconds > MAX_SECONDS => {
            return Err(ApiError::new(
                Code::Usage,
                "nothing is recorded",
                "a recording lasts at most a week",
                "give 7d or less",
            )
            .into());
        }
        Some(seconds) => RecordingAction::Start(seconds),
        None if stop => RecordingAction::Stop,
        None if delete => RecordingAction::Delete,
        None => RecordingAction::Status,
    };
    let answers = ask_all(context, action)?;
    let code = if answers.iter().any(|answer| answer.outcome.is_err()) { exit::DEGRADED } else { exit::OK };

    let now = Timestamp::from(SystemTime::now()).unix_ms() / 1000;
    let (mut table, mut hosts) = (TextTable::new(&["HOST", "STATE", "FROM", "UNTIL", "FLOWS", "NOTE"]), Vec::new());
    for RecordingAnswer { host, outcome } in answers {
        let (state, coverage, notes) = match outcome {
            Ok(Some(it)) => (
                if now < it.coverage.until { "recording" } else { "ended" },
                Some(it.coverage.clone()),
                losses(&it.coverage),
            ),
            Ok(None) => ("none", None, Vec::new()),
            Err(why) => ("unknown", None, vec![why]),
        };
        let [since, until, kinds] =
            coverage.as_ref().map(|it| [time(it.since), time(it.until), it.kinds.to_string()]).unwrap_or_default();
        table.row(vec![host.clone(), state.to_owned(), since, until, kinds, notes.join("; ")]);
        hosts.push(json!({ "host": host, "state": state, "coverage": coverage, "notes": notes }));
    }
    if context.output.json {
        context.output.object("policy-recording", &json!({ "hosts": hosts }))?;
    } else {
        context.output.table(&table, "no hosts")?;
    }
    Ok(code)
}

/// Says what one host's recording lacks.
fn losses(coverage: &RecordingCoverage) -> Vec<String> {
    let gaps =
        coverage.gaps.iter().map(|(from, to)| format!("its daemon was down from {} to {}", time(*from), time(*to)));
    let full = coverage.full_since.map(|since| format!("its recording has been full since {}", time(since)));
    let missed =
        (coverage.missed > 0).then(|| "some connections came too fast, or their container was not known".to_owned());
    let failures =
        coverage.lacks_failures.then(|| "it has had no space for some refused or unanswered flows".to_owned());
    gaps.chain(full).chain(missed).chain(failures).collect()
}

/// The recordings of all hosts.
pub(super) struct ClusterRecordings {
    pub(super) recordings: Vec<HostRecording>,
    /// The hosts and times of which there is no record.
    pub(super) gaps: Vec<String>,
    /// The hosts and times of which there is one.
    pub(super) summary: String,
}

impl ClusterRecordings {
    /// The hosts whose recording has only the lookups that a connection followed.
    fn hosts_without_lookups(&self) -> impl Iterator<Item = &String> {
        self.recordings.iter().filter(|it| !it.recorded.coverage.is_detailed).map(|it| &it.host)
    }

    /// Counts the working flows that would be refused, which decide the exit code.
    ///
    /// Lookups count only if every recording has all of them.
    fn count_breaks(&self, changed: &[ReplayedFlows]) -> usize {
        let counts_lookups = self.hosts_without_lookups().next().is_none();
        changed.iter().filter(|it| it.fate.should_be_allowed() && (counts_lookups || !it.is_lookup())).count()
    }
}

/// Fetches the recordings, or with a revision the findings of that shadow policy.
pub(super) fn fetch(context: &mut Context<'_>, shadow: Option<u64>) -> Result<ClusterRecordings, CliError> {
    let (mut open, mut recordings, mut gaps) = (Vec::new(), Vec::new(), Vec::new());
    let status = if shadow.is_some() { RecordingAction::ShadowStatus } else { RecordingAction::Status };
    for RecordingAnswer { host, outcome } in ask_all(context, status)? {
        match outcome {
            Ok(Some(recorded)) if recorded.coverage.shadow == shadow => open.push(HostRecording { host, recorded }),
            Ok(_) if shadow.is_some() => {
                gaps.push(format!("No record of {host}: the shadow policy has not reached it"))
            }
            Ok(_) => gaps.push(format!("No record of {host}: it has no recording")),
            Err(why) => gaps.push(format!("No record of {host}: {why}")),
        }
    }

    while !open.is_empty() {
        let asked = open.split_off(open.len().saturating_sub(HOSTS_PER_REQUEST));
        let next = |it: &HostRecording| {
            let (ends, flows) = (it.recorded.ends.len(), it.recorded.flows.len());
            if shadow.is_some() {
                RecordingAction::ShadowRead { ends, flows }
            } else {
                RecordingAction::Read { ends, flows }
            }
        };
        let hosts = asked.iter().map(|it| (it.host.clone(), next(it))).collect();
        let mut answers = context.call(call::Recording(RecordingRequest { hosts, others: None }))?;
        for mut recording in asked {
            let HostRecording { host, recorded } = &mut recording;
            let answer =
                answers.iter().position(|answer| answer.host == *host).map(|at| answers.swap_remove(at).outcome);
            match answer.unwrap_or(Ok(None)) {
                Ok(Some(part))
                    if part.coverage.since == recorded.coverage.since
                        && recorded.ends.len() + recorded.flows.len() < MAX_ITEMS =>
                {
                    let has_more = !part.ends.is_empty() || !part.flows.is_empty();
                    recorded.ends.extend(part.ends);
                    recorded.flows.extend(part.flows);
                    if has_more && recorded.flows.len() < recorded.coverage.kinds {
                        open.push(recording);
                        continue;
                    }
                }
                Ok(_) => gaps.push(format!("Only a part of {host}: its recording was replaced while it was read")),
                Err(why) => gaps.push(format!("Only a part of {host}: {why}")),
            }
            recordings.push(recording);
        }
    }
    recordings.sort_by(|one, other| one.host.cmp(&other.host));
    summarise(recordings, gaps)
}

fn summarise(recordings: Vec<HostRecording>, mut gaps: Vec<String>) -> Result<ClusterRecordings, CliError> {
    let coverages = || recordings.iter().map(|it| &it.recorded.coverage);
    let (Some(since), Some(until)) = (coverages().map(|it| it.since).min(), coverages().map(|it| it.until).max())
    else {
        let next = "run `overlayctl policy record 24h`, and let the containers do their work";
        return Err(ApiError::new(Code::NotFound, "there is no recording", first_names(gaps), next).into());
    };

    for HostRecording { host, recorded } in &recordings {
        let own = &recorded.coverage;
        gaps.extend(
            (own.since - since > MAX_START_SKEW_SECONDS)
                .then(|| format!("No record of {host} before {}", time(own.since))),
        );
        gaps.extend(
            (until - own.until > MAX_START_SKEW_SECONDS)
                .then(|| format!("No record of {host} after {}", time(own.until))),
        );
        gaps.extend(losses(own).into_iter().map(|loss| format!("No full record of {host}: {loss}")));
    }
    gaps.sort();
    let hosts = first_names(recordings.iter().map(|it| &it.host));
    let has_ended = until <= Timestamp::from(SystemTime::now()).unix_ms() / 1000;
    let span =
        if has_ended { format!("from {} to {}", time(since), time(until)) } else { format!("since {}", time(since)) };
    let subject = if coverages().any(|it| it.shadow.is_some()) { "shadow policy" } else { "recording" };
    Ok(ClusterRecordings { summary: format!("the {subject} on {hosts} {span}"), recordings, gaps })
}

pub(super) fn suggest(context: &mut Context<'_>, project: Option<&str>) -> CliResult {
    let fetched = fetch(context, None)?;
    let current = current_text(context)?;
    let scope = match project {
        Some(name) if !has_project(&fetched.recordings, name) => {
            let (what, why) = (
                format!("no flow of the project `{name}` is recorded"),
                "no container with such a project has made or received a connection",
            );
            return Err(ApiError::new(
                Code::NotFound,
                what,
                why,
                "compare the name with `docker compose ls`, and let the project work",
            )
            .into());
        }
        Some(name) => SuggestionScope::Project { name, current: &current },
        None => SuggestionScope::Cluster,
    };
    print_suggestion(context, fetched, scope, &current)
}

/// Completes the shadow policy from its findings, or else the active policy from the recording.
pub(super) fn suggest_missing(context: &mut Context<'_>) -> CliResult {
    let shadow = super::cluster_policy::shadow(context)?;
    let outdated = shadow.as_ref().and_then(super::cluster_policy::outdated_warning);
    let (revision, current) = match shadow {
        Some(shadow) => (Some(shadow.revision), shadow.text),
        None => (None, current_text(context)?),
    };
    let mut fetched = fetch(context, revision)?;
    fetched.gaps.extend(outdated);
    print_suggestion(context, fetched, SuggestionScope::Missing, &current)
}

fn print_suggestion(
    context: &mut Context<'_>,
    fetched: ClusterRecordings,
    scope: SuggestionScope<'_>,
    current: &str,
) -> CliResult {
    let ClusterRecordings { recordings, gaps: mut warnings, summary } = fetched;
    let notes =
        Vec::from_iter([format!("Suggested from {summary}")].iter().chain(&warnings).map(|note| format!("{note}.")));

    let suggestion = history::suggest_in(&recordings, scope, &fetch_environment(context, current)?, &notes);
    warnings.extend(suggestion.warnings);
    if suggestion.text.len() > MAX_RULES_BYTES {
        warnings.push(format!(
            "The file is over {} KiB, so `policy apply` will refuse it; join rules, or use --project",
            MAX_RULES_BYTES >> 10
        ));
    }

    if context.output.json {
        let answer = json!({ "text": suggestion.text, "allowed": suggestion.allowed, "warnings": warnings });
        context.output.object("policy-suggestion", &answer)?;
    } else {
        suggestion.text.lines().try_for_each(|line| context.output.line(line))?;
        context.output.flush()?;
        warnings.iter().for_each(|warning| context.output.warn(warning));
        if matches!(scope, SuggestionScope::Missing) {
            context.output.remark(&format!("rules added: {}", suggestion.allowed));
        }
    }
    Ok(exit::OK)
}

fn fetch_environment(context: &mut Context<'_>, current: &str) -> Result<SuggestionContext, CliError> {
    let status = context.call(call::Status)?;
    let pool = context.call(call::AddressList)?.pool;
    let members =
        status.peers.iter().filter(|peer| peer.kind == PeerKind::Member).map(|peer| (&peer.name, &peer.subnets));

    let mut hosts = Vec::new();
    for (name, subnets) in members.chain([(&status.host.name, &status.host.prefixes)]) {
        let own = subnets.iter().filter(|subnet| pool.iter().any(|range| range.covers(subnet)));
        hosts.extend(own.map(Prefix::host_address).map(|address| (name.clone(), address)));
    }
    Ok(SuggestionContext { current: current.to_owned(), hosts, pool })
}

fn has_project(recordings: &[HostRecording], name: &str) -> bool {
    let mut ends = recordings.iter().flat_map(|it| &it.recorded.ends);
    project::selector(name, None).is_some()
        && ends.any(|end| end.labels.get(project::KEY).is_some_and(|own| own == name))
}

/// The active policy, with its comments if it is the cluster's.
fn current_text(context: &mut Context<'_>) -> Result<String, CliError> {
    let view = context.call(call::PolicyShow)?;
    let written = if view.cluster.is_some() { context.call(call::cluster_policy::Texts)?.cluster } else { None };
    // The newest text may be that of a trial which has lapsed.
    Ok(written.filter(|text| text.parse().as_ref() == Ok(&view.policy)).unwrap_or_else(|| view.policy.to_string()))
}

pub(super) fn try_policy(context: &mut Context<'_>, policy: &PolicySet) -> CliResult {
    let fetched = fetch(context, None)?;
    let incomplete = first_names(fetched.hosts_without_lookups());
    if !incomplete.is_empty() && RecordedFilter::new(policy).policy().judges_queries() {
        context.output.warn(&format!(
            "the recording on {incomplete} lacks some lookups, so refused ones do not change the exit \
             code; record again to check them"
        ));
    }

    let replay = history::replay_all(&fetched.recordings, policy);
    report(context, "policy-try", replay, &fetched, "no recorded flow would be treated differently")
}

/// Lists the flows that a policy treats differently, and returns the exit code. `nothing` is said if there are none.
pub(super) fn report(
    context: &mut Context<'_>,
    kind: &str,
    replay: ReplayReport,
    fetched: &ClusterRecordings,
    nothing: &str,
) -> CliResult {
    let ReplayReport { mut changed, unknown } = replay;
    changed.sort_by_key(|it| (it.effect, !it.fate.should_be_allowed()));
    let breaks = fetched.count_breaks(&changed);
    let is_known = unknown.is_empty() && fetched.gaps.is_empty();

    let (mut table, mut flows) = (TextTable::new(&["WOULD BE", "FROM", "TO", "TRAFFIC", "SEEN", "WHY"]), Vec::new());
    let changed =
        changed.into_iter().map(|it| (if it.effect == ChangeEffect::Allowed { "allowed" } else { "refused" }, it));
    for (effect, flow) in changed.chain(unknown.into_iter().map(|it| ("unknown", it))) {
        let ReplayedFlows { from, to, traffic, fate, count, why, .. } = flow;
        let seen = match fate {
            RecordedOutcome::Needed => "set up".to_owned(),
            RecordedOutcome::Unanswered => format!("{}, unanswered", count.max(1)),
            RecordedOutcome::Answered | RecordedOutcome::Refused => count.max(1).to_string(),
        };
        if context.output.json {
            flows.push(json!({ "effect": effect, "from": from, "to": to, "traffic": traffic, "fate": fate, "count": count, "why": why }));
        } else {
            table.row(vec![effect.to_owned(), from, to, traffic, seen, why]);
        }
    }

    if context.output.json {
        context.output.object(kind, &json!({ "flows": flows, "gaps": fetched.gaps }))?;
    } else {
        context.output.table(&table, nothing)?;
        let more = if is_known { "" } else { "; whether there are more is unknown" };
        context.output.note(&format!("working flows that would be refused: {breaks}, by {}{more}", fetched.summary))?;
        context.output.flush()?;
        fetched.gaps.iter().for_each(|gap| context.output.warn(gap));
    }
    Ok(match breaks {
        1.. => exit::DENIED,
        0 if is_known => exit::OK,
        0 => exit::DEGRADED,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_lookup_is_a_break_only_in_a_detailed_recording() {
        let refused = |traffic: &str| ReplayedFlows {
            effect: ChangeEffect::Forbidden,
            from: "db".to_owned(),
            to: "domain:pay.example.com".to_owned(),
            traffic: traffic.to_owned(),
            fate: RecordedOutcome::Answered,
            count: 1,
            why: String::new(),
        };
        let breaks = |is_detailed| {
            let mut recording = HostRecording { host: "h1".to_owned(), recorded: Default::default() };
            recording.recorded.coverage.is_detailed = is_detailed;
            let fetched = ClusterRecordings { recordings: vec![recording], gaps: Vec::new(), summary: String::new() };
            fetched.count_breaks(&[refused("dns"), refused("tcp/443")])
        };

        assert_eq!(breaks(true), 2);
        assert_eq!(breaks(false), 1);
    }
}
