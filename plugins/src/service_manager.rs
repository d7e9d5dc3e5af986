//! The host's service manager, and its commands.

use std::path::Path;

/// A service manager that overlayd has services for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceManager {
    /// systemd, which is also assumed where none runs.
    Systemd,
    /// OpenRC.
    OpenRc,
}

impl ServiceManager {
    /// The one that has booted this host.
    #[must_use]
    pub(crate) fn of_host() -> Self {
        let is_openrc = Path::new("/run/openrc/softlevel").exists() && !Path::new("/run/systemd/system").exists();
        if is_openrc { Self::OpenRc } else { Self::Systemd }
    }

    /// The command that restarts a service.
    #[must_use]
    pub(crate) fn restart_command(self, service: &str) -> String {
        match self {
            Self::Systemd => format!("systemctl restart {service}"),
            Self::OpenRc => format!("rc-service {service} restart"),
        }
    }
}
