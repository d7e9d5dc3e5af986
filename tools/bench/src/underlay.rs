//! The link between the two hosts: a veth pair with different sets of offloads.

use serde::Serialize;

/// The offloads of the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Underlay {
    /// A veth pair as it is: super-packets cross it whole, which flatters every design that makes them.
    Offloads,
    /// Single packets only, as over a network card without TSO and UDP segmentation. Such a card still has the kernel's receive
    /// offload (GRO), which a veth applies if the other end sends single packets.
    GroOnly,
    /// Single packets alone, and each is received alone. Only streams are measured, and only the programs that others are compared with.
    NoOffloads,
}

impl Underlay {
    pub(super) const ALL: [Underlay; 3] = [Underlay::Offloads, Underlay::GroOnly, Underlay::NoOffloads];

    pub(super) fn description(self) -> &'static str {
        match self {
            Underlay::Offloads => "a veth pair as it is",
            Underlay::GroOnly => "a veth pair without segmentation offloads, with GRO",
            Underlay::NoOffloads => "a veth pair without segmentation offloads, without GRO",
        }
    }

    /// The suffix of a figure's name.
    pub(super) fn suffix(self) -> &'static str {
        match self {
            Underlay::Offloads => "",
            Underlay::GroOnly => " (no segmentation offloads)",
            Underlay::NoOffloads => " (no segmentation offloads, no GRO)",
        }
    }

    /// Features of `ethtool -K` and their states.
    pub(super) fn features(self) -> [(&'static str, &'static str); 3] {
        let (segmentation, receive) = match self {
            Underlay::Offloads => ("on", "off"),
            Underlay::GroOnly => ("off", "on"),
            Underlay::NoOffloads => ("off", "off"),
        };
        [("tso", segmentation), ("tx-udp-segmentation", segmentation), ("gro", receive)]
    }

    /// Whether more than streams is measured over it.
    pub(super) fn is_full(self) -> bool {
        self != Underlay::NoOffloads
    }
}
