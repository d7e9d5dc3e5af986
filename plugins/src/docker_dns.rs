//! Edits dockerd's `daemon.json` to use this host's DNS server, shows the difference, and can undo the edit.
//!
//! A backup next to the file (`daemon.json.before-overlayd`) records the original content and what was added. Undoing
//! restores the file byte for byte if no one has edited it since. Otherwise it removes only those additions that are
//! still there.

use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use overlay_config::durable;
use overlay_control::api::{DnsStatus, Problem};
use overlay_control::{ApiError, Code, ProblemCode};
use overlay_formats::resolv_conf::search_domains;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::dockerd_process;
use crate::service_manager::ServiceManager;

/// Where dockerd reads its configuration by default.
pub const DAEMON_JSON: &str = "/etc/docker/daemon.json";
/// The same for Docker from the snap.
const SNAP_DAEMON_JSON: &str = "/var/snap/docker/current/config/daemon.json";
/// The file that dockerd writes when it starts, and the one that says when its DNS settings were last changed here.
const PID_FILE: &str = "/run/docker.pid";
const CHANGED_FILE: &str = "/run/docker/overlayd-dns-changed";
/// The largest file accepted, in bytes.
const MAX_BYTES: u64 = 1 << 20;
/// The usual mode of dockerd's configuration.
const CONFIG_MODE: u32 = 0o666;
/// The mode of the backup, whatever the mode of the file itself.
const BACKUP_MODE: u32 = 0o600;

/// The DNS settings for dockerd.
#[derive(Debug, Clone)]
pub struct DnsSettings {
    /// This host's DNS servers.
    pub servers: Vec<IpAddr>,
    /// The domains that are searched.
    pub search: Vec<String>,
}

impl DnsSettings {
    /// Combines the servers, our domain, and the search domains in the host's resolv.conf, which Docker uses when it is
    /// given none.
    #[must_use]
    pub fn new(servers: Vec<IpAddr>, domain: String, resolv_conf: &str) -> Self {
        let mut of_host = search_domains(resolv_conf);
        of_host.retain(|other| *other != domain);
        // Old C libraries search the first six.
        Self { servers, search: [vec![domain], of_host].concat() }
    }
}

/// The backup kept next to the file.
#[derive(Debug, Serialize, Deserialize)]
struct ConfigBackup {
    /// The original content; absent if the file did not exist.
    before: Option<String>,
    /// The added settings.
    put: Map<String, Value>,
    /// Whether the directory had to be created.
    #[serde(default)]
    made: bool,
}

/// dockerd's configuration.
#[derive(Debug, Clone)]
pub struct DockerDns {
    /// The file.
    pub file: PathBuf,
}

impl DockerDns {
    /// The configuration that this host's dockerd reads.
    #[must_use]
    pub fn of_host() -> Self {
        let has_only_snap = Path::new(SNAP_DAEMON_JSON).exists()
            && ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd"]
                .iter()
                .all(|path| !Path::new(path).exists());
        let usual = if has_only_snap { SNAP_DAEMON_JSON } else { DAEMON_JSON };
        Self { file: dockerd_process::option("--config-file").unwrap_or_else(|| usual.into()) }
    }

    /// Whether it belongs to Docker from the snap.
    #[must_use]
    pub fn is_of_snap(&self) -> bool {
        self.file.starts_with("/var/snap/docker")
    }

    /// The command that makes dockerd read it.
    #[must_use]
    pub fn restart_command(&self) -> String {
        if self.is_of_snap() {
            "snap restart docker".to_owned()
        } else {
            ServiceManager::of_host().restart_command("docker")
        }
    }

    fn backup(&self) -> PathBuf {
        let mut name = self.file.file_name().unwrap_or_default().to_owned();
        name.push(".before-overlayd");
        self.file.with_file_name(name)
    }

