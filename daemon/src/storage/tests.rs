//! Tests with truncated, altered, foreign and newer state files, and with a failing disk.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use super::*;

const NAME: &str = "thing";

fn open(path: &Path) -> Result<(TwoSlotFile, Option<LoadedState>), StateFileError> {
    TwoSlotFile::open(&Arc::new(StateDir::open(path)?), NAME, 1)
}

fn payload(path: &Path) -> Option<Vec<u8>> {
    open(path).expect("usable state").1.map(|loaded| loaded.payload.to_vec())
}

fn slot(path: &Path, letter: &str) -> PathBuf {
    path.join(format!("{NAME}.{letter}"))
}

fn stored(path: &Path, payloads: &[&[u8]]) {
    let (mut slots, _) = open(path).expect("a fresh directory");
    payloads.iter().for_each(|payload| slots.store(payload).expect("room"));
}

#[test]
fn newest_state_is_found_again_and_erased_state_is_not() {
    let directory = tempfile::tempdir().expect("a directory");
    assert_eq!(payload(directory.path()), None);
    stored(directory.path(), &[b"one", b"two", b""]);
    assert_eq!(payload(directory.path()).as_deref(), Some(&b""[..]));
    stored(directory.path(), &[b"three"]);
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"three"[..]));
    for letter in ["a", "b"] {
        let mode = fs::metadata(slot(directory.path(), letter)).expect("a slot").permissions().mode();
        assert_eq!(mode & 0o7777, 0o600);
    }
    open(directory.path()).expect("usable").0.erase().expect("removable");
    assert_eq!(payload(directory.path()), None);
}

#[test]
fn every_single_byte_changed_in_one_copy_is_seen_and_loses_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"older", b"the newest state"]);
    let whole = fs::read(slot(directory.path(), "a")).expect("a slot");
    for letter in ["a", "b"] {
        for place in 0..whole.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut bytes = whole.clone();
                bytes[place] ^= flip;
                fs::write(slot(directory.path(), letter), &bytes).expect("writable");
                let loaded = open(directory.path()).expect("the other copy is whole").1.expect("state");
                assert_eq!(&**loaded.payload, b"the newest state", "byte {place} of {letter}");
                let damage = loaded.damage.expect("damage is told");
                assert!(damage.contains(&format!("{NAME}.{letter}")), "{damage}");
                // The copy was repaired.
                assert!(open(directory.path()).expect("usable").1.expect("state").damage.is_none());
            }
        }
    }
}

#[test]
fn every_single_byte_changed_in_both_copies_is_refused_and_left_alone() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"the newest state"]);
    let whole = fs::read(slot(directory.path(), "a")).expect("a slot");
    for place in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[place] ^= 0x20;
        for letter in ["a", "b"] {
            fs::write(slot(directory.path(), letter), &bytes).expect("writable");
        }
        let error = open(directory.path()).expect_err("no copy is whole");
        assert!(matches!(error, StateFileError::Damaged { .. }), "byte {place}: {error}");
        assert_eq!(fs::read(slot(directory.path(), "a")).expect("still there"), bytes);
    }
    for letter in ["a", "b"] {
        fs::write(slot(directory.path(), letter), &whole).expect("writable");
    }
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"the newest state"[..]), "the control");
}

#[test]
fn every_truncation_is_seen_and_loses_nothing_while_the_other_copy_is_whole() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"older", b"the newest state"]);
    let whole = fs::read(slot(directory.path(), "b")).expect("a slot");
    for length in 0..whole.len() {
        for letter in ["a", "b"] {
            fs::write(slot(directory.path(), letter), &whole[..length]).expect("writable");
            assert_eq!(payload(directory.path()).as_deref(), Some(&b"the newest state"[..]), "{length} of {letter}");
        }
        for letter in ["a", "b"] {
            fs::write(slot(directory.path(), letter), &whole[..length]).expect("writable");
        }
        assert!(matches!(open(directory.path()), Err(StateFileError::Damaged { .. })), "{length} bytes");
        for letter in ["a", "b"] {
            fs::write(slot(directory.path(), letter), &whole).expect("writable");
        }
    }
    let longer = [whole.as_slice(), b"!"].concat();
    fs::write(slot(directory.path(), "a"), longer).expect("writable");
    assert!(open(directory.path()).expect("usable").1.expect("state").damage.is_some(), "surplus bytes are damage");
}

