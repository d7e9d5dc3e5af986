//! The dockerd processes of this host, as `/proc` shows them. A snap's dockerd has its own mounts, and its files elsewhere.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The filesystem of namespaces (`NSFS_MAGIC`).
const NAMESPACE_FILESYSTEM: u32 = 0x6e73_6673;

/// The value of an option on dockerd's command line, if it runs and has that option.
pub(crate) fn option(name: &str) -> Option<PathBuf> {
    let command_line = fs::read(processes().next()?.join("cmdline")).ok()?;
    option_in(&String::from_utf8_lossy(&command_line), name).map(PathBuf::from)
}

/// The arguments of dockerd, if it runs.
pub(crate) fn arguments() -> Vec<String> {
    let command_line =
        processes().next().and_then(|process| fs::read(process.join("cmdline")).ok()).unwrap_or_default();
    String::from_utf8_lossy(&command_line).split('\0').map(str::to_owned).collect()
}

/// The path by which this process reaches a namespace that dockerd has mounted.
///
/// If dockerd has private mounts, everybody else finds only an empty file there.
pub(crate) fn mounted_namespace(path: &str) -> PathBuf {
    // Below another process's root, the link `/var/run` would lead back to ours.
    let Ok(real) = fs::canonicalize(path) else { return path.into() };
    if is_namespace(&real) {
        return path.into();
    }

    let below_root = real.strip_prefix("/").unwrap_or(&real);
    let mut candidates = processes().map(|process| process.join("root").join(below_root));
    candidates.find(|candidate| is_namespace(candidate)).unwrap_or_else(|| path.into())
}

fn is_namespace(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|filesystem| filesystem.f_type as u32 == NAMESPACE_FILESYSTEM)
}

/// Their directories in `/proc`. A process of that name in a container, or of another user, does not count.
fn processes() -> impl Iterator<Item = PathBuf> {
    let is_hosts_dockerd = |process: &PathBuf| {
        let shares = |kind: &str| {
            let own = fs::read_link(Path::new("/proc/self/ns").join(kind)).ok();
            fs::read_link(process.join("ns").join(kind)).ok() == own
        };
        fs::read(process.join("comm")).is_ok_and(|name| name == b"dockerd\n")
            && fs::metadata(process).is_ok_and(|directory| directory.uid() == 0)
            && ["net", "pid", "user"].into_iter().all(shares)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path()).filter(is_hosts_dockerd)
}

fn option_in<'a>(command_line: &'a str, name: &str) -> Option<&'a str> {
    let mut args = command_line.split('\0');
    let mut value = None;
    while let Some(arg) = args.next() {
        match arg.strip_prefix(name) {
            Some("") => value = args.next(),
            Some(rest) => value = rest.strip_prefix('=').or(value),
            None => {}
        }
    }
    value.filter(|path| path.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_absolute_value_of_an_option_counts_in_both_spellings() {
        for (args, expected) in [
            ("dockerd --config-file /a --debug", Some("/a")),
            ("dockerd --config-file=/a --config-file=/b --config-files=/c", Some("/b")),
            ("dockerd --config-file daemon.json", None),
            ("dockerd --config-file", None),
        ] {
            assert_eq!(option_in(&args.replace(' ', "\0"), "--config-file"), expected, "{args}");
        }
    }
}
