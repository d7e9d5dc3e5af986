//! The ways in which tools replace a file, among so many others that it is not checked soon.

use std::os::unix::fs::{PermissionsExt as _, symlink};

use tempfile::TempDir;

use super::*;

/// The checks that pass before the file of a test is checked.
const EARLIER_CHECKS: usize = 4;

/// A temporary directory, in which `certs` is watched.
struct Tree(TempDir);

impl Tree {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Returns a path, and makes its parent.
    fn path(&self, name: &str) -> PathBuf {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    /// Makes a file, or lengthens it in place.
    fn write(&self, name: &str) {
        let old = fs::read_to_string(self.path(name)).unwrap_or_default();
        fs::write(self.path(name), old + "more").unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn link(&self, name: &str, target: &str) {
        symlink(target, self.path("new-link")).unwrap();
        self.rename("new-link", name);
    }

    #[track_caller]
    fn watch(&self, names: &[&str]) -> DirectoryWatcher {
        let directory = self.path("certs");
        let mut watcher = DirectoryWatcher::new(&directory);
        for number in 0..EARLIER_CHECKS * FILES_PER_CHECK {
            watcher.insert(&directory.join(number.to_string()));
        }
        for name in names {
            watcher.insert(&directory.join(name));
        }

        assert!(!watcher.check());
        watcher
    }

    #[track_caller]
    fn assert_noticed(&self, names: &[&str], change: impl FnOnce()) {
        let mut watcher = self.watch(names);
        change();
        assert!(watcher.check());
    }
}

#[test]
fn changed_plain_file_is_noticed_at_once() {
    let tree = Tree::new();
    let names = ["a.pem"];
    let private = fs::Permissions::from_mode(0o600);
    tree.write("certs/a.pem");
    tree.write("next");

    tree.assert_noticed(&names, || tree.write("certs/a.pem"));
    tree.assert_noticed(&names, || tree.write("certs/b.pem"));
    tree.assert_noticed(&names, || tree.rename("next", "certs/a.pem"));
    tree.assert_noticed(&names, || fs::set_permissions(tree.path("certs/a.pem"), private).unwrap());
    tree.assert_noticed(&names, || fs::remove_file(tree.path("certs/a.pem")).unwrap());
}

#[test]
fn change_behind_the_links_of_certbot_is_noticed_at_once() {
    let tree = Tree::new();
    let names = ["a", "a/fullchain.pem"];
    tree.write("certbot/archive/a/1.pem");
    tree.link("certbot/live/a/fullchain.pem", "../../archive/a/1.pem");
    tree.link("certs/a", tree.path("certbot/live/a/").to_str().unwrap());

    tree.assert_noticed(&names, || tree.write("certbot/archive/a/1.pem"));
    tree.assert_noticed(&names, || tree.link("certbot/live/a/fullchain.pem", "../../archive/a/2.pem"));
    tree.assert_noticed(&names, || tree.write("certbot/archive/a/2.pem"));
    tree.assert_noticed(&names, || tree.rename("certbot", "backup"));
    tree.assert_noticed(&names, || tree.rename("backup", "certbot"));
}

#[test]
fn updated_volume_of_kubernetes_is_noticed_at_once() {
    let tree = Tree::new();
    tree.write("certs/a/..1/tls.crt");
    tree.write("certs/a/..2/tls.crt");
    tree.link("certs/a/..data", "..1");
    tree.link("certs/a/tls.crt", "..data/tls.crt");

    tree.assert_noticed(&["a", "a/tls.crt"], || tree.link("certs/a/..data", "..2"));
}

#[test]
fn directory_that_appears_or_is_replaced_is_noticed_at_once() {
    let tree = Tree::new();
    tree.write("first/a.pem");
    tree.write("second/a.pem");

    tree.assert_noticed(&[], || tree.link("certs", "first"));
    tree.assert_noticed(&[], || tree.link("certs", "second"));
    tree.assert_noticed(&[], || {
        tree.rename("second", "old");
        tree.rename("first", "second");
    });
}

#[test]
fn change_without_an_event_is_noticed_in_its_turn() {
    let tree = Tree::new();
    tree.write("certs/a.pem");
    fs::hard_link(tree.path("certs/a.pem"), tree.path("elsewhere")).unwrap();
    let mut watcher = tree.watch(&["a.pem"]);

    tree.write("elsewhere");

    for _ in 1..EARLIER_CHECKS {
        assert!(!watcher.check());
    }
    assert!(watcher.check());
}

#[test]
fn files_that_inotify_refuses_are_compared_at_every_check() {
    let tree = Tree::new();
    tree.write("certs/a.pem");
    let mut watcher = tree.watch(&[]);
    assert_eq!(watcher.costly_refusal(), None);

    watcher.notifications = Err(Errno::NOSPC);
    for _ in 0..FILES_PER_CHECK {
        watcher.insert(&tree.path("certs/a.pem"));
    }
    tree.write("certs/a.pem");

    assert!(watcher.check());
    assert_eq!(watcher.costly_refusal(), Some(Errno::NOSPC));
}

#[test]
fn reads_neighbours_and_loops_of_links_are_no_change() {
    let tree = Tree::new();
    tree.write("store/a.pem");
    tree.link("certs/a.pem", "../store/a.pem");
    tree.link("certs/loop", "../certs/loop");
    let mut watcher = tree.watch(&["a.pem", "loop"]);

    fs::read(tree.path("certs/a.pem")).unwrap();
    tree.write("store/log");

    for _ in 0..=EARLIER_CHECKS {
        assert!(!watcher.check());
    }
}
