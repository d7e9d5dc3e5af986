//! The overlays that do not speak WireGuard, set up as their own documentation recommends: nebula and the kernel's VXLAN.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::{Host, Lab, ip, wait_for};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::nebula;

/// The inner MTU of every tunnel that is compared.
pub(super) const TUNNEL_MTU: u32 = 1420;
pub(super) const WIREGUARD_PORT: u16 = 51820;
/// The size of Nebula's socket buffers. It is the size that wireguard-go asks for.
const NEBULA_BUFFER_BYTES: u32 = 7 << 20;
/// How long a program may take until its interface is there.
const LIMIT: Duration = Duration::from_secs(10);

/// Each host with the other one.
pub(super) fn both(lab: &Lab) -> [(&Host, &Host); 2] {
    let hosts = lab.hosts();
    [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])]
}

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

/// Waits for a device, and routes the other host's prefix through it.
fn add_route(host: &Host, other: &Host, device: &str, via: Option<&str>) -> Result<()> {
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
///
/// The offloads are switched on, which they are not by default. The cipher and the threads are the defaults: AES, and one pair.
pub(super) fn nebula(lab: &Lab, mtu: u32) -> Result<Vec<Child>> {
    let programs = nebula::build()?;
    let nebula = programs.join("nebula");
    let nebula_cert = programs.join("nebula-cert");

    let hosts = lab.hosts();
    let (_, home) = directory(&hosts[0], "nebula-ca")?;
    let tool = |words: &[&str]| run(Command::new(&nebula_cert).current_dir(&home).args(words));
    tool(&["ca", "-name", "bench"])?;
    let mut children = Vec::new();
    for (host, other) in both(lab) {
        let (name, address) = (host.name(), format!("{}/24", inside(host)));
        let [v4, _] = host.prefixes();
        tool(&["sign", "-name", name, "-networks", &address, "-unsafe-networks", &v4])?;
        let (at, path) = directory(host, "nebula")?;
        for file in ["ca.crt", &format!("{name}.crt"), &format!("{name}.key")] {
            fs::copy(home.join(file), path.join(file))?;
        }
        let [far, _] = other.prefixes();
        let (peer, underlay) = (inside(other), other.underlay_v4());
        let all = "{port: any, proto: any, host: any, local_cidr: any}";
        let buffers = format!("read_buffer: {NEBULA_BUFFER_BYTES}, write_buffer: {NEBULA_BUFFER_BYTES}");
        let config = format!(
            "pki: {{ca: {at}/ca.crt, cert: {at}/{name}.crt, key: {at}/{name}.key}}\n\
             static_host_map: {{\"{peer}\": [\"{underlay}:4242\"]}}\n\
             lighthouse: {{am_lighthouse: false, hosts: []}}\n\
             listen: {{host: 0.0.0.0, port: 4242, udp_offloads: true, {buffers}}}\n\
             punchy: {{punch: true}}\n\
             tun: {{dev: nebula1, mtu: {mtu}, use_offloads: true, unsafe_routes: [{{route: {far}, via: {peer}}}]}}\n\
             logging: {{level: warning}}\n\
             firewall: {{outbound: [{all}], inbound: [{all}]}}\n"
        );
        fs::write(path.join("config.yml"), config)?;
        children.push(start(lab, host, &[&nebula.to_string_lossy(), "-config", &format!("{at}/config.yml")])?);
    }
    for (host, other) in both(lab) {
        add_route(host, other, "nebula1", None)?;

        // Nebula carries on without its offloads if the kernel refuses them.
        let features = run(&mut lab.command(host.name(), &["ethtool", "--show-features", "nebula1"])?)?;
        ensure!(features.contains("tcp-segmentation-offload: on"), "Nebula could not switch its offloads on");
    }
    Ok(children)
}

/// Sets up the kernel's VXLAN, without encryption.
pub(super) fn vxlan(lab: &Lab, mtu: u32) -> Result<()> {
    for (host, other) in both(lab) {
        let namespace = host.view().namespace();
        let (near, far) = (host.underlay_v4(), other.underlay_v4());
        ip(&format!("-n {namespace} link add vx0 type vxlan id 7 local {near} remote {far} dstport 4789"))?;
        ip(&format!("-n {namespace} link set vx0 mtu {mtu} up"))?;
        ip(&format!("-n {namespace} addr add {}/24 dev vx0", inside(host)))?;
        add_route(host, other, "vx0", Some(&inside(other)))?;
    }
    Ok(())
}
