//! A lab host that can run a kubelet: process, mount, name, IPC and cgroup namespaces of its own, and a disk that outlives a boot.
//!
//! Nothing is written to the real machine. `/etc` and `/opt` have a layer of the host's own above them, `/var/lib` and `/var/log`
//! are directories of its disk, and the kernel settings that a kubelet would change for the whole machine are covered by files.
//! The namespaces are found again through files, so that a cluster can outlive the process that made it.

use anyhow::{Context as _, Result, bail};
use overlay_packaging::process::run;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::cgroup::{self, Group};
use crate::engine::LAZY_GO;
use crate::journal::{self, ProcessId};
use crate::lab::{Lab, tail};
use crate::state::PREFIX;
use crate::wait_for;

/// How long the namespaces may take to be made, or a program to end.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Directories that start empty, whatever the real machine has there.
const OWN: &str = "/etc/kubernetes /etc/containerd /etc/cni /etc/overlay /opt/cni /var/lib /var/log";

/// Joins the cgroups listed in a file, then runs a command. Arguments: FILE, then the command.
const JOIN: &str = r#"while read -r group; do echo $$ >"$group/cgroup.procs" || exit 1; done <"$0"; exec "$@""#;

/// The host's first process. Arguments: DISK NAME LAB_DIRECTORY OWN, then one `TYPE OPTIONS PLACE` for each cgroup hierarchy.
const INIT: &str = r#"
disk=$1 name=$2 shared=$3 own=$4
shift 4
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
for hierarchy; do
    mkdir -p "${hierarchy##* }"
    options=${hierarchy#* }
    mount -t "${hierarchy%% *}" -o "${options% *}" cgroup "${hierarchy##* }"
done
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # With cgroup v2 only a group without processes can pass its controllers on. The parent `unshare` is moved from outside.
    mkdir /sys/fs/cgroup/init
    echo $$ >/sys/fs/cgroup/init/cgroup.procs
fi
for place in /etc /opt; do
    mkdir -p "$disk/upper$place" "$disk/work$place"
    mount -t overlay overlay -o "lowerdir=$place,upperdir=$disk/upper$place,workdir=$disk/work$place" "$place"
done
for place in $own; do
    mkdir -p "$disk$place" "$place"
    mount --bind "$disk$place" "$place"
done
# The lab reaches overlayd's socket and state where it does on any of its hosts.
mkdir -p /var/lib/overlay "$disk/run"
mount --bind "$shared/lib/overlay" /var/lib/overlay
mount -t tmpfs -o mode=755 tmpfs "$disk/run"
mkdir "$disk/run/overlay" "$disk/run/lock" "$disk/run/netns" "$disk/run/kernel"
mount --bind "$shared/run/overlay" "$disk/run/overlay"
mount --rbind "$disk/run" /run
for setting in kernel/random/boot_id=$(cat /proc/sys/kernel/random/uuid) vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 \
    kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    key=${setting%=*}
    echo "${setting#*=}" >"/run/kernel/${key##*/}"
    [ ! -e "/proc/sys/$key" ] || mount --bind "/run/kernel/${key##*/}" "/proc/sys/$key"
done
# The volumes that a kubelet mounts have to reach containers.
mount --make-rshared /
hostname "$name"
# kubeadm demands these of a node.
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
: >"$disk/booted"
# Waiting also reaps the processes whose parents are gone.
while :; do sleep 86400 & wait $! || :; done
"#;

/// Starts a program as a child of the host's first process. Arguments: NAME, then the command.
const START: &str = r#"setsid "$@" >>"/var/log/$0.log" 2>&1 </dev/null & echo $! >"/run/$0.pid""#;

/// One host of a cluster, running or not.
#[derive(Debug, Clone)]
pub struct Host<'a> {
    lab: &'a Lab,
    name: String,
    disk: PathBuf,
    search_path: &'a str,
}

impl<'a> Host<'a> {
    pub(super) fn new(lab: &'a Lab, name: &str, disks: &Path, search_path: &'a str) -> Host<'a> {
        Host { lab, name: name.to_owned(), disk: disks.join(name), search_path }
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Where this process finds a path below `/var/lib`, `/var/log`, `/opt/cni`, `/etc/cni` or `/etc/kubernetes`, also while the
    /// host is off.
    pub fn on_disk(&self, path: &str) -> PathBuf {
        self.disk.join(path.trim_start_matches('/'))
    }

