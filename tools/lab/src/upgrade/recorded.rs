//! The state files of a release, kept as a fixture that later releases have to open.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::{Lab, run, wait_for};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::{HOSTS, LIMIT};

/// Opens the backup among the fixtures.
const PASSPHRASE: &str = "a passphrase for a fixture\n";

/// Definitions for a release that has sites and the mesh, each with the host that makes it.
const HTTP_SETTINGS: [(&str, &str); 8] = [
    ("h2", "instance add web 10.42.1.4:80"),
    ("h1", "proxy add edge --hosts h1"),
    ("h1", "site add shop.example.com --to web --hosts h2 --set compress=true"),
    ("h1", "site add wiki.site.overlay.internal --to web --hosts h2"),
    ("h2", "site allow *.apps.example.com --hosts h2,h3"),
    ("h1", "service set web --http --http-set retry={statuses=[503],attempts=2}"),
    ("h1", "route grant 192.168.7.0/24 h3"),
    ("h3", "route add 192.168.7.0/24"),
];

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
    if Path::new(&lab.program(issuer, "overlay-proxy")).exists() {
        write_proxy(lab, directory)?;
    }
    for host in HOSTS {
        lab.stop_daemon(host)?;
        let to = directory.join(host);
        fs::create_dir(&to)?;
        for entry in fs::read_dir(lab.host(host)?.path("/var/lib/overlay"))? {
            let path = entry?.path();
            let name = path.file_name().context("an entry of a directory has a name")?;
            if path.is_file() {
                fs::copy(&path, to.join(name)).with_context(|| path.display().to_string())?;
            }
        }
    }
    println!("written to {}", directory.display());
    Ok(())
}

/// Defines sites and a service in the mesh, and writes the state of the proxy on h1 with its inner authority.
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
    wait_for("the proxy's tables", LIMIT, || state.join("tables.json").exists().then_some(()))?;
    proxy.replace_or_end(libc::SIGTERM)?;

    fs::write(directory.join("inner-authority.crt"), authority)?;
    run(Command::new("cp").arg("-r").arg(state).arg(directory.join("h1-proxy"))).map(drop)
}
