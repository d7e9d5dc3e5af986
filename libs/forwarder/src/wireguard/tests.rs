//! Two tunnels against each other, and against what the wrapper must refuse.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::*;

struct Pair {
    a: WireguardTunnel,
    b: WireguardTunnel,
    b_keys: WireguardKeyPair,
    a_public: PublicKeyBytes,
}

fn pair() -> Pair {
    let (a_keys, b_keys) = (WireguardKeyPair::from_secret([1; 32]), WireguardKeyPair::from_secret([2; 32]));
    Pair {
        a: WireguardTunnel::new(&a_keys, &b_keys.public(), None, None, 0xa1_b2_c3),
        b: WireguardTunnel::new(&b_keys, &a_keys.public(), None, None, 0x01_02_03),
        a_public: a_keys.public(),
        b_keys,
    }
}

fn packet() -> Vec<u8> {
    let mut out = Vec::new();
    etherparse::PacketBuilder::ipv4([10, 42, 1, 5], [10, 42, 2, 5], 64)
        .udp(1, 2)
        .write(&mut out, b"payload")
        .expect("a small packet");
    out
}

fn connect(pair: &mut Pair) {
    let now = Instant::now();
    let (mut x, mut y) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    let len = pair.a.initiate(now, &mut x).expect("an initiation");
    let reply = pair.b.handle_handshake(&x[..len], now, &mut y).reply.expect("a response");
    let outcome = pair.a.handle_handshake(&y[..reply], now, &mut x);
    assert!(outcome.established && outcome.authenticated);
    let keepalive = outcome.reply.expect("a keepalive");
    assert_eq!(pair.b.open(&x[..keepalive], &mut [0; 200]), Ok(OpenedPacket { len: 0, newest: true }));
    assert!(pair.b.has_session());
}

#[test]
fn packets_cross_in_both_directions() {
    let mut pair = pair();
    connect(&mut pair);
    let packet = packet();
    let (mut sealed, mut opened) = ([0; 300], [0; 300]);
    let len = pair.b.seal(&packet, &mut sealed).expect("a session");
    assert_eq!(receiver_index(&sealed[..len]).map(|index| index >> 8), Some(0xa1_b2_c3));
    assert_eq!(pair.a.open(&sealed[..len], &mut opened).map(|opened| opened.len), Ok(packet.len()));
    assert_eq!(&opened[..packet.len()], packet);
}

#[test]
fn padding_is_cut_off_again() {
    let mut pair = pair();
    connect(&mut pair);
    let mut packet = packet();
    let len = packet.len();
    packet.resize(len.next_multiple_of(16), 0);
    let (mut sealed, mut opened) = ([0; 300], [0; 300]);
    let sealed_len = pair.a.seal(&packet, &mut sealed).expect("a session");
    assert_eq!(pair.b.open(&sealed[..sealed_len], &mut opened).map(|opened| opened.len), Ok(len));
}

#[test]
fn without_a_session_nothing_is_sealed() {
    let mut pair = pair();
    assert!(!pair.a.has_session());
    assert_eq!(pair.a.seal(&packet(), &mut [0; 300]), Err(SealError::NoSession));
}

#[test]
fn short_output_is_refused_not_a_panic() {
    let mut pair = pair();
    connect(&mut pair);
    assert_eq!(pair.a.seal(&packet(), &mut [0; 60]), Err(SealError::OutputTooShort));
    let mut sealed = [0; 300];
    let len = pair.a.seal(&packet(), &mut sealed).expect("a session");
    assert_eq!(pair.b.open(&sealed[..len], &mut [0; 20]), Err(WireguardOpenError::OutputTooShort));
}

#[test]
fn replay_and_counter_at_the_limit_are_refused() {
    let mut pair = pair();
    connect(&mut pair);
    let (mut sealed, mut opened) = ([0; 300], [0; 300]);
    let len = pair.a.seal(&packet(), &mut sealed).expect("a session");
    assert!(pair.b.open(&sealed[..len], &mut opened).is_ok());
    assert_eq!(pair.b.open(&sealed[..len], &mut opened), Err(WireguardOpenError::Replay));
    for counter in [u64::MAX, REJECT_AFTER_MESSAGES] {
        sealed[8..16].copy_from_slice(&counter.to_le_bytes());
        assert_eq!(pair.b.open(&sealed[..len], &mut opened), Err(WireguardOpenError::CounterLimit));
    }
    sealed[8..16].copy_from_slice(&(REJECT_AFTER_MESSAGES - 1).to_le_bytes());
    assert_eq!(pair.b.open(&sealed[..len], &mut opened), Err(WireguardOpenError::Authentication));
}

