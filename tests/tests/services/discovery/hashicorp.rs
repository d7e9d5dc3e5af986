//! Nomad, and Consul's command line. Neither is told anything about Consul or about addresses.

use overlay_netns_harness::{Lab, http_get, run, tools, wait_for};
use overlay_tests::{can_use, tool};

use crate::discovery::site::{Running, assert_reached, command, found, site};
use crate::discovery::{LIMIT, get};

const SERVER: &str = r#"
data_dir = "/var/lib/nomad-server"
disable_update_check = true
server {
  enabled = true
  bootstrap_expect = 1
}
"#;

/// It finds the server in the catalogue. It asks no cloud about the machine, and runs plain programs only.
const CLIENT: &str = r#"
data_dir = "/var/lib/nomad-client"
disable_update_check = true
ports {
  http = 5656
}
client {
  enabled = true
  cpu_total_compute = 2000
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

/// A web server at the address and port that Nomad gives it.
const JOB: &str = r#"
job "birds" {
  update {
    min_healthy_time = "1s"
  }
  group "birds" {
    network {
      port "http" {}
    }
    service {
      name = "birds"
      port = "http"
      check {
        type = "http"
        path = "/"
        interval = "1s"
        timeout = "1s"
      }
    }
    task "serve" {
      driver = "raw_exec"
      config {
        command = "/bin/busybox"
        args = ["httpd", "-f", "-p", "${NOMAD_ADDR_http}", "-h", "local"]
      }
      template {
        data = "tweet"
        destination = "local/index.html"
      }
    }
  }
}
"#;

/// Runs a program on `h1`; what it printed.
fn say(lab: &Lab, program: &str, words: &str) -> anyhow::Result<String> {
    run(command(lab, &[program]).args(words.split(' ')))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn nomad_deploys_a_job_with_a_service_and_a_check() {
    if !can_use("discovery", &[("/bin/busybox --list | grep -qx httpd", "busybox-static")]) {
        return;
    }
    let Some(nomad) = tool(tools::nomad) else { return };
    let Some(overlay) = site() else { return };
    let (lab, _logs, nomad) = (&overlay.lab, overlay.lab.logs_on_failure(), nomad.to_str().unwrap());
    for (name, text) in [("/run/server.hcl", SERVER), ("/run/client.hcl", CLIENT), ("/run/birds.hcl", JOB)] {
        std::fs::write(lab.host("h1").unwrap().path(name), text).unwrap();
    }
    let h1 = lab.host("h1").unwrap().view().namespace();
    let says = |path: &str, part: &str| http_get(h1, "127.0.0.1:4646", path).ok().filter(|told| told.contains(part));
    let mut server = Running::start(lab, "nomad-server", &[nomad, "agent", "-config", "/run/server.hcl"]);
    // A client that comes before the server has its key waits half a minute.
    server.until("its key and its service", || says("/.well-known/jwks.json", "kid").and(found(lab, "nomad")));
    let mut agent = Running::start(lab, "nomad-client", &[nomad, "agent", "-config", "/run/client.hcl"]);
    agent.until("its own service", || found(lab, "nomad-client"));
    assert_reached(&overlay, "nomad-client", "10.42.1.1", "/v1/agent/health", r#""ok":true"#);
    say(lab, nomad, "job run -detach /run/birds.hcl").unwrap();
    agent.until("a healthy deployment", || says("/v1/job/birds/deployment", r#""Status":"successful""#));
    assert_reached(&overlay, "birds", "192.0.2.1", "/", "tweet");
    say(lab, nomad, "job stop -detach birds").unwrap();
    agent.until("the end of the service", || (get(lab, "h2", "/v1/catalog/service/birds").body == "[]").then_some(()));
    for program in [&mut agent, &mut server] {
        let output = program.output();
        let is_complaint =
            |line: &&str| ["consul.sync", "fingerprint_mgr.consul"].iter().any(|part| line.contains(part));
        assert_eq!(output.lines().filter(is_complaint).find(|line| !line.contains("[INFO]")), None);
        program.stop();
    }
    assert_eq!(get(lab, "h1", "/v1/agent/services").body, "{}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn consuls_command_line_registers_and_shows_the_reason_for_maintenance() {
    let Some(consul) = tool(tools::consul) else { return };
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let consul = |words: &str| say(lab, consul.to_str().unwrap(), words).unwrap();
    // The host's maintenance is changed at the socket file.
    let of_host = "maint -http-addr=unix:///run/overlay/http.sock";
    consul(&format!("{of_host} -enable -reason=new-disk"));
    assert!(consul("maint").contains("Reason: new-disk"), "{}", consul("maint"));
    consul(&format!("{of_host} -disable"));
    consul("services register -name=fish -address=shop.example -port=80");
    wait_for("the instance on h2", LIMIT, || found(lab, "fish")).unwrap();
    assert!(consul("catalog services").contains("fish"));
    consul("maint -enable -service=fish -reason=feeding");
    assert!(consul("maint").contains("Reason: feeding"), "{}", consul("maint"));
    consul("maint -disable -service=fish");
    assert_eq!(consul("maint"), "");
    consul("services deregister -id=fish");
    assert_eq!(get(lab, "h1", "/v1/agent/services").body, "{}");
}
