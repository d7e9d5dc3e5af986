//! A laptop: a network namespace in which `wg-quick` has brought up the file of `overlayctl device add`, unedited.

use anyhow::{Context as _, Result};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::{Lab, run_in};
use std::fs;
use std::net::IpAddr;
use tempfile::TempDir;

use crate::shared::can_use;

/// The function stands in for `resolvconf`, which would change this machine's own resolver.
const UP: &str = r#"
resolvconf() { [ "$1" = -d ] || cat > /run/etc/resolv.conf; }
export -f resolvconf
wg-quick up /run/wg0.conf"#;

/// A device whose tunnel is the interface `wg0`, until this is dropped.
#[derive(Debug)]
pub struct Laptop {
    /// The file that it was given.
    pub file: String,
    /// Its addresses in the overlay, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// The place for programs that use the file's DNS settings.
    pub view: View,
    /// The place for `wg`, with the socket of wireguard-go.
    tools: View,
    _directory: TempDir,
}

impl Laptop {
    /// Whether a test has root and the programs; if not, it is skipped.
    pub fn can_use(test: &str) -> bool {
        can_use(test, &[("command -v wg-quick", "wireguard-tools"), ("command -v wireguard-go", "wireguard-go")])
    }

    /// Runs `overlayctl device add` with these words on a host, and brings the file up in a namespace.
    pub fn add(lab: &Lab, host: &str, words: &[&str], namespace: &str) -> Result<Laptop> {
        Laptop::up(namespace, &lab.ctl_ok(host, &[&["device", "add"], words].concat())?)
    }

    /// Brings a file up in a namespace that reaches its endpoint, such as that of a lab host without a daemon.
    pub fn up(namespace: &str, file: &str) -> Result<Laptop> {
        let directory = tempfile::tempdir()?;
        for inside in ["run/netns", "run/etc", "lib"] {
            fs::create_dir_all(directory.path().join(inside))?;
        }

        let etc = directory.path().join("run/etc");
        fs::write(etc.join("resolv.conf"), "")?;
        fs::write(etc.join("nsswitch.conf"), "hosts: dns\n")?;
        fs::write(directory.path().join("run/wg0.conf"), file)?;

        let addresses =
            Laptop::setting(file, "Address")?.split(',').filter_map(|prefix| prefix.trim().split('/').next());
        let addresses = addresses.map(str::parse).collect::<Result<_, _>>()?;

        let tools = View::with_private(namespace, directory.path());
        run_in(&tools, &["bash", "-ec", UP])?;

        let view = View::with_etc(namespace, &etc);
        Ok(Laptop { file: file.to_owned(), addresses, view, tools, _directory: directory })
    }

    /// The value of a key in a file.
    pub fn setting<'a>(file: &'a str, key: &str) -> Result<&'a str> {
        let value = file.lines().find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix('='));
        value.map(str::trim).with_context(|| format!("the file has no {key}"))
    }

    /// Its network namespace.
    pub fn namespace(&self) -> &str {
        self.view.namespace()
    }

    /// Runs `wg` with these words.
    pub fn wg(&self, words: &[&str]) -> Result<String> {
        run_in(&self.tools, &[&["wg"], words].concat())
    }

    /// Looks a name's IPv4 address up, as its programs do.
    pub fn resolve(&self, name: &str) -> Result<IpAddr> {
        let found = run_in(&self.view, &["getent", "ahostsv4", name])?;
        Ok(found.split_whitespace().next().unwrap_or_default().parse()?)
    }
}

impl Drop for Laptop {
    fn drop(&mut self) {
        // wireguard-go ends with its interface.
        let _ = run_in(&self.tools, &["ip", "link", "delete", "wg0"]);
    }
}
