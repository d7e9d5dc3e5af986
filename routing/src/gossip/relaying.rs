//! This host's part in relaying: whom it uses and serves, which relays it names, and which streams it needs.
//!
//! A *stream* is a WebSocket that carries datagrams where UDP is blocked, and a *listener* is a host that accepts streams. A host's
//! *home relays* are those that it names in its REACH record, so that others can reach it through them.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::body::{FEATURE_NAT, FEATURE_RELAYS, FEATURE_USES_RELAYS};
use overlay_wire::gossip::reach::{MAX_RELAYS, ReachBody};
use overlay_wire::membership::SignedCertificate;
use overlay_wire::relay::StreamId;

use super::indirect_state::IndirectPath;
use super::peer::Peer;
use super::peers::GossipPeers;
use super::reflexive::is_private;
use super::view::MemberState;
use crate::relay::{RelayHop, RelayNeighbour};

/// A listener is dialled once it has lacked a direct path for this long.
const DIAL_AFTER: Duration = Duration::from_secs(1);
/// The streams that a host keeps, and the most listeners that it dials to get them.
const DESIRED_STREAMS: usize = 2;
const MAX_DIALS: usize = 8;
/// The most addresses of one listener.
const MAX_ADDRESSES: usize = 4;

/// The settings that are not feature bits of the HOST record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RelaySettings {
    /// The key and value that a relay's certificate must have.
    pub label: Option<(String, String)>,
    /// The TCP port at which this host accepts streams; 0 for none.
    pub stream_port: u16,
    /// Listeners to call while some member has no direct path, besides those that publish their port.
    pub listeners: Vec<SocketAddr>,
}

/// A listener that this host needs a stream to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamTarget {
    /// The member, if it is known.
    pub host: Option<HostId>,
    /// Its TCP addresses, to be tried in turn.
    pub addresses: Vec<SocketAddr>,
    /// The members that may be there. This host introduces itself to each, because the listener may not know it.
    pub expected: Vec<HostId>,
}

#[derive(Debug, Default)]
pub(super) struct RelayState {
    pub(super) settings: RelaySettings,
    /// This host's feature bits.
    pub(super) features: u64,
    /// Whether its certificate has the label.
    pub(super) has_label: bool,
    /// The best relays that it reaches.
    pub(super) home_relays: Vec<HostId>,
    /// The number of members that are reached by an indirect path.
    pub(super) indirect_count: u32,
    pub(super) streams: Vec<StreamTarget>,
    /// The ids of its tokens, if it is an issuer.
    pub(super) token_ids: Vec<[u8; 8]>,
}

impl Peer {
    /// The path to it without a relay, if it has answered there.
    pub(super) fn hop(&self) -> Option<RelayHop> {
        let (to, source) = match self.indirect.current() {
            Some(IndirectPath::Stream(stream)) => (stream.address(), None),
            Some(IndirectPath::Relay(_)) => return None,
            None => (self.validated_source?, self.source),
        };
        Some(RelayHop { to, source, tag: self.channel.as_ref()?.send_tag() })
    }

    fn lacks_direct_path(&self, now: Instant) -> bool {
        self.indirect.in_use.is_some()
            || self.state != MemberState::Up && now.saturating_duration_since(self.since) >= DIAL_AFTER
    }
}

impl RelayState {
    pub(super) fn has_feature(&self, feature: u64) -> bool {
        self.features & feature != 0
    }

    pub(super) fn is_relay(&self) -> bool {
        self.has_feature(FEATURE_RELAYS) && (self.has_label || self.settings.label.is_none())
    }

    pub(super) fn is_labelled(&self, certificate: Option<&SignedCertificate>) -> bool {
        let Some((key, value)) = &self.settings.label else { return true };
        certificate.is_some_and(|held| held.certificate.labels.get(key) == Some(value))
    }

    /// Whether a member may relay for this host.
    pub(super) fn may_use(&self, peer: &Peer) -> bool {
        self.has_feature(FEATURE_USES_RELAYS)
            && peer.features & FEATURE_RELAYS != 0
            && self.is_labelled(peer.authority.certificate())
    }

