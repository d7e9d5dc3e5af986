//! A socket as a file, open to root and the group `overlay`.

use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use overlay_control::api::ApiError;
use overlay_control::codes::Code;

use super::access::AccessControl;

/// Why the socket cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BindError {
    #[error("another daemon answers on {0}")]
    InUse(PathBuf),
    #[error("{0} exists and is not a socket")]
    NotASocket(PathBuf),
    #[error("socket {path}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

impl BindError {
    /// The error as it is shown.
    pub(crate) fn to_api(&self) -> ApiError {
        let what = self.to_string();
        match self {
            Self::InUse(_) => ApiError::new(
                Code::SocketInUse,
                what,
                "two daemons cannot share a control socket",
                "stop the other daemon, or set paths.socket",
            ),
            Self::NotASocket(path) => ApiError::new(
                Code::Io,
                what,
                "it may hold something of value, so it is left alone",
                format!("move {} away, or set paths.socket", path.display()),
            ),
            Self::Io { path, error } => ApiError::new(
                Code::Io,
                what,
                error.to_string(),
                format!("check that the directory of {} exists and belongs to the daemon's user", path.display()),
            ),
        }
    }
}

/// Opens a non-blocking socket with mode 0660 and the group `overlay`, if that exists. Replaces a stale socket, but not one that answers.
///
/// # Errors
/// When another daemon answers there or the system refuses.
pub(crate) fn bind(path: &Path, access: &AccessControl) -> Result<UnixListener, BindError> {
    bind_for(path, 0o660, access.socket_gid())
}

/// Like [`bind`], for a socket that is open only to root and the daemon's user.
///
/// # Errors
/// As there.
pub(crate) fn bind_private(path: &Path) -> Result<UnixListener, BindError> {
    bind_for(path, 0o600, None)
}

fn bind_for(path: &Path, mode: u32, group: Option<u32>) -> Result<UnixListener, BindError> {
    let io_error = |error| BindError::Io { path: path.to_owned(), error };
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io_error(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => return Err(BindError::NotASocket(path.to_owned())),
        Ok(_) => match UnixStream::connect(path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
            Ok(_) => return Err(BindError::InUse(path.to_owned())),
            Err(error) => return Err(io_error(error)),
        },
    }
    // Made under another name and moved, so that nobody connects before owner and mode are right.
    let fresh = path.with_extension(format!("new.{}", std::process::id()));
    let _ = std::fs::remove_file(&fresh);
    let listener = UnixListener::bind(&fresh).map_err(io_error)?;
    let placed = std::fs::set_permissions(&fresh, std::fs::Permissions::from_mode(mode)).and_then(|()| {
        if let Some(gid) = group
            && let Err(error) = std::os::unix::fs::chown(&fresh, None, Some(gid))
        {
            // Only root may give a file to a group it is not in; members of the group then have no access.
            tracing::warn!(%error, gid, path = %path.display(), "the socket's group could not be set");
        }
        listener.set_nonblocking(true)?;
        std::fs::rename(&fresh, path)
    });
    if let Err(error) = placed {
        let _ = std::fs::remove_file(&fresh);
        return Err(io_error(error));
    }
    Ok(listener)
}
