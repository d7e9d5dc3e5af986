//! `cargo lab release`: everything that a user downloads, from one build of static programs for each architecture.

use overlay_lab::{packages, record};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use overlay_netns_harness::{Binaries, Profile, run as printed, target_directory, workspace};
use overlay_packaging::image::{OVERLAYD_IMAGE, foreign_image, overlayd_image, program_names};
use overlay_packaging::platform::Architecture;

use super::files::{copy, find, output, write};
use super::stage::USUAL_COMPRESSION;
use super::{Format, bill, build, programs_for, provide_tools, tarball};
use crate::image;
use crate::static_build::build_static;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const FORMATS: [Format; 3] = [Format::Tar, Format::Deb, Format::Rpm];
/// The repository that the chart and the manifest name in the source.
const LOCAL_REPOSITORY: &str = "localhost/overlayd";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A new or empty directory; default `target/dist/VERSION`, which is replaced.
    #[arg(long)]
    out: Option<PathBuf>,
    /// The repository that the image, the chart and the manifest name, such as `registry.example/overlayd`.
    #[arg(long, default_value = LOCAL_REPOSITORY)]
    repository: String,
    /// The tag that is being released. It must be `v` and the version, and the change log must have a section for it.
    #[arg(long)]
    tag: Option<String>,
    /// Also write signed apt and rpm repositories into `repository`, with this private OpenPGP key. It must have no passphrase.
    #[arg(long, value_name = "FILE", requires = "url")]
    key: Option<PathBuf>,
    /// The address at which `repository` will be served.
    #[arg(long, requires = "key")]
    url: Option<String>,
    /// The architectures to build for.
    #[arg(long, value_delimiter = ',', default_value = "x86_64,aarch64")]
    arch: Vec<Architecture>,
}

/// The programs for one architecture.
pub(super) struct Build {
    pub(super) architecture: Architecture,
    pub(super) profile: Profile,
    pub(super) binaries: Binaries,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let git = |words: &[&str]| printed(Command::new("git").args(words).current_dir(workspace()));
    let changes = git(&["status", "--porcelain"])?;
    ensure!(changes.is_empty(), "a release is made from a commit; commit or remove these changes first:\n{changes}");
    if let Some(tag) = &options.tag {
        check_tag(tag, &fs::read_to_string(workspace().join("CHANGELOG.md"))?)?;
    }
    let out = options.out.clone().map_or_else(default_directory, Ok)?;
    if options.out.is_none() && out.exists() {
        fs::remove_dir_all(&out)?;
    }
    let is_empty = fs::read_dir(&out).map_or(true, |mut files| files.next().is_none());
    ensure!(is_empty, "{} is not empty, and its files would be published too; name another directory", out.display());
    for result in crate::checks::earlier_results()? {
        println!("note: {result}");
    }
    // Before the long build.
    packages::provide(image::NEEDS)?;
    provide_tools(&FORMATS)?;
    if let Some(key) = &options.key {
        ensure!(key.is_file(), "there is no key in {}", key.display());
        packages::provide(packages::REPOSITORY)?;
    }
    options.arch.iter().try_for_each(|architecture| packages::provide_for(*architecture))?;

    let programs = Vec::from_iter(programs_for(&FORMATS).into_iter().chain(program_names()).collect::<BTreeSet<_>>());
    let mut builds = Vec::new();
    let stages = options.arch.len() + 1;
    for (stage, &architecture) in (1..).zip(&options.arch) {
        eprintln!(
            "-- {stage} of {stages}: building for {}, first most programs and then the proxy",
            architecture.name()
        );
        let binaries = build_static(architecture, Profile::Release, &programs)?;
        builds.push(Build { architecture, profile: Profile::Release, binaries });
    }

