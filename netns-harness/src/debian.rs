//! Installing Debian packages for their programs alone: no service of theirs is started, now or at the next boot.

use anyhow::{Context as _, Result};
use overlay_packaging::process::{exists, run};
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;

/// The script that maintainer scripts consult before they start a service.
const POLICY: &str = "/usr/sbin/policy-rc.d";
/// Packages that come with a service.
const SERVICES: [(&str, &str); 14] = [
    ("bind9", "named.service"),
    ("containerd", "containerd.service"),
    ("docker-registry", "docker-registry.service"),
    ("haproxy", "haproxy.service"),
    ("nginx-light", "nginx.service"),
    ("prometheus", "prometheus.service"),
    ("podman", "podman.service"),
    ("podman", "podman.socket"),
    ("podman", "podman-restart.service"),
    ("podman", "podman-auto-update.timer"),
    ("tayga", "tayga.service"),
    ("docker.io", "docker.service"),
    ("docker.io", "docker.socket"),
    ("docker.io", "containerd.service"),
];

/// Keeps the services of packages that were just installed from starting at the next boot.
pub(crate) fn disable_services(packages: &[&str]) -> Result<()> {
    for (_, service) in SERVICES.iter().filter(|(package, _)| packages.contains(package)) {
        if exists("systemctl") {
            run(Command::new("systemctl").args(["disable", "--quiet", service]))?;
        }
    }
    Ok(())
}

/// The start of the policy script, if it is ours.
const OURS: &str = "#!/bin/sh\n# cargo lab installs packages for their programs alone\n";

/// A guard that keeps maintainer scripts from starting services.
pub(crate) struct NoServiceStarts {
    ours: bool,
}

impl NoServiceStarts {
    pub(crate) fn enforce() -> Result<NoServiceStarts> {
        // A script left by an interrupted run is stale, so remove it.
        if fs::read_to_string(POLICY).is_ok_and(|text| text.starts_with(OURS)) {
            fs::remove_file(POLICY).with_context(|| format!("removing {POLICY}"))?;
        }
        let policy = format!("{OURS}[ ! -d /proc/{} ] || exit 101\n", std::process::id());
        match fs::OpenOptions::new().write(true).create_new(true).mode(0o755).open(POLICY) {
            Ok(mut file) => {
                let guard = NoServiceStarts { ours: true };
                file.write_all(policy.as_bytes()).with_context(|| format!("writing {POLICY}"))?;
                Ok(guard)
            }
            // The machine has a policy of its own already, as in containers.
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(NoServiceStarts { ours: false }),
            Err(error) => Err(error).with_context(|| format!("writing {POLICY}")),
        }
    }
}

impl Drop for NoServiceStarts {
    fn drop(&mut self) {
        if self.ours
            && let Err(error) = fs::remove_file(POLICY)
        {
            eprintln!("{POLICY} could not be removed; remove it by hand: {error}");
        }
    }
}
