//! The Debian packages a command needs: installed where that is allowed, else named.

use anyhow::{Result, bail};
use overlay_netns_harness::packages::{exists, install, installed};
use overlay_netns_harness::rootless;
use overlay_packaging::platform::Architecture;

/// A program and the package that has it. A package is named twice where it has no program, or others have the same one.
pub type Need = (&'static str, &'static str);

/// Packages for clusters.
pub const DEMO: &[Need] = &[("ip", "iproute2"), ("nft", "nftables"), ("ping", "iputils-ping")];
/// The HTTP proxy on a router.
pub const PROXY: Need = ("tinyproxy", "tinyproxy-bin");
/// Packages for the figures of relays.
pub const REACH: &[Need] = &[PROXY, ("nebula", "nebula")];
/// Packages for the figures of sites.
pub const SITES: &[Need] = &[("curl", "curl"), ("openssl", "openssl"), ("nginx", "nginx-light")];
/// Further packages for the benchmark of requests through tunnels.
pub const REQUEST_BENCH: &[Need] = &[("wrk", "wrk"), ("nginx", "nginx-light")];
/// Further packages for the benchmark of the proxy.
pub const PROXY_BENCH: &[Need] = &[("h2load", "nghttp2-client"), ("haproxy", "haproxy"), ("taskset", "util-linux")];
/// Further packages for the tour of `cargo lab test`. They are small clients.
pub const TOUR: &[Need] = &[
    ("curl", "curl"),
    ("openssl", "openssl"),
    ("dig", "bind9-dnsutils"),
    ("ethtool", "ethtool"),
    ("wg", "wireguard-tools"),
];
/// Further packages for the gate. They are installed before the tests, some of which compare files of this machine.
pub const GATE: &[Need] = &[
    ("wireguard-go", "wireguard-go"),
    ("faketime", "faketime"),
    ("clang-14", "clang-14"),
    ("dockerd", "docker.io"),
    ("docker-compose", "docker-compose"),
    ("iptables", "iptables"),
    ("busybox-static", "busybox-static"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("containernetworking-plugins", "containernetworking-plugins"),
    PROXY,
    ("python3-scapy", "python3-scapy"),
    ("kmod", "kmod"),
    ("systemd-analyze", "systemd"),
    ("dpkg-shlibdeps", "dpkg-dev"),
    ("rpmbuild", "rpm"),
    ("valgrind", "valgrind"),
];
/// Further packages for the areas.
pub const AREAS: &[Need] = &[
    ("prometheus", "prometheus"),
    ("promtool", "prometheus"),
    ("certutil", "libnss3-tools"),
    ("chromium", "chromium"),
    ("chromedriver", "chromium-driver"),
    ("podman", "podman"),
    ("crun", "crun"),
    ("tshark", "tshark"),
    ("zbarimg", "zbar-tools"),
    ("musl-gcc", "musl-tools"),
    ("dnsmasq", "dnsmasq-base"),
    ("haproxy", "haproxy"),
    ("nginx", "nginx-light"),
    ("python3-consul", "python3-consul"),
    ("python3-venv", "python3-venv"),
    ("debootstrap", "debootstrap"),
    ("dbus-daemon", "dbus"),
    ("gpg", "gnupg"),
    ("createrepo_c", "createrepo-c"),
    ("strace", "strace"),
    ("tayga", "tayga"),
];
/// Tools that build the Debian package.
pub const DEB: &[Need] = &[("dpkg-shlibdeps", "dpkg-dev")];
/// Tools that build the RPM package.
pub const RPM: &[Need] = &[("rpmbuild", "rpm")];
/// Further tools that build the signed repositories.
pub const REPOSITORY: &[Need] = &[("gpg", "gnupg"), ("createrepo_c", "createrepo-c")];
/// Tools that count instructions.
pub const STAGES: &[Need] = &[("valgrind", "valgrind")];
/// The compiler that builds libFuzzer.
pub const FUZZ: &[Need] = &[("c++", "g++")];
/// Packages for the benchmarks. Each contender names its own package.
pub const BENCH: &[Need] = &[
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("ping", "iputils-ping"),
    ("iperf3", "iperf3"),
    ("taskset", "util-linux"),
    ("ethtool", "ethtool"),
];

/// Whether this process may install packages.
pub fn can_install() -> bool {
    is_root() && exists("apt-get") && !rootless::has_only_root()
}

/// Whether the effective user is root.
pub fn is_root() -> bool {
    // SAFETY: geteuid has no preconditions.
    unsafe { libc::geteuid() == 0 }
}

/// Installs what is missing, or says what to install.
pub fn provide(needs: &[Need]) -> Result<()> {
    provide_missing(&missing(needs))
}

/// Installs the tools for programs of an architecture, or says what to install.
pub fn provide_for(architecture: Architecture) -> Result<()> {
    let packages = architecture.packages();
    provide_missing(&packages.iter().map(String::as_str).filter(|package| !installed(package)).collect::<Vec<_>>())
}

fn provide_missing(missing: &[&str]) -> Result<()> {
    if !missing.is_empty() {
        let list = missing.join(" ");
        if !can_install() {
            bail!("these Debian packages are missing: {list}\nnext: apt-get install {list}");
        }
        println!("installing {list}");
        install(missing)?;
    }
    Ok(())
}

/// The packages that are not there, nor their programs.
pub fn missing(needs: &[Need]) -> Vec<&'static str> {
    let is_missing = |(program, package): &&Need| !exists(program) && !installed(package);
    let mut missing: Vec<_> = needs.iter().filter(is_missing).map(|(_, package)| *package).collect();
    missing.dedup();
    missing
}
