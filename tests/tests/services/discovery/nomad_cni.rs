//! The guide's Nomad job on two hosts, whose allocations get their network from the CNI plugin.

use std::fs;

use anyhow::{Context as _, Result};
use overlay_netns_harness::{Binaries, http_get, run, tools, workspace};
use overlay_tests::{Certified, can_use, lab_name, tool};

use crate::discovery::site::{Running, without_settings};

/// It asks no cloud about the machine, runs plain programs only, and finds the plugin where the test has installed it.
const AGENT: &str = r#"
name = "HOST"
data_dir = "/var/lib/nomad"
disable_update_check = true
advertise {
  http = "ADDRESS"
  rpc = "ADDRESS"
  serf = "ADDRESS"
}
server {
  enabled = IS_SERVER
  bootstrap_expect = 1
}
consul {
  server_auto_join = false
  client_auto_join = false
}
client {
  enabled = true
  servers = ["192.0.2.1"]
  cpu_total_compute = 2000
  cni_path = "/run/cni/bin"
  cni_config_dir = "/run/cni/net.d"
  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean"
    "driver.allowlist" = "raw_exec"
  }
}
plugin "raw_exec" {
  config {
    enabled = true
  }
}
"#;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn allocations_on_two_hosts_get_overlay_addresses_and_give_them_back() -> Result<()> {
    if !can_use("nomad", &[("/bin/busybox --list | grep -qx httpd", "busybox-static")]) {
        return Ok(());
    }
    let Some(nomad) = tool(tools::nomad) else { return Ok(()) };
    let nomad = nomad.to_str().context("a path")?;
    let cluster = Certified::cluster(&lab_name("nomad"), Binaries::for_tests()?, 2)?;
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    let say = |words: &[&str]| run(without_settings(lab.command("h1", &[nomad])?).args(words));
    let api = |path: &str| http_get(lab.host("h1").ok()?.view().namespace(), "127.0.0.1:4646", path).ok();

    let mut agents = Vec::new();
    for host in lab.hosts() {
        let name = host.name();
        lab.ctl_ok(name, &["plugin", "cni", "install", "--bin-dir", "/run/cni/bin", "--conf-dir", "/run/cni/net.d"])?;
        let settings = AGENT.replace("HOST", name).replace("ADDRESS", &host.underlay_v4().to_string());
        fs::write(host.path("/run/agent.hcl"), settings.replace("IS_SERVER", &(name == "h1").to_string()))?;
        let command = without_settings(lab.command(name, &[nomad, "agent", "-config", "/run/agent.hcl"])?);
        let mut agent = Running::spawn(lab, &format!("nomad-{name}"), command);
        let ready = agents.len() + 1;
        agent.until("its node", || {
            api("/v1/nodes").filter(|nodes| nodes.matches(r#""Status":"ready""#).count() == ready)
        });
        agents.push(agent);
    }

    let endpoints = |host: &str| lab.ctl_json(host, &["endpoint", "list"]).ok()?["endpoints"].as_array().cloned();
    let client = lab.add_container("h1", "client")?;
    let before = endpoints("h2");

    let job = workspace().join("examples/web.nomad.hcl");
    say(&["job", "run", "-detach", job.to_str().context("a path")?])?;
    let fetch = |address: &str| http_get(client.view.namespace(), &format!("{address}:8080"), "/").ok();
    for (host, agent) in ["h1", "h2"].into_iter().zip(&mut agents) {
        let page = agent.until("its allocation", || {
            endpoints(host)?.iter().find_map(|endpoint| fetch(endpoint["addresses"][0].as_str()?))
        });
        assert!(page.contains(&format!("hello from {host}")), "{page}");
    }
    let healthy = || {
        lab.ctl_json("h1", &["service", "show", "web"])
            .ok()
            .filter(|service| service.to_string().matches("8080").count() >= 2)
    };
    agents[0].until("both instances of the service", healthy);

    say(&["job", "stop", "-detach", "web"])?;
    agents[1].until("the address to be given back", || (endpoints("h2") == before).then_some(()));
    agents[0].until("the job's end", || {
        api("/v1/job/web/allocations").filter(|all| !all.contains(r#""ClientStatus":"running""#))
    });
    agents.iter_mut().rev().for_each(Running::stop);
    Ok(())
}
