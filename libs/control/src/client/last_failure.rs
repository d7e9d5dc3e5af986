//! The daemon's last fatal error. It is saved beside the control socket, so that a client can say why the daemon is not running.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::api::ApiError;

/// The read limit in bytes, enough for thousands of problems.
const MAX_BYTES: u64 = 1 << 20;

/// Keeps an error for the daemon's user and group to read.
///
/// # Errors
/// When the socket's directory is missing or takes no file.
pub fn store(socket: &Path, error: &ApiError) -> io::Result<()> {
    clear(socket);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path(socket))?;
    file.write_all(&serde_json::to_vec(error)?)?;
    file.set_permissions(Permissions::from_mode(0o640))
}

/// Forgets the error, if there is one.
pub fn clear(socket: &Path) {
    let _ = fs::remove_file(path(socket));
}

/// The error, if there is one that the caller may read.
pub(super) fn load(socket: &Path) -> Option<ApiError> {
    let path = path(socket);
    path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    serde_json::from_reader(io::BufReader::new(File::open(path).ok()?.take(MAX_BYTES))).ok()
}

fn path(socket: &Path) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(".error");
    path.into()
}
