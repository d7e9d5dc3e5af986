//! SCTP associations through the whole packet path.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::icmp::{IcmpError, build_error};
use overlay_wire::packet::{Headers, SctpHeader};

use super::key::KEY_BYTES;
use super::tcp::TCP_BYTES;
use super::{FLOW_BYTES, SaveCursor, SavePass, SavedWhile};
use crate::testing::*;
use crate::*;

const A: &str = "10.42.1.5:5000";
const B: &str = "10.42.2.5:900";
const OUT: &str = "allow 132 from host:h1 to any\ndefault deny";
const IN: &str = "allow 132 from host:h2 to any\ndefault deny";
const NO_FLOW: Verdict = Verdict::Drop(DropReason::SctpNoFlow);
const SENT: Verdict = Verdict::Forward(H2);

/// A sends the tag 11, and B the tag 22.
fn from_a(world: &mut World, chunk: u8) -> Verdict {
    world.out(&mut sctp(A, B, chunk, if chunk == SctpHeader::INIT { 0 } else { 11 }))
}

fn from_b(world: &mut World, chunk: u8) -> Verdict {
    world.from(H2, &mut sctp(B, A, chunk, if chunk == SctpHeader::INIT { 0 } else { 22 }))
}

fn associated(mut world: World) -> World {
    for (request, answer) in
        [(SctpHeader::INIT, SctpHeader::INIT_ACK), (SctpHeader::COOKIE_ECHO, SctpHeader::COOKIE_ACK)]
    {
        assert_eq!((from_a(&mut world, request), from_b(&mut world, answer)), (SENT, Verdict::Deliver));
    }
    world
}

fn states(world: &World) -> Vec<FlowState> {
    world.flows().iter().map(|flow| flow.state).collect()
}

fn saved(world: &World) -> Vec<u8> {
    let (mut flows, mut cursor) = (Vec::new(), SaveCursor::default());
    while world.engine.conntrack().save(SavePass::Assured, &mut cursor, world.now, &mut flows) {}
    flows
}

fn restored(flows: &[u8]) -> World {
    let now = Instant::now();
    let table = Arc::new(Conntrack::new(1024, [9; 16], now));
    assert_eq!(table.restore(flows, SavedWhile::Stopped, Duration::ZERO, now).flows, 1);
    World { tables: tables(OUT), engine: Engine::for_worker(&table, now), now, reply: ReplyBuffer::new() }
}

#[test]
fn association_has_ports_and_admits_no_other() {
    let mut world = associated(World::new(OUT));
    assert_eq!(world.flows()[0].tuple.to_string(), "sctp 10.42.1.5:5000 -> 10.42.2.5:900");
    let other = "10.42.1.5:5001";
    assert_eq!(world.from(H2, &mut sctp(B, other, SctpHeader::DATA, 22)), NO_FLOW);
    assert_eq!(world.from(H2, &mut sctp(B, other, SctpHeader::INIT, 0)), Verdict::Drop(DropReason::PolicyDefault));
    assert_eq!(world.out(&mut sctp(other, B, SctpHeader::INIT, 7)), NO_FLOW, "an INIT has no tag");
}

#[test]
fn idle_association_stays_and_half_a_handshake_does_not() {
    let mut world = associated(World::new(OUT));
    world.out(&mut sctp("10.42.1.5:5001", B, SctpHeader::INIT, 0));
    assert_eq!(world.from(H2, &mut sctp(B, "10.42.1.5:5001", SctpHeader::INIT_ACK, 1)), Verdict::Deliver);
    assert_eq!(states(&world), [FlowState::Established, FlowState::Replied]);
    world.advance(31);
    assert_eq!(states(&world), [FlowState::Established]);
    world.advance(23 * 3600);
    assert_eq!(from_b(&mut world, SctpHeader::HEARTBEAT), Verdict::Deliver);
}

#[test]
fn last_chunk_with_the_right_tag_ends_the_flow() {
    for chunk in [SctpHeader::ABORT, SctpHeader::SHUTDOWN_COMPLETE] {
        for (flags, right, wrong) in [(0, 22, 11), (SctpHeader::REFLECTED, 11, 22)] {
            let mut world = associated(World::new(OUT));
            for (tag, state) in [(wrong, FlowState::Established), (right, FlowState::Closed)] {
                let mut last = sctp(B, A, chunk, tag);
                last[33] = flags;
                assert_eq!((world.from(H2, &mut last), states(&world)), (Verdict::Deliver, vec![state]));
            }
            world.advance(11);
            assert_eq!(states(&world), []);
        }
    }
}

#[test]
fn ports_of_a_closed_association_serve_the_next_at_once() {
    let mut world = associated(World::new(OUT));
    from_a(&mut world, SctpHeader::ABORT);
    assert_eq!(from_b(&mut world, SctpHeader::INIT), Verdict::Drop(DropReason::PolicyDefault));
    assert_eq!(states(&associated(world)), [FlowState::Established]);
}