    /// Writes the servers and search domain into the file. Safe to repeat. Returns the lines of the difference.
    ///
    /// # Errors
    /// When the file is not a JSON object, names other servers, or cannot be written. Nothing is changed in that case.
    pub fn install(&self, names: &DnsSettings) -> Result<Vec<String>, ApiError> {
        let current = self.read()?;
        let mut object = self.parse(current.as_deref().unwrap_or_default())?;
        let backup = self.read_backup()?;
        let mut put = Map::new();
        for (key, value) in [("dns", json!(names.servers)), ("dns-search", json!(names.search))] {
            let ours = backup.as_ref().and_then(|backup| backup.put.get(key));
            // A search list of ours that is no longer needed is taken out.
            if key == "dns-search" && names.search.is_empty() {
                object.retain(|known, value| known != key || Some(&*value) != ours);
                continue;
            }
            match object.get(key) {
                Some(other) if *other != value && Some(other) != ours => {
                    let why = format!("it has \"{key}\": {other}");
                    let next = format!("take \"{key}\" out, add {value} to it yourself, or give --no-dns");
                    let what = format!("{} names other servers", self.file.display());
                    return Err(ApiError::new(Code::Conflict, what, why, next));
                }
                // This value was there before ours, so leave it.
                Some(same) if *same == value && ours.is_none() => {}
                _ => {
                    object.insert(key.to_owned(), value.clone());
                    put.insert(key.to_owned(), value);
                }
            }
        }
        if current.as_deref().is_some_and(|current| self.parse(current).is_ok_and(|held| held == object)) {
            return Ok(Vec::new());
        }
        let shown = difference(current.as_deref().unwrap_or_default(), &text(&object));
        let backup = match backup {
            Some(backup) => ConfigBackup { put, ..backup },
            None => {
                ConfigBackup { before: current, put, made: self.file.parent().is_some_and(|parent| !parent.exists()) }
            }
        };
        if let Some(directory) = self.file.parent() {
            fs::create_dir_all(directory).map_err(|error| failed(directory, &error))?;
        }
        let backup = serde_json::to_string_pretty(&backup).unwrap_or_default();
        replace(&self.backup(), &backup, BACKUP_MODE)?;
        // Also before the change, so that an interruption cannot hide the need for a restart.
        self.mark_changed();
        replace(&self.file, &text(&object), CONFIG_MODE)?;
        self.mark_changed();
        Ok(shown)
    }

