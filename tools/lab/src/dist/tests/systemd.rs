//! The installed service under a real systemd, in namespaces of its own.

use overlay_netns_harness::packages;

use super::*;
use crate::dist::guests;
use crate::dist::machine::boot;

/// Whether this machine can boot another; a loud line where it cannot.
fn can_boot(more: &[(&str, &str)]) -> Result<bool> {
    let needed = [("/lib/systemd/systemd", "systemd"), ("/dev/net/tun", "a TUN device"), ("/usr/sbin/nft", "nft")];
    let missing = needed.iter().chain(more).find(|(path, _)| !Path::new(path).exists());
    let root = output(Command::new("id").arg("-u"))? == b"0\n";
    if let Some((_, what)) = missing.copied().or((!root).then_some(("", "root"))) {
        assert!(std::env::var_os("CI").is_none(), "this test needs {what}");
        eprintln!("SKIPPED: this test needs {what}");
        return Ok(false);
    }
    Ok(true)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_under_systemd_is_confined_survives_and_uninstalls_without_a_trace() -> Result<()> {
    if !can_boot(&[("/usr/bin/curl", "curl")])? {
        return Ok(());
    }
    boot(include_str!("../probes/probe.sh"), fill)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn debian_package_installs_upgrades_and_purges_without_a_trace() -> Result<()> {
    if !can_boot(&[("/usr/bin/dpkg", "dpkg")])? {
        return Ok(());
    }
    boot(include_str!("../probes/probe-deb.sh"), |package| pack(&[".deb"], package).map(drop))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn proxies_survive_needrestart_a_hang_and_a_stopped_daemon() -> Result<()> {
    if !can_boot(&[("/usr/bin/dpkg", "dpkg"), ("/usr/bin/curl", "curl")])? {
        return Ok(());
    }
    boot(include_str!("../probes/probe-proxies.sh"), |package| {
        pack(&[".deb"], package)?;
        packages::fetch(&guests::NEEDRESTART, &package.join("debs"))
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rpm_package_installs_upgrades_and_is_erased() -> Result<()> {
    if !can_boot(&[])? {
        return Ok(());
    }
    boot(include_str!("../probes/probe-rpm.sh"), |package| pack(&[".rpm"], package).map(drop))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guides_install_upgrade_and_remove_every_package_as_written() -> Result<()> {
    if !can_boot(&[("/usr/bin/dpkg", "dpkg")])? {
        return Ok(());
    }
    boot(include_str!("../probes/probe-guide.sh"), |package| {
        pack(&[".tar.gz", ".deb", ".rpm", "SHA256SUMS"], package)?;
        packages::fetch(&guests::DNF, &package.join("debs"))
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_lives_with_systemd_resolved_podman_and_firewalld() -> Result<()> {
    if !can_boot(&[("/usr/bin/dpkg", "dpkg"), ("/usr/bin/dbus-daemon", "dbus")])? {
        return Ok(());
    }
    boot(include_str!("../probes/probe-host.sh"), |package| {
        fill(package)?;
        packages::fetch(&guests::neighbours()?.split(' ').collect::<Vec<_>>(), &package.join("debs"))
    })
}
