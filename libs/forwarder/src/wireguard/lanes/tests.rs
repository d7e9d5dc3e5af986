//! The lanes of two tunnels, whose messages are delivered, lost, repeated and forged.

use etherparse::PacketBuilder;
use overlay_wire::packet::Headers;
use proptest::prelude::*;

use super::*;
use crate::wireguard::{HANDSHAKE_MAX, LaneDatagram, WireguardKeyPair, WireguardOpenError, WireguardTunnel};

const BUSY: usize = 1000;

/// One process of a host.
struct End {
    tunnel: WireguardTunnel,
    local: LocalLanes,
}

impl End {
    /// Host 1 or 2, with a tunnel to the other.
    fn new(host: u8, process: u32, workers: usize) -> Self {
        let peer = WireguardKeyPair::from_secret([3 - host; 32]).public();
        let tunnel = WireguardTunnel::new(&WireguardKeyPair::from_secret([host; 32]), &peer, None, None, process);
        Self { tunnel, local: LocalLanes::new(workers) }
    }

    /// Begins a main session. Returns the keepalive that would confirm it.
    fn shake_hands(&mut self, responder: &mut End) -> Vec<u8> {
        let mut own = [0; HANDSHAKE_MAX];
        let mut theirs = [0; HANDSHAKE_MAX];
        self.tunnel.renew(Instant::now(), &mut own).unwrap();
        let len = responder.tunnel.handle_handshake(&own, Instant::now(), &mut theirs).reply.unwrap();
        let len = self.tunnel.handle_handshake(&theirs[..len], Instant::now(), &mut own).reply.unwrap();
        own[..len].to_vec()
    }

    fn messages(&mut self, now: Instant) -> Vec<LaneDatagram> {
        std::iter::from_fn(|| self.tunnel.poll_lanes(&self.local, now)).collect()
    }

    fn load(&mut self, flow: u32, packets: usize, now: Instant) {
        let sender = self.tunnel.lanes.sender.as_mut().unwrap();
        sender.handle_packets(sender.lane(FlowHash(flow)).unwrap(), packets, now);
    }

    /// Seals a packet in the session of a flow's lane, if that has one.
    fn seal(&self, flow: u32, now: Instant) -> Option<Vec<u8>> {
        let mut packet = Vec::new();
        PacketBuilder::ipv4([10, 42, 1, 5], [10, 42, 2, 5], 64).udp(1, 2).write(&mut packet, b"data").unwrap();

        let mut lane = self.tunnel.lanes.sender.as_ref()?.sessions(now)?.get(FlowHash(flow))?.lock();
        let mut datagram = [0; 256];
        let len = lane.session.seal(&packet, &mut datagram).unwrap();
        lane.label.write(&mut datagram);
        Some(datagram[..len].to_vec())
    }

    fn open(&mut self, datagram: &[u8]) -> Result<usize, WireguardOpenError> {
        let mut datagram = datagram.to_vec();
        let label = LaneLabel::take(&mut datagram);
        self.tunnel.open_labelled(label, &datagram, &mut [0; 256]).map(|opened| opened.len)
    }
}

struct Pair {
    sender: End,
    receiver: End,
    now: Instant,
}

impl Pair {
    fn new(sender_workers: usize, receiver_workers: usize) -> Self {
        let mut pair = Self {
            sender: End::new(1, 1, sender_workers),
            receiver: End::new(2, 2, receiver_workers),
            now: Instant::now(),
        };
        pair.rekey();
        pair.exchange();
        pair
    }

    fn rekey(&mut self) {
        let keepalive = self.sender.shake_hands(&mut self.receiver);
        self.receiver.open(&keepalive).unwrap();
    }

    /// Delivers messages until both ends are quiet. Returns those of the sender.
    fn exchange(&mut self) -> Vec<LaneDatagram> {
        let mut sent = Vec::new();
        loop {
            for datagram in self.sender.messages(self.now) {
                assert_eq!(self.receiver.open(&datagram), Ok(0));
                sent.push(datagram);
            }
            let replies = self.receiver.messages(self.now);
            if replies.is_empty() {
                return sent;
            }
            for datagram in replies {
                assert_eq!(self.sender.open(&datagram), Ok(0));
            }
        }
    }

    fn make_busy(&mut self, flows: std::ops::Range<u32>) -> Vec<LaneDatagram> {
        for flow in flows {
            self.sender.load(flow, BUSY, self.now);
        }
        self.exchange()
    }

    fn sessions(&self) -> usize {
        self.sender.tunnel.lane_sessions(self.now)
    }

    fn carries(&mut self, flow: u32) -> bool {
        self.sender.seal(flow, self.now).is_some_and(|datagram| self.receiver.open(&datagram).unwrap() > 0)
    }
}

#[test]
fn light_traffic_causes_no_message_and_no_session() {
    let mut pair = Pair::new(4, 4);
    for second in 0..100 {
        pair.now += Duration::from_secs(1);
        pair.sender.load(second, 200, pair.now);
        assert!(pair.exchange().is_empty());
    }
    pair.rekey();
    assert!(pair.exchange().is_empty());
    assert_eq!(pair.sessions(), 0);
}

