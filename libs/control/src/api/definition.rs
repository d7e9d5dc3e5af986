//! The cluster's definitions of every kind, as `overlayctl` reads and changes them.
//!
//! Texts are in their *plain* form, which has only what an administrator wrote:
//!
//! | Kind | Name | Text |
//! | --- | --- | --- |
//! | Policy | Empty | The rules |
//! | Network | The network | [`NetworkDefinition`] as JSON |
//! | Service | The service | [`overlay_wire::service::ServiceDefinition`] as JSON |
//! | Public address | The service | [`overlay_wire::edge::PublicAddresses`] as JSON |
//! | Egress | The rule | The content of [`overlay_wire::edge::EdgeDefinition::Egress`] as JSON |
//! | Grant | `PREFIX to HOST` | `{}` |
//! | Device | The device | [`DeviceDefinition`](super::DeviceDefinition) as JSON |
//! | Host | The host | Its `subnets` and `labels` as JSON |
//! | The kinds of sites and the mesh | As in their file | Their table as JSON |
//! | [`SETUP_RECORD`] | `setup` | A JSON object that only `overlayctl` reads |

use std::collections::BTreeSet;

use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind, TrialId, VersionId};
use overlay_wire::gossip::NetworkMode;
use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::error::ApiError;
use super::request_table::requests;
use crate::time::Timestamp;

/// The kind under which `setup` and `node add` record the definitions that they have written.
///
/// It lies far above the kinds that administrators define, and is not among [`DefinitionKind::ALL`].
pub const SETUP_RECORD: DefinitionKind = DefinitionKind(128);

requests! {
    /// Requests about definitions.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum DefinitionRequest, mod calls {
        /// The active definitions.
        Read {
            /// Only these.
            only: Option<Vec<DefinitionId>>,
        } => changes: false; answer: DefinitionList,
        /// The effect that changes would have. It needs no right in the cluster.
        Check(request: ChangeSet) => changes: false; answer: ChangeReport,
        /// Makes all of these changes, or none.
        Write(request: ChangeSet) => changes: true; answer: ChangeReport,
        /// The same for changes that remove all that a file lacks. It fails with `STALE` if there is more to remove by now.
        Prune(request: PruneRequest) => changes: true; answer: ChangeReport,
        /// The trials that are running.
        Trials => changes: false; answer: Vec<RunningTrial>,
        /// Keeps all changes on trial.
        Confirm => changes: true; answer: Done,
        /// Rolls them back now.
        Rollback => changes: true; answer: Done,
        /// Keeps the changes of one trial.
        ConfirmTrial {
            /// The trial.
            id: TrialId,
        } => changes: true; answer: Done,
        /// Rolls them back now.
        RollbackTrial {
            /// The trial.
            id: TrialId,
        } => changes: true; answer: Done,
        /// The versions that the cluster has lost.
        Lost => changes: false; answer: Vec<LostVersion>,
        /// Accepts the loss of versions.
        Accept {
            /// The versions.
            versions: Vec<VersionId>,
        } => changes: true; answer: Done,
        /// Restores lost versions.
        Restore {
            /// The versions, at most one of each definition.
            versions: Vec<VersionId>,
            /// The versions that they replace. If others are active, the request fails with `STALE`.
            replaces: Vec<VersionId>,
        } => changes: true; answer: Done,
    }
}

/// The active definitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionList {
    /// The definitions, by key.
    pub definitions: Vec<DefinitionInfo>,
    /// Remarks about anything that a full list leaves out, or that may not last.
    pub notes: Vec<String>,
    /// For a full list, the definitions whose last change is on trial.
    #[serde(default)]
    pub on_trial: Vec<DefinitionId>,
    /// For a full list, the rights of the members that have any, by their names.
    #[serde(default)]
    pub rights: std::collections::BTreeMap<String, Vec<String>>,
}

/// A definition in effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionInfo {
    /// Its kind and name.
    pub key: DefinitionId,
    /// Its text.
    pub text: String,
    /// The base for a change of it.
    pub base: BaseVersion,
}

