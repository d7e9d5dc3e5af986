//! Whether systemd-networkd leaves the overlay's rules, routes and links alone (networkd.conf(5), systemd.network(5)).
//!
//! By default it removes every rule and route that it did not make, whenever it starts or configures a link. The daemon puts them back
//! within a second, but only while it runs. The packages install two files that prevent this.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::outcome::DoctorCheck;

/// systemd's configuration directories, highest priority first.
const DIRECTORIES: [&str; 4] = ["etc/systemd", "run/systemd", "usr/local/lib/systemd", "usr/lib/systemd"];
/// The settings that must be off.
const SETTINGS: [&str; 2] = ["ManageForeignRoutes", "ManageForeignRoutingPolicyRules"];
const RESTART: &str = "systemctl restart systemd-networkd";

/// The state of a systemd-networkd that has run since boot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NetworkdState {
    /// Whether its files tell it to remove foreign rules or routes.
    pub removes: bool,
    /// Whether it started before removal was turned off in its files.
    pub is_stale: bool,
    /// The links of ours that it configures.
    pub managed: Vec<String>,
}

impl NetworkdState {
    /// Reads its files below `root`; `None` on a host that does not use it.
    pub(super) fn read<'a>(root: &Path, ours: impl Iterator<Item = &'a str>) -> Option<Self> {
        fs::metadata(root.join("run/systemd/netif/state")).ok()?;
        // Each setting that is off, with the time of the first file that says so.
        let mut off: BTreeMap<&str, Option<SystemTime>> = BTreeMap::new();
        for file in files(root) {
            let text = fs::read_to_string(&file).unwrap_or_default();
            for (key, value) in network_section(&text) {
                let Some(setting) = SETTINGS.into_iter().find(|setting| *setting == key) else { continue };
                if ["0", "no", "n", "false", "f", "off"].contains(&value.to_lowercase().as_str()) {
                    off.entry(setting).or_insert(installed_at(root, &file));
                } else {
                    off.remove(setting);
                }
            }
        }
        // systemd makes this link each time that it starts the unit.
        let link = fs::symlink_metadata(root.join("run/systemd/units/invocation:systemd-networkd.service"));
        let started = link.and_then(|link| link.modified()).ok();
        let is_managed = |name: &&str| {
            let index = fs::read_to_string(root.join("sys/class/net").join(name).join("ifindex")).unwrap_or_default();
            let state = fs::read_to_string(root.join("run/systemd/netif/links").join(index.trim())).unwrap_or_default();
            state.lines().any(|line| line.starts_with("NETWORK_FILE=")) && !state.contains("ADMIN_STATE=unmanaged")
        };
        Some(Self {
            removes: off.len() < SETTINGS.len(),
            is_stale: started.is_some() && off.values().any(|installed_at| *installed_at > started),
            managed: ours.filter(is_managed).map(str::to_owned).collect(),
        })
    }

    /// Judges it. A restart may interrupt the host's own network, so `--fix` leaves that to the administrator.
    pub(super) fn check(&self, tun: &str) -> DoctorCheck {
        let name = "networkd";
        let harm = "containers are cut off for a second each time, and for as long as overlayd is down";
        let write = |directory: &str, file: &str, lines: &str| {
            format!(
                "mkdir -p /etc/systemd/{directory} && printf '{lines}' >/etc/systemd/{directory}/{file} && {RESTART}"
            )
        };
        if self.removes {
            let lines = format!("[Network]\\n{}=no\\n{}=no\\n", SETTINGS[0], SETTINGS[1]);
            let why = format!("systemd-networkd removes rules and routes that it did not make: {harm}");
            DoctorCheck::advised(name, why, write("networkd.conf.d", "zz-overlayd.conf", &lines))
        } else if self.is_stale {
            let why =
                format!("systemd-networkd has not read the setting that keeps it from removing our rules: {harm}");
            DoctorCheck::advised(name, why, RESTART)
        } else if let Some(link) = self.managed.first() {
            let lines = format!("[Match]\\nName={tun} {tun:.11}-out o[vbp]??????????\\n[Link]\\nUnmanaged=yes\\n");
            let why = format!("systemd-networkd configures {link}, and removes the addresses that overlayd gives it");
            DoctorCheck::advised(name, why, write("network", "00-overlayd.network", &lines))
        } else {
            DoctorCheck::ok(name, "systemd-networkd leaves the overlay's rules, routes and links alone")
        }
    }
}

/// The files of its settings, in the order in which it reads them.
fn files(root: &Path) -> Vec<PathBuf> {
    let directories = DIRECTORIES.map(|directory| root.join(directory));
    let main = directories.iter().map(|directory| directory.join("networkd.conf")).find(|file| file.exists());
    let mut drop_ins: BTreeMap<OsString, PathBuf> = BTreeMap::new();
    for directory in &directories {
        for entry in fs::read_dir(directory.join("networkd.conf.d")).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "conf") {
                drop_ins.entry(entry.file_name()).or_insert(entry.path());
            }
        }
    }
    main.into_iter().chain(drop_ins.into_values()).collect()
}

/// The keys and values under `[Network]`.
fn network_section(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut is_inside = false;
    text.trim_start_matches('\u{feff}').lines().map(str::trim).filter_map(move |line| {
        if line.starts_with('[') {
            is_inside = line == "[Network]";
        }
        line.split_once('=').filter(|_| is_inside).map(|(key, value)| (key.trim(), value.trim()))
    })
}

/// The creation time of a file. dpkg replaces its files at every upgrade, so for those the directory's time is used.
fn installed_at(root: &Path, file: &Path) -> Option<SystemTime> {
    let dated_path = if file.starts_with(root.join("usr/lib")) { file.parent()? } else { file };
    fs::metadata(dated_path).and_then(|data| data.created()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_files_win_and_a_file_in_etc_hides_the_packaged_one() {
        let root = tempfile::tempdir().unwrap();
        let removes_after = |file: &str, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
            NetworkdState::read(root.path(), std::iter::empty()).map(|found| found.removes)
        };
        let shipped = include_str!("../../../../dist/networkd.conf.d/60-overlayd.conf");
        assert_eq!(removes_after("etc/systemd/networkd.conf", "[Network]\nManageForeignRoutes=yes\n"), None);
        for (file, text, removes) in [
            ("run/systemd/netif/state", "", true),
            ("usr/lib/systemd/networkd.conf.d/60-overlayd.conf", shipped, false),
            (
                "etc/systemd/networkd.conf.d/70-a.conf",
                "[Network]\n#ManageForeignRoutes=yes\n[DHCPv4]\nManageForeignRoutes=1",
                false,
            ),
            ("etc/systemd/networkd.conf.d/70-a.conf", "[Network]\r\n ManageForeignRoutes = true\r\n", true),
            ("run/systemd/networkd.conf.d/80-b.conf", "[Network]\nManageForeignRoutes=Off", false),
            ("etc/systemd/networkd.conf.d/60-overlayd.conf", "", true),
        ] {
            assert_eq!(removes_after(file, text), Some(removes), "{file}: {text}");
        }
    }
}
