//! Decides when a worker may send to a peer from a UDP port of its own, so that the peer's network card spreads the load.
//!
//! A firewall or NAT may not pass that port. So it carries packets only while the peer confirms checks that were sent from it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A busy worker checks its port this often.
const CHECK_EVERY: Duration = Duration::from_millis(300);
/// How long a check proves its port. If a firewall starts to block the port, packets are lost for at most this long.
const PROVEN_FOR: Duration = Duration::from_secs(1);

/// The state of one worker's port towards one peer. `Id` tells its checks apart.
#[derive(Default)]
pub(crate) struct PortProof<Id> {
    to: Option<SocketAddr>,
    last_check: Option<(Id, Instant)>,
    /// The packets that count towards the next check, and the time of the first.
    sent: Option<(u32, Instant)>,
    proven_until: Option<Instant>,
}

impl<Id: Copy + Default + PartialEq> PortProof<Id> {
    /// Counts packets, and returns whether a check is due. `to` is `None` where the port cannot be used.
    ///
    /// A worker is busy if it sends `busy_packets` before its last proof ends. A slower one would change its port back and forth.
    #[inline]
    pub(crate) fn handle_packets(
        &mut self,
        to: Option<SocketAddr>,
        count: u32,
        busy_packets: u32,
        now: Instant,
    ) -> bool {
        if self.to != to {
            *self = Self { to, ..Self::default() };
        }
        let recent = self.sent.filter(|(_, since)| now < *since + PROVEN_FOR - CHECK_EVERY);
        let (before, since) = recent.unwrap_or((0, now));
        let sent = before.saturating_add(count);
        self.sent = Some((sent, since));

        to.is_some() && sent >= busy_packets && self.last_check.is_none_or(|(_, at)| now >= at + CHECK_EVERY)
    }

    pub(crate) fn last_check(&self) -> Option<Id> {
        self.last_check.map(|(id, _)| id)
    }

    pub(crate) fn handle_check_sent(&mut self, id: Id, now: Instant) {
        self.last_check = Some((id, now));
        self.sent = None;
    }

    pub(crate) fn handle_heard(&mut self, id: Id) {
        if let Some((_, sent_at)) = self.last_check.filter(|(last, _)| *last == id) {
            self.proven_until = Some(sent_at + PROVEN_FOR);
        }
    }

    #[inline]
    pub(crate) fn is_proven(&self, now: Instant) -> bool {
        self.proven_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_trickle_never_adds_up_to_a_check() {
        let mut proof = PortProof::<u8>::default();
        let start = Instant::now();
        let to = Some(([192, 0, 2, 2], 9).into());

        assert!((0..100).all(|tenth| !proof.handle_packets(to, 10, 100, start + tenth * Duration::from_millis(100))));
        assert!(proof.handle_packets(to, 100, 100, start + Duration::from_secs(10)));
    }
}
