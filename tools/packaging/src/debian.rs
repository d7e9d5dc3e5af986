//! Debian's packages of another architecture or suite, unpacked into a directory. Nothing is installed, and none of their scripts runs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::platform::{Architecture, needed_libraries};
use crate::process::run;

/// Unpacks the package `$1` into the current directory, and records it where `dpkg-query --admindir` finds it.
const UNPACK: &str = r#"
set -e
name=$(dpkg-deb --field "$1" Package)
dpkg-deb --fsys-tarfile "$1" | tar -xv --keep-directory-symlink >listed
sed 's|^\.||; s|/$||; /^$/d' listed >"var/lib/dpkg/info/$name.list"
{ dpkg-deb --field "$1"; printf 'Status: install ok unpacked\n\n'; } >>var/lib/dpkg/status
"#;

/// Where packages come from.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// Their architecture.
    pub architecture: Architecture,
    /// A suite of the Debian archive that this machine installs from; `None` for this machine's own sources.
    pub suite: Option<&'a str>,
}

/// The address of the Debian archive that this machine installs from.
///
/// # Errors
/// When its sources name none.
pub fn mirror() -> Result<String> {
    let mut command = Command::new("apt-get");
    command.args(["indextargets", "--no-release-info", "--format", "$(REPO_URI) $(RELEASE)"]);
    let sources = run(command.args(["Created-By: Packages", "Component: main"]))?;
    let is_archive = |(address, release): &(&str, &str)| {
        let last = address.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        last.contains("debian") && !address.contains("security") && !release.contains('-')
    };
    let found = sources.lines().filter_map(|line| line.split_once(' ')).find(is_archive);
    Ok(found.context("apt's sources name no Debian archive")?.0.to_owned())
}

/// Fetches packages and all that they need into `directory`, and returns the root that has them.
///
/// # Errors
/// When apt cannot fetch them.
pub fn unpack(Origin { architecture, suite }: Origin<'_>, packages: &[&str], directory: &Path) -> Result<PathBuf> {
    let root = directory.join("root");
    for part in ["lists/partial", "archives/partial", "root/var/lib/dpkg/info"] {
        fs::create_dir_all(directory.join(part))?;
    }
    for merged in ["bin", "sbin", "lib", "lib64"] {
        fs::create_dir_all(root.join("usr").join(merged))?;
        symlink(format!("usr/{merged}"), root.join(merged))?;
    }
    let (name, place) = (architecture.debian_name(), directory.display());
    let mut options = vec![
        format!("APT::Architecture={name}"),
        format!("APT::Architectures={name}"),
        format!("Dir::State={place}"),
        format!("Dir::State::lists={place}/lists"),
        "Dir::State::status=/dev/null".to_owned(),
        format!("Dir::Cache={place}"),
        format!("Dir::Cache::archives={place}/archives"),
        "Debug::NoLocking=true".to_owned(),
        "Acquire::Retries=3".to_owned(),
    ];
    if let Some(suite) = suite {
        // The index of a suite in development is valid for a week, and a mirror may be older. Its signature is still checked.
        let checks = "check-valid-until=no signed-by=/usr/share/keyrings/debian-archive-keyring.gpg";
        fs::write(directory.join("sources.list"), format!("deb [{checks}] {} {suite} main\n", mirror()?))?;
        options
            .extend([format!("Dir::Etc::sourcelist={place}/sources.list"), "Dir::Etc::sourceparts=/dev/null".into()]);
    }
    let apt = |words: &[&str]| {
        run(Command::new("apt-get").arg("-qq").args(options.iter().flat_map(|option| ["-o", option])).args(words))
    };
    apt(&["update"])
        .and_then(|_| apt(&[&["--no-install-recommends", "--download-only", "install"], packages].concat()))
        .with_context(|| {
            format!("this machine's sources for apt must have {} for {name}", suite.unwrap_or("packages"))
        })?;
    for entry in fs::read_dir(directory.join("archives"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            run(Command::new("sh").args(["-c", UNPACK, "sh"]).arg(&path).current_dir(&root))?;
        }
    }
    for fetched in ["lists", "archives"] {
        fs::remove_dir_all(directory.join(fetched))?;
    }
    Ok(root)
}

/// The shared libraries that files of a root load, with the loader itself. All paths are as seen from inside the root.
pub(crate) fn libraries(architecture: Architecture, root: &Path, files: &BTreeSet<PathBuf>) -> Result<Vec<PathBuf>> {
    let directory = PathBuf::from(format!("/lib/{}-linux-gnu", architecture.name()));
    let mut found = BTreeSet::new();
    let mut pending: Vec<PathBuf> = files.iter().filter(|file| !file.starts_with("/etc")).cloned().collect();
    while let Some(file) = pending.pop() {
        let needed = needed_libraries(&real_path(root, &file)?)?;
        pending.extend(needed.iter().map(|name| directory.join(name)).filter(|path| found.insert(path.clone())));
    }
    let loader = match architecture {
        Architecture::X86_64 => "/lib64/ld-linux-x86-64.so.2",
        Architecture::Aarch64 => "/lib/ld-linux-aarch64.so.1",
    };
    Ok(found.into_iter().chain([loader.into()]).collect())
}

/// Where a file of a root really is on this machine. An absolute link leads to a place inside the root.
pub(crate) fn real_path(root: &Path, file: &Path) -> Result<PathBuf> {
    let mut path = root.join(file.strip_prefix("/")?);
    // As many links as Linux follows.
    for _ in 0..40 {
        let Ok(target) = fs::read_link(&path) else {
            return path.canonicalize().with_context(|| format!("cannot find {}", path.display()));
        };
        path = target.strip_prefix("/").map_or_else(|_| path.with_file_name(&target), |inside| root.join(inside));
    }
    bail!("{} is a loop of links", file.display())
}
