//! The systemd unit that this process runs in.
//!
//! A successor inherits its predecessor's user, capabilities and sandbox. So a changed unit needs a restart.

use std::fs;
use std::path::Path;

/// The directories of unit files (systemd.unit(5)). `/lib` is a directory of its own where `/usr` is not merged.
const DIRECTORIES: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// A unit as it was when the process started.
#[derive(Debug)]
pub(super) struct SystemdUnit {
    pub(super) name: String,
    settings: Vec<String>,
}

impl SystemdUnit {
    /// The unit of this process, if systemd has started it as a service.
    pub(super) fn own() -> Option<Self> {
        std::env::var_os("NOTIFY_SOCKET")?;
        let name = name_in(&own_cgroup())?.to_owned();
        Some(Self { settings: settings(&DIRECTORIES.map(Path::new), &name), name })
    }

    /// Whether its files have other settings by now.
    pub(super) fn has_changed(&self) -> bool {
        settings(&DIRECTORIES.map(Path::new), &self.name) != self.settings
    }
}

/// The control groups of this process, as the kernel lists them.
pub(super) fn own_cgroup() -> String {
    fs::read_to_string("/proc/self/cgroup").unwrap_or_default()
}

/// The service in a list of control groups.
pub(super) fn name_in(cgroups: &str) -> Option<&str> {
    cgroups.lines().filter_map(|line| line.rsplit('/').next()).find(|last| last.ends_with(".service"))
}

/// The lines of a unit's files and drop-ins, without comments.
fn settings(directories: &[&Path], name: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for directory in directories {
        let drop_ins = fs::read_dir(directory.join(format!("{name}.d"))).into_iter().flatten().flatten();
        let mut files: Vec<_> = drop_ins.map(|entry| entry.path()).collect();
        files.retain(|file| file.extension().is_some_and(|extension| extension == "conf"));
        files.sort();
        for text in [directory.join(name)].iter().chain(&files).filter_map(|file| fs::read_to_string(file).ok()) {
            let directives =
                text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', ';']));
            lines.extend(directives.map(str::to_owned));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_is_no_change_and_a_drop_in_is_one() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).unwrap();
            settings(&[directory.path()], "overlayd.service")
        };
        let first = write("overlayd.service", "[Service]\nRestartSec=1\n");
        assert_eq!(write("overlayd.service", "# Why.\r\n[Service]\r\n\r\nRestartSec=1"), first);
        fs::create_dir(directory.path().join("overlayd.service.d")).unwrap();
        assert_eq!(write("overlayd.service.d/more.conf~", "[Service]\nNice=1\n"), first);
        assert_ne!(write("overlayd.service.d/more.conf", "[Service]\nNice=1\n"), first);
        assert_eq!(name_in("0::/system.slice/overlayd.service\n"), Some("overlayd.service"));
        assert_eq!(name_in("0::/user.slice/user@0.service/session.scope\n"), None);
    }
}
