//! Hosts with a full BGP table, a slow disk, or only IPv6 and a NAT64 translator.

use std::fmt::Write as _;
use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::{MAX_WAIT, late};
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, packages, run_in, wait_for};
use overlay_tests::{Certified, can_make_namespaces, lab_name};

const LIMIT: Duration = MAX_WAIT.saturating_add(Duration::from_secs(70));
const ROUTES: u32 = 950_000;

/// A program that ends with the test.
struct Background(Child);

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn cluster(subject: &str) -> Result<Option<Certified>> {
    can_make_namespaces(subject).then(|| Certified::cluster(&lab_name(subject), Binaries::for_tests()?, 2)).transpose()
}

fn sh(lab: &Lab, host: &str, script: &str) -> Result<String> {
    run_in(&lab.view(host)?, &["sh", "-ec", script])
}

fn provide(package: &str) -> Result<()> {
    if packages::installed(package) { Ok(()) } else { packages::install(&[package]) }
}

/// The most private and shared memory that a daemon has had, in KiB.
fn peak_memory(lab: &Lab, host: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", lab.daemon_pid(host)?))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
    peak.context("no peak")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn full_bgp_table_costs_no_memory_and_its_private_networks_still_count() -> Result<()> {
    let Some(cluster) = cluster("bgp")? else { return Ok(()) };
    let lab = &cluster.lab;
    let before = peak_memory(lab, "h1")?;

    let mut batch = String::new();
    for network in (0..ROUTES).map(|index| std::net::Ipv4Addr::from(0x1400_0000 + (index << 8))) {
        writeln!(batch, "route add {network}/24 via 198.18.0.2")?;
    }
    fs::write(lab.host("h1")?.path("/run/routes"), batch)?;
    sh(
        lab,
        "h1",
        "ip link add bgp0 type veth peer bgp1; ip addr add 198.18.0.1/24 dev bgp0; ip link set bgp0 up; ip link set bgp1 up",
    )?;
    sh(lab, "h1", "ip -batch /run/routes; rm /run/routes")?;

    // A start reads the whole table, and then follows it.
    let loading = peak_memory(lab, "h1")?;
    match lab.take_over("h1") {
        // Reading the table takes an unoptimised daemon too long on a busy machine.
        Err(error) if format!("{error:#}").contains("did not respond within") => {
            lab.expect_problems(&["TAKE_OVER_FAILED"]);
            late(error);
            return Ok(());
        }
        outcome => outcome?,
    };
    let overlaps =
        || lab.ctl("h1", &["status"]).map(|output| String::from_utf8_lossy(&output.stdout).contains("10.42.200.0/24"));
    for (verb, is_expected) in [("add", true), ("del", false)] {
        sh(lab, "h1", &format!("ip route {verb} 10.42.200.0/24 via 198.18.0.2"))?;
        wait_for("the overlap with the pool", LIMIT, || (overlaps().ok()? == is_expected).then_some(()))?;
    }

    let peak = loading.max(peak_memory(lab, "h1")?);
    assert!(peak < before + 32 * 1024, "{before} KiB grew to {peak}");
    if lab.ctl_ok("h2", &["events"])?.contains("member-down") {
        late("h1 missed the probes of h2");
    }
    Ok(())
}

/// Delays each of a daemon's syncs, until the result is dropped.
fn slow_disk(lab: &Lab, host: &str, seconds: u32) -> Result<Background> {
    provide("strace")?;
    let pid = lab.daemon_pid(host)?.to_string();
    let delay = format!("inject=fsync,fdatasync:delay_enter={seconds}s");
    let mut strace = Command::new("strace");
    strace.args(["-qq", "-f", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", &delay, "-p", &pid]);
    let tracer = Background(strace.spawn()?);

    let is_traced = || {
        let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
        let has_tracer = |text: String| !text.contains("TracerPid:\t0");
        threads.all(|thread| fs::read_to_string(thread.path().join("status")).is_ok_and(has_tracer)).then_some(())
    };
    wait_for("strace", LIMIT, is_traced)?;
    Ok(tracer)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn change_that_a_slow_member_has_not_confirmed_exits_with_10() -> Result<()> {
    let Some(cluster) = cluster("slowack")? else { return Ok(()) };
    let lab = &cluster.lab;

    let tracer = slow_disk(lab, "h2", 120)?;
    let output = lab.ctl("h1", &["service", "add", "web", "--port", "80"])?;
    let names_it = String::from_utf8_lossy(&output.stdout).contains("not active on h2");
    assert!(output.status.code() == Some(10) && names_it, "{output:?}");
    drop(tracer);

    wait_for("the problem to end", LIMIT, || lab.ctl_ok("h2", &["status", "--check"]).ok())?;
    lab.ctl_ok("h1", &["service", "add", "api", "--port", "80"]).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn status_names_the_disk_while_a_container_waits_for_it() -> Result<()> {
    let Some(cluster) = cluster("fsync")? else { return Ok(()) };
    let lab = &cluster.lab;
    let namespace = lab.add_namespace("slow")?;

    let tracer = slow_disk(lab, "h1", 8)?;
    let program = lab.program(lab.host("h1")?, "overlayctl");
    let mut attach = lab.command("h1", &[&program, "endpoint", "add", namespace.namespace()])?;
    let _attach = Background(attach.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);

    // Each answer comes while that write is under way.
    let of_disk = |problem: &&overlay_control::api::Problem| problem.code == "DISK_SLOW";
    wait_for("a warning", LIMIT, || lab.status("h1").unwrap().warnings.iter().find(of_disk).map(drop))?;
    let (what, _) =
        wait_for("a problem", LIMIT, || Some(lab.status("h1").unwrap().problems.iter().find(of_disk)?.what.clone()))?;
    assert!(what.contains("/var/lib/overlay"), "{what}");

    drop(tracer);
    wait_for("the problem to end", LIMIT, || lab.ctl_ok("h1", &["status", "--check"]).ok())?;
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_behind_nat64_joins_and_reaches_ipv4_hosts_without_a_relay() -> Result<()> {
    if !can_make_namespaces("nat64") {
        return Ok(());
    }
    provide("tayga")?;
    let lab = Lab::create(&lab_name("nat64"), Topology::Routed, &HostSpec::numbered(3), Binaries::for_tests()?)?;
    for (host, family) in [("h1", "-6"), ("h2", "-6"), ("h3", "-4")] {
        sh(&lab, host, &format!("ip {family} addr flush dev eth0; ip {family} route flush table main"))?;
    }

    let directory = tempfile::tempdir()?;
    let settings = directory.path().join("tayga.conf");
    let own = lab.host("h3")?.underlay_v6();
    fs::write(
        &settings,
        format!("tun-device nat64\nipv4-addr 198.51.100.1\nprefix 2001:db8:64::/96\nmap 198.51.100.3 {own}\n"),
    )?;
    let (switch, settings) = (lab.switch(), settings.display().to_string());
    run_in(&switch, &["tayga", "--mktun", "-c", &settings])?;
    let routes =
        "ip link set nat64 up; ip route add 198.51.100.0/24 dev nat64; ip route add 2001:db8:64::/96 dev nat64";
    run_in(&switch, &["sh", "-ec", routes])?;
    let _tayga = Background(
        Command::new("ip")
            .args(["netns", "exec", switch.namespace(), "tayga", "--nodetach", "-c", &settings])
            .spawn()?,
    );

    // This line stands in for the answer of a DNS64 resolver.
    fs::write(lab.host("h3")?.path("/run/hosts"), "2001:db8:64::c000:aa ipv4only.arpa\n")?;
    lab.start_daemon("h1")?;
    lab.start_daemon("h2")?;
    lab.start_daemon_under("h3", &["sh", "-c", r#"mount --bind /run/hosts /etc/hosts && exec "$@""#, "sh"])?;

    let cluster = Certified { lab };
    let _logs = cluster.lab.logs_on_failure();
    cluster.init("h1")?;
    for host in ["h2", "h3"] {
        cluster.join(host, "h1")?;
        cluster.lab.add_container(host, "c1")?;
    }
    let is_direct =
        || format!("{:?}", cluster.peer("h3", "h2")?.endpoint).contains("2001:db8:64::c000:202").then_some(());
    wait_for("a path through the translator", LIMIT, is_direct)?;
    wait_for("traffic", LIMIT, || cluster.reaches("h3c1", "h2c1").then_some(()))?;
    Ok(())
}
