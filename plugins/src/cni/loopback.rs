//! Stands in for the reference plugin `loopback`, which containerd runs for every pod and which a fresh node may not have.

use serde_json::json;

use super::config::NetworkConfig;
use super::environment::CniEnvironment;
use super::error::{self, CniError};
use crate::attach::Namespace;
use crate::netlink::NamespaceChange;

/// The `type` of the configurations that are meant for that plugin.
pub(super) const TYPE: &str = "loopback";
const DEVICE: &str = "lo";

/// Runs one command and returns the text for standard output.
pub(super) fn run(verb: &str, config: &NetworkConfig, environment: &CniEnvironment) -> Result<String, CniError> {
    // The device ends with its namespace, so there is nothing to remove or collect.
    if matches!(verb, "DEL" | "GC" | "STATUS") {
        return Ok(String::new());
    }
    let netns = environment.namespace()?;
    let failed = |error: std::io::Error| {
        CniError::new(error::NAMESPACE, format!("{DEVICE} in {netns} cannot be used"), error.to_string())
    };
    let kernel = Namespace::named(netns).kernel().map_err(failed)?;
    match verb {
        "ADD" => kernel.apply(&NamespaceChange::SetUp { link: DEVICE.to_owned(), mtu: None }).map_err(failed)?,
        "CHECK" if kernel.link(DEVICE).map_err(failed)?.is_some_and(|link| link.is_up) => return Ok(String::new()),
        "CHECK" => return Err(CniError::new(error::CHANGED, "lo is down", "somebody changed it inside the container")),
        _ => return Err(super::error::unknown_command(verb)),
    }
    if let Some(previous) = &config.previous {
        return Ok(previous.to_string());
    }
    let addresses = kernel.addresses().map_err(failed)?.into_iter().filter(|address| address.local.is_loopback());
    let ips = addresses.map(|address| {
        let mut shown = json!({ "interface": 0, "address": format!("{}/{}", address.local, address.length) });
        if !config.is_at_least("1.0.0") {
            shown["version"] = json!(if address.local.is_ipv4() { "4" } else { "6" });
        }
        shown
    });
    let interface = json!({ "name": DEVICE, "mac": "00:00:00:00:00:00", "sandbox": netns });
    Ok(json!({ "cniVersion": config.version, "interfaces": [interface], "ips": ips.collect::<Vec<_>>() }).to_string())
}
