//! Kernel queries about edge addresses. They run on their own thread, because they can block on kernel locks for
//! longer than a standby waits for an answer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_forwarder::neighbours::EthernetInterface;
use overlay_forwarder::underlay::route::{AddressLocation, locate};
use overlay_plumbing::tables::edge::destinations_in_use;

/// How long an address is surplus before it is handed over. Hosts that have just come may go again.
const HANDOVER_DELAY: Duration = Duration::from_secs(5);
/// The pause after a handover, in which its records spread, and after a search that found only busy addresses.
const PAUSE_AFTER_HANDOVER: Duration = Duration::from_secs(2);
const PAUSE_AFTER_NONE_IDLE: Duration = Duration::from_secs(30);
/// An address that returns within this time was not taken by its standby, and handovers then pause for a long while.
const RETURN_TIME: Duration = Duration::from_secs(15);
const PAUSE_AFTER_RETURN: Duration = Duration::from_secs(1800);

/// Where this host could announce an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AnnounceLink {
    /// On this interface.
    Link(EthernetInterface),
    /// The host has the address on an interface, so its kernel announces it.
    AlreadyConfigured,
    /// Nowhere, for this reason.
    Unavailable(String),
}

/// Finds the attachment of each address, by the routes of packets with the daemon's mark.
pub(super) fn announce_links(addresses: &[IpAddr], mark: u32) -> BTreeMap<IpAddr, AnnounceLink> {
    let mut interfaces = BTreeMap::new();
    let mut attachment = |address| match locate(address, mark) {
        AddressLocation::Here => AnnounceLink::AlreadyConfigured,
        AddressLocation::Elsewhere => {
            AnnounceLink::Unavailable("no interface of this host is in its network".to_owned())
        }
        AddressLocation::OnLink(index) => {
            match interfaces.entry(index).or_insert_with(|| EthernetInterface::find(index)) {
                Some(interface) if interface.is_running => AnnounceLink::Link(interface.clone()),
                Some(interface) => AnnounceLink::Unavailable(format!("{} has no carrier", interface.name)),
                None => AnnounceLink::Unavailable("this host's interface in its network is not Ethernet".to_owned()),
            }
        }
    };
    addresses.iter().map(|address| (*address, attachment(*address))).collect()
}

/// Chooses addresses to hand over, so that they are spread evenly. A move would end their connections, so only idle ones move.
#[derive(Debug, Default)]
pub(super) struct AddressBalancer {
    due: Option<Instant>,
    /// The addresses that were handed over lately.
    handed_over: BTreeMap<IpAddr, Instant>,
    paused_until: Option<Instant>,
}

impl AddressBalancer {
    /// Picks the surplus address to hand over now.
    pub(super) fn choose(&mut self, surplus: &[IpAddr], now: Instant) -> Option<IpAddr> {
        if surplus.is_empty() || self.paused_until.is_some_and(|until| now < until) {
            self.due = None;
            return None;
        }
        if now < *self.due.get_or_insert(now + HANDOVER_DELAY) {
            return None;
        }
        self.handed_over.retain(|_, at| now < *at + RETURN_TIME);
        if surplus.iter().any(|address| self.handed_over.contains_key(address)) {
            self.paused_until = Some(now + PAUSE_AFTER_RETURN);
            return None;
        }
        let busy = destinations_in_use(surplus).ok();
        let idle = busy.and_then(|busy| surplus.iter().copied().find(|address| !busy.contains(address)));
        self.due = Some(now + if idle.is_some() { PAUSE_AFTER_HANDOVER } else { PAUSE_AFTER_NONE_IDLE });
        self.handed_over.extend(idle.map(|address| (address, now)));
        idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_that_its_standby_does_not_take_is_not_offered_again_soon() {
        let (start, address) = (Instant::now(), IpAddr::from([192, 0, 2, 80]));
        let mut spreader = AddressBalancer { handed_over: [(address, start)].into(), ..AddressBalancer::default() };
        let offers = (1..600).filter_map(|seconds| spreader.choose(&[address], start + Duration::from_secs(seconds)));
        assert_eq!(offers.count(), 0);
        assert!(spreader.paused_until.is_some());
    }
}
