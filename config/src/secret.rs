//! Secret files. They are read only if no one else can read them, and written so that no one else ever can.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

/// The largest secret file read, in bytes: much larger than any key, yet small enough to be harmless.
const MAX_SECRET_BYTES: u64 = 4096;

/// Why a secret file was refused.
#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    /// The file could not be opened, read or written. A symbolic link fails here.
    #[error("{path}: {error}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// The path names a directory, device or pipe.
    #[error("{0} is not a regular file")]
    NotRegular(PathBuf),
    /// Others may read or change the file.
    #[error("{path} has mode {mode:04o}; a secret must be readable by its owner alone: chmod 600 {path}")]
    Mode {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The file is larger than any secret.
    #[error("{0} is larger than 4096 bytes")]
    TooLarge(PathBuf),
    /// The content is not a key.
    #[error("{0} does not hold a key; expected 44 characters of base64 (32 bytes)")]
    NotAKey(PathBuf),
}

/// Reads a secret file of mode 0600 or 0400, refusing links and special files.
///
/// # Errors
/// When the file cannot be read, is not regular, may be read by others, or is too large.
pub fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretFileError> {
    let io_error = |error| SecretFileError::Io { path: path.to_owned(), error };
    // O_NONBLOCK keeps a FIFO from blocking the open; it does nothing for a regular file.
    let file =
        OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).map_err(io_error)?;
    let metadata = file.metadata().map_err(io_error)?;
    if !metadata.is_file() {
        return Err(SecretFileError::NotRegular(path.to_owned()));
    }
    let mode = metadata.mode() & 0o7777;
    if mode != 0o600 && mode != 0o400 {
        return Err(SecretFileError::Mode { path: path.to_owned(), mode });
    }
    if metadata.len() > MAX_SECRET_BYTES {
        return Err(SecretFileError::TooLarge(path.to_owned()));
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_SECRET_BYTES as usize + 1));
    file.take(MAX_SECRET_BYTES + 1).read_to_end(&mut bytes).map_err(io_error)?;
    if bytes.len() as u64 > MAX_SECRET_BYTES {
        return Err(SecretFileError::TooLarge(path.to_owned()));
    }
    Ok(bytes)
}

/// Reads a 32-byte key in base64, as [`write_key`] and `wg genkey` write it.
///
/// # Errors
/// As [`read`], and when the content is not a key.
pub fn read_key(path: &Path) -> Result<Zeroizing<[u8; 32]>, SecretFileError> {
    let bytes = read(path)?;
    let text = bytes.trim_ascii();
    let mut key = Zeroizing::new([0; 32]);
    match STANDARD.decode_slice(text, key.as_mut_slice()) {
        Ok(32) if text.len() == 44 => Ok(key),
        _ => Err(SecretFileError::NotAKey(path.to_owned())),
    }
}

/// Writes a 32-byte key in base64 to a new file of mode 0600, never overwriting an existing file. The file gets its
/// name only once it is complete, so a failure or power cut leaves no file under that name.
///
/// # Errors
/// When the file exists or cannot be written.
pub fn write_key(path: &Path, key: &[u8; 32]) -> Result<(), SecretFileError> {
    let mut text = Zeroizing::new(STANDARD.encode(key));
    text.push('\n');
    write_new(path, |file| file.write_all(text.as_bytes()))
        .map_err(|error| SecretFileError::Io { path: path.to_owned(), error })
}

fn write_new(path: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_string_lossy();
    let fresh = path.with_file_name(format!(".{name}.{}", std::process::id()));
    // A killed process with the same id may have left this file.
    let _ = fs::remove_file(&fresh);
    let placed = (|| {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&fresh)?;
        fill(&mut file)?;
        file.sync_all()?;
        // Unlike a rename, this replaces nothing.
        fs::hard_link(&fresh, path)
    })();
    let _ = fs::remove_file(&fresh);
    placed?;
    match path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn written_key_reads_back_and_is_never_overwritten() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("key");
        write_key(&path, &[9; 32]).expect("a new file is written");
        assert_eq!(*read_key(&path).expect("the key is read"), [9; 32]);
        assert!(matches!(write_key(&path, &[1; 32]), Err(SecretFileError::Io { .. })));
        assert_eq!(*read_key(&path).expect("the key is read"), [9; 32]);
    }

    #[test]
    fn file_that_cannot_be_written_whole_is_not_there() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("key");
        let full = |file: &mut File| {
            file.write_all(b"half")?;
            Err(io::ErrorKind::StorageFull.into())
        };
        assert_eq!(write_new(&path, full).expect_err("a full disk").kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read_dir(directory.path()).expect("readable").count(), 0, "something is left");
        write_key(&path, &[9; 32]).expect("there is room again");
        assert_eq!(fs::read_dir(directory.path()).expect("readable").count(), 1);
    }

    #[test]
    fn file_others_may_read_is_refused_with_its_mode() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("key");
        write_key(&path, &[9; 32]).expect("a new file is written");
        for mode in [0o640, 0o604, 0o660, 0o700, 0o4600] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("chmod");
            assert!(matches!(read(&path), Err(SecretFileError::Mode { mode: seen, .. }) if seen == mode), "{mode:o}");
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o400)).expect("chmod");
        assert!(read(&path).is_ok());
    }

    #[test]
    fn link_directory_large_and_foreign_content_are_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("key");
        write_key(&path, &[9; 32]).expect("a new file is written");
        let link = directory.path().join("link");
        symlink(&path, &link).expect("a link");
        assert!(matches!(read(&link), Err(SecretFileError::Io { .. })));
        assert!(matches!(read(directory.path()), Err(SecretFileError::NotRegular(_))));
        std::fs::write(&path, "not a key").expect("write");
        assert!(matches!(read_key(&path), Err(SecretFileError::NotAKey(_))));
        std::fs::write(&path, vec![b'A'; 5000]).expect("write");
        assert!(matches!(read(&path), Err(SecretFileError::TooLarge(_))));
    }
}
