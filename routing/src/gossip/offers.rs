//! Backoff for the records that digest exchanges offer to one member.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_wire::gossip::RecordKey;
use overlay_wire::gossip::message::VersionEntry;

/// Offers remembered per member.
const MAX_OFFERS: usize = 128;
/// The initial and maximum interval before a record is offered to the same member again.
const OFFER_PAUSE: (Duration, Duration) = (Duration::from_millis(900), Duration::from_secs(60));

/// The records recently offered to one member, so that one it does not want is not sent every second.
#[derive(Debug, Default)]
pub(super) struct OfferBackoff {
    offered: BTreeMap<RecordKey, RecordOffer>,
    /// The time until which there is no room for another offer.
    full_until: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct RecordOffer {
    version: u64,
    next: Instant,
    pause: Duration,
}

impl OfferBackoff {
    pub(super) fn clear(&mut self) {
        self.offered.clear();
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.offered.len()
    }

    /// Whether a record may be offered to a member now. A record that it keeps ignoring is offered less and less often.
    pub(super) fn may_offer(&mut self, entry: &VersionEntry, now: Instant) -> bool {
        match self.offered.get_mut(&entry.key) {
            Some(offer) if offer.version == entry.version => {
                if now < offer.next {
                    return false;
                }
                offer.pause = (offer.pause * 2).min(OFFER_PAUSE.1);
                offer.next = now + offer.pause;
            }
            _ => {
                if self.offered.len() >= MAX_OFFERS {
                    if self.full_until.is_some_and(|until| now < until) {
                        return false;
                    }
                    self.offered.retain(|_, offer| now < offer.next);
                    if self.offered.len() >= MAX_OFFERS {
                        self.full_until = self.offered.values().map(|offer| offer.next).min();
                        return false;
                    }
                }
                let offer = RecordOffer { version: entry.version, next: now + OFFER_PAUSE.0, pause: OFFER_PAUSE.0 };
                self.offered.insert(entry.key, offer);
            }
        }
        true
    }
}
