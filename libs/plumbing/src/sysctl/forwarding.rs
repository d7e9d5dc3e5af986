//! IP forwarding, turned on for the overlay alone.
//!
//! The kernel forwards with any value but 0, and other programs write 1. The daemon writes 2, and the guard then drops what the host
//! would not have forwarded without it. So the setting itself says who needs forwarding, across restarts and on a full disk.
//! dockerd also takes 2 for "off": it still writes 1, and still sets the policy of its `FORWARD` chain.

use std::collections::BTreeSet;
use std::{fs, io};

use super::Sysctl;
use crate::PlumbingConfig;
use crate::desired::{IpFamily, uses};

/// The value with which the host forwards only the overlay's packets.
pub const FOR_OVERLAY: &str = "2";
pub(super) const FOR_ALL: &str = "1";
pub(super) const OFF: &str = "0";

/// The start of the names of podman's bridges. netavark isolates an internal network by turning forwarding off on its bridge.
const PODMAN_BRIDGE: &str = "podman";
/// The kernel changes this setting along with IPv4 forwarding.
const ACCEPT_REDIRECTS: &str = "net/ipv4/conf/all/accept_redirects";

/// The key of forwarding on an interface, or on `all` of them.
pub(super) fn key(family: IpFamily, interface: &str) -> String {
    format!("{}/{interface}/forwarding", directory(family))
}

fn directory(family: IpFamily) -> &'static str {
    if family == IpFamily::V4 { "net/ipv4/conf" } else { "net/ipv6/conf" }
}

impl Sysctl {
    /// The names of the interfaces that have settings, with `all` and `default`.
    pub(super) fn interfaces(&self, family: IpFamily) -> BTreeSet<String> {
        let entries = fs::read_dir(self.root.join(directory(family))).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Says whether forwarding is on for the overlay alone, or is about to be.
    pub(crate) fn forwards_for_overlay(&self, config: &PlumbingConfig, family: IpFamily) -> bool {
        match self.get(&key(family, "all")).as_deref() {
            Some(FOR_OVERLAY) => !config.is_node,
            Some(OFF) => !config.is_node && uses(config, family),
            _ => false,
        }
    }

    /// The interfaces on which somebody else has turned IPv4 forwarding on. IPv6 has only the global switch.
    pub(crate) fn routing_interfaces(&self) -> BTreeSet<String> {
        let is_routing = |name: &String| self.get(&key(IpFamily::V4, name)).as_deref() == Some(FOR_ALL);
        self.interfaces(IpFamily::V4).into_iter().filter(is_routing).collect()
    }

    /// Writes the global switch. The kernel copies it to every interface, so the choices of others are written back.
    pub(super) fn switch_forwarding(&self, family: IpFamily, value: &str) -> io::Result<()> {
        let mut kept = Vec::new();
        for name in self.interfaces(family) {
            let key = key(family, &name);
            match self.get(&key).as_deref() {
                Some(OFF) if name.starts_with(PODMAN_BRIDGE) => kept.push((key, OFF.to_owned())),
                Some(FOR_ALL) if family == IpFamily::V4 => kept.push((key, FOR_ALL.to_owned())),
                _ => {}
            }
        }
        kept.extend(self.get(ACCEPT_REDIRECTS).map(|old| (ACCEPT_REDIRECTS.to_owned(), old)));

        fs::write(self.root.join(key(family, "all")), value)?;

        for (key, old) in kept {
            // The interface may have gone.
            let _ = fs::write(self.root.join(key), old);
        }
        Ok(())
    }
}
