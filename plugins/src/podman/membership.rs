//! Tracks the cluster networks that this host joined on podman's behalf.
//!
//! podman does not tell plugins when a network is removed, and a host can be in only a limited number of networks. So
//! each network joined for podman is recorded, and the host leaves it when a later call finds that no podman network
//! refers to it. A wrong guess harms no container: the daemon refuses to leave a network that is in use, and the next
//! container joins it again.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use overlay_control::ControlError;
use overlay_control::api::{NetworkCreate, NetworkInfo};
use serde_json::Value;

use super::caller::PodmanProcess;
use super::message::{PodmanNetwork, cluster_name};
use super::{DRIVER, settings};
use crate::daemon::DaemonSession;
use crate::link::{LinkError, LinkErrorKind};

/// Holds an empty file for each network.
const DIRECTORY: &str = "/var/lib/overlay-podman";

/// The record, and where podman keeps its own networks.
#[derive(Debug)]
pub(super) struct NetworkMemberships {
    directory: PathBuf,
    networks: PathBuf,
}

impl Default for NetworkMemberships {
    fn default() -> Self {
        let networks =
            PodmanProcess::find().option("--network-config-dir").map_or_else(settings::networks, PathBuf::from);
        Self { directory: DIRECTORY.into(), networks }
    }
}

impl NetworkMemberships {
    /// Joins a cluster network. `known` is what the daemon knew about it beforehand.
    pub(super) fn join(
        &self,
        daemon: &mut DaemonSession,
        name: &str,
        network: &PodmanNetwork,
        known: Option<&NetworkInfo>,
    ) -> Result<(), LinkError> {
        if !known.is_some_and(|known| known.here) {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&self.directory);
            made.and_then(|()| fs::write(self.directory.join(name), "")).map_err(|error| {
                LinkError::new(
                    LinkErrorKind::Io,
                    format!("{} cannot be written", self.directory.display()),
                    error.to_string(),
                )
            })?;
        }
        let create = NetworkCreate { name: name.to_owned(), internal: network.internal, ..NetworkCreate::default() };
        let joined = daemon.create_network(create);
        if matches!(joined, Err(ControlError::Api(_))) && !known.is_some_and(|known| known.here) {
            self.forget(name);
        }
        Ok(joined.map(drop)?)
    }

    /// Leaves the networks that podman has removed, and returns their names.
    pub(super) fn leave_unused(&self, daemon: &mut DaemonSession) -> Result<Vec<String>, ControlError> {
        let mut left = Vec::new();
        for name in self.unused() {
            // If others on this host now use the network, it stays for them.
            daemon.leave_network(&name)?;
            self.forget(&name);
            if !daemon.show_network(&name)?.is_some_and(|known| known.here) {
                left.push(name);
            }
        }
        Ok(left)
    }

    /// podman's networks with our driver.
    pub(super) fn of_podman(&self) -> Vec<PodmanNetwork> {
        let read = |path: &Path| {
            let network: Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
            (network["driver"] == DRIVER).then(|| serde_json::from_value(network).ok()).flatten()
        };
        let files = fs::read_dir(&self.networks).into_iter().flatten().flatten().map(|entry| entry.path());
        files.filter(|path| path.extension().is_some_and(|end| end == "json")).filter_map(|path| read(&path)).collect()
    }

    fn unused(&self) -> BTreeSet<String> {
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let mut names: BTreeSet<String> = files.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        for network in self.of_podman() {
            names.remove(cluster_name(&network));
        }
        names
    }

    fn forget(&self, name: &str) {
        let _ = fs::remove_file(self.directory.join(name));
        // Fails, as it should, while there are others.
        let _ = fs::remove_dir(&self.directory);
    }
}

/// Takes this host out of the networks that it joined for podman networks that have since been removed. Returns one
/// line per change. Does nothing if the daemon is not running.
#[must_use]
pub fn leave_unused(socket: &Path) -> Vec<String> {
    let left =
        DaemonSession::connect(socket).and_then(|mut daemon| NetworkMemberships::default().leave_unused(&mut daemon));
    left.unwrap_or_default().into_iter().map(|name| format!("this host has left the network {name}")).collect()
}
