//! The kernel settings that the overlay depends on. They are checked, set where permitted, and restored when the
//! plumbing is removed.
//!
//! The systemd unit lets the daemon write only the settings of interfaces. For one that cannot be written, a [`Problem`] names the
//! exact command. Old values are saved before a setting changes, unless the disk cannot be written, so that a removal after a crash
//! can still restore them.

mod forwarding;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use overlay_control::api::Problem;
use serde::{Deserialize, Serialize};

pub use self::forwarding::FOR_OVERLAY;
use self::forwarding::{FOR_ALL, OFF};
use crate::desired::{IpFamily, uses};
use crate::endpoint::is_link_name;
use crate::error::problem;
use crate::lease::write_durably;
use crate::{PlumbingConfig, PlumbingError};

const VERSION: u32 = 1;
/// The value of `arp_ignore` with which a host answers for no address at all.
const ARP_NEVER: u8 = 8;

#[derive(Debug, Default, Serialize, Deserialize)]
struct SysctlUndoFile {
    version: u32,
    old: BTreeMap<String, String>,
}

/// Where the kernel's settings are. A container has a read-only `/proc/sys`, and names a writable one in `OVERLAY_SYSCTL_DIR`.
#[must_use]
pub fn root() -> PathBuf {
    std::env::var_os("OVERLAY_SYSCTL_DIR").map_or_else(|| "/proc/sys".into(), PathBuf::from)
}

/// The settings under one `/proc/sys`.
#[derive(Debug)]
pub struct Sysctl {
    root: PathBuf,
    undo_file: PathBuf,
    undo: SysctlUndoFile,
}

impl Sysctl {
    /// Opens the settings of this network namespace; old values of an earlier run are taken over.
    ///
    /// # Errors
    /// When the file of old values is unreadable or of a newer release.
    pub fn open(state_dir: &Path) -> Result<Self, PlumbingError> {
        Self::under(&root(), state_dir)
    }

