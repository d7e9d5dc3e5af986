//! The errors that prevent a start, as the user sees them.

use std::path::Path;

use overlay_config::Problems;
use overlay_control::{ApiError, Code};

use overlay_forwarder::device::DeviceError;
use overlay_forwarder::underlay::SocketError;

pub(crate) fn internal(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::Internal, what, error.to_string(), "report this with the log lines around it")
}

pub(crate) fn plumbing_error(error: &overlay_plumbing::PlumbingError) -> ApiError {
    ApiError::new(Code::Plumbing, "the host cannot be plumbed", error.to_string(), error.next())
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
        DeviceError::NotPermitted { .. } => capability(what),
        DeviceError::Busy { name } => ApiError::new(
            Code::TunInUse,
            what,
            "two programs cannot share it",
            format!("stop the other program, or set overlay.interface to another name than {name}"),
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

/// Why a file of the configuration cannot be used.
pub(crate) fn config_error(path: &Path, problems: &Problems) -> ApiError {
    ApiError::new(
        Code::Config,
        format!("{} cannot be used", path.display()),
        problems.to_string(),
        "correct the lines named and try again; overlayd --check FILE checks without starting",
    )
}

/// An error fit to be quoted in another message: of a list of problems it keeps the first few, on one line.
pub(crate) fn on_one_line(error: &ApiError) -> ApiError {
    let mut lines = error.why.lines().map(|line| line.trim_start_matches("error[CONFIG]: "));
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