    /// Undoes what [`Self::install`] wrote and nothing else. Safe to repeat. Returns the lines of the difference.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub fn remove(&self) -> Result<Vec<String>, ApiError> {
        let Some(backup) = self.read_backup()? else { return Ok(Vec::new()) };
        let current = self.read()?;
        let mut object = self.parse(current.as_deref().unwrap_or_default())?;
        let mut as_we_left_it = self.parse(backup.before.as_deref().unwrap_or_default())?;
        as_we_left_it.extend(backup.put.clone());
        let after = if as_we_left_it == object {
            backup.before.clone()
        } else {
            object.retain(|key, value| backup.put.get(key) != Some(value));
            Some(text(&object))
        };
        let shown = difference(current.as_deref().unwrap_or_default(), after.as_deref().unwrap_or_default());
        match after {
            None => remove(&self.file)?,
            Some(after) if current.as_deref() != Some(&after) => replace(&self.file, &after, CONFIG_MODE)?,
            Some(_) => {}
        }
        remove(&self.backup())?;
        self.mark_changed();
        if let Some(directory) = self.file.parent().filter(|_| backup.made) {
            // The directory stays if someone has put something in it.
            let _ = fs::remove_dir(directory);
        }
        Ok(shown)
    }

    /// Whether [`Self::install`] has changed the file, and that is not undone.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        self.backup().exists()
    }

    /// Whether the file names all of these DNS servers.
    #[must_use]
    pub fn lists(&self, servers: &[IpAddr]) -> bool {
        let current = self.read().and_then(|text| self.parse(&text.unwrap_or_default())).unwrap_or_default();
        let listed = current.get("dns").and_then(Value::as_array);
        servers.iter().all(|server| listed.is_some_and(|listed| listed.contains(&json!(server))))
    }

    /// Whether dockerd was started before its DNS settings were last changed here.
    #[must_use]
    pub fn awaits_restart() -> bool {
        let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
        let Some(changed) = modified(Path::new(CHANGED_FILE)) else { return false };
        let pid_file = dockerd_process::option("--pidfile").unwrap_or_else(|| PID_FILE.into());
        modified(&pid_file).is_some_and(|started| changed > started)
    }

    /// Compares the settings that were written here with this host's DNS server, and with the running dockerd.
    pub(crate) fn problem(&self, dns: &DnsStatus) -> Option<Problem> {
        let file = self.file.display();
        let current = self.read().and_then(|text| self.parse(&text.unwrap_or_default())).unwrap_or_default();
        let put = self.read_backup().ok().flatten().map(|backup| backup.put).unwrap_or_default();
        let is_kept = |key: &str, item: &Value| {
            current.get(key).and_then(Value::as_array).is_some_and(|list| list.contains(item))
        };
        let first_of = |key: &str| put.get(key)?.get(0).filter(|item| is_kept(key, item))?.as_str();
        let next = "run `overlayctl plugin docker remove --no-units`, and restart Docker: overlay containers do not need the setting";

        let problem = if let Some(server) =
            first_of("dns").filter(|server| !server.parse().is_ok_and(|server| dns.servers.contains(&server)))
        {
            Problem {
                code: ProblemCode::DockerDns.into(),
                what: "Docker's containers cannot resolve external names, even on its own bridges".to_owned(),
                why: format!("{file} names the DNS server {server}, where this host no longer answers"),
                next: next.to_owned(),
            }
        } else if Self::awaits_restart() {
            Problem {
                code: ProblemCode::DockerRestart.into(),
                what: "dockerd still gives containers its earlier DNS settings".to_owned(),
                why: format!("it was started before `overlayctl plugin docker` changed {file}"),
                next: format!("run `{}`", self.restart_command()),
            }
        } else {
            let domain = first_of("dns-search")?;
            Problem {
                code: ProblemCode::DockerSearch.into(),
                what: "a container of any network can hide a LAN name from Docker's containers, and they miss the host's new search domains".to_owned(),
                why: format!("{file} has a fixed search list that begins with {domain}"),
                next: next.to_owned(),
            }
        };
        Some(problem)
    }

    fn mark_changed(&self) {
        // The snap's directory has two names, and the file itself may just have been removed.
        let resolved = |file: &Path| Some(fs::canonicalize(file.parent()?).ok()?.join(file.file_name()?));
        let in_use = Self::of_host().file;
        if self.file == in_use || resolved(&self.file).is_some_and(|file| Some(file) == resolved(&in_use)) {
            // Without the directory no dockerd is running.
            let _ = fs::write(CHANGED_FILE, "\n");
        }
    }

    fn read_backup(&self) -> Result<Option<ConfigBackup>, ApiError> {
        let path = self.backup();
        let Some(text) = read(&path)? else { return Ok(None) };
        // It has a copy of dockerd's settings, which may hold secrets.
        let _ = fs::set_permissions(&path, fs::Permissions::from_mode(BACKUP_MODE));
        let damaged = |error: serde_json::Error| {
            let next = format!("take \"dns\" and \"dns-search\" out of {} and remove this file", self.file.display());
            ApiError::new(Code::Invalid, format!("{} is damaged", path.display()), error.to_string(), next)
        };
        serde_json::from_str(&text).map(Some).map_err(damaged)
    }

    /// All of dockerd's settings in the file.
    pub(crate) fn object(&self) -> Result<Map<String, Value>, ApiError> {
        self.parse(&self.read()?.unwrap_or_default())
    }

    fn read(&self) -> Result<Option<String>, ApiError> {
        read(&self.file)
    }

    fn parse(&self, text: &str) -> Result<Map<String, Value>, ApiError> {
        if text.trim().is_empty() {
            return Ok(Map::new());
        }
        serde_json::from_str(text).map_err(|error| {
            let what = format!("{} is not a JSON object", self.file.display());
            ApiError::new(Code::Invalid, what, error.to_string(), "correct it first; dockerd cannot read it either")
        })
    }
}

