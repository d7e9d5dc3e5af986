//! Enables and disables the Docker plugin through its systemd socket unit, or its OpenRC service.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use overlay_control::{ApiError, Code};

use crate::docker::firewall;
use crate::service_manager::ServiceManager;

/// The program's file name.
pub const PROGRAM: &str = "overlay-docker";
/// The unit that is switched on.
pub const SOCKET_UNIT: &str = "overlay-docker.socket";
/// The unit that the socket starts.
pub const SERVICE_UNIT: &str = "overlay-docker.service";
/// The service under OpenRC, and the link that starts it at boot.
const OPENRC_SCRIPT: &str = "/etc/init.d/overlay-docker";
const OPENRC_LINK: &str = "/etc/runlevels/default/overlay-docker";
/// The directories that may contain units.
const UNIT_DIRS: [&str; 3] = ["/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// The settings of an installation.
#[derive(Debug, Clone)]
pub struct DockerInstall {
    /// The installed program.
    pub program: PathBuf,
}

impl DockerInstall {
    /// Makes the service manager open the plugin's socket, now and at every boot, before dockerd starts. Safe to repeat. Returns
    /// one line per change.
    ///
    /// # Errors
    /// When the program or its services are missing, or the service manager refuses.
    pub fn install(&self) -> Result<Vec<String>, ApiError> {
        if !self.program.is_file() {
            let why = format!("{} does not exist", self.program.display());
            return Err(missing(&format!("the program {PROGRAM}"), &why));
        }
        let manager = ServiceManager::of_host();
        check_services(manager)?;
        if Self::is_installed() {
            return Ok(Vec::new());
        }

        let service = match manager {
            ServiceManager::Systemd => {
                run(&["systemctl", "enable", "--now", SOCKET_UNIT])?;
                SOCKET_UNIT
            }
            ServiceManager::OpenRc => {
                run(&["rc-update", "add", PROGRAM, "default"])?;
                run(&["rc-service", PROGRAM, "start"])?;
                PROGRAM
            }
        };
        Ok(vec![
            format!("{service} is on: Docker has the driver `overlayd`"),
            "next: docker network create -d overlayd --ipam-driver overlayd NAME".to_owned(),
        ])
    }

    /// Whether the plugin is on, now and at every boot.
    #[must_use]
    pub fn is_installed() -> bool {
        let manager = ServiceManager::of_host();
        is_enabled(manager) && is_running(manager)
    }

    /// Disables the plugin. Networks that use it remain, but do not work until it is enabled again. Returns one line
    /// per change.
    ///
    /// # Errors
    /// When the service manager refuses.
    pub fn remove(&self) -> Result<Vec<String>, ApiError> {
        let mut changes = Vec::new();
        let manager = ServiceManager::of_host();
        if check_services(manager).is_ok() && (is_enabled(manager) || is_running(manager)) {
            let service = match manager {
                ServiceManager::Systemd => {
                    run(&["systemctl", "disable", "--now", SOCKET_UNIT])?;
                    run(&["systemctl", "stop", SERVICE_UNIT])?;
                    SOCKET_UNIT
                }
                ServiceManager::OpenRc => {
                    run(&["rc-service", PROGRAM, "stop"])?;
                    if is_enabled(manager) {
                        run(&["rc-update", "delete", PROGRAM, "default"])?;
                    }
                    PROGRAM
                }
            };
            changes.push(format!("{service} is off"));
        }
        if firewall::remove_rules() > 0 {
            changes.push("the rules in iptables' FORWARD chain are removed".to_owned());
        }
        Ok(changes)
    }
}

fn check_services(manager: ServiceManager) -> Result<(), ApiError> {
    let has_unit = |name: &&str| UNIT_DIRS.iter().any(|directory| Path::new(directory).join(name).is_file());
    match manager {
        ServiceManager::Systemd => match [SOCKET_UNIT, SERVICE_UNIT].into_iter().find(|unit| !has_unit(unit)) {
            Some(unit) => Err(missing(&format!("the unit {unit}"), "it is in none of systemd's directories")),
            None => Ok(()),
        },
        ServiceManager::OpenRc if Path::new(OPENRC_SCRIPT).is_file() => Ok(()),
        ServiceManager::OpenRc => Err(missing(OPENRC_SCRIPT, "only the tarball has the services for OpenRC")),
    }
}

fn is_enabled(manager: ServiceManager) -> bool {
    match manager {
        ServiceManager::Systemd => run(&["systemctl", "is-enabled", "--quiet", SOCKET_UNIT]).is_ok(),
        ServiceManager::OpenRc => Path::new(OPENRC_LINK).exists(),
    }
}

fn is_running(manager: ServiceManager) -> bool {
    match manager {
        ServiceManager::Systemd => run(&["systemctl", "is-active", "--quiet", SOCKET_UNIT]).is_ok(),
        ServiceManager::OpenRc => run(&["rc-service", PROGRAM, "status"]).is_ok(),
    }
}

fn run(args: &[&str]) -> Result<(), ApiError> {
    let failed = |why: String| {
        let next =
            format!("run as root on a host with systemd or OpenRC, or start `{PROGRAM}` before dockerd yourself");
        ApiError::new(Code::Io, format!("`{}` failed", args.join(" ")), why, next)
    };
    let output = Command::new(args[0]).args(&args[1..]).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ")))
}

fn missing(what: &str, why: &str) -> ApiError {
    ApiError::new(Code::NotFound, format!("{what} is missing"), why, "install the package again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_program_is_named_before_anything_is_done() {
        let plan = DockerInstall { program: "/nonexistent/overlay-docker".into() };
        let error = plan.install().unwrap_err();
        assert_eq!(error.code.as_str(), "NOT_FOUND");
        assert!(error.why.contains("/nonexistent/overlay-docker"), "{}", error.why);
    }
}
