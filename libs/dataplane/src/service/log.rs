//! A log of finished flows through virtual addresses, for consumers that want one line per flow.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

/// The most flows queued for the reader; further ones are only counted.
const MAX_FLOWS: usize = 4096;

/// How a flow ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlowEnding {
    /// Both ends closed, or the flow timed out.
    Done,
    /// One end aborted.
    Reset,
    /// No instance answered.
    Unanswered,
}

impl FlowEnding {
    /// The word used in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Done => "ok",
            Self::Reset => "reset",
            Self::Unanswered => "timeout",
        }
    }
}

/// One flow that has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndedFlow {
    /// IP protocol number.
    pub protocol: u8,
    /// The client's address and port.
    pub client: SocketAddr,
    /// The virtual address.
    pub vip: SocketAddr,
    /// The instance that served it.
    pub backend: SocketAddr,
    /// Bytes of IP packets from the client, and to it.
    pub bytes: [u64; 2],
    /// How long it lasted, in milliseconds.
    pub lasted_ms: u64,
    /// How it ended.
    pub outcome: FlowEnding,
}

/// The ended flows of one port of a service.
#[derive(Debug, Default)]
pub struct FlowLog {
    is_enabled: AtomicBool,
    ended: Mutex<Vec<EndedFlow>>,
    lost: AtomicU64,
}

impl FlowLog {
    /// Logs a flow if there is a consumer.
    pub(crate) fn note(&self, flow: impl FnOnce() -> EndedFlow) {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return;
        }
        let mut ended = self.ended.lock();
        if ended.len() < MAX_FLOWS {
            ended.push(flow());
        } else {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Takes the flows that ended since the last call, and the number that did not fit. The first call turns logging
    /// on.
    pub fn take(&self) -> (Vec<EndedFlow>, u64) {
        self.is_enabled.store(true, Ordering::Relaxed);
        (std::mem::take(&mut self.ended.lock()), self.lost.swap(0, Ordering::Relaxed))
    }
}
