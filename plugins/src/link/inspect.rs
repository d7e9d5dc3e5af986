//! Looks at interfaces, and removes links without the daemon.

use std::io;
use std::net::IpAddr;

use super::{LinkError, LinkErrorKind};
use crate::attach::Namespace;
use crate::netlink::{MAIN_TABLE, NetlinkLink, RtnetlinkClient};

/// An interface with its addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct InterfaceDetails {
    pub(crate) name: String,
    /// The hardware address.
    pub(crate) mac: String,
    pub(crate) mtu: u32,
    /// Each with its prefix length. They are only read inside containers, because a host can have very many.
    pub(crate) addresses: Vec<(IpAddr, u8)>,
}

impl InterfaceDetails {
    /// Looks up an interface by name, in the given namespace or else in our own. Returns `None` if there is none.
    pub(crate) fn of(namespace: Option<&Namespace>, name: &str) -> Result<Option<Self>, LinkError> {
        let kernel = match namespace.map(Namespace::kernel) {
            // A namespace that is gone has nothing to show.
            Some(Err(_)) => return Ok(None),
            Some(Ok(kernel)) => kernel,
            None => RtnetlinkClient::open().map_err(unreadable)?,
        };
        let Some(NetlinkLink { index, name, mac, mtu, .. }) = kernel.link(name).map_err(unreadable)? else {
            return Ok(None);
        };
        let all = if namespace.is_some() { kernel.addresses().map_err(unreadable)? } else { Vec::new() };
        let addresses = all.iter().filter(|one| one.link_index == index).map(|one| (one.local, one.length)).collect();
        Ok(Some(Self { name, mac, mtu, addresses }))
    }

    /// Whether it has an address with this prefix length.
    pub(crate) fn has(&self, address: IpAddr, length: u8) -> bool {
        self.addresses.contains(&(address, length))
    }
}

/// Whether a default route leaves by an interface.
pub(crate) fn has_default_route(namespace: &Namespace, interface: &str, v6: bool) -> Result<bool, LinkError> {
    let Ok(kernel) = namespace.kernel() else { return Ok(false) };
    let routes = kernel.routes(MAIN_TABLE).map_err(unreadable)?;
    Ok(routes.iter().any(|route| route.is_default() && route.interface == interface && route.to.is_ipv4() != v6))
}

/// Removes an endpoint's link through its host end, which carries the endpoint's name. A missing link is fine. Anything
/// that others created inside the container is left alone.
pub(crate) fn remove_link(alias: &str) -> Result<(), LinkError> {
    let kernel = RtnetlinkClient::open().map_err(unreadable)?;
    for link in kernel.links().map_err(unreadable)?.iter().filter(|link| link.alias == alias) {
        kernel.remove_link(&link.name).map_err(|error| {
            LinkError::new(LinkErrorKind::Namespace, format!("{} cannot be removed", link.name), error.to_string())
        })?;
    }
    Ok(())
}

/// The host ends of the links whose endpoint names have the given prefix.
pub(crate) fn links_of(start: &str) -> Result<Vec<NetlinkLink>, LinkError> {
    let links = RtnetlinkClient::open().and_then(|kernel| kernel.links()).map_err(unreadable)?;
    Ok(links.into_iter().filter(|link| link.alias.starts_with(start)).collect())
}

fn unreadable(error: io::Error) -> LinkError {
    LinkError::new(LinkErrorKind::Io, "the kernel cannot be asked about interfaces", error.to_string())
}
