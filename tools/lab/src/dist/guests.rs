//! The Debian packages that tests install on the hosts they boot, and not on this machine.

use anyhow::Result;
use overlay_netns_harness::packages::fetched;
use overlay_netns_harness::run;
use overlay_netns_harness::tools::Download;
use std::process::Command;

/// The packages for installing the RPM as the guide does.
pub(super) const DNF: [&str; 1] = ["dnf"];

/// The package that restarts outdated services after an upgrade.
pub(super) const NEEDRESTART: [&str; 1] = ["needrestart"];

/// All sets of packages.
pub(crate) const DOWNLOAD: Download = Download {
    name: "packages for booted hosts",
    users: &["lab/overlay-lab"],
    fetch: || {
        fetched(&DNF)?;
        fetched(&NEEDRESTART)?;
        fetched(&neighbours()?.split(' ').collect::<Vec<_>>()).map(drop)
    },
};

/// The software that the service has to live with, separated by spaces.
pub(super) fn neighbours() -> Result<String> {
    // Any other version of systemd-resolved would bring all of systemd with it.
    let systemd = run(Command::new("dpkg-query").args(["-W", "-f", "${Version}", "systemd"]))?;
    Ok(format!("systemd-resolved={systemd} podman crun containernetworking-plugins busybox-static firewalld"))
}
