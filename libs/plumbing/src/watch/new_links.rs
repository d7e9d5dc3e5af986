//! Recognises the notifications caused by creating a container's link. They need no reconcile, whose cost grows with
//! the host's links.

use std::collections::BTreeMap;

use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{InfoKind, LinkMessage};
use rtnetlink::packet_route::route::RouteAttribute;

use crate::endpoint::is_peer_name;
use crate::netlink::{HostLink, parse_link};

/// Tracks the host ends of new veths for as long as they stay unchanged.
#[derive(Debug)]
pub(crate) struct NewLinks {
    /// The interface group of our links.
    group: u32,
    /// The last reported state, by index.
    links: BTreeMap<u32, HostLink>,
}

impl NewLinks {
    pub(crate) fn new(group: u32) -> Self {
        Self { group, links: BTreeMap::new() }
    }

    /// Says whether a message reports only the creation of a container's link. `None` stands for lost messages.
    pub(crate) fn is_link_creation(&mut self, message: Option<&RouteNetlinkMessage>) -> bool {
        match message {
            Some(RouteNetlinkMessage::NewLink(message)) => self.track_link(message),
            Some(RouteNetlinkMessage::DelLink(message)) => {
                // The other end has moved into its container.
                self.links.remove(&message.header.index).is_none() && is_peer(&parse_link(message))
            }
            Some(RouteNetlinkMessage::NewAddress(address)) => self.links.contains_key(&address.header.index),
            Some(RouteNetlinkMessage::NewRoute(route)) => route
                .attributes
                .iter()
                .any(|attribute| matches!(attribute, RouteAttribute::Oif(index) if self.links.contains_key(index))),
            Some(_) => false,
            None => {
                self.links.clear();
                false
            }
        }
    }

    fn track_link(&mut self, message: &LinkMessage) -> bool {
        let link = parse_link(message);
        let is_expected = match self.links.remove(&link.index) {
            Some(was) => link == HostLink { up: was.up || link.up, carrier: link.carrier, ..was },
            None if is_peer(&link) => return true,
            // The kernel calls all flags of a new link changed.
            None => {
                let is_new = message.header.change_mask.bits() == u32::MAX;
                is_new && link.group == self.group && link.kind == Some(InfoKind::Veth)
            }
        };
        if is_expected {
            self.links.insert(link.index, link);
        }
        is_expected
    }
}

fn is_peer(link: &HostLink) -> bool {
    link.kind == Some(InfoKind::Veth) && link.controller.is_none() && is_peer_name(&link.name)
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::address::AddressMessage;
    use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkInfo};

    use super::*;

    fn link(index: u32, change_mask: u32, flags: LinkFlags, mtu: u32) -> RouteNetlinkMessage {
        let mut message = LinkMessage::default();
        (message.header.index, message.header.flags) = (index, flags);
        message.header.change_mask = LinkFlags::from_bits_retain(change_mask);
        let veth = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Veth)]);
        message.attributes = vec![LinkAttribute::Group(42), LinkAttribute::Mtu(mtu), veth];
        RouteNetlinkMessage::NewLink(message)
    }

    #[test]
    fn making_of_a_link_is_explained_and_later_changes_are_not() {
        let (down, up) = (LinkFlags::empty(), LinkFlags::Up);
        let mut address = AddressMessage::default();
        address.header.index = 7;
        let making =
            [link(7, u32::MAX, down, 1420), link(7, 1, up, 1420), RouteNetlinkMessage::NewAddress(address.clone())];
        let removed = RouteNetlinkMessage::DelAddress(address);
        for later in [link(7, 1, down, 1420), link(7, 0, up, 1300), link(8, 1, down, 1420), removed] {
            let mut new = NewLinks::new(42);
            assert!(making.iter().all(|message| new.is_link_creation(Some(message))));
            assert!(!new.is_link_creation(Some(&later)), "{later:?}");
        }
    }
}
