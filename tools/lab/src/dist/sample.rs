//! The release that tests install. It is packed from their programs, once for each run.

use anyhow::Result;
use overlay_netns_harness::{Binaries, Profile};
use overlay_packaging::platform::Architecture;
use std::path::Path;

use super::release::{self, Build};

/// The starts of the names of the tests that use it.
pub(crate) const USERS: [&str; 4] =
    ["lab/overlay-lab::dist::tests::", "fresh_hosts::", "guides::walks::", "projects::life_cycle::"];
/// The repository that its image is named for.
const REPOSITORY: &str = "registry.example/net/overlayd";

/// Writes all files of the release into a directory.
pub(crate) fn assemble(binaries: Binaries, out: &Path) -> Result<()> {
    let build = Build { architecture: Architecture::OWN, profile: Profile::Dev, binaries };
    release::assemble(&[build], "0123abc", REPOSITORY, out)
}
