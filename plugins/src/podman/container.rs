//! Asks podman for the container details that netavark does not pass to plugins: labels, other networks and DNS
//! settings.
//!
//! `podman inspect` would wait for the lock that the caller holds. `podman generate spec` reads the same configuration without it.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use overlay_wire::gossip::WeakLabels;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::caller::PodmanProcess;
use super::message::or_default;
use crate::container_labels::remove_image_labels;
use crate::identity::{self, PODMAN_UNIT};
use crate::implied_service::{ContainerOrigin, ServiceDefaults, has_tcp, tcp_ports};
use crate::link::{LinkError, LinkErrorKind};

/// Labels with this prefix belong to podman or podman-compose.
const RESERVED: &str = "io.podman.";
/// The number of digits in a podman id.
const ID_DIGITS: usize = 64;
/// The timeout for a podman query that needs no lock. It usually takes about 40 ms, but much longer while the host is
/// booting.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a start may take, which includes running a pod's init containers to completion.
const START_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Makes `podman container inspect` print the fields of [`PodmanContainer`] that labels depend on.
const INSPECTED: &str = concat!(
    r#"--format={"labels":{{json .Config.Labels}},"image":{{json .Image}},"#,
    // Naming `ExposedPorts` would fail with a podman that lacks the field.
    r#""name":{{json .Name}},"config":{{json .Config}},"#,
    r#""containerCreateCommand":{{json .Config.CreateCommand}},"command":{{json .Config.Cmd}}}"#
);

/// A container, or the one that holds the namespaces of a pod.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PodmanContainer {
    /// The labels it was run with.
    #[serde(deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
    /// Those that its image has too, and for a pod those in which its containers differ.
    #[serde(skip)]
    pub(super) weak_labels: WeakLabels,
    /// Where to get the labels later, if these may be incomplete.
    #[serde(skip)]
    pub(super) late: Option<LateSource>,
    #[serde(rename = "Networks", alias = "networks", deserialize_with = "or_default")]
    networks: BTreeMap<String, IgnoredAny>,
    /// The id of its pod; empty where it has none.
    pub(super) pod: String,
    /// The keys to which the containers of its pod give different values.
    #[serde(skip)]
    pub(super) conflicts: Vec<String>,
    /// Its image; empty if it runs from a directory.
    image: String,
    /// The command line that made it, which ends with `command`.
    #[serde(rename = "containerCreateCommand", deserialize_with = "or_default")]
    made_by: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    command: Vec<String>,
    name: String,
    /// The protocols of each exposed port, during the start.
    #[serde(deserialize_with = "or_default")]
    expose: BTreeMap<u16, String>,
    /// The published ports, during the start.
    #[serde(deserialize_with = "or_default")]
    portmappings: Vec<PublishedRange>,
    /// Both kinds of ports, after the start.
    #[serde(deserialize_with = "or_default")]
    config: InspectedConfig,
    #[serde(skip)]
    pub(super) defaults: ServiceDefaults,
    /// Its identity, if compose or a unit may create it again.
    #[serde(skip)]
    pub(super) identity: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PublishedRange {
    container_port: u16,
    range: u16,
    protocol: String,
}

#[derive(Debug, Default, Deserialize)]
struct InspectedConfig {
    #[serde(default, rename = "ExposedPorts", deserialize_with = "or_default")]
    exposed_ports: BTreeMap<String, IgnoredAny>,
}

/// The object to inspect for labels once the start is over, by its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LateSource {
    Container(String),
    Pod(String),
}

/// The containers of a pod.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PodMembers {
    /// The infra container, which holds the pod's namespaces; empty if there is none.
    pub(super) infra: String,
    #[serde(deserialize_with = "or_default")]
    containers: Vec<BTreeMap<String, String>>,
}

impl PodMembers {
    /// Asks podman, which answers once no container of the pod is starting.
    pub(super) fn of(caller: &PodmanProcess, pod: &str) -> Result<Self, LinkError> {
        let format = r#"--format={"infra":{{json .InfraContainerID}},"containers":{{json .Containers}}}"#;
        ask(caller, &["pod", "inspect", format, "--", pod], START_TIMEOUT).map_err(|error| unanswered(&error))
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &str> {
        self.containers.iter().filter_map(|container| container.get("Id")).map(String::as_str).filter(|id| is_id(id))
    }
}

impl PodmanContainer {
    /// Asks podman during the start. If podman does not know the container, it must not start: a rule that denies by label would
    /// miss it.
    pub(super) fn of(caller: &PodmanProcess, id: &str, name: &str) -> Result<Self, LinkError> {
        // The steps of `podman build` run in containers that podman keeps no record of.
        if !is_id(id) {
            return Ok(Self::default());
        }
        let mut container: Self =
            match ask(caller, &["generate", "spec", "--compact", "--name=false", id], ANSWER_TIMEOUT) {
                Ok(container) => container,
                // podman 5.4 fails this way for every container with a secret in its environment.
                Err(error)
                    if error.kind() != io::ErrorKind::TimedOut
                        && caller.ask(&["container", "exists", id], ANSWER_TIMEOUT).is_ok() =>
                {
                    let late = Some(LateSource::Container(id.to_owned()));
                    return Ok(Self { late, made_by: caller.arguments(), ..Self::default() });
                }
                Err(error) => return Err(unanswered(&error)),
            };
        container.defaults = container.service_defaults();
        container.identity = identity::of_recreated(name, &container.labels);
        container.keep_own_labels(caller)?;
        // `podman pod create` copies all of a pod's labels to this container. Other ways of creating a pod copy none.
        if !container.pod.is_empty() && container.labels.keys().all(|key| key == PODMAN_UNIT) {
            container.late = Some(LateSource::Pod(container.pod.clone()));
        }
        Ok(container)
    }

