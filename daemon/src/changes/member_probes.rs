//! On-demand probes of members, and the listeners that wait for the answers.

use std::time::Duration;

use overlay_routing::gossip::GossipEvent;
use overlay_wire::HostId;
use tokio::sync::mpsc;

use crate::process::clock::unix_ms;

/// A probe that is sent to members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberProbe {
    /// Whether they answer.
    Reach,
    /// The time on their clocks.
    Clock,
}

/// A member's answer to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberAnswer {
    /// The member is reachable.
    Reached {
        /// The member.
        host: HostId,
        /// How long the answer took, where that was measured.
        round_trip: Option<Duration>,
    },
    /// Its clock.
    Clock {
        /// The member.
        host: HostId,
        /// How far it is ahead of ours, in milliseconds.
        ahead_ms: i64,
    },
    /// Its clock is unavailable: the member is unreachable, or its release does not report it.
    NoClock {
        /// The member.
        host: HostId,
    },
}

/// The listeners that wait for members' answers.
#[derive(Debug, Default)]
pub(crate) struct AnswerListeners(Vec<mpsc::Sender<MemberAnswer>>);

impl AnswerListeners {
    /// Adds a listener, which stays until its receiver is dropped.
    pub(crate) fn add(&mut self, listener: mpsc::Sender<MemberAnswer>) {
        self.0.retain(|listener| !listener.is_closed());
        self.0.push(listener);
    }

    /// Passes the event to the listeners if it is a member's answer.
    pub(crate) fn notify(&mut self, event: &GossipEvent) {
        let answer = match event {
            GossipEvent::CheckAnswered { host, round_trip } => {
                MemberAnswer::Reached { host: *host, round_trip: Some(*round_trip) }
            }
            GossipEvent::MemberUp { host } => MemberAnswer::Reached { host: *host, round_trip: None },
            GossipEvent::ClockAnswered { host, unix_ms: theirs, round_trip } => {
                MemberAnswer::Clock { host: *host, ahead_ms: ahead_ms(*theirs, unix_ms(), *round_trip) }
            }
            _ => return,
        };
        // A listener that is gone, or so slow that its queue is full, hears no more.
        self.0.retain(|listener| listener.try_send(answer).is_ok());
    }
}

/// How far another clock is ahead, given that it was read about half a round trip ago.
fn ahead_ms(theirs: u64, now: u64, round_trip: Duration) -> i64 {
    let then = now.saturating_sub(round_trip.as_millis() as u64 / 2);
    theirs.wrapping_sub(then).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_is_signed_and_allows_for_the_way_back() {
        let trip = Duration::from_millis(400);
        assert_eq!(ahead_ms(1_000_000, 1_000_000, trip), 200);
        assert_eq!(ahead_ms(999_800, 1_000_000, trip), 0);
        assert_eq!(ahead_ms(0, 1_000_000, Duration::ZERO), -1_000_000);
    }

    #[test]
    fn listener_hears_until_it_goes() {
        let mut listeners = AnswerListeners::default();
        let (sender, mut receiver) = mpsc::channel(4);
        listeners.add(sender);
        let host = HostId([7; 16]);
        listeners.notify(&GossipEvent::RoutesChanged);
        listeners.notify(&GossipEvent::MemberUp { host });
        assert_eq!(receiver.try_recv().ok(), Some(MemberAnswer::Reached { host, round_trip: None }));
        assert!(receiver.try_recv().is_err(), "other events are nobody's answer");
        drop(receiver);
        listeners.notify(&GossipEvent::MemberUp { host });
        assert!(listeners.0.is_empty());
    }
}
