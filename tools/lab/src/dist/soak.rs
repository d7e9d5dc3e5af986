//! `cargo lab soak packages`: release packages and static ones on booted hosts, and the examples that install them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::figure::Figure;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Profile, Topology, packages, workspace};
use overlay_packaging::platform::Architecture;

use super::files::output;
use super::machine::{boot, boot_hosts};
use super::{Format, build};
use crate::measurement::measured;
use crate::static_build::build_static;

/// A probe and what it needs.
struct Row {
    name: &'static str,
    /// The claim that a pass proves.
    claim: &'static str,
    probe: &'static str,
    hosts: usize,
    /// Whether it gets the packages that the manual's command builds, instead of static ones.
    is_release: bool,
    /// Debian packages that are fetched into `/package/debs`, and installed on the booted hosts only.
    fetched: &'static [&'static str],
}

const ROWS: [Row; 5] = [
    Row {
        name: "guides",
        claim: "the release packages are built, installed, upgraded and removed by the manual's commands",
        probe: include_str!("probes/probe-guide.sh"),
        hosts: 1,
        is_release: true,
        fetched: &["dnf"],
    },
    Row {
        name: "rpm",
        claim: "the RPM package of static programs is installed, upgraded and erased",
        probe: include_str!("probes/probe-rpm.sh"),
        hosts: 1,
        is_release: false,
        fetched: &[],
    },
    Row {
        name: "names",
        claim: "static programs run in an empty root, and find host names without NSS",
        probe: include_str!("probes/probe-static.sh"),
        hosts: 1,
        is_release: false,
        fetched: &["dnsmasq-base"],
    },
    Row {
        name: "ansible",
        claim: "the playbook makes a cluster of three hosts, and a second run changes nothing",
        probe: include_str!("probes/probe-ansible.sh"),
        hosts: 3,
        is_release: false,
        fetched: &["ansible-core", "openssh-server", "python3-apt", "sudo"],
    },
    Row {
        name: "cloud-init",
        claim: "the user data installs the tarball and joins a cluster",
        probe: include_str!("probes/probe-cloud-init.sh"),
        hosts: 2,
        is_release: false,
        fetched: &["cloud-init"],
    },
];

/// Runs all rows, or one.
pub(crate) fn run(only: Option<&str>) -> Result<Vec<Figure>> {
    let rows: Vec<&Row> = ROWS.iter().filter(|row| only.is_none_or(|only| only == row.name)).collect();
    ensure!(!rows.is_empty(), "there is no such row; the rows are {}", ROWS.map(|row| row.name).join(", "));
    let formats = [Format::Tar, Format::Rpm];
    let binaries = build_static(Architecture::OWN, Profile::Dev, &super::programs_for(&formats))?;
    let out = tempfile::tempdir()?;
    let built = build(&binaries, Profile::Dev, Architecture::OWN, &formats, out.path())?;
    let measure = |row: &Row| {
        let start = Instant::now();
        row.run(&binaries, |package| {
            for file in if row.is_release { build_as_documented()? } else { built.clone() } {
                fs::copy(&file, package.join(file.file_name().context("a package has a name")?))?;
            }
            if row.fetched.is_empty() { Ok(()) } else { packages::fetch(row.fetched, &package.join("debs")) }
        })?;
        Ok(start.elapsed().as_secs_f64())
    };
    Ok(rows.into_iter().map(|row| measured(format!("{}: {}", row.name, row.claim), "s", || measure(row))).collect())
}

/// Runs the command with which the guide builds the packages, and returns the files that it names.
fn build_as_documented() -> Result<Vec<PathBuf>> {
    let guide = fs::read_to_string(workspace().join("docs/guide/install.md"))?;
    let line = guide.lines().find(|line| line.starts_with("cargo lab dist"));
    let line = line.context("the guide does not build the packages")?;
    let printed = output(Command::new("sh").args(["-c", line]).current_dir(workspace()))?;
    Ok(String::from_utf8(printed)?.lines().map(PathBuf::from).filter(|path| path.is_file()).collect())
}

impl Row {
    fn run(&self, binaries: &Binaries, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        if self.hosts == 1 {
            return boot(self.probe, fill);
        }
        let name = format!("soak{}", std::process::id());
        let lab = Lab::create(&name, Topology::Routed, &HostSpec::numbered(self.hosts), binaries.clone())?;
        boot_hosts(&lab, self.probe, fill)
    }
}
