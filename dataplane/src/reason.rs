//! Why packets are dropped, and the counters: one per reason, and what was accepted.
//!
//! To add a reason, add a row to the table below and regenerate `docs/reference/drop-reasons.md` with
//! `UPDATE_GOLDEN=1 cargo test -p overlay-forwarder --lib counters`.

/// Defines an enum of drop reasons from rows of the form `Variant => "label", "Description.";`.
///
/// The description is both the variant's documentation and its row in the manual.
#[macro_export]
macro_rules! drop_reasons {
    ($(#[$attribute:meta])* pub enum $name:ident { $($variant:ident => $label:literal, $description:literal;)* }) => {
        $(#[$attribute])*
        pub enum $name {
            $(#[doc = $description] $variant,)*
        }

        impl $name {
            /// Every reason, in the order of their counters.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// The stable name used as a counter label.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $label,)*
                }
            }

            /// What the reason means, as the manual says it.
            #[must_use]
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description,)*
                }
            }
        }
    };
}

drop_reasons! {
    /// Why a packet was dropped; each reason is a counter.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    #[repr(u8)]
    pub enum DropReason {
        Malformed => "malformed", "The headers are truncated or inconsistent.";
        SourceRoute => "source_route", "An IPv4 source route, or an IPv6 routing header with segments left.";
        IpOptions => "ip_options", "IPv4 options, which have no use on the overlay.";
        Land => "land", "Source and destination are the same address.";
        Multicast => "multicast", "A multicast source or destination.";
        Broadcast => "broadcast", "A broadcast source or destination.";
        LinkLocal => "link_local", "A link-local source or destination.";
        Metadata => "metadata", "A cloud metadata address.";
        Martian => "martian",
            "Any other address that never belongs on the wire: loopback, unspecified, reserved, IPv4-mapped.";
        NestedTunnel => "nested_tunnel", "IPIP, 6in4 or GRE sent by a workload.";
        IcmpControl => "icmp_control",
            "An ICMP message that configures hosts: redirect, router advertisement, neighbour discovery, group membership.";
        IcmpType => "icmp_type", "An ICMP message that is neither echo nor an error.";
        SpoofedSource => "spoofed_source",
            "A local packet whose source belongs to another host. An unowned source may reach only local containers.";
        ForeignSource => "foreign_source", "A packet from a peer that does not own its source address.";
        Transit => "transit", "A packet from a peer whose destination is not on this host.";
        NoOwner => "no_owner", "The destination lies in the overlay and nobody owns it.";
        UnknownPeer => "unknown_peer", "The peer is not in the tables.";
        PolicyDeny => "policy_deny", "A rule denies the packet.";
        PolicyReject => "policy_reject", "A rule rejects the packet.";
        PolicyDefault => "policy_default", "No rule matches and the default refuses the packet.";
        NetworkPolicy => "network_policy", "A NetworkPolicy or ClusterNetworkPolicy of Kubernetes forbids the packet.";
        PolicyRevoked => "policy_revoked", "The policy changed and no longer allows this flow.";
        IdentityUnknown => "identity_unknown", "A rule needs the labels of an address, and its host did not send them in time.";
        TcpFlags => "tcp_flags", "A combination of TCP flags that no stack sends.";
        TcpNoFlow => "tcp_no_flow", "A TCP segment other than SYN that belongs to no flow.";
        TcpState => "tcp_state", "A TCP segment that does not fit the state of its flow.";
        TcpWindow => "tcp_window", "A TCP segment outside the windows of its flow.";
        TcpOvertaken => "tcp_overtaken", "A TCP segment whose data was already acknowledged: the fast path overtook it. Nothing is lost.";
        TcpReset => "tcp_reset", "A TCP reset outside the window.";
        SctpNoFlow => "sctp_no_flow", "An SCTP packet other than INIT that belongs to no flow.";
        IcmpNoFlow => "icmp_no_flow", "An unsolicited ICMP echo reply, or an echo in the wrong direction for its flow.";
        IcmpUnrelated => "icmp_unrelated", "An ICMP error that quotes no live flow.";
        IcmpRate => "icmp_rate", "More than 10 ICMP errors a second for one flow.";
        ConntrackFull => "conntrack_full", "The flow table is full of flows that may not be evicted.";
        SourceShare => "source_share", "The source has used up its share of the flow table.";
        FragmentOverlap => "fragment_overlap",
            "A fragment overlaps another of its datagram, or contradicts its length.";
        FragmentLimit => "fragment_limit", "Too many fragments are waiting for their first fragment.";
        FragmentTimeout => "fragment_timeout", "The datagram's first fragment did not arrive in time.";
        FragmentRefused => "fragment_refused", "A fragment of a datagram whose first fragment was dropped.";
        TooBig => "too_big", "The packet exceeds the peer's inner MTU and must not be fragmented.";
        RateLimit => "rate_limit", "More bits per second than a limit allows.";
        PacketRateLimit => "packet_rate_limit", "More packets per second than a limit allows.";
        NoService => "no_service", "No service has this virtual address or port.";
        NoBackend => "no_backend", "The service has no usable instance.";
        BackendGone => "backend_gone", "The flow's instance has left the service.";
        ServiceLimit => "service_limit", "The service has reached its limit of flows.";
        ServiceFlowsFull => "service_flows_full",
            "The table of service flows is full, or the client has used up its share.";
        NoGateway => "no_gateway", "The container must leave with an egress address, and no gateway announces it.";
    }
}