    pub(super) fn neighbour(&self, peer: &Peer) -> RelayNeighbour {
        let answering = peer.indirect.search.answering.map(|(address, ..)| address);
        RelayNeighbour {
            host: peer.host,
            hop: peer.hop().filter(|_| peer.features & FEATURE_USES_RELAYS != 0),
            next_address: answering.or(peer.indirect.stream.map(StreamId::address)),
        }
    }

    /// Chooses the home relays again, and returns the body of the REACH record.
    pub(super) fn refresh(&mut self, peers: &GossipPeers, is_behind_nat: bool) -> ReachBody {
        let (mut is_relayed, mut indirect_count, mut misses_some) = (false, 0, false);
        for peer in peers.values() {
            is_relayed |= matches!(peer.indirect.current(), Some(IndirectPath::Relay(_)));
            indirect_count += u32::from(peer.indirect.in_use.is_some());
            misses_some |= peer.state != MemberState::Up;
        }
        self.indirect_count = indirect_count;
        let is_needed = is_behind_nat || indirect_count > 0;
        if is_needed || misses_some {
            // A relay keeps its place among equals, so that the record rarely changes.
            let rank = |peer: &Peer| {
                let is_home = Reverse(self.home_relays.contains(&peer.host));
                (peer.reach.is_relayed, peer.features & FEATURE_NAT != 0, is_home, peer.rtt, peer.host)
            };
            let usable = peers.values().filter(|peer| self.may_use(peer) && peer.hop().is_some());
            let mut ranked: Vec<_> = usable.map(rank).collect();
            ranked.sort_unstable();
            self.home_relays = ranked.into_iter().take(MAX_RELAYS).map(|(.., host)| host).collect();
            self.home_relays.sort_unstable();
        }
        let relays = if is_needed { self.home_relays.clone() } else { Vec::new() };
        ReachBody { is_relayed, stream_port: self.settings.stream_port, relays, tokens: self.token_ids.clone() }
    }

    /// The streams that are needed now. All hosts take listeners in the same order, so that two without UDP have a relay in common.
    pub(super) fn needed_streams(&self, peers: &GossipPeers, now: Instant) -> Vec<StreamTarget> {
        let (mut needed, mut working, listeners) = (Vec::new(), 0, &self.settings.listeners);
        for at in listeners {
            let missing = || peers.values().filter(|peer| peer.lacks_direct_path(now));
            let there = missing().filter(|peer| peer.candidates().iter().any(|known| known.ip() == at.ip()));
            let mut expected: Vec<HostId> = there.take(MAX_DIALS).map(|peer| peer.host).collect();
            if expected.is_empty() {
                expected.extend(missing().take(MAX_DIALS).map(|peer| peer.host));
            }
            needed.extend((!expected.is_empty()).then(|| StreamTarget { host: None, addresses: vec![*at], expected }));
        }
        let published = peers.values().filter(|peer| peer.reach.stream_port != 0 && peer.lacks_direct_path(now));
        for peer in published.take(MAX_DIALS) {
            let at_port = |at: SocketAddr| SocketAddr::new(at.ip(), peer.reach.stream_port);
            let mut addresses: Vec<SocketAddr> = peer.candidates().into_iter().map(at_port).collect();
            addresses.sort_unstable_by_key(|at| (is_private(at.ip()), *at));
            addresses.dedup();
            // A listener's address may be among another member's hints, because a join was answered there.
            let is_called = peer.published.iter().any(|at| listeners.contains(&at_port(*at)));
            addresses.retain(|at| !listeners.contains(at));
            addresses.truncate(MAX_ADDRESSES);
            if !addresses.is_empty() && !is_called {
                needed.push(StreamTarget { host: Some(peer.host), addresses, expected: vec![peer.host] });
            }
            working += usize::from(peer.state == MemberState::Up && peer.hop().is_some());
            if working == DESIRED_STREAMS {
                break;
            }
        }
        needed
    }
}
