//! Proofs that members have the underlay addresses which they list.
//!
//! A member could list any address, and would then get all that containers send there. So an address counts only once the member has
//! answered a sealed path probe that was sent to it. A proof lasts for as long as the member lists the address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::GossipMessage;
use rand_core::Rng as _;

use super::indirect_state::DatagramPath;
use super::transport::GossipTransport;
use super::view::{GossipEvent, MemberState};
use super::{Gossip, TICK};

/// The longest pause between two probes of an address that does not answer, such as a private one in another network.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The most probes in one protocol period, in all and for one member. A list must not turn the cluster against a stranger.
const PROBES_PER_TICK: usize = 32;
const PROBES_PER_MEMBER: usize = 4;

#[derive(Debug, Clone, Copy)]
enum AddressProof {
    Proven(Instant),
    Awaited {
        /// That of the last probe.
        nonce: Option<u64>,
        due: Instant,
        pause: Duration,
    },
}

/// The listed addresses of each member, and the probes of this protocol period.
#[derive(Debug, Default)]
pub(super) struct AddressProofs {
    by_member: BTreeMap<HostId, BTreeMap<SocketAddr, AddressProof>>,
    probed: Vec<HostId>,
}

impl AddressProofs {
    /// Begins a protocol period.
    pub(super) fn tick(&mut self, transport: &mut GossipTransport, now: Instant) {
        self.by_member.retain(|host, _| transport.peers.get(host).is_some());
        self.probed.clear();

        // Addresses that have never answered must not hold up new ones.
        let mut due: Vec<_> = self.by_member.keys().flat_map(|host| self.due(*host, now)).collect();
        due.sort_unstable();
        for (_, host, to) in due {
            self.probe(transport, host, to, now);
        }
    }

    /// The addresses of a member whose next probe is due, each after the time since which it is.
    fn due(&self, host: HostId, now: Instant) -> impl Iterator<Item = (Option<Instant>, HostId, SocketAddr)> + use<'_> {
        self.by_member.get(&host).into_iter().flatten().filter_map(move |(to, proof)| match *proof {
            AddressProof::Awaited { nonce, due, .. } if due <= now => Some((nonce.map(|_| due), host, *to)),
            _ => None,
        })
    }

    fn probe(&mut self, transport: &mut GossipTransport, host: HostId, to: SocketAddr, now: Instant) {
        let has_budget = self.probed.len() < PROBES_PER_TICK
            && self.probed.iter().filter(|probed| **probed == host).count() < PROBES_PER_MEMBER;
        if !has_budget || transport.peers.get(&host).is_none_or(|peer| peer.state != MemberState::Up) {
            return;
        }
        let proof = self.by_member.get_mut(&host).and_then(|proofs| proofs.get_mut(&to));
        let Some(AddressProof::Awaited { nonce, due, pause }) = proof else { return };

        let fresh = transport.rng.next_u64();
        *nonce = Some(fresh);
        *due = now + *pause;
        *pause = (*pause * 2).min(MAX_PAUSE);
        self.probed.push(host);
        transport.send_on(host, &GossipMessage::PathProbe { nonce: fresh }, DatagramPath::Direct(to));
    }

    /// Takes the answer to a path probe. Returns whether it was one of these.
    pub(super) fn handle_ack(
        &mut self,
        transport: &mut GossipTransport,
        host: HostId,
        answer: u64,
        now: Instant,
    ) -> bool {
        let mut proofs = self.by_member.get_mut(&host).into_iter().flat_map(BTreeMap::values_mut);
        let is_answered =
            |proof: &&mut AddressProof| matches!(**proof, AddressProof::Awaited { nonce, .. } if nonce == Some(answer));
        let Some(proof) = proofs.find(is_answered) else { return false };

        *proof = AddressProof::Proven(now);
        transport.outbox.emit(GossipEvent::AddressProven { host });
        true
    }
}

impl Gossip {
    /// Sets the addresses that a member has to prove, and returns those that it has proven, each with the time.
    /// [`GossipEvent::AddressProven`] reports further ones.
    pub fn prove_addresses(
        &mut self,
        host: HostId,
        listed: &BTreeSet<SocketAddr>,
        now: Instant,
    ) -> Vec<(SocketAddr, Instant)> {
        let validated = self.transport.peers.get(&host).and_then(|peer| peer.validated_source);
        let proofs = self.address_proofs.by_member.entry(host).or_default();
        proofs.retain(|address, _| listed.contains(address));
        for address in listed {
            let proof = proofs.entry(*address).or_insert(AddressProof::Awaited { nonce: None, due: now, pause: TICK });
            if validated == Some(*address) && matches!(proof, AddressProof::Awaited { .. }) {
                *proof = AddressProof::Proven(now);
            }
        }
        let proven = proofs.iter().filter_map(|(address, proof)| match proof {
            AddressProof::Proven(since) => Some((*address, *since)),
            AddressProof::Awaited { .. } => None,
        });
        let proven = proven.collect();

        let due: Vec<_> = self.address_proofs.due(host, now).collect();
        for (_, _, to) in due {
            self.address_proofs.probe(&mut self.transport, host, to, now);
        }
        proven
    }
}