#[test]
fn reordered_packet_is_not_the_newest() {
    let mut pair = pair();
    connect(&mut pair);
    let (mut first, mut second, mut opened) = ([0; 300], [0; 300], [0; 300]);
    let first_len = pair.a.seal(&packet(), &mut first).expect("a session");
    let second_len = pair.a.seal(&packet(), &mut second).expect("a session");
    assert!(pair.b.open(&second[..second_len], &mut opened).expect("authentic").newest);
    assert!(!pair.b.open(&first[..first_len], &mut opened).expect("authentic").newest);
}

#[test]
fn every_truncation_and_flip_is_refused() {
    let mut pair = pair();
    connect(&mut pair);
    let mut sealed = [0; 300];
    let len = pair.a.seal(&packet(), &mut sealed).expect("a session");
    for cut in 0..len {
        assert!(pair.b.open(&sealed[..cut], &mut [0; 300]).is_err(), "cut at {cut}");
    }
    for at in 0..len {
        let mut changed = sealed;
        changed[at] ^= 0x10;
        assert!(pair.b.open(&changed[..len], &mut [0; 300]).is_err(), "flip at {at}");
    }
    assert!(pair.b.open(&sealed[..len], &mut [0; 300]).is_ok(), "the true one still passes");
}

#[test]
fn low_order_points_are_named() {
    let mut points = vec![[0; 32]];
    points.push({
        let mut one = [0; 32];
        one[0] = 1;
        one
    });
    // p - 1, little endian.
    points.push({
        let mut point = [0xff; 32];
        (point[0], point[31]) = (0xec, 0x7f);
        point
    });
    for point in points {
        assert!(is_low_order(&point), "{point:?}");
    }
    assert!(!is_low_order(&WireguardKeyPair::from_secret([9; 32]).public()));
}

#[test]
fn front_reads_the_initiator_and_drops_strangers_forms() {
    let mut pair = pair();
    let now = Instant::now();
    let from: SocketAddr = "192.0.2.7:5".parse().expect("an address");
    let mut guard = HandshakeGuard::new(pair.b_keys.clone(), now);
    let (mut message, mut out) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    pair.a.initiate(now, &mut message).expect("an initiation");
    assert_eq!(guard.admit(from, &message, now, &mut out), HandshakeVerdict::Initiation(pair.a_public));
    let mut forged = message;
    forged[140] ^= 1;
    forged[120] ^= 1;
    assert_eq!(guard.admit(from, &forged, now, &mut out), HandshakeVerdict::Drop("handshake_mac"));
    assert_eq!(guard.admit(from, &message[..147], now, &mut out), HandshakeVerdict::Drop("handshake_malformed"));
}

#[test]
fn forged_messages_cost_the_member_whose_address_they_bear_nothing() {
    let mut pair = pair();
    let now = Instant::now();
    let mut guard = HandshakeGuard::new(pair.b_keys.clone(), now);
    let (mut message, mut out) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    let from: SocketAddr = "192.0.2.1:5".parse().expect("an address");
    let mut forged = [0; HANDSHAKE_MAX];
    forged[0] = 1;
    for _ in 0..2000 {
        assert_eq!(guard.admit(from, &forged, now, &mut out), HandshakeVerdict::Drop("handshake_mac"));
    }
    pair.a.initiate(now, &mut message).expect("an initiation");
    assert_eq!(guard.admit(from, &message, now, &mut out), HandshakeVerdict::Initiation(pair.a_public));
}

#[test]
fn one_source_runs_out_of_tokens_and_recovers() {
    let mut pair = pair();
    let now = Instant::now();
    let mut guard = HandshakeGuard::new(pair.b_keys.clone(), now);
    let (mut message, mut out) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    pair.a.initiate(now, &mut message).expect("an initiation");
    let from: SocketAddr = "192.0.2.1:5".parse().expect("an address");
    let asked = (0..=300).find_map(|_| match guard.admit(from, &message, now, &mut out) {
        HandshakeVerdict::Cookie(len) => Some(len),
        _ => None,
    });
    let cookie = out[..asked.expect("a cookie under load")].to_vec();
    pair.a.handle_handshake(&cookie, now, &mut out);
    let len = pair.a.format_initiation(&mut message).expect("a repeat");
    let mut passed = 0;
    for _ in 0..100 {
        match guard.admit(from, &message[..len], now, &mut out) {
            HandshakeVerdict::Initiation(_) => passed += 1,
            other => assert_eq!(other, HandshakeVerdict::Drop("handshake_rate")),
        }
    }
    assert_eq!(passed, 10);
    assert!(guard.take_token(from.ip(), now + Duration::from_secs(1)));
}