impl DropReason {
    /// How many reasons there are.
    pub const COUNT: usize = Self::ALL.len();

    /// Whether the filter's rules refuse such packets.
    #[must_use]
    pub fn is_denial(self) -> bool {
        matches!(self, Self::PolicyDeny | Self::PolicyReject | Self::PolicyDefault | Self::PolicyRevoked)
    }
}

impl std::fmt::Display for DropReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

/// Packets and bytes; a super-packet counts as its segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Packets.
    pub packets: u64,
    /// Inner bytes.
    pub bytes: u64,
}

impl Traffic {
    pub(crate) fn add(&mut self, packets: u32, bytes: usize) {
        self.packets += u64::from(packets);
        self.bytes += bytes as u64;
    }

    /// Adds other traffic.
    pub fn merge(&mut self, other: Self) {
        self.packets += other.packets;
        self.bytes += other.bytes;
    }
}

/// What one engine did, in totals since it was made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counters {
    dropped: [u64; DropReason::COUNT],
    /// Accepted on their way out of the TUN.
    pub outbound: Traffic,
    /// Accepted on their way in from peers.
    pub inbound: Traffic,
    /// Answers built: ICMP errors and TCP resets.
    pub replies: u64,
}

impl Default for Counters {
    fn default() -> Self {
        let none = Traffic::default();
        Self { dropped: [0; DropReason::COUNT], outbound: none, inbound: none, replies: 0 }
    }
}

impl Counters {
    /// Packets dropped for `reason`.
    #[must_use]
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.dropped[reason as usize]
    }

    /// Every reason with its count.
    pub fn drops(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL.iter().map(|reason| (*reason, self.dropped(*reason)))
    }

    /// Packets dropped for any reason.
    #[must_use]
    pub fn total_dropped(&self) -> u64 {
        self.dropped.iter().sum()
    }

    /// Adds another engine's totals, to sum over workers.
    pub fn merge(&mut self, other: &Self) {
        for (own, theirs) in self.dropped.iter_mut().zip(other.dropped) {
            *own += theirs;
        }
        self.outbound.merge(other.outbound);
        self.inbound.merge(other.inbound);
        self.replies += other.replies;
    }

    pub(crate) fn count_drop(&mut self, reason: DropReason, packets: u32) {
        self.dropped[reason as usize] += u64::from(packets);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinct_labels() {
        let mut names: Vec<_> = DropReason::ALL.iter().map(|reason| reason.name()).collect();
        assert!(names.iter().all(|name| name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_')));
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), DropReason::COUNT);
    }

    #[test]
    fn merge_adds_every_counter() {
        let mut a = Counters::default();
        a.count_drop(DropReason::TooBig, 2);
        a.outbound.add(3, 4500);
        let mut b = a.clone();
        b.replies = 1;
        b.merge(&a);
        assert_eq!((b.dropped(DropReason::TooBig), b.total_dropped(), b.replies), (4, 4, 1));
        assert_eq!(b.outbound, Traffic { packets: 6, bytes: 9000 });
    }
}
