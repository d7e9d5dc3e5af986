//! Somebody who types the commands of the manual on three fresh machines.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Lab, wait_slowly};
use overlay_tests::page::{Block, Step, output};
use overlay_tests::sites::Helper;

use super::hosts::{Hosts, boot_machine, download_package};
use super::readme::{self, ADDRESSES};
use super::terminal::Terminal;

/// How long a command is repeated until it does what the page says. A reader takes seconds between two commands, and gossip and health
/// checks need that time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait before a command whose output is about to be written into its page.
const READING_TIME: Duration = Duration::from_secs(3);
/// The names that the reader has pointed at the hosts.
const SITES: &str = "hello.example.com shop.example.com";

/// The kernel may have no WireGuard. wireguard-go needs a session of its own, to outlive the terminal of the command that starts it.
const ADD_WIREGUARD: &str = r#"
apt-get -y install wireguard-tools wireguard-go openresolv
resolvconf -u
mv /usr/bin/wireguard-go /usr/lib
printf '#!/bin/sh\nexec setsid /usr/lib/wireguard-go "$@" >/dev/null 2>&1\n' >/usr/bin/wireguard-go
chmod +x /usr/bin/wireguard-go"#;

/// A placeholder that stands for what an earlier command printed: the placeholder, that command's host, and a part of the command.
const PLACEHOLDERS: [(&str, &str, &str); 5] = [
    ("OVL1-…", "h1", "overlayctl invite"),
    ("H1_IDENTITY", "h1", "identity.key"),
    ("H2_IDENTITY", "h2", "identity.key"),
    ("H1_PUBLIC_KEY", "h1", "key generate --kind wireguard"),
    ("OFFICE_PUBLIC_KEY", "office", "wg pubkey"),
];

/// The machines end before their lab, in the order of the fields.
pub(crate) struct Reader {
    /// Whatever a page calls the machine that is neither h1 nor h2.
    third: Machine,
    _authority: Option<Helper>,
    hosts: Hosts,
    directory: tempfile::TempDir,
    printed: BTreeMap<&'static str, String>,
}

impl Reader {
    /// Boots the machines. Each has the package in the user's home, and has not installed it.
    pub(crate) fn start(subject: &str) -> Result<Option<Self>> {
        let Some(hosts) = Hosts::boot(subject)? else { return Ok(None) };
        Self::beside(hosts, None, tempfile::tempdir()?).map(Some)
    }

    /// Begins where README's quick start for Docker ends. The third machine can visit the sites, and has the laptop's file.
    pub(crate) fn after_quick_start(subject: &str) -> Result<Option<Self>> {
        let directory = tempfile::tempdir()?;
        let Some((hosts, authority)) = readme::start_site(subject, directory.path(), SITES)? else { return Ok(None) };
        Self::with_laptop(hosts, authority, directory).map(Some)
    }

