//! The default policy, which decides when no rule matches.

use std::fmt;

use overlay_wire::packet::protocol;
use overlay_wire::policy::{DefaultPolicy, FilterAction};

use crate::end::EndClass;

/// Why the default policy decided as it did.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum DefaultReason {
    /// The default is `open`.
    Open,
    /// Both ends are members.
    Members,
    /// A member connects to the outside.
    Egress,
    /// A member pings the host.
    HostEcho,
    /// Two hosts of the cluster ping each other.
    Hosts,
    /// A host's own ports are closed to the overlay.
    HostClosed,
    /// The source is not a member.
    Stranger,
    /// The destination is a foreign peer.
    ForeignPeer,
    /// The default is `deny`.
    Deny,
    /// The host's owner published the port, and no rule says otherwise.
    Published,
    /// The port is published, but the default is `deny`.
    PublishedClosed,
    /// A program of the host registered an instance at the port, and no rule says otherwise.
    Served,
    /// The two ends are in different networks.
    Apart,
    /// One end is in an internal network and the other outside; no rule can allow it.
    Internal,
    /// A Kubernetes node connects to one of its own pods, or through a Service to the outside; no rule can forbid it.
    Node,
    /// A pod connects to its own node, and no rule says otherwise.
    OwnNode,
    /// A machine outside reaches a pod through a Service or a hostPort, and no rule says otherwise.
    Exposed,
    /// The mesh's proxy talks to a ticket. The filter judges the client and the instance in another flow.
    Mesh,
    /// An HTTP proxy serves sites at the port, and no rule says otherwise.
    Proxy,
    /// A device connects to a container of one of its networks.
    DeviceNetwork,
    /// A device pings its host, or asks it for names.
    DeviceHost,
    /// A device connects to something outside its networks.
    DeviceConfined,
    /// The destination is a device.
    DeviceClosed,
    /// One end is a device that has expired; no rule can allow it.
    DeviceExpired,
    /// The source has an address that a device's definition names, and that this host has not reserved for it.
    DeviceUnreserved,
    /// The destination is a proxy that has not confirmed the device's current definition; no rule can allow it.
    DeviceUnknownToProxy,
}

impl fmt::Display for DefaultReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Open => "default open: everything may pass",
            Self::Members => "default members: members may talk to each other",
            Self::Egress => "default members: members may open connections to the outside",
            Self::HostEcho => "a host answers ping",
            Self::Hosts => "hosts of the cluster always answer each other's ping: it shows whether packets pass",
            Self::HostClosed => "a host's own ports are closed to the overlay unless a rule opens them",
            Self::Stranger => "default members: the source is not a member",
            Self::ForeignPeer => "default members: the destination is a foreign peer",
            Self::Deny => "default deny: no rule allows it",
            Self::Published => "the port is published on this host",
            Self::PublishedClosed => "default deny: the port is published, but no rule allows this caller",
            Self::Served => "a program of this host has registered an instance at the port",
            Self::Proxy => "a proxy serves sites at the port",
            Self::Apart => "the two ends are in different networks, and no rule lets them talk",
            Self::Internal => "an internal network has no route to the outside, whatever the rules say",
            Self::Node => "a Kubernetes node always reaches its own pods, and endpoints outside the overlay",
            Self::OwnNode => "pods may connect to their own node",
            Self::Exposed => "the outside may connect to the pods that a Service routes it to",
            Self::Mesh => "the mesh's proxy carries a connection that is checked by its real source and destination",
            Self::DeviceNetwork => "the destination is in one of the device's networks",
            Self::DeviceHost => "a device may ping its host and send it DNS queries",
            Self::DeviceConfined => {
                "the destination is in none of the device's networks, and no rule about the device allows it"
            }
            Self::DeviceClosed => "a device is closed to the cluster unless a rule about it opens it",
            Self::DeviceUnknownToProxy => "the proxy has not confirmed that it knows the device's networks",
            Self::DeviceExpired => "the device has expired",
            Self::DeviceUnreserved => "a device is defined with this address, but it is not reserved for the device",
        })
    }
}

/// Decides where no rule matches. ICMP stands for echo here: no other message opens a flow.
pub(super) fn decide(
    default: DefaultPolicy,
    number: u8,
    from: EndClass,
    to: EndClass,
) -> (FilterAction, DefaultReason) {
    if default == DefaultPolicy::Deny {
        return (FilterAction::Deny, DefaultReason::Deny);
    }
    let stranger = default == DefaultPolicy::Members && !matches!(from, EndClass::Host | EndClass::Member);
    match to {
        _ if stranger => (FilterAction::Reject, DefaultReason::Stranger),
        EndClass::Host if matches!(number, protocol::ICMP | protocol::ICMPV6) => {
            (FilterAction::Allow, DefaultReason::HostEcho)
        }
        EndClass::Host => (FilterAction::Reject, DefaultReason::HostClosed),
        _ if default == DefaultPolicy::Open => (FilterAction::Allow, DefaultReason::Open),
        EndClass::Member | EndClass::Behind => (FilterAction::Allow, DefaultReason::Members),
        EndClass::Outside => (FilterAction::Allow, DefaultReason::Egress),
        EndClass::Foreign => (FilterAction::Reject, DefaultReason::ForeignPeer),
    }
}

/// Whether the default lets `from` connect to a container.
pub(super) fn admits(default: DefaultPolicy, from: EndClass) -> bool {
    decide(default, protocol::TCP, from, EndClass::Member).0 == FilterAction::Allow
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDS: [EndClass; 5] =
        [EndClass::Host, EndClass::Member, EndClass::Behind, EndClass::Foreign, EndClass::Outside];

    #[test]
    fn members_lets_members_talk_and_go_out_and_nothing_else() {
        for from in ENDS {
            for to in ENDS {
                let member = matches!(from, EndClass::Host | EndClass::Member);
                let open = matches!(to, EndClass::Member | EndClass::Behind | EndClass::Outside);
                let allowed = decide(DefaultPolicy::Members, protocol::TCP, from, to).0 == FilterAction::Allow;
                assert_eq!(allowed, member && open, "{from:?} to {to:?}");
            }
        }
    }

    #[test]
    fn host_ports_are_closed_but_for_ping_in_every_default() {
        for default in [DefaultPolicy::Open, DefaultPolicy::Members] {
            let closed = (FilterAction::Reject, DefaultReason::HostClosed);
            assert_eq!(decide(default, protocol::TCP, EndClass::Member, EndClass::Host), closed);
            assert_eq!(decide(default, protocol::UDP, EndClass::Member, EndClass::Host), closed);
            assert_eq!(decide(default, protocol::ICMP, EndClass::Member, EndClass::Host).0, FilterAction::Allow);
            assert_eq!(decide(default, protocol::ICMPV6, EndClass::Member, EndClass::Host).0, FilterAction::Allow);
        }
    }

    #[test]
    fn deny_refuses_everything_silently() {
        for from in ENDS {
            for to in ENDS {
                assert_eq!(
                    decide(DefaultPolicy::Deny, protocol::ICMP, from, to),
                    (FilterAction::Deny, DefaultReason::Deny)
                );
            }
        }
    }
}