/// The state of a definition that a change was made from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BaseVersion {
    /// The change replaces whatever is active.
    Any,
    /// There was no such definition.
    Absent,
    /// This version was active.
    Version(VersionId),
    /// This version was active, and its trial had run out.
    Lapsed(VersionId),
}

/// Changes that belong together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeSet {
    /// The changes. If the base of one is outdated, the request fails with `STALE`.
    pub changes: Vec<DefinitionChange>,
    /// The time after which they are rolled back unless confirmed, in milliseconds.
    pub trial_ms: Option<u64>,
    /// The source of the texts.
    pub source: ChangeSource,
    /// The keys that a command's options name. It may remove no other guard of a site. A file has none, because all of it is meant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_keys: Option<NamedKeys>,
}

/// The keys of a definition that a command's options mention.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedKeys {
    /// Those that it sets, or changes a part of.
    pub set: BTreeSet<String>,
    /// Those that it removes.
    pub unset: BTreeSet<String>,
    /// Those in the rules that it sets.
    pub in_rules: BTreeSet<String>,
}

/// Changes after which some kinds have only the definitions that the sender knows of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneRequest {
    /// The changes, including the removals.
    pub changes: ChangeSet,
    /// The kinds; `None` for all.
    pub kinds: Option<Vec<DefinitionKind>>,
    /// The definitions of these kinds that the sender has seen, and leaves alone.
    pub kept: Vec<DefinitionId>,
}

/// Changes that are rolled back together unless somebody confirms them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTrial {
    /// Its id.
    #[serde(default)]
    pub id: Option<TrialId>,
    /// The host on which they were made.
    pub author: String,
    /// The end, by this host's clock.
    pub until: Timestamp,
    /// The definitions.
    pub keys: Vec<DefinitionId>,
}

/// The source of changed texts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeSource {
    /// A command for one kind. The daemon may complete a text from the present state, as with the hosts of a new site.
    #[default]
    Command,
    /// The cluster's file, or a restored version. Texts count as they are, and a host that is missing only causes a note.
    File,
}

/// A new text for a definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionChange {
    /// Its kind and name.
    pub key: DefinitionId,
    /// The state that the change was made from.
    pub base: BaseVersion,
    /// The text; `None` for a removal.
    pub text: Option<String>,
}

/// The effect of a [`ChangeSet`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeReport {
    /// The definitions that change.
    pub changed: Vec<DefinitionId>,
    /// The errors. If there are any, nothing was changed.
    pub faults: Vec<DefinitionFault>,
    /// Messages for the user, including the hosts that were not reached.
    pub notes: Vec<String>,
    /// The trial, if one was asked for.
    #[serde(default)]
    pub trial: Option<TrialId>,
}

impl ChangeReport {
    /// Converts it to the answer of an ordinary command.
    ///
    /// # Errors
    /// With its first fault.
    pub fn into_done(self) -> Result<Done, ApiError> {
        match self.faults.into_iter().next() {
            Some(fault) => Err(fault.error),
            None => Ok(Done { changed: !self.changed.is_empty(), notes: self.notes }),
        }
    }
}

/// An error in one definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionFault {
    /// The definition.
    pub key: DefinitionId,
    /// The key inside it, such as `hosts`, if the error has one.
    pub field: Option<String>,
    /// The refusal.
    pub error: ApiError,
}

/// A version that the cluster has lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostVersion {
    /// The definition.
    pub key: DefinitionId,
    /// The lost version.
    pub lost: VersionSummary,
    /// The version that overwrote it. Without one, it is still active on this host, but the other members do not accept it.
    pub overwritten_by: Option<VersionSummary>,
}

/// One version of a definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionSummary {
    /// Its id.
    pub id: VersionId,
    /// The host on which it was written.
    pub author: String,
    /// The time of writing.
    pub written: Timestamp,
    /// Its text; `None` for a removal.
    pub text: Option<String>,
}

/// The options of a network that an administrator has defined.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkDefinition {
    /// The way in which its containers are linked.
    pub mode: NetworkMode,
    /// Whether there is no way to the outside.
    pub internal: bool,
    /// The ranges that its blocks must lie in, if any.
    pub pool: Vec<Prefix>,
}
