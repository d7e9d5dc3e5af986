//! Installs the CNI plugin where engines look for it, and uninstalls it.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use overlay_config::durable;
use overlay_control::{ApiError, Code};
use overlay_wire::ShellWord;
use serde_json::{Value, json};

/// The plugin's file name, and the `type` in a network configuration.
pub const PLUGIN: &str = "overlay-cni";
/// Where every engine looks for plugins.
pub const BIN_DIR: &str = "/opt/cni/bin";
/// Where every engine looks for networks.
pub const CONF_DIR: &str = "/etc/cni/net.d";
/// containerd's configuration, which may name another plugin directory, as Debian's package does.
pub const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";

/// Further directories in which some engines look for plugins.
const OTHER_BIN_DIRS: [&str; 4] = ["/usr/local/libexec/cni", "/usr/libexec/cni", "/usr/local/lib/cni", "/usr/lib/cni"];

/// Where engines of this host look for plugins: [`BIN_DIR`], and what containerd's configuration names.
#[must_use]
pub fn bin_dirs(containerd: &Path) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::from(BIN_DIR)];
    let config = fs::read_to_string(containerd).unwrap_or_default().parse::<toml::Table>().unwrap_or_default();
    let plugins = config.get("plugins").and_then(toml::Value::as_table);
    for cni in plugins.into_iter().flat_map(toml::Table::values).filter_map(|plugin| plugin.get("cni")) {
        let several = cni.get("bin_dirs").and_then(toml::Value::as_array).into_iter().flatten();
        for directory in cni.get("bin_dir").into_iter().chain(several).filter_map(toml::Value::as_str) {
            let directory = PathBuf::from(directory);
            if directory.is_absolute() && !found.contains(&directory) {
                found.push(directory);
            }
        }
    }
    found
}

/// The settings of an installation.
#[derive(Debug, Clone)]
pub struct CniInstall {
    /// The program to link to.
    pub program: PathBuf,
    /// The network's name, part of the file name too.
    pub network: String,
    /// The plugin directories; the program is linked into each.
    pub bin_dirs: Vec<PathBuf>,
    /// The directory of network configurations.
    pub conf_dir: PathBuf,
    /// The daemon's control socket, where it is not the usual one.
    pub socket: Option<PathBuf>,
}

impl CniInstall {
    fn links(&self) -> impl Iterator<Item = PathBuf> {
        self.bin_dirs.iter().map(|directory| directory.join(PLUGIN))
    }

    fn file(&self) -> PathBuf {
        // Sort after the usual names, so that installing for podman does not move the pods of a host that already has a
        // network.
        self.conf_dir.join(format!("10-{}.conflist", self.network))
    }

    /// The network configuration that is written.
    #[must_use]
    pub fn conflist(&self) -> String {
        let capabilities =
            json!({ "ips": true, "mac": true, "portMappings": true, "bandwidth": true, "aliases": true });
        let mut ours = json!({ "type": PLUGIN, "capabilities": capabilities });
        if let Some(socket) = &self.socket {
            ours["socket"] = json!(socket);
        }
        let list = json!({
            // The newest that podman 4 reads. Newer engines choose from the list, and ask for STATUS from 1.1.0 on.
            "cniVersion": "1.0.0",
            "cniVersions": ["1.0.0", "1.1.0"],
            // All engines on the host share this list, and each would treat the others' containers as garbage.
            "disableGC": true,
            "name": self.network,
            "plugins": [ours],
        });
        serde_json::to_string_pretty(&list).unwrap_or_default() + "\n"
    }