    /// The same under another root, for tests.
    ///
    /// # Errors
    /// As [`Sysctl::open`].
    pub fn under(root: &Path, state_dir: &Path) -> Result<Self, PlumbingError> {
        let undo_file = state_dir.join("sysctl-undo.json");
        let undo = match fs::read(&undo_file) {
            Ok(bytes) => parse_undo(&undo_file, &bytes)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                SysctlUndoFile { version: VERSION, old: BTreeMap::new() }
            }
            Err(error) => return Err(PlumbingError::file("read", &undo_file)(error)),
        };
        Ok(Self { root: root.to_owned(), undo_file, undo })
    }

    /// The value of a setting such as `net/ipv4/ip_forward`.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<String> {
        fs::read_to_string(self.root.join(key)).ok().map(|text| text.trim().to_owned())
    }

    /// Checks and sets everything needed; returns what was changed and what could not be. The guard must be active.
    pub fn ensure(&mut self, config: &PlumbingConfig) -> (Vec<String>, Vec<Problem>) {
        let mut changes = Vec::new();
        let mut problems = Vec::new();
        for family in IpFamily::ALL.into_iter().filter(|family| uses(config, *family)) {
            let switch = forwarding::key(family, "all");
            if self.get(&switch).as_deref() != Some(OFF) {
                continue;
            }

            // With forwarding on, `accept_ra=1` means "ignore", and a host that relies on router advertisements would lose its route.
            let advertised = if family == IpFamily::V6 { self.advertised_interfaces(config) } else { Vec::new() };
            let mut results: Vec<_> = advertised.into_iter().map(|key| (self.set(&key, "2"), key, "2")).collect();
            // Kubernetes expects a node to forward everything.
            results.push(if config.is_node {
                (self.set(&switch, FOR_ALL), switch, FOR_ALL)
            } else {
                let result = self.switch_forwarding(family, FOR_OVERLAY).map(|()| OFF.to_owned());
                (result.map_err(PlumbingError::file("write", &self.root.join(&switch))), switch, FOR_OVERLAY)
            });

            for (result, key, value) in results {
                match result {
                    Ok(old) => changes.push(format!("set {} from {old} to {value}", dotted(&key))),
                    Err(_) => problems.push(not_set(&key, value)),
                }
            }
        }
        if self.arp_ignore() == ARP_NEVER && uses(config, IpFamily::V4) {
            problems.push(problem(
                "ARP_IGNORE",
                "arp_ignore is 8 for new interfaces",
                "the host answers no ARP request, so containers do not find their gateway",
                "sysctl -w net.ipv4.conf.all.arp_ignore=2 net.ipv4.conf.default.arp_ignore=2",
            ));
        }
        (changes, problems)
    }

    fn advertised_interfaces(&self, config: &PlumbingConfig) -> Vec<String> {
        let mut names = self.interfaces(IpFamily::V6);
        let ours = [&config.interface, &config.encapsulator];
        names.retain(|name| !matches!(name.as_str(), "all" | "default" | "lo") && !ours.contains(&name));
        // A container must never become this host's router.
        names.retain(|name| !is_link_name(name));
        let keys = names.into_iter().map(|name| format!("net/ipv6/conf/{name}/accept_ra"));
        keys.filter(|key| self.get(key).as_deref() == Some("1")).collect()
    }

    /// Says whether IPv6 is switched off on an interface; `default` stands for those that are yet to be made.
    #[must_use]
    pub(crate) fn is_ipv6_off(&self, interface: &str) -> bool {
        self.get(&ipv6_switch(interface)).is_some_and(|value| value != "0")
    }

    /// Says whether a new interface has IPv6, or can be given it from here.
    #[must_use]
    pub(crate) fn new_links_get_ipv6(&self) -> bool {
        let switch = self.root.join(ipv6_switch("default"));
        switch.exists() && (!self.is_ipv6_off("default") || fs::File::options().write(true).open(switch).is_ok())
    }

    /// Switches IPv6 on for an interface of ours. The old value is not kept, because it goes with the interface.
    ///
    /// # Errors
    /// When the settings are read-only.
    pub(crate) fn switch_ipv6_on(&self, interface: &str) -> std::io::Result<()> {
        fs::write(self.root.join(ipv6_switch(interface)), "0")
    }

    /// The value of `arp_ignore` for the links that the daemon makes: the larger of the global and the default one.
    #[must_use]
    pub fn arp_ignore(&self) -> u8 {
        let value = |name| self.get(&format!("net/ipv4/conf/{name}/arp_ignore")).and_then(|it| it.parse().ok());
        value("all").max(value("default")).unwrap_or(0)
    }

    /// Whether reverse path filtering on the TUN is strict: the larger of the interface's and the global value counts.
    #[must_use]
    pub fn rp_filter_is_strict(&self, interface: &str) -> bool {
        let value = |name: &str| {
            self.get(&format!("net/ipv4/conf/{name}/rp_filter")).and_then(|v| v.parse::<u8>().ok()).unwrap_or(0)
        };
        value("all").max(value(interface)) == 1
    }

    fn set(&mut self, key: &str, value: &str) -> Result<String, PlumbingError> {
        let path = self.root.join(key);
        let old = fs::read_to_string(&path).map_err(PlumbingError::file("read", &path))?.trim().to_owned();
        if !self.undo.old.contains_key(key) {
            self.undo.old.insert(key.to_owned(), old.clone());
            // A full disk must not stop traffic. `leave` still restores the old value.
            if let Err(error) = self.save() {
                tracing::warn!(cause = %error, "the old value of {} is not on disk", dotted(key));
            }
        }
        fs::write(&path, value).map_err(|error| {
            self.undo.old.remove(key);
            let _ = self.save();
            PlumbingError::file("write", &path)(error)
        })?;
        Ok(old)
    }

    /// Restores every changed setting and forgets the old values. Returns the failures. Forwarding stays on if somebody else has
    /// asked for it since.
    pub fn restore(&mut self) -> Vec<PlumbingError> {
        let mut errors = Vec::new();
        for family in IpFamily::ALL {
            let switch = forwarding::key(family, "all");
            if self.get(&switch).as_deref() == Some(FOR_OVERLAY)
                && let Err(error) = self.switch_forwarding(family, OFF)
            {
                errors.push(PlumbingError::file("write", &self.root.join(switch))(error));
            }
        }

        let mut old = std::mem::take(&mut self.undo.old);
        let switch = forwarding::key(IpFamily::V6, "all");
        if !old.contains_key(&switch) && self.get(&switch).as_deref() == Some(FOR_ALL) {
            // The interfaces would lose their routes.
            old.retain(|key, _| !key.ends_with("/accept_ra"));
        }
        for (key, value) in old.into_iter().rev() {
            let path = self.root.join(&key);
            if path.exists()
                && let Err(error) = fs::write(&path, &value)
            {
                errors.push(PlumbingError::file("write", &path)(error));
                self.undo.old.insert(key, value);
            }
        }
        if let Err(error) = self.save() {
            errors.push(error);
        }
        errors
    }

    fn save(&self) -> Result<(), PlumbingError> {
        if self.undo.old.is_empty() {
            return match fs::remove_file(&self.undo_file) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(PlumbingError::file("remove", &self.undo_file)(error))
                }
                _ => Ok(()),
            };
        }
        let bytes = serde_json::to_vec_pretty(&self.undo).expect("a map of strings serialises");
        write_durably(&self.undo_file, &bytes)
    }
}

fn parse_undo(path: &Path, bytes: &[u8]) -> Result<SysctlUndoFile, PlumbingError> {
    let format = |why: String| PlumbingError::StateFormat { path: path.to_owned(), why };
    let undo: SysctlUndoFile = serde_json::from_slice(bytes).map_err(|error| format(error.to_string()))?;
    if undo.version > VERSION {
        return Err(format(format!("version {} is newer than {VERSION}", undo.version)));
    }
    Ok(undo)
}

