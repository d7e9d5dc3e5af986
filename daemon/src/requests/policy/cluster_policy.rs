//! The policy of the whole cluster: changes are written to the store; status is put together from what the director published.

mod own_defaults;
mod shadow;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use overlay_config::MembershipMode;
use overlay_control::ProblemCode;
use overlay_control::api::{
    BaseVersion, ChangeSet, ChangeSource, ClusterPolicyStatus, DefinitionChange, PolicyHost, PolicyHostState,
    PolicyRequest, PolicyRevision, PolicyStage, PolicyTexts, Problem, PublishedRevision, Response,
};
use overlay_control::{ApiError, Code, check_default_line, first_names};
use overlay_director::definitions::{Proposal, ProposalReview, TrialVerdict};
use overlay_director::{
    ClockReading, PeerTable, PolicyChange, describe_origin, no_policy_right, plain_policy, policy_edit, review_policy,
};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_routing::gossip::{MemberState, MemberView};
use overlay_routing::policy::{PastPolicy, read_rules, stored};
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::membership::document::MAX_TRIAL_SECS;
use overlay_wire::membership::{PolicyDocument, PolicyOutcome};
use overlay_wire::policy::{DefaultPolicy, PolicyFile, PolicyFileError, PolicySet, written_text};

use self::own_defaults::OwnDefaults;
use crate::membership::MembershipState;
use crate::process::clock::unix_ms;
use crate::requests::policy::PolicyRequests;
use crate::requests::policy::policy_notes::lost_protection;
use crate::requests::traffic::assessment::shortfall;
use crate::requests::writing::{AreaFuture, CommittedChange, DefinitionArea, DefinitionWriter};
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::settings::{DaemonSettings, check_service_addresses};

/// The shortest trial. It leaves time to type and deliver a confirmation.
const MIN_TRIAL_SECS: u32 = 5;
/// The time after which a reachable host should have a revision.
const SPREAD_TIME: Duration = Duration::from_secs(30);
/// The longest that a change waits for the hosts' kernels.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The poll interval of that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn hex(hash: &[u8; 32]) -> String {
    hash.iter().take(6).fold(String::new(), |mut text, byte| {
        // Writing to a string does not fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn check_trial(confirm_s: Option<u32>) -> Result<(), ApiError> {
    match confirm_s {
        Some(seconds) if !(MIN_TRIAL_SECS..=MAX_TRIAL_SECS).contains(&seconds) => Err(ApiError::new(
            Code::Invalid,
            format!("a trial of {seconds} s is refused"),
            format!("it may last from {MIN_TRIAL_SECS} s to a day"),
            "give a duration in this range, as in --confirm 60s",
        )),
        _ => Ok(()),
    }
}

fn parse(text: &str, settings: &DaemonSettings) -> Result<PolicyFile, ApiError> {
    let file: PolicyFile = text.parse().map_err(|error: PolicyFileError| {
        let next = match error {
            PolicyFileError::Line(_) => "correct the line named",
            PolicyFileError::Empty => "write rules or a `default` line; revision 0 ends the cluster's policy",
        };
        ApiError::new(Code::Policy, "nothing was changed", error.to_string(), next)
    })?;
    overlay_control::check_rules(&file.policy.rules)?;
    check_service_addresses(&file.policy.rules, &settings.config.load())?;
    Ok(file)
}

#[derive(Debug)]
pub(crate) struct ClusterPolicyRequests {
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) policy_state: Arc<ClusterPolicyState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) policy_requests: Arc<PolicyRequests>,
    pub(crate) writer: Arc<DefinitionWriter>,
}

impl ClusterPolicyRequests {
    pub(crate) async fn cluster_policy(&self, request: PolicyRequest) -> Result<Response, ApiError> {
        self.check_role()?;
        match request {
            PolicyRequest::Apply { text, confirm_s } => self.apply(text, confirm_s).await,
            PolicyRequest::Confirm => self.confirm().await,
            PolicyRequest::Rollback { revision, confirm_s } => self.roll_back(revision, confirm_s).await,
            PolicyRequest::Status => Ok(Response::ClusterPolicy(Box::new(self.policy_status()))),
            PolicyRequest::Texts => {
                let state = self.policy_state.state.load();
                Ok(Response::PolicyTexts(Box::new(PolicyTexts {
                    revision: state.tracker.newest().map_or(0, |newest| newest.revision),
                    cluster: state.tracker.document().and_then(|document| document.rules.as_deref()).map(written_text),
                    local: self.settings.config.load().policy.as_ref().clone(),
                    shadow: self.shadow_policy(&self.writer.current()),
                })))
            }
            PolicyRequest::Shadow { text: Some(text) } => self.start_shadow(parse(&text, &self.settings)?).await,
            PolicyRequest::Shadow { text: None } => self.stop_shadow().await,
            PolicyRequest::EnforceShadow { revision, confirm_s } => self.enforce_shadow(revision, confirm_s).await,
        }
    }

