//! The machine's cgroup2 hierarchy: mounting it again without changing it, and removing the groups that a lab left in it.

use anyhow::{Context as _, Result};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::wait_for;

/// How long the killed processes of a group may take to leave it.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(10);

/// The options for another mount of the hierarchy. A mount in the initial cgroup namespace sets `nsdelegate` and the like for the
/// whole machine, so it has to repeat those that are in force.
pub(crate) fn mount_options() -> String {
    options_in(&mounts())
}

/// Removes every group whose name starts with a prefix, with the groups below it. Their processes must have been killed.
pub(crate) fn remove(prefix: &str) -> Vec<anyhow::Error> {
    let groups = hierarchy(&mounts()).map(|(root, _)| find(Path::new(root), prefix)).unwrap_or_default();
    let remove = |group: &PathBuf| -> Result<()> {
        let is_done = || {
            let outcome = remove_depth_first(group);
            (!outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)).then_some(outcome)
        };
        Ok(wait_for("its processes to end", EMPTY_TIMEOUT, is_done)?.0?)
    };
    let failure = |group| remove(group).with_context(|| format!("removing the cgroup {}", group.display())).err();
    groups.iter().filter_map(failure).collect()
}

fn mounts() -> String {
    fs::read_to_string("/proc/self/mounts").unwrap_or_default()
}

/// The mount point and the options of the hierarchy, if it is mounted.
fn hierarchy(mounts: &str) -> Option<(&str, &str)> {
    mounts.lines().find_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, root, "cgroup2", options, ..] => Some((root, options)),
        _ => None,
    })
}

fn options_in(mounts: &str) -> String {
    let options = hierarchy(mounts).into_iter().flat_map(|(_, options)| options.split(','));
    // The kernel shows `seclabel` but is not given it.
    let repeated = options.filter(|option| !["ro", "rw", "seclabel"].contains(option));
    ["rw"].into_iter().chain(repeated).collect::<Vec<_>>().join(",")
}

/// The topmost groups with this prefix. One that was made from a cgroup namespace lies below its maker's group, not at the root.
fn find(group: &Path, prefix: &str) -> Vec<PathBuf> {
    let is_ours = |child: &Path| child.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix));
    children(group).flat_map(|child| if is_ours(&child) { vec![child] } else { find(&child, prefix) }).collect()
}

/// A group's files cannot be removed; they go with its directory, once that has no directories left.
fn remove_depth_first(group: &Path) -> io::Result<()> {
    children(group).try_for_each(|child| remove_depth_first(&child))?;
    fs::remove_dir(group).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn children(group: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_in_force_are_repeated() {
        let mounts =
            "cgroup /a cgroup rw,cpu 0 0\ncgroup2 /b cgroup2 ro,seclabel,nsdelegate,memory_recursiveprot 0 0\n";
        assert_eq!(options_in(mounts), "rw,nsdelegate,memory_recursiveprot");
        assert_eq!(options_in(""), "rw");
    }

    #[test]
    fn cleaning_a_lab_removes_its_groups_and_no_others() {
        let mounts = mounts();
        let lab = format!("tcgroup{}", std::process::id());
        // The name of another lab, which starts with the name of this one.
        let other = hierarchy(&mounts).map(|(root, _)| Path::new(root).join(format!("ovl-{lab}0-h1")));
        let Some(other) = other.filter(|other| fs::create_dir(other).is_ok()) else {
            return eprintln!("SKIPPED: this test needs root and a cgroup2 hierarchy");
        };
        let ours = [other.with_file_name(format!("ovl-{lab}-h1")), other.join(format!("ovl-{lab}-h2"))];
        for group in &ours {
            fs::create_dir_all(group.join("system.slice/overlayd.service")).expect("groups");
        }
        let outcome = crate::clean::lab(&lab);
        let left = [&ours[0], &ours[1], &other].map(|group| group.exists());
        assert!(remove(&format!("ovl-{lab}")).is_empty());
        assert!(outcome.is_ok() && left == [false, false, true], "{outcome:?} {left:?}");
    }
}
