//! The table beside a kernel that the test plays by writing to the slot.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::*;
use crate::testing::*;
use crate::{DirectionRate, DropReason, Engine, SaveCursor, SavePass, SavedWhile, Verdict};

const NEAR: &str = "10.42.1.5";
const FAR: &str = "10.42.2.5";
/// How far the kernel moves the stream: more than half of all sequence numbers.
const CARRIED: u32 = 3 << 30;

fn world(after_packets: u64) -> (World, SharedSlots) {
    let mut world = World::new("default open");
    world.tables.peers[0].authenticated = false;
    let slots = SharedSlots::new(Arc::new(vec![FlowSlot::default()]));
    let start = world.now - Duration::from_secs(61);
    let table =
        Conntrack::new(1024, [7; 16], start).with_handover(OffloadSettings { slots: slots.clone(), after_packets });
    world.engine = Engine::for_worker(&Arc::new(table), start);
    (world, slots)
}

fn renew(world: &World, tuple: &FlowTuple) -> Option<[u64; 2]> {
    let renewal = SlotRenewal { slot: 0, carried: [TrafficCount { packets: 5, bytes: 500 }; 2], generations: [1; 2] };
    world.engine.conntrack().renew(tuple, &renewal, world.now)
}

/// A connection that is in the kernel, which has carried [`CARRIED`] bytes of it.
fn handed_over() -> (World, SharedSlots, FlowTuple) {
    let (mut world, slots) = world(0);
    world.connect(NEAR, 40_000, FAR, 80);
    let tuple = world.engine.take_offers().next().expect("it is offered");
    assert!(world.engine.conntrack().hand_over(&tuple, 0, world.now));
    assert_eq!(renew(&world, &tuple), Some([7, 6]));
    let [client, server] = &slots.get(0).expect("a slot").0;
    for number in [&client.end, &client.max_end, &server.max_ack] {
        number.fetch_add(CARRIED, Relaxed);
    }
    (world, slots, tuple)
}

fn is_started(slots: &SharedSlots) -> bool {
    slots.get(0).is_some_and(FlowSlot::is_started)
}

#[test]
fn flow_is_offered_after_its_packets_and_then_once_a_second() {
    let (mut world, _) = world(5);
    world.connect(NEAR, 40_000, FAR, 80);
    let mut offers_after_one_more = |seconds| {
        world.advance(seconds);
        world.out(&mut segment(NEAR, 40_000, FAR, 80, ACK, 1001, 5001, 0));
        world.engine.take_offers().count()
    };
    assert_eq!([0, 0, 0, 1].map(&mut offers_after_one_more), [0, 1, 0, 1]);
}

#[test]
fn unanswered_and_encrypted_flows_are_not_offered() {
    let (mut world, _) = world(0);
    for _ in 0..3 {
        world.out(&mut udp(NEAR, 1000, FAR, 53, 10));
    }
    world.tables.peers[0].authenticated = true;
    world.connect(NEAR, 40_000, FAR, 80);
    assert!(!world.engine.has_offers());
}

#[test]
fn segments_are_judged_by_the_windows_that_the_kernel_has_moved() {
    let (mut world, slots, tuple) = handed_over();
    let mut send = |flags, seq| world.out(&mut segment(NEAR, 40_000, FAR, 80, flags, seq, 5001, 0));
    assert_eq!(send(FIN | ACK, 1001), Verdict::Drop(DropReason::TcpWindow));
    assert_eq!(send(FIN | ACK, CARRIED - (1 << 24)), Verdict::Drop(DropReason::TcpOvertaken));
    assert_eq!(send(RST, 1001), Verdict::Drop(DropReason::TcpReset));
    assert!(is_started(&slots));
    assert_eq!(send(FIN | ACK, 1001 + CARRIED), Verdict::Forward(H2));
    assert!(!is_started(&slots));
    assert_eq!(renew(&world, &tuple), None, "a half-closed flow is not started again");

    world.engine.conntrack().take_back(&tuple, 0, world.now, world.now);
    let mut last = segment(FAR, 80, NEAR, 40_000, FIN | ACK, 5001, 1002 + CARRIED, 0);
    assert_eq!(world.from(H2, &mut last), Verdict::Deliver);
}

#[test]
fn flow_that_is_saved_while_in_the_kernel_is_restored_without_windows() {
    let (world, ..) = handed_over();
    let (mut cursor, mut saved) = (SaveCursor::default(), Vec::new());
    while world.engine.conntrack().save(SavePass::Assured, &mut cursor, world.now, &mut saved) {}
    let mut next = World::new("default open");
    next.engine.conntrack().restore(&saved, SavedWhile::Stopped, Duration::ZERO, next.now);
    assert_eq!(next.out(&mut segment(NEAR, 40_000, FAR, 80, ACK, 1001 + CARRIED, 5001, 10)), Verdict::Forward(H2));
}

#[test]
fn flows_that_are_forbidden_logged_or_limited_stay_with_the_daemon() {
    let (mut world, _, tuple) = handed_over();
    assert_eq!(kernel_may_carry(&world.tables, &tuple), Some([PacketOrigin::Tun, PacketOrigin::Peer(H2)]));
    for rules in ["deny any from any to any", "allow any from any to any log"] {
        world.set_policy(rules);
        assert_eq!(kernel_may_carry(&world.tables, &tuple), None, "{rules}");
    }
    world.set_policy("default open");
    world.limit(DirectionRate { bits: Some(1_000_000), ..DirectionRate::default() });
    assert_eq!(kernel_may_carry(&world.tables, &tuple), None);
}