    fn check_role(&self) -> Result<(), ApiError> {
        if self.settings.config.load().role != MembershipMode::Certified {
            return Err(ApiError::new(
                Code::Unsupported,
                "this cluster has no policy for all hosts",
                "its members are listed in each host's file, and signing a policy for all needs a permission in a certificate",
                "`overlayctl policy apply FILE --local` on each host, or create a cluster with `overlayctl init`",
            ));
        }
        Ok(())
    }

    async fn apply(&self, text: String, confirm_s: Option<u32>) -> Result<Response, ApiError> {
        // An error in the request is named before a missing right.
        check_trial(confirm_s)?;
        parse(&text, &self.settings)?;
        self.check_right()?;

        let changes = ChangeSet {
            named_keys: None,
            changes: vec![DefinitionChange { key: stored::key(), base: BaseVersion::Any, text: Some(text) }],
            trial_ms: confirm_s.map(|seconds| u64::from(seconds) * 1000),
            source: ChangeSource::Command,
        };
        self.written(self.writer.change(&[self], changes).await?)
    }

    async fn confirm(&self) -> Result<Response, ApiError> {
        self.check_right()?;
        self.written(self.writer.end_trials(&[self], TrialVerdict::Confirm, None).await?)
    }

    /// Publishes an earlier revision's rules as they were, even if this release cannot read them.
    async fn roll_back(&self, revision: u64, confirm_s: Option<u32>) -> Result<Response, ApiError> {
        let edit_from = |current: &Definitions| {
            let now = ClockReading { instant: Instant::now(), unix_ms: unix_ms() };
            let change = PolicyChange::Rollback(revision, confirm_s);
            policy_edit(change, &self.policy_state.state.load().tracker, current, now).map(|made| made.edit)
        };
        check_trial(confirm_s)?;
        self.check_right().or_else(|no_right| edit_from(&self.writer.current()).and(Err(no_right)))?;

        let transaction = self.writer.begin().await?;
        let edits = vec![edit_from(&transaction.current)?];
        let past = self.past_policy(revision);
        let mut notes = self.rollback_notes(past.as_ref());
        if let Some(past) = &past {
            notes.extend(self.check_own_defaults(&transaction.current, past.default)?);
        }

        let review = ProposalReview { edits, faults: Vec::new(), notes };
        self.written(self.writer.carry_out(transaction, &[self], review).await?)
    }

    fn check_right(&self) -> Result<(), ApiError> {
        if self.writer.has_right() { Ok(()) } else { Err(no_policy_right(&self.gossip_view.view.load().members)) }
    }

    /// Returns the answer that names the revision of a change, or the active one if there was nothing to do.
    fn written(&self, committed: CommittedChange) -> Result<Response, ApiError> {
        let trial = committed.report.trial;
        let notes = committed.report.into_done()?.notes;

        let policy = committed.entries.first().map(|entry| stored::read(entry));
        let policy = policy.or_else(|| stored::current(&self.writer.current()));
        let (revision, hash) = policy.map(|policy| (policy.revision, hex(&policy.hash))).unwrap_or_default();
        Ok(Response::PolicyWritten(PublishedRevision { revision, hash, notes, trial }))
    }

    /// Returns the warnings about a proposal's rules.
    fn rule_notes(&self, proposal: &Proposal) -> Vec<String> {
        let before = self.policy_state.active(&self.settings);
        let text = proposal.changes.get(&stored::key()).and_then(Option::as_deref);
        let Some(Ok(file)) = text.map(str::parse::<PolicyFile>) else {
            return Vec::from_iter(lost_protection(&before, &self.settings.config.load().policy));
        };

        let mut notes = self.policy_requests.warnings_after(&file.policy, &proposal.changes);
        notes.extend(lost_protection(&before, &file.policy));
        notes
    }