    /// The same on hosts that the test has booted, so it types the whole quick start.
    pub(super) fn through_quick_start(hosts: Hosts) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let authority = readme::start_authority(&hosts, directory.path(), SITES)?;
        for machine in [&hosts.h1, &hosts.h2] {
            machine.sh(readme::IMPORT_IMAGE)?;
        }
        let (site_steps, _) = readme::read_steps()?;
        site_steps.iter().try_for_each(|step| readme::follow(&hosts, step))?;
        Self::with_laptop(hosts, authority, directory)
    }

    fn with_laptop(hosts: Hosts, authority: Helper, directory: tempfile::TempDir) -> Result<Self> {
        let (_, laptop_steps) = readme::read_steps()?;
        laptop_steps.iter().try_for_each(|step| readme::follow(&hosts, step))?;

        let reader = Self::beside(hosts, Some(authority), directory)?;
        reader.prepare_laptop()?;
        Ok(reader)
    }

    pub(crate) fn lab(&self) -> &Lab {
        &self.hosts.lab
    }

    /// Boots the third machine.
    fn beside(hosts: Hosts, authority: Option<Helper>, directory: tempfile::TempDir) -> Result<Self> {
        let third = boot_machine(&hosts.lab, "h3")?;
        download_package(&hosts.h2)?;
        download_package(&third)?;
        Ok(Self { third, _authority: authority, hosts, directory, printed: BTreeMap::new() })
    }

    fn prepare_laptop(&self) -> Result<()> {
        let root = fs::read_to_string(self.directory.path().join("root.crt"))?;
        self.third.sh(&format!("echo '{root}' >>/etc/ssl/certs/ca-certificates.crt"))?;
        self.third.sh(&format!("echo '{} {SITES}' >>/etc/hosts; {ADD_WIREGUARD}", ADDRESSES[0]))?;
        self.write("laptop", "laptop.conf", &self.hosts.h1.sh("cat /home/admin/laptop.conf")?)?;
        self.third.sh("chmod 0600 /home/admin/laptop.conf").map(drop)
    }

    pub(crate) fn machine(&self, name: &str) -> &Machine {
        self.hosts.machine(name).unwrap_or(&self.third)
    }

    /// Does what a block says, and fails unless each command ends as shown. With `UPDATE_GOLDEN=1`, the page gets the real output instead.
    pub(crate) fn follow(&mut self, block: &Block) -> Result<()> {
        let renews = env::var_os("UPDATE_GOLDEN").is_some() && block.language == "console";
        let mut outputs = Vec::new();

        for step in block.steps()? {
            match step {
                Step::Append { host, file, text } => self.write(&host, &file, &self.fill_in(&text))?,
                Step::Run { host, command, exit_code, prints } if renews => {
                    thread::sleep(READING_TIME);
                    let printed = self.run(&host, &command, exit_code, "", STEP_TIMEOUT)?;
                    let is_current = !prints.is_empty() && output::matches(&prints, &printed);
                    outputs.push(if is_current { prints } else { printed });
                }
                Step::Run { host, command, exit_code, prints } => {
                    self.run(&host, &command, exit_code, &prints, STEP_TIMEOUT)?;
                }
            }
        }
        if renews { block.renew(&outputs) } else { Ok(()) }
    }

    /// Repeats a command until it ends with this code and this output, and returns the output.
    pub(crate) fn run(&mut self, host: &str, command: &str, code: i32, shown: &str, limit: Duration) -> Result<String> {
        let typed = format!("set -o pipefail; {}", self.fill_in(command));
        let attempt = || Terminal::start(self.machine(host), &typed)?.converse();
        let is_right = |(ended, printed): &(_, String)| *ended == Some(code) && output::matches(shown, printed);

        let first = attempt()?;
        let mut last = first.clone();
        let _ = wait_slowly(command, limit, || {
            if !is_right(&last) {
                last = attempt().ok()?;
            }
            is_right(&last).then_some(())
        });
        ensure!(
            is_right(&last),
            "{host}$ {command}\nshould end with {code} and\n{shown}\nbut ended at first with {:?} and\n{}\nat last with {:?} and\n{}",
            first.0,
            first.1,
            last.0,
            last.1
        );

        let printed = last.1;
        println!("{host}$ {command}\n{printed}");
        for (placeholder, ..) in PLACEHOLDERS.iter().filter(|(_, on, part)| *on == host && command.contains(part)) {
            let longest = printed.split_whitespace().max_by_key(|word| word.len()).context("nothing was printed")?;
            self.printed.insert(placeholder, longest.to_owned());
        }
        Ok(printed)
    }

    /// Appends to a file, which is the user's own unless its path is absolute.
    fn write(&self, host: &str, file: &str, text: &str) -> Result<()> {
        let home = self.machine(host).path("/home/admin");
        let path = if file.starts_with('/') { self.machine(host).path(file) } else { home.join(file) };
        fs::OpenOptions::new().create(true).append(true).open(&path)?.write_all(text.as_bytes())?;

        if path.starts_with(&home) {
            chown(&path, Some(home.metadata()?.uid()), None)?;
        }
        Ok(())
    }

    fn fill_in(&self, text: &str) -> String {
        self.printed.iter().fold(text.to_owned(), |text, (placeholder, value)| text.replace(placeholder, value))
    }
}
