//! The messages about lanes, which travel inside the main session. `docs/internals/wire-format.md` has the layouts.
//!
//! Each begins like an IPv4 packet of length zero. No container can send that.

use std::num::NonZeroU8;

use overlay_wire::lanes::MAX_LANES;

use super::label::LANES;
use crate::wireguard::{InitiationBytes, ResponseBytes};

/// The size of every message.
pub(crate) const MESSAGE_BYTES: usize = 160;
/// IP version 4, with a header length of zero.
const START: u8 = 0x40;
const HANDSHAKE_AT: usize = 6;

const HELLO: u8 = 5;
const HELLO_REPLY: u8 = 6;
const INITIATION: u8 = 7;
const RESPONSE: u8 = 8;
const STOP: u8 = 9;
const CHECK: u8 = 10;
const HEARD: u8 = 11;

/// The flag in every hello. It is never read, but release 0.6.0 sends no checks to a peer that leaves it out.
const ANSWERS_CHECKS: u8 = 1;

/// One check of a worker's own port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OwnPortCheck {
    pub(crate) worker: u8,
    pub(crate) number: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LaneMessage {
    /// The sender tells its number of workers, and asks for the receiver's.
    Hello { workers: u8 },
    /// The answer.
    HelloReply { workers: u8 },
    /// The sender asks for a session for one of its lanes.
    Initiation { lane: u8, handshake: InitiationBytes },
    /// The receiver has made that session, and knows it by this number.
    Response { lane: u8, session: NonZeroU8, handshake: ResponseBytes },
    /// The receiver gets datagrams of different lanes joined, so flows keep their order only without lanes.
    Stop,
    /// The sender asks whether a worker's own port gets through. It alone travels in a lane's session, padded to the MTU.
    Check(OwnPortCheck),
    /// It does.
    Heard(OwnPortCheck),
}

impl LaneMessage {
    /// Reads a message; `None` for anything else. The padding is left to later releases.
    pub(crate) fn parse(plaintext: &[u8]) -> Option<Self> {
        let (&[START, kind, 0, 0, number, session], rest) = plaintext.split_first_chunk::<HANDSHAKE_AT>()? else {
            return None;
        };
        let is_workers = (1..=MAX_LANES).contains(&number);
        let is_lane = usize::from(number) < LANES;
        let check = OwnPortCheck { worker: number, number: session };

        match kind {
            HELLO if is_workers => Some(Self::Hello { workers: number }),
            HELLO_REPLY if is_workers => Some(Self::HelloReply { workers: number }),
            INITIATION if is_lane => Some(Self::Initiation { lane: number, handshake: *rest.first_chunk()? }),
            RESPONSE if is_lane => Some(Self::Response {
                lane: number,
                session: NonZeroU8::new(session)?,
                handshake: *rest.first_chunk()?,
            }),
            STOP => Some(Self::Stop),
            CHECK => Some(Self::Check(check)),
            HEARD => Some(Self::Heard(check)),
            _ => None,
        }
    }

    pub(crate) fn emit(&self) -> [u8; MESSAGE_BYTES] {
        let write = |kind: u8, number: u8, session: u8, handshake: &[u8]| {
            let mut out = [0; MESSAGE_BYTES];
            out[..HANDSHAKE_AT].copy_from_slice(&[START, kind, 0, 0, number, session]);
            out[HANDSHAKE_AT..][..handshake.len()].copy_from_slice(handshake);
            out
        };

        match self {
            Self::Hello { workers } => write(HELLO, *workers, ANSWERS_CHECKS, &[]),
            Self::HelloReply { workers } => write(HELLO_REPLY, *workers, ANSWERS_CHECKS, &[]),
            Self::Initiation { lane, handshake } => write(INITIATION, *lane, 0, handshake),
            Self::Response { lane, session, handshake } => write(RESPONSE, *lane, session.get(), handshake),
            Self::Stop => write(STOP, 0, 0, &[]),
            Self::Check(check) => write(CHECK, check.worker, check.number, &[]),
            Self::Heard(check) => write(HEARD, check.worker, check.number, &[]),
        }
    }
}
