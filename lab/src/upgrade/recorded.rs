//! The state files of a release, kept as a fixture that later releases have to open.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::Lab;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::HOSTS;

/// Opens the backup among the fixtures.
const PASSPHRASE: &str = "a passphrase for a fixture\n";

/// Writes the state directory of each host after a clean stop, and a backup of the authority.
pub(super) fn write(lab: &Lab, directory: &Path) -> Result<()> {
    ensure!(!directory.exists(), "{} is there already", directory.display());
    let issuer = lab.host("h1")?;
    let secret = issuer.path("/run/passphrase");
    fs::write(&secret, PASSPHRASE)?;
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600))?;
    lab.ctl_ok("h1", &["ca", "export", "/run/overlay-ca.backup", "--passphrase-file", "/run/passphrase"])?;
    fs::create_dir_all(directory)?;
    fs::copy(issuer.path("/run/overlay-ca.backup"), directory.join("overlay-ca.backup"))?;
    for host in HOSTS {
        lab.stop_daemon(host)?;
        let to = directory.join(host);
        fs::create_dir(&to)?;
        for entry in fs::read_dir(lab.host(host)?.path("/var/lib/overlay"))? {
            let path = entry?.path();
            let name = path.file_name().context("an entry of a directory has a name")?;
            if path.is_file() {
                fs::copy(&path, to.join(name)).with_context(|| path.display().to_string())?;
            }
        }
    }
    println!("written to {}", directory.display());
    Ok(())
}