    /// Links the program and writes the configuration. Safe to repeat. Returns one line per change.
    ///
    /// # Errors
    /// When something else is already at one of the two paths, or a file cannot be written.
    pub fn install(&self) -> Result<Vec<String>, ApiError> {
        check_network(&self.network)?;
        check_program(&self.program, PLUGIN)?;
        let file = self.file();
        // Check every path before changing any.
        let mut missing = Vec::new();
        for link in self.links() {
            match fs::read_link(&link) {
                Ok(program) if program == self.program => (),
                Ok(_) => missing.push(link),
                Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(link),
                Err(_) => return Err(foreign(&link)),
            }
        }
        let present = read_if_there(&file)?;
        if present.as_deref().is_some_and(|text| !is_ours(text)) {
            return Err(foreign(&file));
        }
        let mut changes = Vec::new();
        for link in missing {
            let directory = link.parent().unwrap_or(&link);
            fs::create_dir_all(directory).map_err(|error| failed(directory, &error))?;
            let _ = fs::remove_file(&link);
            symlink(&self.program, &link).map_err(|error| failed(&link, &error))?;
            changes.push(format!("{} -> {}", link.display(), self.program.display()));
        }
        let desired = self.conflist();
        if present.as_deref() != Some(&desired) {
            fs::create_dir_all(&self.conf_dir).map_err(|error| failed(&self.conf_dir, &error))?;
            replace(&file, &desired).map_err(|error| failed(&file, &error))?;
            changes.push(format!("{} written", file.display()));
        }
        Ok(changes)
    }

    /// Returns a line of advice for each network that pods would get instead of the installed one. containerd and CRI-O
    /// use the first file by name.
    #[must_use]
    pub fn networks_before(&self) -> Vec<String> {
        // Any of our lists puts pods in the overlay.
        let is_other = |file: &PathBuf| !is_our_file(file);
        let ours = self.file();
        let warnings = self.network_files().into_iter().take_while(is_other).map(|file| {
            let [name, ours] = [&file, &ours].map(|path| path.file_name().unwrap_or_default().display());
            let later = self.conf_dir.join(format!("90-{name}"));
            format!("pods do not get this network: containerd and CRI-O take the first file, and {name} comes before {ours}; \
                 to change that: mv {} {}", ShellWord(file.display()), ShellWord(later.display()))
        });
        warnings.collect()
    }

    /// Whether any network uses the plugin.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        self.network_files().iter().any(|file| is_our_file(file))
    }

    /// The names of the networks that use the plugin, if no engine can find its program.
    #[must_use]
    pub fn networks_without_plugin(&self) -> Vec<String> {
        let others = OTHER_BIN_DIRS.iter().map(|directory| Path::new(directory).join(PLUGIN));
        if self.links().chain(others).any(|link| link.exists()) {
            return Vec::new();
        }

        let name = |file: &PathBuf| {
            let text = read_if_there(file).ok()?.filter(|text| is_ours(text))?;
            Some(serde_json::from_str::<Value>(&text).ok()?["name"].as_str()?.to_owned())
        };
        self.network_files().iter().filter_map(name).collect()
    }

    /// Whether [`Self::install`] would take the place of the network that containerd and CRI-O use now.
    #[must_use]
    pub fn displaces_default(&self) -> bool {
        self.network_files().first().is_some_and(|first| *first > self.file())
    }

    fn network_files(&self) -> Vec<PathBuf> {
        // As libcni lists them.
        let is_read = |entry: &fs::DirEntry| {
            let name = entry.file_name();
            let is_known = |ending: &&str| name.as_encoded_bytes().ends_with(ending.as_bytes());
            let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
            [".conf", ".conflist", ".json"].iter().any(is_known) && !is_directory
        };
        let listed = fs::read_dir(&self.conf_dir).into_iter().flatten().flatten();
        let mut files: Vec<PathBuf> = listed.filter(is_read).map(|entry| entry.path()).collect();
        files.sort_unstable();
        files
    }

    /// Removes what [`Self::install`] created and nothing else. Safe to repeat. Returns one line per change.
    ///
    /// # Errors
    /// When something else is at one of the two paths, or a file cannot be removed.
    pub fn remove(&self) -> Result<Vec<String>, ApiError> {
        check_network(&self.network)?;
        let file = self.file();
        let present = read_if_there(&file)?;
        if present.as_deref().is_some_and(|text| !is_ours(text)) {
            return Err(foreign(&file));
        }
        let mut changes = Vec::new();
        if present.is_some() {
            fs::remove_file(&file).map_err(|error| failed(&file, &error))?;
            changes.push(format!("{} removed", file.display()));
        }
        // Other networks may still name the plugin.
        let named = fs::read_dir(&self.conf_dir).into_iter().flatten().flatten();
        let used = named
            .into_iter()
            .any(|entry| read_if_there(&entry.path()).ok().flatten().is_some_and(|text| is_ours(&text)));
        for link in self.links().filter(|link| !used && fs::read_link(link).is_ok()) {
            fs::remove_file(&link).map_err(|error| failed(&link, &error))?;
            changes.push(format!("{} removed", link.display()));
        }
        Ok(changes)
    }
}

