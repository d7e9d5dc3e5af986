//! `overlayctl flow watch` on a cluster with certificates: names, rules, filters, rights, and a host that is silent.

use anyhow::Result;
use overlay_control::api::{FlowLine, FlowVerdict};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Lab, wait_for};
use overlay_tests::{Certified, can_make_namespaces, lab_name, udp_socket};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

/// The lines and the gaps that a host shows of the last minutes.
fn past(lab: &Lab, host: &str, filter: &str) -> (Vec<FlowLine>, String) {
    let words: Vec<&str> = ["--json", "flow", "watch", "--once"].into_iter().chain(filter.split_whitespace()).collect();
    let output = lab.ctl(host, &words).unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let (gaps, lines): (Vec<&str>, Vec<&str>) = printed.lines().partition(|line| line.contains("flow-gap"));
    assert_eq!(output.status.code(), Some(if gaps.is_empty() { 0 } else { 10 }), "{output:?}");
    (lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect(), gaps.concat())
}

/// Sends until a host shows a line, and returns the first.
fn seen(lab: &Lab, filter: &str, send: impl Fn()) -> Result<FlowLine> {
    let found = wait_for(filter, MAX_WAIT, || {
        send();
        past(lab, "h1", filter).0.into_iter().next()
    });
    Ok(found?.0)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_of_other_hosts_are_shown_with_names_and_rules_to_hosts_with_the_right() -> Result<()> {
    if !can_make_namespaces("watch") {
        return Ok(());
    }
    let cluster = Certified::standby(&lab_name("watch"), Binaries::for_tests()?, 3)?;
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    cluster.init("h1")?;
    cluster.join("h2", "h1")?;
    lab.ctl_ok("h3", &["join", &cluster.invite("h1", &["--label", "watch=flows"])?, "--name", "h3"])?;
    let [client, server] = ["h2", "h3"].map(|host| lab.add_container(host, "c1").unwrap());
    lab.wait_ready(MAX_WAIT)?;
    let (client_name, server_name) = (client.view.namespace(), server.view.namespace());
    let policy = serde_json::json!({ "default": "members", "rules": ["deny udp/6000 from any to any"] });
    let policy = Some(serde_json::from_value(policy)?);
    lab.control("h2")?.call(overlay_control::api::call::PolicyApply { policy })?;
    lab.ctl_ok("h1", &["service", "add", "db", "-p", "5000:5001/udp"])?;
    lab.ctl_ok("h3", &["instance", "add", "db", &format!("{}:5001", server.v4)])?;
    let vip = || {
        lab.control("h2")
            .ok()?
            .call(overlay_control::api::call::service::Show { name: "db".into() })
            .ok()?
            .pop()?
            .vips
            .into_iter()
            .min()
    };
    let vip = wait_for("the service", MAX_WAIT, vip)?.0;
    let send = |to: IpAddr, port: u16| {
        let socket = udp_socket(client_name, (Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        socket.send_to(b"x", (to, port)).unwrap();
    };
    let to_server = |port| send(server.v4.into(), port);

    // Neither end is on h1.
    let denied = seen(lab, &format!("--verdict denied --from {client_name} --to {server_name}"), || to_server(6000))?;
    assert_eq!((denied.host.as_str(), denied.why.as_str()), ("h2", "rule 1: deny udp/6000 from any to any"));
    assert_eq!([denied.source.name.unwrap(), denied.destination.name.unwrap()], [client_name, server_name]);
    let allowed = seen(lab, "db --verdict allowed --network default", || send(vip, 5000))?;
    assert_eq!((allowed.service, allowed.destination.address), (Some(("db".to_owned(), 5000)), server.v4.into()));
    let dropped = seen(lab, "10.42.200.0/24", || send([10, 42, 200, 9].into(), 53))?;
    assert_eq!((dropped.verdict, dropped.why.as_str()), (FlowVerdict::Dropped, "no_owner"));
    assert_eq!(past(lab, "h1", "--port 6000 --verdict allowed,dropped").0, []);
    assert_eq!(past(lab, "h1", "--network other").0, []);

    // More lines than gossip would take from h2 at once, if they were not compressed and paced.
    let ports = |lines: &[FlowLine]| {
        lines.iter().filter_map(|it| it.destination.port).filter(|it| *it >= 20_000).collect::<Vec<_>>()
    };
    wait_for("all lines", MAX_WAIT, || {
        let shown = BTreeSet::from_iter(ports(&past(lab, "h1", "--hosts h2").0));
        (20_000..21_000).filter(|port| !shown.contains(port)).take(400).for_each(to_server);
        (shown.len() == 1000).then_some(())
    })?;

    // A live watcher shows only what comes after its start.
    let program = lab.program(lab.host("h1")?, "overlayctl");
    let live = ["timeout", "120", &program, "flow", "watch", "--port", "6000", "--count", "1"];
    let mut watcher = lab.command("h1", &live)?.stdout(std::process::Stdio::piped()).spawn()?;
    wait_for("a live line", MAX_WAIT, || {
        send([10, 42, 0, 1].into(), 6000);
        watcher.try_wait().unwrap()
    })?;
    let printed = String::from_utf8(watcher.wait_with_output()?.stdout)?;
    assert!(
        printed.contains(&format!("h2 denied  udp {client_name} ({}) -> h1 (10.42.0.1:6000)  rule 1", client.v4)),
        "{printed}"
    );

    // A watcher goes on after a crash of the watched daemon, and of its own.
    let shown = tempfile::NamedTempFile::new()?;
    let live = [&program, "flow", "watch", "--hosts", "h2", "--to", "10.42.201.0/24"];
    let mut watcher = lab.command("h1", &live)?.stdout(shown.reopen()?).spawn()?;
    let survived = [(None, 7001), (Some("h2"), 7002), (Some("h1"), 7003)].into_iter().try_for_each(|(host, port)| {
        if let Some(host) = host {
            lab.kill_daemon(host)?;
            lab.start_daemon(host)?;
        }
        let is_shown = || {
            send([10, 42, 201, 9].into(), port);
            std::fs::read_to_string(shown.path()).ok()?.contains(&format!("10.42.201.9:{port}")).then_some(())
        };
        wait_for(&format!("a line for port {port}"), MAX_WAIT, is_shown)?;
        anyhow::Ok(())
    });
    watcher.kill()?;
    watcher.wait()?;
    survived?;
    lab.wait_ready(MAX_WAIT)?;

    // h3 has the label, and h2 has nothing.
    wait_for("h2's lines on h3", MAX_WAIT, || {
        to_server(6000);
        past(lab, "h3", "--hosts h2 --port 6000").0.pop()
    })?;
    let (lines, gaps) = past(lab, "h2", "");
    assert!(!lines.is_empty() && lines.iter().all(|line| line.host == "h2") && gaps.contains("watch=flows"), "{gaps}");
    assert_eq!(cluster.refused("h2", &["flow", "watch", "--once", "--hosts", "h3"])?.0, 6);
    // This request skips the asker's own check, so it is the other host that refuses.
    let refusal = || {
        let url = "http://127.0.0.1:8500/v1/overlay/nodes/h3/checks";
        let said = lab.command("h2", &["curl", "-s", "--noproxy", "*", url]).unwrap().output().unwrap().stdout;
        String::from_utf8_lossy(&said).contains("does not let this host watch it").then_some(())
    };
    wait_for("h3's refusal", MAX_WAIT, refusal)?;

    lab.cut("h3")?;
    let is_reported = || {
        let (lines, gaps) = past(lab, "h1", "--port 6000");
        (!lines.is_empty() && gaps.contains("h3")).then_some(())
    };
    wait_for("a gap for h3 beside h2's lines", MAX_WAIT, is_reported)?;
    lab.heal("h3")?;
    lab.wait_ready(MAX_WAIT).map(drop)
}
