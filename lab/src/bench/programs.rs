//! Other overlay programs, set up as their own documentation recommends: nebula, tinc, fastd and vpncloud.

use anyhow::{Context as _, Result, bail};
use overlay_netns_harness::{Host, Lab, ip, packages, wait_for};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::contenders::both;

/// How long a program may take until its interface is there.
const LIMIT: Duration = Duration::from_secs(10);

/// The address of a host inside another program's network.
fn inside(host: &Host) -> String {
    format!("172.31.7.{}", host.index() + 1)
}

/// A directory of a host, by the path that the host's own processes see, and by ours.
fn directory(host: &Host, name: &str) -> Result<(String, PathBuf)> {
    let own = format!("/run/{name}");
    let path = host.path(&own);
    fs::create_dir_all(&path)?;
    Ok((own, path))
}

/// Runs a command of a program to its end.
fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("starting {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn start(lab: &Lab, host: &Host, argv: &[&str]) -> Result<Child> {
    let log = fs::File::create(host.path("/run/program.log"))?;
    let mut command = lab.command(host.name(), argv)?;
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    command.spawn().with_context(|| format!("starting {}", argv[0]))
}

/// Waits for a device, and leads the other host's containers to it.
fn lead(host: &Host, other: &Host, device: &str, via: Option<&str>) -> Result<()> {
    let namespace = host.view().namespace();
    wait_for(&format!("the device {device}"), LIMIT, || ip(&format!("-n {namespace} link show {device}")).ok())
        .with_context(|| fs::read_to_string(host.path("/run/program.log")).unwrap_or_default())?;
    ip(&format!("-n {namespace} link set {device} up"))?;
    let [v4, _] = other.prefixes();
    let via = via.map(|via| format!(" via {via}")).unwrap_or_default();
    ip(&format!("-n {namespace} route replace {v4}{via} dev {device}"))?;
    Ok(())
}

/// Certificates that name the containers' subnets, `unsafe_routes` to them, no lighthouse: both hosts are in the static map.
pub(super) fn nebula(lab: &Lab) -> Result<Vec<Child>> {
    let hosts = lab.hosts();
    let (_, home) = directory(&hosts[0], "nebula-ca")?;
    let tool = |words: &[&str]| run(Command::new("nebula-cert").current_dir(&home).args(words));
    tool(&["ca", "-name", "bench"])?;
    let mut children = Vec::new();
    for (host, other) in both(lab) {
        let (name, address) = (host.name(), format!("{}/24", inside(host)));
        let [v4, _] = host.prefixes();
        tool(&["sign", "-name", name, "-ip", &address, "-subnets", &v4])?;
        let (at, path) = directory(host, "nebula")?;
        for file in ["ca.crt", &format!("{name}.crt"), &format!("{name}.key")] {
            fs::copy(home.join(file), path.join(file))?;
        }
        let [far, _] = other.prefixes();
        let (peer, underlay) = (inside(other), other.underlay_v4());
        let config = format!(
            "pki: {{ca: {at}/ca.crt, cert: {at}/{name}.crt, key: {at}/{name}.key}}\n\
             static_host_map: {{\"{peer}\": [\"{underlay}:4242\"]}}\n\
             lighthouse: {{am_lighthouse: false, hosts: []}}\n\
             listen: {{host: 0.0.0.0, port: 4242}}\n\
             punchy: {{punch: true}}\n\
             tun: {{dev: nebula1, mtu: 1300, tx_queue: 500, unsafe_routes: [{{route: {far}, via: {peer}}}]}}\n\
             logging: {{level: warning}}\n\
             firewall: {{outbound: [{{port: any, proto: any, host: any}}], inbound: [{{port: any, proto: any, host: any}}]}}\n"
        );
        fs::write(path.join("config.yml"), config)?;
        children.push(start(lab, host, &["nebula", "-config", &format!("{at}/config.yml")])?);
    }
    for (host, other) in both(lab) {
        lead(host, other, "nebula1", None)?;
    }
    Ok(children)
}

