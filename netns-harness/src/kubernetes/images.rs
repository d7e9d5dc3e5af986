//! The images that a lab has in place of a registry: pause, test tools and CoreDNS. They are made once, in the cache.

use anyhow::{Context as _, Result};
use overlay_packaging::binaries::workspace;
use overlay_packaging::image::write_archive;
use overlay_packaging::process::run;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::programs::COREDNS;
use crate::cache;
use crate::packages::conda_program;

/// The image with busybox, curl and the server `who`. It is named like busybox's own, so that examples which use that run in a
/// lab unchanged.
pub const TOOLS_IMAGE: &str = "docker.io/library/busybox:stable";
/// The image of the container that holds a pod's namespaces.
pub(super) const PAUSE_IMAGE: &str = "localhost/pause:lab";
/// As `addons.yaml` names it.
const COREDNS_IMAGE: &str = "localhost/coredns:lab";

/// Fills a directory for each image. Arguments: the program `coredns`.
const TREES: &str = r#"
mkdir -p pause coredns tools/bin tools/etc tools/tmp
cp /bin/busybox pause/sleep
cp -L "$1" coredns/coredns
cp who /bin/busybox tools/bin
for applet in $(/bin/busybox --list); do [ -e "tools/bin/$applet" ] || ln -s busybox "tools/bin/$applet"; done
cp /usr/bin/curl tools/bin
cp -L --parents $(ldd /usr/bin/curl | grep -o '/[^ ]*') tools
echo 'root:x:0:0:root:/:/bin/sh' >tools/etc/passwd
echo 'hosts: files dns' >tools/etc/nsswitch.conf
"#;

/// The directory with the archives.
#[derive(Debug)]
pub(super) struct LabImages(PathBuf);

impl LabImages {
    /// Makes the images unless this source has made them before.
    pub(super) fn provide() -> Result<LabImages> {
        let recipe = (include_str!("../../examples/who.rs"), TREES, COREDNS, TOOLS_IMAGE);
        let coredns = coredns_program()?;
        let made = cache::once("kubernetes-images", recipe, |directory| {
            println!("making the images of the Kubernetes lab (once)");
            make(directory, &coredns)
        });
        made.map(LabImages)
    }

    /// The archives that a node needs. CoreDNS is large and runs on n1 only.
    pub(super) fn for_node(&self, node: &str) -> impl Iterator<Item = PathBuf> {
        let names = ["pause.tar", "tools.tar"].into_iter().chain((node == "n1").then_some("coredns.tar"));
        names.map(|name| self.0.join(name))
    }
}

/// The static program `who` of the tools image, for a server outside the cluster.
pub fn who_program() -> Result<PathBuf> {
    Ok(LabImages::provide()?.0.join("who"))
}

/// The program `coredns`, installed if it is missing.
pub fn coredns_program() -> Result<PathBuf> {
    conda_program("coredns", COREDNS)
}

fn make(directory: &Path, coredns: &Path) -> Result<()> {
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.args("--edition 2024 -O -C strip=symbols -C target-feature=+crt-static -o".split(' '));
    rustc.arg(directory.join("who")).arg(workspace().join("netns-harness/examples/who.rs"));
    run(&mut rustc).context("compiling the server of the tools image")?;
    run(Command::new("sh").args(["-ec", TREES, "sh"]).arg(std::path::absolute(coredns)?).current_dir(directory))?;
    // containerd ends a pod's first container with SIGKILL, so it needs no handler for signals.
    let images: [(&str, &str, &[&str]); 3] = [
        ("pause", PAUSE_IMAGE, &["/sleep", "2147483647"]),
        ("tools", TOOLS_IMAGE, &["/bin/sh"]),
        ("coredns", COREDNS_IMAGE, &["/coredns"]),
    ];
    for (tree, name, command) in images {
        write_archive(&directory.join(tree), name, command, &directory.join(format!("{tree}.tar")))?;
        fs::remove_dir_all(directory.join(tree))?;
    }
    Ok(())
}
