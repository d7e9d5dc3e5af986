//! S26: compares the store with the director's filter, networks, catalogue and edge addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_dataplane::FlowTuple;
use overlay_routing::gossip::Gossip;
use overlay_wire::definition::{DefinitionKind, VersionId};
use overlay_wire::packet::protocol;

use super::texts::{MODULUS, denied_port, edge_address, key_of, network_pool, number_at};
use crate::sim::cast::{self, AUTHORS};
use crate::sim::machine::Machine;
use crate::sim::violation::Broken;

/// The host that runs a director. One is enough, and keeps a seed cheap.
pub(super) const OBSERVER: usize = AUTHORS;
/// The time between two comparisons, in which the director has to follow the store.
const INTERVAL: Duration = Duration::from_secs(1);
const KINDS: [DefinitionKind; 5] = [
    DefinitionKind::POLICY,
    DefinitionKind::NETWORK,
    DefinitionKind::SERVICE,
    DefinitionKind::PUBLIC_ADDRESS,
    DefinitionKind::EGRESS,
];

/// The comparisons during one run of a director. The first allows it no delay.
#[derive(Default)]
pub(super) struct DirectorCheck {
    due: Duration,
    /// The state of each kind's definition at the last comparison.
    previous: BTreeMap<DefinitionKind, Stored>,
}

#[derive(Clone, PartialEq)]
struct Stored {
    version: Option<VersionId>,
    number: Option<u8>,
}

impl DirectorCheck {
    /// Compares the definitions that have not just changed, if that is due.
    pub(super) fn run(&mut self, gossip: &Gossip, machine: &Machine, now: Duration, now_ms: u64) -> Result<(), Broken> {
        if now < self.due {
            return Ok(());
        }
        self.due = now + INTERVAL;

        for kind in KINDS {
            let current = gossip.definitions().current(&key_of(kind));
            let stored = Stored {
                version: current.map(|entry| entry.id()),
                number: number_at(gossip.definitions(), &key_of(kind), now_ms),
            };
            if self.previous.insert(kind, stored.clone()).is_some_and(|previous| previous != stored) {
                continue;
            }

            let found = number_in_force(kind, gossip, machine);
            if found != stored.number {
                return Err(("S26", format!("has {found:?} in effect as {}, not {:?}", key_of(kind), stored.number)));
            }
        }
        Ok(())
    }
}

/// Reads a definition's number back from its effect.
fn number_in_force(kind: DefinitionKind, gossip: &Gossip, machine: &Machine) -> Option<u8> {
    let name = key_of(kind).name;
    let mut numbers = 0..MODULUS;

    match kind {
        DefinitionKind::POLICY => {
            let src = cast::container(OBSERVER, 0);
            let dst = cast::container(OBSERVER, 1);
            let flow_to = |dst_port| FlowTuple { src, dst, protocol: protocol::TCP, src_port: 40_000, dst_port };
            numbers.find(|number| !machine.snapshot.tables.decide_again(&flow_to(denied_port(*number))).allows())
        }
        DefinitionKind::NETWORK => {
            let networks = gossip.networks();
            let pool = &networks.definition(&name)?.options.pool;
            numbers.find(|number| *pool == [network_pool(*number)])
        }
        DefinitionKind::SERVICE => {
            let service = machine.catalogue.services.get(name.as_str()).filter(|service| service.author.is_some())?;
            Some(service.definition.panic_threshold)
        }
        _ => {
            numbers.find(|number| machine.edge.addresses.iter().any(|edge| edge.address == edge_address(kind, *number)))
        }
    }
}
