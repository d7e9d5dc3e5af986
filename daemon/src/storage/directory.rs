//! The state directory and single files in it.
//!
//! The directory is opened once and checked: it belongs to the daemon's user and nobody else may write to it. Files are
//! reached through that descriptor and never through links, so that nobody can put another file in their place.
//!
//! The migration *stages* its files: they are read as if they were written, and go to disk in their order before any of them changes
//! again. So a host also runs on migrated state while its disk is full, or while its predecessor may still need the old files.
//! In the latter case the staged files are *held*: changes to them stay in memory too.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use overlay_config::durable::{self, FileReplacement};
use overlay_control::{ApiError, Code};
use overlay_wire::ShellWord;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{AtFlags, Mode, OFlags, fsync, openat, unlinkat};
use zeroize::Zeroizing;

/// Why state cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateFileError {
    /// The system refused.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The directory or file belongs to another user.
    #[error("{path} belongs to user {owner}, and the daemon runs as user {own}")]
    Foreign {
        /// The file or directory.
        path: PathBuf,
        /// Its owner.
        owner: u32,
        /// The daemon's user.
        own: u32,
    },
    /// The directory or file is writable by group or others.
    #[error("{path} has mode {mode:04o}, so others may write to it")]
    Writable {
        /// The file or directory.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The file is a directory, device or pipe, or larger than any state.
    #[error("{0} is not a regular file of usual size")]
    NotRegular(PathBuf),
    /// The file was written by a newer release.
    #[error("{path} has version {version}, this release knows {known}")]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its version.
        version: u16,
        /// The newest version known here.
        known: u16,
    },
    /// Neither slot holds an intact copy.
    #[error("no copy of {path} is intact: {why}")]
    Damaged {
        /// The file's path without the slot suffix.
        path: PathBuf,
        /// The damage in each slot.
        why: String,
    },
}

impl StateFileError {
    /// The error as it is shown.
    #[must_use]
    pub(crate) fn to_api(&self) -> ApiError {
        let why = self.to_string();
        match self {
            Self::Io { path, .. } => ApiError::new(
                Code::Io,
                format!("cannot use {}", path.display()),
                why,
                "free disk space, or make the state directory writable for the daemon's user",
            ),
            Self::Foreign { path, .. } => ApiError::new(
                Code::StateForeign,
                "the state is not the daemon's own",
                why,
                format!(
                    "chown it to the daemon's user: `chown -R overlay {}` under the shipped unit",
                    ShellWord(path.display())
                ),
            ),
            Self::Writable { path, .. } => ApiError::new(
                Code::StateForeign,
                "the state is not the daemon's own",
                why,
                format!("look at what is in there, then `chmod go-w {}`", ShellWord(path.display())),
            ),
            Self::NotRegular(path) => ApiError::new(
                Code::StateForeign,
                "the state is not the daemon's own",
                why,
                format!("look at {} and move it away", path.display()),
            ),
            Self::Newer { path, .. } => ApiError::new(
                Code::StateNewer,
                format!("{} was written by a newer release", path.display()),
                why,
                "start the newer release again, and leave the file where it is",
            ),
            Self::Damaged { path, .. } => {
                ApiError::new(Code::StateDamaged, format!("{} is damaged", path.display()), why, recovery_advice(path))
            }
        }
    }
}

/// Recovery advice for a state file without an intact copy. An old copy of the issuer's would assign subnets twice.
fn recovery_advice(path: &Path) -> &'static str {
    match path.file_name().and_then(OsStr::to_str) {
        Some("membership") => {
            "move membership.a and membership.b away and join again; on the only issuer look into docs/guide/operations.md first"
        }
        Some("issuer") => {
            "move issuer.a and issuer.b away and `overlayctl ca import` on a member; never put old copies back"
        }
        _ => "move both copies away; docs/reference/state-files.md says what was in them",
    }
}

/// The state directory, opened and checked.
#[derive(Debug)]
pub(crate) struct StateDir {
    fd: OwnedFd,
    path: PathBuf,
    staged: Mutex<StagedFiles>,
    released: Condvar,
}

#[derive(Debug, Default)]
struct StagedFiles {
    files: VecDeque<StagedFile>,
    is_held: bool,
}

/// A file that is not on disk yet.
#[derive(Debug)]
struct StagedFile {
    name: String,
    /// `None` for a removal.
    bytes: Option<Zeroizing<Vec<u8>>>,
}

impl StateDir {
    /// Opens the directory, which must be there. A link to it is followed if the link belongs to root or to the daemon's user.
    ///
    /// # Errors
    /// When it cannot be opened, it or the link to it belongs to another user, or others may write to it.
    pub(crate) fn open(path: &Path) -> Result<Self, StateFileError> {
        let failed = |source| StateFileError::Io { path: path.to_owned(), source };
        let own = rustix::process::geteuid().as_raw();
        // Without a trailing slash, which would hide a link.
        let mut target: PathBuf = path.components().collect();
        let found = target.symlink_metadata().map_err(failed)?;
        if found.is_symlink() {
            if ![0, own].contains(&found.uid()) {
                return Err(StateFileError::Foreign { path: target, owner: found.uid(), own });
            }
            target = target.canonicalize().map_err(failed)?;
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::open(&target, flags, Mode::empty()).map_err(|error| failed(error.into()))?;
        let directory = Self { fd, path: path.to_owned(), staged: Mutex::default(), released: Condvar::new() };
        let file = File::from(directory.fd.try_clone().map_err(directory.io(""))?);
        let metadata = file.metadata().map_err(directory.io(""))?;
        check_owner(&target, &metadata)?;
        Ok(directory)
    }

    /// Its path.
    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The path of a file in it, for messages.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        if name.is_empty() { self.path.clone() } else { self.path.join(name) }
    }

