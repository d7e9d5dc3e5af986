//! Puts our network list ahead of flannel's on a node that has moved.
//!
//! The container engine takes the first list by name, which is flannel's. Deleting that would not last, because flannel's pod writes
//! it again at every start. So a copy of ours gets an earlier name for as long as flannel's is there.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result};
use overlay_plugins::cni_install::CONF_DIR;

use crate::node_files::{NETWORK_LIST, network_list, on_node, put, remove_if_there};

/// The name of the copy.
const COPY: &str = "00-overlay.conflist";

/// Whether the cluster is moving over from flannel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MigrationState {
    /// Nodes have the label.
    InProgress,
    /// None has it, or that is not known yet.
    NotSeen,
}

/// Writes, updates or removes the copy. Our own list must have been written. Returns whether the copy is there.
///
/// # Errors
/// When the node's directory of networks cannot be read or written.
pub(crate) fn reconcile(state: MigrationState) -> Result<bool> {
    reconcile_in(&on_node(CONF_DIR), state)
        .with_context(|| format!("cannot keep {CONF_DIR}/{COPY} up to date on the node"))
}

/// Removes the copy, if there is one.
///
/// # Errors
/// When it cannot be removed.
pub(crate) fn remove() -> Result<()> {
    remove_if_there(&on_node(CONF_DIR).join(COPY)).with_context(|| format!("cannot remove {CONF_DIR}/{COPY}"))
}

fn reconcile_in(directory: &Path, state: MigrationState) -> io::Result<bool> {
    let is_flannels = |name: &str| name.contains("flannel") && name < NETWORK_LIST;
    let has_flannel = fs::read_dir(directory)?.flatten().any(|entry| is_flannels(&entry.file_name().to_string_lossy()));
    let copy = directory.join(COPY);
    // A node does not fall back to flannel because the labels were removed too early.
    if has_flannel && (state == MigrationState::InProgress || copy.exists()) {
        // A mesh adds its plugin to the first list, which is this one.
        if !copy.exists() {
            put(&copy, &fs::read(directory.join(NETWORK_LIST))?, 0o644)?;
        }
        network_list::update(&copy).map(|_| true)
    } else {
        remove_if_there(&copy).map(|()| false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_comes_with_the_move_and_goes_with_the_list_of_flannel() {
        let directory = tempfile::tempdir().unwrap();
        let (path, flannel) = (directory.path(), directory.path().join("10-flannel.conflist"));
        let copy_after = |state| {
            let is_there = reconcile_in(path, state).unwrap();
            let copy = fs::read_to_string(path.join(COPY)).ok();
            assert_eq!(is_there, copy.is_some());
            copy
        };
        network_list::update(&path.join(NETWORK_LIST)).unwrap();
        let ours = fs::read_to_string(path.join(NETWORK_LIST)).unwrap();
        fs::write(&flannel, "theirs").unwrap();
        assert_eq!(copy_after(MigrationState::NotSeen), None);
        assert_eq!(copy_after(MigrationState::InProgress).as_deref(), Some(&*ours));
        fs::write(path.join(COPY), ours.replace("1.0.0", "0.4.0")).unwrap();
        assert_eq!(copy_after(MigrationState::NotSeen).as_deref(), Some(&*ours));
        fs::remove_file(flannel).unwrap();
        assert_eq!(copy_after(MigrationState::InProgress), None);
    }
}
