//! Small state kept across restarts: the boot epoch, which must grow with every run of an identity.

use std::path::Path;

use overlay_control::{ApiError, Code};

use super::directory::{StateDir, StateFileError};
use crate::process::clock::EARLIEST_UNIX;

/// The state file's name and the version of its one line.
const FILE: &str = "boot-epoch";
const VERSION: &str = "v1";
/// The largest file read, in bytes: one block, as a torn write may leave.
const MAX_BYTES: u64 = 4096;

/// The step between epochs when the clock has not advanced. It exceeds the number of record changes in one run.
const EPOCH_STEP: u64 = 1 << 20;

/// The boot epoch of a run.
#[derive(Debug)]
pub(crate) struct BootEpoch {
    /// The number.
    pub value: u64,
    /// The error, if saving failed. Retry [`save_boot_epoch`] until it succeeds.
    pub unsaved: Option<ApiError>,
}

/// Chooses this run's boot epoch: greater than every earlier one, and at least `clock_ms` (Unix time), so that losing the state
/// directory does not set it back. A failed save is tolerated if the clock is past the last epoch, because the clock then orders the
/// next run too.
///
/// # Errors
/// When the file cannot be read or was written by a newer release; when it cannot be written and the clock went back; when no
/// earlier run is known and the clock is so wrong that this one would seem older than any before.
pub(crate) fn next_boot_epoch(state_dir: &Path, clock_ms: u64) -> Result<BootEpoch, ApiError> {
    let directory = StateDir::open(state_dir).map_err(|error| error.to_api())?;
    let last = match directory.read(FILE, MAX_BYTES) {
        Ok(Some(bytes)) => parse(&directory.file(FILE), &String::from_utf8_lossy(&bytes))?,
        Ok(None) => 0,
        // Its mode may have been left to the umask, so this must not stop a start.
        Err(error @ (StateFileError::Foreign { .. } | StateFileError::Writable { .. })) => {
            tracing::warn!(cause = %error, "the boot epoch is taken from the clock and rewritten");
            0
        }
        Err(error) => return Err(error.to_api()),
    };
    if last == 0 && clock_ms < EARLIEST_UNIX * 1000 {
        return Err(ApiError::new(
            Code::Clock,
            format!("the clock of this host is years behind: {} days after 1970-01-01", clock_ms / 86_400_000),
            "members refuse a run that seems older than one they know, and without state only the clock can tell",
            "set the clock, for example with `timedatectl set-ntp true`, and start overlayd again",
        ));
    }
    // Records of the last run may have versions far above its epoch. Where the clock went back, this run's must be above those too, or members
    // would hold on to keys that are gone.
    let value = if clock_ms > last { clock_ms } else { last.saturating_add(EPOCH_STEP) };
    match save_boot_epoch(state_dir, value) {
        // The next start would draw the same number.
        Err(error) if clock_ms <= last => Err(error),
        outcome => Ok(BootEpoch { value, unsaved: outcome.err() }),
    }
}

/// Puts the boot epoch of this run on disk.
///
/// # Errors
/// When the file cannot be written.
pub(crate) fn save_boot_epoch(state_dir: &Path, epoch: u64) -> Result<(), ApiError> {
    let line = format!("{VERSION} {epoch}\n");
    StateDir::open(state_dir)
        .and_then(|directory| directory.replace(FILE, line.as_bytes()))
        .map_err(|error| error.to_api())
}

