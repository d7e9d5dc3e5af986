//! Names in a lab's containers, set up as a container engine does it.

use anyhow::{Context as _, Result};
use std::fs;
use std::path::{Path, PathBuf};

use crate::lab::Lab;

impl Lab {
    /// Publishes a container's name, and makes its host's daemon the resolver of what [`Lab::exec`] runs in it.
    pub fn enable_names(&self, host: &str, container: &str) -> Result<()> {
        self.ctl_ok(host, &["dns", "name", &self.namespace(container), container])?;
        let status = self.ctl_json(host, &["dns", "status"])?;
        let servers = status["servers"].as_array().into_iter().flatten().filter_map(|server| server.as_str());
        let servers: Vec<String> = servers.map(|server| format!("nameserver {server}\n")).collect();
        let domain = status["domain"].as_str().context("`dns status` names no domain")?;
        // The machine's own file may send look-ups to systemd-resolved or mDNS, which do not know the lab.
        let switch = fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
        let mut switch: Vec<&str> = switch.lines().filter(|line| !line.starts_with("hosts:")).collect();
        switch.push("hosts: files dns\n");
        let etc = self.etc_of(container);
        fs::create_dir_all(&etc)?;
        let resolver = format!("{}search ctr.{domain}\n", servers.concat());
        for (name, text) in [("resolv.conf", resolver), ("nsswitch.conf", switch.join("\n"))] {
            // A file can only be mounted over one that exists.
            if Path::new("/etc").join(name).exists() {
                fs::write(etc.join(name), text)?;
            }
        }
        Ok(())
    }

    /// The directory of the files that a container sees in place of those in `/etc`.
    pub(crate) fn etc_of(&self, container: &str) -> PathBuf {
        self.directory().join("etc").join(container)
    }
}
