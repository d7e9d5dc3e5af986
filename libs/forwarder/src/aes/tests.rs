//! Two agreements against each other under a clock of the test's, and the key schedule against vectors.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::lanes::{DataHeader, HEADER_BYTES, KeyMessage, KeyShare, SourcePort, TAG_BYTES};
use rand_chacha::ChaCha20Rng;
use rand_core::SeedableRng as _;

use super::keys::{KeySchedule, MAX_FAILURES, MAX_PACKETS};
use super::*;

const LANES: u8 = 3;
const CONTENT: &[u8] = b"sixteen bytes ok";
const SESSION: Duration = Duration::from_secs(180);
const TICK: Duration = Duration::from_millis(200);
const PARTIES: [AesParty; 2] =
    [AesParty { id: HostId([2; 16]), key: [3; 32] }, AesParty { id: HostId([4; 16]), key: [5; 32] }];

fn parties(of: usize) -> Option<AesParties> {
    Some(AesParties { own: LocalParty { cluster: [1; 32], party: PARTIES[of], lanes: LANES }, peer: PARTIES[1 - of] })
}

fn seal(run: &mut CounterRange, content: &[u8]) -> Vec<u8> {
    let mut datagram = [&[0; HEADER_BYTES], content, &[0; TAG_BYTES]].concat();
    run.seal(&mut datagram);
    datagram
}

fn header(datagram: &[u8]) -> DataHeader {
    DataHeader::parse(datagram).expect("a data packet")
}

/// The first end sends to the second.
struct Pair {
    ends: [KeyAgreement; 2],
    /// Their 24-bit indexes.
    processes: [u32; 2],
    now: Instant,
    session_ends: Instant,
    rng: ChaCha20Rng,
    is_lost: fn(&AgreementDatagram) -> bool,
    /// Every message that was delivered, with its receiver.
    delivered: Vec<(usize, KeyMessage)>,
    direct: Option<SocketAddr>,
}

impl Pair {
    fn new() -> Self {
        let (now, processes) = (Instant::now(), [7, 8]);
        let (ends, rng) = (processes.map(KeyAgreement::new), ChaCha20Rng::seed_from_u64(1));
        let delivered = Vec::new();
        let mut pair =
            Self { ends, processes, now, session_ends: now, rng, is_lost: |_| false, delivered, direct: None };
        (0..2).for_each(|at| pair.ends[at].set_parties(parties(at), now));
        pair.shake_hands();
        pair
    }

    fn agreed() -> Self {
        let mut pair = Self::new();
        pair.exchange();
        pair
    }

    fn shake_hands(&mut self) {
        self.session_ends = self.now + SESSION;
        for at in 0..2 {
            self.ends[at].handle_handshake(
                CompletedHandshake { theirs: self.processes[1 - at] << 8, unconfirmed: None },
                self.now,
            );
        }
    }

    /// Replaces an end by a new process.
    fn restart(&mut self, at: usize) {
        self.processes[at] += 2;
        self.ends[at] = KeyAgreement::new(self.processes[at]);
        self.ends[at].set_parties(parties(at), self.now);
    }

    fn deliver(&mut self, to: usize, message: KeyMessage) {
        self.ends[to].handle_message(&message, (self.now, self.session_ends), &mut self.rng);
        self.delivered.push((to, message));
    }

    fn exchange(&mut self) {
        for from in [0, 1].repeat(3) {
            while let Some(transmit) = self.ends[from].poll_transmit(self.now, &mut self.rng) {
                match transmit {
                    _ if (self.is_lost)(&transmit) => {}
                    AgreementDatagram::Message(message) => self.deliver(1 - from, message),
                    AgreementDatagram::Check(check) => _ = self.open_at(1 - from, &check),
                }
            }
        }
    }

    fn advance(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / TICK.as_millis() {
            self.now += TICK;
            self.exchange();
        }
    }

    fn reserve(&mut self, lane: u8, count: u32) -> Option<CounterReservation> {
        self.ends[0].reserve(&ReservationRequest { lane, count, longest: CONTENT.len(), direct: self.direct }, self.now)
    }

    fn seal(&mut self, lane: u8) -> Option<Vec<u8>> {
        Some(seal(&mut self.reserve(lane, 1)?.run, CONTENT))
    }

