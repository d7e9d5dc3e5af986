//! The package for a new host: a file that the user names, or the installed release packed again.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use overlay_control::api::ApiError;
use overlay_control::codes::Code;

use super::shell::last_lines;

/// The release that new hosts get.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

macro_rules! released {
    ($($name:literal,)+) => { &[$(($name, include_str!(concat!("../../../../dist/", $name))),)+] };
}

/// The installer and its files, by their names in the tarball. Each way to install puts them elsewhere, and users edit them.
const RELEASED_FILES: &[(&str, &str)] = released![
    "install",
    "needrestart/conf.d/overlayd.conf",
    "network/05-overlayd.network",
    "networkd.conf.d/60-overlayd.conf",
    "openrc/overlay-docker",
    "openrc/overlay-proxy",
    "openrc/overlayd",
    "openrc/supervised",
    "overlay-docker.service",
    "overlay-docker.socket",
    "overlay-mesh-network.service",
    "overlay-mesh.path",
    "overlay-mesh.service",
    "overlay-proxy-network.service",
    "overlay-proxy.path",
    "overlay-proxy.service",
    "overlay-proxy.socket",
    "overlayd.service",
    "sysctl.d/60-overlayd.conf",
    "sysusers.d/overlayd.conf",
];

/// A kind of package.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PackageFormat {
    Deb,
    Rpm,
    Tar,
}

impl PackageFormat {
    pub(super) const ALL: [Self; 3] = [Self::Deb, Self::Rpm, Self::Tar];

    /// Its name in the scripts.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Deb => "deb",
            Self::Rpm => "rpm",
            Self::Tar => "tar",
        }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Deb => "Debian package",
            Self::Rpm => "RPM package",
            Self::Tar => "tarball",
        }
    }

    fn magic(self) -> &'static [u8] {
        match self {
            Self::Deb => b"!<arch>\n",
            Self::Rpm => b"\xed\xab\xee\xdb",
            Self::Tar => b"\x1f\x8b",
        }
    }
}

/// An open package.
pub(super) struct PackageFile {
    pub(super) format: PackageFormat,
    pub(super) file: File,
    pub(super) bytes: u64,
}

impl PackageFile {
    /// Opens the file of `--package`.
    pub(super) fn open(path: &Path) -> Result<Self, ApiError> {
        Self::read(path).map_err(|error| {
            let next = format!("name the .deb, .rpm or .tar.gz of overlayd {VERSION}");
            ApiError::new(Code::Usage, format!("cannot use the package {}", path.display()), error.to_string(), next)
        })
    }

    /// Packs the release that this program belongs to.
    pub(super) fn of_this_host(format: PackageFormat) -> Result<Self, ApiError> {
        Self::pack(format).map_err(|error| {
            let what = format!("cannot make a {} from the files on this host", format.title());
            let next =
                "name the release's file with --package, or install overlayd here again if its files were changed";
            ApiError::new(Code::Io, what, error.to_string(), next)
        })
    }

    fn read(path: &Path) -> io::Result<Self> {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let file = File::open(path)?;
        let mut start = [0; 8];
        let length = file.read_at(&mut start, 0)?;

        let format = PackageFormat::ALL.into_iter().find(|format| start[..length].starts_with(format.magic()));
        let format = format.ok_or_else(|| io::Error::other("its content is not that of a package"))?;
        Ok(Self { format, bytes: file.metadata()?.len(), file })
    }

    fn pack(format: PackageFormat) -> io::Result<Self> {
        let work = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir()?;
        for (name, text) in RELEASED_FILES {
            let path = work.path().join("overlayd").join(name);
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(path, text)?;
        }

        let programs = std::env::current_exe()?.with_file_name("");
        let mut script = Command::new("sh");
        script.args(["-c", include_str!("package.sh"), "sh", format.name()]).arg(programs).current_dir(work.path());
        let output = script.output()?;
        if !output.status.success() {
            return Err(io::Error::other(last_lines(&String::from_utf8_lossy(&output.stderr))));
        }

        // The open file outlives its directory.
        Self::read(&work.path().join("package"))
    }
}

/// Whether this program came from the Debian package.
pub(super) fn is_from_deb() -> bool {
    let owner = std::env::current_exe().and_then(|own| Command::new("dpkg-query").arg("--search").arg(own).output());
    owner.is_ok_and(|owner| owner.stdout.starts_with(b"overlayd:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_installer_is_built_in() {
        let list = "find * -type f | grep -v -e ^debian/ -e ^rpm/ -e ^repository/ -e ^kubernetes/ | LC_ALL=C sort";
        let dist = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist");
        let found = Command::new("sh").args(["-c", list]).current_dir(dist).output().unwrap().stdout;

        let built_in: Vec<&str> = RELEASED_FILES.iter().map(|(name, _)| *name).collect();
        assert_eq!(String::from_utf8(found).unwrap().lines().collect::<Vec<_>>(), built_in);
    }

    #[test]
    fn file_that_is_no_package_is_refused() {
        let empty = tempfile::NamedTempFile::new().unwrap();
        for path in [empty.path(), Path::new("/"), Path::new("/dev/zero"), Path::new("/bin/sh"), Path::new("")] {
            assert!(PackageFile::open(path).is_err(), "{path:?}");
        }
    }
}
