//! Changes say what they open, `--refuse-opening` stops them, and `exposure` names the hosts that it lacks.

use std::net::Ipv4Addr;
use std::process::Output;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_control::api::{ExposureReport, Openness};
use overlay_netns_harness::{Binaries, Lab, wait_at_most};
use overlay_tests::sites::Edge;
use overlay_tests::{Certified, can_make_namespaces, lab_name};
use serde_json::Value;

use crate::sites::{await_success, own_edge};

fn run(lab: &Lab, line: &str) -> Result<Output> {
    lab.ctl("h1", &line.split(' ').collect::<Vec<_>>())
}

/// Runs a change, and returns its lines about ways.
fn effects(lab: &Lab, line: &str) -> Result<Vec<String>> {
    let output = run(lab, line)?;
    ensure!(output.status.success() || line.starts_with("diff") && output.status.code() == Some(1), "{output:?}");
    ensure!(!String::from_utf8(output.stdout)?.contains("opens "), "`{line}` has changed its output");

    let said = String::from_utf8(output.stderr)?;
    let is_effect = |line: &&str| ["opens ", "closes ", "cannot tell"].iter().any(|start| line.starts_with(start));
    Ok(said.lines().filter_map(|line| line.strip_prefix("note: ")).filter(is_effect).map(str::to_owned).collect())
}

