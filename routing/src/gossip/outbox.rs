//! Holds gossip's output until the driver polls it: datagrams, events and counters. Both queues are bounded.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use overlay_wire::gossip::RecordKey;

use super::view::{GossipCounters, GossipEvent};
use crate::transmit::Transmit;

/// The most datagrams or events waiting to be polled.
const MAX_QUEUED: usize = 8192;

#[derive(Default)]
pub(super) struct Outbox {
    transmits: VecDeque<Transmit>,
    events: VecDeque<GossipEvent>,
    /// Records that changed since the last event about each. Very many can change at once, and none may be lost.
    changed: BTreeSet<RecordKey>,
    pub(super) counters: GossipCounters,
}

impl Outbox {
    /// Queues a datagram; drops it when the queue is full.
    pub(super) fn transmit(&mut self, source: Option<IpAddr>, to: SocketAddr, bytes: Vec<u8>) {
        self.push(Transmit { to, source, ttl: 0, bytes });
    }

    pub(super) fn push(&mut self, transmit: Transmit) {
        if self.transmits.len() >= MAX_QUEUED {
            self.counters.queue_full += 1;
            return;
        }
        self.transmits.push_back(transmit);
    }

    /// Queues an event; drops the oldest when the queue is full.
    pub(super) fn emit(&mut self, event: GossipEvent) {
        if let GossipEvent::RecordChanged { key } = event {
            self.changed.insert(key);
            return;
        }
        if self.events.len() >= MAX_QUEUED {
            self.counters.queue_full += 1;
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    pub(super) fn poll_transmit(&mut self) -> Option<Transmit> {
        let transmit = self.transmits.pop_front();
        self.counters.sent += u64::from(transmit.is_some());
        transmit
    }

    /// The next event. Record events come last, one per record.
    pub(super) fn poll_event(&mut self) -> Option<GossipEvent> {
        let changed = |key| GossipEvent::RecordChanged { key };
        self.events.pop_front().or_else(|| self.changed.pop_first().map(changed))
    }
}
