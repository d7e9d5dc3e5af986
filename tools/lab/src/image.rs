//! `cargo lab image`: the container image that `dist/kubernetes/overlayd.yaml` runs.

use overlay_lab::packages::{self, Need};
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use overlay_netns_harness::{Profile, target_directory, workspace};
use overlay_packaging::image::{OVERLAYD_IMAGE, build_programs, foreign_image, overlayd_image, program_names};
use overlay_packaging::platform::Architecture;

use crate::static_build::build_static;

/// The sources of the image's files, and the tools that make it.
pub(crate) const NEEDS: &[Need] = &[
    ("nft", "nftables"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("netbase", "netbase"),
    ("strip", "binutils"),
    ("ca-certificates", "ca-certificates"),
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Where to write; default `target/dist`.
    #[arg(long)]
    out: Option<PathBuf>,
    /// The image's name, such as `registry.example/overlayd:1`. The manifest beside the archive names it too.
    #[arg(long, default_value = OVERLAYD_IMAGE)]
    name: String,
    /// The architecture, x86_64 or aarch64.
    #[arg(long, default_value = Architecture::OWN.name())]
    arch: Architecture,
    /// Use the development build, which is quick to compile and slow to run.
    #[arg(long)]
    dev: bool,
}

/// Writes the archive and a manifest that runs it, and prints their paths.
pub(crate) fn run(options: &Options) -> Result<()> {
    let out = match &options.out {
        Some(out) => out.clone(),
        None => target_directory()?.join("dist"),
    };
    packages::provide(NEEDS)?;
    packages::provide_for(options.arch)?;
    let profile = if options.dev { Profile::Dev } else { Profile::Release };
    let suffix = if options.arch.is_foreign() { format!("-{}", options.arch.name()) } else { String::new() };
    let (archive, manifest) = (out.join(format!("overlayd-image{suffix}.tar")), out.join("overlayd.yaml"));
    if options.arch.is_foreign() {
        foreign_image(&build_static(options.arch, profile, &program_names())?, options.arch, &options.name, &archive)?;
    } else {
        overlayd_image(&build_programs(profile)?, &options.name, &archive)?;
    }
    let text = fs::read_to_string(workspace().join("dist/kubernetes/overlayd.yaml"))?;
    fs::write(&manifest, text.replace(OVERLAYD_IMAGE, &options.name))
        .with_context(|| format!("cannot write {}", manifest.display()))?;
    println!("{}\n{}", archive.display(), manifest.display());
    Ok(())
}
