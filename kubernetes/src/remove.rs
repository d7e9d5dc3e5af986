//! Takes the overlay off a node once its overlayd has stopped. `overlayctl kubernetes remove` runs this once on each node.
//!
//! It is safe to repeat. The state directory goes last and only if all else went, because it says what is to be removed.

mod native;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use overlay_control::ApiError;
use overlay_plugins::host_links;
use serde_json::Value;

use crate::migration;
use crate::node_files::{self, on_node};

/// overlayd's state, which the pod has at the same path as the node.
const STATE_DIR: &str = "/var/lib/overlay";
/// The directories of the node that are ours alone: the control socket's, the plugin's, and the state.
const DIRECTORIES: [&str; 3] = ["/run/overlay", "/run/overlay-cni", STATE_DIR];
/// The default of `plumbing.group`.
const DEFAULT_GROUP: u32 = 42;
/// The variable that says how many seconds to wait for the node's pods to stop.
const WAIT_VARIABLE: &str = "OVERLAY_WAIT_SECONDS";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Removes the plumbing, the links of pods, the network list, the plugin and the state.
///
/// # Errors
/// When overlayd still runs or the state is not a node's, in which case nothing is changed, or with everything that could not
/// be removed.
pub(crate) fn run() -> Result<()> {
    if let Some(why) = native::evidence(Path::new(STATE_DIR), 0).with_context(|| format!("cannot read {STATE_DIR}"))? {
        bail!(
            "nothing was removed, because {STATE_DIR} may be that of an overlayd installed on the machine itself: {why}; if \
             it is no longer needed, stop that overlayd and move the directory away"
        );
    }
    let seconds = std::env::var(WAIT_VARIABLE).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    let start = Instant::now();
    while is_in_use(&on_node(DIRECTORIES[0]), Path::new(STATE_DIR)) {
        if start.elapsed() >= Duration::from_secs(seconds) {
            bail!("overlayd or its agent still runs on this node, so nothing was removed; stop it and try again");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // Removing the plumbing deletes this file.
    let groups = link_groups(&fs::read(Path::new(STATE_DIR).join("plumbing.json")).unwrap_or_default());
    let plumbing = remove_plumbing()?;
    if let Err(error) = &plumbing
        && error.code.as_str() == overlay_control::Code::AlreadyRunning.name()
    {
        bail!("{} on this node, so nothing was removed; stop it and try again", error.what);
    }
    let mut failures = Vec::new();
    failures.extend(plumbing.err().map(|error| format!("{}: {}", error.what, error.why)));
    for group in groups {
        match host_links::remove_container_links(group) {
            Ok(links) => tracing::info!(links, group, "removed the links of pods"),
            Err(error) => failures.push(format!("cannot remove the links of pods: {error}")),
        }
    }
    failures.extend(migration::network_list::remove().err().map(|error| format!("{error:#}")));
    failures.extend(node_files::remove().err().map(|error| format!("{error:#}")));
    if failures.is_empty() {
        for directory in DIRECTORIES {
            let removed = remove_directory(&on_node(directory));
            failures.extend(removed.err().map(|error| format!("cannot remove {directory}: {error}")));
        }
    }
    if !failures.is_empty() {
        bail!("{}", failures.join("; "));
    }
    tracing::info!("the node has been cleaned up");
    Ok(())
}

/// Whether anything listens in the directory of sockets, or overlayd holds its state. The agent's socket covers the time in which
/// the kubelet is restarting overlayd.
fn is_in_use(sockets: &Path, state: &Path) -> bool {
    let is_locked = |file: fs::File| matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock));
    fs::read_dir(sockets).into_iter().flatten().flatten().any(|entry| UnixStream::connect(entry.path()).is_ok())
        || fs::File::open(state.join("overlayd.lock")).is_ok_and(is_locked)
}

/// Lets overlayd remove its device, routes, rules and nft tables, and put back the kernel's settings. The inner result is its
/// answer.
fn remove_plumbing() -> Result<Result<bool, ApiError>> {
    let program = std::env::current_exe().context("cannot find this program's directory")?.with_file_name("overlayd");
    let output = Command::new(&program).arg("--remove-plumbing").stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("overlayd ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr)))
}

/// The interface groups that overlayd has noted in `plumbing.json`, or else the default one.
fn link_groups(file: &[u8]) -> BTreeSet<u32> {
    let saved: Value = serde_json::from_slice(file).unwrap_or_default();
    let footprints = saved["footprints"].as_array().into_iter().flatten();
    let groups: BTreeSet<u32> = footprints.filter_map(|one| one["group"].as_u64()?.try_into().ok()).collect();
    if groups.is_empty() { [DEFAULT_GROUP].into() } else { groups }
}

/// Removes a directory with all in it. One that is a mount point on the node stays, empty.
fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(_) if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) => Ok(()),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_in_use_while_a_socket_listens_or_the_state_is_locked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let agent = std::os::unix::net::UnixListener::bind(path.join("agent.sock")).unwrap();
        assert!(is_in_use(path, path));
        drop(agent);
        let lock = fs::File::create(path.join("overlayd.lock")).unwrap();
        assert!(!is_in_use(path, path));
        lock.lock().unwrap();
        assert!(is_in_use(path, path));
    }

    #[test]
    fn groups_are_those_on_record_or_the_default() {
        assert_eq!(link_groups(br#"{"footprints":[{"group":7},{"group":9},{"group":-1}]}"#), [7, 9].into());
        for damaged in ["", "[]", r#"{"footprints":[{}]}"#] {
            assert_eq!(link_groups(damaged.as_bytes()), [DEFAULT_GROUP].into());
        }
    }
}