    /// Waits until the start has finished, then fetches only the labels.
    pub(super) fn after_start(caller: &PodmanProcess, source: &LateSource) -> Result<Self, LinkError> {
        let args = match source {
            LateSource::Container(id) => ["container", "inspect", INSPECTED, "--", id],
            LateSource::Pod(id) => ["pod", "inspect", r#"--format={"labels":{{json .Labels}}}"#, "--", id],
        };
        let mut container: Self = ask(caller, &args, START_TIMEOUT).map_err(|error| unanswered(&error))?;
        container.defaults = container.service_defaults();
        container.keep_own_labels(caller)?;
        Ok(container)
    }

    pub(super) fn may_have_several_networks(&self) -> bool {
        self.networks.len() > 1 || matches!(self.late, Some(LateSource::Container(_)))
    }

    /// Whether `podman run` or `podman create` was given this option. The rest of the configuration does not show those for DNS.
    pub(super) fn was_made_with(&self, option: &str) -> bool {
        self.options().iter().any(|arg| arg.split('=').next() == Some(option))
    }

    /// The servers that `--dns` names; none if one of them is not an address, as in `--dns none`.
    pub(super) fn dns_servers(&self) -> Vec<IpAddr> {
        let args = self.options();
        let values = args.iter().enumerate().filter_map(|(at, arg)| match arg.as_str() {
            "--dns" => args.get(at + 1).map(String::as_str),
            arg => arg.strip_prefix("--dns="),
        });
        values.flat_map(|value| value.split(',')).map(str::parse).collect::<Result<_, _>>().unwrap_or_default()
    }

    /// Needs all labels, because an image that compose has built repeats those of its project.
    fn service_defaults(&self) -> ServiceDefaults {
        let mut ports = tcp_ports(self.config.exposed_ports.keys());
        ports.extend(self.expose.iter().filter(|(_, protocols)| has_tcp(protocols)).map(|(port, _)| *port));
        for published in self.portmappings.iter().filter(|published| has_tcp(&published.protocol)) {
            let first = published.container_port;
            ports.extend([first, first.saturating_add(published.range.saturating_sub(1))]);
        }
        ServiceDefaults { origin: ContainerOrigin::of(&self.name, &self.labels), ports, ..ServiceDefaults::default() }
    }

    /// Leaves out podman's labels, and makes the image's weak. One that the command line names is real even if the image has it too.
    fn keep_own_labels(&mut self, caller: &PodmanProcess) -> Result<(), LinkError> {
        self.labels.retain(|key, _| !key.starts_with(RESERVED));
        if self.labels.is_empty() || self.image.is_empty() {
            return Ok(());
        }
        let args = ["image", "inspect", "--format={{json .Labels}}", "--", &self.image];
        let brought: Option<BTreeMap<String, String>> =
            ask(caller, &args, ANSWER_TIMEOUT).map_err(|error| unanswered(&error))?;
        let mut brought = brought.unwrap_or_default();
        brought.retain(|key, value| !self.was_given_label(&format!("{key}={value}")));
        self.weak_labels = remove_image_labels(&mut self.labels, &brought);
        Ok(())
    }

    fn was_given_label(&self, label: &str) -> bool {
        let args = self.options();
        args.windows(2).any(|pair| matches!(pair[0].as_str(), "--label" | "-l") && pair[1] == label)
            || args.iter().any(|arg| ["--label=", "-l=", "-l"].iter().any(|flag| arg.strip_prefix(flag) == Some(label)))
    }

    /// The command line without the arguments of the container's own program.
    fn options(&self) -> &[String] {
        self.made_by.strip_suffix(self.command.as_slice()).unwrap_or(&self.made_by)
    }
}

/// Reads bytes as podman's answer.
pub(super) fn check_parsing(bytes: &[u8]) {
    let _ = serde_json::from_slice(bytes)
        .map(|one: PodmanContainer| one.was_made_with("--dns") || one.was_given_label("a=b"));
}

fn is_id(id: &str) -> bool {
    id.len() == ID_DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn ask<T: DeserializeOwned>(caller: &PodmanProcess, args: &[&str], timeout: Duration) -> io::Result<T> {
    Ok(serde_json::from_slice(&caller.ask(args, timeout)?)?)
}

fn unanswered(error: &io::Error) -> LinkError {
    let why = format!("{error}; the policy needs them. Options such as --root must come before podman's command");
    LinkError::new(LinkErrorKind::Io, "podman did not report the container's labels", why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specification_gives_labels_networks_and_options() {
        let container: PodmanContainer =
            serde_json::from_str(include_str!("../../../tools/fuzz/corpus/podman/spec")).unwrap();
        assert_eq!(container.labels["a"], "b");
        assert!(container.may_have_several_networks() && is_id(&container.image));
        assert!(container.was_given_label("a=b") && !container.was_given_label("from=image"));
        assert!(container.was_made_with("--dns") && !container.was_made_with("--dns-search"));
    }

    #[test]
    fn arguments_of_the_containers_program_are_no_options_of_podman() {
        let args = |line: &str| line.split(' ').map(str::to_owned).collect();
        let (made_by, command) = (args("podman run --dns-search=a box server --dns"), args("server --dns"));
        let container = PodmanContainer { made_by, command, ..PodmanContainer::default() };
        assert!(container.was_made_with("--dns-search") && !container.was_made_with("--dns"));
    }
}