/// Checks that a change is refused for this reason, and that all definitions stay.
fn ensure_refused(lab: &Lab, line: &str, reason: &str) -> Result<()> {
    let before = ctl(lab, "export")?;
    let output = run(lab, &format!("--refuse-opening {line}"))?;
    ensure!(output.status.code() == Some(20) && String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
    ensure!(ctl(lab, "export")? == before, "`{line}` has changed something");
    Ok(())
}

fn await_row(lab: &Lab, name: &str, openness: Openness) -> Result<()> {
    await_success(name, || {
        let ways = serde_json::from_str::<ExposureReport>(&ctl(lab, "--json exposure")?)?.ways;
        ensure!(ways.iter().any(|way| way.name == name && way.openness == openness), "{ways:#?}");
        Ok(())
    })
}

fn await_event(lab: &Lab, host: &str, words: &str) -> Result<()> {
    await_success(words, || {
        let events = lab.ctl_ok(host, &["events"])?;
        ensure!(events.lines().any(|line| line.contains("way-opened") && line.contains(words)), "{events}");
        Ok(())
    })
}

fn ctl(lab: &Lab, line: &str) -> Result<String> {
    lab.ctl_ok("h1", &line.split(' ').collect::<Vec<_>>())
}

/// Writes a file on h1, and returns its path there.
fn write(lab: &Lab, name: &str, text: &str) -> Result<String> {
    let path = format!("/run/{name}");
    std::fs::write(lab.host("h1")?.path(&path), text)?;
    Ok(path)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn site_says_what_it_opens_and_can_be_refused() -> Result<()> {
    let Some(edge) = own_edge("sxp") else { return Ok(()) };
    edge.lab().expect_problems(&["SITE_UNSERVED"]);
    check_sites(&edge)?;
    check_file(&edge)?;
    check_late_instance(&edge)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn devices_and_rules_say_what_they_open_and_can_be_refused() -> Result<()> {
    if !can_make_namespaces("exposure") {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("dxp"), Binaries::for_tests()?, 3)?;
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    lab.expect_problems(&["MEMBER_DOWN", "DATA_DOWN"]);
    let target = lab.add_container("h3", "web")?.v4;

    check_devices(lab)?;
    check_ports(lab, target)?;
    check_silent_host(lab)
}

fn check_sites(edge: &Edge) -> Result<()> {
    let lab = edge.lab();
    let add = "site add shop.test --to shop --hosts all --set sources=10.0.0.0/8";
    ensure_refused(lab, add, "opens shop to 10.0.0.0/8")?;
    assert_eq!(effects(lab, add)?, ["opens shop to 10.0.0.0/8, by site shop.test on h1, h2"]);
    await_row(lab, "shop.test", Openness::Nobody)?;
    let _backend = edge.backend(2, "shop")?;
    await_row(lab, "shop.test", Openness::Restricted)?;

    let narrowed = effects(lab, "--refuse-opening site set shop.test --set sources=10.1.0.0/16")?;
    assert!(matches!(&narrowed[..], [line] if line.starts_with("closes shop")), "{narrowed:?}");
    assert_eq!(effects(lab, "--refuse-opening site set shop.test --set max_body=1MiB")?, [""; 0]);
    ensure_refused(lab, "site set shop.test --set sources=0.0.0.0/0", "opens shop")?;

    ensure_refused(lab, "site allow *.apps.test --hosts all", "can claim names under")?;

    let removed: Value = serde_json::from_str(&edge.ctl("--json site rm shop.test")?)?;
    assert!(removed["notes"].to_string().contains("closes shop to 10.1.0.0/16"), "{removed}");
    Ok(())
}

fn check_file(edge: &Edge) -> Result<()> {
    let lab = edge.lab();
    let file = edge.write("cluster.toml", &format!("{}\n[site.\"wiki.test\"]\nto = 'wiki'\n", edge.ctl("export")?))?;
    let opened = ["opens wiki to anybody, by site wiki.test on h1, h2"];

    assert_eq!(effects(lab, &format!("diff {file}"))?, opened);
    ensure_refused(lab, &format!("apply {file}"), "opens wiki")?;
    assert_eq!(effects(lab, &format!("apply {file}"))?, opened);
    assert_eq!(effects(lab, &format!("--refuse-opening apply {file}"))?, [""; 0]);
    edge.ctl("site rm wiki.test").map(drop)
}

/// A daemon that has just started takes all sites for old ones, so this tries until one is news.
fn check_late_instance(edge: &Edge) -> Result<()> {
    let mut backends = Vec::new();
    await_success("an event about a site", || {
        let name = format!("late{}", backends.len());
        edge.ctl(&format!("site add {name}.test --to {name} --hosts all"))?;
        backends.push(edge.backend(2, &name)?);

        let has_event = || edge.lab().ctl_ok("h3", &["events"]).is_ok_and(|it| it.contains("to anybody, by site late"));
        wait_at_most(Duration::from_secs(3), has_event);
        ensure!(has_event(), "there is none");
        Ok(())
    })
}

fn check_devices(lab: &Lab) -> Result<()> {
    let add = "device add phone --network default --endpoint 192.0.2.1";
    ensure_refused(lab, add, "to device:phone")?;
    assert!(effects(lab, add)?.contains(&"opens net:default to device:phone on h1".to_owned()));

    let narrowed = effects(lab, "--refuse-opening device set phone --no-networks")?;
    assert!(narrowed.contains(&"closes net:default to device:phone on h1".to_owned()), "{narrowed:?}");
    await_row(lab, "phone", Openness::Nobody)
}

fn check_ports(lab: &Lab, target: Ipv4Addr) -> Result<()> {
    lab.ctl_ok("h3", &["nat", "publish", "8080", &format!("{target}:80")])?;
    await_row(lab, "0.0.0.0:8080/tcp", Openness::Anybody)?;
    await_event(lab, "h3", "0.0.0.0:8080/tcp")?;

    let closed = write(lab, "closed.txt", "published closed\ndefault members\n")?;
    let effect = effects(lab, &format!("--refuse-opening policy apply {closed}"))?;
    assert!(
        matches!(&effect[..], [line] if line.starts_with("closes") && line.ends_with("8080/tcp on h3")),
        "{effect:?}"
    );
    await_row(lab, "0.0.0.0:8080/tcp", Openness::Nobody)?;

    let rules = format!("published closed\nallow tcp/80 from 198.51.100.0/24 to {target}\ndefault members\n");
    let apply = format!("policy apply {}", write(lab, "office.txt", &rules)?);
    ensure_refused(lab, &apply, "to 198.51.100.0/24, by port 0.0.0.0:8080/tcp")?;
    ensure_refused(lab, "policy rollback 0", "to anybody, by port 0.0.0.0:8080/tcp")?;
    ensure_refused(lab, &format!("nat publish 8081 {target}:80"), "may open something, and cannot tell what")
}

fn check_silent_host(lab: &Lab) -> Result<()> {
    lab.kill_daemon("h3")?;
    let output = run(lab, "exposure")?;
    let printed = String::from_utf8(output.stdout)?;
    assert!(output.status.code() == Some(10) && printed.contains("incomplete for h3"), "{printed}");
    assert!(printed.contains("other firewalls may close more") && !printed.contains("8080"), "{printed}");

    // The only port that this opens is on h3.
    let open = write(lab, "open.txt", "default members\n")?;
    ensure_refused(lab, &format!("policy apply {open}"), "no ports are known for h3")?;
    lab.start_daemon("h3").map(drop)
}
