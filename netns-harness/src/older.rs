//! The programs of an older release or commit, built beside this source tree and kept in the build directory.

use anyhow::{Context as _, Result, ensure};
use overlay_packaging::binaries::{Binaries, cargo, target_directory, workspace};
use overlay_packaging::image::older_program_names;
use overlay_packaging::process::run;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The commit of each release. Every `revision` below is one of these numbers, or anything that Git knows.
const RELEASES: [(&str, &str); 4] =
    [("0.1.0", "772f268d"), ("0.2.0", "3690faeb"), ("0.3.0", "31fcc442"), ("0.4.0", "9ffc583d")];
/// The commit of the last release.
pub const LAST_RELEASE: &str = RELEASES[RELEASES.len() - 1].1;

const HOST_PACKAGES: [&str; 6] = ["-p", "overlay-daemon", "-p", "overlay-cli", "-p", "overlay-plugins"];
/// The further targets for a package. The other crates stay selected, so that their dependencies are not compiled again.
const PACKING: [&str; 6] = ["-p", "overlay-proxy", "-p", "overlay-lab", "--bin", "overlay-lab"];

/// Builds `overlayd`, `overlayctl`, the plugins and any proxy of a revision, unless that was done before.
pub fn build(revision: &str) -> Result<Binaries> {
    if file(revision, "proxy/Cargo.toml").is_ok() {
        build_targets(revision, &[&HOST_PACKAGES[..], &["-p", "overlay-proxy"]].concat(), "debug/overlay-proxy")
    } else {
        build_targets(revision, &HOST_PACKAGES, "debug/overlay-docker")
    }
}

/// The same without the proxy, and optimised for comparisons of speed.
pub fn build_optimised(revision: &str) -> Result<Binaries> {
    build_targets(revision, &[&HOST_PACKAGES[..], &["--release"]].concat(), "release/overlay-docker")
}

/// Builds the programs of a revision's image, unless that was done before. `OVERLAY_OLDER_BIN_DIR` names ready ones instead.
pub fn build_image_programs(revision: &str) -> Result<Binaries> {
    if let Some(directory) = std::env::var_os("OVERLAY_OLDER_BIN_DIR") {
        return Ok(Binaries::at(directory.into()));
    }
    let proxy = file(revision, "proxy/Cargo.toml").is_ok().then_some("overlay-proxy");
    let programs = older_program_names().chain(proxy).flat_map(|program| ["--bin", program]);
    build_targets(revision, &programs.chain(["--workspace"]).collect::<Vec<_>>(), "debug/overlay-kubernetes")
}

/// The Debian package of a revision from 0.3.0 on. Its own lab packs it, from the programs of [`build`]. The tarball lies beside it.
pub fn build_package(revision: &str) -> Result<PathBuf> {
    let programs = PathBuf::from(build(revision)?.path(""));
    let lab = build_targets(revision, &[&HOST_PACKAGES[..], &PACKING].concat(), "debug/overlay-lab")?;

    let out = programs.join("package");
    let mut dist = Command::new(lab.path("overlay-lab"));
    dist.args(["dist", "--dev", "--format", "deb,tar", "--out"]).arg(&out).env("OVERLAY_BIN_DIR", &programs);
    let written = run(&mut dist)?;
    written.lines().find(|file| file.ends_with(".deb")).map(PathBuf::from).context("no package was written")
}

/// A file of the source tree as it was in a revision.
pub fn file(revision: &str, path: &str) -> Result<String> {
    run(Command::new("git").current_dir(workspace()).args(["show", &format!("{}:{path}", for_git(revision))]))
}

/// Copies a directory of the source tree, as it was in a revision, into a new directory.
pub fn copy_directory(revision: &str, path: &str, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    extract(&format!("{}:{path}", for_git(revision)), to)
}

/// Translates a release number into its commit.
pub fn for_git(revision: &str) -> &str {
    RELEASES.iter().find(|(number, _)| *number == revision).map_or(revision, |(_, commit)| commit)
}

/// Runs `cargo build` with these targets, unless the program at `mark` in the build directory shows that they are there.
fn build_targets(revision: &str, targets: &[&str], mark: &str) -> Result<Binaries> {
    let wanted = format!("{}^{{commit}}", for_git(revision));
    let mut ask = Command::new("git");
    ask.current_dir(workspace()).args(["rev-parse", "--verify", "--quiet", &wanted]);
    let output = ask.output().context("git could not be started")?;
    ensure!(
        output.status.success(),
        "this checkout has no release or commit {revision}\nnext: fetch the whole history, and name one of {}",
        RELEASES.map(|(number, _)| number).join(", ")
    );
    let commit = String::from_utf8(output.stdout)?.trim().to_owned();
    let home = target_directory()?.join("older").join(&commit[..12]);
    let source = home.join("source");
    let mark = home.join("target").join(mark);
    let programs = mark.with_file_name("");
    if mark.exists() && programs.join("overlayd").exists() {
        return Ok(Binaries::at(programs));
    }
    println!("building the programs of {revision} in {}", home.display());
    fs::create_dir_all(&source)?;
    extract(&commit, &source)?;
    // Compiled as quickly as the programs of this tree.
    let profile = home.join("profile.toml");
    fs::write(&profile, development_profile(&fs::read_to_string(workspace().join("Cargo.toml"))?))?;
    let mut command = cargo();
    command.current_dir(&source).env_remove("CARGO_TARGET_DIR").arg("build").arg("--config").arg(&profile);
    command.arg("--target-dir").arg(home.join("target"));
    command.args(targets);
    // The gate's wrapper would hold an old release to today's lints.
    command.env_remove("RUSTC_WORKSPACE_WRAPPER");
    let status = command.stdin(Stdio::null()).status().context("cargo could not be started")?;
    ensure!(status.success(), "{revision} does not compile; the compiler's messages are above");
    Ok(Binaries::at(programs))
}

fn extract(tree: &str, source: &Path) -> Result<()> {
    let archive = source.with_extension("tar");
    run(Command::new("git").current_dir(workspace()).args(["archive", "--output"]).arg(&archive).arg(tree))?;
    run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(source))?;
    Ok(fs::remove_file(archive)?)
}

/// The sections of a workspace's manifest that belong to the development profile.
fn development_profile(manifest: &str) -> String {
    let mut inside = false;
    let lines = manifest.lines().filter(|line| {
        if line.starts_with('[') {
            inside = line.starts_with("[profile.dev");
        }
        inside
    });
    lines.collect::<Vec<_>>().join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_release_in_the_change_log_has_a_commit() {
        let log = fs::read_to_string(workspace().join("CHANGELOG.md")).unwrap();
        let headings = log.lines().rev().filter_map(|line| line.strip_prefix("## ")?.split(' ').next());
        let older: Vec<&str> =
            headings.filter(|number| !["[Unreleased]", env!("CARGO_PKG_VERSION")].contains(number)).collect();
        assert_eq!(older, RELEASES.map(|(number, _)| number));
        assert_eq!((for_git("0.2.0"), for_git("main~1")), ("3690faeb", "main~1"));
    }

    #[test]
    fn development_profile_is_taken_without_its_neighbours() {
        let manifest = "[workspace]\nresolver = \"3\"\n\n[profile.dev]\ndebug = false\n[profile.dev.package]\na = {}\n\n[profile.release]\nlto = true\n";
        assert_eq!(development_profile(manifest), "[profile.dev]\ndebug = false\n[profile.dev.package]\na = {}\n\n");
    }
}
