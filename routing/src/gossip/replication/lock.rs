//! The write lock, by which authors that reach each other take turns.
//!
//! The reachable author with the lowest id is the *arbiter*, and grants the lock in the order of the requests. The lock is advisory:
//! an author goes ahead if the arbiter is silent. Two changes can then be concurrent, and the store reports the one that loses.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::definition::message::DefinitionMessage;
use rand_core::Rng as _;

use super::send;
use crate::gossip::transport::GossipTransport;

/// The interval at which a host repeats its request.
const RENEWAL: Duration = Duration::from_millis(200);
/// The silence after which either side gives the other up.
const LEASE: Duration = Duration::from_secs(3);
/// The longest wait behind other authors.
const MAX_WAIT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(in crate::gossip) struct WriteLock {
    /// The requests to this host as the arbiter. The first holds the lock.
    queue: VecDeque<LockWaiter>,
    own: Option<OwnRequest>,
}

struct LockWaiter {
    host: HostId,
    nonce: u64,
    heard_at: Instant,
}

struct OwnRequest {
    nonce: u64,
    state: LockState,
    arbiter: Option<HostId>,
    began: Instant,
    heard_at: Instant,
    renew_at: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LockState {
    Waiting,
    /// The grant has not been polled yet.
    Granted,
    HeldSince(Instant),
}

impl WriteLock {
    pub(in crate::gossip) fn request(&mut self, transport: &mut GossipTransport, now: Instant) {
        self.release(transport);

        let nonce = transport.rng.next_u64();
        self.own = Some(OwnRequest {
            nonce,
            state: LockState::Waiting,
            arbiter: None,
            began: now,
            heard_at: now,
            renew_at: now,
        });
    }

    pub(in crate::gossip) fn release(&mut self, transport: &mut GossipTransport) {
        let Some(OwnRequest { nonce, arbiter: Some(arbiter), .. }) = self.own.take() else { return };
        if arbiter == transport.host() {
            self.handle_unlock(transport, arbiter, nonce);
        } else {
            send(transport, arbiter, DefinitionMessage::Unlock(nonce));
        }
    }

    pub(in crate::gossip) fn held_since(&self) -> Option<Instant> {
        if let LockState::HeldSince(since) = self.own.as_ref()?.state { Some(since) } else { None }
    }

    /// Returns true once, when this host has got the lock.
    pub(super) fn poll_granted(&mut self, now: Instant) -> bool {
        let Some(own) = self.own.as_mut().filter(|own| own.state == LockState::Granted) else { return false };
        own.state = LockState::HeldSince(now);
        true
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.own.as_ref().map(|own| own.renew_at)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.poll_timeout().is_some_and(|due| due <= now)
    }

    /// Repeats this host's request. Until it is granted, it follows a change of the arbiter.
    pub(super) fn renew(&mut self, transport: &mut GossipTransport, arbiter: Option<HostId>, now: Instant) {
        let Some(own) = &mut self.own else { return };
        own.renew_at = now + RENEWAL;

        if own.state == LockState::Waiting {
            if own.arbiter != arbiter || arbiter == Some(transport.host()) {
                own.arbiter = arbiter;
                own.heard_at = now;
            }
            if now >= own.heard_at + LEASE || now >= own.began + MAX_WAIT {
                own.state = LockState::Granted;
            }
        }

        let nonce = own.nonce;
        match own.arbiter {
            Some(arbiter) if arbiter == transport.host() => self.handle_lock(transport, arbiter, nonce, now),
            Some(arbiter) => send(transport, arbiter, DefinitionMessage::Lock(nonce)),
            None => {}
        }
    }

    pub(super) fn handle_lock(&mut self, transport: &mut GossipTransport, host: HostId, nonce: u64, now: Instant) {
        self.queue
            .retain(|waiter| if waiter.host == host { waiter.nonce == nonce } else { now < waiter.heard_at + LEASE });
        match self.queue.iter_mut().find(|waiter| waiter.host == host) {
            Some(waiter) => waiter.heard_at = now,
            None => self.queue.push_back(LockWaiter { host, nonce, heard_at: now }),
        }

        if self.queue.front().is_some_and(|owner| owner.host == host) {
            self.grant(transport);
        } else if host != transport.host() {
            send(transport, host, DefinitionMessage::Queued(nonce));
        }
    }

    pub(super) fn handle_unlock(&mut self, transport: &mut GossipTransport, host: HostId, nonce: u64) {
        let Some(place) = self.queue.iter().position(|waiter| waiter.host == host && waiter.nonce == nonce) else {
            return;
        };
        self.queue.remove(place);
        if place == 0 {
            self.grant(transport);
        }
    }

    pub(super) fn handle_queued(&mut self, nonce: u64, now: Instant) {
        if let Some(own) = self.own.as_mut().filter(|own| own.nonce == nonce) {
            own.heard_at = now;
        }
    }

    pub(super) fn handle_granted(&mut self, transport: &mut GossipTransport, arbiter: HostId, nonce: u64) {
        match self.own.as_mut().filter(|own| own.nonce == nonce && own.arbiter == Some(arbiter)) {
            Some(own) if own.state == LockState::Waiting => own.state = LockState::Granted,
            Some(_) => {}
            // The request is over, or has gone to another arbiter.
            None if arbiter == transport.host() => self.handle_unlock(transport, arbiter, nonce),
            None => send(transport, arbiter, DefinitionMessage::Unlock(nonce)),
        }
    }

    fn grant(&mut self, transport: &mut GossipTransport) {
        let Some(&LockWaiter { host, nonce, .. }) = self.queue.front() else { return };
        if host == transport.host() {
            self.handle_granted(transport, host, nonce);
        } else {
            send(transport, host, DefinitionMessage::Granted(nonce));
        }
    }
}
