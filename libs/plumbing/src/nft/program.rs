//! Chooses between the two `nft` of the container image.
//!
//! `nft` 1.1.2 and later write sets that crash earlier ones, and every `nft` reads the sets of all tables. So the older one is used
//! for as long as it works, which spares a node that has an old one too. It crashes only where a newer one is in use already.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::command;

/// The image has one of these directories, for the release that its own `nft` is not.
const OLDER: &str = "/usr/lib/overlay/nft-older";
const NEWER: &str = "/usr/lib/overlay/nft-newer";

static USES_NEWER: AtomicBool = AtomicBool::new(false);

/// The command for the `nft` in use.
pub(super) fn chosen() -> Command {
    let directory = Path::new(if USES_NEWER.load(Relaxed) { NEWER } else { OLDER });
    if !directory.exists() {
        return command("nft");
    }
    // It needs the C library of its own release.
    let mut command = Command::new(directory.join("loader"));
    command.arg("--library-path").arg(directory.join("libraries")).arg(directory.join("nft"));
    command.env("XTABLES_LIBDIR", directory.join("xtables"));
    command
}

/// Uses the newer `nft` from now on. Returns whether there is one.
pub(super) fn switch_to_newer() -> bool {
    let has_two = [OLDER, NEWER].iter().any(|directory| Path::new(directory).exists());
    if has_two && !USES_NEWER.swap(true, Relaxed) {
        tracing::info!(
            "nft crashed, probably on a set that nft 1.1.2 or later has written; using the image's newer nft"
        );
    }
    has_two
}
