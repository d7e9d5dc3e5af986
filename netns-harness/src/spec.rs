//! The description of a lab: its hosts, how they are joined, and the faults on their links.

use serde::{Deserialize, Serialize};

use crate::nat::{Nat, Place};
use crate::wire::WireSpec;

/// How the hosts are joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Topology {
    /// Through a router in a namespace of its own; any number of hosts, faults can be injected.
    Routed,
    /// Two hosts on one cable; nothing in between, for measurements.
    Direct,
}

/// A host to be made.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostSpec {
    /// Its name, and that of its port at the switch.
    pub name: String,
    /// The MTU of its underlay link.
    pub mtu: u32,
    /// A userspace wire with seeded faults instead of a plain link.
    pub wire: Option<WireSpec>,
    /// A router with NAT between it and the switch; the host has IPv4 only then.
    #[serde(default)]
    pub nat: Option<Nat>,
    /// The index of an earlier host whose outermost router it shares.
    #[serde(default)]
    pub router_of: Option<usize>,
}

impl HostSpec {
    /// Its place behind its routers, if it has any and this index.
    pub(crate) fn place(&self, index: usize) -> Option<Place> {
        let number =
            |index: usize| u8::try_from(index + 1).expect("a lab has at most 200 hosts, checked when it is made");
        Some(Place { kind: self.nat?, number: number(index), site: number(self.router_of.unwrap_or(index)) })
    }

    /// A host on a plain link with MTU 1500.
    pub fn named(name: &str) -> HostSpec {
        HostSpec { name: name.to_owned(), mtu: 1500, wire: None, nat: None, router_of: None }
    }

    /// Hosts `h1` to `hN` on plain links.
    pub fn numbered(count: usize) -> Vec<HostSpec> {
        (1..=count).map(|number| HostSpec::named(&format!("h{number}"))).collect()
    }

    /// The same host with another MTU.
    pub fn with_mtu(mut self, mtu: u32) -> HostSpec {
        self.mtu = mtu;
        self
    }

    /// The same host behind a router with NAT.
    pub fn behind(mut self, nat: Nat) -> HostSpec {
        self.nat = Some(nat);
        self
    }

    /// The same host behind a userspace wire.
    pub fn with_wire(mut self, wire: WireSpec) -> HostSpec {
        self.wire = Some(wire);
        self
    }
}

/// Faults on the link of one host, in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Impairment {
    /// Packets lost, in percent.
    pub loss_percent: f64,
    /// Packets that arrive twice, in percent.
    pub duplicate_percent: f64,
}
