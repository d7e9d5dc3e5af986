//! An introduction without datagrams, for simulations of clusters too large to start cold in every run.
//!
//! Nothing needs verifying, because the data comes directly from the state machine that signed it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::MAX_MEMBERS;
use crate::crypto::diffie_hellman;
use crate::gossip::Gossip;
use crate::gossip::config::StaticMember;
use crate::gossip::peer::Peer;
use crate::gossip::view::{MemberAuthority, MemberState};
use crate::membership::ca_id;

impl Gossip {
    /// Introduces two state machines of one process to each other, as if a first contact and a probe in each direction had
    /// been answered after `round_trip` and all records exchanged. Each must have the other as a member, or know an authority
    /// that certified it; otherwise nothing happens.
    pub fn introduce_in_memory(
        &mut self,
        address: SocketAddr,
        other: &mut Self,
        other_address: SocketAddr,
        round_trip: Duration,
        now: Instant,
    ) {
        self.admit_in_memory(other, now);
        other.admit_in_memory(self, now);
        let known = self.transport.peers.contains_key(&other.local.host)
            && other.transport.peers.contains_key(&self.local.host);
        if !known || self.local.cluster != other.local.cluster {
            return;
        }
        let their_box = other.transport.box_keys.current.public.into();
        let Some(shared) = diffie_hellman(&self.transport.box_keys.current.secret, &their_box) else { return };
        self.copy_in_memory(other, other_address, &shared, round_trip, now);
        other.copy_in_memory(self, address, &shared, round_trip, now);
    }

    /// Admits a certified host as if it had presented its certificate.
    fn admit_in_memory(&mut self, other: &Self, now: Instant) {
        let Some(certificate) = other.trust.certificate() else { return };
        let contents = &certificate.certificate;
        let is_trusted = self.trust.trusted().iter().any(|key| ca_id(key) == contents.ca);
        let is_out = self.trust.revoked().contains(&other.local.host) || self.transport.peers.len() >= MAX_MEMBERS;
        if self.transport.peers.contains_key(&other.local.host) || !is_trusted || is_out {
            return;
        }
        let (name, identity, allow) = (contents.name.clone(), other.local.identity.public(), contents.grants.clone());
        let member = StaticMember { name, identity, endpoints: Vec::new(), allow };
        let mut peer = Peer::new(member, MemberAuthority::Certificate(Box::new(certificate.clone())), now, now);
        peer.add_hints(other.publisher.own().endpoints.clone());
        self.transport.peers.insert(other.local.host, peer);
    }

    /// Marks the other machine as up and copies its own records.
    fn copy_in_memory(
        &mut self,
        other: &Self,
        address: SocketAddr,
        shared: &x25519_dalek::SharedSecret,
        round_trip: Duration,
        now: Instant,
    ) {
        let host = other.local.host;
        self.transport.connect_in_memory(&other.transport, other.publisher.own().wireguard_key, address, shared);
        self.verdicts.assume_up_to_date(&mut self.transport, host, now);
        let Some(peer) = self.transport.peers.get_mut(&host) else { return };
        peer.state = MemberState::Up;
        peer.since = now;
        peer.last_heard = Some(now);
        peer.record_rtt(round_trip);
        peer.contact.next = None;
        peer.contact.newest_seen = Some((other.local.boot_epoch, 0));
        for record in other.store.of_owner(host) {
            self.store.merge(record.clone());
        }
        // The other machine has our records already.
        self.spreader.clear();
        self.tables.invalidate();
    }
}
