//! Handles labels that podman reports only after the start: those of a pod from `podman kube play` or the API, and
//! those of a container for which `podman generate spec` fails.
//!
//! The link is created with its labels marked as unknown, which rules never treat as having no labels. A background
//! process supplies them later.

use std::io::{self, Write as _};
use std::process::Stdio;

use serde::{Deserialize, Serialize};

use super::caller::Caller;
use super::container::{Container, LateSource};
use super::message::{self, Call};
use super::{background_command, pod, setup};
use crate::link::LinkError;

/// The verb by which the plugin calls itself.
pub(super) const VERB: &str = "await-labels";

/// The background process's task, which it gets along with the input of `setup`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    /// Where to get the labels; absent if the link has them.
    pub(super) source: Option<LateSource>,
    /// The id of the container's pod; empty where it has none.
    pub(super) pod: String,
    pub(super) netns: String,
    pub(super) caller: Caller,
}

impl Task {
    /// Starts the process.
    pub(super) fn start(&self, input: &[u8]) -> io::Result<()> {
        let mut child = background_command(VERB, self)?.stdin(Stdio::piped()).spawn()?;
        child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(input))
    }
}

/// Runs the background process: waits for the start, gives the link its labels and services, and follows its pod.
pub(super) fn supply(task: &str, call: &Call) -> Result<(), LinkError> {
    let Task { source, pod, netns, caller } = message::parse(task.as_bytes())?;
    let own = LateSource::Container(call.container_id.clone());
    let container = Container::after_start(&caller, source.as_ref().unwrap_or(&own))?;
    if source.is_some() {
        setup::supply_labels(&netns, call, &container, &caller)?;
    }
    if pod.is_empty() { Ok(()) } else { pod::follow(&pod, container, &netns, call, &caller) }
}
