//! Connections across a restart, above all those that open after the last save.

use super::*;
use crate::service::recent::memory;

#[test]
fn open_connection_outlives_two_kills_and_one_that_has_ended_does_not() {
    let memory = memory(16);
    let start = || {
        let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
        let (recent, left) = RecentFlows::take_over(Arc::clone(&memory));
        host.translator = NatTranslator::new(16_000, [3; 16], host.world.now).with_recent(Some(recent));
        let count = host.translator.restore(&left, host.world.now);
        (host, count)
    };
    let (mut host, _) = start();
    let [reset, open, _unanswered] = [1000, 1001, 1002].map(|port| host.connect(port));
    host.answer(reset, 1000, SYN | ACK);
    host.answer(open, 1001, SYN | ACK);
    host.forward(&mut segment(CLIENT, 1000, VIP, 80, RST, 1001, 0, 0));
    for _ in 0..2 {
        let (mut later, count) = start();
        let mut data = segment(CLIENT, 1001, VIP, 80, ACK, 1001, 5001, 10);
        assert_eq!((count, later.forward(&mut data)), (1, ForwardOutcome::Translated));
        assert_eq!(ends(&data).1, open);
    }
}

#[test]
fn mask_avoids_a_connection_that_only_the_filter_tracks() {
    let start = || Host::new(&["10.42.1.5:8080"], &FrontendOptions::default());
    let mask = |host: &mut Host| {
        let mut syn = segment(CLIENT, 1000, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        ends(&syn).0
    };
    let first = mask(&mut start());
    assert_eq!(mask(&mut start()), first);
    let mut later = start();
    assert_eq!(later.world.out(&mut segment(CLIENT, 8080, MASK, first.port(), SYN, 1, 0, 0)), Verdict::Deliver);
    assert_ne!(mask(&mut later), first);
}

#[test]
fn syn_that_meets_time_wait_keeps_its_mask_once() {
    let mut host = Host::new(&["10.42.1.5:8080"], &FrontendOptions::default());
    let mut masks = Vec::new();
    for _ in 0..3 {
        let mut syn = segment(CLIENT, 1000, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        let (mask, _) = ends(&syn);
        masks.push(mask);

        let mut challenge = segment(CLIENT, 8080, MASK, mask.port(), ACK, 7000, 9000, 0);
        assert_eq!(host.backward(&mut challenge), BackwardOutcome::Translated);
        let mut reset = segment(CLIENT, 1000, VIP, 80, RST, 9000, 0, 0);
        assert_eq!((host.forward(&mut reset), ends(&reset).0), (ForwardOutcome::Translated, mask));
        host.advance(Duration::from_secs(1));
    }
    assert!(masks[1] == masks[0] && masks[2] != masks[0], "{masks:?}");
}

#[test]
fn backend_that_remembers_an_earlier_connection_keeps_the_new_one() {
    let mut host = Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin));
    let backend = host.connect(1000);
    host.answer(backend, 1000, ACK);
    let mut reset = segment(CLIENT, 1000, VIP, 80, RST, 1001, 0, 0);
    host.forward(&mut reset);
    host.world.out(&mut reset);
    host.advance(Duration::from_secs(1));

    assert_eq!(host.connect(1000), backend);
    host.answer(backend, 1000, SYN | ACK);
    assert_eq!(host.translator.save(host.world.now).len(), 1);
    host.forward(&mut segment(CLIENT, 1000, VIP, 80, RST, 1001, 0, 0));
    assert_eq!(host.translator.save(host.world.now), [], "a later reset ends it");
}

#[test]
fn connection_that_was_given_another_port_goes_on_after_a_restart() {
    let mut host = Host::new(&["10.42.2.5:8080"], &FrontendOptions::default());
    let backend = host.connect(1000);
    host.answer(backend, 1000, SYN | ACK);
    let mut direct = segment(CLIENT, 1000, "10.42.2.5", 8080, SYN, 1000, 0, 0);
    let headers = Headers::parse(&direct).unwrap();
    host.translator.direct(host.context(), &headers, &mut direct, ChecksumState::Complete, host.world.now);
    let shown = ends(&direct).0;
    host.world.out(&mut direct);
    host.answer(backend, shown.port(), SYN | ACK);
    let saved = host.translator.save(host.world.now);
    let mut later = Host::new(&["10.42.2.5:8080"], &FrontendOptions::default());
    later.translator = NatTranslator::new(16_000, host.translator.seed(), later.world.now);
    assert_eq!(later.translator.restore(&saved, later.world.now), 2);
    let mut data = segment(CLIENT, 1000, "10.42.2.5", 8080, ACK, 1001, 5001, 10);
    let headers = Headers::parse(&data).unwrap();
    let outcome =
        later.translator.direct(later.context(), &headers, &mut data, ChecksumState::Complete, later.world.now);
    assert_eq!((outcome, ends(&data)), (ForwardOutcome::Translated, (shown, backend)));
}
