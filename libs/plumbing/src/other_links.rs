//! Finds the links by which containers leave without passing the filter, such as one to Docker's bridge.
//!
//! The host's end of an endpoint has the id of the container's namespace, by which the kernel lists the links there (rtnetlink(7)).

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use overlay_netlink::{NetlinkClient, NetlinkRequest, attribute, number, text};

use crate::lease::Lease;

/// The size of `struct ifinfomsg`, whose index and flags follow the first four bytes.
const HEADER_BYTES: usize = 16;

#[derive(Debug)]
struct ContainerLink {
    index: u32,
    name: String,
    /// The index of its peer, and the id of that one's namespace.
    peer: Option<u32>,
    peer_namespace: Option<u32>,
    /// Whether it is up and leads out of its namespace by itself.
    leads_out: bool,
}

/// Returns each `is_selected` endpoint whose container has such a link, with that link's name. `leases` are all endpoints of the host.
///
/// # Errors
/// When the kernel does not list the host's links.
pub fn find(leases: &[Lease], is_selected: impl Fn(&Lease) -> bool) -> io::Result<Vec<(&Lease, String)>> {
    let client = NetlinkClient::open(libc::NETLINK_ROUTE)?;
    let of_host = BTreeMap::from_iter(links(&client, None)?.into_iter().map(|link| (link.name.clone(), link)));
    let ends = Vec::from_iter(leases.iter().filter_map(|lease| Some((lease, of_host.get(&lease.host_ifname)?))));
    let ours = BTreeSet::from_iter(ends.iter().map(|(_, end)| (end.peer_namespace, end.peer)));

    let mut found = Vec::new();
    for (lease, end) in ends.into_iter().filter(|(lease, end)| end.peer_namespace.is_some() && is_selected(lease)) {
        // The container may just have ended.
        let inside = links(&client, end.peer_namespace).unwrap_or_default();
        let is_other = |link: &ContainerLink| link.leads_out && !ours.contains(&(end.peer_namespace, Some(link.index)));
        found.extend(inside.into_iter().find(is_other).map(|link| (lease, link.name)));
    }
    Ok(found)
}

fn links(client: &NetlinkClient, namespace: Option<u32>) -> io::Result<Vec<ContainerLink>> {
    let mut request = NetlinkRequest::new(libc::RTM_GETLINK, libc::NLM_F_DUMP, &[0; HEADER_BYTES]);
    if let Some(id) = namespace {
        request = request.number(libc::IFLA_TARGET_NETNSID, id);
    }
    let mut links = Vec::new();
    client.visit(&request, &mut |message| links.extend(ContainerLink::parse(message.body)))?;
    Ok(links)
}

impl ContainerLink {
    fn parse(body: &[u8]) -> Option<Self> {
        let (header, attributes) = body.split_at_checked(HEADER_BYTES)?;
        let value = |kind| attribute(attributes, kind);
        let is_up = number(&header[8..])? as i32 & (libc::IFF_UP | libc::IFF_LOOPBACK) == libc::IFF_UP;
        let peer_namespace = value(libc::IFLA_LINK_NETNSID).and_then(number);
        // A card has no kind. A port of a bridge inside leads to a nested container.
        let is_attached = peer_namespace.is_some() || value(libc::IFLA_LINKINFO).is_none();

        Some(Self {
            index: number(&header[4..])?,
            name: text(value(libc::IFLA_IFNAME)?),
            peer: value(libc::IFLA_LINK).and_then(number),
            peer_namespace,
            leads_out: is_up && is_attached && value(libc::IFLA_MASTER).is_none(),
        })
    }
}
