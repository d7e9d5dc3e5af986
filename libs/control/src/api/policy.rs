//! The cluster-wide policy: publishing, confirmation, rollback and status per host.

use overlay_wire::policy::PolicySet;
use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::request_table::requests;
use crate::ApiError;
use crate::time::Timestamp;

requests! {
    /// Requests about the policy of the whole cluster.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum PolicyRequest, mod calls {
        /// Publishes rules for all hosts.
        Apply {
            /// The rules, one per line, as they were written.
            text: String,
            /// Go back after so many seconds unless confirmed; absent: for good.
            confirm_s: Option<u32>,
        } => changes: true; answer: PublishedRevision,
        /// Keeps the revision that is on trial.
        Confirm => changes: true; answer: PublishedRevision,
        /// Applies an earlier revision again.
        Rollback {
            /// The revision; 0: no cluster policy, so each host's own applies.
            revision: u64,
            /// Go back after so many seconds unless confirmed; absent: for good.
            confirm_s: Option<u32>,
        } => changes: true; answer: PublishedRevision,
        /// The newest revision and who has it.
        Status => changes: false; answer: Box<ClusterPolicyStatus>,
        /// The texts to compare.
        Texts => changes: false; answer: Box<PolicyTexts>,
        /// Runs rules beside those in effect on all hosts, in place of an earlier shadow policy. They refuse nothing.
        Shadow {
            /// The rules, as they were written; absent: the shadow policy ends.
            text: Option<String>,
        } => changes: true; answer: Done,
        /// Publishes the shadow policy and ends it, unless the active policy has changed since it began.
        EnforceShadow {
            /// The shadow policy's revision. The request is refused if another one runs.
            revision: u64,
            /// Go back after so many seconds unless confirmed; absent: for good.
            confirm_s: Option<u32>,
        } => changes: true; answer: PublishedRevision,
    }
}

/// The stage of a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyStage {
    /// There is no policy of the cluster.
    None,
    /// It is permanent.
    Settled,
    /// It is rolled back unless confirmed.
    OnTrial,
    /// Nobody confirmed it in time.
    Lapsed,
}

/// A host's result for the newest revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyHostState {
    /// It is active there.
    InForce,
    /// It rolled the revision back, because no confirmation came.
    WentBack,
    /// The host could not apply it and keeps the previous one.
    Refused,
    /// It has not reported on this revision yet.
    Waiting,
    /// It does not answer; it takes the revision when it is back.
    Unreachable,
}

impl PolicyHostState {
    /// The name shown in tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::InForce => "active",
            Self::WentBack => "rolled back",
            Self::Refused => "refused",
            Self::Waiting => "waiting",
            Self::Unreachable => "unreachable",
        }
    }
}

/// One host and the newest revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyHost {
    /// Its name.
    pub name: String,
    /// Its result for the newest revision.
    pub state: PolicyHostState,
    /// The newest revision that it reported.
    pub revision: Option<u64>,
    /// Why it refused.
    pub why: Option<String>,
    /// How long ago it first reported this, in seconds.
    pub age_s: Option<u64>,
}

/// An earlier revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRevision {
    /// The revision.
    pub revision: u64,
    /// The publisher.
    pub author: String,
    /// The action that created it.
    pub made: String,
    /// When this host got it.
    pub seen: Timestamp,
    /// How many rules it has; absent: no policy of the cluster.
    pub rules: Option<usize>,
}

/// The policy of the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicyStatus {
    /// The newest revision; 0: there never was one.
    pub revision: u64,
    /// The hash that distinguishes policies with the same revision number; empty if there is none.
    pub hash: String,
    /// The publisher.
    pub author: Option<String>,
    /// The action that created it; absent if this host cannot read it.
    pub made: Option<String>,
    /// Its stage.
    pub stage: PolicyStage,
    /// On trial: the seconds left here.
    pub left_s: Option<u64>,
    /// On trial or lapsed: the revision before it; 0: none.
    pub previous: Option<u64>,
    /// The active revision on this host; 0: this host's own policy.
    pub in_force: u64,
    /// Every host, this one first.
    pub hosts: Vec<PolicyHost>,
    /// The revisions available for a rollback, newest first.
    pub history: Vec<PolicyRevision>,
}

/// A published revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedRevision {
    /// Its revision.
    pub revision: u64,
    /// The hash that distinguishes policies with the same revision number.
    pub hash: String,
    /// Rules that do not do what they seem to.
    pub notes: Vec<String>,
    /// The trial, if one was asked for.
    #[serde(default)]
    pub trial: Option<overlay_wire::definition::TrialId>,
}

/// The texts to compare.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTexts {
    /// The newest revision; 0: there never was one.
    pub revision: u64,
    /// Its rules as they were written; absent: no policy of the cluster, or one that this host cannot read.
    pub cluster: Option<String>,
    /// The policy in this host's configuration, in effect or not.
    pub local: PolicySet,
    /// The shadow policy, if one runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadow: Option<ShadowPolicy>,
}

/// A policy that runs beside the active one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShadowPolicy {
    /// The time of its writing, in Unix milliseconds.
    pub revision: u64,
    /// Its rules as they were written.
    pub text: String,
    /// The reason why it cannot be enforced now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<ApiError>,
}
