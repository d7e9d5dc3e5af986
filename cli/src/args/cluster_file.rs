//! Arguments of `overlayctl diff` and `overlayctl apply`.

use std::path::PathBuf;
use std::time::Duration;

use super::duration;

#[derive(Debug, clap::Args)]
pub(crate) struct DiffArgs {
    /// The cluster file, or `-` for standard input.
    pub(crate) file: PathBuf,
    /// Check the file as `apply --prune` would.
    #[arg(long)]
    pub(crate) prune: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ApplyArgs {
    /// The cluster file, or `-` for standard input.
    pub(crate) file: PathBuf,
    /// Remove every definition that the file lacks, of any kind.
    #[arg(long)]
    pub(crate) prune: bool,
    /// Roll the changes back after this time, unless `changes confirm` is run.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) confirm: Option<Duration>,
}
