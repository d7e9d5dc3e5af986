//! The files of the source tree, which may be a clone, a shallow clone or an unpacked archive.

use anyhow::{Result, ensure};
use overlay_netns_harness::{run, workspace};
use std::path::Path;
use std::process::Command;

/// The files whose path from the root has this start and this end. Files that Git ignores are left out.
pub(crate) fn files(start: &str, end: &str) -> Result<Vec<String>> {
    let mut files = match git(&["ls-files", "-z", "--cached", "--others", "--exclude-standard"]) {
        Ok(listed) => listed.split_terminator('\0').map(str::to_owned).collect(),
        Err(_) => walk(workspace(), "")?,
    };
    files.retain(|file| file.starts_with(start) && file.ends_with(end) && workspace().join(file).is_file());
    Ok(files)
}

/// Whether Git knows all commits that lead to this tree.
pub(super) fn has_history() -> bool {
    git(&["rev-parse", "--is-shallow-repository"]).is_ok_and(|answer| answer.trim() == "false")
}

/// Runs Git in this tree. A checkout that merely surrounds the tree belongs to another project.
pub(crate) fn git(words: &[&str]) -> Result<String> {
    ensure!(workspace().join(".git").exists(), "{} is not a Git checkout", workspace().display());
    run(Command::new("git").current_dir(workspace()).args(words))
}

/// The files below a directory of the tree, without build directories.
fn walk(root: &Path, directory: &str) -> Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let name = entry.file_name();
        let path = format!("{directory}{}", name.display());
        if !entry.file_type()?.is_dir() {
            files.push(path);
        } else if name != ".git" && name != "target" {
            files.extend(walk(root, &format!("{path}/"))?);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_without_git_is_listed_without_its_build_directory() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["wire/src", "target/debug"] {
            std::fs::create_dir_all(root.path().join(directory)).unwrap();
            std::fs::write(root.path().join(directory).join("lib.rs"), "").unwrap();
        }
        assert_eq!(walk(root.path(), "").unwrap(), ["wire/src/lib.rs"]);
    }
}