#[test]
fn hosts_of_one_rack_that_start_together_are_all_heard() {
    let now = Instant::now();
    let mut guard = HandshakeGuard::new(pair().b_keys, now);
    let mut rack = |count: u16| {
        let ip = |number| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, number]);
        (0..count).filter(|number| !guard.take_token(ip(*number), now)).count()
    };
    assert_eq!(rack(500), 0);
    // But not without end: they may all be one host.
    assert!(rack(5000) > 3000);
}

#[test]
fn under_load_a_cookie_is_asked_for_and_honoured() {
    let mut pair = pair();
    let now = Instant::now();
    let mut guard = HandshakeGuard::new(pair.b_keys.clone(), now);
    let (mut message, mut out) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    pair.a.initiate(now, &mut message).expect("an initiation");
    let mut cookie = None;
    for i in 0..=300u16 {
        let from = SocketAddr::from(([198, 51, (i >> 8) as u8, i as u8], 5));
        if let HandshakeVerdict::Cookie(len) = guard.admit(from, &message, now, &mut out) {
            cookie = Some((from, out[..len].to_vec()));
            break;
        }
    }
    let (from, cookie) = cookie.expect("a cookie under load");
    assert!(cookie.len() < message.len(), "an answer is smaller than its cause");
    let outcome = pair.a.handle_handshake(&cookie, now, &mut out);
    assert!(!outcome.authenticated && outcome.reply.is_none());
    let len = pair.a.format_initiation(&mut message).expect("a repeat");
    assert!(matches!(guard.admit(from, &message[..len], now, &mut out), HandshakeVerdict::Initiation(_)));
    // The cookie is bound to the port.
    let other_port = SocketAddr::new(from.ip(), 6);
    assert!(matches!(guard.admit(other_port, &message[..len], now, &mut out), HandshakeVerdict::Cookie(_)));
}

#[test]
fn session_with_a_peer_that_was_long_awaited_is_new() {
    let mut pair = pair();
    // The library reads the clock itself.
    std::thread::sleep(Duration::from_millis(50));
    let start = Instant::now();
    connect(&mut pair);
    let age = pair.b.tunn.time_since_last_handshake().expect("a session");
    assert!(age <= start.elapsed(), "{age:?}");
}

#[test]
fn clock_put_forward_redates_handshakes_and_leaves_sessions() {
    let mut pair = pair();
    let (now, mut out) = (Instant::now(), [0; HANDSHAKE_MAX]);
    pair.a.initiate(now, &mut out).expect("an initiation");
    assert_eq!(pair.a.tick(now, &mut out), None, "not its turn");
    let hour = Duration::from_secs(3600);
    pair.a.built_at.0 -= hour;
    assert_eq!(pair.a.tick(now, &mut out), Some(HANDSHAKE_MAX), "the old one was refused");
    assert_eq!(pair.a.tick(now, &mut out), None, "once");
    let reply = pair.b.handle_handshake(&out, now, &mut [0; HANDSHAKE_MAX]).reply;
    assert!(reply.is_some());
    let mut pair = self::pair();
    connect(&mut pair);
    pair.a.built_at.0 -= hour;
    pair.a.tick(now, &mut out);
    assert!(pair.a.has_session());
}

#[test]
fn replayed_initiation_tells_no_path() {
    let mut pair = pair();
    let (now, mut out) = (Instant::now(), [0; HANDSHAKE_MAX]);
    let (mut initiation, mut answer) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    pair.a.initiate(now, &mut initiation).expect("an initiation");
    let first = pair.b.handle_handshake(&initiation, now, &mut answer);
    let len = first.reply.expect("a response");
    assert!(pair.a.handle_handshake(&answer[..len], now, &mut out).is_answer);
    assert_eq!(pair.b.handle_handshake(&initiation, now, &mut out), HandshakeOutcome::default(), "refused as it is");
    // The rebuilt tunnel has forgotten it.
    pair.b.built_at.0 -= Duration::from_secs(3600);
    pair.b.tick(now + REJECT_AFTER_TIME, &mut out);
    let again = pair.b.handle_handshake(&initiation, now, &mut out);
    assert!(again.authenticated && !again.is_answer, "{again:?}");
}

#[test]
fn first_initiation_is_repeated_within_a_second() {
    let mut pair = pair();
    let now = Instant::now();
    let mut out = [0; HANDSHAKE_MAX];
    assert!(pair.a.initiate(now, &mut out).is_some());
    assert!(pair.a.initiate(now, &mut out).is_none(), "one at a time");
    assert!(pair.a.tick(now + Duration::from_millis(100), &mut out).is_none());
    assert_eq!(pair.a.tick(now + Duration::from_millis(260), &mut out), Some(HANDSHAKE_MAX));
    assert_eq!(pair.a.tick(now + Duration::from_millis(770), &mut out), Some(HANDSHAKE_MAX));
}

