//! NATs in front of simulated hosts. They let in only what comes from an address that their host has sent to.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::cast;

/// How a NAT chooses its port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NatKind {
    KeepsPort,
    Symmetric,
}

/// The NATs, by host. Each has its host's address with 198.19 in front.
#[derive(Debug, Clone, Default)]
pub(crate) struct Nats(BTreeMap<usize, (NatKind, BTreeMap<SocketAddr, u16>)>);

impl Nats {
    pub(crate) fn add(&mut self, host: usize, kind: NatKind) {
        self.0.insert(host, (kind, BTreeMap::new()));
    }

    pub(crate) fn kind(&self, host: usize) -> Option<NatKind> {
        self.0.get(&host).map(|(kind, _)| *kind)
    }

    /// Returns the source address that a datagram has outside, and the host that gets it, if any does.
    pub(crate) fn route(&mut self, from: usize, to: SocketAddr) -> (SocketAddr, Option<usize>) {
        let mut source = cast::address(from);
        if let Some((kind, ports)) = self.0.get_mut(&from) {
            let next = if *kind == NatKind::Symmetric { 20_000 + ports.len() as u16 } else { source.port() };
            source = SocketAddr::new(in_network(source.ip(), 19), *ports.entry(to).or_insert(next));
        }
        let inside = in_network(to.ip(), 18);
        let gets_in = |host: &usize| match self.0.get(host) {
            Some((_, ports)) => to.ip() == in_network(inside, 19) && ports.get(&source) == Some(&to.port()),
            None => to.ip() == inside,
        };
        (source, cast::index_of(SocketAddr::new(inside, to.port())).filter(gets_in))
    }
}

fn in_network(address: IpAddr, second: u8) -> IpAddr {
    let IpAddr::V4(v4) = address else { return address };
    let [first, _, third, fourth] = v4.octets();
    [first, second, third, fourth].into()
}
