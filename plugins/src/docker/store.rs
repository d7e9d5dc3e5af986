//! Saves what dockerd sent to disk: one fsynced file per pool, network and endpoint, replaced by atomic rename.
//!
//! dockerd sends everything only once and relies on the plugin to remember it when either of them restarts. Ids become
//! file names, so they are checked against an allow-list first.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use overlay_config::durable;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The longest id, in bytes: dockerd's have 64.
const ID_MAX: usize = 128;

/// Whether a text may be an id.
pub(super) fn is_id(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= ID_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
}

/// All objects of one kind, by id.
#[derive(Debug)]
pub(super) struct ObjectStore<T> {
    directory: PathBuf,
    objects: BTreeMap<String, T>,
    /// The ids of the objects whose files are outdated.
    unsaved: BTreeSet<String>,
}

impl<T: Serialize + DeserializeOwned + Clone> ObjectStore<T> {
    /// Loads the stored objects. Files from unfinished writes are removed, and an unreadable file is an error.
    pub(super) fn open(directory: PathBuf) -> io::Result<Self> {
        Self::load(directory, |path, error| {
            Err(io::Error::new(ErrorKind::InvalidData, format!("{}: {error}", path.display())))
        })
    }

    /// Loads objects that can be read from dockerd again. A damaged file is logged and removed.
    pub(super) fn open_cache(directory: PathBuf) -> io::Result<Self> {
        Self::load(directory, |path, error| {
            eprintln!("{} is damaged, and will be read from dockerd again: {error}", path.display());
            fs::remove_file(path)
        })
    }

    fn load(directory: PathBuf, on_damage: impl Fn(&Path, serde_json::Error) -> io::Result<()>) -> io::Result<Self> {
        fs::create_dir_all(&directory)?;
        let mut objects = BTreeMap::new();
        for entry in fs::read_dir(&directory)? {
            let path = entry?.path();
            if let Some(id) = id_of(&path) {
                match serde_json::from_slice(&fs::read(&path)?) {
                    Ok(object) => drop(objects.insert(id.to_owned(), object)),
                    Err(error) => on_damage(&path, error)?,
                }
            } else if path.extension().is_some_and(|extension| extension == "new") {
                fs::remove_file(&path)?;
            }
        }
        Ok(Self { directory, objects, unsaved: BTreeSet::new() })
    }

    /// A file that [`ObjectStore::open`] would refuse. It changes nothing, so another process may call it.
    pub(super) fn damaged_file(directory: &Path) -> Option<PathBuf> {
        let is_damaged = |path: &Path| fs::read(path).is_ok_and(|bytes| serde_json::from_slice::<T>(&bytes).is_err());
        let mut paths = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
        paths.find(|path| id_of(path).is_some() && is_damaged(path))
    }

    pub(super) fn get(&self, id: &str) -> Option<&T> {
        self.objects.get(id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &T)> {
        self.objects.iter()
    }

    /// Saves an object durably. On error the old one is kept.
    pub(super) fn put(&mut self, id: &str, object: T) -> io::Result<()> {
        if !is_id(id) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "the id contains invalid characters"));
        }
        let bytes = serde_json::to_vec_pretty(&object)?;
        durable::replace(&self.path(id), "new", 0o666, |file| file.write_all(&bytes))?;
        self.objects.insert(id.to_owned(), object);
        self.unsaved.remove(id);
        Ok(())
    }

    /// Changes an object durably. Does nothing if it does not exist.
    pub(super) fn change(&mut self, id: &str, change: impl FnOnce(&mut T)) -> io::Result<()> {
        let Some(mut object) = self.objects.get(id).cloned() else { return Ok(()) };
        change(&mut object);
        self.put(id, object)
    }

    /// Changes an object even if the disk is full, for a call that dockerd does not repeat. [`Self::catch_up`] saves it then.
    pub(super) fn change_anyway(&mut self, id: &str, change: impl FnOnce(&mut T)) {
        let Some(object) = self.objects.get_mut(id) else { return };
        change(object);
        if let Err(error) = self.change(id, |_| {}) {
            eprintln!("{} is saved later: {error}", self.path(id).display());
            self.unsaved.insert(id.to_owned());
        }
    }

    /// Saves what could not be saved before, as far as that works now.
    pub(super) fn catch_up(&mut self) {
        for id in std::mem::take(&mut self.unsaved) {
            if self.change(&id, |_| {}).is_err() {
                self.unsaved.insert(id);
            }
        }
    }

    /// Removes an object, if it exists.
    pub(super) fn remove(&mut self, id: &str) -> io::Result<()> {
        if self.objects.contains_key(id) {
            match fs::remove_file(self.path(id)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => sync(&self.directory)?,
            }
            self.objects.remove(id);
        }
        Ok(())
    }

    fn path(&self, id: &str) -> PathBuf {
        self.directory.join(format!("{id}.json"))
    }
}

/// The id of the object in a file, if the file is one of a store.
fn id_of(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.strip_suffix(".json").filter(|stem| is_id(stem))
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_outlive_a_restart_and_torn_files_do_not() {
        let directory = tempfile::tempdir().unwrap();
        let open = || ObjectStore::<u32>::open(directory.path().join("kind"));
        let mut store = open().unwrap();
        store.put("abc", 1).unwrap();
        store.put("def", 2).unwrap();
        store.change("abc", |value| *value = 7).unwrap();
        store.remove("def").unwrap();
        store.remove("def").unwrap();
        store.change("def", |value| *value = 7).unwrap();
        fs::write(directory.path().join("kind/torn.new"), "7").unwrap();
        let again = open().unwrap();
        assert_eq!(again.iter().map(|(id, value)| (id.as_str(), *value)).collect::<Vec<_>>(), [("abc", 7)]);
        assert!(!directory.path().join("kind/torn.new").exists());
        let damaged = || ObjectStore::<u32>::damaged_file(&directory.path().join("kind"));
        assert_eq!(damaged(), None);
        fs::write(directory.path().join("kind/bad.json"), "{").unwrap();
        assert_eq!(open().unwrap_err().kind(), ErrorKind::InvalidData);
        assert_eq!(damaged(), Some(directory.path().join("kind/bad.json")));

        let cache = ObjectStore::<u32>::open_cache(directory.path().join("kind")).unwrap();
        assert_eq!(cache.iter().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["abc"]);
        assert!(!directory.path().join("kind/bad.json").exists());
    }

    #[test]
    fn change_that_the_disk_refuses_holds_and_is_saved_later() {
        let directory = tempfile::tempdir().unwrap();
        let open = || ObjectStore::<u32>::open(directory.path().join("kind")).unwrap();
        let mut store = open();
        store.put("abc", 1).unwrap();
        // Not even root can write a file over a directory.
        fs::create_dir(directory.path().join("kind/abc.new")).unwrap();
        assert!(store.change("abc", |value| *value = 2).is_err(), "the control");
        store.change_anyway("abc", |value| *value = 3);
        store.catch_up();
        assert_eq!(store.get("abc"), Some(&3));

        fs::remove_dir(directory.path().join("kind/abc.new")).unwrap();
        store.catch_up();
        assert_eq!(open().get("abc"), Some(&3));
    }

    #[test]
    fn ids_never_leave_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = ObjectStore::<u32>::open(directory.path().join("kind")).unwrap();
        for id in ["", "..", "../x", "a/b", ".x", "-x", "a b", "a\0b", "ü", &"a".repeat(129)] {
            assert!(store.put(id, 1).is_err(), "{id:?}");
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        assert_eq!(fs::read_dir(directory.path().join("kind")).unwrap().count(), 0);
    }
}
