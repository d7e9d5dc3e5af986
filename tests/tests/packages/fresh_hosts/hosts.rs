//! Two fresh hosts with a user who can log in from the first to the second, and the release's files on the first.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, run_files};
use overlay_tests::{can_make_namespaces, lab_name, package};
use serde_json::Value;

use super::terminal::{LIMIT, Terminal};

/// The two machines, and one that stands for the outside.
const HOSTS: usize = 3;

/// Makes the user. Each login over SSH leaves the number of its server process in `/tmp/session`.
const ADD_USER: &str = r#"
printf '127.0.0.1 localhost\n192.0.2.1 h1\n192.0.2.2 h2\n192.0.2.3 h3\n' >/etc/hosts
useradd --create-home --shell /bin/bash admin
chmod 0755 /home/admin
install -d -o admin -m 0700 /home/admin/.ssh
echo 'echo $PPID >/tmp/session' >/home/admin/.bashrc
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
"#;

/// Lets the user open a terminal. A boot undoes it.
const ALLOW_TERMINALS: &str = "chmod 0666 /dev/pts/ptmx";

/// Gives the user a key that only their agent has, and prints its public half. All machines have the same host key.
const ADD_KEY: &str = r#"
cd /home/admin
rm -f agent
echo "h?,[h2]:2222 $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >.ssh/known_hosts
runuser -u admin -- sh -ec 'ssh-keygen -q -t ed25519 -N "" -f key; eval $(ssh-agent -s -a $PWD/agent); ssh-add key' >&2
rm key
cat key.pub
"#;

pub(super) struct Hosts {
    pub(super) h1: Machine,
    pub(super) h2: Machine,
    /// It has a third host, which is not booted.
    pub(super) lab: Lab,
}

impl Hosts {
    pub(super) fn boot(subject: &str) -> Result<Option<Self>> {
        Self::boot_with(subject, Machine::boot_fresh)
    }

    /// The same with machines that `boot` has prepared.
    pub(super) fn boot_with(subject: &str, boot: impl Fn(&Lab, &str) -> Result<Machine>) -> Result<Option<Self>> {
        if !can_make_namespaces(subject) {
            return Ok(None);
        }
        Self::boot_in(Self::create_lab(subject, HOSTS)?, boot).map(Some)
    }

    /// The same, with a cluster on h1. The package is no longer where it was installed from.
    pub(super) fn with_cluster(subject: &str) -> Result<Option<Self>> {
        let found = |hosts: &Self, _: &Path| {
            let install = "apt-get -y install /home/admin/*.deb; mv /home/admin/*.deb /srv/kept.deb";
            hosts.h1.sh(&format!("{install}; overlayctl setup --yes")).map(drop)
        };
        let Some((hosts, _)) = Self::from_snapshot(subject, "founded", found)? else { return Ok(None) };
        hosts.h1.until("overlayctl status --check", LIMIT)?;
        Ok(Some(hosts))
    }

    /// Boots copies of two hosts on which `prepare` has run, once for all tests of a run.
    ///
    /// It may leave files in the directory that it is given. That directory is returned with the hosts.
    pub(super) fn from_snapshot(
        subject: &str,
        name: &str,
        prepare: impl FnOnce(&Self, &Path) -> Result<()>,
    ) -> Result<Option<(Self, PathBuf)>> {
        if !can_make_namespaces(subject) {
            return Ok(None);
        }
        let snapshot = run_files::once(name, |directory| {
            let hosts = Self::boot_in(Self::create_lab("saved", HOSTS)?, Machine::boot_fresh)?;
            prepare(&hosts, directory)?;
            hosts.h2.save(&directory.join("h2"))?;
            hosts.h1.save(&directory.join("h1"))
        })?;

        let lab = Self::create_lab(subject, HOSTS)?;
        let hosts = Self::connect(lab, |lab, host| Machine::boot_saved(lab, host, &snapshot.join(host)))?;
        Ok(Some((hosts, snapshot)))
    }

    pub(super) fn create_lab(subject: &str, hosts: usize) -> Result<Lab> {
        let lab =
            Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(hosts), Binaries::for_tests()?)?;
        // The machines are switched off one after the other.
        lab.expect_problems(&["ALONE", "MEMBER_DOWN", "DATA_DOWN"]);
        Ok(lab)
    }

    /// Like [`Hosts::boot_with`], in a lab that the test has prepared.
    pub(super) fn boot_in(lab: Lab, boot: impl Fn(&Lab, &str) -> Result<Machine>) -> Result<Self> {
        let hosts = Self::connect(lab, |lab, host| add_user(boot(lab, host)?, host))?;
        download_package(&hosts.h1)?;
        Ok(hosts)
    }

    /// Boots two machines that have the user, and lets the user log in from the first to the second.
    fn connect(lab: Lab, boot: impl Fn(&Lab, &str) -> Result<Machine>) -> Result<Self> {
        let h1 = boot(&lab, "h1")?;
        let h2 = boot(&lab, "h2")?;

        for machine in [&h1, &h2] {
            machine.sh(ALLOW_TERMINALS)?;
        }
        fs::write(h2.path("/home/admin/.ssh/authorized_keys"), h1.sh(ADD_KEY)?)?;
        Ok(Self { h1, h2, lab })
    }

    /// The host that a page names.
    pub(super) fn machine(&self, name: &str) -> Result<&Machine> {
        match name {
            "h1" => Ok(&self.h1),
            "h2" => Ok(&self.h2),
            _ => bail!("the page names the host {name}"),
        }
    }

    /// Types `sudo overlayctl node add` on h1.
    pub(super) fn add(&self, words: &str) -> Result<Terminal> {
        Terminal::start(&self.h1, &format!("sudo overlayctl node add {words}"))
    }

    /// Checks that exactly these hosts have a valid certificate, and that no token is open.
    pub(super) fn assert_members(&self, names: &[&str]) -> Result<()> {
        let certificates = self.list("cert", "certificates")?;
        let valid = certificates.iter().filter(|certificate| certificate["state"] == "valid");
        let found: Vec<&str> = valid.filter_map(|certificate| certificate["name"].as_str()).collect();
        ensure!(found == names, "the members are {found:?}");

        let tokens = self.list("token", "tokens")?;
        ensure!(tokens.iter().all(|token| token["state"] == "revoked"), "{tokens:?}");
        Ok(())
    }

    /// Waits until h2 has finished its step, and has no temporary files.
    pub(super) fn await_tidy(&self) -> Result<()> {
        self.h2.until("! ls -A /tmp /usr/local | grep -e '^tmp[.]' -e '^[.]overlayd'", LIMIT).map(drop)
    }

    pub(super) fn list(&self, noun: &str, field: &str) -> Result<Vec<Value>> {
        let mut answer: Value = serde_json::from_str(&self.h1.sh(&format!("overlayctl --json {noun} list"))?)?;
        Ok(serde_json::from_value(answer[field].take())?)
    }
}

pub(super) fn boot_machine(lab: &Lab, name: &str) -> Result<Machine> {
    let machine = add_user(Machine::boot_fresh(lab, name)?, name)?;
    machine.sh(ALLOW_TERMINALS)?;
    Ok(machine)
}

fn add_user(machine: Machine, name: &str) -> Result<Machine> {
    machine.sh(&format!("hostname {name}; echo {name} >/etc/hostname"))?;
    machine.sh(ADD_USER)?;
    Ok(machine)
}

/// Puts the Debian package into the user's home.
pub(super) fn download_package(machine: &Machine) -> Result<()> {
    package::download(&machine.path("/home/admin"))
}
