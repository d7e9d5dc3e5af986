//! The programs of an older release or commit, built once and kept in the [cache].
//!
//! All revisions are compiled in one build directory, one at a time, so that they share their dependencies.

use anyhow::{Context as _, Result, ensure};
use overlay_packaging::binaries::{Binaries, cargo, target_directory, workspace};
use overlay_packaging::image::program_names;
use overlay_packaging::platform::Architecture;
use overlay_packaging::process::run;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cache;

/// The variable in which `cargo lab test` lists the releases that it has built. Its tests get no others, even from the cache.
pub const PROVIDED: &str = "OVERLAY_OLDER_RELEASES";

/// The commit of each release that hosts can be upgraded from. Every `revision` below is one of these numbers, or anything that Git knows.
const RELEASES: [(&str, &str); 1] = [("0.6.0", "0a85bc97")];
/// The number of the last release.
pub const LAST_RELEASE: &str = RELEASES[RELEASES.len() - 1].0;

const HOST_PACKAGES: [&str; 6] = ["-p", "overlay-daemon", "-p", "overlay-cli", "-p", "overlay-plugins"];
const PROXY: [&str; 2] = ["-p", "overlay-proxy"];
/// The further targets for a package. The other crates stay selected, so that their dependencies are not compiled again.
const PACKING: [&str; 4] = ["-p", "overlay-lab", "--bin", "overlay-lab"];

/// Builds `overlayd`, `overlayctl`, the plugins and the proxy of a revision, unless that was done before.
pub fn build(revision: &str) -> Result<Binaries> {
    build_programs(revision, &[&HOST_PACKAGES[..], &PROXY].concat())
}

/// The same without the proxy, and optimised for comparisons of speed. `OVERLAY_OLDER_BIN_DIR` names ready ones instead.
pub fn build_optimised(revision: &str) -> Result<Binaries> {
    if let Some(directory) = std::env::var_os("OVERLAY_OLDER_BIN_DIR") {
        return Ok(Binaries::at(directory.into()));
    }
    build_programs(revision, &[&HOST_PACKAGES[..], &["--release"]].concat())
}

/// Builds the programs of a revision's image, unless that was done before. `OVERLAY_OLDER_BIN_DIR` names ready ones instead.
pub fn build_image_programs(revision: &str) -> Result<Binaries> {
    if let Some(directory) = std::env::var_os("OVERLAY_OLDER_BIN_DIR") {
        return Ok(Binaries::at(directory.into()));
    }
    let programs = program_names().into_iter().flat_map(|program| ["--bin", program]);
    build_programs(revision, &programs.chain(["--workspace"]).collect::<Vec<_>>())
}

