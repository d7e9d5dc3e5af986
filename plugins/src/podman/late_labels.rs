//! Handles labels that podman reports only after the start: those of a pod from `podman kube play` or the API, and
//! those of a container for which `podman generate spec` fails.
//!
//! The link is created with its labels marked as unknown, which rules never treat as having no labels. A background
//! process supplies them later.

use super::container::{LateSource, PodmanContainer};
use super::label_task::LabelTask;
use super::message::{self, NetavarkCall};
use super::{pod, setup};
use crate::link::LinkError;

/// Runs the background process: waits for the start, gives the link its labels and services, and follows its pod.
pub(super) fn supply(task: &str, call: &NetavarkCall) -> Result<(), LinkError> {
    let LabelTask { source, pod, netns, caller } = message::parse(task.as_bytes())?;
    let own = LateSource::Container(call.container_id.clone());
    let container = PodmanContainer::after_start(&caller, source.as_ref().unwrap_or(&own))?;
    if source.is_some() {
        setup::supply_labels(&netns, call, &container, &caller)?;
    }
    if pod.is_empty() { Ok(()) } else { pod::follow(&pod, container, &netns, call, &caller) }
}
