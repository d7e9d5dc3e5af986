//! Arguments of `overlayctl changes`.

use clap::Subcommand;
use overlay_wire::definition::TrialId;

#[derive(Debug, Default, Subcommand)]
pub(crate) enum ChangesCommand {
    /// The changes that are on trial, and when they are rolled back. This is the default.
    #[default]
    List,
    /// The versions that were overwritten, as after a partition, and how they differ from those in effect.
    Lost,
    /// Discard lost versions, so that `status` no longer reports them.
    Accept(LostVersionArgs),
    /// Restore lost versions. Each replaces the whole active definition.
    Restore(LostVersionArgs),
    /// Keep the changes of one trial, or of all. It exits with 5 if that trial, or this host's own, was rolled back.
    Confirm(TrialIdArgs),
    /// Roll back the changes of one trial, or of all.
    Rollback(TrialIdArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct TrialIdArgs {
    /// The id that `apply --confirm` has printed. Without it, all trials of the cluster end.
    pub(crate) id: Option<TrialId>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct LostVersionArgs {
    /// An id from `changes lost`, or the definition's name, or its kind, such as `policy`. Each must match exactly one lost version.
    #[arg(value_name = "ID|NAME|KIND")]
    pub(crate) versions: Vec<String>,
    /// Every lost version.
    #[arg(long, conflicts_with = "versions")]
    pub(crate) all: bool,
}