    fn io(&self, name: &str) -> impl FnOnce(io::Error) -> StateFileError {
        let path = self.file(name);
        move |source| StateFileError::Io { path, source }
    }

    /// Reads a file of at most `most` bytes; `None` when there is none.
    ///
    /// # Errors
    /// When it cannot be read, is a link or no regular file, is too large, or is not the daemon's own.
    pub(crate) fn read(&self, name: &str, most: u64) -> Result<Option<Zeroizing<Vec<u8>>>, StateFileError> {
        if let Some(staged) = self.staged.lock().files.iter().find(|staged| staged.name == name) {
            return Ok(staged.bytes.clone());
        }

        // O_NONBLOCK keeps a FIFO from blocking the open; it does nothing for a regular file.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match openat(&self.fd, name, flags, Mode::empty()) {
            Ok(fd) => File::from(fd),
            Err(rustix::io::Errno::NOENT) => return Ok(None),
            Err(error) => return Err(self.io(name)(error.into())),
        };
        let metadata = file.metadata().map_err(self.io(name))?;
        if !metadata.is_file() || metadata.len() > most {
            return Err(StateFileError::NotRegular(self.file(name)));
        }
        check_owner(&self.file(name), &metadata)?;
        let mut bytes = Zeroizing::new(Vec::with_capacity(metadata.len() as usize + 1));
        file.take(most + 1).read_to_end(&mut bytes).map_err(self.io(name))?;
        if bytes.len() as u64 > most {
            return Err(StateFileError::NotRegular(self.file(name)));
        }
        Ok(Some(bytes))
    }

    /// Replaces a file of mode 0600: after any crash it holds the old bytes or the new ones.
    ///
    /// # Errors
    /// When it cannot be written; the old file is still in place then, unless only the last fsync failed.
    pub(crate) fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), StateFileError> {
        if let StagedFiles { files, is_held: true } = &mut *self.staged.lock()
            && let Some(staged) = files.iter_mut().find(|staged| staged.name == name)
        {
            staged.bytes = Some(Zeroizing::new(bytes.to_vec()));
            return Ok(());
        }
        self.replace_with(name, |file| file.write_all(bytes))
    }

    /// Like [`Self::replace`], with contents that `fill` writes.
    ///
    /// # Errors
    /// As [`Self::replace`], and when `fill` fails.
    pub(crate) fn replace_with(
        &self,
        name: &str,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> Result<(), StateFileError> {
        if self.staged.lock().files.iter().any(|staged| staged.name == name) {
            self.write_staged()?;
        }
        self.write(name, fill)
    }

    /// Stages a file's new contents, or its removal.
    pub(super) fn stage(&self, name: String, bytes: Option<Zeroizing<Vec<u8>>>) {
        self.staged.lock().files.push_back(StagedFile { name, bytes });
    }

    /// Keeps the staged files off the disk until [`Self::release_staged`].
    pub(crate) fn hold_staged(&self) {
        self.staged.lock().is_held = true;
    }

    pub(crate) fn release_staged(&self) {
        self.staged.lock().is_held = false;
        self.released.notify_all();
    }

    /// Blocks while staged files are held. Call it before a change to one that will be acknowledged.
    pub(crate) fn await_release(&self) {
        self.released.wait_while(&mut self.staged.lock(), |staged| staged.is_held);
    }

    /// Writes the staged files in their order, unless they are held.
    ///
    /// # Errors
    /// When one cannot be written. It stays staged, with all that follow it.
    pub(crate) fn write_staged(&self) -> Result<(), StateFileError> {
        let mut staged = self.staged.lock();
        while !staged.is_held
            && let Some(StagedFile { name, bytes }) = staged.files.front()
        {
            match bytes {
                Some(bytes) => self.write(name, |file| file.write_all(bytes))?,
                None if durable::are_writes_forbidden() => {
                    return Err(self.io(name)(io::Error::other("another daemon may still need it")));
                }
                None => self.unlink(name)?,
            }
            staged.files.pop_front();
        }
        Ok(())
    }

    fn write(&self, name: &str, fill: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), StateFileError> {
        let temporary = format!("{name}.new");
        let file = FileReplacement {
            directory: self.fd.as_fd(),
            name: name.as_ref(),
            temporary: temporary.as_ref(),
            mode: 0o600,
        };
        file.write(fill).map_err(self.io(name))
    }

    /// Removes a file; one that is not there is no error.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn remove(&self, name: &str) -> Result<(), StateFileError> {
        self.staged.lock().files.retain(|staged| staged.name != name);
        self.unlink(name)
    }

    fn unlink(&self, name: &str) -> Result<(), StateFileError> {
        match unlinkat(&self.fd, name, AtFlags::empty()) {
            Ok(()) | Err(rustix::io::Errno::NOENT) => fsync(&self.fd).map_err(|error| self.io(name)(error.into())),
            Err(error) => Err(self.io(name)(error.into())),
        }
    }
}

fn check_owner(path: &Path, metadata: &std::fs::Metadata) -> Result<(), StateFileError> {
    let own = rustix::process::geteuid().as_raw();
    if metadata.uid() != own {
        return Err(StateFileError::Foreign { path: path.to_owned(), owner: metadata.uid(), own });
    }
    if metadata.mode() & 0o022 != 0 {
        return Err(StateFileError::Writable { path: path.to_owned(), mode: metadata.mode() & 0o7777 });
    }
    Ok(())
}
