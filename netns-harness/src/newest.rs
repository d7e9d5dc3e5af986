//! nft, firewalld, ufw, systemd-networkd and udev of a newer Debian, for hosts of a lab.
//!
//! The packages are unpacked once, in the cache; none is installed and none of their scripts runs. A program is run with that
//! tree as its root, in the namespaces of a host, with the host's own `/run`, an `/etc` and a `/dev` of its own, and `/sys` read-only.

use anyhow::{Context as _, Result};
use overlay_packaging::debian::{Origin, unpack};
use overlay_packaging::platform::Architecture;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::cache;
use crate::command::{run, run_in};
use crate::lab::Host;
use crate::netns::{self, View};

/// Debian 13, which receives only fixes.
const STABLE: &str = "trixie";
/// The variable that names another suite. `testing` changes from day to day, so only a soak uses it.
pub const SUITE_VARIABLE: &str = "OVERLAY_DEBIAN_SUITE";
const PACKAGES: &str = "nftables firewalld ufw iptables dbus-daemon systemd udev dash coreutils grep sed procps";

/// Does in their root what the packages' scripts would do.
const CONFIGURE: &str = r#"
mkdir -p run proc sys dev tmp
ln -sfn /run var/run
for program in iptables ip6tables; do
    for suffix in '' -save -restore; do ln -s xtables-nft-multi usr/sbin/$program$suffix; done
done
cp usr/share/ufw/ufw.conf usr/share/ufw/iptables/*.rules etc/ufw/
printf '%s:x:%s:%s::/:/bin/sh\n' root 0 0 messagebus 101 101 systemd-network 102 102 polkitd 103 103 >etc/passwd
cut -d: -f1-3 etc/passwd | sed 's/$/:/' >etc/group
echo 0123456789abcdef0123456789abcdef >etc/machine-id
"#;

/// Runs a script in the tree; the mounts end with the process. Arguments: ROOT SCRIPT.
const ENTER: &str = r#"
mount --bind /run/newest/etc "$1/etc"
mount --bind /run "$1/run"
mount -t proc proc "$1/proc"
mount -t sysfs -o ro sysfs "$1/sys"
mount -t tmpfs tmpfs "$1/tmp"
mount -t tmpfs tmpfs "$1/dev"
cp -a /dev/null /dev/urandom "$1/dev"
exec env -i PATH=/usr/sbin:/usr/bin container=other chroot "$1" sh -ec "$2"
"#;

/// These programs on one host. Those that were started end when it is dropped.
#[derive(Debug)]
pub struct Newest {
    root: String,
    view: View,
    etc: PathBuf,
    started: Vec<Child>,
}

impl Newest {
    /// The wrapper that makes a daemon use this `nft`.
    pub const WITH_NFT: [&'static str; 4] =
        ["sh", "-ec", "mount --bind /run/newest/nft /usr/sbin/nft; exec \"$@\"", "sh"];

    /// Gives a host the programs, and fetches them where that has not been done yet.
    pub fn on(host: &Host) -> Result<Newest> {
        let root = unpacked()?.to_str().context("the cache has a plain name")?.to_owned();
        run_in(host.view(), &["sh", "-ec", "mkdir -p /run/newest /run/dbus; cp -a \"$0/etc\" /run/newest", &root])?;
        // With `exec` the process keeps its id, by which the daemon recognises its own changes.
        let nft = host.path("/run/newest/nft");
        fs::write(&nft, format!("#!/bin/sh\nexec /usr/sbin/chroot '{root}' /usr/sbin/nft \"$@\"\n"))?;
        fs::set_permissions(&nft, fs::Permissions::from_mode(0o755))?;
        Ok(Newest { root, view: host.view().clone(), etc: host.path("/run/newest/etc"), started: Vec::new() })
    }

    /// Runs a script and returns what it printed.
    pub fn sh(&self, script: &str) -> Result<String> {
        run_in(&self.view, &["sh", "-ec", ENTER, "sh", &self.root, script])
    }

    /// Starts a program that stays in the foreground; returns the number of its process.
    pub fn start(&mut self, program: &str) -> Result<u32> {
        let mut command =
            netns::command(&self.view, &["sh", "-ec", ENTER, "sh", &self.root, &format!("exec {program}")])?;
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        let id = child.id();
        self.started.push(child);
        Ok(id)
    }

    /// Ends the program that was started last.
    pub fn kill_last(&mut self) {
        if let Some(mut child) = self.started.pop() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Writes a file below the programs' `/etc`.
    pub fn write(&self, file: &str, text: &str) -> Result<()> {
        let file = self.etc.join(file);
        fs::create_dir_all(file.parent().unwrap_or(&self.etc))?;
        fs::write(&file, text).with_context(|| format!("writing {}", file.display()))
    }
}

impl Drop for Newest {
    fn drop(&mut self) {
        while !self.started.is_empty() {
            self.kill_last();
        }
    }
}

/// The name under which the cache has the programs of a suite.
pub fn entry_name(suite: &str) -> String {
    format!("host-software-{suite}")
}

/// The root of the programs, which is made once.
pub(crate) fn unpacked() -> Result<PathBuf> {
    unpacked_from(&std::env::var(SUITE_VARIABLE).unwrap_or_else(|_| STABLE.to_owned()))
}

/// The root of the programs of a suite. They are fetched unless the cache has them.
pub fn unpacked_from(suite: &str) -> Result<PathBuf> {
    let made = cache::once(&entry_name(suite), (PACKAGES, CONFIGURE), |directory| {
        println!("unpacking {PACKAGES} of Debian {suite} (once)");
        let origin = Origin { architecture: Architecture::OWN, suite: Some(suite) };
        let root = unpack(origin, &PACKAGES.split(' ').collect::<Vec<_>>(), directory)?;
        run(Command::new("sh").args(["-ec", CONFIGURE]).current_dir(root)).map(drop)
    });
    Ok(made?.join("root"))
}