    fn open_at(&mut self, at: usize, datagram: &[u8]) -> Result<OpenedAesPacket, AesOpenError> {
        let (header, mut datagram) = (DataHeader::parse(datagram).ok_or(AesOpenError::NoKey)?, datagram.to_vec());
        let opened =
            self.ends[at].opening_keys(header.index).ok_or(AesOpenError::NoKey)?.open(&header, &mut datagram)?;
        match opened.len {
            0 => self.ends[at].handle_check(&header),
            len => assert_eq!(&datagram[HEADER_BYTES..][..len], CONTENT),
        }
        Ok(opened)
    }

    fn open(&mut self, datagram: &[u8]) -> Result<bool, AesOpenError> {
        self.open_at(1, datagram).map(|opened| opened.newest)
    }

    /// The index under which a packet goes now, which must then open; `None` if it goes by WireGuard.
    fn carries(&mut self) -> Option<u32> {
        let datagram = self.seal(1)?;
        self.open(&datagram).expect("the receiver has every key that the sender uses");
        Some(header(&datagram).index)
    }
}

fn sealed_by(schedule: KeySchedule<'_>) -> Vec<String> {
    let datagram = |mut key: keys::SealingKey| seal(&mut key.reserve(1, 16, SourcePort::Shared, 9).unwrap(), CONTENT);
    schedule
        .into_sealing()
        .into_iter()
        .map(|key| datagram(key).iter().map(|it| format!("{it:02x}")).collect())
        .collect()
}

fn schedule() -> KeySchedule<'static> {
    let (ends, shares) = ([&PARTIES[0], &PARTIES[1]], [&KeyShare([6; 32]), &KeyShare([7; 32])]);
    KeySchedule { cluster: &[1; 32], ends, shares, index: 0x0a0b_0c01, lanes: 2 }
}

/// The manual's vectors were computed with Python's `hmac` and OpenSSL's AES-GCM.
#[test]
fn key_schedule_gives_the_vectors_of_the_manual() {
    let manual: String = include_str!("../../../../docs/internals/wire-format.md").split_whitespace().collect();
    for (lane, datagram) in sealed_by(schedule()).iter().enumerate() {
        assert!(manual.contains(&format!("lane{lane}{datagram}")), "{datagram}");
    }
}

#[test]
fn every_input_of_the_schedule_changes_the_key() {
    let others = [AesParty { id: HostId([9; 16]), ..PARTIES[0] }, AesParty { key: [9; 32], ..PARTIES[0] }];
    let ([a, b], [x, y], z) = (schedule().ends, schedule().shares, &KeyShare([9; 32]));
    let mut changed = vec![schedule(), KeySchedule { cluster: &[9; 32], ..schedule() }];
    changed.extend([KeySchedule { index: 1, ..schedule() }, KeySchedule { lanes: 3, ..schedule() }]);
    changed.extend([[y, x], [z, y], [x, z]].map(|shares| KeySchedule { shares, ..schedule() }));
    changed.extend(
        [[b, a], [&others[0], b], [&others[1], b], [a, &others[0]]].map(|ends| KeySchedule { ends, ..schedule() }),
    );
    // The ciphertext without header and tag depends on key and nonce alone.
    let streams: Vec<String> = changed.into_iter().flat_map(sealed_by).map(|hex| hex[32..64].to_owned()).collect();
    assert_eq!(streams.iter().collect::<HashSet<_>>().len(), streams.len());
}

#[test]
fn no_key_and_nonce_repeat_across_rekeys_workers_restarts_and_replayed_messages() {
    let (mut pair, mut seen) = (Pair::agreed(), HashMap::new());
    for round in 0..60 {
        match round % 6 {
            0 => pair.shake_hands(),
            side @ (1 | 2) => {
                pair.restart(side - 1);
                pair.shake_hands();
            }
            3 => [None, parties(0)].into_iter().for_each(|it| pair.ends[0].set_parties(it, pair.now)),
            // A faulty peer repeats all that it has ever said.
            4 => {
                pair.delivered.clone().into_iter().filter(|(to, _)| *to == 0).for_each(|(to, it)| pair.deliver(to, it))
            }
            _ => {}
        }
        pair.now += 5 * TICK;
        pair.exchange();
        // Runs are reserved in turn, and sealed side by side. New keys all begin with the same stamp and counter.
        let runs: Vec<CounterRange> =
            (0..2 * LANES).map(|it| pair.reserve(it % LANES, 20).expect("keys").run).collect();
        std::thread::scope(|scope| {
            let start = |mut run| scope.spawn(move || (0..20).map(|_| seal(&mut run, CONTENT)).collect::<Vec<_>>());
            for datagram in
                runs.into_iter().map(start).collect::<Vec<_>>().into_iter().flat_map(|it| it.join().unwrap())
            {
                assert!(pair.open(&datagram).is_ok(), "round {round}");
                assert_eq!(seen.insert(datagram[HEADER_BYTES..][..CONTENT.len()].to_vec(), round), None);
            }
        });
    }
}

