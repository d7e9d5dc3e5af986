//! Puts a fixture's files on lab hosts, and looks at state directories.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::{Binaries, CONFIG_PATH, HostSpec, Lab, Topology, run};
use overlay_tests::{Certified, can_use, lab_name};

use super::checks::await_success;

/// The daemon's state directory on a lab host.
pub(super) const STATE: &str = "/var/lib/overlay";
/// The files that the migration rewrites, and the version of their slots afterwards.
const MIGRATED: [&str; 3] = ["definitions", "sites", "services"];
const MIGRATED_VERSION: u16 = 2;

/// A folder of `tests/fixtures`.
#[derive(Clone, Copy)]
pub(super) struct Fixture {
    pub(super) folder: &'static str,
    /// A time soon after it was recorded, in UTC. Certificates count for a month only.
    pub(super) time: &'static str,
}

impl Fixture {
    pub(super) fn path(self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(self.folder).join(name)
    }

    pub(super) fn read(self, name: &str) -> Result<String> {
        fs::read_to_string(self.path(name)).with_context(|| format!("reading {name} of {}", self.folder))
    }

    /// Makes hosts that run today's programs at the fixture's time, and starts none. `None` if the test has to be skipped.
    pub(super) fn lab(self, subject: &str, hosts: usize) -> Result<Option<Certified>> {
        if !can_use(subject, &[("command -v faketime", "faketime"), ("command -v curl", "curl")]) {
            return Ok(None);
        }
        let lab =
            Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(hosts), Binaries::for_tests()?)?;
        let programs = programs_at(&lab, self.time)?;
        lab.hosts().iter().try_for_each(|host| lab.install(host.name(), programs.clone()))?;
        Ok(Some(Certified { lab }))
    }

    /// Starts a host on its recorded state, and with its `overlayd.toml` if it had one.
    pub(super) fn start(self, lab: &Lab, host: &str) -> Result<()> {
        self.copy(host, &lab.host(host)?.path(STATE))?;
        let config = self.path(&format!("{host}.toml"));
        if config.exists() {
            fs::copy(config, lab.host(host)?.path(CONFIG_PATH))?;
        }
        lab.start_daemon(host).map(drop)
    }

    /// Copies one of its directories.
    pub(super) fn copy(self, name: &str, to: &Path) -> Result<()> {
        run(Command::new("cp").arg("-rT").arg(self.path(name)).arg(to))?;
        // Git keeps no modes.
        run(Command::new("chmod").args(["-R", "go="]).arg(to)).map(drop)
    }
}

/// Writes wrappers that start today's programs at another time.
pub(super) fn programs_at(lab: &Lab, time: &str) -> Result<Binaries> {
    // A directory with this name is removed with its lab.
    let directory = tempfile::TempDir::with_prefix(format!("ovl-{}-", lab.name()))?.keep();
    let library = run(Command::new("sh").args(["-c", "ls /usr/lib/*/faketime/libfaketimeMT.so.1"]))?;
    let clock = format!("TZ=UTC LD_PRELOAD={} FAKETIME='@{time}' DONT_FAKE_MONOTONIC=1", library.trim());
    for name in ["overlayd", "overlayctl", "overlay-proxy"] {
        let program = Binaries::for_tests()?.path(name);
        // The library leaves files in `/dev/shm` when its process is killed. Each command of a lab has its own mounts.
        let mount = if name == "overlayctl" { "" } else { "mount -t tmpfs none /dev/shm\n" };
        fs::write(directory.join(name), format!("#!/bin/sh\n{mount}exec env {clock} '{program}' \"$@\"\n"))?;
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o755))?;
    }
    Ok(Binaries::at(directory))
}

/// The contents of all files below a directory, by their paths in it.
pub(super) fn state_files(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if entry.file_type()?.is_dir() {
            files.extend(state_files(&entry.path())?.into_iter().map(|(path, bytes)| (name.join(path), bytes)));
        } else {
            files.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(files)
}

/// The version of each slot that the migration rewrites or removes.
pub(super) fn slot_versions(directory: &Path) -> BTreeMap<String, u16> {
    let slots = MIGRATED.iter().chain(&["edge"]).flat_map(|file| [format!("{file}.a"), format!("{file}.b")]);
    let version =
        |slot: &str| Some(u16::from_be_bytes(fs::read(directory.join(slot)).ok()?.get(8..10)?.try_into().ok()?));
    slots.filter_map(|slot| version(&slot).map(|version| (slot, version))).collect()
}

/// Whether a directory has the slots of today's formats, and no others.
pub(super) fn is_migrated(directory: &Path) -> bool {
    let versions = slot_versions(directory);
    let is_current = |(slot, version): (&String, &u16)| !slot.starts_with("edge") && *version == MIGRATED_VERSION;
    versions.len() == 2 * MIGRATED.len() && versions.iter().all(is_current)
}

/// Waits until it has.
pub(super) fn await_migrated(directory: &Path) -> Result<()> {
    await_success("the migration", || {
        ensure!(is_migrated(directory), "{:?}", slot_versions(directory));
        Ok(())
    })
}
