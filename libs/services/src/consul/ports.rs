//! Consul's `Ports`: several named ports of one instance.
//!
//! The default port is the instance's port. The whole list travels as one pair of metadata, which hosts of every release pass on.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::service::{MAX_PORTS, Registration};
use serde::Serialize;

/// The key of that pair. Consul allows no dots in keys, so none of its clients uses this one.
const KEY: &str = "consul.ports";

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ConsulPort {
    pub(super) name: String,
    pub(super) port: u16,
    pub(super) default: bool,
}

/// The numbers of an instance's named ports.
#[must_use]
pub fn named_ports(meta: &BTreeMap<String, String>) -> Vec<u16> {
    read(meta, 0).into_iter().map(|named| named.port).collect()
}

/// Gives an instance its ports. Where none is marked as the default, the first one is.
pub(super) fn keep(ports: &[ConsulPort], registration: &mut Registration) -> Result<(), String> {
    let Some(default) = ports.iter().find(|port| port.default).or(ports.first()) else { return Ok(()) };
    let is_name = |name: &&str| {
        (1..=63).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let names: BTreeSet<&str> = ports.iter().map(|port| port.name.as_str()).filter(is_name).collect();
    if ports.len() > MAX_PORTS || names.len() != ports.len() || ports.iter().any(|port| port.port == 0) {
        return Err(format!(
            "write at most {MAX_PORTS} ports, each with a number and its own name of letters, digits and hyphens"
        ));
    }
    if ![0, default.port].contains(&registration.port) {
        return Err("the default port differs from Port: leave Port out".to_owned());
    }
    registration.port = default.port;
    let list: Vec<String> = ports.iter().map(|port| format!("{}={}", port.name, port.port)).collect();
    registration.meta.insert(KEY.to_owned(), list.join(","));
    Ok(())
}

/// The named ports of an instance whose own port is `default`.
pub(super) fn read(meta: &BTreeMap<String, String>, default: u16) -> Vec<ConsulPort> {
    let one = |text: &str| {
        let (name, port) = text.split_once('=')?;
        let port = port.parse().ok()?;
        Some(ConsulPort { name: name.to_owned(), port, default: port == default })
    };
    meta.get(KEY).into_iter().flat_map(|list| list.split(',')).filter_map(one).take(MAX_PORTS).collect()
}
