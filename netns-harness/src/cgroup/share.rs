//! A weighted share of the processors for a program and everything that it starts.
//!
//! Outside a cgroup, Linux divides the processors between sessions (see "The autogroup feature" in sched(7)), and every command of
//! a lab is a session. A test that starts fifty containers would then leave a fiftieth to its neighbour, whatever their nice values.

use anyhow::{Context as _, Result};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{children, hierarchy, mounts, own_group, remove_depth_first, v1_hierarchies};

/// The start of a group's name. The id of the process that made it follows.
const PREFIX: &str = "overlay-lab-share-";

/// A group of the cpu controller. It is removed when dropped.
#[derive(Debug)]
pub struct ProcessorShare(PathBuf);

impl ProcessorShare {
    /// Makes a group that counts as this many ordinary programs, up to 100.
    ///
    /// # Errors
    /// Without root, or without the cpu controller.
    pub fn new(weight: f64) -> Result<ProcessorShare> {
        static MADE: AtomicUsize = AtomicUsize::new(0);
        let parent = parent().context("this machine's cgroups have no cpu controller")?;
        let path = parent.join(format!("{PREFIX}{}-{}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed)));
        fs::create_dir_all(&path).with_context(|| format!("making the cgroup {}", path.display()))?;
        let share = ProcessorShare(path);
        let (file, ordinary) =
            if share.0.join("cpu.shares").exists() { ("cpu.shares", 1024.0) } else { ("cpu.weight", 100.0) };
        fs::write(share.0.join(file), (weight * ordinary).ceil().to_string())
            .with_context(|| format!("setting {file}"))?;
        Ok(share)
    }

    /// The words to put before a command, so that it runs in the group.
    pub fn wrapper(&self) -> [OsString; 4] {
        ["sh".into(), "-c".into(), r#"echo $$ >"$0/cgroup.procs" && exec "$@""#.into(), self.0.clone().into()]
    }

    /// Removes the empty groups of this process, which is about to exit.
    pub(crate) fn remove_own() {
        let start = format!("{PREFIX}{}-", std::process::id());
        for group in parent().iter().flat_map(|parent| children(parent)) {
            if group.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&start)) {
                drop(ProcessorShare(group));
            }
        }
    }

    /// Removes the empty groups of runs that were killed.
    pub fn remove_abandoned() {
        let maker = |group: &Path| {
            Some(Path::new("/proc").join(group.file_name()?.to_str()?.strip_prefix(PREFIX)?.split('-').next()?))
        };
        for group in parent().iter().flat_map(|parent| children(parent)) {
            if maker(&group).is_some_and(|maker| !maker.exists()) {
                drop(ProcessorShare(group));
            }
        }
    }
}

impl Drop for ProcessorShare {
    fn drop(&mut self) {
        // A group that still has a process is left to `remove_abandoned`.
        let _ = remove_depth_first(&self.0);
    }
}

/// The group below which shares are made. It is chosen like that of [`super::create`].
fn parent() -> Option<PathBuf> {
    let mounts = mounts();
    if let Some((root, options)) = v1_hierarchies(&mounts).find(|(_, options)| options.split(',').any(|it| it == "cpu"))
    {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        return Some(format!("{root}{}", own_group(&own, options)?).into());
    }
    let root = Path::new(hierarchy(&mounts)?.0);
    let controllers = fs::read_to_string(root.join("cgroup.subtree_control")).ok()?;
    controllers.split_whitespace().any(|it| it == "cpu").then(|| root.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn new_session_stays_in_the_group_and_only_abandoned_groups_are_swept() {
        let share = match ProcessorShare::new(2.0) {
            Ok(share) => share,
            Err(error) => return eprintln!("SKIPPED: {error:#}"),
        };
        let (path, abandoned) = (share.0.clone(), ProcessorShare(share.0.with_file_name(format!("{PREFIX}0-0"))));
        fs::create_dir(&abandoned.0).unwrap();
        ProcessorShare::remove_abandoned();
        assert!(!abandoned.0.exists());

        let [shell, words @ ..] = share.wrapper();
        let groups = crate::run(Command::new(shell).args(words).args(["setsid", "cat", "/proc/self/cgroup"])).unwrap();
        assert!(groups.contains(path.file_name().unwrap().to_str().unwrap()), "{groups}");
        let weights = ["cpu.shares", "cpu.weight"].map(|file| fs::read_to_string(path.join(file)).unwrap_or_default());
        assert!(weights == ["2048\n", ""] || weights == ["", "200\n"], "{weights:?}");
        drop(share);
        assert!(!path.exists());
    }
}