fn text(object: &Map<String, Value>) -> String {
    serde_json::to_string_pretty(object).unwrap_or_default() + "\n"
}

/// The lines that differ, as `diff` marks them.
fn difference(old: &str, new: &str) -> Vec<String> {
    let only = |sign: &str, from: &str, other: &str| -> Vec<String> {
        let others: Vec<&str> = other.lines().map(|line| line.trim_end_matches(',')).collect();
        let lines = from.lines().filter(|line| !others.contains(&line.trim_end_matches(',')));
        lines.map(|line| format!("{sign} {line}")).collect()
    };
    [only("-", old, new), only("+", new, old)].concat()
}

fn read(path: &Path) -> Result<Option<String>, ApiError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() > MAX_BYTES => {
            Err(failed(path, &io::Error::other("it is larger than any configuration")))
        }
        Ok(_) => fs::read_to_string(path).map(Some).map_err(|error| failed(path, &error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(path, &error)),
    }
}

/// Rewrites a file, keeping its mode and owner, because dockerd's may contain a proxy password. A new file gets `mode`,
/// less the umask. If the path is a symbolic link, its target is written and the link is kept.
fn replace(path: &Path, text: &str, mode: u32) -> Result<(), ApiError> {
    let write = || -> io::Result<()> {
        let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let old = fs::metadata(&path).ok();
        durable::replace(&path, "overlayd-new", if old.is_some() { 0o600 } else { mode }, |file| {
            if let Some(old) = old {
                fchown(&*file, Some(old.uid()), Some(old.gid()))?;
                file.set_permissions(old.permissions())?;
            }
            file.write_all(text.as_bytes())
        })
    };
    write().map_err(|error| failed(path, &error))
}

fn remove(path: &Path) -> Result<(), ApiError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(path, &error)),
        _ => Ok(()),
    }
}

