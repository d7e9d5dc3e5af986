//! Hosts as the guides expect them after the installation: the programs on the path, and a daemon in standby.
//!
//! Each host has its own `/etc`, `/run`, `/var/lib` and processes. All share one working directory, so a file that the reader copies
//! between hosts is there already. Lab hosts have no systemd and only root, so `bin/` has stand-ins for `systemctl` and `sudo`.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::engine::EngineHost;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, wait_slowly, workspace};
use overlay_tests::lab_name;
use overlay_tests::page::Step;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

/// How long a command is repeated until it does what the page says. A reader takes seconds between two commands, and gossip and health
/// checks need that time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How many seconds one run of a command may take.
const TIMEOUT_S: &str = "120";

/// What the package does, on an underlay of IPv4 alone as in the guides. The read-only mounts keep a page from changing the
/// machine that runs the test.
const INSTALL: &str = r#"
for place in /usr /root /home; do mount --rbind $place $place; mount -o remount,bind,ro $place; done
ip -6 address flush dev eth0 scope global
rm -rf /etc/overlay /etc/docker /etc/netns
mkdir -p /etc/overlay /etc/systemd/system
cp "$WORKSPACE"/dist/overlay-docker.s* /etc/systemd/system
systemctl start overlayd
"#;

/// A placeholder that stands for what an earlier command printed: the placeholder, that command's host, and a part of the command.
const PLACEHOLDERS: [(&str, &str, &str); 5] = [
    ("OVL1-…", "h1", "overlayctl invite"),
    ("H1_IDENTITY", "h1", "identity.key"),
    ("H2_IDENTITY", "h2", "identity.key"),
    ("H1_PUBLIC_KEY", "h1", "key generate --kind wireguard"),
    ("OFFICE_PUBLIC_KEY", "office", "wg pubkey"),
];

/// h1 and h2 with overlayd, and `office` without.
pub(crate) struct Hosts {
    /// Before the lab, because these must be dropped first.
    hosts: Vec<EngineHost>,
    lab: Lab,
    directory: tempfile::TempDir,
    search_path: String,
    printed: BTreeMap<&'static str, String>,
}

/// How a command ended.
struct Ended {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Hosts {
    pub(crate) fn start(subject: &str) -> Result<Hosts> {
        let binaries = Binaries::for_tests()?;
        let shims = workspace().join("tests/tests/packages/guides/bin");
        let search_path = format!("{}:{}:/usr/sbin:/usr/bin:/sbin:/bin", shims.display(), binaries.path(""));
        let specs = ["h1", "h2", "office"].map(HostSpec::named);
        let lab = Lab::create(&lab_name(subject), Topology::Routed, &specs, binaries)?;
        let hosts = specs.iter().map(|spec| EngineHost::new(&lab, &spec.name)).collect::<Result<_>>()?;
        let made = Hosts { hosts, lab, directory: tempfile::tempdir()?, search_path, printed: BTreeMap::new() };
        made.prepare("h1", INSTALL)?;
        made.prepare("h2", INSTALL)?;
        Ok(made)
    }

    /// Puts all three on one Ethernet segment as well, where `office` is 192.0.2.67.
    pub(crate) fn add_lan(&self) -> Result<()> {
        overlay_tests::Lan::new(&self.lab).map(drop)
    }

    /// Runs Pebble on `office`, where the pages' names lead to the public address, and puts it in the place of Let's Encrypt.
    pub(crate) fn add_authority(&mut self) -> Result<()> {
        let start = overlay_tests::sites::pebble_script(
            "192.0.2.67",
            "blog.apps.example.com shop.example.com",
            &[("long", 86_400)],
        )?;
        let script = format!(
            "cat > pebble.sh <<'END'\n{start}\nEND
            setsid sh -e pebble.sh >/run/pebble.log 2>&1 </dev/null &
            until curl -sfk https://127.0.0.1:15000/roots/0 > root.crt; do sleep 0.1; done
            echo \"cacert $PWD/root.crt\" > .curlrc"
        );
        self.printed.insert(
            "--acme",
            "--acme --set acme.directory=https://192.0.2.67:14000/dir --set acme.ca=@pebble.crt".into(),
        );
        self.prepare("office", &script)
    }

    /// Runs a script that sets up what a page takes for granted.
    pub(crate) fn prepare(&self, host: &str, script: &str) -> Result<()> {
        let ended = self.shell(host, script)?;
        ensure!(ended.code == Some(0), "on {host}: {script}\n{}{}", ended.stdout, ended.stderr);
        Ok(())
    }

    /// Does one step, and fails unless it ends as the page says.
    pub(crate) fn take(&mut self, step: &Step) -> Result<()> {
        self.take_within(step, STEP_TIMEOUT)
    }

    pub(crate) fn take_within(&mut self, step: &Step, limit: Duration) -> Result<()> {
        let (host, command, exit_code, prints) = match step {
            Step::Append { host, file, text } => {
                return self.prepare(host, &format!("cat >> {file} <<'END'\n{}END\n", self.fill_in(text)));
            }
            Step::Run { host, command, exit_code, prints } => (host, self.fill_in(command), *exit_code, prints),
        };
        let is_right = |ended: &Ended| ended.code == Some(exit_code) && ended.stdout.contains(prints);
        let mut last = self.shell(host, &command)?;
        let _ = wait_slowly(&command, limit, || {
            if !is_right(&last) {
                last = self.shell(host, &command).ok()?;
            }
            is_right(&last).then_some(())
        });
        let transcript = format!("{host}$ {command}\n{}{}", last.stdout, last.stderr);
        if !is_right(&last) {
            bail!("{transcript}it ended with {:?}; the page says {exit_code} and the output {prints:?}", last.code);
        }
        print!("{transcript}");
        for (placeholder, _, _) in PLACEHOLDERS.iter().filter(|(_, on, part)| on == host && command.contains(part)) {
            self.printed.insert(placeholder, last.stdout.trim().to_owned());
        }
        Ok(())
    }

    /// What the daemons have logged.
    pub(crate) fn logs(&self) -> String {
        let log = |host: &str| fs::read_to_string(self.lab.host(host).ok()?.path("/run/overlayd.log")).ok();
        ["h1", "h2"].map(|host| format!("--- overlayd of {host}\n{}", log(host).unwrap_or_default())).concat()
    }

    fn fill_in(&self, text: &str) -> String {
        self.printed.iter().fold(text.to_owned(), |text, (placeholder, value)| text.replace(placeholder, value))
    }

    fn shell(&self, name: &str, script: &str) -> Result<Ended> {
        let host = self.hosts.iter().find(|host| host.name() == name).with_context(|| format!("no host {name:?}"))?;
        // Files, because a program that stays in the background would keep a pipe open.
        let [stdout, stderr] = ["stdout", "stderr"].map(|file| host.directory().join(file));
        let script = format!("cd {}\n{script}", self.directory.path().display());
        let mut command = host.command(&["timeout", TIMEOUT_S, "bash", "-o", "pipefail", "-ec", &script]);
        command.env_clear().env("PATH", &self.search_path).env("HOME", self.directory.path());
        command.env("WORKSPACE", workspace()).env("CGROUP", host.group());
        let status = command.stdout(File::create(&stdout)?).stderr(File::create(&stderr)?).status()?;
        let read = |path: &Path| fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Ok(Ended { code: status.code(), stdout: read(&stdout)?, stderr: read(&stderr)? })
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // A container's cgroup can only be removed once the container has ended.
        for host in &self.hosts {
            let _ = self.shell(host.name(), "[ ! -e /run/docker.pid ] || docker ps -aq | xargs -r docker rm -f");
        }
    }
}
