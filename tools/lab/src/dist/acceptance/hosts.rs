//! The set-up that all rows share: booted Debian hosts with Docker, and a certificate for their site.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, run};

pub(super) const SITE: &str = "shop.example.com";

/// Stands in for the registry.
pub(super) const IMPORT_IMAGE: &str = "mkdir -p /srv/image/bin /srv/image/tmp; cd /srv/image; cp /usr/bin/busybox bin; \
    for program in sh httpd sleep wget; do ln -s busybox bin/$program; done; tar -c . | docker import - busybox";
/// Gives the proxy the files of [`make_certificate`], which are in `/root`.
pub(super) const INSTALL_CERTIFICATE: &str =
    "install -m 0640 -g overlay-proxy /root/site.crt /root/site.key /etc/overlay-proxy";

/// A lab with the hosts h1 and h2, and with h3 for visitors. None runs the lab's own programs.
pub(super) fn create_lab() -> Result<Lab> {
    let name = format!("release{}", std::process::id());
    let lab = Lab::create(&name, Topology::Routed, &HostSpec::numbered(3), Binaries::built())?;
    // The machines are switched off one after the other.
    lab.expect_problems(&["ALONE", "MEMBER_DOWN", "DATA_DOWN", "PROXY_DOWN"]);
    Ok(lab)
}

/// Boots a host, and installs a Debian package on it.
pub(super) fn boot(lab: &Lab, name: &str, package: &Path) -> Result<Machine> {
    let machine = Machine::boot_fresh(lab, name)?;
    machine.sh(&format!("hostname {name}; {IMPORT_IMAGE}"))?;

    fs::copy(package, machine.path("/srv/overlayd.deb"))?;
    machine.sh("apt-get -y install /srv/overlayd.deb")?;
    Ok(machine)
}

/// Writes a self-signed certificate for [`SITE`] as `site.crt` and `site.key`.
pub(super) fn make_certificate(directory: &Path) -> Result<()> {
    let words = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN={SITE} \
         -addext subjectAltName=DNS:{SITE} -keyout site.key -out site.crt"
    );
    run(Command::new("openssl").args(words.split_whitespace()).current_dir(directory)).map(drop)
}

/// curl's options for a visit to [`SITE`] at one host, trusting only the certificate in `directory`.
pub(super) fn visit_options(directory: &Path, address: &str) -> Vec<String> {
    let certificate = directory.join("site.crt").display().to_string();
    ["--cacert", &certificate, "--resolve", &format!("{SITE}:443:{address}")].map(str::to_owned).to_vec()
}