/// As [`pair`], where `b` is a foreign peer of `a`.
fn foreign_pair() -> Pair {
    let pair = pair();
    Pair { a: pair.a.with_pace(RetryPace::Protocol), ..pair }
}

/// Whether neither timers nor packets cause an initiation for almost five seconds.
fn waits_for_its_answer(tunnel: &mut WireguardTunnel, sent: Instant) -> bool {
    let mut out = [0; HANDSHAKE_MAX];
    let mut ticks = (0..25).map(|tick| sent + Duration::from_millis(200) * tick);
    ticks.all(|now| tunnel.tick(now, &mut out).is_none() && tunnel.initiate(now, &mut out).is_none())
}

#[test]
fn initiation_to_a_foreign_peer_is_not_repeated_for_five_seconds_also_after_a_session() {
    let mut pair = foreign_pair();
    connect(&mut pair);
    // The library reads the clock itself, so its session cannot be aged: take it away.
    pair.a.tunn = (pair.a.build)();
    let (now, mut out) = (Instant::now(), [0; HANDSHAKE_MAX]);
    pair.a.initiate(now, &mut out).expect("an initiation");
    assert!(waits_for_its_answer(&mut pair.a, now));
    let later = now + Duration::from_secs(5);
    assert!(pair.a.tick(later, &mut out).or_else(|| pair.a.initiate(later, &mut out)).is_some());
    let mut member = self::pair().a;
    member.initiate(now, &mut out).expect("an initiation");
    assert!(!waits_for_its_answer(&mut member, now), "the control");
}

#[test]
fn packet_starts_no_second_handshake_beside_that_of_a_persistent_keepalive() {
    let Pair { b_keys, a_public, .. } = pair();
    let mut tunnel = WireguardTunnel::new(&b_keys, &a_public, None, Some(1), 1).with_pace(RetryPace::Protocol);
    // The library reads the clock itself.
    std::thread::sleep(Duration::from_secs(1));
    let now = Instant::now();
    assert_eq!(tunnel.tick(now, &mut [0; HANDSHAKE_MAX]), Some(HANDSHAKE_MAX));
    assert_eq!(tunnel.initiate(now, &mut [0; HANDSHAKE_MAX]), None);
}

#[test]
fn cookie_of_a_foreign_peer_is_used_at_once() {
    let mut pair = foreign_pair();
    let (now, mut message, mut cookie) = (Instant::now(), [0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    pair.a.initiate(now, &mut message).expect("an initiation");
    let under_load = CookieChecker::new(&pair.b_keys, 0);
    let from = IpAddr::from([192, 0, 2, 1]);
    let len = under_load.verify(from, &message, &mut cookie).expect("a valid MAC").expect("a cookie");
    pair.a.handle_handshake(&cookie[..len], now, &mut message);
    let soon = now + Duration::from_millis(260);
    assert_eq!(pair.a.tick(soon, &mut message), Some(HANDSHAKE_MAX));
    assert_eq!(under_load.verify(from, &message, &mut cookie), Ok(None));
    assert!(waits_for_its_answer(&mut pair.a, soon));
}

#[test]
fn answer_within_one_tick_is_acknowledged_by_one_keepalive_after_ten_seconds() {
    let mut pair = pair();
    connect(&mut pair);
    let cross = |from: &mut WireguardTunnel, to: &mut WireguardTunnel| {
        let mut sealed = [0; 300];
        let len = from.seal(&packet(), &mut sealed).expect("a session");
        to.open(&sealed[..len], &mut [0; 300]).expect("authentic");
    };
    cross(&mut pair.a, &mut pair.b);
    cross(&mut pair.b, &mut pair.a);
    let (now, mut out) = (Instant::now(), [0; HANDSHAKE_MAX]);
    let after = |seconds| now + Duration::from_secs(seconds);
    assert_eq!([0, 9, 10].map(|seconds| pair.a.tick(after(seconds), &mut out)), [None, None, Some(DATA_OVERHEAD)]);
    assert_eq!(pair.b.open(&out[..DATA_OVERHEAD], &mut [0; 300]).map(|opened| opened.len), Ok(0));
    for seconds in [11, 30] {
        assert_eq!(pair.a.tick(after(seconds), &mut out), None, "once");
        assert_eq!(pair.b.tick(after(seconds), &mut out), None, "it sent last, and a keepalive needs no answer");
    }
}
