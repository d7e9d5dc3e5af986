//! A simulated cluster whose administrators change definitions, and the contract that it has to keep.
//!
//! - S19: no host has a forged version, or gives one up except for a change that was built upon it.
//! - S20: without faults, all concurrent commands count.
//! - S21: exactly the overwritten changes are named as lost, and no acknowledged change vanishes.
//! - S22: a change is on the disk of every host that its command does not name.
//! - S23: all hosts end with the same definitions, and without a problem once the losses are accepted.
//! - S24: a host starts with the definitions that it has saved.
//! - S25: one change costs few bytes.
//! - S26: the director has in effect what the store says, also right after a start.
//! - S27: a trial ends at its time on every host and for every kind, whatever the clocks say, and never runs again.
//! - S28: two files that are applied with `--prune` at once leave the contents of one.
//! - S32: a change that was rolled back outranks nothing, and a trial ends no other.
//! - S33: the definitions are those that the confirmed changes alone would give, or the change that lost is named.
//! - S34: after a file is applied with `--prune`, the end of earlier trials changes nothing.
//! - S35: the key of a removed device is banned on every host, whatever the other side of a partition did.

mod checks;
mod cluster;
mod command;
mod forger;
mod in_force;
mod model;
mod pipelines;
mod removals;
#[cfg(test)]
mod tests;
mod texts;
mod trials;

pub(crate) use self::checks::{
    AGREEMENT_TIMEOUT, MAX_CHANGE_BYTES, require_agreement, require_all_count, require_cheap_change, require_one_prune,
};
pub(crate) use self::cluster::{DefinitionCluster, MIN_HOSTS, Snapshot};
pub(crate) use self::command::Intent;
pub(crate) use self::forger::{attack, reinstall_forger};
pub(crate) use self::model::Case;
pub(crate) use self::pipelines::{PipelineCounts, Pipelines};
pub(crate) use self::removals::{require_lasting_ban, require_lasting_prune};
pub(crate) use self::texts::key_of;
pub(crate) use self::trials::require_trial_ends;
