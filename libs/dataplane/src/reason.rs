//! Drop reasons, and the counters of dropped and accepted packets.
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

            /// The manual's description of the reason.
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
        Malformed => "malformed", "Truncated or inconsistent headers.";
        SourceRoute => "source_route", "An IPv4 source route or active IPv6 routing header.";
        IpOptions => "ip_options", "The packet has IPv4 options.";
        Land => "land", "Source and destination are equal.";
        Multicast => "multicast", "A multicast source or destination.";
        Broadcast => "broadcast", "A broadcast source or destination.";
        LinkLocal => "link_local", "A link-local source or destination.";
        Metadata => "metadata", "A cloud metadata address.";
        Martian => "martian", "A loopback, unspecified, reserved or IPv4-mapped address.";
        NestedTunnel => "nested_tunnel", "IPIP, 6in4 or GRE sent by a workload.";
        IcmpControl => "icmp_control",
            "An ICMP redirect, router advertisement, neighbour discovery or group membership message.";
        IcmpType => "icmp_type", "ICMP other than echo or an error.";
        SpoofedSource => "spoofed_source",
            "A local packet with another host's source address. An unowned source may reach only local containers.";
        ForeignSource => "foreign_source", "The peer does not own the source address.";
        Transit => "transit", "A peer's packet is not for this host. Devices and announced foreign networks may also send to other hosts, but no further.";
        NoOwner => "no_owner", "Nobody owns this overlay destination.";
        UnknownPeer => "unknown_peer", "The peer is not in the tables.";
        PolicyDeny => "policy_deny", "A rule denies the packet.";
        PolicyReject => "policy_reject", "A rule rejects the packet.";
        PolicyDefault => "policy_default", "No rule matches, and the default refuses.";
        NetworkPolicy => "network_policy", "A Kubernetes network policy forbids the packet.";
        PolicyRevoked => "policy_revoked", "The policy no longer allows this flow.";
        IdentityUnknown => "identity_unknown", "Labels that a rule needs did not arrive in time.";
        TcpFlags => "tcp_flags", "An invalid combination of TCP flags.";
        TcpNoFlow => "tcp_no_flow", "A segment other than SYN has no flow.";
        TcpState => "tcp_state", "The segment does not fit its flow's state.";
        TcpWindow => "tcp_window", "The segment is outside its flow's windows.";
        TcpOvertaken => "tcp_overtaken", "The fast path overtook an already acknowledged segment. Nothing is lost.";
        TcpReset => "tcp_reset", "A reset outside the window.";
        SctpNoFlow => "sctp_no_flow", "A packet other than INIT has no flow.";
        IcmpNoFlow => "icmp_no_flow", "An unsolicited echo reply, or an echo against its flow's direction.";
        IcmpUnrelated => "icmp_unrelated", "An ICMP error that quotes no live flow.";
        IcmpRate => "icmp_rate", "Over 10 ICMP errors a second for one flow.";
        ConntrackFull => "conntrack_full", "The flow table is full, and nothing can be evicted.";
        SourceShare => "source_share", "The source has used its share of the flow table.";
        FragmentOverlap => "fragment_overlap", "Fragments overlap or disagree on the length.";
        FragmentLimit => "fragment_limit", "Too many fragments await their first fragment.";
        FragmentTimeout => "fragment_timeout", "The first fragment did not arrive in time.";
        FragmentRefused => "fragment_refused", "The first fragment was dropped.";
        TooBig => "too_big", "The packet exceeds the peer's MTU and forbids fragmentation.";
        RateLimit => "rate_limit", "Over a limit on bits per second.";
        PacketRateLimit => "packet_rate_limit", "Over a limit on packets per second.";
        NoService => "no_service", "No service has this address or port.";
        NoBackend => "no_backend", "The service has no usable instance.";
        BackendGone => "backend_gone", "The flow's instance has left the service.";
        ServiceLimit => "service_limit", "The service has reached its flow limit.";
        ServiceFlowsFull => "service_flows_full", "The table of service flows, or the client's share, is full.";
        NoGateway => "no_gateway", "No gateway announces the container's egress address.";
        MeshDown => "mesh_down", "The connection needs the mesh's proxy, which does not run.";
        MeshBypass => "mesh_bypass", "The connection is older than the rule about its requests, and has not passed the proxy.";
        NoTicket => "no_ticket", "The sender is not the mesh's proxy, or no client has asked it for this.";
        SourceRange => "source_range", "The pod is outside the Service's `loadBalancerSourceRanges`.";
    }
}

impl DropReason {
    /// How many reasons there are.
    pub const COUNT: usize = Self::ALL.len();

    /// Whether the filter's rules refuse such packets.
    #[must_use]
    pub(crate) fn is_denial(self) -> bool {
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
pub struct TrafficCount {
    /// Packets.
    pub packets: u64,
    /// Inner bytes.
    pub bytes: u64,
}

impl TrafficCount {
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

/// One engine's totals since it was created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EngineCounters {
    dropped: [u64; DropReason::COUNT],
    /// Accepted on their way out of the TUN.
    pub outbound: TrafficCount,
    /// Accepted on their way in from peers.
    pub inbound: TrafficCount,
    /// Answers built: ICMP errors and TCP resets.
    pub replies: u64,
}

impl Default for EngineCounters {
    fn default() -> Self {
        let none = TrafficCount::default();
        Self { dropped: [0; DropReason::COUNT], outbound: none, inbound: none, replies: 0 }
    }
}

impl EngineCounters {
    /// Packets dropped for `reason`.
    #[must_use]
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.dropped[reason as usize]
    }

    /// Every reason with its count.
    pub fn drops(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL.iter().map(|reason| (*reason, self.dropped(*reason)))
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
        let mut a = EngineCounters::default();
        a.count_drop(DropReason::TooBig, 2);
        a.outbound.add(3, 4500);
        let mut b = a.clone();
        b.replies = 1;
        b.merge(&a);
        assert_eq!((b.dropped(DropReason::TooBig), b.replies), (4, 1));
        assert_eq!(b.outbound, TrafficCount { packets: 6, bytes: 9000 });
    }
}