    /// Checks that a new policy loosens no default that its author has not named. Returns a note on those that are unknown.
    fn check_defaults(&self, current: &Definitions, file: &PolicyFile) -> Result<Option<String>, ApiError> {
        check_default_line(file, self.active_default(current))?;
        self.check_own_defaults(current, file.policy.default)
    }

    /// Checks a policy's default against those of the other hosts' own policies, if it would end these.
    fn check_own_defaults(&self, current: &Definitions, default: DefaultPolicy) -> Result<Option<String>, ApiError> {
        if self.stored_rules(current).is_some() {
            return Ok(None);
        }

        let view = self.gossip_view.view.load();
        let members = view
            .members
            .iter()
            .map(|member| (member.name.as_str(), member.host_record.as_ref().map_or(0, |record| record.features)));
        OwnDefaults::from_features(members).check(default)
    }

    fn active_default(&self, current: &Definitions) -> DefaultPolicy {
        match self.stored_rules(current).and_then(|text| text.parse::<PolicySet>().ok()) {
            Some(policy) => policy.default,
            None => self.policy_state.active(&self.settings).default,
        }
    }

    /// Returns the cluster's rules from the store, because the director may not have applied its newest revision yet.
    fn stored_rules(&self, current: &Definitions) -> Option<String> {
        plain_policy(current.current(&stored::key())?, &self.policy_state.state.load().tracker, unix_ms())
    }

    /// Returns an earlier revision's policy, unless it has none or this release cannot read it.
    fn past_policy(&self, revision: u64) -> Option<PolicySet> {
        let state = self.policy_state.state.load();
        let history = state.tracker.history();
        let text = history.iter().find(|past| past.revision == revision).and_then(|past| past.rules.as_deref());
        read_rules(text?).ok()
    }

    fn rollback_notes(&self, past: Option<&PolicySet>) -> Vec<String> {
        let own = Arc::clone(&self.settings.config.load().policy);
        let policy = past.unwrap_or(&own);

        let mut notes = self.policy_requests.policy_warnings(policy);
        notes.extend(lost_protection(&self.policy_state.active(&self.settings), policy));
        notes
    }

    /// The newest revision and its state on each host.
    fn policy_status(&self) -> ClusterPolicyStatus {
        let (state, now) = (self.policy_state.state.load(), Instant::now());
        let tracker = &state.tracker;
        let (newest, document) = (tracker.newest(), tracker.document());
        let trial = document.and_then(|document| document.trial.as_ref());
        let stage = match (newest, trial) {
            (None, _) => PolicyStage::None,
            (Some(_), Some(_)) if tracker.has_lapsed() => PolicyStage::Lapsed,
            (Some(_), Some(_)) => PolicyStage::OnTrial,
            (Some(_), None) => PolicyStage::Settled,
        };
        let store = self.writer.current();
        let overwritten = stored::overwritten_revisions(&store, tracker.history());
        let covered = store.register(&stored::key()).and_then(|register| register.covered(unix_ms()));
        let previous = trial.map(|trial| match covered {
            Some(entry) => entry.version().rank,
            None => trial.previous.as_ref().map_or(0, |previous| previous.revision),
        });
        let past = |past: &PastPolicy| PolicyRevision {
            revision: past.revision,
            author: self.policy_author(past.author),
            made: if overwritten.contains(&past.revision) {
                format!("{}; overwritten by a concurrent change", describe_origin(past.made))
            } else {
                describe_origin(past.made)
            },
            seen: (UNIX_EPOCH + Duration::from_secs(past.seen)).into(),
            rules: past.rules.as_ref().map(|text| text.parse::<PolicySet>().map_or(0, |policy| policy.rules.len())),
        };
        ClusterPolicyStatus {
            revision: newest.map_or(0, |newest| newest.revision),
            hash: newest.map_or_else(String::new, |newest| hex(&newest.hash)),
            author: newest.map(|newest| self.policy_author(newest.author)),
            made: document.map(|document| describe_origin(document.made)),
            stage,
            left_s: tracker.deadline().map(|at| at.saturating_duration_since(now).as_secs_f64().ceil() as u64),
            previous,
            in_force: tracker.active_rules().filter(|rules| rules.text.is_some()).map_or(0, |rules| rules.revision),
            hosts: self.policy_hosts(now),
            history: tracker.history().iter().rev().map(past).collect(),
        }
    }

    fn policy_author(&self, host: HostId) -> String {
        if host == self.host_info.id {
            self.settings.config.load().node.name.clone()
        } else {
            self.gossip_view.name_of(host, &self.peer_table)
        }
    }

