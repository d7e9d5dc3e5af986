//! The load generator's processors: the first for its end on h1, the second for its end on h2. Left to the kernel, the placement
//! changes a plain veth's throughput by a factor of three.

use serde::Serialize;
use std::fmt;

/// The processor of the client end, which sends requests and datagrams and opens streams.
pub(super) const NEAR: usize = 0;
/// The processor of the server end.
pub(super) const FAR: usize = 1;

/// The processors of both ends, that on h1 first.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Placement {
    streams: [usize; 2],
    datagrams: [usize; 2],
    answers: [usize; 2],
}

pub(super) const PLACEMENT: Placement =
    Placement { streams: [NEAR, FAR], datagrams: [NEAR, FAR], answers: [NEAR, FAR] };

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Placement { streams, datagrams, answers } = self;
        write!(f, "load generator on processors (h1, h2): ")?;
        write!(f, "streams {streams:?}, datagrams {datagrams:?}, answers {answers:?}")
    }
}

/// Pins this thread to one processor. If that processor does not exist, `taskset` refuses the streams, so no misleading
/// result appears.
pub(super) fn pin(processor: usize) {
    // SAFETY: the set is initialised, and only this thread is meant.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(processor, &mut set);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const set);
    }
}