    /// Where this process finds any path of the running host.
    pub fn path(&self, path: &str) -> Result<PathBuf> {
        Ok(PathBuf::from(format!("/proc/{}/root{path}", self.first_process()?.pid)))
    }

    /// Writes a file to the disk, with its directories.
    pub(super) fn write(&self, path: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.on_disk(path);
        fs::create_dir_all(path.parent().unwrap_or(&self.disk))?;
        fs::write(&path, content).with_context(|| format!("writing {}", path.display()))
    }

    /// A command that will run on the host, with Kubernetes' programs and ours on its search path.
    pub fn command(&self, words: &[&str]) -> Result<Command> {
        let target = self.first_process()?.pid.to_string();
        let mut command = self.in_cgroups();
        command.args(["nsenter", "--mount", "--net", "--pid", "--uts", "--ipc", "--cgroup", "--target", &target, "--"]);
        command.args(words);
        Ok(command)
    }

    /// Runs a command that must succeed, and returns what it printed.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        let output = self.command(words)?.stdin(Stdio::null()).output()?;
        let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if !output.status.success() {
            bail!("on {}: {} ended with {}\n{printed}{errors}", self.name, words.join(" "), output.status);
        }
        Ok(printed.into_owned())
    }

    /// Starts a program in the background. Its output is appended to `/var/log/NAME.log`.
    pub fn start(&self, name: &str, words: &[&str]) -> Result<()> {
        self.run(&[&["sh", "-c", START, name], words].concat()).map(drop)
    }

    /// Sends a signal such as `STOP` to a program that [`Host::start`] started.
    pub fn signal(&self, name: &str, signal: &str) -> Result<()> {
        self.run(&["sh", "-c", &format!("kill -s {signal} {}", self.process_of(name)?)]).map(drop)
    }

    /// Kills a program that [`Host::start`] started and waits for its end.
    pub fn kill(&self, name: &str) -> Result<()> {
        let process = self.path(&format!("/proc/{}", self.process_of(name)?))?;
        if process.exists() {
            self.signal(name, "KILL")?;
        }
        wait_for(&format!("{name} of {} to end", self.name), TIMEOUT, || (!process.exists()).then_some(()))?;
        Ok(fs::remove_file(self.path(&format!("/run/{name}.pid"))?)?)
    }

    /// The end of a program's log, with a heading.
    pub fn log_tail(&self, name: &str) -> String {
        format!("--- {name} of {}\n{}", self.name, tail(&self.on_disk(&format!("/var/log/{name}.log")), 15))
    }

    /// Whether the host is switched on.
    pub fn is_running(&self) -> bool {
        self.first_process().is_ok()
    }

    /// Makes the namespaces. No program runs in them yet.
    pub(super) fn power_on(&self) -> Result<()> {
        let host = self.lab.host(&self.name)?;
        self.write("/upper/etc/hosts", format!("127.0.0.1 localhost\n{} {}\n", host.underlay_v4(), self.name))?;
        // The switch, which refuses every query at once.
        self.write("/upper/etc/resolv.conf", "nameserver 192.0.2.254\n")?;
        let groups = cgroup::create(&self.group())?;
        self.write("/cgroups", groups.iter().map(|group| format!("{}\n", group.path.display())).collect::<String>())?;
        let (booted, log) = (self.on_disk("/booted"), self.on_disk("/boot.log"));
        let output = File::create(&log)?;
        let mut command = self.in_cgroups();
        command.args(["setsid", "nsenter", &format!("--net=/run/netns/{}", host.view().namespace())]);
        command.args("unshare --mount --pid --uts --ipc --cgroup --fork --kill-child sh -ec".split(' '));
        command.args([INIT, "init"]).arg(&self.disk).arg(&self.name).arg(host.path("")).arg(OWN);
        command.args(groups.iter().map(|group| &group.mount));
        let mut unshare = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
        self.lab.record(&unshare, &format!("the namespaces of {}", self.name))?;
        let pid = unshare.id();
        let is_over = || (booted.exists() || unshare.try_wait().is_ok_and(|ended| ended.is_some())).then_some(());
        wait_for(&format!("{} to boot", self.name), TIMEOUT, is_over)?;
        std::thread::spawn(move || unshare.wait());
        fs::remove_file(&booted).with_context(|| format!("{} did not boot:\n{}", self.name, tail(&log, 15)))?;
        let first = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?.trim().parse()?;
        self.write("/first-process", ProcessId::of(first).context("the host's first process has ended")?.to_string())?;
        match &groups[..] {
            [unified] if unified.mount.starts_with("cgroup2") => self.delegate(&unified.path, pid),
            _ => self.set_programs_apart(&groups, first),
        }
    }

    /// With cgroup v1, gives the host's own programs one group for the processor, as systemd does. Otherwise each of them would
    /// weigh half as much as all pods together.
    fn set_programs_apart(&self, groups: &[Group], first: i32) -> Result<()> {
        let mut list = String::new();
        for Group { path, mount } in groups {
            let is_processor = mount.split([' ', ',']).any(|option| option == "cpu");
            let path = if is_processor { path.join("init") } else { path.clone() };
            fs::create_dir_all(&path)?;
            fs::write(path.join("cgroup.procs"), first.to_string())?;
            list += &format!("{}\n", path.display());
        }
        self.write("/cgroups", list)
    }

    /// Empties the host's group of cgroup v2 into `init` below it, and passes its controllers on.
    fn delegate(&self, group: &Path, unshare: u32) -> Result<()> {
        fs::write(group.join("init/cgroup.procs"), unshare.to_string())?;
        self.write("/cgroups", format!("{}/init\n", group.display()))?;
        let controllers = fs::read_to_string(group.join("cgroup.controllers"))?;
        let missing =
            ["cpu", "memory", "pids"].into_iter().find(|name| !controllers.split_whitespace().any(|has| has == *name));
        if let Some(name) = missing {
            let root = group.with_file_name("cgroup.subtree_control");
            bail!("a kubelet needs the cgroup controller {name}\nnext: echo +{name} >{}", root.display());
        }
        let enabled: String = controllers.split_whitespace().map(|name| format!("+{name} ")).collect();
        fs::write(group.join("cgroup.subtree_control"), enabled).context("passing the cgroup controllers on")
    }

    /// Pulls the plug. Processes, links, rules and `/run` are gone, and the disk stays.
    pub(super) fn cut_power(&self) -> Result<()> {
        let first = self.first_process()?;
        first.kill();
        wait_for(&format!("{} to stop", self.name), TIMEOUT, || (!first.is_alive()).then_some(()))?;
        self.lab.reset_network(&self.name)?;
        if let Some(error) = cgroup::remove(&self.group()).pop() {
            return Err(error);
        }
        let volatile = self.lab.host(&self.name)?.path("/run/overlay");
        run(Command::new("find").arg(volatile).args(["-mindepth", "1", "-delete"])).map(drop)
    }

    /// The name of its cgroups. It is not the start of another host's.
    fn group(&self) -> String {
        format!("{PREFIX}{}-{}-host", self.lab.name(), self.name)
    }

    fn in_cgroups(&self) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", JOIN]).arg(self.on_disk("/cgroups")).env_clear();
        command.env("PATH", self.search_path).env("HOME", "/var/lib").env("LANG", "C.UTF-8");
        command.env("KUBECONFIG", "/etc/kubernetes/admin.conf").envs([LAZY_GO]);
        command
    }

    fn first_process(&self) -> Result<ProcessId> {
        let saved = fs::read_to_string(self.on_disk("/first-process")).unwrap_or_default();
        journal::parse(&saved)
            .filter(ProcessId::is_alive)
            .with_context(|| format!("the host {} is not running", self.name))
    }

    fn process_of(&self, name: &str) -> Result<u32> {
        let saved = fs::read_to_string(self.path(&format!("/run/{name}.pid"))?);
        Ok(saved.with_context(|| format!("{name} is not running on {}", self.name))?.trim().parse()?)
    }
}
