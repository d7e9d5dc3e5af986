//! Later runs, after an added host has changed or was copied.

use anyhow::Result;

use super::hosts::{Hosts, boot_machine};
use super::terminal::{LIMIT, Terminal};

/// No name is claimed here, so nothing calls this authority.
const ADD_DOMAIN: &str = "sudo overlayctl setup --yes --domain a.test --acme-directory https://127.0.0.1:14000/dir";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn taken_port_and_copied_member_are_no_success() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("repeat")? else { return Ok(()) };
    let Hosts { h1, h2, lab } = &hosts;
    lab.expect_problems(&["ALONE", "MEMBER_DOWN", "DATA_DOWN", "PROXY_DOWN", "IDENTITY_CLONED", "FORWARD_DROPPED"]);
    lab.expect_error("identity-cloned");

    h2.sh("mkdir -p /var/lib/kubelet/pods")?;
    hosts.add("--yes admin@h2")?.expect(5, "Kubernetes node")?;
    h2.sh("test ! -e /usr/bin/overlayd; rm -r /var/lib/kubelet")?;
    hosts.add("--yes --force admin@h2")?.expect(0, "h2 is a member")?;

    h2.sh("busybox httpd -h /srv")?;
    Terminal::start(h1, ADD_DOMAIN)?.expect(1, "does not run on h2")?;

    let h3 = boot_machine(lab, "h3")?;
    h2.sh("systemctl stop overlayd; tar -C / -cf /srv/state.tar var/lib/overlay home/admin/.ssh; systemctl start overlayd")?;
    hosts.add("--dry-run -o HostName=h2 admin@alias")?.expect(0, "The plan for h2")?;

    std::fs::copy(h2.path("/srv/state.tar"), h3.path("/srv/state.tar"))?;
    std::fs::copy(h1.path("/srv/kept.deb"), h3.path("/srv/kept.deb"))?;
    h3.sh("apt-get -y install /srv/kept.deb; systemctl stop overlayd; tar -C / -xf /srv/state.tar; systemctl start overlayd")?;
    h3.until("overlayctl status 2>&1 | grep IDENTITY_IN_USE", LIMIT)?;
    hosts.add("--yes admin@h3")?.expect(5, "it shares a member's state")?;

    h2.sh("systemctl stop overlayd")?;
    h3.sh("systemctl restart overlayd")?;
    h3.until("overlayctl wait ready", LIMIT)?;
    hosts.add("--yes admin@h3")?.expect(5, "a copy of the member h2").map(drop)
}
