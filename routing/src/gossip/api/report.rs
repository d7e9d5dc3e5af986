//! Read-only queries: members, records, routes, keys and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::gossip::message::DIGEST_BUCKETS;
use overlay_wire::gossip::{HostBody, Record, RecordKey, RouteAnnouncement, RouteVerdict};
use overlay_wire::{HostId, Prefix};

use crate::gossip::config::OwnHost;
use crate::gossip::peer::Peer;
use crate::gossip::view::{GossipCounters, MemberState, MemberView};
use crate::gossip::{Gossip, replacement};
use crate::rib::Rib;

impl Gossip {
    /// Reachable members that have not yet confirmed that they have everything this host published.
    #[must_use]
    pub fn unaware_members(&self) -> Vec<HostId> {
        self.verdicts.unaware_members(&self.transport.peers)
    }

    /// The host id of this host.
    #[must_use]
    pub fn host_id(&self) -> HostId {
        self.local.host
    }

    /// The boot epoch of this run.
    #[must_use]
    pub fn boot_epoch(&self) -> u64 {
        self.local.boot_epoch
    }

    /// This host's description of itself.
    #[must_use]
    pub fn own_host(&self) -> &OwnHost {
        self.publisher.own()
    }

    /// The prefixes that this host announces in addition to its own.
    #[must_use]
    pub fn announced(&self) -> &[RouteAnnouncement] {
        self.publisher.announced()
    }

    /// The state of every member, in host id order.
    #[must_use]
    pub fn members(&self) -> Vec<MemberView> {
        self.transport.peers.values().map(|peer| self.view(peer)).collect()
    }

    /// The state of one member.
    #[must_use]
    pub fn member(&self, host: HostId) -> Option<MemberView> {
        self.transport.peers.get(&host).map(|peer| self.view(peer))
    }

    /// The routes derived from configuration and records.
    #[must_use]
    pub fn rib(&self) -> Arc<Rib> {
        Arc::clone(self.tables.rib())
    }

    /// Every record held, in key order; withdrawn ones have an empty body.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.store.iter()
    }

    /// How many members answer, including suspects.
    #[must_use]
    pub fn members_answering(&self) -> usize {
        self.transport
            .peers
            .values()
            .filter(|peer| matches!(peer.state, MemberState::Up | MemberState::Suspect))
            .count()
    }

    /// One record.
    #[must_use]
    pub fn record(&self, key: &RecordKey) -> Option<&Record> {
        self.store.get(key)
    }

    /// The hashes of all record buckets. Two hosts with equal hashes have the same records.
    #[must_use]
    pub fn digest(&self) -> &[u64; DIGEST_BUCKETS] {
        self.store.digest()
    }

    /// The verdicts on the newest version of this host's prefixes, from each member that has answered.
    #[must_use]
    pub fn announced_verdicts(&self) -> BTreeMap<HostId, Vec<(Prefix, RouteVerdict)>> {
        self.verdicts.announced_verdicts(&self.transport.peers)
    }

    /// The GRE key shared with a member, and another that is accepted from it around a change.
    #[must_use]
    pub fn gre_keys(&self, member: HostId, now: Instant) -> Option<(u32, Option<u32>)> {
        self.transport.peers.get(&member)?.gre_keys(now)
    }

    /// The source address to use for a member at `to`, unless the choice is left to the kernel. It is the address by
    /// which the member knows this host.
    #[must_use]
    pub fn source_towards(&self, member: HostId, to: SocketAddr) -> Option<IpAddr> {
        self.transport.source_towards(member, to)
    }

    /// The addresses at which members see this host.
    #[must_use]
    pub fn observed_addresses(&self) -> BTreeSet<SocketAddr> {
        self.transport.peers.values().filter_map(|peer| peer.observed).collect()
    }

    /// The datagram counters.
    #[must_use]
    pub fn counters(&self) -> GossipCounters {
        self.transport.outbox.counters
    }

    fn view(&self, peer: &Peer) -> MemberView {
        let record = self.store.host_body(peer.host).filter(|_| peer.refused_release.is_none());
        MemberView {
            host: peer.host,
            name: peer.member.name.clone(),
            identity: peer.member.identity,
            state: peer.state,
            since: peer.since,
            down_reason: peer.down_reason,
            endpoint: peer.address(),
            bypass: peer.indirect.current(),
            stream_port: peer.reach.stream_port,
            candidates: peer.candidates(),
            validated_source: peer.validated_source,
            observed: peer.observed,
            rtt: peer.rtt,
            loss_percent: peer.outcomes.loss_percent(),
            last_heard: peer.last_heard,
            plain: peer.their_plain_status,
            plain_heard: replacement::acked_plain_status(&self.transport, peer),
            host_record: record.map(HostBody::own_first),
            refused_release: peer.refused_release.clone(),
            authority: peer.authority.clone(),
            standing: peer.cert_status,
        }
    }
}
