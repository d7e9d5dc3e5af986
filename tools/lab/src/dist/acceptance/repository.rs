//! The signed repository of a release, with a new key, on a web server in the lab.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};
use overlay_lab::packages;
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::{Lab, run, workspace};
use tempfile::TempDir;

const MAKE_KEY: &str = "export GNUPGHOME=$PWD/keys; mkdir -m 0700 keys; trap 'gpgconf --kill all' EXIT
    gpg --batch --quiet --passphrase '' --quick-generate-key publisher rsa2048 sign never
    gpg --batch --armor --export-secret-keys >publisher.asc";
const NGINX: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http { access_log off; server { listen 80; root repository; } }";

pub(super) struct Repository {
    url: String,
    nginx: Child,
    _directory: TempDir,
}

impl Repository {
    /// Signs the packages in `files`, and serves them from a host of the lab.
    pub(super) fn publish(files: &Path, lab: &Lab, host: &str) -> Result<Repository> {
        packages::provide(packages::RPM)?;
        packages::provide(packages::REPOSITORY)?;
        let url = format!("http://{}", lab.host(host)?.underlay_v4());
        let directory = tempfile::tempdir()?;
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;
        fs::write(directory.path().join("nginx.conf"), NGINX)?;

        run(Command::new("sh").args(["-ec", MAKE_KEY]).current_dir(&directory))?;
        let mut make = Command::new(workspace().join("dist/repository/make"));
        run(make.arg(files.canonicalize()?).args(["publisher.asc", &url, "repository"]).current_dir(&directory))?;

        // Only the host's network: its own `/var/lib` lacks the directories that nginx needs.
        let network = View::of(lab.view(host)?.namespace());
        let mut nginx = netns::command(&network, &["nginx", "-c", "nginx.conf", "-p"])?;
        let nginx = nginx.arg(directory.path()).stdin(Stdio::null()).spawn().context("nginx could not be started")?;
        Ok(Repository { url, nginx, _directory: directory })
    }

    /// The manual's command, which adds the repository and installs from it.
    pub(super) fn by_script(&self) -> String {
        format!("curl -fsSL {}/install.sh | sh", self.url)
    }

    /// The upgrade of a host that has the repository among its sources.
    pub(super) fn by_apt(&self) -> String {
        let (url, key) = (&self.url, "/etc/apt/keyrings/overlayd.asc");
        format!(
            "curl -fsSL -o {key} {url}/overlayd.asc
            echo 'deb [signed-by={key}] {url}/deb ./' >/etc/apt/sources.list.d/overlayd.list
            apt-get update; apt-get -y install --only-upgrade overlayd"
        )
    }
}

impl Drop for Repository {
    fn drop(&mut self) {
        let _ = self.nginx.kill();
        let _ = self.nginx.wait();
    }
}