    /// The other hosts that have come so far with the newest revision. Configured members take no part in the cluster's policy.
    fn members_in(&self, state: PolicyHostState) -> BTreeSet<HostId> {
        let hosts = self.policy_hosts(Instant::now());
        let names: BTreeSet<&String> = hosts.iter().filter(|host| host.state == state).map(|host| &host.name).collect();

        let view = self.gossip_view.view.load();
        let certified = view.members.iter().filter(|member| member.authority.certificate().is_some());
        certified.filter(|member| names.contains(&member.name)).map(|member| member.host).collect()
    }

    fn policy_hosts(&self, now: Instant) -> Vec<PolicyHost> {
        let (state, heard, view) =
            (self.policy_state.state.load(), self.policy_state.member_statuses.load(), self.gossip_view.view.load());
        let Some(newest) = state.tracker.newest() else { return Vec::new() };
        let own_name = self.settings.config.load().node.name.clone();
        let own = std::iter::once((self.host_info.id, own_name, true));
        let members = view.members.iter().map(|member| {
            let is_live = matches!(member.state, MemberState::Up | MemberState::Degraded);
            (member.host, member.name.clone(), is_live)
        });
        let is_saved = self.member_state.store.has_policy(newest.revision, &newest.hash);
        let host = |(host, name, is_live): (HostId, String, bool)| {
            let reported = heard.get(&host);
            let of_newest =
                reported.filter(|(status, _)| (status.revision, status.hash) == (newest.revision, newest.hash));
            let state = match of_newest.map(|(status, _)| status.outcome) {
                _ if !is_live => PolicyHostState::Unreachable,
                // Success is not reported until the revision is on disk.
                _ if host == self.host_info.id && !is_saved => PolicyHostState::Waiting,
                Some(PolicyOutcome::Applied) => PolicyHostState::InForce,
                Some(PolicyOutcome::Lapsed) => PolicyHostState::WentBack,
                Some(PolicyOutcome::Refused) => PolicyHostState::Refused,
                None => PolicyHostState::Waiting,
            };
            PolicyHost {
                name,
                state,
                revision: reported.map(|(status, _)| status.revision),
                why: of_newest.map(|(status, _)| status.reason.clone()).filter(|reason| !reason.is_empty()),
                age_s: reported.map(|(_, since)| now.saturating_duration_since(*since).as_secs()),
            }
        };
        own.chain(members).map(host).collect()
    }

    /// Names the members that have been reachable for long without reporting the newest revision.
    fn lagging_hosts(&self) -> Option<Problem> {
        let heard = self.policy_state.member_statuses.load();
        let (own, known_since) = heard.get(&self.host_info.id)?;
        let is_lagging = |member: &&MemberView| {
            let has_it = heard
                .get(&member.host)
                .is_some_and(|(theirs, _)| theirs.revision == own.revision && theirs.hash == own.hash);
            let had_time = member.state == MemberState::Up && member.since.max(*known_since).elapsed() >= SPREAD_TIME;
            let has_just_changed = heard.get(&member.host).is_some_and(|(_, since)| since.elapsed() < SPREAD_TIME);
            !has_it && had_time && !has_just_changed && member.authority.certificate().is_some()
        };

        let names =
            first_names(self.gossip_view.view.load().members.iter().filter(is_lagging).map(|member| &member.name));
        (own.revision > 0 && !names.is_empty()).then(|| Problem {
            code: ProblemCode::PolicyNotEverywhere.into(),
            what: format!("revision {} of the cluster's policy is not active on {names}", own.revision),
            why: format!("these hosts answer, but have had another policy for over {} s", SPREAD_TIME.as_secs()),
            next: "compare `overlayctl policy status` here and there, and apply the policy again".to_owned(),
        })
    }

