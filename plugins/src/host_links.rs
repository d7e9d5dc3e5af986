//! The host's own interfaces, for the commands that check a Kubernetes node and clear it.

use std::io;
use std::net::IpAddr;

use crate::netlink::RtnetlinkClient;

/// Every address of this host, with the MTU of its interface.
///
/// # Errors
/// When the kernel cannot be asked.
pub fn address_mtus() -> io::Result<Vec<(IpAddr, u32)>> {
    let kernel = RtnetlinkClient::open()?;
    let links = kernel.links()?;
    let mtu = |index: u32| links.iter().find(|link| link.index == index).map(|link| link.mtu);
    Ok(kernel.addresses()?.iter().filter_map(|address| Some((address.local, mtu(address.link_index)?))).collect())
}

/// Removes the links of containers and the bridges that overlayd has made in an interface group. Returns how many there were.
///
/// # Errors
/// When the kernel refuses. The other links are removed all the same.
pub fn remove_container_links(group: u32) -> io::Result<usize> {
    let kernel = RtnetlinkClient::open()?;
    let mut links = kernel.links()?;
    links.retain(|link| link.group == group && is_named_by_overlayd(&link.name));
    let outcomes: Vec<io::Result<()>> = links.iter().map(|link| kernel.remove_link(&link.name)).collect();
    outcomes.into_iter().collect::<io::Result<()>>().map(|()| links.len())
}

fn is_named_by_overlayd(name: &str) -> bool {
    let digits = name.strip_prefix("ov").or_else(|| name.strip_prefix("ob"));
    digits.is_some_and(|digits| digits.len() == 10 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}