fn is_our_file(file: &Path) -> bool {
    read_if_there(file).ok().flatten().is_some_and(|text| is_ours(&text))
}

/// Whether a network configuration begins with our plugin.
fn is_ours(text: &str) -> bool {
    serde_json::from_str::<Value>(text).is_ok_and(|list| list["plugins"][0]["type"] == PLUGIN)
}

fn check_network(name: &str) -> Result<(), ApiError> {
    let rest = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    if name.len() <= 64 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(rest) {
        return Ok(());
    }
    let why = "a name must start with a letter or digit, contain only letters, digits, `_`, `.` and `-`, and have at most 64 bytes";
    Err(ApiError::new(Code::Invalid, format!("{name:?} is not a network name"), why, "choose another with --name"))
}

/// Refuses to link to a program that does not exist.
pub(crate) fn check_program(program: &Path, name: &str) -> Result<(), ApiError> {
    if program.is_file() {
        return Ok(());
    }
    let why = format!("{} does not exist", program.display());
    Err(ApiError::new(Code::NotFound, format!("the program {name} is missing"), why, "install the package again"))
}

/// Reads a file if it exists. Content that is not text reads as empty.
pub(crate) fn read_if_there(path: &Path) -> Result<Option<String>, ApiError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(Some(String::new())),
        Err(error) => Err(failed(path, &error)),
    }
}

/// Replaces a file atomically, so that a reader sees either the old content or the new.
pub(crate) fn replace(path: &Path, text: &str) -> io::Result<()> {
    // Engines read `.conf`, `.conflist` and `.json` only.
    durable::replace(path, "new", 0o666, |file| file.write_all(text.as_bytes()))
}

fn foreign(path: &Path) -> ApiError {
    ApiError::new(
        Code::Conflict,
        format!("{} was not written by overlayctl", path.display()),
        "it would be lost",
        "move it away, or choose another network with --name",
    )
}

