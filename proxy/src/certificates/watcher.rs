//! Notices the first change to a directory and its files, at a cost that does not grow with their number.
//!
//! inotify(7) watches every name on the way to a file, also behind symbolic links. It misses some changes, such as
//! those by another client of a network file system. So each check also compares the metadata of a few files, in turns.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;

/// The watched files whose metadata one check compares. That takes about a millisecond.
const FILES_PER_CHECK: usize = 200;
/// The most events that one check reads. More count as a change.
const MAX_EVENTS: usize = 16_384;
/// The most symbolic links that Linux follows in one path.
const MAX_LINKS: usize = 40;

/// The metadata that changes whenever a file does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileVersion {
    inode: u64,
    length: u64,
    changed_s: i64,
    changed_ns: i64,
}

impl FileVersion {
    pub(super) fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self {
            inode: metadata.ino(),
            length: metadata.len(),
            changed_s: metadata.ctime(),
            changed_ns: metadata.ctime_nsec(),
        })
    }
}

/// A change may lead links elsewhere, so a watcher must be replaced once it has reported one.
#[derive(Debug)]
pub(super) struct DirectoryWatcher {
    notifications: Result<InotifyWatches, Errno>,
    /// The paths that inotify covers. The first is checked next.
    watched: VecDeque<KnownPath>,
    /// The paths that every check compares: the directory itself, and those that inotify has refused.
    polled: Vec<KnownPath>,
    last_refusal: Option<Errno>,
}

#[derive(Debug)]
struct KnownPath {
    path: PathBuf,
    version: Option<FileVersion>,
}

impl DirectoryWatcher {
    /// Watches the list of a directory's entries. The directory need not exist.
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            notifications: InotifyWatches::open(directory),
            watched: VecDeque::new(),
            polled: vec![KnownPath::new(directory)],
            last_refusal: None,
        }
    }

    /// Watches a path whose parent is watched already. Call it before reading the path, which need not exist.
    pub(super) fn insert(&mut self, path: &Path) {
        let result = match &mut self.notifications {
            Ok(notifications) => notifications.watch_path(path),
            Err(error) => Err(*error),
        };

        match result {
            Ok(()) => self.watched.push_back(KnownPath::new(path)),
            Err(error) => {
                self.last_refusal = Some(error);
                self.polled.push(KnownPath::new(path));
            }
        }
    }

    /// The error of inotify, if it has refused so many paths that checks are costly.
    pub(super) fn costly_refusal(&self) -> Option<Errno> {
        if self.polled.len() > FILES_PER_CHECK { self.last_refusal } else { None }
    }

    /// Returns whether anything may have changed.
    pub(super) fn check(&mut self) -> bool {
        if self.notifications.as_ref().is_ok_and(InotifyWatches::take_change) {
            return true;
        }

        let count = self.watched.len().min(FILES_PER_CHECK);
        let has_changed = self.watched.range(..count).chain(&self.polled).any(KnownPath::has_changed);
        self.watched.rotate_left(count);
        has_changed
    }
}

impl KnownPath {
    fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), version: FileVersion::of(path) }
    }

    fn has_changed(&self) -> bool {
        FileVersion::of(&self.path) != self.version
    }
}

type WatchDescriptor = i32;

#[derive(Debug)]
struct InotifyWatches {
    inotify: OwnedFd,
    /// The directory in which every name matters.
    root: WatchDescriptor,
    /// The names that matter in the other directories.
    names: HashMap<WatchDescriptor, HashSet<OsString>>,
}

impl InotifyWatches {
    fn open(directory: &Path) -> Result<Self, Errno> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let root = watch_directory(&inotify, directory)?;
        Ok(Self { inotify, root, names: HashMap::new() })
    }

    /// Watches the last name of a path. If that is a link, it also watches each name on the way to the target.
    fn watch_path(&mut self, path: &Path) -> Result<(), Errno> {
        let mut pending = vec![path.to_owned()];
        let mut links = 0;

        while let Some(path) = pending.pop() {
            let Some((parent, name)) = path.parent().zip(path.file_name()) else { continue };
            match watch_directory(&self.inotify, parent) {
                Ok(descriptor) if descriptor == self.root => {}
                Ok(descriptor) => {
                    self.names.entry(descriptor).or_default().insert(name.to_owned());
                }
                // The name at which the path ends is watched already.
                Err(Errno::NOENT | Errno::NOTDIR) => return Ok(()),
                Err(error) => return Err(error),
            }

            let Ok(target) = fs::read_link(parent.join(name)) else { continue };
            links += 1;
            if links > MAX_LINKS {
                return Err(Errno::LOOP);
            }

            let target = parent.join(target);
            let unwatched = target.ancestors().take_while(|ancestor| !parent.starts_with(ancestor));
            pending.extend(unwatched.map(Path::to_owned));
        }

        Ok(())
    }

    /// Reads the queued events, and returns whether any matters.
    fn take_change(&self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);

        for _ in 0..MAX_EVENTS {
            match events.next() {
                Ok(event) if self.matters(&event) => return true,
                Ok(_) => {}
                Err(error) => return error != Errno::AGAIN,
            }
        }
        true
    }

    fn matters(&self, event: &inotify::Event<'_>) -> bool {
        // An event without a name is about a directory itself, or says that events were lost.
        let Some(name) = event.file_name() else { return true };
        let name = OsStr::from_bytes(name.to_bytes());

        event.wd() == self.root || self.names.get(&event.wd()).is_some_and(|names| names.contains(name))
    }
}

fn watch_directory(inotify: &OwnedFd, directory: &Path) -> Result<WatchDescriptor, Errno> {
    let changes = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MODIFY | WatchFlags::ATTRIB;
    inotify::add_watch(inotify, directory, changes | WatchFlags::ONLYDIR)
}

#[cfg(test)]
mod tests;
