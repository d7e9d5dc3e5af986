//! Finds podman's containers whose `overlay.*` labels have no effect.
//!
//! podman never calls the plugin for them, and nothing of podman keeps running that the daemon could ask. So `doctor` runs podman.

use std::collections::BTreeMap;
use std::io;
use std::process::Command;

use overlay_control::api::{Finding, FindingStatus};
use overlay_control::first_names;
use serde::Deserialize;

use super::{DRIVER, settings};

/// An entry of `podman ps`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PsEntry {
    names: Vec<String>,
    labels: Option<BTreeMap<String, String>>,
    networks: Option<Vec<String>>,
    /// The id of its pod, or empty.
    pod: String,
}

/// The finding for `doctor`; `None` unless the plugin is installed and the caller is root.
#[must_use]
pub fn check_labels() -> Option<Finding> {
    if !rustix::process::geteuid().is_root() || !settings::plugins().join(DRIVER).exists() {
        return None;
    }
    let finding = |status, why| Finding { check: "podman-labels".to_owned(), status, why, fix: None, undo: None };
    Some(match labelled_outside() {
        Err(error) => finding(FindingStatus::Skipped, format!("podman does not list its containers: {error}")),
        Ok(names) if names.is_empty() => {
            finding(FindingStatus::Ok, "all containers with `overlay.*` labels are in the overlay".to_owned())
        }
        Ok(names) => Finding {
            fix: Some("create them again in a network with the driver `overlayd`; podman-compose keeps an existing network until you remove it".to_owned()),
            ..finding(
                FindingStatus::Bad,
                format!("the `overlay.*` labels of {} have no effect", first_names(names.into_iter())),
            )
        },
    })
}

fn labelled_outside() -> io::Result<Vec<String>> {
    let containers: Vec<PsEntry> = serde_json::from_str(&podman(&["ps", "--format", "json"])?)?;
    let networks = podman(&["network", "ls", "--quiet", "--filter", &format!("driver={DRIVER}")])?;
    let is_attached =
        |container: &PsEntry| container.networks.iter().flatten().any(|name| networks.lines().any(|ours| ours == name));
    let is_pod_attached =
        |pod: &str| !pod.is_empty() && containers.iter().any(|other| other.pod == pod && is_attached(other));

    let labelled = containers
        .iter()
        .filter(|container| container.labels.iter().flatten().any(|(key, _)| key.starts_with("overlay.")));
    let outside = labelled.filter(|container| !is_attached(container) && !is_pod_attached(&container.pod));
    Ok(outside.filter_map(|container| container.names.first().cloned()).collect())
}

/// Runs podman with a time limit, because it waits for the lock of any container that is starting.
fn podman(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("timeout").args(["10", "podman"]).args(arguments).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("{} {}", output.status, String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
