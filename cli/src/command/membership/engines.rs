//! The advice of `init`, `join` and `leave` about this host's container engines.

use std::path::Path;

use overlay_plugins::docker::{DOCKER_SOCKET, PLUGIN_SOCKET};
use overlay_plugins::docker_dns::DockerDns;
use overlay_wire::Prefix;

use crate::command::Context;

/// The ranges from which an engine takes the subnets of its first networks. It does not see the pool, which is not in the main routing table.
struct DefaultRanges {
    engine: &'static str,
    ranges: &'static [&'static str],
    /// The setting that changes them.
    setting: &'static str,
}

const DEFAULT_RANGES: [DefaultRanges; 3] = [
    DefaultRanges {
        engine: "Docker",
        ranges: &["172.17.0.0/16", "172.18.0.0/15", "172.20.0.0/14", "172.24.0.0/13", "192.168.0.0/16"],
        setting: "`default-address-pools` in daemon.json",
    },
    DefaultRanges {
        engine: "podman",
        ranges: &["10.88.0.0/15"],
        setting: "`default_subnet` and `default_subnet_pools` in containers.conf",
    },
    DefaultRanges {
        engine: "nerdctl",
        ranges: &["10.4.0.0/16"],
        setting: "`bridge_ip` in nerdctl.toml, and `--subnet`",
    },
];

/// Warns of each engine that would give its own networks addresses of the pool.
pub(crate) fn pool_warnings(pool: &[Prefix]) -> Vec<String> {
    let warning = |DefaultRanges { engine, ranges, setting }: &DefaultRanges| {
        let mut ranges = ranges.iter().filter_map(|range| range.parse::<Prefix>().ok());
        let shared = ranges.find_map(|range| pool.iter().find(|pool| pool.overlaps(&range)))?;
        Some(format!(
            "{engine} gives its own networks addresses in the pool {shared}, and their containers then reach nothing; change that with {setting}, or create the cluster with another pool"
        ))
    };
    DEFAULT_RANGES.iter().filter_map(warning).collect()
}

/// The command that attaches containers on this host.
pub(super) fn next_step(context: &Context<'_>) -> &'static str {
    let steps = [
        (PLUGIN_SOCKET, "`docker network create -d overlayd --ipam-driver overlayd NAME` makes a network"),
        (DOCKER_SOCKET, "`overlayctl plugin docker install` connects Docker"),
        (
            "/usr/bin/podman",
            "`overlayctl plugin podman install` connects podman, and `overlayctl endpoint add` any namespace",
        ),
        ("/run/containerd/containerd.sock", "`overlayctl plugin cni install` connects containerd"),
    ];
    let found = steps.into_iter().find(|(path, _)| context.uses_default_socket() && Path::new(path).exists());
    found.map_or("`overlayctl endpoint add` attaches a container", |(_, step)| step)
}

/// Warns if Docker goes on asking the DNS server of a host that has left.
pub(super) fn warning_after_leave() -> Option<&'static str> {
    DockerDns::of_host()
        .is_installed()
        .then_some("Docker's containers can no longer resolve names; run `overlayctl plugin docker remove --no-units`, and restart Docker")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_in_the_default_ranges_of_an_engine_gets_a_warning() {
        for (pool, engines) in
            [("172.19.0.0/16", "Docker"), ("10.0.0.0/8", "podman nerdctl"), ("172.16.0.0/16", ""), ("10.42.0.0/16", "")]
        {
            let warnings = pool_warnings(&[pool.parse().unwrap()]);
            let named: Vec<&str> = warnings.iter().filter_map(|warning| warning.split(' ').next()).collect();
            assert_eq!(named.join(" "), engines);
        }
    }
}