#[test]
fn crash_between_the_two_copies_leaves_the_newer_one() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"old"]);
    let old = fs::read(slot(directory.path(), "b")).expect("a slot");
    stored(directory.path(), &[b"new"]);
    fs::write(slot(directory.path(), "b"), &old).expect("writable");
    fs::write(directory.path().join(format!("{NAME}.b.new")), b"half").expect("a leftover");
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"new"[..]));
    // Both copies are the same again, and later changes count as later.
    fs::remove_file(slot(directory.path(), "a")).expect("removable");
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"new"[..]));
    stored(directory.path(), &[b"newer"]);
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"newer"[..]));
}

#[test]
fn state_of_a_newer_release_is_refused_and_never_overwritten() {
    let directory = tempfile::tempdir().expect("a directory");
    let state = Arc::new(StateDir::open(directory.path()).expect("own directory"));
    let (mut newer, _) = TwoSlotFile::open(&state, NAME, 2).expect("a fresh directory");
    newer.store(b"of tomorrow").expect("room");
    let before = fs::read(slot(directory.path(), "a")).expect("a slot");
    let error = open(directory.path()).expect_err("a newer file");
    assert!(matches!(error, StateFileError::Newer { version: 2, known: 1, .. }), "{error}");
    assert_eq!(error.to_api().code, "STATE_NEWER");
    // Refused even beside an intact copy of this release, which would be outdated.
    fs::remove_file(slot(directory.path(), "b")).expect("removable");
    assert!(matches!(open(directory.path()), Err(StateFileError::Newer { .. })));
    assert_eq!(fs::read(slot(directory.path(), "a")).expect("a slot"), before);
    let (_, loaded) = TwoSlotFile::open(&state, NAME, 3).expect("a later release reads it");
    assert_eq!(&**loaded.expect("state").payload, b"of tomorrow");
}

#[test]
fn damaged_file_has_the_way_back_that_fits_it() {
    let next =
        |name: &str| StateFileError::Damaged { path: Path::new("/state").join(name), why: String::new() }.to_api().next;
    assert!(next("membership").contains("join again"));
    assert!(next("issuer").contains("ca import") && next("issuer").contains("never put old copies back"));
    assert!(!next("limits").contains("join") && !next("limits").contains("import"));
}

#[test]
fn copy_of_another_file_is_damage() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"mine"]);
    let state = Arc::new(StateDir::open(directory.path()).expect("own directory"));
    for letter in ["a", "b"] {
        fs::copy(slot(directory.path(), letter), directory.path().join(format!("other.{letter}"))).expect("copied");
    }
    assert!(matches!(TwoSlotFile::open(&state, "other", 1), Err(StateFileError::Damaged { .. })));
}

#[test]
fn directory_that_others_may_write_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let inner = directory.path().join("state");
    fs::create_dir(&inner).expect("a directory");
    for mode in [0o770, 0o702, 0o777] {
        fs::set_permissions(&inner, Permissions::from_mode(mode)).expect("chmod");
        let error = StateDir::open(&inner).expect_err("others may write");
        assert!(matches!(error, StateFileError::Writable { .. }), "{mode:o}: {error}");
        assert_eq!(error.to_api().code, "STATE_FOREIGN");
    }
    fs::set_permissions(&inner, Permissions::from_mode(0o755)).expect("chmod");
    StateDir::open(&inner).expect("others may look");
}

#[test]
fn link_to_the_directory_is_followed() {
    let directory = tempfile::tempdir().expect("a directory");
    let [inner, link] = ["state", "link"].map(|name| directory.path().join(name));
    fs::create_dir(&inner).expect("a directory");
    symlink(&inner, &link).expect("a link");
    fs::set_permissions(&inner, Permissions::from_mode(0o777)).expect("chmod");
    assert!(matches!(StateDir::open(&link), Err(StateFileError::Writable { .. })));
    fs::set_permissions(&inner, Permissions::from_mode(0o700)).expect("chmod");
    stored(&link, &[b"mine"]);
    assert_eq!(payload(&inner).as_deref(), Some(&b"mine"[..]));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn link_of_another_user_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let link = directory.path().join("link");
    symlink(directory.path(), &link).expect("a link");
    std::os::unix::fs::lchown(&link, Some(65534), None).expect("chown");
    assert!(matches!(StateDir::open(&link), Err(StateFileError::Foreign { owner: 65534, .. })));
}

