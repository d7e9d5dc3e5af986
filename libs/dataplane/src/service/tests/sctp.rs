//! SCTP associations through virtual addresses.

use overlay_wire::packet::SctpHeader;

use super::*;

const POD: &str = "10.42.1.5:5000";
const SERVICE: &str = "10.96.0.1:80";

fn host() -> Host {
    Host::new(&TWO, &with(BalancingAlgorithm::RoundRobin))
}

/// The pod sends a chunk with the tag 11, or an INIT; the backend that gets it.
fn send(host: &mut Host, chunk: u8) -> Result<String, ForwardOutcome> {
    let mut packet = sctp(POD, SERVICE, chunk, if chunk == SctpHeader::INIT { 0 } else { 11 });
    let outcome = host.forward(&mut packet);
    if outcome == ForwardOutcome::Translated { Ok(ends(&packet).1.to_string()) } else { Err(outcome) }
}

fn answer(host: &mut Host, backend: &str, chunk: u8) {
    let mut packet = sctp(backend, POD, chunk, 22);
    assert_eq!(host.backward(&mut packet), BackwardOutcome::Translated);
    assert_eq!(packet, sctp(SERVICE, POD, chunk, 22));
}

fn associate(host: &mut Host) -> String {
    let backend = send(host, SctpHeader::INIT).unwrap();
    answer(host, &backend, SctpHeader::INIT_ACK);
    assert_eq!(send(host, SctpHeader::COOKIE_ECHO), Ok(backend.clone()));
    answer(host, &backend, SctpHeader::COOKIE_ACK);
    backend
}

#[test]
fn idle_association_keeps_its_backend_and_half_a_handshake_does_not() {
    let mut host = host();
    let backend = associate(&mut host);
    host.advance(Duration::from_secs(23 * 3600));
    host.translator.expire(host.world.now);
    assert_eq!(send(&mut host, SctpHeader::HEARTBEAT), Ok(backend));

    let mut host = self::host();
    let backend = send(&mut host, SctpHeader::INIT).unwrap();
    answer(&mut host, &backend, SctpHeader::INIT_ACK);
    host.advance(Duration::from_secs(61));
    assert_eq!(send(&mut host, SctpHeader::COOKIE_ECHO), Err(ForwardOutcome::Refused(DropReason::SctpNoFlow)));
}

#[test]
fn ended_association_frees_its_backend_and_its_ports() {
    for chunk in [SctpHeader::ABORT, SctpHeader::SHUTDOWN_COMPLETE] {
        let mut host = host();
        let first = associate(&mut host);
        let active = |host: &Host| host.states.iter().map(|it| it.active.load(Ordering::Relaxed)).sum::<u32>();
        host.forward(&mut sctp(POD, SERVICE, chunk, 12));
        assert_eq!(active(&host), 1, "the tag is wrong");
        send(&mut host, chunk).unwrap();
        assert_eq!(active(&host), 0);
        assert_ne!(associate(&mut host), first);
    }
}

#[test]
fn refused_or_unanswered_init_goes_to_another_backend() {
    let mut host = host();
    let first = send(&mut host, SctpHeader::INIT).unwrap();
    let back = host.backward(&mut sctp(&first, POD, SctpHeader::ABORT, 22));
    assert_eq!(back, BackwardOutcome::Retry(sctp(POD, SERVICE, SctpHeader::INIT, 0).into()));
    let second = send(&mut host, SctpHeader::INIT).unwrap();
    assert_ne!(second, first);
    answer(&mut host, &second, SctpHeader::ABORT);

    let mut host = self::host();
    let first = send(&mut host, SctpHeader::INIT).unwrap();
    host.advance(Duration::from_secs(1));
    assert_ne!(send(&mut host, SctpHeader::INIT).unwrap(), first);
}

#[test]
fn client_that_restarts_on_the_same_port_keeps_only_a_backend_that_still_serves() {
    let options = FrontendOptions { unlisted: UnlistedAction::Keep, ..with(BalancingAlgorithm::RoundRobin) };
    let mut host = Host::new(&TWO[..1], &options);
    associate(&mut host);
    host.states.push(Arc::default());
    host.serve(&TWO, &options, &[], 2);
    assert_eq!(send(&mut host, SctpHeader::INIT).unwrap(), TWO[0]);
    host.serve(&TWO[1..], &options, &[], 3);
    assert_eq!(send(&mut host, SctpHeader::DATA).unwrap(), TWO[0]);
    assert_eq!(send(&mut host, SctpHeader::INIT).unwrap(), TWO[1]);
}

