//! Tests of recordings: the data kept of real flows, and the behaviour when full.

use super::*;
use overlay_wire::policy::recorded::RecordedEndKind;

use crate::history::{HostRecording, replay_all};
use crate::policy::FLOW_EVENT_DELAY;
use crate::testing::{ACK, H2, RST, SYN, World, icmp, ip, segment, udp};

fn describe(tuple: &FlowTuple) -> DescribeOutcome {
    let ends = [tuple.src, tuple.dst].map(|address| RecordedEnd::at(RecordedEndKind::Machine, address));
    DescribeOutcome::Known(Box::new(FlowDescription {
        ends,
        defaults: [true, true, false],
        is_counted: true,
        refused_by: None,
    }))
}

fn record(recording: &mut ActiveRecording, source: &str, port: u16, outcome: RecordedOutcome) {
    let tuple = FlowTuple { src: ip(source), dst: ip("192.0.2.1"), protocol: 6, src_port: 0, dst_port: port };
    let DescribeOutcome::Known(description) = describe(&tuple) else { unreachable!() };
    recording.record(&description, &tuple, (outcome, 1), 7);
}

#[test]
fn flow_is_recorded_with_its_fate_even_if_its_container_is_gone_by_the_scan() {
    let mut world = World::new("deny tcp/22 from any to any");
    world.connect("10.42.1.5", 1000, "10.42.2.5", 80);
    world.connect("10.42.1.5", 1001, "10.42.2.5", 80);
    for port in [22, 81] {
        let _ = world.out(&mut segment("10.42.1.5", 1002, "10.42.2.5", port, SYN, 1000, 0, 0));
    }

    let mut recording = ActiveRecording::default();
    recording.handle_flow_events(
        &world.engine.take_flow_events(world.now + FLOW_EVENT_DELAY).unwrap(),
        describe,
        world.now,
    );
    for _ in 0..2 {
        recording.scan(world.engine.conntrack(), |_| DescribeOutcome::Unknown, world.now + SCAN_INTERVAL, 7);
    }

    let mut flows = Vec::from_iter(recording.recorded().flows.iter().map(|it| (it.port, it.fate, it.count)));
    flows.sort();
    assert_eq!(
        flows,
        [(22, RecordedOutcome::Refused, 1), (80, RecordedOutcome::Answered, 2), (81, RecordedOutcome::Unanswered, 1)]
    );
    assert_eq!(ActiveRecording::resume(recording.recorded().clone()).recorded(), recording.recorded());
}

#[test]
fn flow_that_needs_no_answer_works_unless_it_is_refused_or_may_be_forged() {
    let ([here, there], mut world) = (["10.42.1.5", "10.42.2.5"], World::new("default open"));
    for port in [53, 514, 515] {
        let _ = world.out(&mut udp(here, 1000, there, port, 1));
    }
    let _ = world.from(H2, &mut icmp(there, here, 3, 3, 0, &udp(here, 1000, there, 515, 1)));
    let _ = world.out(&mut udp("198.51.100.9", 1000, here, 516, 1));
    // The probe at port 80 finds a server, and the one at port 81 does not.
    for (port, answer) in [(80, SYN | ACK), (81, RST | ACK)] {
        let _ = world.out(&mut segment(here, 1000, there, port, SYN, 1000, 0, 0));
        let _ = world.from(H2, &mut segment(there, port, here, 1000, answer, 5000, 1001, 0));
        let _ = world.out(&mut segment(here, 1000, there, port, RST, 1001, 0, 0));
    }

    let describe = |tuple: &FlowTuple| {
        let DescribeOutcome::Known(mut description) = describe(tuple) else { unreachable!() };
        if !world.tables.in_pool(tuple.src) {
            description.ends[0].role = RecordedEndKind::Anyone;
        }
        DescribeOutcome::Known(description)
    };
    let mut recording = ActiveRecording::default();
    recording.scan(world.engine.conntrack(), describe, world.now + SCAN_INTERVAL, 7);

    let mut working = Vec::from_iter(recording.recorded().flows.iter().map(|it| (it.port, it.fate)));
    working.sort();
    assert_eq!(working, [80, 514].map(|port| (port, RecordedOutcome::Answered)));
    assert_eq!(world.flows().len(), 6, "the control");
}

#[test]
fn scan_of_one_container_leaves_room_for_all_others_and_a_full_recording_says_so() {
    let mut recording = ActiveRecording::default();
    (1..=u16::MAX).for_each(|port| record(&mut recording, "10.42.1.5", port, RecordedOutcome::Unanswered));
    record(&mut recording, "10.42.1.5", 80, RecordedOutcome::Answered);
    record(&mut recording, "10.42.1.6", 22, RecordedOutcome::Refused);
    let coverage = &recording.recorded().coverage;
    assert_eq!((coverage.kinds, coverage.lacks_failures, coverage.full_since), (4096 + 2, true, None));

    for source in 10..20 {
        (1..=20_000)
            .for_each(|port| record(&mut recording, &format!("10.42.1.{source}"), port, RecordedOutcome::Answered));
    }
    let coverage = &recording.recorded().coverage;
    assert_eq!((coverage.kinds, coverage.full_since), (MAX_FLOWS, Some(7)));
}

#[test]
fn kind_keeps_its_first_addresses_and_covers_the_rest() {
    let mut recording = ActiveRecording::default();
    for last in 100..140 {
        let tuple = FlowTuple {
            src: IpAddr::from([192, 0, 2, last]),
            dst: ip("10.42.1.5"),
            protocol: 6,
            src_port: 0,
            dst_port: 80,
        };
        let ends = [
            RecordedEnd::at(RecordedEndKind::Anyone, tuple.src),
            RecordedEnd::at(RecordedEndKind::Container, tuple.dst),
        ];
        recording.record(
            &FlowDescription { ends, defaults: [true; 3], is_counted: true, refused_by: None },
            &tuple,
            (RecordedOutcome::Answered, 1),
            7,
        );
    }
    recording.coverage_mut().is_detailed = true;
    let recorded = recording.recorded().clone();
    assert_eq!((recorded.ends.len(), recorded.flows.len()), (2, 16));
    assert_eq!(ActiveRecording::resume(recorded.clone()).recorded(), &recorded);

    let recordings = [HostRecording { host: "h1".to_owned(), recorded }];
    let outcome = |banned: &str| {
        let replay = replay_all(&recordings, &format!("deny tcp/80 from {banned} to any").parse().unwrap());
        [replay.changed, replay.unknown].map(|lines| lines.iter().map(|line| line.count).sum::<u64>())
    };
    assert_eq!(outcome("192.0.2.102"), [1, 25]);
    assert_eq!(outcome("192.0.2.130"), [0, 25]);
    assert_eq!(outcome("192.0.2.0/24"), [40, 0]);
    assert_eq!(outcome("198.51.100.1"), [0, 0]);
}
