//! What overlayd's image takes from this machine: the programs that overlayd starts, and all libraries.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// Files and the Debian packages that have them.
const FILES: [(&str, &str); 5] = [
    // Every table of the plumbing.
    ("/usr/sbin/nft", "nftables"),
    // The names of protocols, which nft reads and prints.
    ("/etc/protocols", "netbase"),
    // For `doctor`.
    ("/bin/ip", "iproute2"),
    // The daemon reads other firewalls' rules with the first, and `doctor --fix` opens their chains with the second.
    ("/usr/sbin/xtables-legacy-multi", "iptables"),
    ("/usr/sbin/xtables-nft-multi", "iptables"),
];
/// The names in `/usr/sbin` under which overlayd starts iptables.
const LINKS: [(&str, &str); 4] = [
    ("iptables-legacy-save", "xtables-legacy-multi"),
    ("ip6tables-legacy-save", "xtables-legacy-multi"),
    ("iptables", "xtables-nft-multi"),
    ("ip6tables", "xtables-nft-multi"),
];

/// Files of this machine, which have the same paths in the image.
#[derive(Debug)]
pub(super) struct Files(BTreeSet<PathBuf>);

impl Files {
    /// Finds the files, with the libraries that they and `own_programs` need.
    pub(super) fn find(own_programs: &[PathBuf]) -> Result<Self> {
        let mut files = BTreeSet::new();
        for (path, package) in FILES {
            ensure!(Path::new(path).is_file(), "the image needs {path}; `apt-get install {package}` provides it");
            files.insert(PathBuf::from(path));
        }
        // nft and iptables load these to print rules that iptables has made.
        let extensions = format!("/usr/lib/{}-linux-gnu/xtables", std::env::consts::ARCH);
        for entry in fs::read_dir(&extensions).with_context(|| format!("cannot list {extensions}"))? {
            let entry = entry?;
            if ["libxt_", "libipt_", "libip6t_"]
                .iter()
                .any(|start| entry.file_name().to_string_lossy().starts_with(start))
            {
                files.insert(entry.path());
            }
        }
        let needed = libraries(files.iter().chain(own_programs))?;
        files.extend(needed);
        Ok(Self(files))
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter()
    }

    /// Copies the files into a tree. A link among them becomes the file that it leads to.
    pub(super) fn copy_to(&self, tree: &Path) -> Result<()> {
        for path in &self.0 {
            let target = tree.join(path.strip_prefix("/")?);
            fs::create_dir_all(target.parent().context("a file has a directory")?)?;
            fs::copy(path, &target).with_context(|| format!("cannot copy {}", path.display()))?;
        }
        LINKS.iter().try_for_each(|(name, program)| Ok(symlink(program, tree.join("usr/sbin").join(name))?))
    }
}

/// The shared libraries that the files load, with the loader itself.
pub(super) fn libraries<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> Result<BTreeSet<PathBuf>> {
    let mut command = Command::new("ldd");
    // Cargo puts its own directories there. The exit code is ignored, because a static file counts as a failure.
    command.env_remove("LD_LIBRARY_PATH").env_remove("LD_PRELOAD").env("LC_ALL", "C").args(files).stdin(Stdio::null());
    parse_ldd(&String::from_utf8_lossy(&command.output().context("ldd did not start")?.stdout))
}

fn parse_ldd(printed: &str) -> Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for line in printed.lines().filter(|line| line.starts_with('\t')) {
        ensure!(!line.contains("not found"), "a library is missing on this machine: {}", line.trim());
        found.extend(line.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_and_loader_are_found_and_a_missing_one_is_an_error() {
        let printed = "/bin/a:\n\tlinux-vdso.so.1 (0x1)\n\tlibc.so.6 => /lib/libc.so.6 (0x2)\n\t/lib64/ld.so.2 (0x3)\n\
                       /bin/b:\n\tstatically linked\n";
        assert_eq!(parse_ldd(printed).unwrap(), ["/lib/libc.so.6", "/lib64/ld.so.2"].map(PathBuf::from).into());
        assert!(parse_ldd("\tlibx.so.1 => not found\n").is_err());
    }
}