/// Router mode with a key of 2,048 bits for each host, as `tinc.conf(5)` begins.
pub(super) fn tinc(lab: &Lab) -> Result<Vec<Child>> {
    let home = |host: &Host| Ok::<_, anyhow::Error>(directory(host, "tinc")?.1);
    for (host, other) in both(lab) {
        let home = home(host)?;
        fs::create_dir_all(home.join("hosts"))?;
        let (name, far) = (host.name(), other.name());
        fs::write(
            home.join("tinc.conf"),
            format!("Name = {name}\nConnectTo = {far}\nInterface = tinc0\nMode = router\n"),
        )?;
        let [v4, _] = host.prefixes();
        fs::write(home.join("hosts").join(name), format!("Address = {}\nSubnet = {v4}\n", host.underlay_v4()))?;
        run(Command::new("tincd").arg("-c").arg(&home).args(["-K2048"]))?;
    }
    let mut children = Vec::new();
    for (host, other) in both(lab) {
        fs::copy(home(other)?.join("hosts").join(other.name()), home(host)?.join("hosts").join(other.name()))?;
        let up = format!("#!/bin/sh\nip link set tinc0 up\nip addr add {}/32 dev tinc0\n", inside(host));
        let script = home(host)?.join("tinc-up");
        fs::write(&script, up)?;
        fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        children.push(start(lab, host, &["tincd", "-c", "/run/tinc", "-D", "--pidfile=/run/tinc/pid"])?);
    }
    for (host, other) in both(lab) {
        lead(host, other, "tinc0", None)?;
    }
    Ok(children)
}

/// One peer on a TUN device, with the first method that its documentation names, or with none.
pub(super) fn fastd(lab: &Lab, method: &str) -> Result<Vec<Child>> {
    let mut keys = Vec::new();
    for _ in 0..2 {
        let told = run(Command::new("fastd").args(["--generate-key"]))?;
        let key = |name: &str| {
            let line = told.lines().find_map(|line| line.strip_prefix(name));
            Ok::<_, anyhow::Error>(line.context("fastd printed no key")?.trim().to_owned())
        };
        keys.push((key("Secret:")?, key("Public:")?));
    }
    let mut children = Vec::new();
    for (host, other) in both(lab) {
        let (secret, public) = (&keys[host.index()].0, &keys[other.index()].1);
        let config = format!(
            "log level warn;\nmode tun;\ninterface \"fastd0\";\nmethod \"{method}\";\nmtu 1406;\nbind any:10000;\n\
             secret \"{secret}\";\non up \"ip link set fastd0 up\";\n\
             peer \"{}\" {{ key \"{public}\"; remote {}:10000; }}\n",
            other.name(),
            other.underlay_v4(),
        );
        let (at, path) = directory(host, "fastd")?;
        fs::write(path.join("fastd.conf"), config)?;
        children.push(start(lab, host, &["fastd", "--config", &format!("{at}/fastd.conf")])?);
    }
    for (host, other) in both(lab) {
        lead(host, other, "fastd0", None)?;
    }
    Ok(children)
}

/// Router mode with a shared password, as its documentation begins; it chooses the fastest of its ciphers itself.
pub(super) fn vpncloud(lab: &Lab) -> Result<Vec<Child>> {
    let program = packages::cargo_program("vpncloud")?;
    let program = program.to_string_lossy();
    let mut children = Vec::new();
    for (host, other) in both(lab) {
        let ([v4, _], peer) = (host.prefixes(), format!("{}:3210", other.underlay_v4()));
        // It ends at once on a host without a way to the outside.
        ip(&format!("-n {} route add default via {}", host.view().namespace(), other.underlay_v4()))?;
        // Without `--ip`, which sets 7.1.0.0 whatever is given; the containers' addresses are all that is needed.
        let place = ["--device", "vpncloud0", "--claim", &v4];
        let rest =
            ["--type", "tun", "--mode", "router", "--password", "bench", "--no-port-forwarding", "--peer", &peer];
        children.push(start(lab, host, &[&[&*program][..], &place, &rest].concat())?);
    }
    for (host, other) in both(lab) {
        lead(host, other, "vpncloud0", None)?;
    }
    Ok(children)
}

/// The kernel's own, without encryption.
pub(super) fn vxlan(lab: &Lab, mtu: u32) -> Result<()> {
    for (host, other) in both(lab) {
        let namespace = host.view().namespace();
        let (near, far) = (host.underlay_v4(), other.underlay_v4());
        ip(&format!("-n {namespace} link add vx0 type vxlan id 7 local {near} remote {far} dstport 4789"))?;
        ip(&format!("-n {namespace} link set vx0 mtu {mtu} up"))?;
        ip(&format!("-n {namespace} addr add {}/24 dev vx0", inside(host)))?;
        lead(host, other, "vx0", Some(&inside(other)))?;
    }
    Ok(())
}