#[test]
fn only_busy_lanes_get_sessions_and_only_in_their_direction() {
    let mut pair = Pair::new(4, 4);
    pair.make_busy(1..3);
    assert_eq!([0, 1, 2, 3, 5].map(|flow| pair.carries(flow)), [false, true, true, false, true]);
    assert_eq!(pair.receiver.tunnel.lane_sessions(pair.now), 0);
    assert!(pair.make_busy(1..3).is_empty());
}

#[test]
fn unequal_hosts_have_lanes_for_all_workers_of_both() {
    for (sender_workers, receiver_workers, lanes) in [(1, 4, 4), (4, 1, 4), (3, 2, 4), (32, 31, label::LANES)] {
        let mut pair = Pair::new(sender_workers, receiver_workers);
        pair.make_busy(0..100);
        assert_eq!(pair.sessions(), lanes);
        assert!((0..100).all(|flow| pair.carries(flow)));
    }
    assert_eq!(Pair::new(1, 1).sender.tunnel.lanes.sender.unwrap().lane(FlowHash(0)), None);
}

#[test]
fn replayed_handshakes_and_packets_are_refused_in_every_session() {
    let mut pair = Pair::new(2, 2);
    for initiation in pair.make_busy(0..2) {
        assert_eq!(pair.receiver.open(&initiation), Err(WireguardOpenError::Replay));
    }
    assert!(pair.receiver.messages(pair.now).is_empty());

    let mut datagram = pair.sender.seal(0, pair.now).unwrap();
    pair.receiver.open(&datagram).unwrap();
    assert_eq!(pair.receiver.open(&datagram), Err(WireguardOpenError::Replay));
    for session in 0..=u8::MAX {
        LaneLabel { lane: Some(1), session: session.try_into().ok(), is_from_own_port: false }.write(&mut datagram);
        assert!(pair.receiver.open(&datagram).is_err(), "relabelled as {session}");
    }
    assert!(pair.carries(0) && pair.carries(1));
}

#[test]
fn lost_response_is_repeated_without_a_second_session() {
    let mut pair = Pair::new(2, 2);
    pair.receiver.local.receiving = SessionBudget::new(1);
    pair.sender.load(0, BUSY, pair.now);
    pair.receiver.open(&pair.sender.messages(pair.now)[0]).unwrap();
    assert_eq!(pair.receiver.messages(pair.now).len(), 1);

    assert!(pair.make_busy(0..1).is_empty(), "too soon");
    pair.now += Duration::from_secs(1);
    pair.make_busy(0..1);
    assert!(pair.carries(0));
}

#[test]
fn rekeying_replaces_the_sessions_and_loses_nothing_that_is_under_way() {
    let mut pair = Pair::new(2, 2);
    pair.make_busy(0..2);
    // The receiver's numbers wrap around.
    for _ in 0..140 {
        let in_flight = pair.sender.seal(0, pair.now).unwrap();
        pair.now += Duration::from_secs(1);
        pair.rekey();
        assert_eq!(pair.sessions(), 0);

        pair.make_busy(0..2);
        assert!(pair.carries(0) && pair.carries(1));
        pair.receiver.open(&in_flight).unwrap();
    }
}

#[test]
fn sender_gives_a_session_up_before_the_receiver_does() {
    let mut pair = Pair::new(2, 2);
    pair.make_busy(0..1);
    let late = pair.sender.seal(0, pair.now).unwrap();
    let too_late = pair.sender.seal(0, pair.now).unwrap();

    pair.now += Duration::from_secs(175);
    assert_eq!(pair.sessions(), 0);
    pair.exchange();
    pair.receiver.open(&late).unwrap();

    pair.now += Duration::from_secs(5);
    pair.exchange();
    assert_eq!(pair.receiver.open(&too_late), Err(WireguardOpenError::NoSession));
}

#[test]
fn lanes_beyond_the_budget_stay_in_the_main_session_until_there_is_room() {
    let mut pair = Pair::new(4, 4);
    pair.sender.local.sending = SessionBudget::new(3);
    pair.receiver.local.receiving = SessionBudget::new(2);
    assert_eq!(pair.make_busy(0..4).len(), 3);
    assert_eq!(pair.sessions(), 2);

    pair.now += Duration::from_secs(180);
    pair.make_busy(3..4);
    assert!(pair.carries(3));
}

#[test]
fn successor_gets_no_label_until_it_has_answered_itself() {
    let mut pair = Pair::new(2, 2);
    let mut successor = End::new(2, 3, 4);
    let confirmation = successor.shake_hands(&mut pair.sender);
    pair.make_busy(0..2);
    assert!(pair.carries(0), "the predecessor still works");
    let in_flight = pair.sender.seal(1, pair.now).unwrap();

    pair.sender.open(&confirmation).unwrap();
    let mut straggler = [0; size_of::<LaneDatagram>()];
    pair.receiver
        .tunnel
        .seal(&LaneMessage::Hello { workers: pair.receiver.local.workers }.emit(), &mut straggler)
        .unwrap();
    pair.sender.open(&straggler).unwrap();
    pair.sender.messages(pair.now);
    assert!(pair.sender.tunnel.lanes.sender.is_none());

    pair.receiver.open(&in_flight).expect("the predecessor opens it for the successor");
    pair.receiver = successor;
    pair.exchange();
    pair.make_busy(0..4);
    assert_eq!(pair.sessions(), 4);
}

