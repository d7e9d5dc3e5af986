//! `overlayctl setup` on plain hosts. They share the files of this machine's engines, so those are left alone.

use overlay_netns_harness::{Binaries, Proxy, run_in};
use overlay_tests::{Certified, can_make_namespaces, lab_name};
use serde_json::{Value, json};

const SETUP: [&str; 3] = ["setup", "--no-engines", "--no-firewall"];
const NOT_MEMBER: i32 = 8;

fn start(subject: &str, hosts: usize) -> Option<Certified> {
    let standby = || Certified::standby(&lab_name(subject), Binaries::for_tests().unwrap(), hosts).unwrap();
    can_make_namespaces(subject).then(standby)
}

#[track_caller]
fn setup(cluster: &Certified, host: &str, more: &[&str]) -> Value {
    cluster.lab.ctl_json(host, &[&SETUP, more].concat()).unwrap()
}

#[track_caller]
fn assert_refused(cluster: &Certified, host: &str, more: &[&str], code: i32, words: &str) {
    let (ended, said) = cluster.refused(host, &[&SETUP, more].concat()).unwrap();
    assert!(ended == code && said.contains(words), "{ended}: {said}");
}

/// Runs it on a terminal, where this is typed.
fn answer(cluster: &Certified, typed: &str) -> (Option<i32>, String) {
    let command = format!("'{}' {} --name h1", cluster.lab.binary("overlayctl").unwrap(), SETUP.join(" "));
    let script = r#"echo "$0" | SHELL=/bin/sh script -qec "$1" /dev/null"#;
    let output = cluster.lab.exec("h1", &["sh", "-c", script, typed, &command]).unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hosts_found_and_join_with_a_free_pool_and_a_second_run_changes_nothing() {
    let Some(cluster) = start("setup", 3) else { return };
    let taken =
        "ip route add 10.53.7.0/24 dev eth0 table 77; ip link add lan0 type veth; ip address add 10.59.0.1/24 dev lan0";
    run_in(&cluster.lab.view("h1").unwrap(), &["sh", "-ec", taken]).unwrap();

    let founded = setup(&cluster, "h1", &["--name", "h1", "--yes"]);
    assert_eq!(founded["changed"], true);
    assert_eq!(cluster.status("h1").unwrap().host.prefixes[0].to_string(), "10.60.0.0/24");

    let token = cluster.invite("h1", &["--name", "h2"]).unwrap();
    let joined = setup(&cluster, "h2", &["--join", &token, "--yes"]);
    assert_eq!(joined["host"], "h2");
    assert!(joined["findings"].to_string().contains("1 of 1 members answer"), "{joined}");
    cluster.lab.ctl_ok("h2", &["status", "--check"]).unwrap();

    assert_eq!(setup(&cluster, "h1", &["--name", "h1"])["steps"], json!([]));
    assert_eq!(setup(&cluster, "h2", &["--join", &token])["steps"], json!([]));

    // The other cluster has the same name.
    cluster.lab.ctl_ok("h3", &["init", "overlay", "--name", "h3", "--pool", "10.42.0.0/16"]).unwrap();
    assert_refused(&cluster, "h3", &["--join", &token, "--yes"], 5, "another cluster");
    assert_refused(&cluster, "h1", &["--pool", "10.42.0.0/16", "--yes"], 5, "10.60.0.0/14");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn nothing_changes_without_consent() {
    let Some(cluster) = start("consent", 1) else { return };

    let unasked = cluster.lab.ctl("h1", &SETUP).unwrap();
    assert_eq!(unasked.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&unasked.stdout).contains("1. create the cluster"), "{unasked:?}");
    assert_eq!(setup(&cluster, "h1", &["--dry-run", "--yes"])["steps"][0]["state"], "planned");
    assert_refused(&cluster, "h1", &["--join", "", "--yes"], 2, "error[TOKEN]");
    assert_refused(&cluster, "h1", &["--domain", "a.test", "--acme-email", "nobody", "--dry-run"], 2, "acme.email");

    for typed in ["", "n", "yesterday"] {
        let (code, shown) = answer(&cluster, typed);
        assert!(code == Some(1) && shown.contains("Go ahead? [y/N]"), "{shown}");
    }
    assert_eq!(cluster.refused("h1", &["status"]).unwrap().0, NOT_MEMBER);

    let (code, shown) = answer(&cluster, "y");
    assert!(code == Some(0) && shown.contains("h1 is set up"), "{shown}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn killed_runs_are_finished_and_a_dead_member_fails_no_other_host() {
    let Some(cluster) = start("killed", 3) else { return };
    let program = cluster.lab.binary("overlayctl").unwrap();
    let kill_then_finish = |host: &str, more: &[&str]| {
        let options = [&["--name", host, "--yes"], more].concat();
        for delay_ms in (10..300).step_by(10) {
            let timeout = ["timeout", "--foreground", "-s", "KILL", &format!("0.{delay_ms:03}"), &program];
            cluster.lab.exec(host, &[&timeout[..], &SETUP, &options].concat()).unwrap();
        }
        assert_eq!(setup(&cluster, host, &options)["host"], host);
    };
    kill_then_finish("h1", &[]);
    kill_then_finish("h2", &["--join", &cluster.invite("h1", &[]).unwrap()]);

    cluster.lab.kill_daemon("h2").unwrap();
    assert_refused(&cluster, "h1", &[], 1, "");
    let joined = setup(&cluster, "h3", &["--name", "h3", "--yes", "--join", &cluster.invite("h1", &[]).unwrap()]);
    assert!(joined["findings"].to_string().contains("1 of 2 members answer"), "{joined}");
    cluster.lab.start_daemon("h2").unwrap();
}

/// The options for a domain. No name is claimed, so nothing calls this authority.
fn domain<'a>(name: &'a str, email: &'a str) -> [&'a str; 7] {
    ["--yes", "--domain", name, "--acme-email", email, "--acme-directory", "https://127.0.0.1:14000/dir"]
}

/// Sets a domain up on h1. The lab has no units, so the proxy is started while `setup` waits for it.
fn first_domain(cluster: &Certified) -> Proxy {
    std::thread::scope(|scope| {
        let proxy = scope.spawn(|| cluster.lab.start_proxy("h1", &[]).unwrap());
        setup(cluster, "h1", &domain("a.test", "first@a.test"));
        proxy.join().unwrap()
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn promoted_host_carries_on_with_the_sites_of_the_first() {
    let Some(cluster) = start("carry", 2) else { return };
    let lab = &cluster.lab;
    lab.expect_problems(&["PROXY_DOWN"]);
    cluster.init("h1").unwrap();
    cluster.join("h2", "h1").unwrap();

    let _proxy = first_domain(&cluster);
    lab.ctl_ok("h1", &["node", "promote", "h2"]).unwrap();

    // Only a proxy that `setup` has written takes new ACME settings. The new domain includes the first host.
    setup(&cluster, "h2", &domain("b.test", "second@a.test"));
    let hosts = lab.ctl_json("h2", &["site", "list"]).unwrap()["delegations"]["b.test"].clone();
    assert_eq!(hosts, json!(["h2", "h1"]));
    setup(&cluster, "h1", &domain("a.test", "third@a.test"));

    let file = lab.ctl_ok("h2", &["export"]).unwrap();
    assert!(file.contains("third@a.test") && !file.contains("written"), "{file}");
    lab.ctl_ok("h1", &["proxy", "set", "edge", "--set", "acme.email=own@a.test"]).unwrap();
    assert_refused(&cluster, "h2", &domain("a.test", "fourth@a.test"), 5, "does not fit");
}