fn ipv6_switch(interface: &str) -> String {
    format!("net/ipv6/conf/{interface}/disable_ipv6")
}

fn dotted(key: &str) -> String {
    key.replace('/', ".")
}

fn not_set(key: &str, value: &str) -> Problem {
    let why = if key.ends_with("forwarding") {
        "packets between containers and the overlay are not forwarded"
    } else {
        "with forwarding on, this interface would lose the routes it learns from router advertisements"
    };
    let what = format!("{} must be {value}", dotted(key));
    problem("SYSCTL", what, why, format!("sysctl -w {}={value}   # keep it: a file in /etc/sysctl.d", dotted(key)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    fn tree(values: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (key, value) in values {
            let path = dir.path().join(key);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        dir
    }

    #[test]
    fn forwarding_off_is_set_and_put_back() {
        let root = tree(&[
            ("net/ipv4/conf/all/forwarding", "0"),
            ("net/ipv6/conf/all/forwarding", "0"),
            ("net/ipv6/conf/eth0/accept_ra", "1"),
            ("net/ipv6/conf/eth1/accept_ra", "0"),
        ]);
        let state = tempfile::tempdir().unwrap();
        let mut sysctl = Sysctl::under(root.path(), state.path()).unwrap();
        let (changes, problems) = sysctl.ensure(&config(state.path()));
        assert_eq!(problems, []);
        assert_eq!(changes.len(), 3, "{changes:?}");
        assert_eq!(sysctl.get("net/ipv4/conf/all/forwarding").unwrap(), FOR_OVERLAY);
        assert_eq!(sysctl.get("net/ipv6/conf/eth0/accept_ra").unwrap(), "2");
        assert_eq!(sysctl.get("net/ipv6/conf/eth1/accept_ra").unwrap(), "0");
        // A crash: the next run opens the recorded values.
        let mut sysctl = Sysctl::under(root.path(), state.path()).unwrap();
        assert!(sysctl.ensure(&config(state.path())).0.is_empty());
        assert!(sysctl.restore().is_empty());
        assert_eq!(sysctl.get("net/ipv4/conf/all/forwarding").unwrap(), "0");
        assert_eq!(sysctl.get("net/ipv6/conf/eth0/accept_ra").unwrap(), "1");
        assert!(!state.path().join("sysctl-undo.json").exists());
    }

    #[test]
    fn forwarding_that_another_program_has_asked_for_since_outlasts_the_overlay() {
        let [switch, card] = ["net/ipv6/conf/all/forwarding", "net/ipv6/conf/eth0/accept_ra"];
        let root = tree(&[(switch, "0"), (card, "1")]);
        let mut sysctl = Sysctl::under(root.path(), root.path()).unwrap();
        sysctl.ensure(&config(root.path()));
        fs::write(root.path().join(switch), "1").unwrap();

        assert!(sysctl.restore().is_empty());
        assert_eq!([switch, card].map(|key| sysctl.get(key).unwrap()), ["1", "2"]);
    }

    #[test]
    fn full_disk_keeps_forwarding_from_nothing() {
        let root = tree(&[
            ("net/ipv4/conf/all/forwarding", "0"),
            ("net/ipv6/conf/all/forwarding", "0"),
            ("net/ipv6/conf/eth0/accept_ra", "1"),
        ]);
        let state = tempfile::tempdir().unwrap();
        // Not even root can write a file over a directory.
        fs::create_dir(state.path().join("sysctl-undo.tmp")).unwrap();
        let mut sysctl = Sysctl::under(root.path(), state.path()).unwrap();
        assert_eq!(sysctl.ensure(&config(state.path())).1, []);
        assert_eq!(sysctl.get("net/ipv4/conf/all/forwarding").unwrap(), FOR_OVERLAY);
        assert!(!state.path().join("sysctl-undo.json").exists(), "the control");
        assert!(sysctl.restore().is_empty());
        assert_eq!(sysctl.get("net/ipv4/conf/all/forwarding").unwrap(), "0");
    }

    #[test]
    fn newer_undo_file_is_refused_and_kept() {
        let root = tree(&[]);
        let state = tempfile::tempdir().unwrap();
        let file = state.path().join("sysctl-undo.json");
        fs::write(&file, r#"{"version": 99, "old": {}}"#).unwrap();
        assert!(matches!(Sysctl::under(root.path(), state.path()), Err(PlumbingError::StateFormat { .. })));
        assert!(file.exists());
    }

    #[test]
    fn strict_rp_filter_is_the_larger_of_both_being_one() {
        for (all, own, strict) in
            [("1", "0", true), ("0", "1", true), ("1", "2", false), ("2", "1", false), ("0", "0", false)]
        {
            let root = tree(&[("net/ipv4/conf/all/rp_filter", all), ("net/ipv4/conf/overlay0/rp_filter", own)]);
            let sysctl = Sysctl::under(root.path(), root.path()).unwrap();
            assert_eq!(sysctl.rp_filter_is_strict("overlay0"), strict, "all {all}, own {own}");
        }
    }
}
