//! A host of a lab that boots Debian 13: its systemd, its podman 5 or the newest Docker, and overlayd as the service that users run.
//!
//! debootstrap makes the tree once, in the cache. Each machine has a writable layer over it that outlives a reboot, and
//! namespaces of its own for everything but the network, which is the lab host's. `/sys` and the kernel's settings outside
//! `net` are read-only, so that booting changes nothing on the real host.

use anyhow::{Context as _, Result, bail};
use overlay_control::api::Problem;
use overlay_packaging::binaries::workspace;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use crate::command::{run, run_in};
use crate::engine::LAZY_GO;
use crate::errors::ErrorWatch;
use crate::lab::{Lab, tail};
use crate::netns::{self, View};
use crate::state::PREFIX;
use crate::{cache, packages, wait_for};

const SUITE: &str = "trixie";
const PACKAGES: &str =
    "podman,netavark,aardvark-dns,crun,catatonit,uidmap,passt,nftables,iproute2,systemd,dbus,procps,busybox-static";
/// How long a machine may take to start or to stop.
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);

/// Makes the tree. Arguments: SUITE PACKAGES MIRROR.
const BOOTSTRAP: &str = r#"
unshare --mount debootstrap --variant=minbase --keyring=/usr/share/keyrings/debian-archive-keyring.gpg --include="$2" "$1" root "$3"
rm -f root/var/cache/apt/archives/*.deb
"#;

/// The suite that Docker comes from. Debian 13 itself has Docker 26.
const DOCKER_SUITE: &str = "forky";
/// Makes a copy of the tree that has Docker with the containerd image store, and some servers to run in its containers.
/// Arguments: TREE SUITE MIRROR.
const ADD_DOCKER: &str = r#"
cp -a "$1" root
printf '#!/bin/sh\nexit 101\n' >root/usr/sbin/policy-rc.d
chmod +x root/usr/sbin/policy-rc.d
mkdir -p root/etc/docker
echo '{ "features": { "containerd-snapshotter": true } }' >root/etc/docker/daemon.json
# The index of this suite is valid for a week, and a mirror may be older. Its signature is still checked.
echo "deb [check-valid-until=no] $3 $2 main" >root/etc/apt/sources.list.d/docker.list
cp /etc/resolv.conf /etc/hosts root/etc
apt-config dump | grep -i '^Acquire::https\?::Proxy' >root/etc/apt/apt.conf.d/proxy || true
cat >root/add-docker <<END
mount -t proc proc /proc
export DEBIAN_FRONTEND=noninteractive
apt-get -qq -o Acquire::Retries=3 update
apt-get -qq -y -o Acquire::Retries=3 -o Dpkg::Options::=--force-unsafe-io -o APT::Default-Release=trixie --no-install-recommends \\
    install docker.io/$2 docker-cli/$2 docker-compose/$2 docker-buildx/$2 containerd/$2 runc/$2 iptables \\
    nginx-light postgresql redis-server curl python3 python3-pip-whl
systemctl disable nginx postgresql redis-server
apt-get clean
END
unshare --mount chroot root sh -e /add-docker
rm -r root/add-docker root/usr/sbin/policy-rc.d root/var/lib/apt/lists/*
"#;

/// Makes a copy of the tree that is like a rented server: Debian's own Docker, OpenSSH and sudo, but no podman and no nftables.
/// The only source of apt is a directory with the packages that tests install later. Argument: TREE.
const MAKE_FRESH: &str = r#"
cp -a "$1" root
printf '#!/bin/sh\nexit 101\n' >root/usr/sbin/policy-rc.d
chmod +x root/usr/sbin/policy-rc.d
cp /etc/resolv.conf /etc/hosts root/etc
apt-config dump | grep -i '^Acquire::https\?::Proxy' >root/etc/apt/apt.conf.d/proxy || true
cat >root/make-fresh <<'END'
mount -t proc proc /proc
export DEBIAN_FRONTEND=noninteractive
apt='apt-get -qq -y -o Acquire::Retries=3 -o Dpkg::Options::=--force-unsafe-io --no-install-recommends'
$apt update
$apt purge podman netavark aardvark-dns nftables
$apt install docker.io docker-cli docker-compose openssh-server sudo ca-certificates curl tcsh
apt-get clean
$apt --download-only install nftables wireguard-tools wireguard-go openresolv
mkdir /srv/packages
cd /srv/packages
mv /var/cache/apt/archives/*.deb .
for file in *.deb; do
    dpkg-deb --field "$file"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "$file" "$(stat -c %s "$file")" "$(sha256sum "$file" | cut -c -64)"
done >Packages
echo 'deb [trusted=yes] file:/srv/packages ./' >/etc/apt/sources.list
$apt update
END
unshare --mount chroot root sh -e /make-fresh
rm root/make-fresh root/usr/sbin/policy-rc.d root/etc/apt/apt.conf.d/proxy
"#;

/// Makes a copy of the fresh tree whose directory of packages can turn it into other kinds of host. Arguments: TREE SUITE MIRROR.
const ADD_VARIETY: &str = r#"
cp -a "$1" root
cp root/etc/apt/sources.list local.list
echo "deb $3 $2 main" >root/etc/apt/sources.list
apt-config dump | grep -i '^Acquire::https\?::Proxy' >root/etc/apt/apt.conf.d/proxy || true
apt='chroot root apt-get -qq -y -o Acquire::Retries=3 --no-install-recommends'
$apt update
# Asked for all at once, apt would pick what suits OpenRC for the others too.
for kind in 'podman netavark aardvark-dns firewalld libpam-systemd' iptables-persistent openrc 'dnf rpm gpgv'; do
    $apt --download-only install $kind
done
mv root/var/cache/apt/archives/*.deb root/srv/packages
(cd root/srv/packages && dpkg-scanpackages --multiversion . >Packages)
mv local.list root/etc/apt/sources.list
rm root/etc/apt/apt.conf.d/proxy
$apt update
"#;

/// Writes the machine's own files into its layer. Argument: DIRECTORY.
const PREPARE: &str = r#"
cd "$1"
mkdir -p work root cgroup storage docker containerd upper/etc/systemd/system/multi-user.target.wants upper/etc/containers upper/usr/bin
for unit in timers.target getty.target systemd-binfmt.service systemd-modules-load.service systemd-random-seed.service \
    proc-sys-fs-binfmt_misc.automount systemd-logind.service; do
    ln -s /dev/null "upper/etc/systemd/system/$unit"
done
: >upper/etc/resolv.conf
tr -d - </proc/sys/kernel/random/uuid >upper/etc/machine-id
# The machine's cgroup may have no controllers, and the real host's limits cannot be raised.
printf '[containers]\npids_limit = 0\ndefault_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]\n' >upper/etc/containers/containers.conf
"#;

/// Adds overlayd's service to the layer, with the lab's programs. Arguments: DIRECTORY DIST.
const ADD_OVERLAYD: &str = r#"
cd "$1"
cp -r "$2/sysctl.d" "$2/sysusers.d" upper/etc
cp "$2/overlayd.service" "$2"/overlay-docker.* "$2"/overlay-mesh* upper/etc/systemd/system
ln -s ../overlayd.service upper/etc/systemd/system/multi-user.target.wants
ln -s /opt/overlay/overlayd /opt/overlay/overlayctl /opt/overlay/overlay-docker /opt/overlay/overlay-proxy upper/usr/bin
"#;

/// Copies the disks of a machine that is switched off. Arguments: FROM TO.
const COPY_DISKS: &str = r#"
mkdir -p "$2"
cd "$2"
mkdir work root cgroup
cp -a "$1/upper" "$1/storage" "$1/docker" "$1/containerd" .
"#;

/// Boots in a cgroup of its own, and removes that afterwards. Arguments: DIRECTORY GROUP, then a command.
const IN_CGROUP: &str = r#"
group=$1/cgroup/$2
# In the first cgroup namespace, a mount would reset the options of the real host's hierarchy.
unshare --cgroup mount -t cgroup2 cgroup2 "$1/cgroup" && mkdir "$group" || exit 1
shift 2
sh -c 'echo $$ >"$0/cgroup.procs" && exec "$@"' "$group" "$@"
find "$group" -depth -type d -exec rmdir {} +
"#;

/// Mounts the root and becomes systemd, or `/sbin/other-init` if a test has written that. Arguments: DIRECTORY TREE PROGRAMS NAME.
const BOOT: &str = r#"
cd "$1"
mount --make-rprivate /
mount -t overlay overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work" root
cd root
mkdir -p opt/overlay var/lib/containers var/lib/docker var/lib/containerd old
mount --bind -o ro "$3" opt/overlay
mount --bind ../storage var/lib/containers
for engine in docker containerd; do mount --bind ../$engine var/lib/$engine; done
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for directory in run dev; do mount -t tmpfs -o mode=755 tmpfs $directory; done
mount -t tmpfs tmpfs tmp
# A user namespace may mount /proc only where one is mounted with nothing hidden.
mkdir run/whole-proc
mount -t proc proc run/whole-proc
cat /proc/sys/kernel/random/uuid >run/boot_id
mount --bind run/boot_id proc/sys/kernel/random/boot_id
mkdir dev/net
for node in null zero full random urandom tty net/tun; do cp -a /dev/$node dev/$node; done
chmod 0666 dev/net/tun
ln -s pts/ptmx dev/ptmx
hostname "$4"
pivot_root . old
cd /
umount -l /old
mount --make-rshared /
[ ! -x /sbin/other-init ] || exec env -i container=other PATH=/usr/sbin:/usr/bin /sbin/other-init
systemd-sysusers
exec env -i container=other PATH=/usr/sbin:/usr/bin /lib/systemd/systemd --system --show-status=no
"#;

/// Clears the state of a network namespace that a kernel would lose at shutdown.
const FORGET: &str = r#"
nft flush ruleset
for version in 4 6; do echo 0 >/proc/sys/net/ipv$version/conf/all/forwarding; done
for link in $(ls /sys/class/net); do case $link in lo | eth?) ;; *) ip link del $link 2>/dev/null || true ;; esac; done
for family in -4 -6; do
    for rule in $(ip $family rule | cut -d: -f1 | grep -vx -e 0 -e 32766 -e 32767); do ip $family rule del pref $rule; done
    ip $family route flush table all proto 99
done
"#;

/// The machine. Everything that runs in it ends with this value.
#[derive(Debug)]
pub struct Machine {
    name: String,
    view: View,
    tree: PathBuf,
    programs: PathBuf,
    directory: tempfile::TempDir,
    errors: Arc<ErrorWatch>,
    /// The shell that waits for the machine's end, and the machine's first process as this namespace numbers it.
    running: Option<(Child, i32)>,
    /// Its service manager, which is the first process unless that has started a container.
    init: i32,
}

impl Machine {
    /// Boots a host of a lab, and makes the tree where that has not been done yet. overlayd runs, and is not a member of a cluster.
    pub fn boot(lab: &Lab, host: &str) -> Result<Machine> {
        Self::boot_from(tree()?, &[PREPARE, ADD_OVERLAYD], lab, host)
    }

    /// The same with Docker, which runs too.
    pub fn boot_with_docker(lab: &Lab, host: &str) -> Result<Machine> {
        Self::boot_from(docker_tree()?, &[PREPARE, ADD_OVERLAYD], lab, host)
    }

    /// Boots a host with the same Docker, on which overlayd is not installed.
    pub fn boot_with_only_docker(lab: &Lab, host: &str) -> Result<Machine> {
        Self::boot_from(docker_tree()?, &[PREPARE], lab, host)
    }

    /// Boots a host on which overlayd is not installed. It runs Debian 13's own Docker and OpenSSH server.
    pub fn boot_fresh(lab: &Lab, host: &str) -> Result<Machine> {
        Self::boot_from(fresh_tree()?, &[PREPARE], lab, host)
    }

    /// The same, with podman, firewalld, OpenRC and dnf among the packages that it can install.
    pub fn boot_varied(lab: &Lab, host: &str) -> Result<Machine> {
        Self::boot_from(varied_tree()?, &[PREPARE], lab, host)
    }

    /// Boots a copy of a fresh host that [`Machine::save`] has kept.
    pub fn boot_saved(lab: &Lab, host: &str, saved: &Path) -> Result<Machine> {
        let directory = Self::make_directory(lab, host)?;
        copy_disks(saved, directory.path())?;
        Self::boot_in(directory, fresh_tree()?, lab, host)
    }

    /// Shuts down cleanly, and keeps the disks in a directory.
    pub fn save(mut self, directory: &Path) -> Result<()> {
        self.shut_down()?;
        copy_disks(self.directory.path(), directory)
    }

    fn boot_from(tree: PathBuf, preparations: &[&str], lab: &Lab, host: &str) -> Result<Machine> {
        let directory = Self::make_directory(lab, host)?;
        for script in preparations {
            run(Command::new("sh").args(["-ec", script, "sh"]).arg(directory.path()).arg(workspace().join("dist")))?;
        }
        Self::boot_in(directory, tree, lab, host)
    }

    fn make_directory(lab: &Lab, host: &str) -> Result<tempfile::TempDir> {
        // This prefix lets the lab be cleaned up even if this process is interrupted.
        Ok(tempfile::Builder::new().prefix(&format!("{PREFIX}{}-{host}-", lab.name())).tempdir()?)
    }

    fn boot_in(directory: tempfile::TempDir, tree: PathBuf, lab: &Lab, host: &str) -> Result<Machine> {
        let programs = PathBuf::from(lab.binaries.path(""));
        let mut machine = Machine {
            name: host.to_owned(),
            view: lab.view(host)?,
            tree,
            programs,
            directory,
            errors: Arc::clone(&lab.errors),
            running: None,
            init: 0,
        };
        machine.power_on()?;
        Ok(machine)
    }

    /// Shuts down cleanly and boots again.
    pub fn reboot(&mut self) -> Result<()> {
        self.shut_down()?;
        self.power_on()
    }

    fn shut_down(&mut self) -> Result<()> {
        self.report_errors();
        // The machine may be gone before the command returns.
        self.output("if [ -d /run/openrc ]; then openrc-shutdown --poweroff now; else systemctl poweroff; fi")?;
        if let Some((shell, _)) = &mut self.running {
            wait_for("the machine to stop", BOOT_TIMEOUT, || shell.try_wait().ok().flatten())?;
        }
        self.running = None;
        Ok(())
    }

    /// Loses power and starts again.
    pub fn crash(&mut self) -> Result<()> {
        self.cut_power();
        self.power_on()
    }

    /// A shell script as a command that will run in the machine, as root.
    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        if self.running.as_ref().is_some_and(|(_, first)| *first != self.init) {
            command.arg("--user");
        }
        command.args([
            "--mount",
            "--net",
            "--pid",
            "--uts",
            "--ipc",
            "--cgroup",
            "--target",
            &self.init.to_string(),
            "--",
        ]);
        // podman can only move processes that are inside the machine's cgroup.
        let script = format!("echo $$ >/sys/fs/cgroup/init.scope/cgroup.procs; {script}");
        command.args(["sh", "-ec", &script]).env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("HOME", "/root").envs([LAZY_GO]).stdin(Stdio::null());
        command
    }

    /// Runs a script and waits for it.
    pub fn output(&self, script: &str) -> Result<Output> {
        self.command(script).output().with_context(|| format!("{script} on {}", self.name))
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> Result<String> {
        let output = self.output(script)?;
        let [said, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if !output.status.success() {
            bail!("on {}: {script}: {}\n{said}{errors}", self.name, output.status);
        }
        Ok(said.into_owned())
    }

    /// Repeats a script until it succeeds, and returns its output without the white space around it.
    pub fn until(&self, script: &str, limit: Duration) -> Result<String> {
        let said =
            wait_for(script, limit, || self.sh(script).ok()).map_or_else(|_| self.sh(script), |(said, _)| Ok(said));
        Ok(said?.trim().to_owned())
    }

    /// Copies files, named as for `tar`, into a directory of the machine. Those that it has already stay as they are.
    pub fn copy_in(&self, from: &Path, files: &str, to: &str) -> Result<()> {
        let mut pack = Command::new("sh");
        let mut pack =
            pack.args(["-c", &format!("tar -c {files}")]).current_dir(from).stdout(Stdio::piped()).spawn()?;
        let mut unpack = self.command(&format!("tar -x --skip-old-files -C {to}"));
        let unpacked = unpack.stdin(pack.stdout.take().context("tar has no output")?).status()?;
        if !pack.wait()?.success() || !unpacked.success() {
            bail!("{files} of {} did not reach {}", from.display(), self.name);
        }
        Ok(())
    }

    /// Where this process finds a path of the running machine.
    pub fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init).into()
    }

    fn power_on(&mut self) -> Result<()> {
        self.init = 0;
        run_in(&self.view, &["sh", "-ec", FORGET])?;
        let (directory, log) = (self.directory.path(), self.directory.path().join("boot.log"));
        let mut command = netns::command(&self.view, &["sh", "-c", IN_CGROUP, "sh"])?;
        command.arg(directory).arg(directory.file_name().unwrap_or_default());
        command.args("unshare --mount --pid --uts --ipc --cgroup --fork --kill-child sh -ec".split(' '));
        command.args([BOOT, "sh"]).args([directory, &self.tree, &self.programs, Path::new(&self.name)]);
        let output = File::create(&log)?;
        let shell = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
        let first =
            wait_for("the machine's first process", BOOT_TIMEOUT, || child_of(child_of(shell.id().cast_signed())?));
        self.running = Some((shell, first.with_context(|| tail(&log, 20))?.0));
        // Until the root is changed, a script would run on the real host.
        let first = self.running.as_ref().map_or(0, |(_, first)| *first);
        let is_init = |process: &i32| {
            fs::read_to_string(format!("/proc/{process}/comm"))
                .is_ok_and(|name| ["systemd", "openrc-init"].contains(&name.trim()))
        };
        let find_init = || std::iter::successors(Some(first), |process| child_of(*process)).find(is_init);
        self.init =
            wait_for("the machine's service manager", BOOT_TIMEOUT, find_init).with_context(|| tail(&log, 20))?.0;
        let is_up = || self.sh("test -e /run/booted || systemctl --quiet is-active multi-user.target").ok();
        wait_for("the machine to start", BOOT_TIMEOUT, is_up).with_context(|| tail(&log, 20))?;
        Ok(())
    }

    /// Hands the errors that overlayd has written to the journal since the boot to the lab, which fails the test on them.
    fn report_errors(&self) {
        if self.running.is_some() {
            let errors = self.sh("journalctl --boot --quiet --output cat --priority err SYSLOG_IDENTIFIER=overlayd");
            self.errors.report(&self.name, &errors.unwrap_or_default());
        }
    }

    /// The problems and fallbacks in `status`, each with the machine's name.
    fn problems(&self) -> Option<Vec<(String, Problem)>> {
        let status: serde_json::Value =
            serde_json::from_slice(&self.output("overlayctl --json status").ok()?.stdout).ok()?;
        let all = ["problems", "fallbacks"].into_iter().filter_map(|list| status[list].as_array()).flatten();
        Some(all.filter_map(|it| Some((self.name.clone(), serde_json::from_value(it.clone()).ok()?))).collect())
    }

    fn cut_power(&mut self) {
        self.report_errors();
        if let Some((mut shell, first)) = self.running.take()
            && shell.try_wait().is_ok_and(|ended| ended.is_none())
        {
            // SAFETY: a descendant of our own child, which still waits for it.
            unsafe { libc::kill(first, libc::SIGKILL) };
            let _ = shell.wait();
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() && self.running.is_some() {
            let journal = "journalctl -b | grep -v -e 'container exec' -e conmon | tail -n 30 | cut -c -300";
            eprintln!("the journal of {}:\n{}", self.name, self.sh(journal).unwrap_or_default());
        }
        if self.running.is_some() {
            self.errors.report_lasting(|| self.problems().unwrap_or_default());
        }
        self.cut_power();
    }
}

fn copy_disks(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("sh").args(["-ec", COPY_DISKS, "sh"]).args([from, to])).map(drop)
}

/// The first child of a process.
fn child_of(process: i32) -> Option<i32> {
    let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children")).ok()?;
    children.split_whitespace().next()?.parse().ok()
}

/// The root of the machines, which is made once.
pub(crate) fn tree() -> Result<PathBuf> {
    let made = cache::once(SUITE, (PACKAGES, BOOTSTRAP), |directory| {
        if !packages::exists("debootstrap") {
            packages::install(&["debootstrap"])?;
        }
        println!("making a tree of Debian {SUITE} with {PACKAGES} (once)");
        let arguments = ["-ec", BOOTSTRAP, "sh", SUITE, PACKAGES, &packages::mirror()?];
        run(Command::new("sh").args(arguments).current_dir(directory)).map(drop)
    });
    Ok(made?.join("root"))
}

/// The root of the machines with Docker, which is made once.
pub(crate) fn docker_tree() -> Result<PathBuf> {
    let base = tree()?;
    let made = cache::once(&format!("{SUITE}-docker"), (&base, DOCKER_SUITE, ADD_DOCKER), |directory| {
        println!("adding Docker of Debian {DOCKER_SUITE} to a tree of Debian {SUITE} (once)");
        let mut command = Command::new("sh");
        command.args(["-ec", ADD_DOCKER, "sh"]).arg(&base).args([DOCKER_SUITE, &packages::mirror()?]);
        run(command.current_dir(directory)).map(drop)
    });
    Ok(made?.join("root"))
}

/// The root of the machines without overlayd, which is made once.
pub(crate) fn fresh_tree() -> Result<PathBuf> {
    let base = tree()?;
    let made = cache::once(&format!("{SUITE}-fresh"), (&base, MAKE_FRESH), |directory| {
        println!("adding Docker and OpenSSH to a tree of Debian {SUITE} (once)");
        run(Command::new("sh").args(["-ec", MAKE_FRESH, "sh"]).arg(&base).current_dir(directory)).map(drop)
    });
    Ok(made?.join("root"))
}

/// The root of the machines that can become other kinds of host, which is made once.
pub(crate) fn varied_tree() -> Result<PathBuf> {
    let base = fresh_tree()?;
    let made = cache::once(&format!("{SUITE}-varied"), (&base, ADD_VARIETY), |directory| {
        if !packages::exists("dpkg-scanpackages") {
            packages::install(&["dpkg-dev"])?;
        }
        println!("adding packages for other kinds of host to a tree of Debian {SUITE} (once)");
        let mut command = Command::new("sh");
        command.args(["-ec", ADD_VARIETY, "sh"]).arg(&base).args([SUITE, &packages::mirror()?]);
        run(command.current_dir(directory)).map(drop)
    });
    Ok(made?.join("root"))
}
