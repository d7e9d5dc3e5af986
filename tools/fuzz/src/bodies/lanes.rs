//! AES between members: its formats, and two agreements whose datagrams the input loses, repeats, delays and forges.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use overlay_forwarder::aes::{
    AesParties, AesParty, AgreementDatagram, CompletedHandshake, KeyAgreement, LocalParty, ReservationRequest,
};
use overlay_wire::HostId;
use overlay_wire::lanes::{DataHeader, HEADER_BYTES, KeyMessage, MAX_LANES, MESSAGE_BYTES, TAG_BYTES};
use overlay_wire::packet::Headers;
use rand_chacha::ChaCha20Rng;
use rand_core::SeedableRng as _;

use super::Input;

const CONTENT: [u8; 16] = [9; 16];

/// Headers and key messages have one spelling, and no key message is a packet.
pub fn formats(bytes: &[u8]) {
    if let Some(header) = DataHeader::parse(bytes) {
        assert!(header.lane < header.lanes && header.lanes <= MAX_LANES && bytes.len() >= HEADER_BYTES + TAG_BYTES);
        assert_eq!(header.emit(), bytes[..HEADER_BYTES]);
    }
    if let Some(message) = KeyMessage::parse(bytes) {
        assert_eq!(message.emit(), bytes);
        assert!(Headers::parse(bytes).is_err());
    }
}

fn parties(of: usize) -> AesParties {
    let party = |at: usize| AesParty { id: HostId([at as u8; 16]), key: [at as u8; 32] };
    AesParties { own: LocalParty { cluster: [1; 32], party: party(of), lanes: 2 }, peer: party(1 - of) }
}

/// No keystream is used twice, no packet opens twice or changed, and the pair has keys again after a quiet handshake.
pub fn agreement(bytes: &[u8]) {
    let mut world = World::new();
    let mut input = Input::new(bytes);
    while !input.is_empty() {
        let (step, number) = (input.u8(), input.u8());
        let (at, now) = (usize::from(step & 1), world.now);
        match step >> 1 & 15 {
            0 => world.shake_hands(at, (number & 1 == 1).then_some(1)),
            1 => world.ends[at].handle_packet(1, || now),
            2 => world.now += Duration::from_millis(u64::from(number).pow(2)),
            3 => world.ends[at].set_parties((number > 0).then(|| parties(at)), now),
            4 => (0..4).for_each(|_| _ = world.seal(at, 0)),
            5 => world.ends[at].handle_no_session(now),
            6 => world.deliver(at, input.take(MESSAGE_BYTES).to_vec()),
            7 | 8 => _ = world.seal(at, number % 3),
            9 => world.exchange(),
            10..=12 => world.poll(at),
            kind => {
                let sent = &world.sent[at];
                let Some(mut datagram) = sent.iter().rev().nth(usize::from(number % 8)).cloned() else { continue };
                if kind == 15 {
                    let place = usize::from(input.u8()) % datagram.len();
                    datagram[place] ^= input.u8();
                }
                world.deliver(1 - at, datagram);
            }
        }
    }
    (0..2).for_each(|at| world.ends[at].set_parties(Some(parties(at)), world.now));
    (0..2).for_each(|at| world.shake_hands(at, None));
    for _ in 0..3 {
        world.exchange();
        world.now += Duration::from_secs(1);
    }
    for at in 0..2 {
        let datagram = world.seal(at, 1).expect("keys after a quiet handshake");
        world.deliver(1 - at, datagram.clone());
        assert!(world.opened.contains(&datagram));
    }
}

struct World {
    ends: [KeyAgreement; 2],
    now: Instant,
    session_ends: Instant,
    rng: ChaCha20Rng,
    /// The datagrams of each end; messages are not sealed here.
    sent: [Vec<Vec<u8>>; 2],
    keystreams: HashSet<Vec<u8>>,
    opened: HashSet<Vec<u8>>,
}

impl World {
    fn new() -> Self {
        let (now, rng) = (Instant::now(), ChaCha20Rng::seed_from_u64(1));
        let mut ends = [0, 1].map(KeyAgreement::new);
        (0..2).for_each(|at| ends[at].set_parties(Some(parties(at)), now));
        let (sent, keystreams, opened) = Default::default();
        Self { ends, now, session_ends: now + Duration::from_secs(180), rng, sent, keystreams, opened }
    }

    fn shake_hands(&mut self, at: usize, unconfirmed: Option<u32>) {
        self.session_ends = self.now + Duration::from_secs(180);
        self.ends[at].handle_handshake(CompletedHandshake { theirs: (1 - at as u32) << 8, unconfirmed }, self.now);
    }

    fn poll(&mut self, at: usize) {
        for _ in 0..1000 {
            self.sent[at].push(match self.ends[at].poll_transmit(self.now, &mut self.rng) {
                Some(AgreementDatagram::Message(message)) => message.emit().to_vec(),
                Some(AgreementDatagram::Check(check)) => check.to_vec(),
                None => return,
            });
        }
        panic!("an agreement sends without end");
    }

    fn exchange(&mut self) {
        for at in [0, 1].repeat(3) {
            let before = self.sent[at].len();
            self.poll(at);
            (before..self.sent[at].len()).for_each(|number| self.deliver(1 - at, self.sent[at][number].clone()));
        }
    }

    fn seal(&mut self, at: usize, lane: u8) -> Option<Vec<u8>> {
        let load =
            ReservationRequest { lane, count: 1, longest: CONTENT.len(), direct: Some(([192, 0, 2, 1], 9).into()) };
        let mut datagram = [[0; 16], CONTENT, [0; 16]].concat();
        self.ends[at].reserve(&load, self.now)?.run.seal(&mut datagram);
        assert!(self.keystreams.insert(datagram[HEADER_BYTES..][..CONTENT.len()].to_vec()), "a nonce was used twice");
        self.sent[at].push(datagram.clone());
        Some(datagram)
    }

    fn deliver(&mut self, to: usize, datagram: Vec<u8>) {
        if let Some(message) = KeyMessage::parse(&datagram) {
            return self.ends[to].handle_message(&message, (self.now, self.session_ends), &mut self.rng);
        }
        let Some(header) = DataHeader::parse(&datagram) else { return };
        let Some(Ok(opened)) =
            self.ends[to].opening_keys(header.index).map(|it| it.open(&header, &mut datagram.clone()))
        else {
            return;
        };
        assert!(self.sent[1 - to].contains(&datagram), "a forged packet was opened");
        assert!(self.opened.insert(datagram), "a packet was opened twice");
        if opened.len == 0 {
            self.ends[to].handle_check(&header);
        }
    }
}