/// The Debian package of a revision. Its own lab packs it, from the programs of [`build`]. The tarball lies beside it.
pub fn build_package(revision: &str) -> Result<PathBuf> {
    let programs = build(revision)?;
    let targets = [&HOST_PACKAGES[..], &PROXY, &PACKING].concat();
    let packages = build_once(revision, &targets, |built, entry| {
        // The tarball has the lab beside the programs.
        copy_programs(Path::new(&programs.path("")), built)?;
        let mut dist = Command::new(built.join("overlay-lab"));
        dist.args(["dist", "--dev", "--format", "deb,tar", "--out"]).arg(entry).env("OVERLAY_BIN_DIR", built);
        // Its `dpkg-shlibdeps` must find Debian's libraries first.
        run(dist.env("LD_LIBRARY_PATH", Architecture::OWN.library_directory())).map(drop)
    })?;

    let mut files = fs::read_dir(packages)?.flatten().map(|file| file.path());
    files.find(|file| file.extension().is_some_and(|ending| ending == "deb")).context("no package was written")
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

fn build_programs(revision: &str, targets: &[&str]) -> Result<Binaries> {
    build_once(revision, targets, copy_programs).map(Binaries::at)
}

/// Returns the cache's entry for these targets. The first call compiles them, and has `keep` fill the entry from their directory.
fn build_once(revision: &str, targets: &[&str], keep: impl FnOnce(&Path, &Path) -> Result<()>) -> Result<PathBuf> {
    check_provided(revision, std::env::var(PROVIDED).ok().as_deref())?;
    let commit = resolve(revision)?;

    cache::once(&format!("overlayd-{}", &commit[..12]), targets, |entry| {
        let home = target_directory()?.join("older");
        fs::create_dir_all(&home)?;
        let lock = File::create(home.join("lock"))?;
        lock.lock()?;

        println!("building the programs of {revision} (once)");
        let built = compile(&commit, targets, &home).with_context(|| format!("building {revision}"))?;
        keep(&built, entry)
    })
}

fn check_provided(revision: &str, provided: Option<&str>) -> Result<()> {
    ensure!(
        provided.is_none_or(|releases| releases.split(' ').any(|release| release == revision)),
        "release {revision} was not built before the tests\n\
         next: name this test in `OLDER_RELEASES` of netns-harness/src/tools.rs, and keep it out of the gate"
    );
    Ok(())
}

/// The full hash of a revision.
fn resolve(revision: &str) -> Result<String> {
    let wanted = format!("{}^{{commit}}", for_git(revision));
    let mut ask = Command::new("git");
    ask.current_dir(workspace()).args(["rev-parse", "--verify", "--quiet", &wanted]);
    let output = ask.output().context("git could not be started")?;
    ensure!(
        output.status.success(),
        "this checkout has no release or commit {revision}\nnext: fetch the whole history, and name one of {}",
        RELEASES.map(|(number, _)| number).join(", ")
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Runs `cargo build` with these targets. Returns a directory that has their programs and no others.
fn compile(commit: &str, targets: &[&str], home: &Path) -> Result<PathBuf> {
    let source = home.join("source");
    let mark = source.join("unpacked-commit");
    if !fs::read_to_string(&mark).is_ok_and(|unpacked| unpacked == commit) {
        if source.exists() {
            fs::remove_dir_all(&source)?;
        }
        fs::create_dir(&source)?;
        extract(commit, &source)?;
        fs::write(mark, commit)?;
    }

    let target = home.join("target");
    let built = target.join(if targets.contains(&"--release") { "release" } else { "debug" });
    programs_in(&built).try_for_each(fs::remove_file)?;

    // Compiled as quickly as the programs of this tree.
    let profile = home.join("profile.toml");
    fs::write(&profile, development_profile(&fs::read_to_string(workspace().join("Cargo.toml"))?))?;
    let mut command = cargo();
    command.current_dir(&source).args(["build", "--quiet", "--config"]).arg(&profile);
    command.arg("--target-dir").arg(target).args(targets);
    // The gate's wrapper would hold an old release to today's lints.
    command.env_remove("RUSTC_WORKSPACE_WRAPPER").env_remove("OVERLAY_COMMIT").env("CARGO_BUILD_WARNINGS", "allow");
    let status = command.stdin(Stdio::null()).status().context("cargo could not be started")?;
    ensure!(status.success(), "it does not compile; the compiler's messages are above");
    Ok(built)
}

fn programs_in(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let is_program = |data: fs::Metadata| data.is_file() && data.permissions().mode() & 0o100 != 0;
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    files.filter(move |file| file.metadata().is_ok_and(is_program)).map(|file| file.path())
}

fn copy_programs(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").arg("-t").arg(to).args(programs_in(from))).map(drop)
}

fn extract(tree: &str, source: &Path) -> Result<()> {
    let archive = source.with_extension("tar");
    run(Command::new("git").current_dir(workspace()).args(["archive", "--output"]).arg(&archive).arg(tree))?;
    // Cargo goes by the times of files, and would take those of an earlier commit for compiled already.
    run(Command::new("tar").args(["--touch", "-xf"]).arg(&archive).arg("-C").arg(source))?;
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
    fn release_number_stands_for_its_commit() {
        assert_eq!((for_git("0.6.0"), for_git("main~1")), ("0a85bc97", "main~1"));
        assert_ne!(LAST_RELEASE, env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn test_gets_only_the_releases_that_its_run_has_built() {
        assert!(check_provided("0.6.0", None).is_ok());
        assert!(check_provided("0.6.0", Some("0.6.0 0.6.1")).is_ok());
        assert!(check_provided("0.6.0", Some("0.6.1")).is_err());
        assert!(check_provided("0.6.0", Some("")).is_err());
    }

    #[test]
    fn development_profile_is_taken_without_its_neighbours() {
        let manifest = "[workspace]\nresolver = \"3\"\n\n[profile.dev]\ndebug = false\n[profile.dev.package]\na = {}\n\n[profile.release]\nlto = true\n";
        assert_eq!(development_profile(manifest), "[profile.dev]\ndebug = false\n[profile.dev.package]\na = {}\n\n");
    }
}