    /// Problems with the cluster's policy. Only its author names the hosts that have refused it.
    pub(crate) fn policy_problems(&self) -> Vec<Problem> {
        let state = self.policy_state.state.load();
        let Some(newest) = state.tracker.newest() else { return Vec::new() };
        let mut problems = Vec::from_iter(self.lagging_hosts());
        if let Some(refusal) = state.tracker.refusal() {
            let active = match state.tracker.active_rules().filter(|rules| rules.text.is_some()) {
                Some(rules) => format!("revision {} stays active", rules.revision),
                None => "this host's own policy stays active".to_owned(),
            };
            problems.push(Problem {
                code: ProblemCode::PolicyRefused.into(),
                what: format!("revision {} of the cluster's policy is not active here: {active}", newest.revision),
                why: refusal.to_string(),
                next: "bring overlayd here to the release of the host that published it, or publish rules that all \
                       hosts know; `overlayctl policy status` names the hosts"
                    .to_owned(),
            });
        }
        if newest.author == self.host_info.id {
            let hosts = self.policy_hosts(Instant::now());
            let mut refusing: Vec<String> = hosts
                .iter()
                .skip(1)
                .filter(|host| host.state == PolicyHostState::Refused)
                .map(|host| host.name.clone())
                .collect();
            refusing.sort();
            if !refusing.is_empty() {
                problems.push(Problem {
                    code: ProblemCode::PolicyNotEverywhere.into(),
                    what: format!(
                        "revision {} of the cluster's policy is not active on {}",
                        newest.revision,
                        refusing.join(", ")
                    ),
                    why: "these hosts could not take it and keep the one before".to_owned(),
                    next: "`overlayctl policy status` has each host's reason".to_owned(),
                });
            }
        }
        problems
    }
}

impl DefinitionArea for ClusterPolicyRequests {
    fn kinds(&self) -> &'static [DefinitionKind] {
        &[DefinitionKind::POLICY]
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        Box::pin(async move {
            let mut review = review_policy(proposal, &self.policy_state.state.load().tracker, Instant::now());
            // Rules that stay may name something that goes.
            let removes =
                proposal.changes.iter().any(|(key, text)| text.is_none() && key.kind != DefinitionKind::POLICY);
            if review.edits.is_empty() && !removes {
                return Ok(review);
            }

            let key = stored::key();
            let text = proposal.changes.get(&key).and_then(Option::as_deref).filter(|_| !review.edits.is_empty());
            if let Some(Ok(file)) = text.map(str::parse::<PolicyFile>) {
                let checked = check_service_addresses(&file.policy.rules, &self.settings.config.load())
                    .and_then(|()| self.check_defaults(&proposal.current, &file));
                match checked {
                    Ok(note) => review.notes.extend(note),
                    Err(error) => review.refuse(&key, None, error),
                }
            }
            match self.check_role() {
                Ok(()) => review.notes.extend(self.rule_notes(proposal)),
                Err(error) => review.refuse(&key, None, error),
            }
            Ok(review)
        })
    }

    fn settle<'a>(&'a self, _changed: &'a [DefinitionId]) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async move {
            let deadline = Instant::now() + SETTLE_TIME;
            let revision = stored::current(&self.writer.current()).map(|policy| policy.revision);
            let own_status = || self.policy_state.state.load().tracker.status();
            let is_judged_here = || own_status().is_some_and(|status| Some(status.revision) >= revision);
            let is_settled = || is_judged_here() && self.members_in(PolicyHostState::Waiting).is_empty();
            while !is_settled() && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
            }

            // A host that has just gone down still counts as waiting.
            let slow = self.writer.prober.ask_clocks_of(self.members_in(PolicyHostState::Waiting)).await;
            let mut lacking = self.members_in(PolicyHostState::Refused);
            lacking.extend(slow.into_keys());
            if !is_judged_here() || self.policy_state.state.load().tracker.refusal().is_some() {
                lacking.insert(self.host_info.id);
            }

            let mut notes: Vec<String> =
                self.policy_problems().iter().map(|problem| format!("{}: {}", problem.what, problem.why)).collect();
            let names = first_names(lacking.into_iter().map(|host| self.policy_author(host)));
            if !names.is_empty() {
                notes.push(shortfall(format!("the policy is not active on {names}; see `overlayctl policy status`")));
            }
            Ok(notes)
        })
    }

    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        plain_policy(entry, &self.policy_state.state.load().tracker, now_ms)
    }

    fn export_notes(&self, current: &Definitions, _now_ms: u64) -> Vec<String> {
        let error = stored::current(current).and_then(|policy| PolicyDocument::parse(&policy.text).err());
        let unreadable = error.map(|error| format!("the policy is left out, because {error}"));
        let shadow = stored::shadow(current).map(|_| "the shadow policy is left out".to_owned());
        unreadable.into_iter().chain(shadow).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trial_under_five_seconds_or_over_a_day_is_refused() {
        let accepted = [4, 5, 86_400, 86_401].map(|seconds| check_trial(Some(seconds)).is_ok());
        assert_eq!(accepted, [false, true, true, false]);
    }
}
