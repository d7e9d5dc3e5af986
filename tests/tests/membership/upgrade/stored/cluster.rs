//! The settings that the fixtures of several releases have in common.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Lab, run_in, wait_for};
use overlay_tests::sites::Helper;
use overlay_tests::{Certified, Laptop};
use serde_json::{Value, json};

use super::LOST_WITH_THE_LAB;
use crate::upgrade::checks::{await_output, ctl};
use crate::upgrade::fixture::Fixture;

pub(super) const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
const PASSPHRASE: &str = "a passphrase for a fixture\n";

/// Starts three hosts on a release's state, and checks the settings that every release has.
pub(super) fn restore(fixture: Fixture) -> Result<Option<Certified>> {
    let Some(cluster) = fixture.lab(fixture.folder, 3)? else { return Ok(None) };
    let lab = &cluster.lab;
    lab.expect_problems(&LOST_WITH_THE_LAB);
    HOSTS.iter().try_for_each(|host| fixture.start(lab, host))?;
    HOSTS.iter().try_for_each(|host| lab.add_container(host, "c1").map(drop))?;
    for (from, to) in [("h1c1", "h2c1"), ("h2c1", "h3c1"), ("h3c1", "h1c1")] {
        wait_for(&format!("{from} to reach {to}"), MAX_WAIT, || cluster.reaches(from, to).then_some(()))?;
    }

    // Each piece of state shows in what the host says now.
    cluster.wait_in_force(&HOSTS, 1)?;
    await_output(lab, "h3", "policy show", "tcp/5002")?;
    await_output(lab, "h2", "network list", "front")?;
    await_output(lab, "h3", "service list", "web")?;
    await_output(lab, "h1", "token list", "5")?;
    await_output(lab, "h3", "peer list", "h2")?;

    // The issuer still admits, and its backup still opens.
    cluster.invite("h1", &[])?;
    let passphrase = lab.host("h2")?.path("/run/passphrase");
    fs::write(&passphrase, PASSPHRASE)?;
    fs::set_permissions(&passphrase, fs::Permissions::from_mode(0o600))?;
    fs::copy(fixture.path("overlay-ca.backup"), lab.host("h2")?.path("/run/overlay-ca.backup"))?;
    ctl(lab, "h2", "ca import /run/overlay-ca.backup --passphrase-file /run/passphrase")?;
    Ok(Some(cluster))
}

/// Like [`restore`], and checks what every release from 0.4.0 on has. Also returns the recorded device.
pub(super) fn restore_with_store(fixture: Fixture) -> Result<Option<(Certified, Laptop)>> {
    if !Laptop::can_use("state") {
        return Ok(None);
    }
    let Some(cluster) = restore(fixture)? else { return Ok(None) };
    let lab = &cluster.lab;

    // The cluster's file of that release describes exactly what each host has in its store.
    let file = fixture.path("cluster.toml").display().to_string();
    for host in HOSTS {
        let diff: Value = serde_json::from_slice(&lab.ctl(host, &["--json", "diff", &file])?.stdout)?;
        // A definition that equals the file but is on trial is listed too.
        let changes = diff["changes"].as_array().with_context(|| diff.to_string())?;
        ensure!(changes.iter().all(|change| change["effect"] == "confirmed"), "{host}: {diff}");
        await_output(lab, host, "site settings list", "office")?;
        lab.start_mesh_proxy(host)?;
        check_leases(lab, fixture, host)?;
    }
    start_proxy(lab, fixture, "h1")?;
    await_output(lab, "h1", "proxy ca", &fixture.read("inner-authority.crt")?)?;

    // The device connects with the file that it was given then.
    let laptop = Laptop::up(lab.switch().namespace(), &fixture.read("laptop.conf")?)?;
    let (address, _) = wait_for("the device", MAX_WAIT, || laptop.resolve("h2.node.overlay.internal").ok())?;
    assert_eq!(address.to_string(), "10.42.1.1");

    check_docker_plugin(lab, fixture, "h3")?;
    Ok(Some((cluster, laptop)))
}

/// Starts a host's proxy on its recorded state.
pub(super) fn start_proxy(lab: &Lab, fixture: Fixture, host: &str) -> Result<()> {
    fixture.copy(&format!("{host}-proxy"), &lab.host(host)?.path("/var/lib/overlay-proxy"))?;
    lab.start_proxy(host, &[]).map(drop)
}

/// Checks the public address and the egress rule.
pub(super) fn check_edge(lab: &Lab, host: &str) -> Result<()> {
    let public = "[public.shop]\naddress = [\"192.0.2.80\"]\n";
    let egress = "[egress.billing]\naddress = [\"192.0.2.90\"]\nexcept = [\"172.17.0.0/16\"]\n\
                  labels = { role = \"billing\" }\nvia = [\"h1\", \"h2\"]\n";
    await_output(lab, host, "export", public)?;
    await_output(lab, host, "export", egress)?;
    await_output(lab, host, "edge list", "192.0.2.80")
}

/// The containers went with their lab, so a daemon ends the leases that it has read, and logs that.
pub(super) fn check_leases(lab: &Lab, fixture: Fixture, host: &str) -> Result<()> {
    let mut leases = json_files(&fixture.path(host).join("leases"))?;
    leases.retain(|(file, _)| !file.starts_with("cooling"));
    ensure!(!leases.is_empty(), "{host} has no leases");
    for (file, lease) in leases {
        let name = lease["name"].as_str().context(file)?;
        wait_for(&format!("the end of {name}"), MAX_WAIT, || lab.log(host).ok()?.contains(name).then_some(()))?;
    }
    Ok(())
}

/// Starts Docker's plugin, and asks it for an address of the recorded network, as dockerd would.
pub(super) fn check_docker_plugin(lab: &Lab, fixture: Fixture, host: &str) -> Result<()> {
    // The plugin misses the recorded container.
    lab.expect_problems(&["DOCKER_DETACHED", "DOCKER_DNS"]);
    let (place, recorded) = (lab.host(host)?, format!("{host}-docker"));
    fixture.copy(&recorded, &place.path("/var/lib/overlay-docker"))?;
    let program = Binaries::for_tests()?.path("overlay-docker");
    let words = [program.as_str(), "--listen", "/run/plugin.sock"];
    let plugin = Helper::spawn(place.view(), &words, place.path("/run/plugin.log"))?;

    let pools = json_files(&fixture.path(&recorded).join("pools"))?;
    let (pool, _) = pools.iter().find(|(_, pool)| pool["network"].is_string()).context("no pool has a network")?;
    let body = json!({ "PoolID": pool, "Address": "" }).to_string();
    let url = "http://localhost/IpamDriver.RequestAddress";
    let curl = ["curl", "-sS", "--noproxy", "*", "--unix-socket", "/run/plugin.sock", "-d", &body, url];
    let answer = wait_for("the plugin", MAX_WAIT, || run_in(place.view(), &curl).ok());
    let answer: Value = serde_json::from_str(&answer.with_context(|| plugin.logged())?.0)?;

    let address = answer["Address"].as_str().and_then(|prefix| prefix.split('/').next());
    let address = address.with_context(|| answer.to_string())?;
    let listed = ctl(lab, host, "ipam list")?;
    ensure!(listed.lines().any(|line| line.contains(address) && line.contains("shop")), "{address}: {listed}");
    Ok(())
}

/// The JSON files of a directory, each with its name.
fn json_files(directory: &Path) -> Result<Vec<(String, Value)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".json") {
            files.push((name.to_owned(), serde_json::from_slice(&fs::read(entry.path())?)?));
        }
    }
    Ok(files)
}
