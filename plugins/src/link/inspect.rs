//! Inspects interfaces with `ip -json`.

use std::net::IpAddr;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::{Cause, LinkError};
use crate::attach::Namespace;

/// An interface as `ip -json address show` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Interface {
    #[serde(rename = "ifname")]
    pub(crate) name: String,
    /// The hardware address.
    #[serde(rename = "address", default)]
    pub(crate) mac: String,
    pub(crate) mtu: u32,
    #[serde(rename = "addr_info", default)]
    addresses: Vec<Address>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Address {
    #[serde(default)]
    local: Option<IpAddr>,
    #[serde(rename = "prefixlen", default)]
    length: u8,
}

impl Interface {
    /// Looks up an interface by name, in the given namespace or else in our own. Returns `None` if there is none.
    pub(crate) fn of(namespace: Option<&Namespace>, name: &str) -> Result<Option<Self>, LinkError> {
        let Ok(output) = run(namespace, &["ip", "-json", "address", "show", "dev", name])? else { return Ok(None) };
        let shown: Vec<Self> = serde_json::from_slice(&output)
            .map_err(|error| LinkError::new(Cause::Io, "`ip -json` printed something unreadable", error.to_string()))?;
        Ok(shown.into_iter().find(|interface| interface.name == name))
    }

    /// Whether it has an address with this prefix length.
    pub(crate) fn has(&self, address: IpAddr, length: u8) -> bool {
        self.addresses.iter().any(|one| one.local == Some(address) && one.length == length)
    }
}

/// Whether a default route leaves by an interface.
pub(crate) fn has_default_route(namespace: &Namespace, interface: &str, v6: bool) -> Result<bool, LinkError> {
    let family = if v6 { "-6" } else { "-4" };
    let output = run(Some(namespace), &["ip", family, "route", "show", "default", "dev", interface])?;
    Ok(output.is_ok_and(|routes| !routes.trim_ascii().is_empty()))
}

/// A link as `ip -json link show` prints it.
#[derive(Debug, Deserialize)]
pub(crate) struct Aliased {
    #[serde(default)]
    pub(crate) ifname: String,
    #[serde(default)]
    pub(crate) ifalias: String,
}

/// Removes an endpoint's link through its host end, which carries the endpoint's name. A missing link is fine. Anything
/// that others created inside the container is left alone.
pub(crate) fn remove_link(alias: &str) -> Result<(), LinkError> {
    for link in links()?.into_iter().filter(|link| link.ifalias == alias) {
        if let Err(said) = run(None, &["ip", "link", "delete", "dev", &link.ifname])?
            && Interface::of(None, &link.ifname)?.is_some()
        {
            return Err(LinkError::new(Cause::Namespace, format!("{} cannot be removed", link.ifname), said));
        }
    }
    Ok(())
}

/// The host ends of the links whose endpoint names have the given prefix.
pub(crate) fn links_of(start: &str) -> Result<Vec<Aliased>, LinkError> {
    Ok(links()?.into_iter().filter(|link| link.ifalias.starts_with(start)).collect())
}

fn links() -> Result<Vec<Aliased>, LinkError> {
    let output = run(None, &["ip", "-json", "link", "show"])?.unwrap_or_default();
    serde_json::from_slice(&output)
        .map_err(|error| LinkError::new(Cause::Io, "`ip -json` printed something unreadable", error.to_string()))
}

/// What a command printed, or why it failed.
fn run(namespace: Option<&Namespace>, words: &[&str]) -> Result<Result<Vec<u8>, String>, LinkError> {
    let run = || Command::new(words[0]).args(&words[1..]).stdin(Stdio::null()).output();
    let output = match namespace.map(|namespace| namespace.enter(run)) {
        // A namespace that is gone has nothing to show.
        Some(Err(error)) => return Ok(Err(error.to_string())),
        Some(Ok(output)) => output,
        None => run(),
    };
    let said = |output: std::process::Output| {
        if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
        }
    };
    output.map(said).map_err(|error| {
        LinkError::new(Cause::Io, format!("`{}` cannot be run", words.join(" ")), format!("{error}; install iproute2"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_is_read_from_what_ip_prints() {
        let text = r#"[{"ifname":"eth0","flags":["UP"],"mtu":1420,"address":"02:00:00:00:00:01","addr_info":[
            {"family":"inet","local":"10.42.1.4","prefixlen":32},{"family":"inet6","local":"fd42::4","prefixlen":128}]}]"#;
        let interface: Vec<Interface> = serde_json::from_str(text).unwrap();
        assert!(
            interface[0].has("10.42.1.4".parse().unwrap(), 32) && interface[0].has("fd42::4".parse().unwrap(), 128)
        );
        assert!(
            !interface[0].has("10.42.1.4".parse().unwrap(), 24) && !interface[0].has("10.42.1.5".parse().unwrap(), 32)
        );
    }

    #[test]
    fn interface_that_is_not_there_is_none() {
        assert_eq!(Interface::of(None, "no-such-link").unwrap(), None);
        assert_eq!(Interface::of(None, "lo").unwrap().unwrap().name, "lo");
    }
}
