//! Which encapsulation this host uses with a peer (ADR 4).
//!
//! A plain encapsulation is used only when both ends ask for one, and then the stronger of the two. In every other case it is
//! WireGuard, so nothing that arrives from the network lowers the protection below what this host's configuration allows.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_wire::gossip::PlainStatus;
use overlay_wire::{Encapsulation, Prefix};

use crate::gossip::MemberView;

/// The properties of this host's underlay that restrict plain encapsulations.
#[derive(Debug, Clone, Copy)]
pub struct UnderlayInfo<'a> {
    /// The addresses between which packets may travel unencrypted.
    pub trusted: &'a [Prefix],
    /// Whether a tunnel device of the kernel would receive plain packets too.
    pub has_kernel_tunnels: bool,
}

/// Decides which peers may exchange plain packets with this host.
#[derive(Debug)]
pub struct PlainRules<'a> {
    underlay: UnderlayInfo<'a>,
    /// Addresses from which more than one member answers: plain packets from them cannot be told apart.
    shared_sources: BTreeSet<IpAddr>,
}

/// The state of the negotiation with one member.
#[derive(Debug, Clone, Copy)]
pub struct PlainNegotiation {
    /// The encapsulation that this host's configuration asks for.
    pub wanted: Encapsulation,
    /// The source address of the kernel's route to the member; `None` without a route.
    pub route_source: Option<IpAddr>,
    /// The address that gossip sends from, where that is not the kernel's choice. The member knows this host by it.
    pub gossip_source: Option<IpAddr>,
    /// The address from which the member has answered a probe.
    pub validated_source: Option<IpAddr>,
    /// The member's requested status.
    pub theirs: PlainStatus,
    /// The last status of this host that the member has acknowledged.
    pub acknowledged: PlainStatus,
}

/// A plain encapsulation between two underlay addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlainPath {
    /// GRE or IPIP.
    pub encapsulation: Encapsulation,
    /// This host's address.
    pub local: IpAddr,
    /// The member's address.
    pub remote: IpAddr,
}

/// The decision about one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EncapsulationChoice {
    /// The status for gossip to send to the member.
    pub status: PlainStatus,
    /// The plain packets that are accepted from it. WireGuard is always accepted.
    pub inbound: Option<PlainPath>,
    /// How plain packets are sent to it; `None` means WireGuard.
    pub outbound: Option<PlainPath>,
}

impl<'a> PlainRules<'a> {
    /// Makes the rules from the underlay and the validated source address of every member that has one.
    #[must_use]
    pub fn new(underlay: UnderlayInfo<'a>, validated_sources: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut seen = BTreeSet::new();
        let shared_sources = validated_sources.into_iter().filter(|source| !seen.insert(*source)).collect();
        Self { underlay, shared_sources }
    }

    /// Whether the underlay may carry plain packets between two addresses. A foreign peer needs nothing more.
    #[must_use]
    pub fn allows(&self, local: IpAddr, remote: IpAddr) -> bool {
        let is_trusted = |ip| self.underlay.trusted.iter().any(|prefix| prefix.contains(ip));
        !self.underlay.has_kernel_tunnels && is_trusted(local) && is_trusted(remote)
    }

    /// Decides what to tell a member, what to accept from it, and how to send to it.
    #[must_use]
    pub fn choose(&self, negotiation: &PlainNegotiation) -> EncapsulationChoice {
        let wireguard = |status| EncapsulationChoice { status, inbound: None, outbound: None };
        let status = match negotiation.wanted {
            _ if self.underlay.has_kernel_tunnels => return wireguard(PlainStatus::Refused),
            Encapsulation::Wireguard => return wireguard(PlainStatus::Refused),
            Encapsulation::Ipip => PlainStatus::Ipip,
            Encapsulation::Gre => PlainStatus::Gre,
        };
        let (Some(route_source), Some(remote)) = (negotiation.route_source, negotiation.validated_source) else {
            return wireguard(PlainStatus::Unknown);
        };
        let local = negotiation.gossip_source.unwrap_or(route_source);
        if !self.allows(local, remote) || self.shared_sources.contains(&remote) {
            return wireguard(PlainStatus::Refused);
        }
        let theirs = match negotiation.theirs {
            PlainStatus::Ipip => Encapsulation::Ipip,
            PlainStatus::Gre => Encapsulation::Gre,
            PlainStatus::Unknown | PlainStatus::Refused => return wireguard(status),
        };
        let path = PlainPath { encapsulation: negotiation.wanted.max(theirs), local, remote };
        // Sending waits until the member has heard this host ask, because only then does it accept plain packets.
        EncapsulationChoice {
            status,
            inbound: Some(path),
            outbound: (negotiation.acknowledged == status).then_some(path),
        }
    }
}