    eprintln!("-- {stages} of {stages}: packing");
    let commit = git(&["rev-parse", "HEAD"])?;
    assemble(&builds, commit.trim(), &options.repository, &out)?;
    if let (Some(key), Some(url)) = (&options.key, &options.url) {
        output(
            Command::new(workspace().join("dist/repository/make"))
                .arg(&out)
                .arg(key)
                .arg(url)
                .arg(out.join("repository")),
        )?;
    }
    find(&out, ".")?.iter().for_each(|file| println!("{}", out.join(file.trim_start_matches("./")).display()));
    Ok(())
}

/// The directory that gets the files unless another is named.
pub(super) fn default_directory() -> Result<PathBuf> {
    Ok(target_directory()?.join("dist").join(VERSION))
}

/// The name of the image's archive.
pub(super) fn image_file(architecture: Architecture) -> String {
    format!("overlayd-{VERSION}-{}-image.tar", architecture.name())
}

fn check_tag(tag: &str, change_log: &str) -> Result<()> {
    ensure!(tag == format!("v{VERSION}"), "the tag is {tag}, but Cargo.toml has the version {VERSION}");
    let is_dated = |line: &str| {
        let rest = line.strip_prefix("## ").and_then(|rest| rest.trim_start_matches('[').strip_prefix(VERSION));
        rest.is_some_and(|rest| rest.starts_with([']', ' ']) && !rest.to_lowercase().contains("unreleased"))
    };
    ensure!(change_log.lines().any(is_dated), "CHANGELOG.md has no section for {VERSION}, or calls it unreleased");
    Ok(())
}

/// Writes all files of a release into a directory.
pub(super) fn assemble(builds: &[Build], commit: &str, repository: &str, out: &Path) -> Result<()> {
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    let out = out.canonicalize()?;
    let name = format!("{repository}:{VERSION}");
    let work = tempfile::tempdir_in(&out)?;

    let mut images = Vec::new();
    for Build { architecture, profile, binaries } in builds {
        build(binaries, *profile, *architecture, &FORMATS, &out)?;

        let archive = work.path().join("image.tar");
        if architecture.is_foreign() {
            foreign_image(binaries, *architecture, &name, &archive)?;
        } else {
            overlayd_image(binaries, &name, &archive)?;
        }
        let image = out.join(image_file(*architecture));
        fs::rename(&archive, &image)?;
        images.push((*architecture, image));
    }
    record::write(&out.join(format!("overlayd-{VERSION}.cdx.json")), &bill::of(commit, &images)?)?;

    let source = workspace().join("dist/kubernetes");
    let manifest = fs::read_to_string(source.join("overlayd.yaml"))?.replace(OVERLAYD_IMAGE, &name);
    write(&out.join("overlayd.yaml"), manifest.as_bytes())?;
    // Helm's package is the chart's directory, under the chart's name.
    let chart = work.path().join("overlay");
    for file in find(&source.join("chart"), ".")? {
        copy(&source.join("chart").join(&file), &chart.join(&file), 0o644)?;
    }
    let values = fs::read_to_string(chart.join("values.yaml"))?.replace(LOCAL_REPOSITORY, repository);
    write(&chart.join("values.yaml"), values.as_bytes())?;
    fs::rename(
        tarball(work.path(), "overlay", USUAL_COMPRESSION, work.path())?,
        out.join(format!("overlay-{VERSION}.tgz")),
    )?;

    let list = "ls | LC_ALL=C sort | grep -vx SHA256SUMS | xargs sha256sum >SHA256SUMS";
    output(Command::new("sh").args(["-c", list]).current_dir(&out)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_must_name_the_version_and_the_change_log_must_have_it() {
        let (tag, section) = (format!("v{VERSION}"), format!("## [{VERSION}] - 2027-01-01"));
        assert!(check_tag(&tag, &section).is_ok());
        assert!(check_tag("v0.0.1", &section).is_err());
        for other in ["## Unreleased".to_owned(), format!("## {VERSION} (unreleased)"), format!("## {VERSION}1 - 2027")]
        {
            assert!(check_tag(&tag, &other).is_err(), "{other}");
        }
    }
}