#[test]
#[should_panic = "a counter is reserved for each packet"]
fn run_seals_no_more_than_was_reserved() {
    let mut run = Pair::agreed().reserve(0, 1).unwrap().run;
    (0..2).for_each(|_| _ = seal(&mut run, CONTENT));
}

#[test]
fn each_lane_takes_reordered_packets_once_and_no_forged_one() {
    let mut pair = Pair::agreed();
    for lane in 0..LANES {
        let mut sent: Vec<Vec<u8>> = (0..2049).map(|_| pair.seal(lane).unwrap()).collect();
        let last = sent.last().unwrap().clone();
        for bit in 0..8 * last.len() {
            let mut forged = last.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(pair.open(&forged), Err(AesOpenError::Authentication | AesOpenError::NoKey)), "bit {bit}");
        }
        // No forged counter has moved the window, or the late packets would be too old.
        let oldest = sent.remove(0);
        assert!(sent.iter().rev().all(|datagram| pair.open(datagram).is_ok()));
        assert!(sent.iter().chain([&oldest]).all(|datagram| pair.open(datagram) == Err(AesOpenError::Replay)));
    }
    let own = pair.seal(0).unwrap();
    assert!(pair.open_at(0, &own).is_err(), "a reflected packet");
    assert!(pair.reserve(LANES, 1).is_none());
}

#[test]
fn stalled_lane_and_own_port_do_not_move_the_address() {
    let mut pair = Pair::agreed();
    pair.now += TICK;
    let stalled = pair.seal(1).unwrap();
    pair.now += TICK;
    let later = pair.seal(0).unwrap();
    assert_eq!([pair.open(&later), pair.open(&stalled)], [Ok(true), Ok(false)]);
    assert_eq!([&later, &stalled].map(|it| pair.ends[1].is_newest(&header(it))), [true, false]);
    (pair.direct, pair.now) = (Some(([192, 0, 2, 2], 9).into()), pair.now + TICK);
    let check = seal(&mut pair.reserve(1, 64).unwrap().check.unwrap(), &[0; 1420]);
    assert_eq!(pair.open(&check), Ok(false));
    pair.shake_hands();
    pair.exchange();
    assert!(!pair.ends[1].is_newest(&header(&later)));
}

#[test]
fn busy_lane_uses_its_own_port_only_while_checks_prove_it_for_that_address() {
    let mut pair = Pair::agreed();
    let port = |pair: &mut Pair, lane, is_heard: bool| {
        let CounterReservation { run, check } = pair.reserve(lane, 64).unwrap();
        check.filter(|_| is_heard).into_iter().for_each(|mut check| _ = pair.open(&seal(&mut check, &[])));
        pair.advance(2 * TICK);
        run.header().port == SourcePort::Own
    };
    assert_eq!([true; 2].map(|heard| port(&mut pair, 1, heard)), [false; 2], "through a relay");
    pair.direct = Some(([192, 0, 2, 2], 9).into());
    assert_eq!([true; 2].map(|heard| port(&mut pair, 0, heard)), [false; 2], "the first lane");
    assert_eq!([false, true, true].map(|heard| port(&mut pair, 1, heard)), [false, false, true]);
    assert_eq!(pair.ends[0].source_ports(pair.now), Some(2));
    assert_eq!([false, false, true].map(|heard| port(&mut pair, 1, heard)), [true, true, false]);
    pair.direct = Some(([192, 0, 2, 3], 9).into());
    assert!(!port(&mut pair, 1, false));
    assert!(pair.reserve(2, 1).unwrap().check.is_none(), "a quiet lane");
}

#[test]
fn keys_are_used_only_once_a_check_was_heard_whatever_is_lost() {
    let losses: [fn(&AgreementDatagram) -> bool; 4] = [
        |it| matches!(it, AgreementDatagram::Message(KeyMessage::Offer { .. })),
        |it| matches!(it, AgreementDatagram::Message(KeyMessage::Accept { .. })),
        |it| matches!(it, AgreementDatagram::Check(_)),
        |it| matches!(it, AgreementDatagram::Message(KeyMessage::Heard { .. })),
    ];
    for is_lost in losses {
        let mut pair = Pair { is_lost, ..Pair::new() };
        pair.advance(50 * TICK);
        assert_eq!(pair.carries(), None);
        pair.is_lost = |_| false;
        pair.advance(6 * TICK);
        let first = pair.carries().expect("keys");
        // A rekey leaves no gap, unless it takes long.
        pair.is_lost = is_lost;
        pair.shake_hands();
        pair.advance(10 * TICK);
        assert_eq!(pair.carries(), Some(first));
        pair.advance(10 * TICK);
        assert_eq!(pair.carries(), None);
        pair.is_lost = |_| false;
        pair.advance(6 * TICK);
        assert!(pair.carries().is_some_and(|index| index != first));
    }
}

