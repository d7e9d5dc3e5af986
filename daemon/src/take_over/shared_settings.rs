//! The settings that two daemons must agree on to carry one host's packets side by side.

use std::collections::BTreeMap;
use std::path::Path;

use overlay_config::{Config, MembershipMode, secret};
use overlay_forwarder::wireguard::WireguardKeyPair;
use overlay_routing::identity::IdentityKey;
use serde::{Deserialize, Serialize};

/// By default a host has a worker for each of its first four cores.
const FULL_CORES: usize = 4;
/// A large one has a worker for every second core, which leaves the rest to its containers. Each worker has its own buffers.
const MAX_DEFAULT_WORKERS: usize = 16;
/// Names the release with which the host has become a member. A host without it keeps at most four workers.
const JOINED_FILE: &str = "joined-with";

/// Notes that this host has become a member now.
pub(crate) fn note_joined(state_dir: &Path) {
    if let Err(error) = std::fs::write(state_dir.join(JOINED_FILE), concat!(env!("CARGO_PKG_VERSION"), "\n")) {
        tracing::warn!(cause = %error, "{JOINED_FILE} cannot be written, so this host has at most four workers by default");
    }
}

fn default_workers(cores: usize, state_dir: &Path) -> u16 {
    let large = if state_dir.join(JOINED_FILE).exists() { (cores / 2).min(MAX_DEFAULT_WORKERS) } else { 0 };
    cores.min(FULL_CORES).max(large) as u16
}

/// A member's identity, its sockets and its marks on the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SharedHostSettings {
    /// Each setting as text, by its key.
    settings: BTreeMap<String, String>,
    /// The number of workers: as configured, or else by the number of cores.
    pub(crate) workers: u16,
}

impl SharedHostSettings {
    /// Returns `None` for a host in standby. A key that cannot be read stops the start later.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        let (node, overlay, plumbing) = (&config.node, &config.overlay, &config.plumbing);
        let identity = secret::read_key(&node.identity_file).map(|key| IdentityKey::from_bytes(&key).host_id());
        let wireguard_key = overlay.private_key_file.as_deref().and_then(|path| secret::read_key(path).ok());
        let public = wireguard_key.map(|key| overlay_config::PublicKey(WireguardKeyPair::from_secret(*key).public()));
        let list = |prefixes: &[overlay_wire::Prefix]| prefixes.iter().map(|it| format!("{it} ")).collect::<String>();
        let settings = [
            ("node.name", node.name.clone()),
            ("node.identity_file", identity.map(|id| id.to_string()).unwrap_or_default()),
            ("node.prefixes", list(&node.prefixes)),
            ("overlay.cluster", overlay.cluster.clone()),
            ("overlay.pool", list(&overlay.pool)),
            ("overlay.interface", overlay.interface.clone()),
            ("overlay.listen_port", overlay.listen_port.to_string()),
            ("overlay.offload", overlay.offload.to_string()),
            ("overlay.private_key_file", public.map(|key| key.to_string()).unwrap_or_default()),
            ("plumbing.mark_socket", plumbing.mark_socket.to_string()),
            ("plumbing.mark_container", plumbing.mark_container.to_string()),
            (
                "plumbing.tables",
                format!("{} {} {}", plumbing.table_local, plumbing.table_overlay, plumbing.table_egress),
            ),
            ("plumbing.rule_priority", plumbing.rule_priority.to_string()),
            ("plumbing.route_protocol", plumbing.route_protocol.to_string()),
            ("plumbing.group", plumbing.group.to_string()),
            ("plumbing.nft_table", plumbing.nft_table.clone()),
            // Its old UDP socket may stand in the way of the new one.
            ("services.consul_dns", config.services.consul_dns.map(|it| it.to_string()).unwrap_or_default()),
            ("paths.state_dir", config.paths.state_dir.display().to_string()),
            ("paths.runtime_dir", config.paths.runtime_dir.display().to_string()),
        ];
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let workers = overlay.workers.unwrap_or_else(|| default_workers(cores, &config.paths.state_dir));
        (config.role != MembershipMode::Standby).then(|| Self {
            settings: settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
            workers: if overlay.offload { workers } else { 1 },
        })
    }

    /// Why a successor with these settings cannot run beside a predecessor with `before`. Keys that only one of them knows do not count.
    pub(super) fn incompatibility(&self, before: &Self) -> Option<String> {
        let differs = |(key, value): &(&String, &String)| before.settings.get(*key).is_some_and(|old| old != *value);
        let changed: Vec<&str> = self.settings.iter().filter(differs).map(|(key, _)| key.as_str()).collect();
        match changed[..] {
            // Closing a queue or a socket drops the packets in it.
            [] => (self.workers < before.workers).then(|| "there are fewer workers".to_owned()),
            [key] => Some(format!("{key} has changed")),
            _ => Some(format!("{} have changed", changed.join(", "))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_host_that_has_joined_with_this_release_gets_more_than_four_workers() {
        let state = tempfile::tempdir().unwrap();
        let workers = || [1, 2, 8, 12, 32, 192].map(|cores| default_workers(cores, state.path()));
        assert_eq!(workers(), [1, 2, 4, 4, 4, 4]);

        note_joined(state.path());
        assert_eq!(workers(), [1, 2, 4, 6, 16, 16]);
    }
}
