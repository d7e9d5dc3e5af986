//! Arguments of `overlayctl changes`.

use clap::Subcommand;

#[derive(Debug, Default, Subcommand)]
pub(crate) enum Changes {
    /// The changes that are on trial, and when they are taken back. This is the default.
    #[default]
    List,
    /// The versions that were overwritten, as after a partition, and how they differ from those in force.
    Lost,
    /// Discard lost versions, so that `status` no longer reports them.
    Accept(LostChoice),
    /// Restore lost versions. Each replaces the whole definition in force.
    Restore(LostChoice),
    /// Keep all changes that are on trial.
    Confirm,
    /// Roll back all changes that are on trial.
    Rollback,
}

#[derive(Debug, clap::Args)]
pub(crate) struct LostChoice {
    /// An id from `changes lost`, or the definition's name, or its kind, such as `policy`. Each must fit one lost version.
    #[arg(value_name = "ID|NAME|KIND")]
    pub(crate) versions: Vec<String>,
    /// Every lost version.
    #[arg(long, conflicts_with = "versions")]
    pub(crate) all: bool,
}
