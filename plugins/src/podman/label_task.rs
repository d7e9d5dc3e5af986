//! Starts the background process that supplies late labels.

use std::io::{self, Write as _};
use std::process::Stdio;

use serde::{Deserialize, Serialize};

use super::background_command;
use super::caller::PodmanProcess;
use super::container::LateSource;

/// The verb by which the plugin calls itself.
pub(super) const VERB: &str = "await-labels";

/// The background process's task, which it gets along with the input of `setup`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LabelTask {
    /// Where to get the labels; absent if the link has them.
    pub(super) source: Option<LateSource>,
    /// The id of the container's pod; empty where it has none.
    pub(super) pod: String,
    pub(super) netns: String,
    pub(super) caller: PodmanProcess,
}

impl LabelTask {
    /// Starts the process.
    pub(super) fn start(&self, input: &[u8]) -> io::Result<()> {
        let mut child = background_command(VERB, self)?.stdin(Stdio::piped()).spawn()?;
        child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(input))
    }
}
