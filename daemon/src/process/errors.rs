//! The errors that prevent a start, as the user sees them.

use std::fs::File;
use std::io;
use std::path::Path;

use overlay_config::ConfigProblems;
use overlay_config::secret::SecretFileError;
use overlay_control::{ApiError, Code};

use overlay_forwarder::device::DeviceError;
use overlay_forwarder::underlay::SocketError;
use overlay_wire::ShellWord;

pub(crate) fn internal(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::Internal, what, error.to_string(), "report this with the log lines around it")
}

pub(crate) fn plumbing_error(error: &overlay_plumbing::PlumbingError) -> ApiError {
    ApiError::new(Code::Plumbing, "host networking cannot be set up", error.to_string(), error.next())
}

pub(crate) fn socket_error(error: SocketError) -> ApiError {
    let what = error.to_string();
    match error {
        SocketError::PortInUse(port) => ApiError::new(
            Code::PortInUse,
            what,
            "another daemon or program listens there",
            format!("find it with `ss -ulnp sport = :{port}`, or set overlay.listen_port"),
        ),
        SocketError::PortNotPermitted(port) => ApiError::new(
            Code::Capability,
            what,
            "ports below 1024 need CAP_NET_BIND_SERVICE",
            format!(
                "set overlay.listen_port above 1023, or add AmbientCapabilities=CAP_NET_BIND_SERVICE and CapabilityBoundingSet=\
                 CAP_NET_BIND_SERVICE in a drop-in of overlayd.service to use {port}"
            ),
        ),
        SocketError::NotPermitted(_) => capability(what),
        SocketError::Io { .. } => ApiError::new(Code::Io, "the underlay sockets cannot be opened", what, "see dmesg"),
    }
}

pub(crate) fn capability(what: String) -> ApiError {
    ApiError::new(
        Code::Capability,
        what,
        "overlayd needs CAP_NET_ADMIN and CAP_NET_RAW",
        "start it as root or by its systemd unit, which grants both",
    )
}

pub(crate) fn device_error(error: DeviceError) -> ApiError {
    let what = error.to_string();
    match error {
        DeviceError::NoTunDriver => ApiError::new(
            Code::TunMissing,
            what,
            "the kernel's TUN driver is not loaded, or the container has no such device",
            "run `modprobe tun`; in a container pass --device /dev/net/tun",
        ),
        DeviceError::NotPermitted { .. } => {
            tun_refused(what, File::options().read(true).write(true).open("/dev/net/tun").err())
        }
        DeviceError::Busy { name } => ApiError::new(
            Code::TunInUse,
            what,
            "two programs cannot share it",
            format!("stop the other program, or set overlay.interface to a name other than {name}"),
        ),
        DeviceError::Name { .. } => ApiError::new(
            Code::Config,
            what,
            "Linux allows 1 to 15 bytes without `/` and spaces",
            "set overlay.interface to such a name",
        ),
        DeviceError::Io { .. } => ApiError::new(Code::Io, "the TUN device cannot be opened", what, "see dmesg"),
    }
}

/// Why the kernel refused a TUN device. Opening `/dev/net/tun` needs no capability, so a failure to open it has another cause.
fn tun_refused(what: String, opening: Option<io::Error>) -> ApiError {
    let (why, next) = match opening.and_then(|error| error.raw_os_error()) {
        Some(libc::EACCES) => (
            "the daemon's user may not open /dev/net/tun",
            "run `chmod 666 /dev/net/tun`, which is its usual mode; creating a device still needs CAP_NET_ADMIN",
        ),
        Some(libc::EPERM) => (
            "the container or unit that overlayd runs in may not use /dev/net/tun",
            "pass --device /dev/net/tun to the container, or set DeviceAllow=/dev/net/tun in the unit",
        ),
        _ => return capability(what),
    };
    ApiError::new(Code::Capability, what, why, next)
}

/// The remedy for a key file that only has the wrong mode or owner. Replacing such a key would be a mistake.
pub(crate) fn key_remedy(error: &SecretFileError) -> Option<String> {
    match error {
        SecretFileError::Mode { path, .. } => Some(format!("run `chmod 600 {}`", ShellWord(path.display()))),
        SecretFileError::Io { path, error } if error.kind() == io::ErrorKind::PermissionDenied => {
            Some(format!("give it to the daemon's user: `chown overlay: {}`", ShellWord(path.display())))
        }
        _ => None,
    }
}

/// Why a file of the configuration cannot be used.
pub(crate) fn config_error(path: &Path, problems: &ConfigProblems) -> ApiError {
    let next = match problems.forbidden_file() {
        Some(file) => {
            format!("let the daemon's user read it: `chmod 644 {}`; the file holds no secrets", ShellWord(&file))
        }
        None => "correct the lines listed and try again; overlayd --check FILE checks without starting".to_owned(),
    };
    ApiError::new(Code::Config, format!("{} cannot be used", path.display()), problems.to_string(), next)
}

/// Shortens an error for quoting in another message: its first three problems, on one line.
pub(crate) fn on_one_line(error: &ApiError) -> ApiError {
    let mut lines = error.why.lines().map(|line| line.trim_start_matches(overlay_config::ConfigProblem::TAG));
    let first = lines.by_ref().take(3).collect::<Vec<_>>().join("; ");
    let why = match lines.count() {
        0 => first,
        more => format!("{first}; and {more} more"),
    };
    ApiError { why, ..error.clone() }
}

/// A part of the daemon has stopped before it answered.
pub(crate) fn ended(part: &str) -> ApiError {
    ApiError::new(Code::Internal, format!("the {part} does not answer"), "it is stopping", "try again after a restart")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tun_that_cannot_be_opened_is_not_blamed_on_capabilities() {
        let next = |code: Option<i32>| tun_refused(String::new(), code.map(io::Error::from_raw_os_error)).next;
        assert!(next(Some(libc::EACCES)).contains("chmod 666"));
        assert!(next(Some(libc::EPERM)).contains("--device"));
        assert_eq!(next(None), capability(String::new()).next);
    }

    #[test]
    fn file_that_may_not_be_read_asks_for_permission_and_not_for_corrections() {
        let path = Path::new("/f");
        let next = |kind: io::ErrorKind| config_error(path, &ConfigProblems::unreadable(path, &kind.into())).next;
        assert!(next(io::ErrorKind::PermissionDenied).contains("`chmod 644 /f`"));
        assert!(next(io::ErrorKind::InvalidData).starts_with("correct"));
    }
}