#[test]
fn association_that_a_policy_cut_is_not_reopened_by_the_far_end() {
    // The second host has just started, and still picks up associations that it does not know.
    let revoked = Verdict::Drop(DropReason::PolicyRevoked);
    for (world, later) in
        [(World::new(OUT), NO_FLOW), (World::fresh(OUT, EngineLimits { conntrack_entries: 64 }), revoked)]
    {
        let mut world = associated(world);
        world.set_policy(IN);
        assert_eq!(from_a(&mut world, SctpHeader::DATA), revoked);
        for chunk in [SctpHeader::DATA, SctpHeader::HEARTBEAT, SctpHeader::COOKIE_ECHO] {
            assert_eq!((from_b(&mut world, chunk), from_a(&mut world, chunk)), (later, later));
        }
    }
}

#[test]
fn further_path_opens_only_where_both_directions_are_allowed() {
    let mut world = World::new("default members");
    assert_eq!(from_b(&mut world, SctpHeader::DATA), NO_FLOW);
    assert_eq!(
        (from_b(&mut world, SctpHeader::HEARTBEAT), from_a(&mut world, SctpHeader::DATA)),
        (Verdict::Deliver, SENT)
    );
    assert_eq!(from_b(&mut World::new(IN), SctpHeader::HEARTBEAT), NO_FLOW);
}

#[test]
fn init_against_an_association_needs_its_own_permission() {
    let mut world = associated(World::new(OUT));
    assert_eq!(from_b(&mut world, SctpHeader::INIT), Verdict::Drop(DropReason::PolicyDefault));
    assert_eq!((from_a(&mut world, SctpHeader::INIT), from_b(&mut world, SctpHeader::DATA)), (SENT, Verdict::Deliver));
    world.set_policy("allow 132 from any to any");
    assert_eq!(from_b(&mut world, SctpHeader::INIT), Verdict::Deliver);
    assert_eq!(world.flows()[0].tuple.src_port, 900);
}

#[test]
fn inits_that_cross_make_one_association() {
    let mut world = World::new(OUT);
    assert_eq!((from_a(&mut world, SctpHeader::INIT), from_b(&mut world, SctpHeader::INIT)), (SENT, Verdict::Deliver));
    from_a(&mut world, SctpHeader::INIT_ACK);
    from_b(&mut world, SctpHeader::COOKIE_ECHO);
    assert_eq!(states(&world), [FlowState::Established]);
}

#[test]
fn icmp_error_passes_only_with_the_ports_of_an_association() {
    let mut world = associated(World::new(OUT));
    for (from, verdict) in [(A, Verdict::Deliver), ("10.42.1.5:5001", Verdict::Drop(DropReason::IcmpUnrelated))] {
        let (data, mut error) = (sctp(from, B, SctpHeader::DATA, 11), [0; 576]);
        let too_big = IcmpError::TooBig { mtu: 1300 };
        let len = build_error(&data, &Headers::parse(&data).unwrap(), ip("10.42.2.1"), too_big, &mut error);
        assert_eq!(world.from(H2, &mut error[..len]), verdict);
    }
}

#[test]
fn rejected_init_gets_an_abort() {
    let mut world = World::new("reject 132 from any to any");
    assert_eq!(from_a(&mut world, SctpHeader::INIT), Verdict::DropWithReply(DropReason::PolicyReject));
    assert_eq!(world.reply_headers().sctp().map(|it| (it.chunk, it.dst_port)), Some((SctpHeader::ABORT, 5000)));
}

#[test]
fn saved_association_comes_back_with_its_tags() {
    let mut world = restored(&saved(&associated(World::new(OUT))));
    assert_eq!(world.out(&mut sctp("10.42.1.5:5001", B, SctpHeader::DATA, 11)), NO_FLOW);
    assert_eq!(world.from(H2, &mut sctp(B, A, SctpHeader::ABORT, 23)), Verdict::Deliver);
    assert_eq!(states(&world), [FlowState::Established]);
}

#[test]
fn association_saved_without_ports_is_picked_up_in_its_direction() {
    let mut flows = saved(&associated(World::new(OUT)));
    flows[KEY_BYTES - 5..KEY_BYTES - 1].fill(0);
    flows[FLOW_BYTES - TCP_BYTES..].fill(0);
    let mut world = restored(&flows);
    world.advance(35);
    assert_eq!(from_b(&mut world, SctpHeader::HEARTBEAT), Verdict::Deliver);
    world.advance(3600);
    assert_eq!(from_a(&mut world, SctpHeader::DATA), SENT);
    assert_eq!(Vec::from_iter(world.flows().iter().map(|flow| flow.tuple.src_port)), [5000]);
}
