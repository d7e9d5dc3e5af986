//! Finds out whether this machine lets the lab make clusters, before anything is built.
//!
//! A child process tries a namespace, a TUN device and an nft table: first with the caller's own rights, then in a user namespace.

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use overlay_netns_harness::rootless::{self, Holder};
use overlay_netns_harness::{ip, netns, run};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use crate::packages;

const TUN: &str = "/dev/net/tun";
const DOCKER_FLAGS: &str = "\
in a container, give `docker run` the flag --privileged, or these:
        --cap-add NET_ADMIN --cap-add SYS_ADMIN --device /dev/net/tun
        --security-opt apparmor=unconfined --security-opt systempaths=unconfined";

/// The rights with which the lab makes clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Rights {
    /// Those of the caller.
    Own,
    /// Those of root in a user namespace.
    UserNamespace,
}

/// The needs of a cluster, in the order in which they are tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Need {
    Namespaces,
    Tun,
    Packages,
    Veth,
    Nftables,
}

/// The reason why no cluster can run here.
#[derive(Debug, Serialize, Deserialize)]
pub struct Obstacle {
    lacks: Need,
    cause: String,
}

impl Rights {
    /// The rights that work here. Installs the packages for clusters if nothing else is missing, and if it may.
    pub fn find() -> Result<Result<Rights, Obstacle>> {
        let Some(own) = Rights::Own.obstacle_after_installing()? else { return Ok(Ok(Rights::Own)) };
        if own.lacks == Need::Packages {
            return Ok(Err(own));
        }
        Ok(match Rights::UserNamespace.obstacle_after_installing()? {
            None => Ok(Rights::UserNamespace),
            Some(other) if other.lacks >= own.lacks => Err(other),
            Some(_) => Err(own),
        })
    }

    /// Whether they reach the whole machine, as eBPF, cgroups and container engines require.
    pub fn are_full(self) -> bool {
        self == Rights::Own && !rootless::is_inside()
    }

    /// Takes these rights. A user namespace has no way to the internet, so builds come first. No other thread may be running.
    pub fn take(self) -> Result<()> {
        if self == Rights::Own {
            return Ok(());
        }
        if let Some(holder) = Holder::find()? {
            return holder.enter();
        }
        run(this_program().arg("hold"))?;
        Holder::find()?.context("the lab's user namespace has ended at once\nnext: try again")?.enter()
    }

    fn obstacle_after_installing(self) -> Result<Option<Obstacle>> {
        match self.obstacle()? {
            Some(Obstacle { lacks: Need::Packages, .. }) if packages::can_install() => {
                match packages::provide(packages::DEMO) {
                    Ok(()) => self.obstacle(),
                    Err(error) => Ok(Some(Obstacle { lacks: Need::Packages, cause: format!("{error:#}") })),
                }
            }
            other => Ok(other),
        }
    }

    fn obstacle(self) -> Result<Option<Obstacle>> {
        let word = self.to_possible_value().expect("no variant is skipped");
        Ok(serde_json::from_str(&run(this_program().args(["probe", word.get_name()]))?)?)
    }
}

/// Fails unless the caller's own rights suffice, and installs these packages.
pub fn demand_root(needs: &[packages::Need]) -> Result<()> {
    ensure!(packages::is_root(), "this command needs root\nnext: run it as root, for example through sudo");
    match Rights::Own.obstacle_after_installing()? {
        Some(obstacle) => Err(obstacle.into()),
        None => packages::provide(needs),
    }
}

/// Enters the user namespace in which the caller's labs run, if they run in one.
pub fn join_labs() -> Result<()> {
    let holder = Holder::find();
    if matches!(holder, Ok(None)) || Rights::Own.obstacle()?.is_none() {
        return Ok(());
    }
    holder?.map_or(Ok(()), Holder::enter)
}

/// The caller's `PATH`, followed by the directories of `ip` and `nft`, which ordinary users lack on Debian.
pub fn search_path() -> std::ffi::OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    for directory in ["/usr/sbin", "/sbin"].map(PathBuf::from) {
        if !std::env::split_paths(&path).any(|known| known == directory) {
            path.push(":");
            path.push(directory);
        }
    }
    path
}

/// The body of `overlay-lab probe`, which prints the first obstacle. Everything that it makes ends with its process.
pub fn probe(rights: Rights) -> Result<()> {
    let needs = [Need::Namespaces, Need::Tun, Need::Packages, Need::Veth, Need::Nftables];
    let obstacle = needs.into_iter().find_map(|need| {
        let error = need.try_with(rights).err()?;
        Some(Obstacle { lacks: need, cause: format!("{error:#}").trim().replace('\n', " ") })
    });
    println!("{}", serde_json::to_string(&obstacle)?);
    Ok(())
}

impl Need {
    fn try_with(self, rights: Rights) -> Result<()> {
        match self {
            Need::Namespaces => {
                match rights {
                    Rights::Own => rootless::unshare_network_and_mounts()?,
                    Rights::UserNamespace => rootless::isolate()?,
                }
                tempfile::tempfile_in("/run").context("writing to /run")?;
                netns::sysctl("net/ipv4/ip_forward", "1")
            }
            Need::Tun => {
                let device = File::options().read(true).write(true).open(TUN).context(TUN)?;
                make_tun(&device).context("making a device")
            }
            Need::Packages => {
                let missing = packages::missing(packages::DEMO);
                ensure!(missing.is_empty(), "only root can install {}, and only with apt-get", missing.join(" "));
                Ok(())
            }
            Need::Veth => ip("link add one type veth peer name other").map(drop),
            Need::Nftables => run(Command::new("nft").arg("add table inet probe")).map(drop),
        }
    }
}

fn make_tun(device: &File) -> std::io::Result<()> {
    // SAFETY: a request of zeros is valid and lets the kernel choose the name. It outlives the call.
    let result = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_ifru.ifru_flags = libc::IFF_TUN as libc::c_short;
        libc::ioctl(std::os::fd::AsRawFd::as_raw_fd(device), libc::TUNSETIFF, &mut request)
    };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// A build may replace this program's file, but not what the link in `/proc` leads to.
fn this_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("overlay-lab");
    command
}

impl Obstacle {
    /// The missing thing, in a few words.
    pub fn summary(&self) -> &'static str {
        match self.lacks {
            Need::Namespaces => "the lab may not make network namespaces here",
            Need::Tun => "the lab cannot make a TUN device here",
            Need::Packages => "the lab lacks programs that a cluster needs",
            Need::Veth => "the lab cannot make veth devices here",
            Need::Nftables => "the lab cannot make an nft table here",
        }
    }

    fn remedy(&self) -> String {
        match self.lacks {
            Need::Namespaces => format!(
                "run it as root, or allow user namespaces with those of these settings\n      that `sysctl` knows:\n        \
                 user.max_user_namespaces=10000 kernel.unprivileged_userns_clone=1\n        \
                 kernel.apparmor_restrict_unprivileged_userns=0\n  or: {DOCKER_FLAGS}"
            ),
            Need::Tun => format!("as root, run `modprobe tun; chmod 666 {TUN}`\n  or: {DOCKER_FLAGS}"),
            Need::Packages => format!("as root, run `apt-get install {}`", packages::missing(packages::DEMO).join(" ")),
            Need::Veth => "as root, and outside any container, run `modprobe veth`".to_owned(),
            Need::Nftables => "as root, and outside any container, run `modprobe nf_tables`".to_owned(),
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n why: {}\nnext: {}", self.summary(), self.cause, self.remedy())
    }
}

impl std::error::Error for Obstacle {}
