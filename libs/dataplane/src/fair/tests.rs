use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::testing::udp;

const BIG: usize = 65_535;

fn key(source: u8, flow: u8) -> QueueKey {
    QueueKey { source, flow }
}

/// Each source's part of the next `bytes` carried.
fn carried(queue: &mut FairQueue<(u8, usize)>, mut bytes: usize) -> BTreeMap<u8, usize> {
    let mut shares = BTreeMap::new();
    while bytes > 0 {
        let (source, len) = queue.pop().expect("enough waits");
        *shares.entry(source).or_default() += len + PER_PACKET as usize;
        bytes = bytes.saturating_sub(len + PER_PACKET as usize);
    }
    shares
}

#[test]
fn sources_have_equal_shares_however_they_send() {
    let mut queue = FairQueue::default();
    // One with large packets, one with small ones, one with small ones over all its flows.
    for number in 0..20_000 {
        if number < 600 {
            queue.push(key(1, 1), BIG, (1, BIG));
        }
        queue.push(key(2, 1), 64, (2, 64));
        queue.push(key(3, (number % FLOWS) as u8), 64, (3, 64));
    }
    let shares = carried(&mut queue, 60 << 20);
    let even = (20 << 20) as f64;
    assert!(shares.values().all(|share| (*share as f64 / even - 1.0).abs() < 0.01), "{shares:?}");
}

#[test]
fn flows_of_a_source_share_what_it_has() {
    let mut queue = FairQueue::default();
    for _ in 0..1000 {
        queue.push(key(1, 1), BIG, (1, BIG));
        queue.push(key(1, 2), 1400, (2, 1400));
    }
    let shares = carried(&mut queue, 4 << 20);
    assert!(shares[&1].abs_diff(shares[&2]) <= 4 * BIG, "{shares:?}");
}

#[test]
fn who_had_nothing_waiting_goes_first_but_not_each_time() {
    let mut queue = FairQueue::default();
    for flow in [1, 2] {
        for _ in 0..100 {
            queue.push(key(1, flow), BIG, "bulk");
        }
    }
    assert_eq!(queue.pop(), Some("bulk"));
    queue.push(key(2, 0), 64, "sparse");
    assert_eq!(queue.pop(), Some("bulk"), "a turn is not broken off");
    assert_eq!(queue.pop(), Some("sparse"));
    // One that keeps coming back gets its share, not all.
    let mut bulk = 0;
    for _ in 0..20_000 {
        queue.push(key(2, 0), 64, "sparse");
        bulk += usize::from(queue.pop() == Some("bulk"));
    }
    assert!(bulk > 100, "{bulk}");
}

#[test]
fn who_fills_the_queue_loses() {
    let mut queue = FairQueue::default();
    queue.push(key(9, 3), BIG, 0);
    for number in 1..=31 * FLOWS {
        queue.push(key(7, (number % FLOWS) as u8), 64, number);
    }
    let dropped: Vec<_> = (0..890).map(|_| queue.drop_longest().unwrap()).collect();
    assert!(!dropped.contains(&0));
    // The oldest of each flow.
    assert!(dropped[..FLOWS].iter().all(|number| *number <= FLOWS));
    assert_eq!(std::iter::from_fn(|| queue.pop()).count(), 31 * FLOWS + 1 - 890);
    assert_eq!(queue.drop_longest(), None);
}

#[test]
fn places_follow_source_and_flow() {
    let of = |packet: &[u8]| QueueKey::of(&Headers::parse(packet).unwrap());
    let packet = udp("10.42.1.5", 1000, "10.42.2.5", 53, 10);
    assert_eq!(of(&packet), of(&packet));
    let sources: std::collections::BTreeSet<u8> =
        (1..=254).map(|n| of(&udp(&format!("10.42.1.{n}"), 1000, "10.42.2.5", 53, 10)).source).collect();
    assert_eq!(sources.len(), 254);
    assert!(
        (2..=254).all(|n| of(&udp(&format!("10.42.{n}.5"), 1000, "10.43.2.5", 53, 10)).source != of(&packet).source)
    );
    let flows: std::collections::BTreeSet<u8> =
        (0..1000).map(|port| of(&udp("10.42.1.5", port, "10.42.2.5", 53, 10)).flow).collect();
    assert_eq!(flows.len(), FLOWS);
}

proptest! {
    /// Whatever comes and goes: nothing is lost or invented, each flow keeps its order, and nodes are used again.
    #[test]
    fn packets_of_a_flow_keep_their_order(
        steps in prop::collection::vec((0..4u8, 0..3u8, 0..3u8, 0..BIG), 0..400),
    ) {
        let mut queue = FairQueue::default();
        let mut waiting: BTreeMap<(u8, u8), Vec<usize>> = BTreeMap::new();
        let mut most = 0;
        for (number, (step, source, flow, bytes)) in steps.into_iter().enumerate() {
            if step < 2 {
                queue.push(key(source, flow), bytes, ((source, flow), number));
                waiting.entry((source, flow)).or_default().push(number);
            } else {
                let taken = if step == 2 { queue.pop() } else { queue.drop_longest() };
                prop_assert_eq!(taken.is_none(), waiting.values().all(Vec::is_empty));
                if let Some((from, number)) = taken {
                    prop_assert_eq!(waiting.get_mut(&from).unwrap().remove(0), number);
                }
            }
            most = most.max(waiting.values().map(Vec::len).sum());
        }
        prop_assert_eq!(queue.nodes.len(), most);
        while let Some((from, number)) = queue.pop() {
            prop_assert_eq!(waiting.get_mut(&from).unwrap().remove(0), number);
        }
        prop_assert!(waiting.values().all(Vec::is_empty));
    }
}
