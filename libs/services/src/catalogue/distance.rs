//! The distance of a host by its round trip, for hosts without zones.

use std::time::Duration;

/// The round trips below which a host counts as in the zone, and in the region: a building or campus, and some 1,500 km of fibre.
const LIMITS: [(HostDistance, Duration); 2] =
    [(HostDistance::Zone, Duration::from_millis(2)), (HostDistance::Region, Duration::from_millis(20))];

/// How far a host is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum HostDistance {
    /// Under 2 ms.
    Zone,
    /// Under 20 ms.
    Region,
    /// Further.
    Far,
    /// Behind a relay, whose bandwidth others share.
    Relayed,
}

impl HostDistance {
    /// The distance at this round trip. A host that was nearer before stays so until it is a quarter beyond that limit.
    #[must_use]
    pub fn measured(round_trip: Duration, before: Option<Self>) -> Self {
        let is_within = |(distance, limit): &(Self, Duration)| {
            round_trip < if before.is_some_and(|before| before <= *distance) { *limit * 5 / 4 } else { *limit }
        };
        LIMITS.into_iter().find(is_within).map_or(Self::Far, |(distance, _)| distance)
    }
}

#[cfg(test)]
mod tests {
    use super::HostDistance::{Far, Region, Zone};
    use super::*;

    #[test]
    fn round_trip_near_a_limit_changes_the_distance_once() {
        let next = |before: &mut Option<_>, us| {
            Some(*before.insert(HostDistance::measured(Duration::from_micros(us), *before)))
        };
        let all: Vec<_> =
            [2100, 1900, 2100, 2400, 2600, 24_000, 30_000, 21_000, 19_000].into_iter().scan(None, next).collect();
        assert_eq!(all, [Region, Zone, Zone, Zone, Region, Region, Far, Far, Region]);
    }
}
