//! Where podman keeps things, as containers.conf(5) and containers-storage.conf(5) say.

use std::fs;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

/// The first directory in podman's default plugin path.
pub(super) const PLUGINS: &str = "/usr/local/libexec/netavark";

/// The first directory in which podman looks for plugins.
pub(super) fn plugins() -> PathBuf {
    let first = |list: Value| list.as_array()?.iter().find_map(Value::as_str).map(PathBuf::from);
    last(&containers_conf(), "network", "netavark_plugin_dirs").and_then(first).unwrap_or_else(|| PLUGINS.into())
}

/// All directories in which podman looks for plugins.
pub(super) fn plugin_path() -> Vec<PathBuf> {
    let usual = [PLUGINS, "/usr/libexec/netavark", "/usr/local/lib/netavark", "/usr/lib/netavark"];
    match last(&containers_conf(), "network", "netavark_plugin_dirs") {
        Some(Value::Array(list)) => list.iter().filter_map(Value::as_str).map(PathBuf::from).collect(),
        _ => usual.map(PathBuf::from).into(),
    }
}

/// The directory of root's networks.
pub(super) fn networks() -> PathBuf {
    path(last(&containers_conf(), "network", "network_config_dir"), "/etc/containers/networks")
}

/// The configured ranges for podman's own networks, as TOML.
pub(super) fn subnets() -> Vec<String> {
    let files = containers_conf();
    let values = ["default_subnet", "default_subnet_pools"].map(|key| last(&files, "network", key));
    values.iter().flatten().map(Value::to_string).collect()
}

/// The directory for the runtime files of root's containers.
pub(super) fn run_root() -> PathBuf {
    let usual = ["/etc/containers/storage.conf", "/usr/share/containers/storage.conf"].map(PathBuf::from);
    // Only the first file that exists is used.
    let file = variable("CONTAINERS_STORAGE_CONF").into_iter().chain(usual).find(|file| file.exists());
    path(last(file.as_slice(), "storage", "runroot"), "/run/containers/storage")
}

/// The files of root's podman; a later one overrides an earlier one.
fn containers_conf() -> Vec<PathBuf> {
    let usual = || {
        let more = fs::read_dir("/etc/containers/containers.conf.d").into_iter().flatten().flatten();
        let mut more: Vec<PathBuf> = more.map(|entry| entry.path()).collect();
        more.retain(|file| file.extension().is_some_and(|end| end == "conf"));
        more.sort_unstable();
        [vec!["/usr/share/containers/containers.conf".into(), "/etc/containers/containers.conf".into()], more].concat()
    };
    let mut files = variable("CONTAINERS_CONF").map_or_else(usual, |file| vec![file]);
    files.extend(variable("CONTAINERS_CONF_OVERRIDE"));
    files
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// The value of a key in the last file that has it. podman itself complains of a file that cannot be read.
fn last(files: &[PathBuf], table: &str, key: &str) -> Option<Value> {
    let of = |file: &PathBuf| fs::read_to_string(file).ok()?.parse::<Table>().ok()?.get(table)?.get(key).cloned();
    files.iter().rev().find_map(of)
}

fn path(value: Option<Value>, usual: &str) -> PathBuf {
    let given = value.as_ref().and_then(Value::as_str).map(Path::new).filter(|path| path.is_absolute());
    given.unwrap_or(Path::new(usual)).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_file_that_has_a_key_counts() {
        let directory = tempfile::tempdir().unwrap();
        let texts =
            ["[network]\nkey = \"/one\"", "\u{feff}[network]\r\nkey = '/two'\r\n", "[network]\n#key = 3", "= ?"];
        let files: Vec<PathBuf> = (0..5).map(|number| directory.path().join(number.to_string())).collect();
        files.iter().zip(texts).for_each(|(file, text)| fs::write(file, text).unwrap());
        assert_eq!(path(last(&files, "network", "key"), "/usual"), Path::new("/two"));
        assert_eq!(path(last(&files, "network", "other"), "/usual"), Path::new("/usual"));
        assert_eq!(path(Some("".into()), "/usual"), Path::new("/usual"));
    }
}
