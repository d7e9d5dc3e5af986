//! The state files of a release, kept as a fixture that later releases have to open.

use anyhow::{Result, ensure};
use overlay_netns_harness::{Lab, run, wait_for};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::docker::Docker;
use super::{HOSTS, LIMIT, all_reach};

/// Opens the backup among the fixtures.
const PASSPHRASE: &str = "a passphrase for a fixture\n";

/// Definitions of sites and the mesh, each with the host that makes it.
const HTTP_SETTINGS: [(&str, &str); 10] = [
    ("h2", "instance add web 10.42.1.4:80"),
    ("h1", "proxy add edge --hosts h1"),
    ("h1", "site add shop.example.com --to web --hosts h2 --set compress=true"),
    ("h1", "site add wiki.site.overlay.internal --to web --hosts h2"),
    ("h2", "site allow *.apps.example.com --hosts h2,h3"),
    ("h1", "service set web --http --set retry={statuses=[503],attempts=2}"),
    ("h1", "route grant 192.168.7.0/24 h3"),
    ("h3", "route add 192.168.7.0/24"),
    ("h1", "proxy set edge --set local_domains=home"),
    ("h1", "site add wiki.home --to web --hosts h2"),
];

/// Further definitions for the cluster's file.
const STORE_SETTINGS: [&str; 3] = [
    "site settings add office --set sources=192.0.2.0/24",
    "site set wiki.site.overlay.internal --set settings=office",
    "network add back --internal",
];

/// The files that describe the lab's kernel and machine, which no later test has.
const LEFT_OUT: [&str; 5] = ["plumbing.json", "sysctl-undo.json", "overlayd.lock", "machine.json", "last-start.json"];

/// Writes the state directory of each host after a clean stop, and a backup of the authority.
pub(super) fn write(lab: &Lab, directory: &Path) -> Result<()> {
    ensure!(!directory.exists(), "{} is there already", directory.display());
    let issuer = lab.host("h1")?;
    let secret = issuer.path("/run/passphrase");
    fs::write(&secret, PASSPHRASE)?;
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600))?;
    lab.ctl_ok("h1", &["ca", "export", "/run/overlay-ca.backup", "--passphrase-file", "/run/passphrase"])?;
    fs::create_dir_all(directory)?;
    fs::copy(issuer.path("/run/overlay-ca.backup"), directory.join("overlay-ca.backup"))?;
    lab.ctl_ok("h1", &["policy", "record", "1h"])?;
    write_recording(lab, directory)?;
    write_proxy(lab, directory)?;
    let _docker = write_store(lab, directory)?;

    for host in HOSTS {
        lab.stop_daemon(host)?;
        let to = directory.join(host);
        copy(&lab.host(host)?.path("/var/lib/overlay"), &to)?;
        for file in LEFT_OUT.map(|name| to.join(name)).iter().filter(|file| file.exists()) {
            fs::remove_file(file)?;
        }
    }
    println!("written to {}", directory.display());
    Ok(())
}

/// Ends the recording once it has the containers' pings, and writes the rules that it suggests.
fn write_recording(lab: &Lab, directory: &Path) -> Result<()> {
    let suggest = || lab.ctl_ok("h1", &["policy", "suggest"]);
    wait_for("the recording to have flows", LIMIT, || {
        all_reach(lab).and_then(|()| suggest()).ok().filter(|rules| rules.contains("\nallow "))
    })?;
    lab.ctl_ok("h1", &["policy", "record", "--stop"])?;
    Ok(fs::write(directory.join("suggested-rules.txt"), suggest()?)?)
}

/// Defines sites and a service in the mesh, and writes the state of the proxy on h1 with its authorities.
fn write_proxy(lab: &Lab, directory: &Path) -> Result<()> {
    for (host, line) in HTTP_SETTINGS {
        lab.ctl_ok(host, &line.split(' ').collect::<Vec<_>>())?;
    }
    for host in HOSTS {
        lab.start_mesh_proxy(host)?;
    }
    lab.add_certificate("h1", "shop", "shop.example.com")?;
    let proxy = lab.start_proxy("h1", &[])?;

    let state = lab.host("h1")?.path("/var/lib/overlay-proxy");
    let (authority, _) = wait_for("the inner authority", LIMIT, || lab.ctl_ok("h1", &["proxy", "ca"]).ok())?;
    let (local, _) = wait_for("the local authority", LIMIT, || lab.ctl_ok("h1", &["proxy", "ca", "--local"]).ok())?;
    fs::write(directory.join("local-authority.crt"), local)?;
    wait_for("the proxy's tables", LIMIT, || state.join("tables.json").exists().then_some(()))?;
    proxy.replace_or_end(libc::SIGTERM)?;

    fs::write(directory.join("inner-authority.crt"), authority)?;
    copy(&state, &directory.join("h1-proxy"))
}

/// Adds a device and a Docker container, and writes the device's file, the cluster's file and the plugin's state.
fn write_store(lab: &Lab, directory: &Path) -> Result<Docker> {
    for line in STORE_SETTINGS {
        lab.ctl_ok("h1", &line.split(' ').collect::<Vec<_>>())?;
    }
    fs::write(directory.join("laptop.conf"), lab.ctl_ok("h1", &["device", "add", "laptop", "--network", "front"])?)?;

    let docker = Docker::start(lab, "h3")?;
    copy(&lab.host("h3")?.path("/var/lib/overlay-docker"), &directory.join("h3-docker"))?;
    fs::write(directory.join("cluster.toml"), lab.ctl_ok("h1", &["export"])?)?;
    Ok(docker)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").arg("-r").args([from, to])).map(drop)
}
