//! `node add` on a host that did not create the cluster.

use anyhow::Result;
use serde_json::{Value, json};

use super::hosts::{Hosts, boot_machine};
use super::terminal::Terminal;

/// No name is claimed here, so nothing calls this authority.
const ADD_DOMAIN: &str = "overlayctl setup --yes --domain a.test --acme-directory https://127.0.0.1:14000/dir";

/// Gives the user a key, and prints its public half. All machines have the same host key.
const ADD_KEY: &str = r#"
cd /home/admin/.ssh
echo "h3 $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >known_hosts
runuser -u admin -- ssh-keygen -q -t ed25519 -N "" -f id_ed25519
cat id_ed25519.pub
"#;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn promoted_host_adds_another_to_the_proxy_and_the_domain() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("promoted")? else { return Ok(()) };
    let Hosts { h1, h2, lab } = &hosts;
    lab.expect_problems(&["PROXY_DOWN"]);
    h1.sh(ADD_DOMAIN)?;
    hosts.add("--yes admin@h2")?.expect(0, "h2 is a member")?;
    h1.sh("overlayctl node promote h2")?;

    let h3 = boot_machine(lab, "h3")?;
    std::fs::write(h3.path("/home/admin/.ssh/authorized_keys"), h2.sh(ADD_KEY)?)?;
    Terminal::start(h2, "sudo overlayctl node add --yes admin@h3")?.expect(0, "the proxy edge runs on h1, h2, h3")?;

    let sites: Value =
        serde_json::from_str(&h3.sh("systemctl is-active -q overlay-proxy; overlayctl --json site list")?)?;
    assert_eq!(sites["delegations"], json!({ "*.a.test": ["h1", "h2", "h3"], "a.test": ["h1", "h2", "h3"] }));
    Ok(())
}
