//! Locking down on plain hosts: every kind of working flow survives the suggested rules, and DNS closes with the rest.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Lab, wait_for};
use overlay_tests::{Certified, Conversation, Echo, can_make_namespaces, can_use, is_published, lab_name, udp_socket};

const FILE: &str = "/run/overlay/rules.txt";
/// The time after which a call counts as refused. A slow machine can only make such a check pass.
const SILENCE: Duration = Duration::from_secs(1);

fn write_rules(lab: &Lab, rules: &str) -> Result<()> {
    Ok(std::fs::write(lab.host("h1")?.path(FILE), rules)?)
}

/// The output of a command on h1, whatever its exit code.
fn printed(lab: &Lab, command: &str) -> Result<String> {
    Ok(String::from_utf8(lab.ctl("h1", &Vec::from_iter(command.split(' ')))?.stdout)?)
}

/// Gives a container a label, and returns its namespace.
fn labelled(lab: &Lab, container: &str, label: &str) -> Result<String> {
    let namespace = lab.view(container)?.namespace().to_owned();
    lab.ctl_ok(&container[..2], &["endpoint", "label", &namespace, label])?;
    Ok(namespace)
}

/// The IPv4 address of h1 in the overlay.
fn overlay_address(cluster: &Certified) -> Result<IpAddr> {
    let prefixes = cluster.status("h1")?.host.prefixes;
    Ok(prefixes.iter().find(|prefix| prefix.is_ipv4()).context("h1 has no IPv4 subnet")?.host_address())
}

