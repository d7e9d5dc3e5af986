//! The labels of a pod that `podman kube play` or podman's API made.
//!
//! Such a pod does not copy its labels to the container that holds its network, and podman tells them only once the pod has started. So
//! the link is made with labels that are unknown, which no rule takes for none, and a process stays behind to supply them.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::process::Stdio;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::caller::Caller;
use super::container::Container;
use super::message::{self, Call};
use super::{setup, staying};
use crate::link::{Cause, LinkError};

/// The verb by which the plugin calls itself.
pub(super) const VERB: &str = "await-pod-labels";
/// How long a pod may take to start: its init containers run to their end meanwhile.
const PATIENCE: Duration = Duration::from_secs(24 * 3600);

/// What the process is told, beside the input of `setup`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) pod: String,
    pub(super) netns: String,
    pub(super) caller: Caller,
}

impl Task {
    /// Starts the process.
    pub(super) fn start(&self, input: &[u8]) -> io::Result<()> {
        let mut child = staying(VERB, self)?.stdin(Stdio::piped()).spawn()?;
        child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(input))
    }
}

/// The process: waits for the pod, and gives its link the labels and services.
pub(super) fn await_labels(task: &str, call: &Call) -> Result<(), LinkError> {
    let Task { pod, netns, caller } = message::parse(task.as_bytes())?;
    let answer = caller.ask_within(&["pod", "inspect", "--format={{json .Labels}}", "--", &pod], PATIENCE);
    let answer = answer
        .map_err(|error| LinkError::new(Cause::Io, "podman does not tell the pod's labels", error.to_string()))?;
    let labels: Option<BTreeMap<String, String>> = message::parse(&answer)?;
    setup::supply_labels(&netns, call, &Container::with_labels(labels.unwrap_or_default()), &caller)
}
