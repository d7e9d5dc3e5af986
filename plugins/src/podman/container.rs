//! What podman knows of a container and netavark tells no plugin: its labels, its other networks, its own wishes for DNS.
//!
//! `podman inspect` would wait for the lock that the caller holds. `podman generate spec` reads the same configuration without it.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::caller::Caller;
use super::message::or_default;
use crate::container_labels::leave_out_image;
use crate::link::{Cause, LinkError};

/// Labels that begin so are podman's own, and those of podman-compose.
const RESERVED: &str = "io.podman.";
/// The label that podman gives everything it makes for a unit of systemd.
const UNIT: &str = "PODMAN_SYSTEMD_UNIT";
/// The digits of an id of podman's.
const ID_DIGITS: usize = 64;

/// A container, or the one that holds the namespaces of a pod.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Container {
    /// The labels it was run with.
    #[serde(deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
    #[serde(rename = "Networks", alias = "networks", deserialize_with = "or_default")]
    networks: BTreeMap<String, IgnoredAny>,
    /// The id of its pod; empty where it has none.
    pod: String,
    /// Empty where it runs on a directory.
    image: String,
    /// The command line that made it, which ends with `command`.
    #[serde(rename = "containerCreateCommand", deserialize_with = "or_default")]
    made_by: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    command: Vec<String>,
}

impl Container {
    /// Asks podman. Without an answer the container must not start: a rule that denies by label would miss it.
    pub(super) fn of(caller: &Caller, id: &str) -> Result<Self, LinkError> {
        // The steps of `podman build` run in containers that podman keeps no record of.
        if !is_id(id) {
            return Ok(Self::default());
        }
        let mut container: Self = ask(caller, &["generate", "spec", "--compact", "--name=false", id])?;
        container.labels = Self::with_labels(container.labels).labels;
        if !container.labels.is_empty() && !container.image.is_empty() {
            let words = ["image", "inspect", "--format={{json .Labels}}", "--", &container.image];
            let brought: Option<BTreeMap<String, String>> = ask(caller, &words)?;
            leave_out_image(&mut container.labels, &brought.unwrap_or_default());
        }
        Ok(container)
    }

    /// One of which only the labels are known.
    pub(super) fn with_labels(mut labels: BTreeMap<String, String>) -> Self {
        labels.retain(|key, _| !key.starts_with(RESERVED));
        Self { labels, ..Self::default() }
    }

    /// Its pod, where that may have labels which it has not passed on. `podman pod create` passes on all of them.
    pub(super) fn pod_with_unknown_labels(&self) -> Option<&str> {
        Some(self.pod.as_str()).filter(|pod| !pod.is_empty() && self.labels.keys().all(|key| key == UNIT))
    }

    pub(super) fn has_several_networks(&self) -> bool {
        self.networks.len() > 1
    }

    /// Whether `podman run` or `podman create` was given this option. The rest of the configuration does not show those for DNS.
    pub(super) fn was_made_with(&self, option: &str) -> bool {
        let own = self.made_by.strip_suffix(self.command.as_slice()).unwrap_or(&self.made_by);
        own.iter().any(|word| word.split('=').next() == Some(option))
    }
}

/// Reads bytes as podman's answer.
pub(super) fn look(bytes: &[u8]) {
    let _ = serde_json::from_slice(bytes).map(|container: Container| container.was_made_with("--dns"));
}

fn is_id(id: &str) -> bool {
    id.len() == ID_DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn ask<T: DeserializeOwned>(caller: &Caller, words: &[&str]) -> Result<T, LinkError> {
    caller.ask(words).and_then(|answer| Ok(serde_json::from_slice(&answer)?)).map_err(|error| {
        let why = format!(
            "`podman {}`: {error}; the policy needs them before the container starts. Options such as --root must stand before \
             podman's command",
            words[..2].join(" ")
        );
        LinkError::new(Cause::Io, "podman does not tell the container's labels", why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specification_gives_labels_networks_and_options() {
        let container: Container = serde_json::from_str(include_str!("../../../fuzz/corpus/podman/spec")).unwrap();
        assert_eq!(container.labels["a"], "b");
        assert!(container.has_several_networks() && is_id(&container.image));
        assert!(container.was_made_with("--dns") && !container.was_made_with("--dns-search"));
    }

    #[test]
    fn arguments_of_the_containers_program_are_no_options_of_podman() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect();
        let (made_by, command) = (words("podman run --dns-search=a box server --dns"), words("server --dns"));
        let container = Container { made_by, command, ..Container::default() };
        assert!(container.was_made_with("--dns-search") && !container.was_made_with("--dns"));
    }
}