fn failed(path: &Path, error: &io::Error) -> ApiError {
    let next = "run as root, and check that the directory is writable";
    ApiError::new(Code::Io, format!("cannot change {}", path.display()), error.to_string(), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(directory: &Path) -> DockerDns {
        DockerDns { file: directory.join("docker/daemon.json") }
    }

    fn names(server: &str) -> DnsSettings {
        DnsSettings::new(vec![server.parse().unwrap()], "ctr.overlay.internal".into(), "")
    }

    fn write(plan: &DockerDns, text: &str) {
        fs::create_dir_all(plan.file.parent().unwrap()).unwrap();
        fs::write(&plan.file, text).unwrap();
    }

    fn now(plan: &DockerDns) -> Value {
        serde_json::from_str(&fs::read_to_string(&plan.file).unwrap()).unwrap()
    }

    #[test]
    fn file_that_was_not_there_comes_and_goes() {
        let directory = tempfile::tempdir().unwrap();
        let (plan, names) = (plan(directory.path()), names("10.42.1.1"));
        let shown = plan.install(&names).unwrap();
        assert!(shown.iter().any(|line| line.contains("10.42.1.1") && line.starts_with('+')), "{shown:?}");
        assert_eq!(plan.install(&names).unwrap(), Vec::<String>::new());
        assert!(!plan.remove().unwrap().is_empty());
        assert_eq!(plan.remove().unwrap(), Vec::<String>::new());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn file_comes_back_to_the_byte_and_later_edits_stay() {
        let directory = tempfile::tempdir().unwrap();
        let plan = plan(directory.path());
        let old = "{\n    \"live-restore\": true ,\n  \"mtu\": 1400}";
        write(&plan, old);
        plan.install(&names("10.42.1.1")).unwrap();
        assert_eq!((&now(&plan)["mtu"], &now(&plan)["dns"]), (&json!(1400), &json!(["10.42.1.1"])));
        // Another address of the host, as after joining again.
        plan.install(&names("10.42.9.1")).unwrap();
        assert_eq!(now(&plan)["dns"], json!(["10.42.9.1"]));
        plan.remove().unwrap();
        assert_eq!(fs::read_to_string(&plan.file).unwrap(), old);
        plan.install(&names("10.42.1.1")).unwrap();
        let edited = fs::read_to_string(&plan.file).unwrap().replace("1400", "1300");
        fs::write(&plan.file, edited).unwrap();
        plan.remove().unwrap();
        assert_eq!(now(&plan), json!({ "live-restore": true, "mtu": 1300 }));
        // Servers that someone put in place of ours are left alone.
        plan.install(&names("10.42.1.1")).unwrap();
        let edited = fs::read_to_string(&plan.file).unwrap().replace("10.42.1.1", "192.0.2.53");
        fs::write(&plan.file, edited).unwrap();
        assert!(plan.install(&names("10.42.1.1")).is_err());
        plan.remove().unwrap();
        assert_eq!(now(&plan)["dns"], json!(["192.0.2.53"]));
    }

    #[test]
    fn secret_file_stays_secret_and_a_link_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let plan = plan(directory.path());
        let old = r#"{"proxies":{"https-proxy":"http://user:password@192.0.2.1"}}"#;
        let real = directory.path().join("real.json");
        fs::write(&real, old).unwrap();
        fs::set_permissions(&real, fs::Permissions::from_mode(0o600)).unwrap();
        fs::create_dir_all(plan.file.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(&real, &plan.file).unwrap();
        let modes = || [&real, &plan.backup()].map(|file| fs::metadata(file).unwrap().mode() & 0o777);
        plan.install(&names("10.42.1.1")).unwrap();
        assert_eq!(modes(), [0o600, 0o600]);
        assert!(plan.file.is_symlink() && now(&plan)["dns"] == json!(["10.42.1.1"]));
        // Loose permissions are tightened.
        fs::set_permissions(plan.backup(), fs::Permissions::from_mode(0o644)).unwrap();
        plan.install(&names("10.42.1.1")).unwrap();
        assert_eq!(modes(), [0o600, 0o600]);
        plan.remove().unwrap();
        assert!(plan.file.is_symlink() && fs::read_to_string(&real).unwrap() == old);
        assert_eq!(fs::metadata(&real).unwrap().mode() & 0o777, 0o600);
        // The control: the mode is that of the file, not always the same.
        fs::set_permissions(&real, fs::Permissions::from_mode(0o640)).unwrap();
        plan.install(&names("10.42.1.1")).unwrap();
        assert_eq!(modes(), [0o640, 0o600]);
    }

    #[test]
    fn domains_of_the_host_are_searched_as_before() {
        let search = |resolv_conf: &str| DnsSettings::new(Vec::new(), "ctr.x".into(), resolv_conf).search;
        assert_eq!(
            search("search old\nnameserver 192.0.2.1\n search\tone.example ctr.x two.example\n"),
            ["ctr.x", "one.example", "two.example"]
        );
        assert_eq!(search("nameserver 127.0.0.53\noptions edns0\nsearch .\n"), ["ctr.x"]);
    }

    #[test]
    fn other_servers_and_broken_files_are_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let plan = plan(directory.path());
        for bad in ["{\"dns\": [\"192.0.2.53\"]}", "[1]", "{broken"] {
            write(&plan, bad);
            assert!(plan.install(&names("10.42.1.1")).is_err(), "{bad}");
            assert_eq!(fs::read_to_string(&plan.file).unwrap(), bad);
            assert!(!plan.backup().exists() && plan.remove().unwrap().is_empty());
        }
        // The same servers, by somebody else: nothing to do, and nothing to take back.
        write(&plan, r#"{"dns":["10.42.1.1"],"dns-search":["ctr.overlay.internal"]}"#);
        assert!(plan.install(&names("10.42.1.1")).unwrap().is_empty() && plan.remove().unwrap().is_empty());
    }
}