pub(crate) fn failed(path: &Path, error: &io::Error) -> ApiError {
    let next = "run as root, and check that the directory is writable";
    ApiError::new(Code::Io, format!("cannot change {}", path.display()), error.to_string(), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(directory: &Path) -> CniInstall {
        let program = directory.join("program");
        fs::write(&program, "").unwrap();
        CniInstall {
            program,
            network: "overlay".into(),
            bin_dirs: vec![directory.join("bin")],
            conf_dir: directory.join("net.d"),
            socket: None,
        }
    }

    #[test]
    fn installed_twice_changes_once_and_removed_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let plan = plan(directory.path());
        assert_eq!(plan.install().unwrap().len(), 2);
        assert_eq!(plan.install().unwrap(), Vec::<String>::new());
        let list: Value = serde_json::from_str(&fs::read_to_string(plan.file()).unwrap()).unwrap();
        assert_eq!((&list["name"], &list["plugins"][0]["type"]), (&json!("overlay"), &json!(PLUGIN)));
        assert_eq!(fs::read_link(plan.links().next().unwrap()).unwrap(), plan.program);
        assert_eq!(plan.remove().unwrap().len(), 2);
        assert_eq!(plan.remove().unwrap(), Vec::<String>::new());
        let left = |path: &Path| fs::read_dir(path).unwrap().count();
        assert_eq!((left(&plan.bin_dirs[0]), left(&plan.conf_dir)), (0, 0));
    }

    #[test]
    fn plugin_lies_where_containerd_looks_too() {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("config.toml");
        assert_eq!(bin_dirs(&config), [Path::new(BIN_DIR)], "no containerd");
        for (text, expected) in [
            ("version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".cni]\nbin_dir = \"/usr/lib/cni\"", "/usr/lib/cni"),
            ("version = 3\n[plugins.'io.containerd.cri.v1.runtime'.cni]\nbin_dirs = ['/opt/cni/bin', '/x']", "/x"),
        ] {
            fs::write(&config, text).unwrap();
            assert_eq!(bin_dirs(&config), [Path::new(BIN_DIR), Path::new(expected)], "{text}");
        }
        for text in ["", "plugins = 3", "[plugins.x.cni]\nbin_dir = 7", "[plugins.x.cni]\nbin_dir = 'relative'", "[["] {
            fs::write(&config, text).unwrap();
            assert_eq!(bin_dirs(&config), [Path::new(BIN_DIR)], "{text}");
        }
        let mut plan = plan(directory.path());
        plan.bin_dirs.push(directory.path().join("more"));
        assert_eq!(plan.install().unwrap().len(), 3);
        fs::remove_file(plan.bin_dirs[1].join(PLUGIN)).unwrap();
        assert_eq!(plan.install().unwrap().len(), 1, "only what is missing");
        assert_eq!(plan.remove().unwrap().len(), 3);
    }

    #[test]
    fn one_plugin_does_it_all_and_knows_its_socket() {
        let directory = tempfile::tempdir().unwrap();
        let plan = CniInstall { socket: Some("/run/other.sock".into()), ..plan(directory.path()) };
        let list: Value = serde_json::from_str(&plan.conflist()).unwrap();
        assert_eq!(list["plugins"][0]["socket"], "/run/other.sock");
        for capability in ["ips", "mac", "portMappings", "bandwidth"] {
            assert_eq!(list["plugins"][0]["capabilities"][capability], true, "{capability}");
        }
        assert_eq!(list["plugins"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn files_of_others_are_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let plan = plan(directory.path());
        fs::create_dir(&plan.conf_dir).unwrap();
        fs::write(plan.file(), r#"{"plugins":[{"type":"bridge"}]}"#).unwrap();
        assert!(plan.install().is_err() && plan.remove().is_err());
        assert!(!plan.links().next().unwrap().exists(), "nothing is begun");
        fs::remove_file(plan.file()).unwrap();
        fs::create_dir(&plan.bin_dirs[0]).unwrap();
        fs::write(plan.links().next().unwrap(), "a program of somebody").unwrap();
        assert!(plan.install().is_err());
        assert!(plan.remove().unwrap().is_empty() && plan.links().next().unwrap().exists());
        let bad = CniInstall { network: "../x".into(), ..plan };
        assert!(bad.install().is_err() && bad.remove().is_err());
    }

    #[test]
    fn networks_that_pods_get_instead_are_named_with_what_to_do() {
        let directory = tempfile::tempdir().unwrap();
        let plan = plan(directory.path());
        plan.install().unwrap();
        let add = |name: &str| fs::write(plan.conf_dir.join(name), r#"{"plugins":[{"type":"bridge"}]}"#).unwrap();
        ["87-podman-bridge.conflist", "10-weave.conf", "10-calico.conflist.bak", "00-README"].into_iter().for_each(add);
        fs::create_dir(plan.conf_dir.join("00-old.conf")).unwrap();
        assert_eq!(plan.networks_before(), Vec::<String>::new(), "later, or not read by engines");
        ["10-containerd-net.conflist", "05-other.json"].into_iter().for_each(add);
        let warnings = plan.networks_before();
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("05-other.json comes before 10-overlay.conflist"), "{warnings:?}");
        // Following the advice fixes it.
        for line in &warnings {
            let (_, command) = line.split_once("mv ").unwrap();
            let (from, to) = command.split_once(' ').unwrap();
            fs::rename(from, to).unwrap();
        }
        assert_eq!(plan.networks_before(), Vec::<String>::new());
        add("10-calico.conflist");
        CniInstall { network: "a".into(), ..plan.clone() }.install().unwrap();
        assert_eq!(plan.networks_before(), Vec::<String>::new(), "the first one leads into the overlay too");
    }

    #[test]
    fn plugin_stays_while_another_network_names_it() {
        let directory = tempfile::tempdir().unwrap();
        let first = plan(directory.path());
        let second = CniInstall { network: "second".into(), ..first.clone() };
        first.install().unwrap();
        second.install().unwrap();
        assert_eq!(first.remove().unwrap().len(), 1);
        assert!(second.links().next().unwrap().exists());
        assert_eq!(second.remove().unwrap().len(), 2);
    }
}
