//! The machine's cgroup hierarchies: mounting them again without changing them, and making and removing the groups of a lab.

use anyhow::{Context as _, Result};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::wait_for;

pub(crate) mod share;

/// How long the killed processes of a group may take to leave it.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(10);

/// The options for another mount of the hierarchy. A mount in the initial cgroup namespace sets `nsdelegate` and the like for the
/// whole machine, so it has to repeat those that are active.
pub(crate) fn mount_options() -> String {
    options_in(&mounts())
}

/// Removes every group whose name starts with a prefix, with the groups below it. Their processes must have been killed.
pub(crate) fn remove(prefix: &str) -> Vec<anyhow::Error> {
    let mounts = mounts();
    let roots = hierarchy(&mounts).into_iter().chain(v1_hierarchies(&mounts));
    let groups: Vec<PathBuf> = roots.flat_map(|(root, _)| find(Path::new(root), prefix)).collect();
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

/// A group that can be the root of a cgroup namespace.
#[derive(Debug)]
pub(crate) struct Group {
    /// Its directory on this machine.
    pub(crate) path: PathBuf,
    /// The arguments of `mount` that show its hierarchy at the usual place, as `TYPE OPTIONS PLACE`.
    pub(crate) mount: String,
}

/// Makes a group with this name in each hierarchy that has controllers.
///
/// With cgroup v1 it lies below the caller's group, whose limits then hold for it too. With v2 it lies at the root, because
/// a group that has processes cannot pass controllers on.
pub(crate) fn create(name: &str) -> Result<Vec<Group>> {
    let (mounts, own) = (mounts(), fs::read_to_string("/proc/self/cgroup").unwrap_or_default());
    let below_own = |(root, options): (&str, &str)| {
        let own = own_group(&own, options).map(|own| PathBuf::from(format!("{root}{own}")));
        let parent = own.filter(|own| own.is_dir()).unwrap_or_else(|| root.into());
        Group { path: parent.join(name), mount: format!("cgroup {} {root}", repeated(options)) }
    };
    let mut groups: Vec<Group> = v1_hierarchies(&mounts).map(below_own).collect();
    if !groups.iter().any(|group| group.mount.contains("memory")) {
        let (root, options) = hierarchy(&mounts).context("this machine has no cgroup hierarchy mounted")?;
        let mount = format!("cgroup2 {} /sys/fs/cgroup", repeated(options));
        groups = vec![Group { path: Path::new(root).join(name), mount }];
    }
    for Group { path, mount } in &groups {
        fs::create_dir_all(path).with_context(|| format!("making the cgroup {}", path.display()))?;
        if mount.starts_with("cgroup ") && mount.contains("cpuset") {
            // A new set of v1 is empty and takes no process.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                fs::write(path.join(file), fs::read(path.with_file_name(file))?)?;
            }
        }
    }
    Ok(groups)
}

/// The caller's group in the v1 hierarchy with these mount options, from the text of `/proc/self/cgroup`.
fn own_group<'a>(groups: &'a str, options: &str) -> Option<&'a str> {
    groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        options.split(',').any(|option| controllers.split(',').next() == Some(option)).then_some(path)
    })
}

/// The mount point and the options of each hierarchy of cgroup v1.
fn v1_hierarchies(mounts: &str) -> impl Iterator<Item = (&str, &str)> {
    mounts.lines().filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, root, "cgroup", options, ..] if root.starts_with("/sys/fs/cgroup/") => Some((root, options)),
        _ => None,
    })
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
    repeated(hierarchy(mounts).map_or("rw", |(_, options)| options))
}

fn repeated(options: &str) -> String {
    // The kernel shows `seclabel` but is not given it.
    let repeated = options.split(',').filter(|option| !["ro", "rw", "seclabel"].contains(option));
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
    fn own_group_is_found_by_the_controllers_of_a_mount() {
        let groups = "5:cpuset:/a\n4:cpu,cpuacct:/b\n1:name=systemd:/c\n0::/d\n";
        assert_eq!(own_group(groups, "rw,cpu,cpuacct"), Some("/b"));
        assert_eq!(own_group(groups, "rw,xattr,name=systemd"), Some("/c"));
        assert_eq!(own_group(groups, "rw,memory"), None);
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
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
