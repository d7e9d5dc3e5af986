//! One compose file on two hosts: what `overlayctl plugin docker install` writes, and names across hosts by it.

use overlay_netns_harness::wait_for;
use overlay_tests::refusal::{Denial, POLICY_DROPS};

use super::engine::Docker;
use super::{LIMIT, nothing_left, overlay};

/// The example, as anybody runs it.
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/compose.yml");
const DAEMON_JSON: &str = "/etc/docker/daemon.json";

impl Docker<'_> {
    /// `overlayctl` in the host's namespaces, where dockerd's files are.
    fn ctl(&self, words: &[&str]) -> String {
        let program = self.lab().binary("overlayctl").unwrap();
        let output = self.command(&[&[program.as_str()], words].concat()).output().unwrap();
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8_lossy(&said).into_owned();
        assert!(output.status.success(), "{words:?}: {said}");
        said
    }

    fn file(&self, path: &str) -> Option<String> {
        let output = self.command(&["cat", path]).output().unwrap();
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn compose(&self, words: &[&str]) {
        let all = [&["docker-compose", "-p", "shop", "-f", FILE], words].concat();
        let output = self.command(&all).output().unwrap();
        assert!(output.status.success(), "{}\n{}", String::from_utf8_lossy(&output.stderr), self.logs());
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn services_of_one_compose_file_on_two_hosts_find_each_other_by_name() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let old = "{\n  \"debug\": false}";
    let mut hosts = ["h1", "h2"].map(|host| Docker::new(&overlay.lab, host));
    for docker in &mut hosts {
        let write = format!("printf '%s' '{old}' > {DAEMON_JSON}");
        assert!(docker.command(&["sh", "-c", &write]).status().unwrap().success());
        let said = docker.ctl(&["plugin", "docker", "install", "--no-units"]);
        assert!(said.contains("+   \"dns\": [") && !said.contains("search"), "{said}");
        assert!(docker.ctl(&["plugin", "docker", "install", "--no-units"]).contains("unchanged"));
        docker.start_plugin();
        docker.start_dockerd(&[]);
        docker.import_box();
        docker.run("tag box shop/web");
        docker.run("tag box shop/client");
    }
    let [one, two] = &hosts;
    // The same file on both; each host has one of the services.
    one.compose(&["up", "-d", "--no-build", "web"]);
    two.compose(&["up", "-d", "--no-build", "client"]);
    let address = one.address("shop_web_1", "shop_default");
    assert!(address.starts_with("10.42.1."), "{address}");
    // By the service's name and by the container's.
    for name in ["web", "web.shop_default", "web.ctr.overlay.internal", "shop_web_1.ctr.overlay.internal"] {
        let is_told = || {
            let output = two.output(&format!("exec shop_client_1 nslookup {name}"));
            String::from_utf8_lossy(&output.stdout).contains(&address).then_some(())
        };
        wait_for(&format!("{name} to be told"), LIMIT, is_told).unwrap();
    }
    // This Docker makes a container's namespace only after the join. Its first query is answered all the same, whatever its server.
    let said = two.run("run --rm --network shop_default --dns 192.0.2.99 box nslookup web.");
    assert!(said.contains(&address), "{said}");
    let page = two.fetch("shop_client_1", &address);
    assert!(page.ends_with("the page"), "{page:?}");
    // Containers on Docker's own networks are told of the same server: on the default bridge they ask it, on others Docker's resolver
    // does for them.
    one.run("network create own");
    for network in ["bridge", "own"] {
        let said = one.run(&format!("run --rm --network {network} box nslookup h2.node.overlay.internal"));
        assert!(said.contains("10.42.2.1"), "{network}: {said}");
    }
    // An internal one of Docker's stays without: a question that is passed on would be a way out.
    one.run("network create --internal shut");
    one.start("enclosed", "--network shut", "sleep 600");
    let is_silent = || {
        let asked = one.output("exec enclosed nslookup h2.node.overlay.internal");
        (!asked.status.success()).then_some(())
    };
    wait_for("the internal network to be found", LIMIT, is_silent).unwrap();
    one.run("rm -f enclosed");
    one.run("network rm own shut");
    // What is of nobody's network does not reach them.
    let denial = Denial::new(&overlay.lab, &["h1", "h2"], POLICY_DROPS);
    denial.of_ping(&overlay.container("h2c1").view, address.parse().unwrap()).unwrap();
    overlay.lab.expect_problems(&["DOCKER_RESTART"]);
    for (docker, host) in hosts.iter().zip(["h1", "h2"]) {
        docker.compose(&["down", "-t", "0"]);
        nothing_left(&overlay, host);
        let said = docker.ctl(&["plugin", "docker", "remove", "--no-units"]);
        assert!(said.contains("-   \"dns\": ["), "{said}");
        assert_eq!(docker.file(DAEMON_JSON).as_deref(), Some(old));
        assert_eq!(docker.file("/etc/docker/daemon.json.before-overlayd"), None);
    }
}