impl PlainNegotiation {
    /// Takes the member's part of the negotiation from what gossip knows about it.
    #[must_use]
    pub fn with_member(
        member: &MemberView,
        wanted: Encapsulation,
        route_source: Option<IpAddr>,
        gossip_source: Option<IpAddr>,
    ) -> Self {
        Self {
            wanted,
            route_source,
            gossip_source,
            validated_source: member.validated_source.map(|source| source.ip()),
            theirs: member.plain,
            acknowledged: member.plain_heard,
        }
    }
}

impl EncapsulationChoice {
    /// The encapsulation in which packets are sent.
    #[must_use]
    pub fn encapsulation(&self) -> Encapsulation {
        self.outbound.map_or(Encapsulation::Wireguard, |path| path.encapsulation)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use Encapsulation::{Gre, Ipip, Wireguard};

    use super::*;

    const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const REMOTE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 9));
    const UNTRUSTED: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1));
    const AGREED: PlainNegotiation = PlainNegotiation {
        wanted: Gre,
        route_source: Some(LOCAL),
        gossip_source: None,
        validated_source: Some(REMOTE),
        theirs: PlainStatus::Gre,
        acknowledged: PlainStatus::Gre,
    };
    const REFUSED: EncapsulationChoice =
        EncapsulationChoice { status: PlainStatus::Refused, inbound: None, outbound: None };

    fn trusted() -> [Prefix; 1] {
        ["192.0.2.0/24".parse().unwrap()]
    }

    fn choose(negotiation: PlainNegotiation) -> EncapsulationChoice {
        PlainRules::new(UnderlayInfo { trusted: &trusted(), has_kernel_tunnels: false }, [REMOTE]).choose(&negotiation)
    }

    #[test]
    fn both_ends_ask_for_plain_and_the_stronger_is_used() {
        let kinds = [(Ipip, PlainStatus::Ipip), (Gre, PlainStatus::Gre), (Wireguard, PlainStatus::Refused)];
        for (wanted, status) in kinds {
            for (other, theirs) in kinds.into_iter().chain([(Wireguard, PlainStatus::Unknown)]) {
                let choice = choose(PlainNegotiation { wanted, theirs, acknowledged: status, ..AGREED });
                assert_eq!((choice.status, choice.encapsulation()), (status, wanted.max(other)));
                assert_eq!(choice.inbound, choice.outbound);
            }
        }
    }

    #[test]
    fn member_that_has_not_heard_the_request_gets_wireguard_and_may_send_plain() {
        for acknowledged in [PlainStatus::Unknown, PlainStatus::Refused, PlainStatus::Ipip] {
            let choice = choose(PlainNegotiation { acknowledged, ..AGREED });
            assert_eq!(choice.inbound, Some(PlainPath { encapsulation: Gre, local: LOCAL, remote: REMOTE }));
            assert_eq!(choice.encapsulation(), Wireguard);
        }
    }

    #[test]
    fn missing_route_or_validated_source_leaves_the_status_unknown() {
        let unknown = EncapsulationChoice { status: PlainStatus::Unknown, ..REFUSED };
        assert_eq!(choose(PlainNegotiation { validated_source: None, ..AGREED }), unknown);
        assert_eq!(choose(PlainNegotiation { route_source: None, gossip_source: Some(LOCAL), ..AGREED }), unknown);
    }

    #[test]
    fn plain_packets_leave_from_the_address_by_which_the_member_knows_this_host() {
        let local = |gossip_source, kernel| {
            let choice = choose(PlainNegotiation { gossip_source, route_source: Some(kernel), ..AGREED });
            (choice.status, choice.outbound.map(|path| path.local))
        };
        assert_eq!(local(Some(LOCAL), UNTRUSTED), (PlainStatus::Gre, Some(LOCAL)));
        assert_eq!(local(Some(UNTRUSTED), LOCAL), (PlainStatus::Refused, None));
        assert_eq!(local(None, LOCAL), (PlainStatus::Gre, Some(LOCAL)));
        assert_eq!(local(None, UNTRUSTED), (PlainStatus::Refused, None));
    }

    #[test]
    fn untrusted_or_shared_address_is_refused() {
        assert_eq!(choose(PlainNegotiation { validated_source: Some(UNTRUSTED), ..AGREED }), REFUSED);
        let trusted = trusted();
        let rules =
            PlainRules::new(UnderlayInfo { trusted: &trusted, has_kernel_tunnels: false }, [REMOTE, LOCAL, REMOTE]);
        assert_eq!(rules.choose(&AGREED), REFUSED);
        assert!(rules.allows(LOCAL, REMOTE), "a foreign peer may be at that address");
    }

    #[test]
    fn kernel_tunnel_rules_out_plain_packets() {
        let trusted = trusted();
        let rules = PlainRules::new(UnderlayInfo { trusted: &trusted, has_kernel_tunnels: true }, []);
        assert_eq!(rules.choose(&AGREED), REFUSED);
        assert_eq!(rules.choose(&PlainNegotiation { validated_source: None, ..AGREED }), REFUSED);
        assert!(!rules.allows(LOCAL, REMOTE));
    }
}