#[test]
fn keys_in_use_rest_while_their_checks_are_lost() {
    let mut pair = Pair::agreed();
    let first = pair.carries();
    for (is_lost, expected) in
        [((|_| false) as fn(&AgreementDatagram) -> bool, first), (|_| true, None), (|_| false, first)]
    {
        pair.is_lost = is_lost;
        pair.reserve(0, 4);
        pair.advance(25 * TICK);
        assert_eq!(pair.carries(), expected);
    }
}

#[test]
fn flood_of_offers_is_limited_and_does_not_evict_the_keys_in_use() {
    let mut pair = Pair::agreed();
    let first = pair.carries();
    (0..100).for_each(|number| pair.deliver(1, KeyMessage::Offer { share: KeyShare([number; 32]), lanes: 32 }));
    let answers = std::iter::from_fn(|| pair.ends[1].poll_transmit(pair.now, &mut pair.rng)).count();
    assert_eq!((answers, pair.carries()), (9, first));
}

#[test]
fn keys_end_with_their_session_first_at_the_sender() {
    let mut pair = Pair::agreed();
    let held_back = pair.seal(0).unwrap();
    let mut ticks = 0;
    while pair.carries().is_some() {
        pair.advance(TICK);
        ticks += 1;
    }
    assert_eq!(ticks * TICK, SESSION - Duration::from_secs(2));
    pair.advance(10 * TICK);
    assert_eq!(pair.open(&held_back), Err(AesOpenError::NoKey));

    let mut pair = Pair::agreed();
    let held_back = pair.seal(0).unwrap();
    (0..2).for_each(|at| pair.ends[at].handle_no_session(pair.now));
    assert_eq!((pair.seal(0), pair.open(&held_back)), (None, Err(AesOpenError::NoKey)));
}

#[test]
fn successor_of_the_peer_ends_the_keys_at_once_and_gets_an_offer_when_it_confirms() {
    let mut pair = Pair::agreed();
    pair.restart(1);
    pair.ends[0]
        .handle_handshake(CompletedHandshake { theirs: pair.processes[1] << 8, unconfirmed: Some(77) }, pair.now);
    for (session, has_keys) in [(76, false), (77, true)] {
        pair.ends[0].handle_packet(session, || pair.now);
        pair.advance(TICK);
        assert_eq!(pair.carries().is_some(), has_keys);
    }
}

#[test]
fn host_that_stops_asking_opens_what_is_under_way_and_takes_no_offer() {
    let mut pair = Pair::agreed();
    pair.ends[1].set_parties(None, pair.now);
    assert!(pair.carries().is_some() && pair.ends[1].source_ports(pair.now).is_none());
    pair.shake_hands();
    pair.advance(20 * TICK);
    assert_eq!(pair.carries(), None);
}

#[test]
fn key_is_renewed_at_half_its_packets_and_seals_none_beyond_them() {
    let mut pair = Pair::agreed();
    let first = pair.carries();
    // Large packets count by their size.
    let jumbo = |count: u64| ReservationRequest { lane: 2, count: count as u32, longest: 4 * 2048, direct: None };
    assert!(pair.ends[0].reserve(&jumbo(MAX_PACKETS / 4), pair.now).is_some());
    assert!(pair.reserve(2, 1).is_none());
    pair.exchange();
    assert!(pair.carries() != first && pair.seal(2).is_some());
}

#[test]
fn too_many_forgeries_retire_the_keys_until_the_next_handshake() {
    let mut pair = Pair::agreed();
    let [mut forged, genuine] = [0; 2].map(|lane| pair.seal(lane).unwrap());
    forged[HEADER_BYTES] ^= 1;
    pair.ends[1].opening_keys(header(&genuine).index).unwrap().failures.store(MAX_FAILURES - 1, Relaxed);
    assert_eq!(
        [pair.open(&forged), pair.open(&genuine)],
        [Err(AesOpenError::Authentication), Err(AesOpenError::NoKey)]
    );
    pair.advance(50 * TICK);
    assert_eq!(pair.carries(), None);
    pair.shake_hands();
    pair.exchange();
    assert!(pair.carries().is_some());
}
