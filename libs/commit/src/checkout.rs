//! Reads the commit of a Git checkout from its files (gitrepository-layout(5)).
//!
//! `cargo install --git` works without the program `git`, and `git` refuses a checkout of another user. So it is only asked
//! about references that are not kept in plain files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// What a checkout says.
#[derive(Debug, Default)]
pub(crate) struct Checkout {
    /// The full hash.
    pub(crate) commit: Option<String>,
    /// Existing files, of which one changes or goes away when the commit changes.
    pub(crate) files: Vec<PathBuf>,
}

impl Checkout {
    /// Reads the checkout whose top directory is `root`. One that merely surrounds `root` belongs to another project.
    pub(crate) fn read(root: &Path) -> Self {
        let own = match line(&root.join(".git")) {
            Some(link) => root.join(link.trim_start_matches("gitdir: ")),
            None => root.join(".git"),
        };
        let Some(head) = line(&own.join("HEAD")) else { return Self::default() };
        let common = line(&own.join("commondir")).map_or_else(|| own.clone(), |path| own.join(path));
        let mut files = vec![own.join("HEAD")];
        let commit = match head.strip_prefix("ref: ") {
            None => Some(head.clone()),
            Some(branch) if common.join(branch).is_file() => {
                files.push(common.join(branch));
                line(&common.join(branch))
            }
            Some(branch) => {
                // The next commit leaves a packed reference as it is, but it is logged.
                files.extend([common.join("packed-refs"), own.join("logs/HEAD"), common.join("reftable/tables.list")]);
                packed(&common, branch).or_else(|| ask_git(root))
            }
        };
        files.retain(|file| file.is_file());
        Self { commit: commit.filter(|commit| is_hash(commit)), files }
    }
}

/// Whether a text is a hash, whole or abbreviated.
pub(crate) fn is_hash(text: &str) -> bool {
    text.len() >= 7 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn line(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_owned())
}

fn packed(common: &Path, branch: &str) -> Option<String> {
    let text = fs::read_to_string(common.join("packed-refs")).ok()?;
    let mut references = text.lines().filter_map(|line| line.split_once(' '));
    references.find(|(_, name)| *name == branch).map(|(hash, _)| hash.to_owned())
}

fn ask_git(root: &Path) -> Option<String> {
    let output = Command::new("git").args(["rev-parse", "--verify", "HEAD"]).current_dir(root).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn git(directory: &Path, line: &str) -> String {
        let mut command = Command::new("git");
        command.env("GIT_CONFIG_GLOBAL", "/dev/null").env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE");
        command.args(["-c", "user.name=a", "-c", "user.email=a@example.org"]).args(line.split(' '));
        let output = command.current_dir(directory).output().expect("git is installed");
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Checks the commit, makes another one, and checks that a watched file shows it.
    fn follows(root: &Path) {
        let found = Checkout::read(root);
        assert_eq!(found.commit, Some(git(root, "rev-parse HEAD")));
        let contents = || found.files.iter().map(|file| fs::read(file).ok()).collect::<Vec<_>>();
        let before = contents();
        git(root, "status");
        assert_eq!(contents(), before);
        git(root, "commit --allow-empty -m next");
        assert_ne!(contents(), before, "{found:?}");
    }

    #[test]
    fn commit_is_followed_on_a_branch_packed_detached_and_in_a_worktree() {
        let directory = tempfile::tempdir().expect("a directory");
        git(directory.path(), "init main");
        let root = directory.path().join("main");
        git(&root, "commit --allow-empty -m first");
        follows(&root);
        git(&root, "pack-refs --all");
        follows(&root);
        git(&root, "worktree add ../other");
        follows(&directory.path().join("other"));
        git(&root, "checkout --detach");
        follows(&root);
    }

    #[test]
    fn sources_inside_another_checkout_have_no_commit() {
        let directory = tempfile::tempdir().expect("a directory");
        git(directory.path(), "init");
        assert_eq!(Checkout::read(directory.path()).commit, None, "nothing is committed yet");
        git(directory.path(), "commit --allow-empty -m first");
        let unpacked = directory.path().join("unpacked");
        fs::create_dir(&unpacked).expect("a directory");
        assert_eq!(Checkout::read(&unpacked).commit, None);
    }
}