#[test]
fn pod_that_is_its_own_backend_is_masked() {
    let mut host = Host::new(&["10.42.1.5:9000"], &FrontendOptions::default());
    let mut init = sctp(POD, SERVICE, SctpHeader::INIT, 0);
    assert_eq!(host.forward(&mut init), ForwardOutcome::Translated);
    let (mask, backend) = ends(&init);
    assert_eq!(mask.ip(), ip(MASK));
    let mut answer = sctp(&backend.to_string(), &mask.to_string(), SctpHeader::INIT_ACK, 22);
    assert_eq!(host.backward(&mut answer), BackwardOutcome::Translated);
    assert_eq!(answer, sctp(SERVICE, POD, SctpHeader::INIT_ACK, 22));
}

#[test]
fn association_outlives_a_restart_whether_it_was_saved_or_not() {
    let (mut host, memory) = (host(), crate::service::recent::memory(16));
    let empty = |host: &Host| NatTranslator::new(16_000, [3; 16], host.world.now);
    host.translator = empty(&host).with_recent(Some(RecentFlows::take_over(Arc::clone(&memory)).0));
    let backend = associate(&mut host);
    for flows in [host.translator.save(host.world.now), RecentFlows::take_over(memory).1] {
        host.translator = empty(&host);
        assert_eq!(host.translator.restore(&flows, host.world.now), 1);
        answer(&mut host, &backend, SctpHeader::DATA);
    }
}

/// The two fragments of an IPv4 packet with 32 bytes of SCTP.
fn fragments(whole: &[u8]) -> [Vec<u8>; 2] {
    [(0x2000u16, &whole[20..44]), (3, &whole[44..])].map(|(word, part)| {
        let mut bytes = [&whole[..20], part].concat();
        bytes[3] = bytes.len() as u8;
        bytes[6..8].copy_from_slice(&word.to_be_bytes());
        checksum::fill_ipv4_header(&mut bytes, 20);
        bytes
    })
}

#[test]
fn first_fragment_waits_for_the_last_and_gets_the_right_checksum() {
    let mut host = host();
    let backend = associate(&mut host);
    let [mut first, mut last] = fragments(&sctp(POD, SERVICE, SctpHeader::DATA, 11));
    let headers = Headers::parse(&last).unwrap();
    assert_eq!(
        [host.forward(&mut first), host.forward(&mut last)],
        [ForwardOutcome::Pending, ForwardOutcome::Translated]
    );
    let mut first = host.translator.take_first_fragment(&headers).unwrap();
    assert_eq!(host.translator.take_first_fragment(&headers), None);
    assert_eq!(host.forward(&mut first), ForwardOutcome::Translated);
    assert_eq!([first.into_vec(), last], fragments(&sctp(POD, &backend, SctpHeader::DATA, 11)));

    let [mut first, mut last] = fragments(&sctp(&backend, POD, SctpHeader::DATA, 22));
    let headers = Headers::parse(&last).unwrap();
    assert_eq!(
        [host.backward(&mut first), host.backward(&mut last)],
        [BackwardOutcome::Pending, BackwardOutcome::Translated]
    );
    let mut first = host.translator.take_first_fragment(&headers).unwrap();
    assert_eq!(host.backward(&mut first), BackwardOutcome::Translated);
    assert_eq!([first.into_vec(), last], fragments(&sctp(SERVICE, POD, SctpHeader::DATA, 22)));
}

#[test]
fn flood_of_first_fragments_is_bounded_and_forgotten() {
    let mut host = host();
    associate(&mut host);
    let first = |host: &mut Host, id: u16| {
        let [mut first, _] = fragments(&sctp(POD, SERVICE, SctpHeader::DATA, 11));
        first.resize(60_020, 0);
        first[2..6].copy_from_slice(&[60_020u16.to_be_bytes(), id.to_be_bytes()].concat());
        host.forward(&mut first)
    };
    assert_eq!((0..100).filter(|id| first(&mut host, *id) == ForwardOutcome::Pending).count(), 69);
    assert_eq!(first(&mut host, 100), ForwardOutcome::Dropped(DropReason::FragmentLimit));
    host.advance(Duration::from_secs(6));
    host.translator.expire(host.world.now);
    assert_eq!(first(&mut host, 101), ForwardOutcome::Pending);
}