fn parse(path: &Path, text: &str) -> Result<u64, ApiError> {
    match text.trim().split_once(' ') {
        Some((VERSION, number)) => Ok(number.parse().unwrap_or(0)),
        Some((version, _)) if version.starts_with('v') => Err(ApiError::new(
            Code::StateNewer,
            format!("{} was written by a newer release", path.display()),
            format!("it has version {version}, this release knows {VERSION}"),
            "start the newer release, or move the file away",
        )),
        // Torn or damaged: the clock decides.
        _ => Ok(0),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    /// Draws an epoch that is on disk.
    fn drawn(directory: &Path, clock_ms: u64) -> u64 {
        let epoch = next_boot_epoch(directory, clock_ms).expect("a start");
        assert!(epoch.unsaved.is_none(), "{epoch:?}");
        epoch.value
    }

    #[test]
    fn epoch_grows_also_over_damage_and_is_refused_when_newer() {
        let directory = tempfile::tempdir().expect("a directory");
        let (first, second) = (drawn(directory.path(), NOW), drawn(directory.path(), NOW));
        assert_eq!((first, second), (NOW, NOW + EPOCH_STEP));
        let path = directory.path().join(FILE);
        std::fs::write(&path, format!("{VERSION} {}\n", u64::MAX / 2)).expect("writable");
        assert_eq!(drawn(directory.path(), NOW), u64::MAX / 2 + EPOCH_STEP, "a far epoch");
        std::fs::write(&path, "\0\0").expect("writable");
        assert_eq!(drawn(directory.path(), NOW), NOW, "a torn file");
        std::fs::write(&path, "v2 7\n").expect("writable");
        let error = next_boot_epoch(directory.path(), NOW).expect_err("a newer file");
        assert_eq!(error.code, "STATE_NEWER");
        assert_eq!(std::fs::read_to_string(&path).expect("still there"), "v2 7\n");
    }

    #[test]
    fn wrong_clock_is_refused_only_where_nothing_else_orders_the_runs() {
        let directory = tempfile::tempdir().expect("a directory");
        let just_before = EARLIEST_UNIX * 1000 - 1;
        let error = next_boot_epoch(directory.path(), just_before).expect_err("no earlier run is known");
        assert_eq!((error.code.as_str(), error.exit()), ("CLOCK", 1));
        assert!(!directory.path().join(FILE).exists(), "nothing is remembered of a refused start");
        drawn(directory.path(), just_before + 1);
        assert!(drawn(directory.path(), 0) > just_before + 1, "an earlier run is known");
    }

    #[test]
    fn disk_that_takes_nothing_stops_only_a_start_whose_clock_went_back() {
        let directory = tempfile::tempdir().expect("a directory");
        drawn(directory.path(), NOW);
        // A directory in the way makes the write fail, even for root.
        let obstacle = directory.path().join(FILE).with_extension("new");
        std::fs::create_dir(&obstacle).expect("writable");
        let epoch = next_boot_epoch(directory.path(), NOW + 1).expect("the clock orders the runs");
        assert_eq!((epoch.value, epoch.unsaved.map(|error| error.code)), (NOW + 1, Some("IO".to_owned())));
        assert_eq!(next_boot_epoch(directory.path(), NOW).expect_err("nothing orders them").code, "IO");
        std::fs::remove_dir(&obstacle).expect("writable");
        save_boot_epoch(directory.path(), epoch.value).expect("the disk takes it again");
        assert_eq!(drawn(directory.path(), NOW), NOW + 1 + EPOCH_STEP);
    }

    #[test]
    fn epoch_is_private_and_goes_through_no_link() {
        let directory = tempfile::tempdir().expect("a directory");
        let [path, victim] = [FILE, "victim"].map(|name| directory.path().join(name));
        std::fs::write(&victim, "precious").expect("writable");
        symlink(&victim, path.with_extension("new")).expect("a link");
        drawn(directory.path(), NOW);
        assert_eq!(std::fs::read_to_string(&victim).expect("still there"), "precious");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o664)).expect("chmod");
        assert_eq!(drawn(directory.path(), NOW + 1), NOW + 1);
        assert_eq!(path.metadata().expect("written").permissions().mode() & 0o777, 0o600);
        std::fs::remove_file(&path).expect("removed");
        symlink(&victim, &path).expect("a link");
        next_boot_epoch(directory.path(), NOW).expect_err("a link");
    }
}
