//! Plugins that are off, and a package that is removed and installed again.

use anyhow::{Result, ensure};
use overlay_netns_harness::machine::Machine;

use super::hosts::Hosts;
use super::readme::IMPORT_IMAGE;
use super::terminal::LIMIT;

/// Gives each engine an overlay network. podman is not installed, so its network is only the file that it would write.
const ADD_NETWORKS: &str = r#"
docker network create -d overlayd --ipam-driver overlayd shop
docker run -d --name web --network shop --stop-timeout 0 busybox httpd -f
overlayctl plugin podman install
mkdir -p /etc/containers/networks
echo '{ "name": "pods", "id": "1", "driver": "overlayd" }' >/etc/containers/networks/pods.json
overlayctl plugin cni install
"#;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn missing_plugin_is_reported_and_a_reinstallation_brings_back_those_that_were_on() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("plugs")? else { return Ok(()) };
    let h1 = &hosts.h1;
    h1.sh(IMPORT_IMAGE)?;
    h1.sh(ADD_NETWORKS)?;
    let status = h1.until("overlayctl status --check", LIMIT)?;
    ensure!(status.contains("warning[NO_BACKUP]") && !status.contains("problem["), "{status}");

    for (damage, words) in [
        ("overlayctl plugin docker remove", "Docker has no plugin for its overlay networks: shop"),
        ("overlayctl plugin podman remove", "podman has no plugin for its overlay networks: pods"),
        ("rm $(find /opt/cni /usr/lib/cni -name overlay-cni)", "CNI has no plugin for its overlay networks: overlay"),
    ] {
        h1.sh(damage)?;
        for command in ["doctor", "selftest"] {
            complaint(h1, command, words)?;
        }
        let status = complaint(h1, "status --check", words)?;
        let advice = status.split_once(words).and_then(|(_, rest)| rest.split('`').nth(1)).unwrap();
        h1.sh(advice)?;
        h1.until("overlayctl status --check", LIMIT)?;
    }

    let reinstall = "apt-get -y remove overlayd; apt-get -y install /srv/kept.deb";
    h1.sh(reinstall)?;
    h1.sh("systemctl is-enabled overlay-docker.socket; systemctl is-active overlay-docker.service")?;
    h1.sh(
        "test -x /usr/local/libexec/netavark/overlayd; test -x /opt/cni/bin/overlay-cni; ls /etc/cni/net.d/*overlay*",
    )?;
    h1.until("overlayctl status | grep 'docker restart web'", LIMIT)?;
    h1.sh("docker restart web")?;
    h1.until("overlayctl status --check", LIMIT)?;

    h1.sh("docker rm -f web; docker network rm shop; rm /etc/containers/networks/pods.json")?;
    h1.sh("for engine in docker podman cni; do overlayctl plugin $engine remove; done")?;
    h1.sh(reinstall)?;
    h1.sh("test ! -e /run/docker/plugins/overlayd.sock; test ! -e /usr/local/libexec/netavark/overlayd; test ! -e /opt/cni/bin/overlay-cni")?;
    h1.until("overlayctl doctor --fix || true; overlayctl status --check", LIMIT).map(drop)
}

/// The output of a command that must fail and say these words.
fn complaint(host: &Machine, command: &str, words: &str) -> Result<String> {
    let output = host.output(&format!("overlayctl {command} 2>&1"))?;
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(!output.status.success() && said.contains(words), "`overlayctl {command}` says:\n{said}");
    Ok(said)
}