#[test]
fn link_or_pipe_or_open_file_in_place_of_a_slot_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"mine"]);
    let moved = directory.path().join("kept");
    let path = slot(directory.path(), "a");
    fs::rename(&path, &moved).expect("moved");
    symlink(&moved, &path).expect("a link");
    assert!(matches!(open(directory.path()), Err(StateFileError::Io { .. })));
    fs::remove_file(&path).expect("removed");
    assert!(Command::new("mkfifo").arg(&path).status().expect("mkfifo runs").success());
    assert!(matches!(open(directory.path()), Err(StateFileError::NotRegular(_))));
    fs::remove_file(&path).expect("removed");
    fs::rename(&moved, &path).expect("moved back");
    fs::set_permissions(&path, Permissions::from_mode(0o666)).expect("chmod");
    assert!(matches!(open(directory.path()), Err(StateFileError::Writable { .. })));
    fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("chmod");
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"mine"[..]), "the control");
}

#[test]
fn leftover_link_of_another_hand_is_not_written_through() {
    let directory = tempfile::tempdir().expect("a directory");
    let victim = directory.path().join("victim");
    fs::write(&victim, b"precious").expect("written");
    symlink(&victim, directory.path().join(format!("{NAME}.a.new"))).expect("a link");
    stored(directory.path(), &[b"mine"]);
    assert_eq!(fs::read(&victim).expect("still there"), b"precious");
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"mine"[..]));
}

/// A mount that is removed on drop.
struct Mount(PathBuf);

impl Mount {
    fn new(arguments: &[&str], at: &Path) -> Self {
        let status = Command::new("mount").args(arguments).arg(at).status().expect("mount runs");
        assert!(status.success(), "mount {arguments:?}");
        Self(at.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn files_of_another_user_are_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"mine"]);
    let path = slot(directory.path(), "b");
    std::os::unix::fs::chown(&path, Some(65_534), None).expect("chown");
    assert!(matches!(open(directory.path()), Err(StateFileError::Foreign { owner: 65_534, own: 0, .. })));
    std::os::unix::fs::chown(&path, Some(0), None).expect("chown");
    assert_eq!(payload(directory.path()).as_deref(), Some(&b"mine"[..]), "the control");
    std::os::unix::fs::chown(directory.path(), Some(65_534), None).expect("chown");
    let error = open(directory.path()).expect_err("a foreign directory");
    assert_eq!(
        (error.to_api().code.as_str(), matches!(error, StateFileError::Foreign { .. })),
        ("STATE_FOREIGN", true)
    );
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn full_disk_refuses_the_change_keeps_the_old_state_and_takes_it_once_there_is_room() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("disk");
    fs::create_dir(&path).expect("a directory");
    let _disk = Mount::new(&["-t", "tmpfs", "-o", "size=128k,mode=0700", "tmpfs"], &path);
    let (mut slots, _) = open(&path).expect("a fresh disk");
    slots.store(b"old").expect("room");
    let filler = path.join("filler");
    let full = fs::write(&filler, vec![0; 1 << 20]).expect_err("the disk is small");
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    let error = slots.store(&[7; 8192]).expect_err("no room");
    assert!(matches!(&error, StateFileError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull));
    assert_eq!(error.to_api().code, "IO");
    assert_eq!(payload(&path).as_deref(), Some(&b"old"[..]));
    assert!(!path.join(format!("{NAME}.a.new")).exists(), "half a file takes room");
    fs::remove_file(&filler).expect("removable");
    slots.store(b"new").expect("room again");
    assert_eq!(payload(&path).as_deref(), Some(&b"new"[..]));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn read_only_disk_can_be_read_and_refuses_changes() {
    let directory = tempfile::tempdir().expect("a directory");
    stored(directory.path(), &[b"old"]);
    fs::write(slot(directory.path(), "b"), b"damaged").expect("writable");
    let path = directory.path().to_owned();
    {
        let _mount = Mount::new(&["-o", "bind,ro", path.to_str().expect("text")], &path);
        let (mut slots, loaded) = open(&path).expect("readable");
        let loaded = loaded.expect("state");
        assert_eq!(&**loaded.payload, b"old");
        assert!(loaded.damage.is_some());
        let error = slots.store(b"new").expect_err("read-only");
        assert!(
            matches!(&error, StateFileError::Io { source, .. } if source.kind() == std::io::ErrorKind::ReadOnlyFilesystem)
        );
    }
    assert_eq!(payload(&path).as_deref(), Some(&b"old"[..]));
    stored(&path, &[b"new"]);
    assert_eq!(payload(&path).as_deref(), Some(&b"new"[..]));
}
