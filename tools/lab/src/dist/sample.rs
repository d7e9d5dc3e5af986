//! The release that tests install. It is packed from their programs, once for each run.

use anyhow::Result;
use overlay_netns_harness::{Binaries, Profile};
use overlay_packaging::platform::Architecture;
use std::path::Path;

use super::Format;
use super::release::{self, Build};

/// The starts of the names of the tests that use it.
pub(crate) const USERS: [&str; 4] =
    ["lab/overlay-lab::dist::tests::", "fresh_hosts::", "guides::walks::", "projects::life_cycle::"];
/// The repository that its image is named for.
const REPOSITORY: &str = "registry.example/net/overlayd";

/// The files that a run needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Files {
    /// The tarball and the Debian package, which take half the time.
    OfTheGate,
    All,
}

/// Writes files of the release into a directory.
pub(crate) fn assemble(binaries: Binaries, files: Files, out: &Path) -> Result<()> {
    if files == Files::OfTheGate {
        return super::build(&binaries, Profile::Dev, Architecture::OWN, &[Format::Tar, Format::Deb], out).map(drop);
    }
    let build = Build { architecture: Architecture::OWN, profile: Profile::Dev, binaries };
    release::assemble(&[build], "0123abc", REPOSITORY, out)
}
