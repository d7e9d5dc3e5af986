//! The packages that `node add` installs, and hosts that have overlayd already.

use anyhow::Result;

use super::hosts::Hosts;
use super::terminal::LIMIT;

const ADD: &str = "--yes admin@h2";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A script that writes `/srv/changed.deb`: the release, after a command has changed its tree.
fn changed_package(change: &str) -> String {
    format!("cd /srv; dpkg-deb -R kept.deb tree; (cd tree; {change}); dpkg-deb -Znone -b tree changed.deb; rm -r tree")
}

/// Installs the release on h2 under another number.
fn install_as(hosts: &Hosts, version: &str) -> Result<()> {
    hosts.h1.sh(&changed_package(&format!(
        r#"sed -i 's/^Version:.*/Version: {version}/' DEBIAN/control
           mv usr/bin/overlayctl usr/bin/overlayctl.real
           printf '%s\n' '#!/bin/sh' '[ "$1" = --version ] || exec overlayctl.real "$@"' 'echo overlayctl {version}' >usr/bin/overlayctl
           chmod +x usr/bin/overlayctl"#
    )))?;
    std::fs::copy(hosts.h1.path("/srv/changed.deb"), hosts.h2.path("/srv/other.deb"))?;
    hosts.h2.sh("apt-get -y install /srv/other.deb").map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn older_package_is_upgraded_and_a_newer_one_stays() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("release")? else { return Ok(()) };
    let Hosts { h1, h2, .. } = &hosts;
    let installed = || h2.sh("dpkg-query --show --showformat='${Version}' overlayd");

    for (edit, error) in
        [("s/^Architecture:.*/Architecture: riscv64/", "riscv64"), ("s/^Depends:/& libc6 (>= 9),/", "libc6")]
    {
        h1.sh(&changed_package(&format!("rm -r usr; sed -i '{edit}' DEBIAN/control")))?;
        hosts.add(&format!("{ADD} --package /srv/changed.deb"))?.expect(1, error)?;
        assert!(installed().is_err());
    }

    // Its cluster has the same name as ours.
    install_as(&hosts, "0.0.1")?;
    h2.sh("overlayctl init overlay --pool 10.99.0.0/16")?;
    hosts.add(ADD)?.expect(5, "another cluster")?;
    h2.sh("systemctl stop overlayd")?;
    hosts.add(ADD)?.expect(5, "the state of a member")?;
    assert_eq!(installed()?, "0.0.1");
    h2.sh("systemctl start overlayd; overlayctl wait ready; overlayctl leave")?;
    h2.until("! overlayctl status", LIMIT)?;

    h1.sh("echo >>/usr/lib/overlayd/install")?;
    hosts.add(ADD)?.expect(1, "usr/lib/overlayd/install")?;
    h1.sh("truncate -s -1 /usr/lib/overlayd/install")?;

    h1.sh("rm -r /usr/share/doc/overlayd /usr/share/man; echo '# mine' >>/etc/needrestart/conf.d/overlayd.conf")?;
    hosts.add(&format!("{ADD} --name second"))?.expect(0, "upgrade overlayd from 0.0.1")?;
    assert_eq!(installed()?, VERSION);
    assert_eq!(h2.sh("dpkg --verify overlayd; ! grep mine /etc/needrestart/conf.d/overlayd.conf")?, "");

    install_as(&hosts, "99.0.0")?;
    hosts.add(ADD)?.expect(0, "99.0.0")?;
    assert_eq!(installed()?, "99.0.0");
    hosts.assert_members(&["h1", "second"])
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn other_system_gets_the_tarball_and_can_pass_it_on() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("tarball")? else { return Ok(()) };
    let Hosts { h1, h2, lab } = &hosts;

    h2.sh("rm /etc/debian_version; mount -o remount,noexec /tmp")?;
    hosts.add(ADD)?.expect(0, "(tarball)")?;
    h2.sh("cd /usr/local; ls share/man/man1/overlayctl.1 share/doc/overlayd/README.md; bin/overlayctl status --check")?;

    let h3 = super::hosts::boot_machine(lab, "h3")?;
    let key = h2.sh("ssh-keygen -q -t ed25519 -N '' -f /root/key; cat /root/key.pub")?;
    std::fs::write(h3.path("/home/admin/.ssh/authorized_keys"), key)?;
    let add = "/usr/local/bin/overlayctl node add --yes admin@h3 -i /root/key -o StrictHostKeyChecking=accept-new";
    assert!(h2.sh(add).is_err_and(|error| error.to_string().contains("NOT_ISSUER")));

    h1.sh("overlayctl node promote h2")?;
    h2.until("/usr/local/bin/overlayctl token list", LIMIT)?;
    h2.sh(add)?;
    h3.until("/usr/local/bin/overlayctl status --check", LIMIT)?;

    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn given_package_on_an_old_kernel_restarts_docker_only_with_consent() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("consent")? else { return Ok(()) };
    // With this in the way, the kernel refuses a table with an owner as those before 5.12 do.
    hosts.h2.sh("apt-get -y install nftables; nft add table ip overlayd-dns")?;
    let dockerd = || hosts.h2.sh("systemctl show --property=MainPID docker");
    let first = dockerd()?;

    hosts.add(&format!("{ADD} --no-restart --package /srv/kept.deb"))?.expect(0, "systemctl restart docker")?;
    for answer in ["n", "y"] {
        assert_eq!(dockerd()?, first);
        let mut adding = hosts.add("admin@h2")?;
        adding.answer("Go ahead?", "y")?;
        adding.answer("Restart Docker on h2", answer)?;
        adding.expect(0, "h2 is a member")?;
    }
    assert_ne!(dockerd()?, first);
    Ok(())
}