fn service_address(lab: &Lab, name: &str, port: u16) -> Result<SocketAddr> {
    let (address, _) = wait_for("the service", MAX_WAIT, || {
        let list = printed(lab, "service list").ok()?;
        let row = list.lines().find(|row| row.starts_with(name) && row.contains("1/1"))?;
        Some(SocketAddr::new(row.split([' ', ',']).find_map(|word| word.parse().ok())?, port))
    })?;
    Ok(address)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn suggested_rules_keep_every_kind_of_working_flow() -> Result<()> {
    if !can_make_namespaces("lockdown") || !can_use("lockdown", &[("command -v curl", "curl")]) {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("lockdown"), Binaries::for_tests()?, 1)?;
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    lab.add_container("h1", "c2")?;
    lab.add_container("h1", "c3")?;
    let (app, web) = (labelled(lab, "h1c1", "role=app")?, labelled(lab, "h1c2", "role=web")?);
    let stranger = labelled(lab, "h1c3", "role=stranger")?;
    let (host, outside) = (lab.host("h1")?, lab.switch());
    let at_web = |port| anyhow::Ok(SocketAddr::new(cluster.address("h1c2")?, port));

    // A printer outside the cluster, a program of the host, and a published port.
    let _servers = [
        Echo::start(outside.namespace(), "0.0.0.0:631".parse()?)?,
        Echo::start(host.view().namespace(), "0.0.0.0:8123".parse()?)?,
        Echo::start(&web, at_web(80)?)?,
    ];
    lab.ctl_ok("h1", &["instance", "add", "printer", "192.0.2.254:631", "--external"])?;
    let (registration, api) = (r#"{"Name":"local","Port":8123}"#, "http://127.0.0.1:8500/v1/agent/service/register");
    assert!(lab.exec("h1", &["curl", "-fsS", "-X", "PUT", "-d", registration, api])?.status.success());
    lab.ctl_ok("h1", &["nat", "add", "8080", &at_web(80)?.to_string()])?;
    let published = SocketAddr::from((host.underlay_v4(), 8080));
    let calls = [
        (app.as_str(), service_address(lab, "printer", 631)?),
        (app.as_str(), service_address(lab, "local", 8123)?),
        (app.as_str(), published),
        (outside.namespace(), published),
    ];

    let syslog = udp_socket(&web, at_web(514)?)?;
    syslog.set_read_timeout(Some(MAX_WAIT))?;
    let work = || {
        for (from, to) in calls {
            wait_for(&format!("{from} to reach {to}"), MAX_WAIT, || Conversation::open(from, to, SILENCE).ok())?;
        }
        udp_socket(&app, "0.0.0.0:0".parse()?)?.send_to(b"started", at_web(514)?)?;
        syslog.recv(&mut [0; 16])?;
        anyhow::Ok(())
    };
    let expected = [
        "allow tcp/631 from role=app to 192.0.2.254/32".to_owned(),
        format!("allow tcp/8123 from role=app to {}/32", overlay_address(&cluster)?),
        "allow tcp/80 from role=app to role=web".to_owned(),
        "allow udp/514 from role=app to role=web".to_owned(),
        "allow tcp/80 from 192.0.2.254/32 to role=web".to_owned(),
    ];
    let suggested = |command: &str| {
        let mut rules = String::new();
        let found = wait_for("all rules", MAX_WAIT, || {
            work().unwrap();
            rules = printed(lab, command).unwrap();
            expected.iter().all(|rule| rules.lines().any(|line| line == rule)).then_some(())
        });
        assert!(found.is_ok(), "{command}: {rules}");
        rules
    };

    // The findings of a shadow policy lead to the same rules as the recording.
    lab.ctl_ok("h1", &["policy", "record", "1h"])?;
    write_rules(lab, "default deny\n")?;
    lab.ctl_ok("h1", &["policy", "shadow", FILE])?;
    suggested("policy suggest --missing");
    let rules = suggested("policy suggest");
    let tried = printed(lab, &format!("policy try {FILE}"))?;
    assert!(["tcp/631", "tcp/8123", "tcp/80", "udp/514"].iter().all(|traffic| tried.contains(traffic)), "{tried}");

    println!("{rules}");
    write_rules(lab, &rules)?;
    lab.ctl_ok("h1", &["policy", "try", FILE])?;
    assert!(Conversation::open(&stranger, published, MAX_WAIT).is_ok(), "the control");
    assert!(is_published(&lab.ctl("h1", &["policy", "apply", FILE])?));
    cluster.wait_in_force(&["h1"], 1)?;
    work()?;
    for (_, to) in calls {
        wait_for("a refusal", MAX_WAIT, || Conversation::open(&stranger, to, SILENCE).err())?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn default_deny_refuses_outside_names_and_prints_the_line_that_allows_one() -> Result<()> {
    if !can_make_namespaces("dnsdeny") || !can_use("dnsdeny", &[("command -v dig", "bind9-dnsutils")]) {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("dnsdeny"), Binaries::for_tests()?, 2)?;
    let (lab, _logs) = (&cluster.lab, cluster.lab.logs_on_failure());
    let app = labelled(lab, "h1c1", "role=app")?;
    lab.ctl_ok("h1", &["instance", "add", "printer", "192.0.2.254:631", "--external"])?;
    let own_name = "printer.svc.overlay.internal";
    let server = format!("@{}", overlay_address(&cluster)?);
    // No upstream server answers here, so "no such name" can only be the policy's.
    let has_status = |asker: &str, name: &str, status: &str| {
        let output = lab.exec(asker, &["dig", "+tries=1", "+time=1", &server, name]).unwrap();
        String::from_utf8_lossy(&output.stdout).contains(&format!("status: {status}"))
    };
    let apply = |rules: &str, revision| {
        write_rules(lab, rules)?;
        assert!(is_published(&lab.ctl("h1", &["policy", "apply", FILE])?));
        cluster.wait_in_force(&["h1", "h2"], revision)
    };

    apply("allow tcp/445 from role=app to 192.168.1.9\ndefault deny\n", 1)?;
    wait_for("the refusal", MAX_WAIT, || has_status("h1c1", "pay.example", "NXDOMAIN").then_some(()))?;
    wait_for("the overlay's names", MAX_WAIT, || has_status("h1c1", own_name, "NOERROR").then_some(()))?;
    assert!(!has_status("h1", "pay.example", "NXDOMAIN"), "the host's own queries are not the policy's");

    let line = "allow tcp/443 from role=app to domain:pay.example";
    for command in [format!("trace {app} pay.example --port 443"), format!("policy test {app} pay.example tcp/443")] {
        let said = printed(lab, &command)?;
        assert!(said.contains(&format!("`{line}`")), "{command}: {said}");
    }
    wait_for("the line in flow watch", MAX_WAIT, || {
        let watched = printed(lab, "flow watch --once --since 5m --verdict denied").ok()?;
        watched.contains("`allow any from role=app to domain:pay.example`").then_some(())
    })?;

    apply(&format!("{line}\ndefault deny\n"), 2)?;
    wait_for("the name to be allowed", MAX_WAIT, || (!has_status("h1c1", "pay.example", "NXDOMAIN")).then_some(()))?;
    wait_for("the other name's refusal", MAX_WAIT, || has_status("h1c1", "other.example", "NXDOMAIN").then_some(()))?;
    Ok(())
}
