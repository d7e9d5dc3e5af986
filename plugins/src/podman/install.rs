//! Installs the plugin where podman looks for it, and uninstalls it.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use overlay_control::{ApiError, Code};
use overlay_wire::ShellWord;

use super::membership::NetworkMemberships;
use super::{DRIVER, settings};
use crate::cni_install::{check_program, failed, read_if_there, replace};

/// The plugin's program.
pub const PROGRAM: &str = "overlay-podman";
/// Where Quadlet looks for the administrator's units.
const QUADLET: &str = "/etc/containers/systemd";
/// The kinds of Quadlet units that call the plugin.
const KINDS: [&str; 4] = ["container", "kube", "network", "pod"];
/// The drop-in added to each of these units.
const DROP_IN: &str = "# Written by `overlayctl plugin podman install`: at boot, containers wait for the overlay.\n\
                     [Unit]\nAfter=overlayd.service\n";

/// The settings of an installation.
#[derive(Debug, Clone)]
pub struct PodmanInstall {
    program: PathBuf,
    /// Where podman looks for plugins.
    plugins: PathBuf,
    quadlet: PathBuf,
}

impl PodmanInstall {
    /// Plans to link `program` into the given plugin directory, or else into the first one in podman's configuration.
    #[must_use]
    pub fn new(program: PathBuf, plugins: Option<PathBuf>) -> Self {
        Self { program, plugins: plugins.unwrap_or_else(settings::plugins), quadlet: QUADLET.into() }
    }

    /// Links the program and orders Quadlet's units after the daemon. Safe to repeat. Returns one line per change.
    ///
    /// # Errors
    /// When something else is already at one of the paths, or a file cannot be written.
    pub fn install(&self) -> Result<Vec<String>, ApiError> {
        check_program(&self.program, PROGRAM)?;
        let (link, mut changes) = (self.plugins.join(DRIVER), Vec::new());
        // Check every path before changing any.
        let linked = linked(&link)?;
        let mut missing = Vec::new();
        for file in self.drop_ins() {
            match read_if_there(&file)? {
                None => missing.push(file),
                Some(text) if text == DROP_IN => {}
                Some(_) => return Err(foreign(&file)),
            }
        }
        if linked.as_ref() != Some(&self.program) {
            let _ = fs::remove_file(&link);
            make(&link, || symlink(&self.program, &link))?;
            changes.push(format!("{} -> {}", link.display(), self.program.display()));
        }
        for file in missing {
            make(&file, || replace(&file, DROP_IN))?;
            changes.push(format!("{} written", file.display()));
        }
        Ok(changes)
    }

    /// Whether the link and all drop-ins exist.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        let is_linked = linked(&self.plugins.join(DRIVER)).is_ok_and(|program| program.as_ref() == Some(&self.program));
        is_linked && self.drop_ins().iter().all(|file| file.exists())
    }

    /// The directory with the networks of root's podman.
    #[must_use]
    pub fn networks_directory() -> PathBuf {
        settings::networks()
    }

    /// The values in containers.conf that hold ranges for podman's own networks, as TOML.
    #[must_use]
    pub fn subnet_settings() -> Vec<String> {
        settings::subnets()
    }

    /// Removes what [`Self::install`] created and nothing else. Safe to repeat. Returns one line per change.
    ///
    /// # Errors
    /// When a file cannot be read or removed.
    pub fn remove(&self) -> Result<Vec<String>, ApiError> {
        let mut ours = Vec::new();
        // podman's configuration may have changed since.
        for link in [self.plugins.as_path(), Path::new(settings::PLUGINS)].map(|directory| directory.join(DRIVER)) {
            if linked(&link).is_ok_and(|program| program.is_some()) && !ours.contains(&link) {
                ours.push(link);
            }
        }
        for file in self.drop_ins() {
            ours.extend((read_if_there(&file)?.as_deref() == Some(DROP_IN)).then_some(file));
        }
        let remove = |file: PathBuf| {
            fs::remove_file(&file).map_err(|error| failed(&file, &error))?;
            // Fails, as it should, while anything else is in there.
            let _ = file.parent().map(fs::remove_dir);
            Ok(format!("{} removed", file.display()))
        };
        ours.into_iter().map(remove).collect()
    }

    /// Returns a line of advice for each podman network that needs the plugin.
    #[must_use]
    pub fn networks_left() -> Vec<String> {
        let mut names: Vec<String> =
            NetworkMemberships::default().of_podman().into_iter().map(|one| one.name).collect();
        names.sort_unstable();
        let describe = |name| {
            format!(
                "no container can start in podman's network {name} now; to remove it: podman network rm {}",
                ShellWord(&name)
            )
        };
        names.into_iter().map(describe).collect()
    }

    /// The names of podman's overlay networks, if podman cannot find the plugin.
    #[must_use]
    pub fn networks_without_plugin() -> Vec<String> {
        if settings::plugin_path().iter().any(|directory| directory.join(DRIVER).exists()) {
            return Vec::new();
        }
        NetworkMemberships::default().of_podman().into_iter().map(|network| network.name).collect()
    }

    fn drop_ins(&self) -> [PathBuf; 4] {
        KINDS.map(|kind| self.quadlet.join(format!("{kind}.d/50-overlayd.conf")))
    }
}

/// The target of one of our symbolic links, or `None` if the path does not exist.
fn linked(link: &Path) -> Result<Option<PathBuf>, ApiError> {
    match fs::read_link(link) {
        Ok(program) if program.ends_with(PROGRAM) => Ok(Some(program)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() != io::ErrorKind::InvalidInput => Err(failed(link, &error)),
        _ => Err(foreign(link)),
    }
}

fn make(path: &Path, write: impl FnOnce() -> io::Result<()>) -> Result<(), ApiError> {
    path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| write()).map_err(|error| failed(path, &error))
}

fn foreign(path: &Path) -> ApiError {
    let what = format!("{} was not written by overlayctl", path.display());
    ApiError::new(Code::Conflict, what, "it would be lost", "move it away")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_others_stop_the_installation_before_anything_is_changed() {
        let directory = tempfile::tempdir().unwrap();
        let [program, plugins, quadlet] = [PROGRAM, "plugins", "quadlet"].map(|name| directory.path().join(name));
        let plan = PodmanInstall { program, plugins, quadlet };
        assert_eq!(plan.install().unwrap_err().code.as_str(), Code::NotFound.name());
        fs::write(&plan.program, "").unwrap();
        let [link, last] = [plan.plugins.join(DRIVER), plan.drop_ins()[3].clone()];
        for (theirs, ours) in [(&link, &last), (&last, &link)] {
            make(theirs, || fs::write(theirs, "theirs")).unwrap();
            assert_eq!(plan.install().unwrap_err().code.as_str(), Code::Conflict.name());
            assert!(!ours.exists() && fs::read_to_string(theirs).unwrap() == "theirs");
            fs::remove_file(theirs).unwrap();
        }
        assert_eq!([plan.install().unwrap().len(), plan.install().unwrap().len()], [5, 0]);
    }
}