#[test]
fn joined_lanes_end_their_direction_also_beyond_a_rekey() {
    let mut pair = Pair::new(2, 2);
    pair.make_busy(0..2);
    assert!(pair.receiver.tunnel.lanes.handle_joined(pair.now));
    pair.exchange();
    assert_eq!(pair.sessions(), 0);

    pair.rekey();
    pair.exchange();
    assert_eq!(pair.sender.tunnel.lanes.sender.unwrap().lane(FlowHash(1)), None);
    assert_eq!(pair.receiver.tunnel.lanes.sender.unwrap().lane(FlowHash(1)), Some(1));
}

#[test]
fn own_port_carries_packets_only_while_the_peer_confirms_it_and_outlasts_a_rekey() {
    let mut pair = Pair::new(2, 2);
    pair.make_busy(0..2);
    let to = Some(([192, 0, 2, 2], 9).into());
    // Sends for 400 ms, and returns whether that began on the worker's own port.
    let send = |pair: &mut Pair, worker, to, is_heard: bool| {
        let sessions = pair.sender.tunnel.lanes.sender.as_ref().unwrap().sessions(pair.now).unwrap();
        let PortChoice { is_own, check } = sessions.choose_port(worker, to, 5000, pair.now);
        if let Some(check) = check.filter(|_| is_heard) {
            pair.receiver.tunnel.lanes.handle_check(check);
        }
        pair.exchange();
        pair.now += Duration::from_millis(400);
        is_own
    };

    assert_eq!([true; 2].map(|is_heard| send(&mut pair, 0, to, is_heard)), [false; 2], "the first worker");
    assert_eq!([true; 2].map(|is_heard| send(&mut pair, 1, None, is_heard)), [false; 2], "through a relay");
    assert_eq!([false, true, true].map(|is_heard| send(&mut pair, 1, to, is_heard)), [false, false, true]);
    assert_eq!(pair.sender.tunnel.source_ports(pair.now), 2);

    pair.rekey();
    pair.make_busy(0..2);
    assert_eq!([false; 3].map(|is_heard| send(&mut pair, 1, to, is_heard)), [true, true, false]);
}

#[test]
fn hello_and_its_reply_say_that_checks_are_answered() {
    assert_eq!(LaneMessage::Hello { workers: 2 }.emit()[..6], [0x40, 5, 0, 0, 2, 1]);
    assert_eq!(LaneMessage::HelloReply { workers: 2 }.emit()[..6], [0x40, 6, 0, 0, 2, 1]);
}

#[test]
fn forged_counter_causes_one_wait_in_a_while() {
    let Pair { mut receiver, now, .. } = Pair::new(2, 2);
    let lanes = &mut receiver.tunnel.lanes;
    assert!(lanes.may_wait(now));
    lanes.handle_forgery(now);
    assert!(!lanes.may_wait(now + FORGERY_COOLDOWN / 2));
    assert!(lanes.may_wait(now + FORGERY_COOLDOWN));
}

#[test]
fn older_release_is_greeted_only_a_few_times() {
    let mut end = End::new(1, 1, 2);
    end.shake_hands(&mut End::new(2, 2, 2));
    let start = Instant::now();
    let hellos = (0..500).flat_map(|tick| end.messages(start + tick * Duration::from_millis(200)));
    assert_eq!(hellos.count(), usize::from(MAX_HELLOS));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn arbitrary_messages_of_a_member_leave_its_lanes_working(
        messages in prop::collection::vec((4u8..9, 0u8..70, 0u8..5, prop::collection::vec(any::<u8>(), 0..200)), 0..40),
    ) {
        let mut pair = Pair::new(2, 2);
        pair.make_busy(0..1);
        pair.sender.load(1, BUSY, pair.now);
        pair.sender.messages(pair.now);

        for (kind, number, handshake_kind, rest) in messages {
            let plaintext = [&[0x40, kind, 0, 0, number, number, handshake_kind, 0, 0, 0], &rest[..]].concat();
            let Some(message) = LaneMessage::parse(&plaintext) else { continue };
            prop_assert_eq!(LaneMessage::parse(&message.emit()), Some(message));
            prop_assert!(Headers::parse(&plaintext).is_err(), "a container could send it");
            pair.sender.tunnel.lanes.handle_message(message, 2);
            pair.receiver.tunnel.lanes.handle_message(message, 1);
        }
        pair.exchange();

        pair.now += Duration::from_secs(1);
        pair.make_busy(1..2);
        prop_assert!(pair.carries(0) && pair.carries(1));
    }
}
