//! The driver's interface to reaching members: addresses, probes on demand, and leaving.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use overlay_wire::gossip::{GossipMessage, PlainStatus, QueryMessage, TraceAnswer, TracedPacket};
use overlay_wire::{HostId, Prefix};

use crate::gossip::indirect_state::ProbeGoal;
use crate::gossip::paths::DataPath;
use crate::gossip::reflexive::ReflexiveUse;
use crate::gossip::{Gossip, detect, indirect_path, paths};

impl Gossip {
    /// Sets whether this host is willing to carry a member's packets unencrypted. The status is sent along with probes.
    pub fn set_plain_status(&mut self, member: HostId, plain: PlainStatus, now: Instant) {
        detect::set_plain_status(&mut self.transport, member, plain, now);
    }

    /// Probes every member immediately, for example after this host's address changed. The kernel chooses the source
    /// address.
    pub fn probe_now(&mut self, now: Instant) {
        detect::probe_now(&mut self.transport, now);
        self.search_again(now);
    }

    /// Tells every reachable member that this host is stopping.
    pub fn leave(&mut self, _now: Instant) {
        let hosts: Vec<HostId> =
            self.transport.peers.values().filter(|peer| peer.state.is_reachable()).map(|peer| peer.host).collect();
        hosts.into_iter().for_each(|host| self.transport.send(host, &GossipMessage::Leave));
    }

    /// Sets the endpoints of certified members, as `endpoint` does for configured ones. Members that do not answer are
    /// tried there at once.
    pub fn set_endpoints(&mut self, given: &BTreeMap<HostId, SocketAddr>, now: Instant) {
        paths::set_endpoints(&mut self.transport, given, now);
    }

    /// Reports the state of the data path to a member; call it about once a second. If gossip gets through but packets
    /// do not, the member's other addresses are tried, and the first to answer is used.
    pub fn note_data_path(&mut self, member: HostId, found: DataPath, now: Instant) {
        if paths::note_data_path(&mut self.transport, member, found, now) {
            indirect_path::try_other_relays(&mut self.transport, member, ProbeGoal::Replace, now);
        }
    }

    /// Asks a member for an answer right now: by a probe where the two share keys, and by first contact where it is not
    /// reachable. [`GossipEvent::CheckAnswered`] or [`GossipEvent::MemberUp`] follows when it answers.
    ///
    /// [`GossipEvent::CheckAnswered`]: crate::gossip::GossipEvent::CheckAnswered
    /// [`GossipEvent::MemberUp`]: crate::gossip::GossipEvent::MemberUp
    pub fn check(&mut self, member: HostId, now: Instant) {
        self.queries.check(&mut self.transport, member, now);
    }

    /// Asks a member for its time. Returns false if it is unreachable; otherwise [`GossipEvent::ClockAnswered`] follows.
    ///
    /// [`GossipEvent::ClockAnswered`]: crate::gossip::GossipEvent::ClockAnswered
    pub fn ask_clock(&mut self, member: HostId, now: Instant) -> bool {
        self.queries.ask_clock(&mut self.transport, member, now)
    }

    /// Asks a member what it would do with a packet; `None` when it cannot be reached. [`GossipEvent::TraceAnswered`]
    /// with the same nonce follows.
    ///
    /// [`GossipEvent::TraceAnswered`]: crate::gossip::GossipEvent::TraceAnswered
    pub fn ask_trace(&mut self, member: HostId, packet: TracedPacket, now: Instant) -> Option<u64> {
        self.queries.ask_trace(&mut self.transport, member, packet, now)
    }

    /// Sends a member a query or a chunk of an answer, once. The caller matches them, and repeats what is lost.
    pub fn send_query(&mut self, member: HostId, message: QueryMessage) {
        self.transport.send(member, &GossipMessage::Query(message));
    }

    /// Gives a member back the budget for a chunk of an answer that this host has asked for. The requester sets the pace of those.
    pub fn refund_answer(&mut self, member: HostId, bytes: usize) {
        if let Some(peer) = self.transport.peers.get_mut(&member) {
            peer.receive_budget.refund(bytes as u64);
        }
    }

    /// Answers [`GossipEvent::TraceAsked`].
    ///
    /// [`GossipEvent::TraceAsked`]: crate::gossip::GossipEvent::TraceAsked
    pub fn tell_trace(&mut self, member: HostId, nonce: u64, answer: TraceAnswer) {
        self.transport.send(member, &GossipMessage::Trace { nonce, answer });
    }

    /// Answers [`GossipEvent::ClockAsked`] with this host's wall clock, in milliseconds since 1970.
    ///
    /// [`GossipEvent::ClockAsked`]: crate::gossip::GossipEvent::ClockAsked
    pub fn answer_clock(&mut self, member: HostId, nonce: u64, unix_ms: u64) {
        self.transport.send(member, &GossipMessage::Clock { nonce, unix_ms });
    }

    /// Sets this host's local addresses, and whether to publish other addresses at which members see it. Reports from
    /// before an address change are discarded.
    pub fn set_local_addresses(&mut self, local: BTreeSet<IpAddr>, mode: ReflexiveUse, now: Instant) {
        if self.reflexive.set_local(local, mode) {
            self.publish_host(now);
        }
    }

    /// Sets the networks of this host's own links. A member that answers at a private address in one of them is reached there.
    pub fn set_links(&mut self, links: Vec<Prefix>) {
        self.links = links;
    }

    /// Whether members see this host at an address that is not its own.
    #[must_use]
    pub fn is_behind_nat(&self) -> bool {
        self.reflexive.is_behind_nat()
    }

    /// The non-local addresses at which members credibly report seeing this host, at most one per family.
    #[must_use]
    pub fn outside_endpoints(&self) -> &[SocketAddr] {
        self.reflexive.endpoints()
    }

    /// Notes the address at which a member sees us.
    pub(in crate::gossip) fn note_observed(&mut self, host: HostId, observed: Option<SocketAddr>, now: Instant) {
        let (Some(address), Some(peer)) = (observed, self.transport.peers.get_mut(&host)) else { return };
        peer.observed = Some(address);
        self.reflexive.observe(host, address, &self.publisher.own().endpoints, self.tables.rib(), now);
        // An issuer's next token may be made at once, and needs the address.
        let is_new =
            self.reflexive.endpoints().is_empty() && !self.reflexive.is_own(address, &self.publisher.own().endpoints);
        if is_new && self.issuer.is_issuer() {
            self.refresh_reflexive(now);
        }
    }

    /// Publishes the observed addresses if the accepted set has changed.
    pub(in crate::gossip) fn refresh_reflexive(&mut self, now: Instant) {
        let own = &self.publisher.own().endpoints;
        if self.reflexive.update(&self.transport.peers, &mut self.transport.outbox, own, now) {
            self.publish_host(now);
            self.search_again(now);
        }
    }
}
